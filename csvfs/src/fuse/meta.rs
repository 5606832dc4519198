//! The metadata requests that programs make most, started by the request loop itself: LOOKUP, GETATTR, FSYNC, UNLINK, those for
//! reading directories and extended attributes, and those of [`super::opens`] and [`super::setattr`].
//!
//! What is known under a lease is answered at once. Everything else becomes a call whose end answers the kernel in the
//! thread that received the reply: so a request costs the switches that the network needs, and none between threads
//! of this process. (By way of fuser's threads it was six more, at some 15 us each on a processor that sleeps; see
//! decision 007.)
//!
//! Nothing here blocks, because the request loop carries the data path too. What has to wait goes to a pool: requests for
//! which there is no place among the calls, files of smbd's hidden directory, closing a file that has something to
//! commit or POSIX locks to release.

use super::abi::{self, AttrOut, FsyncIn, GetXattrIn, InHeader, IoIn, SetXattrIn};
use super::aside::Aside;
use super::attr_replies::{AttrReplies, AttrReply, Form};
use super::device::Device;
use super::gate::Gate;
use super::hidden::{self, Hidden, HiddenAttr};
use super::moved_dirs::MovedDirs;
use super::waiting::Waiting;
use crate::client::VolumeClient;
use crate::client::cache::attrs::{Attributes, attr_of, knows_better, with_own_writes};
use crate::client::cache::kernel_names::{KEEP, KEPT_MAX};
use crate::client::cache::meta::{InDir, InKernel, Known};
use crate::client::channel::{Caller, NotStarted, OnDone, check};
use crate::client::inode::page_cache::{is_buffered_reader, is_direct_reader};
use crate::client::inode::told::Asked;
use crate::client::inode::{Inode, ROOT};
use csv_proto as proto;
use csv_sys::pool::Pool;
use csv_types::FileId;
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The kernel is to ask again the next time.
pub(super) const NOT_KEPT: Duration = Duration::ZERO;
/// Bytes of directory entries asked for at once.
const READDIR_BYTES: u32 = 64 << 10;
/// The first page comes without attributes, which a program may not want.
const FIRST_PAGE_BYTES: u32 = 4096;
/// An answer has no more entries of a directory, since file data waits while it is put together.
const ENTRIES_MAX: usize = 256;
/// A file's label, which the kernel asks for only where SELinux is off.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Meta {
    pub(super) device: Arc<Device>,
    pub(super) client: Arc<VolumeClient>,
    pub(super) hidden: Arc<Hidden>,
    pub(super) pool: Pool,
    pub(super) hidden_pool: Pool,
    /// For what waits for the LUN, which may stand still; metadata goes on meanwhile.
    pub(super) sync_pool: Pool,
    waiting: Arc<Waiting>,
    moved_dirs: Arc<MovedDirs>,
    pub(super) gate: Gate,
    pub(super) aside: Arc<Aside>,
    pub(super) attr_replies: AttrReplies,
}

impl Meta {
    pub(super) fn new(
        device: Arc<Device>,
        client: Arc<VolumeClient>,
        hidden: Arc<Hidden>,
        pool: Pool,
        hidden_pool: Pool,
        waiting: Arc<Waiting>,
        aside: Arc<Aside>,
    ) -> Meta {
        let (moved_dirs, gate) = (MovedDirs::new(aside.clone()), Gate::new(client.clone()));
        let (sync_pool, attr_replies) =
            (Pool::new("csvfs-sync", 1024), AttrReplies::new(device.clone(), client.clone(), aside.clone()));
        Meta {
            device,
            client,
            hidden,
            pool,
            hidden_pool,
            sync_pool,
            waiting,
            moved_dirs,
            gate,
            aside,
            attr_replies,
        }
    }

    /// Is this one of the requests that [`Meta::take`] takes?
    pub(crate) fn takes(opcode: u32) -> bool {
        matches!(
            opcode,
            abi::LOOKUP
                | abi::GETATTR
                | abi::SETATTR
                | abi::OPEN
                | abi::CREATE
                | abi::FLUSH
                | abi::RELEASE
                | abi::UNLINK
                | abi::FSYNC
                | abi::SETXATTR
                | abi::GETXATTR
                | abi::LISTXATTR
                | abi::READDIR
                | abi::READDIRPLUS
        )
    }

