//! Keeps reads from the page cache coherent (decision 082).
//!
//! The kernel validates a file's attributes before each cached read. While pages may be stale, no reply makes the attributes valid,
//! and the reply that a reader waits for is held here until the pages are gone. Page reads and recalls never wait for the gate.

use super::helpers::Helpers;
use crate::client::VolumeClient;
use crate::client::inode::Inode;
use csv_sys::pool::Pool;
use rustix::io::Errno;
use std::sync::Arc;

/// Further readers wait for a thread.
const REFRESHES_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(super) struct Gate {
    client: Arc<VolumeClient>,
    helpers: Arc<Helpers>,
    pool: Pool,
}

impl Gate {
    pub(super) fn new(client: Arc<VolumeClient>, helpers: Arc<Helpers>) -> Gate {
        Gate { client, helpers, pool: Pool::new("csvfs-gate", REFRESHES_MAX) }
    }

    /// Runs `reply` when a read may use the kernel's pages and size. Call this after the attributes for the reply were noted.
    pub(super) fn before_read(
        &self,
        inode: &Arc<Inode>,
        reply: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let lease = self.client.attrs.generation(inode);
        if inode.pages.lock().admits_read(lease) { reply(Ok(())) } else { self.refresh(inode, reply) }
    }

    /// Runs `reply` when an open may keep the kernel's pages, which a mapping would use without any read.
    pub(super) fn before_open(
        &self,
        inode: &Arc<Inode>,
        reply: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let lease = self.client.attrs.generation(inode);
        if inode.pages.lock().is_current(lease) { reply(Ok(())) } else { self.refresh(inode, reply) }
    }

    fn refresh(&self, inode: &Arc<Inode>, reply: impl FnOnce(Result<(), Errno>) + Send + 'static) {
        let (client, helpers, inode) = (self.client.clone(), self.helpers.clone(), inode.clone());
        self.pool.run(move || {
            let lease = client.attrs.generation(&inode);
            let refresh = inode.pages.lock().begin_refresh(lease);
            let has_succeeded = helpers.refresh(&inode, refresh.drops_pages);
            inode.pages.lock().end_refresh(refresh, has_succeeded);
            reply(if has_succeeded { Ok(()) } else { Err(Errno::IO) });
        });
    }
}
