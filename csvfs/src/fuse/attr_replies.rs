//! Sends the replies that carry a file's size, so that none of them raises the kernel's size of a file that is being read.
//!
//! A reply is a poor way to do that. The kernel takes its size before it drops a page that ends in zeros. It then zeros and discards
//! what lies past that size, which a later reply may have made part of the file. And it gives stat(2) a reply that it has discarded,
//! so a program could map more than the kernel knows of. So the size is raised first, by a notification.

use super::abi::{self, AttrOut};
use super::aside::{Aside, HelperThread};
use super::aside_jobs::KernelAttr;
use super::device::Device;
use super::meta::NOT_KEPT;
use crate::client::VolumeClient;
use crate::client::cache::kernel::poll_while;
use crate::client::channel::Caller;
use crate::client::inode::Inode;
use csv_proto::Time;
use csv_sys::pool::Pool;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

const THREADS_MAX: usize = 1024;
/// Bounds the wait for the thread of a SETATTR, which may be frozen.
const APPLY_PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct AttrReply {
    pub(super) who: Caller,
    /// The attributes are not older than this.
    pub(super) asked: Instant,
    pub(super) shown: AttrOut,
    pub(super) form: Form,
}

#[derive(Debug)]
pub(super) enum Form {
    Getattr {
        keep: Duration,
    },
    /// The whole reply.
    Other(Vec<u8>),
}

#[derive(Debug, Clone)]
pub(super) struct AttrReplies(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    aside: Arc<Aside>,
    /// The jobs of each pool may wait for those of the pools after it.
    for_programs: Pool,
    for_helper: Pool,
    for_setattr: Pool,
}

impl AttrReply {
    fn bytes(self) -> Vec<u8> {
        match self.form {
            Form::Getattr { keep } => abi::attr_out(&self.shown, keep),
            Form::Other(bytes) => bytes,
        }
    }
}

impl AttrReplies {
    pub(super) fn new(device: Arc<Device>, client: Arc<VolumeClient>, aside: Arc<Aside>) -> AttrReplies {
        let [for_programs, for_helper, for_setattr] =
            ["csvfs-sizes", "csvfs-fetches", "csvfs-setattr"].map(|name| Pool::new(name, THREADS_MAX));
        AttrReplies(Arc::new(Shared { device, client, aside, for_programs, for_helper, for_setattr }))
    }

    /// True if the file's pages are current, and may be the buffer of a read in flight.
    pub(super) fn has_current_mapping(&self, inode: &Inode) -> bool {
        inode.may_be_mapped()
            && self.0.client.page_rights.has_pages(inode.file)
            && !inode.pages.lock().freshness.has_stale_pages()
    }

    /// It does not wait.
    pub(super) fn send(&self, inode: &Arc<Inode>, reply: AttrReply) {
        let Shared { device, client, aside, for_programs, for_helper, .. } = &*self.0;
        let (who, keeps_pages) = (reply.who, self.has_current_mapping(inode));
        let pages = inode.pages.lock();
        let (is_safe, may_write_back) = (pages.takes_size(reply.shown.attr.size), pages.may_write_back());
        drop(pages);
        let helper = ((!is_safe || may_write_back) && who.uid == 0).then(|| aside.thread(who.pid)).flatten();
        let is_immediate = match (helper, &reply.form) {
            // Its open must not wait for pages, which the kernel drops when it takes a new time.
            (Some(HelperThread::WriteBack), _) => {
                client.kernel.drop_attr(inode);
                true
            }
            // It looks a file up only if the kernel has forgotten it.
            (Some(HelperThread::Other), Form::Other(_)) => true,
            (Some(HelperThread::Other) | None, _) => is_safe && !keeps_pages,
        };
        if is_immediate {
            return device.reply(who.request, &reply.bytes());
        }
        let (shared, inode) = (self.0.clone(), inode.clone());
        if helper.is_some() { for_helper } else { for_programs }.run(move || {
            shared.client.kernel.await_setattr(&inode);
            match shared.prepare(&inode, reply, helper.is_some(), keeps_pages) {
                Some(bytes) => shared.device.reply(who.request, &bytes),
                None => shared.device.error(who.request, Errno::IO),
            }
        });
    }

