//! Allocation of guest disks in aligned units, so that each unit ends as one extent in whatever order it is written.
//!
//! The first write reserves its unit and zeroes only its own blocks. The rest is zeroed once the unit is clearly in use. The
//! file's map is the only state.

use csv_layout::{Extent, UNIT_BYTES};
use csv_proto::StatFsReply;
use csv_types::ByteRange;

/// Zeroing a unit costs about as much as this many requests for single blocks.
const SEPARATE_WRITES_MAX: usize = 3;
/// A unit with this much data is zeroed whole.
const DENSE_BYTES: u64 = UNIT_BYTES / 4;
const FREE_BYTES_MIN: u64 = 4 << 30;

/// False on a nearly full volume, whose remaining space is better used for data: an isolated write reserves up to 256 times its size.
pub(super) fn has_room(space: &StatFsReply) -> bool {
    let [total, free] = [space.blocks, space.bavail].map(|blocks| blocks.saturating_mul(space.frsize.into()));
    free >= (total / 20).max(FREE_BYTES_MIN).min(total / 2)
}

/// True if a write should have all of its units zeroed. `extents` is their map.
pub(super) fn is_dense(write: ByteRange, extents: &[Extent]) -> bool {
    let written = || extents.iter().filter(|extent| extent.lun_offset.is_some());
    written().count() >= SEPARATE_WRITES_MAX
        || written().any(|extent| (write.start..write.end).contains(&extent.end()))
        || write.len() + written().map(|extent| extent.len).sum::<u64>() >= DENSE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_stop_before_the_volume_is_full() {
        for (blocks, last) in [(512, 256), (20 << 10, 4 << 10), (20 << 20, 1 << 20)] {
            let space = |bavail| StatFsReply { blocks, bavail, frsize: 1 << 20, ..StatFsReply::default() };
            assert!(has_room(&space(last)) && !has_room(&space(last - 1)), "{blocks} MiB");
        }
    }
}
