//! Drops the pages that the kernel has read for mappings and sendfile(2) when another node changes their file.
//!
//! They bypass the gate that read(2) passes ([`crate::fuse`]). The attribute lease covers them:
//! the coordinator breaks it before another node writes. A file without that lease is polled
//! once a second, and its pages are dropped if it has changed.

use super::attrs::{Attributes, attr_of};
use super::kernel::KernelCache;
use crate::client::channel::{Caller, Channel};
use crate::client::inode::{Inode, InodeTable};
use crate::client::open::OpenFiles;
use crate::client::state::Base;
use csv_proto::Time;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;

/// A file's size, mtime and ctime.
type Version = (u64, Option<Time>, Option<Time>);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Watch {
    Leased,
    /// No page is older than this version, if it is known.
    Polled(Option<Version>),
    /// The poll is in flight. An invalidation ends this state, so that its reply does not count as a lease.
    Polling,
}

#[derive(Debug)]
pub(crate) struct CachedPages {
    watched: Mutex<HashMap<FileId, Watch>>,
    chan: Arc<Channel>,
    inodes: Arc<InodeTable>,
    attrs: Arc<Attributes>,
    kernel: Arc<KernelCache>,
    files: Arc<OpenFiles>,
}

impl CachedPages {
    pub(crate) fn new(
        base: &Base,
        attrs: &Arc<Attributes>,
        kernel: &Arc<KernelCache>,
        files: &Arc<OpenFiles>,
    ) -> CachedPages {
        CachedPages {
            watched: Mutex::default(),
            chan: base.chan.clone(),
            inodes: base.inodes.clone(),
            attrs: attrs.clone(),
            kernel: kernel.clone(),
            files: files.clone(),
        }
    }

    /// Call this before a page is read.
    pub(crate) fn page_read(&self, inode: &Inode) {
        let lease = self.attrs.generation(inode);
        inode.pages.lock().page_read(lease);
        self.watch(inode);
    }

    /// Call this when an open keeps the file's pages.
    pub(crate) fn watch(&self, inode: &Inode) {
        let first =
            || if self.attrs.known_attr(inode).is_some() { Watch::Leased } else { Watch::Polled(None) };
        self.watched.lock().entry(inode.file).or_insert_with(first);
    }

    /// Call this after the file's cached attributes have been dropped.
    pub(crate) fn lease_broken(&self, inode: &Inode) {
        let before = self
            .watched
            .lock()
            .get_mut(&inode.file)
            .map(|watch| std::mem::replace(watch, Watch::Polled(None)));
        if before == Some(Watch::Leased) {
            self.kernel.invalidate(inode, ByteRange::ALL);
        }
    }

    /// A new session has no leases.
    pub(crate) fn leases_lost(&self) {
        self.watched.lock().values_mut().for_each(|watch| *watch = Watch::Polled(None));
    }

    /// Polls the files without a lease. Closed ones are forgotten, because the next open drops stale pages.
    pub(crate) fn check(&self) {
        let mut watched = self.watched.lock();
        if watched.is_empty() {
            return;
        }
        let open = self.files.open_files();
        watched.retain(|file, _| open.contains(file));
        let polled = Vec::from_iter(
            watched.iter().filter(|(_, watch)| **watch != Watch::Leased).map(|(file, _)| *file),
        );
        drop(watched);
        let inodes = polled.into_iter().filter_map(|file| self.inodes.by_file(file));
        inodes.take_while(|_| self.chan.is_open()).for_each(|inode| self.poll(&inode));
    }

    fn poll(&self, inode: &Inode) {
        let before = self.watched.lock().insert(inode.file, Watch::Polling);
        let reply = self.chan.call(Caller::default(), Attributes::getattr_op(inode));
        let found = reply.and_then(|reply| Ok::<_, Errno>((attr_of(&reply)?, reply.lease)));
        let now = Watch::Polled(found.ok().map(|(attr, _)| (attr.size, attr.mtime, attr.ctime)));
        if let Some(watch @ Watch::Polling) = self.watched.lock().get_mut(&inode.file) {
            *watch = if matches!(found, Ok((_, true))) { Watch::Leased } else { now };
        }
        if found.is_ok() && before != Some(now) {
            self.kernel.invalidate(inode, ByteRange::ALL);
        }
    }
}
