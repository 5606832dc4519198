//! Combines concurrent writes to parts of one block into one read-modify-write.
//!
//! A write that finds its block busy leaves its bytes here while it waits. The write that has the block applies them to its own
//! buffer. Each entry belongs to a blocked thread, which bounds their number.

use csv_types::ByteRange;
use std::collections::BTreeMap;

/// The waiting writes of one file.
#[derive(Debug, Default)]
pub(crate) struct WaitingSectors {
    next_id: u64,
    writes: BTreeMap<u64, Waiting>,
}

#[derive(Debug)]
struct Waiting {
    offset: u64,
    data: Vec<u8>,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Queued,
    InFlight,
    Written,
}

impl WaitingSectors {
    pub(crate) fn add(&mut self, offset: u64, data: &[u8]) -> u64 {
        self.next_id += 1;
        self.writes.insert(self.next_id, Waiting { offset, data: data.to_vec(), state: State::Queued });
        self.next_id
    }

    /// Copies the queued writes that lie in `blocks`, which begins at `offset`, and returns them for [`WaitingSectors::finish`].
    /// A write past `size` stays queued, because it must move the end of the file itself.
    pub(crate) fn apply(&mut self, offset: u64, blocks: &mut [u8], size: u64) -> Vec<u64> {
        let mut applied = Vec::new();
        for (id, write) in self.writes.iter_mut().filter(|(_, write)| write.state == State::Queued) {
            let start = write.offset.checked_sub(offset).and_then(|start| usize::try_from(start).ok());
            let target = start.and_then(|start| blocks.get_mut(start..)?.get_mut(..write.data.len()));
            if let Some(target) = target
                && ByteRange::at(write.offset, write.data.len() as u64).end <= size
            {
                target.copy_from_slice(&write.data);
                write.state = State::InFlight;
                applied.push(*id);
            }
        }
        applied
    }

    pub(crate) fn finish(&mut self, ids: &[u64], is_written: bool) {
        for (_, write) in self.writes.iter_mut().filter(|(id, _)| ids.contains(id)) {
            write.state = if is_written { State::Written } else { State::Queued };
        }
    }

    /// The write's thread must keep waiting, or its bytes could reach the LUN after those of a later write.
    pub(crate) fn is_in_flight(&self, id: u64) -> bool {
        self.writes.get(&id).is_some_and(|write| write.state == State::InFlight)
    }

    /// Returns true if another write has done this one.
    pub(crate) fn remove(&mut self, id: u64) -> bool {
        self.writes.remove(&id).is_some_and(|write| write.state == State::Written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_inside_the_blocks_and_the_file_are_combined() {
        for (size, expected, written) in
            [(99, b".aa...aa", [false, true, true, false]), (15, b".aa.....", [false, true, false, false])]
        {
            let (mut waiting, mut block) = (WaitingSectors::default(), *b"........");
            let ids = [7, 9, 14, 15].map(|offset| waiting.add(offset, b"aa"));
            let applied = waiting.apply(8, &mut block, size);
            assert_eq!((&block, ids.map(|id| waiting.is_in_flight(id))), (expected, written));
            waiting.finish(&applied, true);
            assert!(waiting.apply(8, &mut block, size).is_empty());
            assert_eq!(ids.map(|id| waiting.remove(id)), written);
        }
    }

    #[test]
    fn a_write_is_repeated_if_the_one_that_took_it_fails() {
        let mut waiting = WaitingSectors::default();
        let id = waiting.add(0, b"a");
        let applied = waiting.apply(0, &mut [0; 8], 8);
        waiting.finish(&applied, false);
        assert!(!waiting.is_in_flight(id) && !waiting.remove(id));
    }
}
