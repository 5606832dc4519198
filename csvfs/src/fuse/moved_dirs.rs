//! Removes the old name of a directory from the kernel after another node has moved it.
//!
//! The kernel allows a directory one name. When a lookup finds it under a new parent, the kernel has to move
//! the old entry, for which it only tries to take the mount's rename lock and the old parent's lock
//! (`__d_unalias` in Linux). If a process holds one of them, the lookup fails with ESTALE. An old entry that was
//! invalidated, and that no process uses, is gone and needs no lock.

use super::aside::Aside;
use super::device::Device;
use crate::client::inode::Name;
use crate::pool::Pool;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

/// The invalidation needs the old parent's lock, which the process that waits for the lookup may hold.
const WAIT_MAX: Duration = Duration::from_millis(200);

/// See the module.
#[derive(Debug)]
pub(super) struct MovedDirs {
    mount_point: PathBuf,
    device: Arc<Device>,
    /// Started at the first use. It is separate from the one that drops pages, which may wait for the LUN.
    aside: Mutex<Option<Aside>>,
    invalidations: Pool,
}

impl MovedDirs {
    pub(super) fn new(mount_point: PathBuf, device: Arc<Device>) -> Arc<MovedDirs> {
        let invalidations = Pool::new("csvfs-moved", 1);
        Arc::new(MovedDirs { mount_point, device, aside: Mutex::default(), invalidations })
    }

    /// Blocks until the kernel has dropped `old`, but only briefly.
    pub(super) fn drop_name(self: &Arc<Self>, old: Name) {
        let (me, (done, is_done)) = (self.clone(), channel::<()>());
        self.invalidations.run(move || {
            let mut aside = me.aside.lock();
            if aside.is_none() {
                let started = Aside::start(&me.mount_point, &*me.device);
                *aside = started.inspect_err(|error| tracing::warn!("{error:#}")).ok();
            }
            aside.iter().for_each(|aside| aside.drop_name(old.parent, &old.name));
            drop(done);
        });
        let _ended_or_late = is_done.recv_timeout(WAIT_MAX);
    }
}
