//! An attached disk: the kernel writes a file's blocks by a table that csvfs has given it, and knows nothing of leases. As
//! csvfs/src/disks.rs.

use crate::world::lun::FileNo;
use csv_layout::cache::{IoToken, Segment};

/// The image is the beginning of this file, so many blocks of it.
pub(super) const IMAGE: FileNo = 0;
pub(super) const IMAGE_BLOCKS: u32 = 2;

/// A direct table that is in force, or being taken away.
#[derive(Debug)]
pub(super) struct Table {
    /// For the layout cache it is one write that is under way.
    pub(super) token: IoToken,
    pub(super) segments: Vec<Segment>,
    /// No I/O begins any more.
    pub(super) is_suspended: bool,
}