    /// Call this when a SETATTR arrives, and end it with [`AttrReplies::end_setattr`].
    pub(super) fn begin_setattr(&self, request: u64, inode: &Inode, is_truncation: bool) {
        let mut pages = inode.pages.lock();
        // A file that is being written here and has no pages has nothing to lose.
        let is_read = pages.has_pages() || !pages.is_unread() && pages.handles().writers == 0;
        let holds = if is_truncation { !pages.is_unread() } else { is_read };
        pages.size.begin_setattr(holds.then_some(request));
    }

    pub(super) fn end_setattr(
        &self,
        request: u64,
        inode: &Arc<Inode>,
        outcome: Result<AttrOut, Errno>,
        is_truncation: bool,
    ) {
        let mut pages = inode.pages.lock();
        let is_holding = pages.size.setattr() == Some(request);
        let shown = match outcome {
            Ok(shown) => shown,
            Err(errno) => {
                pages.size.end_setattr(request);
                return self.0.device.error(request, errno);
            }
        };
        // The kernel holds writeback back during a truncation, so a dirty page cannot be dropped. It drops all pages afterwards.
        let drops_zeros = pages.ends.zeros_before(shown.attr.size).is_some()
            && !(is_truncation && pages.handles().mappers > 0);
        if is_truncation {
            pages.size.truncated(shown.attr.size, Instant::now());
        }
        if !drops_zeros && (!is_holding || is_truncation && !pages.size.is_rising() && !pages.has_pages()) {
            pages.size.end_setattr(request);
            drop(pages);
            return self.0.device.reply(request, &abi::attr_out(&shown, NOT_KEPT));
        }
        let (shared, inode) = (self.0.clone(), inode.clone());
        self.0.for_setattr.run(move || {
            let (kernel, size) = (&shared.client.kernel, shown.attr.size);
            let is_ready = (!drops_zeros || kernel.drop_zeros_before(&inode, size))
                && (is_truncation || kernel.raise_size(&inode, size, Instant::now()));
            kernel.await_raises(&inode);
            if is_ready {
                shared.apply_setattr(request, &inode, shown)
            } else {
                shared.device.error(request, Errno::IO)
            }
            inode.pages.lock().size.end_setattr(request);
        });
    }
}

impl Shared {
    /// Brings the kernel into the state in which it may get the reply.
    fn prepare(
        &self,
        inode: &Inode,
        mut reply: AttrReply,
        is_fetch: bool,
        keeps_pages: bool,
    ) -> Option<Vec<u8>> {
        let (kernel, new) = (&self.client.kernel, KernelAttr::from(&reply.shown.attr));
        let Some(old) = self.aside.read_attr(inode) else { return Some(reply.bytes()) };
        // The kernel would drop all pages for the time of this node's own writes. After this it discards the reply, and only
        // passes it on to stat(2).
        if keeps_pages && old.mtime != new.mtime && old.size <= new.size && old.access == new.access {
            kernel.drop_attr(inode);
        }
        if is_fetch {
            if old.size < new.size {
                (reply.shown.attr.size, reply.form) = (old.size, Form::Getattr { keep: NOT_KEPT });
            }
            return Some(reply.bytes());
        }
        // A raise makes the kernel discard the reply, and with it a new owner or mode.
        let has_access = old.access == new.access || old.size >= new.size || kernel.fetch_attr(inode, None);
        (has_access && kernel.raise_to_shown(inode, new.size, reply.asked)).then(|| reply.bytes())
    }

    /// Returns when the kernel has taken the reply. The mark that shows this is not kept for stat(2).
    fn apply_setattr(&self, request: u64, inode: &Inode, mut shown: AttrOut) {
        let (mark, began) = (u32::try_from(request % 1_000_000_000).unwrap_or_default(), Instant::now());
        shown.attr.atime = Some(Time { ns: mark, ..shown.attr.atime.unwrap_or_default() });
        self.device.reply(request, &abi::attr_out(&shown, NOT_KEPT));
        poll_while(|| {
            let is_pending = inode.pages.lock().size.setattr() == Some(request);
            is_pending
                && began.elapsed() < APPLY_PATIENCE
                && self.aside.read_attr(inode).is_some_and(|attr| attr.atime_ns != mark)
        });
    }
}