    /// Answers a request or sees to it that it is answered. `body` is what stands behind its header.
    pub(crate) fn take(&self, header: &InHeader, body: &[u8]) {
        if header.nodeid == ROOT && !self.client.inodes.has_root() {
            let (meta, header, body) = (self.clone(), *header, body.to_vec());
            return self.pool.run(move || match meta.client.await_root() {
                Ok(()) => meta.take(&header, &body),
                Err(errno) => meta.device.error(header.unique, errno),
            });
        }
        let done = match header.opcode {
            abi::LOOKUP => self.lookup(header, body),
            abi::GETATTR => self.getattr(header, body),
            abi::SETATTR => self.setattr(header, body),
            abi::OPEN => self.open(header, body),
            abi::CREATE => self.create(header, body),
            abi::FLUSH => self.flush(header, body),
            abi::RELEASE => self.release(header, body),
            abi::UNLINK => self.unlink(header, body),
            abi::FSYNC => self.fsync(header, body),
            abi::SETXATTR => self.setxattr(header, body),
            abi::GETXATTR => self.getxattr(header, body),
            abi::LISTXATTR => self.listxattr(header, body),
            abi::READDIR | abi::READDIRPLUS => self.readdir(header, body),
            _ => Err(Errno::NOSYS),
        };
        if let Err(errno) = done {
            self.device.error(header.unique, errno);
        }
    }

    /// Starts a call; `then` makes the reply to the kernel out of what comes of it.
    pub(super) fn call(
        &self,
        caller: Caller,
        op: Op,
        then: impl FnOnce(&Meta, Result<proto::Reply, Errno>) -> Result<Vec<u8>, Errno> + Send + 'static,
    ) {
        let meta = self.clone();
        self.start(
            caller,
            op,
            Box::new(move |outcome| {
                let reply = then(&meta, outcome);
                meta.reply(caller.request, reply);
            }),
        );
    }

    pub(super) fn start(&self, caller: Caller, op: Op, done: OnDone) {
        if let Err(refused) = self.client.chan.start(caller, op, done) {
            let NotStarted { op, done } = *refused;
            let client = self.client.clone();
            self.pool.run(move || client.chan.start_waiting(caller, op, done));
        }
    }

    pub(super) fn reply(&self, unique: u64, reply: Result<Vec<u8>, Errno>) {
        match reply {
            Ok(bytes) => self.device.reply(unique, &bytes),
            Err(errno) => self.device.error(unique, errno),
        }
    }

    /// For what may block.
    pub(super) fn in_pool(
        &self,
        pool: &Pool,
        unique: u64,
        work: impl FnOnce(&Meta) -> Result<Vec<u8>, Errno> + Send + 'static,
    ) {
        let meta = self.clone();
        pool.run(move || {
            let reply = work(&meta);
            meta.reply(unique, reply);
        });
    }

    pub(super) fn inode(&self, nodeid: u64) -> Result<Arc<Inode>, Errno> {
        if Hidden::owns(nodeid) {
            return Err(Errno::PERM);
        }
        self.client.inodes.get(nodeid).ok_or(Errno::STALE)
    }

