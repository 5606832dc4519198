//! Defragmenting a file in steps. The caller keeps the position, so any coordinator can serve the next step.

use serde::{Deserialize, Serialize};

/// One step. Repeating it is harmless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Relative to the root of the volume.
    pub path: String,
    /// Where to continue.
    pub offset: u64,
    /// Also copies blocks that snapshots or clones share, which takes space.
    pub unshare: bool,
    /// Only reports what would be copied.
    pub dry_run: bool,
}

/// What a [`Step`] has done in its part of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The extents with data that it found.
    pub extents: u64,
    /// By how many it has reduced them.
    pub removed_extents: u64,
    /// The data that it has copied.
    pub copied_bytes: u64,
    /// The part of that data that was shared.
    pub unshared_bytes: u64,
    /// The size of the whole file.
    pub size_bytes: u64,
    /// Where to continue, unless the file ends here.
    pub next: Option<u64>,
}
