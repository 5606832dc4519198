//! Helper processes for work that may wait for long. Each job gets its own, so that none waits behind another file's pages.

use super::aside::Aside;
use super::device::Device;
use crate::client::inode::Inode;
use crate::client::open::page_rights::Drain;
use csv_types::mount_point::MountPoint;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The callers' threads bound the number of busy helpers.
const IDLE_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Helpers {
    idle: Mutex<Vec<Aside>>,
    mount_point: MountPoint,
    device: Weak<Device>,
}

impl Helpers {
    pub(super) fn new(mount_point: MountPoint, device: &Arc<Device>) -> Arc<Helpers> {
        Arc::new(Helpers { idle: Mutex::default(), mount_point, device: Arc::downgrade(device) })
    }

    pub(super) fn drain(self: Arc<Self>, inode: &Inode) -> Box<dyn Drain> {
        Box::new(FileDrain { helpers: self, nodeid: inode.nodeid, file: inode.file, holder: None })
    }

    /// Returns true when the kernel has dropped the file's pages, if `drops_pages`, and has a size that is newer than this call.
    pub(super) fn refresh(&self, inode: &Inode, drops_pages: bool) -> bool {
        let Some((has_succeeded, aside)) =
            self.run(|aside| aside.refresh(inode.nodeid, inode.file, drops_pages))
        else {
            return false;
        };
        self.keep(aside);
        has_succeeded
    }

    /// `job` returns `None` if its helper is gone, and then gets a new one.
    fn run(&self, job: impl Fn(&Aside) -> Option<bool>) -> Option<(bool, Aside)> {
        let idle = self.idle.lock().pop();
        let start = || {
            Aside::start(&self.mount_point, &*self.device.upgrade()?)
                .inspect_err(|error| tracing::warn!("{error:#}"))
                .ok()
        };
        let mut helpers = idle.into_iter().chain(std::iter::once_with(start).flatten());
        helpers.find_map(|aside| Some((job(&aside)?, aside)))
    }

    fn keep(&self, aside: Aside) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(aside);
        }
    }
}

/// The file stays open between the attempts of a handover, because each open would drop all pages.
struct FileDrain {
    helpers: Arc<Helpers>,
    nodeid: u64,
    file: FileId,
    holder: Option<Aside>,
}

impl Drain for FileDrain {
    fn drain(&mut self, ranges: &[ByteRange]) -> bool {
        let drop_ranges =
            |aside: &Aside| ranges.iter().all(|range| aside.drop_pages(self.nodeid, *range).is_some());
        if let Some(holder) = &self.holder {
            return drop_ranges(holder) && holder.sync().is_some();
        }
        let Some((is_open, aside)) = self.helpers.run(|aside| aside.hold(self.nodeid, self.file)) else {
            return false;
        };
        let aside = self.holder.insert(aside);
        // A file that has been removed may no longer open.
        if is_open { aside.sync().is_some() } else { drop_ranges(aside) }
    }
}

impl Drop for FileDrain {
    fn drop(&mut self) {
        if let Some(aside) = self.holder.take().filter(|aside| aside.release().is_some()) {
            self.helpers.keep(aside);
        }
    }
}
