//! Which images are attached as disks on this node, and the bell for the threads that look after them ([`crate::disks`]).

use csv_lun::disk::Disk;
use csv_types::FileId;
use parking_lot::{Condvar, Mutex};
use std::collections::HashMap;
use std::time::Duration;

/// The disks; there are no more than loop devices for them.
#[derive(Debug, Default)]
pub(crate) struct Attached {
    by_uuid: Mutex<HashMap<String, Entry>>,
    rung: Condvar,
}

#[derive(Debug)]
struct Entry {
    image: FileId,
    has_news: bool,
    /// While a direct table is in force: the disk, and how many writes it had sent to the LUN before.
    direct: Option<(Disk, u64)>,
}

impl Attached {
    /// Notes a disk. False when it is known already.
    pub(crate) fn add(&self, uuid: &str, image: FileId) -> bool {
        self.by_uuid.lock().insert(uuid.to_owned(), Entry { image, has_news: true, direct: None }).is_none()
    }

    pub(crate) fn remove(&self, uuid: &str) {
        self.by_uuid.lock().remove(uuid);
    }

    pub(crate) fn has(&self, image: FileId) -> bool {
        self.by_uuid.lock().values().any(|entry| entry.image == image)
    }

    /// A direct table comes into force, or ends.
    pub(crate) fn set_direct(&self, disk: &Disk, is_direct: bool) {
        let writes = disk.counts().ok().filter(|_| is_direct).map(|counts| counts.writes);
        if let Some(entry) = self.by_uuid.lock().get_mut(disk.uuid()) {
            entry.direct = writes.map(|writes| (disk.clone(), writes));
        }
    }

    /// May the error at which the image's guest has stopped be that of a flush under a direct table?
    pub(crate) fn may_have_failed_flush(&self, image: FileId) -> bool {
        let disks = self.by_uuid.lock();
        let direct = disks.values().find(|entry| entry.image == image).and_then(|entry| entry.direct.clone());
        drop(disks);
        direct.is_some_and(|(disk, before)| {
            let has_written = disk.counts().map(|now| now.writes > before);
            may_have_failed_flush(disk.is_direct().ok(), disk.sends_flushes().ok(), has_written.ok())
        })
    }

    /// The direct table of this image, or of every one, may have to go.
    pub(crate) fn ring(&self, image: Option<FileId>) {
        let mut disks = self.by_uuid.lock();
        for entry in disks.values_mut().filter(|entry| image.is_none_or(|image| image == entry.image)) {
            entry.has_news = true;
            self.rung.notify_all();
        }
    }

    /// Waits until the bell has rung for a disk since its last wait, but no longer than `limit`.
    pub(crate) fn wait(&self, uuid: &str, limit: Duration) {
        let is_quiet = |disks: &mut HashMap<String, Entry>| {
            disks.get_mut(uuid).is_none_or(|entry| !std::mem::take(&mut entry.has_news))
        };
        self.rung.wait_while_for(&mut self.by_uuid.lock(), is_quiet, limit);
    }
}

/// Each fact is `None` if it could not be read, which rules nothing out.
///
/// After a path error the kernel fails the direct path and repeats the request through csvfs, which sees its outcome. Only errors
/// of the LUN itself (no space, medium error, reservation conflict) reach the guest and leave the path active. A flush counts as a write.
fn may_have_failed_flush(
    is_direct: Option<bool>,
    sends_flushes: Option<bool>,
    has_written: Option<bool>,
) -> bool {
    ![is_direct, sends_flushes, has_written].contains(&Some(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_error_loses_data_unless_a_failed_flush_is_ruled_out() {
        let (yes, no) = (Some(true), Some(false));
        assert!(may_have_failed_flush(yes, yes, yes));
        assert!(!may_have_failed_flush(no, yes, yes), "csvfs has repeated the request");
        assert!(!may_have_failed_flush(yes, no, yes), "every completed write is durable");
        assert!(!may_have_failed_flush(yes, yes, no), "the guest has only read");
        assert!(may_have_failed_flush(None, None, None));
    }
}
