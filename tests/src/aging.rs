//! Fragments a sparse file as years of scattered guest writes would, within seconds.
//!
//! Writes through csvfs would each wait for a commit, and a guest disk would take 1 MiB for each. So the blocks are written through
//! the coordinator's own mount of the file system. That is safe only for a new file, of which no node holds a layout.

use crate::cells::{self, CELL_BYTES, Stamp};
use crate::lab::{Lab, MOUNT, VOLUME};
use crate::tools;
use anyhow::{Context as _, Result};
use rustix::fs::Advice;
use serde::{Deserialize, Serialize};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Cells in a block of the file system.
pub const BLOCK_CELLS: u64 = 8;
/// Cells in one MiB.
pub const MIB_CELLS: u64 = 2048;
/// Where [`Extents::scattered`] begin.
pub const SCATTERED_FROM_CELL: u64 = 1024 * MIB_CELLS;

/// Evenly spaced extents of one block each, with holes between them. Every cell names its file and its position.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Extents {
    /// The file's number in the stamps.
    pub file: u32,
    pub first_cell: u64,
    pub stride_cells: u64,
    pub count: u64,
}

impl Extents {
    /// From 1 GiB on, 4 MiB apart. The start of the file is left for a guest, and most allocation units stay empty.
    #[must_use]
    pub const fn scattered(file: u32, count: u64) -> Extents {
        Extents { file, first_cell: SCATTERED_FROM_CELL, stride_cells: 4 * MIB_CELLS, count }
    }

    /// The first cell of an extent.
    #[must_use]
    pub fn start(&self, index: u64) -> u64 {
        self.first_cell + index * self.stride_cells
    }

    /// What a cell holds; `None` in a hole.
    #[must_use]
    pub fn value(&self, cell: u64) -> Option<Stamp> {
        let distance = cell.checked_sub(self.first_cell)?;
        let is_data = distance % self.stride_cells < BLOCK_CELLS && cell < self.start(self.count);
        is_data.then_some(Stamp { file: self.file, cell: u32::try_from(cell).ok()?, write: 0 })
    }
}

/// Writes the extents into a file of a local file system, and leaves none of its pages cached.
///
/// # Errors
/// The file does not exist, or cannot be written.
pub fn write(path: &Path, zones: &[Extents]) -> Result<()> {
    let file = OpenOptions::new().write(true).open(path).with_context(|| path.display().to_string())?;
    let mut block = vec![0; usize::try_from(BLOCK_CELLS * CELL_BYTES)?];
    for zone in zones {
        for cell in (0..zone.count).map(|index| zone.start(index)) {
            cells::fill(&mut block, zone.value(cell).context("an extent lies past 2 TiB")?);
            file.write_all_at(&block, cell * CELL_BYTES)?;
        }
    }
    file.sync_all()?;
    Ok(rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Creates a file with these extents on the lab's volume, which must not move meanwhile.
///
/// # Errors
/// The file exists, or the volume has no owner or no space.
pub fn create(lab: &Lab, path: &str, size_bytes: u64, zones: &[Extents]) -> Result<()> {
    let relative = path.strip_prefix(MOUNT).with_context(|| format!("{path} is not on {VOLUME}"))?;
    let (agent, zones) = (tools::agent()?, serde_json::to_string(zones)?);
    // The touch replaces the attributes that the node has cached.
    let script = format!(
        "test ! -e {path}; truncate -s {size_bytes} {path}; sync {path} $(dirname {path})
         for root in /proc/$(cat /run/csv/{VOLUME}.pid)/fd/*; do [ ! -d $root/.csvfs/orphans ] || break; done
         {} age $root{relative} '{zones}'; touch {path}; sync {path}",
        agent.display()
    );
    lab.sh(&lab.owner("n1")?, &script).map(drop)
}