    /// A directory and a name in it.
    pub(super) fn place<'a>(
        &self,
        header: &InHeader,
        name: Option<&'a [u8]>,
    ) -> Result<(FileId, &'a [u8]), Errno> {
        let name = name.ok_or(Errno::INVAL)?;
        if name.len() > proto::NAME_BYTES_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        Ok((self.inode(header.nodeid)?.file, name))
    }

    /// What the kernel is told of a file.
    pub(super) fn shown(&self, inode: &Inode, attr: &proto::Attr) -> AttrOut {
        let FileId { ino, generation } = inode.file;
        AttrOut { ino, generation, attr: self.client.attrs.note(inode, attr) }
    }

    /// Answers a lookup that has found `inode`.
    fn found(
        &self,
        header: &InHeader,
        at: InDir<'_>,
        inode: &Arc<Inode>,
        attr: &proto::Attr,
        asked: Instant,
    ) {
        inode.found_in.store(at.dir.ino, Ordering::Relaxed);
        let is_dir = attr.mode & libc::S_IFMT == libc::S_IFDIR && !matches!(at.name, b"." | b"..");
        let (nodeid, old) = (inode.nodeid, is_dir.then(|| inode.set_name(header.nodeid, at.name)).flatten());
        let is_moved = old.is_some() || (is_dir && self.moved_dirs.is_dropping(nodeid));
        if !is_moved {
            let is_exposed = self.client.lease.is_session_live()
                && self.client.meta.expose_name(at, inode.file, header.pid);
            let (shown, keep) = (self.shown(inode, attr), if is_exposed { KEEP } else { NOT_KEPT });
            let reply = AttrReply {
                who: caller(header, 0),
                asked,
                shown,
                form: Form::Other(abi::entry_out(&shown, keep)),
            };
            return self.attr_replies.send(inode, reply);
        }
        let entry = abi::entry_out(&self.shown(inode, attr), NOT_KEPT);
        self.in_pool(&self.pool, header.unique, move |meta| {
            match old {
                Some(old) => meta.moved_dirs.drop_name(nodeid, old),
                None => meta.moved_dirs.await_drop(nodeid),
            }
            Ok(entry)
        });
    }

    /// The answer about a name of which the kernel may keep everything.
    fn whole_entry(&self, at: InDir<'_>, thread: u32) -> Option<Vec<u8>> {
        let (inode, attr) = self.client.attrs.entry_for_kernel(at, thread)?;
        inode.found_in.store(at.dir.ino, Ordering::Relaxed);
        Some(abi::whole_entry_out(&self.shown(&inode, &attr), KEEP))
    }

    fn lookup(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let name = abi::name(body).ok_or(Errno::INVAL)?;
        if header.nodeid == ROOT && name == hidden::DIR_NAME {
            let out = self.hidden.directory().map(|attr| abi::entry_out(&hidden_out(attr), NOT_KEPT));
            self.reply(header.unique, out);
            return Ok(());
        }
        if header.nodeid == hidden::DIR {
            let name = name.to_vec();
            self.in_pool(&self.hidden_pool, header.unique, move |meta| {
                meta.hidden.lookup(&name).map(|attr| abi::entry_out(&hidden_out(attr), NOT_KEPT))
            });
            return Ok(());
        }
        let (dir, name) = self.place(header, Some(name))?;
        let (known, thread, began) = (&self.client.meta, header.pid, Instant::now());
        if let Some(entry) = self.whole_entry(InDir { dir, name }, thread) {
            self.device.reply(header.unique, &entry);
            return Ok(());
        }
        if self.client.lease.is_session_live() {
            match known.name(dir, name) {
                Some(Known::File(attr)) => {
                    let inode = self.client.attrs.enter(&attr)?;
                    // This answer tells the kernel, which keeps the file's ACL from then on.
                    let attr = known.take_news(inode.file).unwrap_or(attr);
                    self.found(header, InDir { dir, name }, &inode, &attr, began);
                    return Ok(());
                }
                Some(Known::Absent) => return Err(Errno::NOENT),
                // A call that was given up may still make a name behind the listing's back.
                None if self.client.chan.has_cancelled() || self.client.directories.holds(dir) => {}
                None => {
                    let whole = known.wants_listing(dir).then_some((0, READDIR_BYTES, false));
                    let ahead = || known.missed(dir, name).map(|(cookie, bytes)| (cookie, bytes, true));
                    if let Some((cookie, max_bytes, plus)) = whole.or_else(ahead) {
                        let op = proto::ReadDir { dir: Some(dir.into()), cookie, max_bytes, plus };
                        self.list_first(dir, op, *header, body.to_vec());
                        return Ok(());
                    }
                }
            }
        }
        let (meta, header, asked) = (self.clone(), *header, known.ask());
        let name = bytes::Bytes::copy_from_slice(name);
        let op = Op::Lookup(proto::Lookup { parent: Some(dir.into()), name: name.clone() });
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome
            .and_then(|reply| meta.looked_up(asked, dir, &name, &reply))
        {
            Ok((inode, attr)) => meta.found(&header, InDir { dir, name: &name }, &inode, &attr, began),
            Err(errno) => meta.device.error(header.unique, errno),
        };
        self.start(caller(&header, 0), op, Box::new(done));
        Ok(())
    }

    /// Takes the coordinator's reply to a lookup.
    fn looked_up(
        &self,
        asked: Asked,
        dir: FileId,
        name: &bytes::Bytes,
        reply: &proto::Reply,
    ) -> Result<(Arc<Inode>, proto::Attr), Errno> {
        let known = &self.client.meta;
        if reply.lease && reply.errno == Errno::NOENT.raw_os_error() {
            known.learn_name(asked, dir, name, None);
        }
        let attr = match attr_of(reply) {
            // The directory itself was removed while it was open.
            Err(Errno::STALE) => return Err(Errno::NOENT),
            other => other?,
        };
        let inode = self.client.attrs.enter(&attr)?;
        if reply.lease && !knows_better(&inode) {
            known.learn_name(asked, dir, name, Some((inode.file, &attr)));
        } else {
            known.saw(dir, name, inode.file);
        }
        let attr = with_own_writes(&inode, asked, attr);
        Ok((inode, attr))
    }

    fn learn_files(&self, asked: Asked, dir: FileId, page: &proto::DirPage) {
        self.client.meta.learn_files(asked, dir, page, |file| match self.client.inodes.by_file(file) {
            None => InKernel::Unknown,
            Some(inode) if knows_better(&inode) => InKernel::Written,
            Some(_) => InKernel::Known,
        });
    }

    /// Learns which names a directory has, or the attributes of some, and then takes the request again.
    fn list_first(&self, dir: FileId, op: proto::ReadDir, header: InHeader, body: Vec<u8>) {
        let (meta, asked, plus) = (self.clone(), self.client.meta.ask(), op.plus);
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome {
            Ok(reply) => {
                match reply.body.as_ref().filter(|_| reply.lease) {
                    Some(Body::Dir(page)) if plus => meta.learn_files(asked, dir, page),
                    Some(Body::Dir(page)) => meta.client.meta.learn_listing(asked, dir, page),
                    Some(_) | None => {}
                }
                meta.take(&header, &body);
            }
            Err(errno) => meta.device.error(header.unique, errno),
        };
        self.start(caller(&header, 0), Op::Readdir(op), Box::new(done));
    }

    fn readdir(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let IoIn { offset: cookie, size: room, .. } = IoIn::parse(body).ok_or(Errno::INVAL)?;
        if Hidden::owns(header.nodeid) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        let (dir, client) = (self.inode(header.nodeid)?.file, &self.client);
        // A call that was given up may still change the directory.
        let is_sure = client.lease.is_session_live() && !client.chan.has_cancelled();
        if let Some(entries) = client.meta.entries(dir, cookie, ENTRIES_MAX).filter(|_| is_sure) {
            self.device.reply(header.unique, &self.dirents(header, dir, &entries, room));
            return Ok(());
        }
        // Behind the first page the kernel asks in this way only if somebody has looked at files there.
        let plus = cookie != 0 && (header.opcode == abi::READDIRPLUS || client.meta.is_looked_at(dir));
        let max_bytes = room.min(if cookie == 0 { FIRST_PAGE_BYTES } else { READDIR_BYTES });
        let op = proto::ReadDir { dir: Some(dir.into()), cookie, max_bytes, plus };
        let (asked, header) = (client.meta.ask(), *header);
        self.call(caller(&header, 0), Op::Readdir(op), move |meta, outcome| {
            // One that was removed while it was open says what a local one does, and libraries take that for its end.
            let reply =
                check(outcome?).map_err(|errno| if errno == Errno::STALE { Errno::NOENT } else { errno })?;
            let Some(Body::Dir(page)) = reply.body else { return Err(Errno::PROTO) };
            if reply.lease && is_sure {
                meta.learn_files(asked, dir, &page);
                meta.client.meta.learn_page(asked, dir, cookie, &page);
            }
            Ok(meta.dirents(&header, dir, &page.entries, room))
        });
        Ok(())
    }

    /// The answer to READDIR or READDIRPLUS, with as many entries as fit into `room` bytes.
    fn dirents(&self, header: &InHeader, dir: FileId, entries: &[proto::DirEntry], room: u32) -> Vec<u8> {
        let in_front = if header.opcode == abi::READDIRPLUS { abi::ENTRY_OUT_BYTES } else { 0 };
        let mut out = Vec::new();
        for entry in entries {
            if out.len() + in_front + abi::dirent_bytes(entry.name.len()) > room as usize {
                break;
            }
            if in_front > 0 {
                let whole = self.whole_entry(InDir { dir, name: &entry.name }, header.pid);
                out.extend_from_slice(whole.as_deref().unwrap_or(&[0; abi::ENTRY_OUT_BYTES]));
            }
            abi::put_dirent(&mut out, entry);
        }
        out
    }

    pub(super) fn getattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let nodeid = header.nodeid;
        if Hidden::owns(nodeid) {
            self.in_pool(&self.hidden_pool, header.unique, move |meta| {
                meta.hidden.attr(nodeid).map(|attr| abi::attr_out(&hidden_out(attr), NOT_KEPT))
            });
            return Ok(());
        }
        let inode = self.inode(nodeid)?;
        let (handle, began) = (abi::getattr_handle(body).unwrap_or(0), Instant::now());
        let flags = self.client.files.flags(handle);
        if let Some((attr, keep)) = self.cached_attr(&inode, flags) {
            self.reply_attr(Caller { handle, ..caller(header, 0) }, &inode, &attr, keep, began);
            return Ok(());
        }
        if self.hold_back(*header, body, &inode) {
            return Ok(());
        }
        // df(1), and what watches storage, look at the root before they ask for the space. They learn it while nobody coordinates.
        let is_alone = nodeid == ROOT && !self.client.chan.is_open();
        let last = if is_alone { inode.last_shown.lock().clone() } else { None };
        if let Some(last) = last {
            self.device.reply(header.unique, &abi::attr_out(&self.shown(&inode, &last), NOT_KEPT));
            return Ok(());
        }
        let asked = self.client.meta.ask();
        let wants_size_lease = flags.is_some_and(is_direct_reader);
        let op =
            if wants_size_lease { Attributes::size_lease_op(&inode) } else { Attributes::getattr_op(&inode) };
        let (meta, header, body) = (self.clone(), *header, body.to_vec());
        let done = move |outcome: Result<proto::Reply, Errno>| {
            outcome
                .iter()
                .filter(|_| wants_size_lease)
                .for_each(|reply| Attributes::got_size_lease(&inode, asked, reply));
            let attr = outcome.and_then(|reply| meta.client.attrs.got_attr(&inode, asked, &reply));
            // News is not granted. If it were taken back on its way, the kernel would discard it and go on with what it had before.
            match attr {
                Ok(_) if meta.hold_back(header, &body, &inode) => {}
                Ok(attr) => {
                    meta.reply_attr(Caller { handle, ..caller(&header, 0) }, &inode, &attr, NOT_KEPT, began)
                }
                Err(errno) => meta.device.error(header.unique, errno),
            }
        };
        self.start(Caller { handle, ..caller(&header, 0) }, op, Box::new(done));
        Ok(())
    }

    /// The attributes for a GETATTR through a handle with these flags, and how long the kernel may keep them.
    fn cached_attr(&self, inode: &Inode, flags: Option<u32>) -> Option<(proto::Attr, Duration)> {
        let (attrs, once) = (&self.client.attrs, |attr| (attr, NOT_KEPT));
        attrs.attr_for_kernel(inode).map(|attr| (attr, KEEP)).or_else(|| match flags {
            Some(flags) if is_buffered_reader(flags) && !attrs.trusts_pages() => None,
            Some(flags) if is_direct_reader(flags) => {
                let leased = attrs.take_news(inode).or_else(|| attrs.for_direct_reader(inode));
                leased.map(once).or_else(|| attrs.under_size_lease(inode))
            }
            // A regular file's attributes are not kept while it may have stale pages.
            _ => attrs
                .take_news(inode)
                .or_else(|| attrs.known_attr(inode).filter(|attr| attr.mode & libc::S_IFMT == libc::S_IFREG))
                .map(once),
        })
    }

    /// Answers a GETATTR. With the handle of a reader, the kernel is about to use its size, and perhaps its pages.
    fn reply_attr(
        &self,
        who: Caller,
        inode: &Arc<Inode>,
        attr: &proto::Attr,
        keep: Duration,
        asked: Instant,
    ) {
        let reply = AttrReply { who, asked, shown: self.shown(inode, attr), form: Form::Getattr { keep } };
        if !self
            .client
            .files
            .flags(who.handle)
            .is_some_and(|flags| self.caches() && is_buffered_reader(flags))
        {
            return self.attr_replies.send(inode, reply);
        }
        let (meta, file) = (self.clone(), inode.clone());
        self.gate.before_read(inode, move |passed| match passed {
            Ok(()) => meta.attr_replies.send(&file, reply),
            Err(errno) => meta.device.error(who.request, errno),
        });
    }

    /// Takes a GETATTR again later if it is about a directory in which the kernel may have wrong names: it asks this before it
    /// uses one. Nothing tells when a name has run out, so this sleeps. After a restart it applies to files too, and `body` has
    /// the handle that sends a reader through the gate.
    fn hold_back(&self, header: InHeader, body: &[u8], inode: &Inode) -> bool {
        let Some(left) = self.client.meta.stale_for(inode.file) else { return false };
        let (meta, body) = (self.clone(), body.to_vec());
        self.pool.run(move || {
            std::thread::sleep(left.min(KEPT_MAX));
            meta.take(&header, &body);
        });
        true
    }

    fn unlink(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let (dir, name) = self.place(header, abi::name(body))?;
        let name = bytes::Bytes::copy_from_slice(name);
        let expect = self.client.meta.meant(dir, &name).map(Into::into);
        let op = Op::Unlink(proto::Unlink { parent: Some(dir.into()), name: name.clone(), expect });
        let (asked, removing) = (self.client.meta.ask(), self.client.files.leased.begin_removal());
        self.call(caller(header, 0), op, move |meta, outcome| {
            meta.client.meta.named(asked, dir, &name, outcome.as_ref().ok(), None);
            drop(removing);
            check(outcome?).map(|_| Vec::new())
        });
        Ok(())
    }

    fn setxattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let SetXattrIn { flags, acl_kill_sgid, name, value } = SetXattrIn::parse(body).ok_or(Errno::INVAL)?;
        let file = self.inode(header.nodeid)?.file;
        let op = proto::SetXattr {
            file: Some(file.into()),
            name: bytes::Bytes::copy_from_slice(name),
            value: bytes::Bytes::copy_from_slice(value),
            flags,
            acl_kill_sgid,
        };
        self.call(caller(header, 0), Op::Setxattr(op), move |meta, outcome| {
            meta.client.meta.changed(file);
            check(outcome?).map(|_| Vec::new())
        });
        Ok(())
    }

    fn getxattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let get = GetXattrIn::parse(body).ok_or(Errno::INVAL)?;
        if Hidden::owns(header.nodeid) {
            return Err(Errno::NODATA);
        }
        let inode = self.inode(header.nodeid)?;
        // As NFS without labels says it. ls(1) then does not ask for each file.
        let missing = if get.name == SELINUX_LABEL { Errno::OPNOTSUPP } else { Errno::NODATA };
        // The kernel keeps ACLs, so they count as granted whatever the answer is.
        let known =
            self.client.attrs.attr_for_kernel(&inode).or_else(|| self.client.delegations.attr(inode.file));
        if known.is_some_and(|attr| attr.lacks_xattr(get.name)) {
            return Err(missing);
        }
        let (room, file, asked) = (get.room, inode.file, self.client.meta.ask());
        // Others, such as a file capability, can change as a side effect of a write or a chmod.
        let is_plain = get.name.starts_with(b"user.") || get.name == b"security.NTACL";
        let is_kept = is_plain && self.client.attrs.known_attr(&inode).is_some();
        if let Some(value) = self.client.meta.xattr(file, get.name).filter(|_| is_kept) {
            self.device.reply(header.unique, &get.answer(&value).ok_or(Errno::RANGE)?);
            return Ok(());
        }
        let name = bytes::Bytes::copy_from_slice(get.name);
        let op = proto::GetXattr { file: Some(file.into()), name: name.clone() };
        self.call(caller(header, 0), Op::Getxattr(op), move |meta, outcome| {
            let reply = outcome?;
            if let (true, Some(Body::Data(value))) = (is_kept, &reply.body) {
                meta.client.meta.learn_xattr(asked, file, &name, &value.data);
            }
            xattr_out(room, reply).map_err(|errno| if errno == Errno::NODATA { missing } else { errno })
        });
        Ok(())
    }

    fn listxattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let room = GetXattrIn::parse(body).ok_or(Errno::INVAL)?.room;
        let has_none = |inode: Arc<Inode>| {
            let known =
                self.client.attrs.known_attr(&inode).or_else(|| self.client.delegations.attr(inode.file));
            known.is_some_and(|attr| attr.xattr_bits == Some(0))
        };
        if Hidden::owns(header.nodeid) || has_none(self.inode(header.nodeid)?) {
            let nothing = GetXattrIn { room, name: b"" }.answer(&[]).unwrap_or_default();
            self.device.reply(header.unique, &nothing);
            return Ok(());
        }
        let file = self.inode(header.nodeid)?.file;
        let op = Op::Listxattr(proto::ListXattr { file: Some(file.into()) });
        self.call(caller(header, 0), op, move |_, outcome| xattr_out(room, outcome?));
        Ok(())
    }

    /// fsync(2) and fdatasync(2) wait for the LUN, which may stand still. When there is nothing to make durable they wait for nobody.
    fn fsync(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let FsyncIn { handle, data_only } = FsyncIn::parse(body).ok_or(Errno::INVAL)?;
        let nodeid = header.nodeid;
        if Hidden::owns(nodeid) {
            self.in_pool(&self.hidden_pool, header.unique, move |meta| {
                meta.hidden.fsync(nodeid).map(|()| Vec::new())
            });
            return Ok(());
        }
        let inode = self.inode(nodeid)?;
        let who = Caller { handle, ..caller(header, 0) };
        if data_only && self.client.syncer.has_durable_data(who, &inode) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        self.in_pool(&self.sync_pool, header.unique, move |meta| {
            let sync = || meta.client.syncer.fsync(who, &inode, data_only).map(|()| Vec::new());
            if data_only {
                meta.waiting.during_data_sync(who, inode.file, sync)
            } else {
                meta.waiting.during(who, inode.file, sync)
            }
        });
        Ok(())
    }
}

/// The answer to a question for an extended attribute, or for their names.
fn xattr_out(room: u32, reply: proto::Reply) -> Result<Vec<u8>, Errno> {
    let Some(Body::Data(data)) = check(reply)?.body else { return Err(Errno::PROTO) };
    GetXattrIn { room, name: b"" }.answer(&data.data).ok_or(Errno::RANGE)
}

pub(super) fn caller(header: &InHeader, umask: u32) -> Caller {
    Caller { umask, ..super::hot::caller(header) }
}

fn hidden_out(hidden: HiddenAttr) -> AttrOut {
    const DIR_MODE: u32 = 0o040_700;
    const FILE_MODE: u32 = 0o100_600;
    let attr = proto::Attr {
        mode: if hidden.directory { DIR_MODE } else { FILE_MODE },
        nlink: 1,
        size: hidden.size,
        blocks: hidden.size / 512,
        blksize: 4096,
        ..proto::Attr::default()
    };
    AttrOut { ino: hidden.nodeid, generation: 0, attr }
}
