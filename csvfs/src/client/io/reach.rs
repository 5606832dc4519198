//! The way from this node to the blocks that it was granted.
//!
//! ```text
//!            close                 files                 close                 device
//!   Device ─────────► Closed ───────────────► Files ───────────────► Closed ───────────► Device
//! ```
//!
//! A node goes to the device itself. The one that has the file system mounted goes through its files: a
//! mounted device belongs to the file system, and kernels may refuse to write it. While the file system is
//! being mounted or unmounted there is no way, and this node's data operations wait ([`Reach::is_closed`]);
//! those of the other nodes go on. Only orders change the way (`role.rs`, `takeover.rs`), one at a time.

use csv_coordinator::{Coordinator, GrantedBytes};
use csv_layout::cache::Segment;
use csv_lun::Place;
use csv_types::{FileId, LunOffset};
use parking_lot::RwLock;
use rustix::io::Errno;
use std::sync::{Arc, Weak};

#[derive(Debug, Default)]
enum Way {
    #[default]
    Device,
    Closed,
    /// Weak, because the file system is unmounted with the last reference.
    Files(Weak<Coordinator>),
}

/// The way that is open now; who may change it stands in the module's text.
#[derive(Debug, Default)]
pub(crate) struct Reach(RwLock<Way>);

/// Bytes of a file, and where they lie on the LUN.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spot {
    pub(crate) file: FileId,
    /// Offset in the file, in bytes.
    pub(crate) offset: u64,
    pub(crate) at: LunOffset,
}

impl Spot {
    /// Where a piece of a layout begins; `None` for a hole.
    pub(crate) fn of(file: FileId, segment: &Segment) -> Option<Spot> {
        Some(Spot { file, offset: segment.file_offset, at: segment.lun_offset? })
    }

    /// The same extent from `at` on. Extents are whole blocks, so what lies in the blocks around a spot
    /// belongs to it.
    pub(crate) fn begin_at(self, at: u64) -> Spot {
        let offset =
            if at < self.at.0 { self.offset - (self.at.0 - at) } else { self.offset + (at - self.at.0) };
        Spot { offset, at: LunOffset(at), ..self }
    }
}

impl From<&GrantedBytes> for Spot {
    fn from(part: &GrantedBytes) -> Spot {
        Spot { file: part.file, offset: part.range.start, at: part.at }
    }
}

/// The way through the owner's file system, without waiting for the disk; `None` when the file has to be
/// opened first.
pub(crate) fn through_file_now(coordinator: &Coordinator, spot: Spot) -> Option<Place> {
    let file = coordinator.fs().direct_file_if_open(spot.file)?;
    Some(Place::in_file(spot.at, file, spot.offset))
}

/// The way through the owner's file system.
///
/// # Errors
/// ESTALE when the file is gone; else as open(2).
pub(crate) fn through_file(coordinator: &Coordinator, spot: Spot) -> Result<Place, Errno> {
    Ok(Place::in_file(spot.at, coordinator.fs().direct_file(spot.file)?, spot.offset))
}

impl Reach {
    /// No way until the file system is mounted or unmounted.
    pub(crate) fn close(&self) {
        *self.0.write() = Way::Closed;
    }

    /// The file system is mounted here.
    pub(crate) fn files(&self, coordinator: &Arc<Coordinator>) {
        *self.0.write() = Way::Files(Arc::downgrade(coordinator));
    }

    /// The file system is not mounted here.
    pub(crate) fn device(&self) {
        *self.0.write() = Way::Device;
    }

    /// Is there no way at the moment?
    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.0.read(), Way::Closed)
    }

    /// Does data go to the device itself?
    pub(crate) fn is_device(&self) -> bool {
        matches!(*self.0.read(), Way::Device)
    }

    /// The owner's file system, when data goes through it.
    pub(crate) fn owner(&self) -> Option<Arc<Coordinator>> {
        match &*self.0.read() {
            Way::Files(coordinator) => coordinator.upgrade(),
            Way::Device | Way::Closed => None,
        }
    }

    /// The way to these bytes, for the hot path. `None`: the blocking way has to look.
    pub(crate) fn place_now(&self, spot: Spot) -> Option<Place> {
        match &*self.0.read() {
            Way::Device => Some(spot.at.into()),
            Way::Closed => None,
            Way::Files(coordinator) => through_file_now(&*coordinator.upgrade()?, spot),
        }
    }

    /// The way to these bytes; `None` when there is none now.
    ///
    /// # Errors
    /// ESTALE when the file is gone; else as open(2).
    pub(crate) fn place(&self, spot: Spot) -> Result<Option<Place>, Errno> {
        if self.is_device() {
            return Ok(Some(spot.at.into()));
        }
        self.owner().map(|coordinator| through_file(&coordinator, spot)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spot_keeps_file_and_lun_together() {
        let spot = Spot { file: FileId { ino: 12, generation: 1 }, offset: 5000, at: LunOffset(1_000_904) };
        let before = spot.begin_at(1_000_000);
        assert_eq!((before.offset, before.at.0), (4096, 1_000_000));
        let behind = spot.begin_at(1_004_096);
        assert_eq!((behind.offset, behind.at.0), (8192, 1_004_096));
    }

    #[test]
    fn there_is_no_way_while_the_file_system_is_being_mounted() {
        let reach = Reach::default();
        let spot = Spot { file: FileId { ino: 12, generation: 1 }, offset: 0, at: LunOffset(4096) };
        assert!(reach.is_device() && reach.place_now(spot).is_some());
        reach.close();
        assert!(reach.is_closed() && reach.place_now(spot).is_none());
        assert!(reach.place(spot).unwrap().is_none());
        reach.device();
        assert!(reach.place(spot).unwrap().is_some());
    }
}
