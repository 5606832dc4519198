//! Cells: pieces of a file that say by themselves what they are. Each is 512 bytes, the smallest that
//! `O_DIRECT` takes, and is made of sixteen equal grains with a checksum. So a reader can tell zeros, an old
//! version, bytes of another file and a write that was torn, without knowing what should be there.

use crate::rng::Rng;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Size of a cell.
pub const CELL_BYTES: u64 = 512;
const CELL: usize = 512;
const GRAIN: usize = 32;
const MAGIC: u64 = u64::from_le_bytes(*b"csv-cell");

/// What was written into a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub file: u32,
    /// For which cell of it; for a record that was appended, which cell of the record.
    pub cell: u32,
    /// By which write; no two writes of a run have the same number.
    pub write: u64,
}

impl Stamp {
    /// What the same write puts so many cells further on.
    #[must_use]
    pub fn after(self, cells: u32) -> Stamp {
        Stamp { cell: self.cell.wrapping_add(cells), ..self }
    }

    fn grain(self) -> [u8; GRAIN] {
        let place = u64::from(self.file) << 32 | u64::from(self.cell);
        let sum = Rng::new(place ^ self.write.rotate_left(32)).next_u64();
        let mut grain = [0; GRAIN];
        for (to, word) in grain.chunks_exact_mut(8).zip([MAGIC, place, self.write, sum]) {
            to.copy_from_slice(&word.to_le_bytes());
        }
        grain
    }
}

/// What a grain holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Seen {
    Zeros,
    /// What some write put there.
    Stamp(Stamp),
    /// Something that no write of a run puts anywhere; its first bytes.
    Noise([u8; 8]),
}

impl Seen {
    fn of(grain: &[u8]) -> Seen {
        if grain.iter().all(|byte| *byte == 0) {
            return Seen::Zeros;
        }
        let word =
            |at: usize| grain.get(at..at + 8).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
        let place = u64::from_le_bytes(word(8));
        let half = |number: u64| u32::try_from(number & 0xffff_ffff).unwrap_or_default();
        let stamp = Stamp { file: half(place >> 32), cell: half(place), write: u64::from_le_bytes(word(16)) };
        if stamp.grain() == grain { Seen::Stamp(stamp) } else { Seen::Noise(word(0)) }
    }

    fn after(&self, cells: u32) -> Seen {
        match self {
            Seen::Stamp(stamp) => Seen::Stamp(stamp.after(cells)),
            Seen::Zeros | Seen::Noise(_) => self.clone(),
        }
    }
}

/// Neighbouring cells that belong together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub cells: u32,
    /// What the first one holds, and the others accordingly. More than one thing when it is torn.
    pub seen: Vec<Seen>,
}

impl Run {
    /// What each cell holds.
    pub fn each(&self) -> impl Iterator<Item = Vec<Seen>> + '_ {
        (0..self.cells).map(|cell| self.seen.iter().map(|seen| seen.after(cell)).collect())
    }
}

/// Fills a buffer of whole cells.
pub fn fill(buffer: &mut [u8], first: Stamp) {
    for (cell, at) in buffer.chunks_exact_mut(CELL).zip(0..) {
        cell.copy_from_slice([first.after(at).grain(); CELL / GRAIN].as_flattened());
    }
}

/// Says what a buffer holds. What is left of a cell at its end counts as a cell.
#[must_use]
pub fn look(bytes: &[u8]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for cell in bytes.chunks(CELL) {
        let mut seen = Vec::new();
        // One comparison spares decoding every grain of a cell that is not torn.
        let is_uniform = cell.len() == CELL && cell[GRAIN..] == cell[..CELL - GRAIN];
        let distinct = if is_uniform { &cell[..GRAIN] } else { cell };
        for grain in distinct.chunks(GRAIN).map(Seen::of) {
            if !seen.contains(&grain) {
                seen.push(grain);
            }
        }
        match runs.last_mut() {
            Some(run) if run.seen.len() == 1 && seen == [run.seen[0].after(run.cells)] => run.cells += 1,
            _ => runs.push(Run { cells: 1, seen }),
        }
    }
    runs
}

/// Compares what was read from `cells` with what each must hold; `None` stands for zeros.
///
/// # Errors
/// The first cell that differs or is missing.
pub fn compare(
    runs: &[Run],
    cells: Range<u64>,
    expected: impl Fn(u64) -> Option<Stamp>,
) -> anyhow::Result<()> {
    let mut read = runs.iter().flat_map(Run::each);
    for cell in cells {
        let (found, expected) =
            (read.next().unwrap_or_default(), [expected(cell).map_or(Seen::Zeros, Seen::Stamp)]);
        anyhow::ensure!(found == expected, "cell {cell} holds {found:?} instead of {expected:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_says_what_it_is() {
        let stamp = Stamp { file: 7, cell: 40, write: 1 << 40 };
        let mut bytes = vec![0; 6 * CELL];
        fill(&mut bytes[CELL..4 * CELL], stamp);
        let zeros = |cells| Run { cells, seen: vec![Seen::Zeros] };
        let written = Run { cells: 3, seen: vec![Seen::Stamp(stamp)] };
        assert_eq!(look(&bytes), [zeros(1), written.clone(), zeros(2)]);
        assert_eq!(written.each().nth(2).unwrap(), [Seen::Stamp(stamp.after(2))]);
        let expected = |cell| u32::try_from(cell).ok().map(|cell| stamp.after(cell));
        let runs = [written];
        compare(&runs, 0..3, expected).unwrap();
        assert!(compare(&runs, 0..4, expected).is_err() && compare(&runs, 1..4, expected).is_err());
        // A torn cell, and one with a wrong bit.
        bytes[2 * CELL..2 * CELL + 100].fill(0);
        bytes[5 * CELL] = 1;
        let runs = look(&bytes);
        assert_eq!(runs.iter().map(|run| run.cells).collect::<Vec<_>>(), [1, 1, 1, 1, 1, 1]);
        assert_eq!(runs[2].seen.len(), 3, "{runs:?}");
        assert!(matches!(runs[5].seen[..], [Seen::Noise(_), Seen::Zeros]), "{runs:?}");
    }
}
