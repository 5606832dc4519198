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

    /// Has the image's guest written or flushed under a direct table that is still in force?
    pub(crate) fn has_written_directly(&self, image: FileId) -> bool {
        let disks = self.by_uuid.lock();
        let direct = disks.values().find(|entry| entry.image == image).and_then(|entry| entry.direct.clone());
        drop(disks);
        direct.is_some_and(|(disk, before)| {
            disk.counts().is_ok_and(|now| now.writes > before) && disk.is_direct().unwrap_or(false)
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
