//! Helper processes for work that may wait for long. Each job gets its own, so that none waits behind another file's pages.

use super::aside::Aside;
use super::device::Device;
use crate::client::inode::Inode;
use csv_types::ByteRange;
use csv_types::mount_point::MountPoint;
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

    /// Returns true when the kernel has written back and dropped all pages of a file.
    pub(super) fn drain(&self, inode: &Inode) -> bool {
        // A file that has been removed may no longer open.
        self.run(|aside| {
            if aside.drain(inode.nodeid, inode.file)? {
                Some(true)
            } else {
                aside.drop_pages(inode.nodeid, ByteRange::ALL).map(|_| true)
            }
        })
    }

    /// Returns true when the kernel has dropped the file's pages, if `drops_pages`, and has a size that is newer than this call.
    pub(super) fn refresh(&self, inode: &Inode, drops_pages: bool) -> bool {
        self.run(|aside| aside.refresh(inode.nodeid, inode.file, drops_pages))
    }

    /// `job` returns `None` if its helper is gone, and then gets a new one.
    fn run(&self, job: impl Fn(&Aside) -> Option<bool>) -> bool {
        let idle = self.idle.lock().pop();
        let start = || {
            Aside::start(&self.mount_point, &*self.device.upgrade()?)
                .inspect_err(|error| tracing::warn!("{error:#}"))
                .ok()
        };
        let mut helpers = idle.into_iter().chain(std::iter::once_with(start).flatten());
        let Some((has_succeeded, aside)) = helpers.find_map(|aside| Some((job(&aside)?, aside))) else {
            return false;
        };
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(aside);
        }
        has_succeeded
    }
}
