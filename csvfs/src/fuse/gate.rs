//! Keeps reads from the page cache coherent (decision 082).
//!
//! The kernel validates a file's attributes before each cached read. While pages may be stale, no reply makes the attributes valid,
//! and the reply that a reader waits for is held here until the pages are gone. Page reads and recalls never wait for the gate.

use crate::client::VolumeClient;
use crate::client::inode::Inode;
use csv_sys::pool::Pool;
use csv_types::ByteRange;
use rustix::io::Errno;
use std::sync::Arc;

/// Further readers wait for a thread.
const REFRESHES_MAX: usize = 1024;

#[derive(Debug, Clone)]
pub(super) struct Gate {
    client: Arc<VolumeClient>,
    pool: Pool,
}

impl Gate {
    pub(super) fn new(client: Arc<VolumeClient>) -> Gate {
        Gate { client, pool: Pool::new("csvfs-gate", REFRESHES_MAX) }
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
        let (client, inode) = (self.client.clone(), inode.clone());
        self.pool.run(move || {
            // A raise may be to a size from before a truncation, which the fetch must correct.
            client.kernel.await_raises(&inode);
            let lease = client.attrs.generation(&inode);
            let refresh = inode.pages.lock().begin_refresh(lease);
            client.kernel.drop_attr(&inode);
            let has_succeeded = (!refresh.drops_pages || client.kernel.drop_pages(&inode, ByteRange::ALL))
                && client.kernel.fetch_attr(&inode, None);
            inode.pages.lock().end_refresh(refresh, has_succeeded);
            reply(if has_succeeded { Ok(()) } else { Err(Errno::IO) });
        });
    }
}
