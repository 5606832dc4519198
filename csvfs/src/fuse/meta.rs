//! The metadata requests that programs make most, started by the request loop itself: LOOKUP, GETATTR, OPEN, CREATE, FLUSH, FSYNC,
//! RELEASE, UNLINK, and those for reading directories and extended attributes.
//!
//! What is known under a lease is answered at once. Everything else becomes a call whose end answers the kernel in the
//! thread that received the reply: so a request costs the switches that the network needs, and none between threads
//! of this process. (By way of fuser's threads it was six more, at some 15 us each on a processor that sleeps; see
//! decision 007.)
//!
//! Nothing here blocks, because the request loop carries the data path too. What has to wait goes to a pool: requests for
//! which there is no place among the calls, files of smbd's hidden directory, closing a file that has something to
//! commit or POSIX locks to release.
//!
//! flock and OFD locks end with the last descriptor of their open file. close(2) does not wait for the RELEASE that tells of that,
//! but the kernel has queued it by then. So the unlock is sent right here, before any later request is looked at: whoever
//! asks for the lock after the close, on this node, comes second. Another node is asked whether it has taken all requests
//! before it stands in somebody's way (`CommitQuery.after_closes`).

use super::abi::{self, AttrOut, CloseIn, CreateIn, FsyncIn, GetXattrIn, InHeader, IoIn, OpenIn, SetXattrIn};
use super::device::Device;
use super::hidden::{self, Hidden, HiddenAttr};
use super::locks;
use super::moved_dirs::MovedDirs;
use super::waiting::Waiting;
use crate::client::VolumeClient;
use crate::client::cache::attrs::{Attributes, attr_of, knows_better, with_own_writes};
use crate::client::cache::kernel_names::{KEEP, KEPT_MAX};
use crate::client::cache::meta::{InDir, InKernel, Known};
use crate::client::channel::{Caller, NotStarted, OnDone, check, guest_disks};
use crate::client::inode::told::Asked;
use crate::client::inode::{Inode, ROOT};
use crate::client::open::OpenHandle;
use crate::programs;
use csv_proto as proto;
use csv_sys::pool::Pool;
use csv_types::{ByteRange, FileId};
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The kernel is to ask again the next time.
const NOT_KEPT: Duration = Duration::ZERO;
/// Bytes of directory entries asked for at once.
const READDIR_BYTES: u32 = 64 << 10;
/// The first page comes without attributes, so `ls -l` asks for each of its files.
const FIRST_PAGE_BYTES: u32 = 4096;
/// An answer has no more entries of a directory, since file data waits while it is put together.
const ENTRIES_MAX: usize = 256;
/// A file's label, which the kernel asks for only where SELinux is off.
const SELINUX_LABEL: &[u8] = b"security.selinux";
const O_TRUNC: u32 = libc::O_TRUNC.cast_unsigned();

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Meta {
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    hidden: Arc<Hidden>,
    pool: Pool,
    hidden_pool: Pool,
    /// For what waits for the LUN, which may stand still; metadata goes on meanwhile.
    sync_pool: Pool,
    waiting: Arc<Waiting>,
    moved_dirs: Arc<MovedDirs>,
}

impl Meta {
    pub(super) fn new(
        device: Arc<Device>,
        client: Arc<VolumeClient>,
        hidden: Arc<Hidden>,
        pool: Pool,
        hidden_pool: Pool,
        waiting: Arc<Waiting>,
    ) -> Meta {
        let moved_dirs = MovedDirs::new(client.mount_point.clone(), device.clone());
        let sync_pool = Pool::new("csvfs-sync", 1024);
        Meta { device, client, hidden, pool, hidden_pool, sync_pool, waiting, moved_dirs }
    }

    /// Is this one of the requests that [`Meta::take`] takes?
    pub(crate) fn takes(opcode: u32) -> bool {
        matches!(
            opcode,
            abi::LOOKUP
                | abi::GETATTR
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
    fn call(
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

    fn start(&self, caller: Caller, op: Op, done: OnDone) {
        if let Err(refused) = self.client.chan.start(caller, op, done) {
            let NotStarted { op, done } = *refused;
            let client = self.client.clone();
            self.pool.run(move || client.chan.start_waiting(caller, op, done));
        }
    }

    fn reply(&self, unique: u64, reply: Result<Vec<u8>, Errno>) {
        match reply {
            Ok(bytes) => self.device.reply(unique, &bytes),
            Err(errno) => self.device.error(unique, errno),
        }
    }

    /// For what may block.
    fn in_pool(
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

    fn inode(&self, nodeid: u64) -> Result<Arc<Inode>, Errno> {
        if Hidden::owns(nodeid) {
            return Err(Errno::PERM);
        }
        self.client.inodes.get(nodeid).ok_or(Errno::STALE)
    }

    /// A directory and a name in it.
    fn place<'a>(&self, header: &InHeader, name: Option<&'a [u8]>) -> Result<(FileId, &'a [u8]), Errno> {
        let name = name.ok_or(Errno::INVAL)?;
        if name.len() > proto::NAME_BYTES_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        Ok((self.inode(header.nodeid)?.file, name))
    }

    /// What the kernel is told of a file.
    fn shown(&self, inode: &Inode, attr: &proto::Attr) -> AttrOut {
        let FileId { ino, generation } = inode.file;
        AttrOut { ino, generation, attr: self.client.attrs.note(inode, attr) }
    }

    /// The answer to a lookup by `thread`.
    fn entry(&self, at: InDir<'_>, inode: &Inode, attr: &proto::Attr, thread: u32) -> Vec<u8> {
        let is_exposed =
            self.client.lease.is_session_live() && self.client.meta.expose_name(at, inode.file, thread);
        abi::entry_out(&self.shown(inode, attr), if is_exposed { KEEP } else { NOT_KEPT })
    }

    /// Answers a lookup that has found `inode`.
    fn found(&self, header: &InHeader, at: InDir<'_>, inode: &Inode, attr: &proto::Attr) {
        let is_dir = attr.mode & libc::S_IFMT == libc::S_IFDIR && !matches!(at.name, b"." | b"..");
        let (nodeid, old) = (inode.nodeid, is_dir.then(|| inode.set_name(header.nodeid, at.name)).flatten());
        let is_moved = old.is_some() || (is_dir && self.moved_dirs.is_dropping(nodeid));
        if !is_moved {
            return self.device.reply(header.unique, &self.entry(at, inode, attr, header.pid));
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
        let (known, thread) = (&self.client.meta, header.pid);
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
                    self.found(header, InDir { dir, name }, &inode, &attr);
                    return Ok(());
                }
                Some(Known::Absent) => return Err(Errno::NOENT),
                // A call that was given up may still make a name behind the listing's back.
                None if !self.client.chan.has_cancelled() && known.wants_listing(dir) => {
                    self.list_first(dir, *header, body.to_vec());
                    return Ok(());
                }
                None => {}
            }
        }
        let (meta, header, asked) = (self.clone(), *header, known.ask());
        let name = bytes::Bytes::copy_from_slice(name);
        let op = Op::Lookup(proto::Lookup { parent: Some(dir.into()), name: name.clone() });
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome
            .and_then(|reply| meta.looked_up(asked, dir, &name, &reply))
        {
            Ok((inode, attr)) => meta.found(&header, InDir { dir, name: &name }, &inode, &attr),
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

    /// Learns which names a directory has, and then takes the request again.
    fn list_first(&self, dir: FileId, header: InHeader, body: Vec<u8>) {
        let (meta, asked) = (self.clone(), self.client.meta.ask());
        let op = proto::ReadDir { dir: Some(dir.into()), cookie: 0, max_bytes: READDIR_BYTES, plus: false };
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome {
            Ok(reply) => {
                if let (true, Some(Body::Dir(page))) = (reply.lease, &reply.body) {
                    meta.client.meta.learn_listing(asked, dir, page);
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
                let in_kernel = |file| match meta.client.inodes.by_file(file) {
                    None => InKernel::Unknown,
                    Some(inode) if knows_better(&inode) => InKernel::Written,
                    Some(_) => InKernel::Known,
                };
                meta.client.meta.learn_page(asked, (dir, cookie), &page, in_kernel);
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

    fn getattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let nodeid = header.nodeid;
        if Hidden::owns(nodeid) {
            self.in_pool(&self.hidden_pool, header.unique, move |meta| {
                meta.hidden.attr(nodeid).map(|attr| abi::attr_out(&hidden_out(attr), NOT_KEPT))
            });
            return Ok(());
        }
        let inode = self.inode(nodeid)?;
        if let Some(attr) = self.client.attrs.attr_for_kernel(&inode) {
            self.device.reply(header.unique, &abi::attr_out(&self.shown(&inode, &attr), KEEP));
            return Ok(());
        }
        if let Some(attr) = self.client.attrs.take_news(&inode) {
            self.device.reply(header.unique, &abi::attr_out(&self.shown(&inode, &attr), NOT_KEPT));
            return Ok(());
        }
        if self.hold_back(*header, &inode) {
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
        let op = Attributes::getattr_op(&inode);
        let (meta, header) = (self.clone(), *header);
        let done = move |outcome: Result<proto::Reply, Errno>| {
            let attr = outcome.and_then(|reply| meta.client.attrs.got_attr(&inode, asked, &reply));
            // News is not granted. If it were taken back on its way, the kernel would discard it and go on with what it had before.
            if attr.is_err() || !meta.hold_back(header, &inode) {
                meta.reply(
                    header.unique,
                    attr.map(|attr| abi::attr_out(&meta.shown(&inode, &attr), NOT_KEPT)),
                );
            }
        };
        let handle = abi::getattr_handle(body).unwrap_or(0);
        self.start(Caller { handle, ..caller(&header, 0) }, op, Box::new(done));
        Ok(())
    }

    /// Takes a GETATTR again later if it is about a directory in which the kernel may have wrong names: it asks this before it
    /// uses one. Nothing tells when a name has run out, so this sleeps.
    fn hold_back(&self, header: InHeader, inode: &Inode) -> bool {
        let Some(left) = self.client.meta.stale_for(inode.file) else { return false };
        let meta = self.clone();
        self.pool.run(move || {
            std::thread::sleep(left.min(KEPT_MAX));
            meta.take(&header, &[]);
        });
        true
    }

    fn open(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        if Hidden::owns(header.nodeid) {
            self.device.reply(header.unique, &abi::open_out(0, 0));
            return Ok(());
        }
        let inode = self.inode(header.nodeid)?;
        let OpenIn { flags, kill_suidgid } = OpenIn::parse(body).ok_or(Errno::INVAL)?;
        let who = caller(header, 0);
        if flags & O_TRUNC != 0 && self.client.files.lost.bars_write(who, inode.file) {
            return Err(Errno::IO);
        }
        if kill_suidgid && inode.setid.load(Ordering::Relaxed) {
            let (meta, request) = (self.clone(), OpenIn { flags, kill_suidgid });
            self.pool.run(move || match meta.client.writer.kill_setid(who, &inode) {
                Ok(()) => meta.start_open(who, inode, request),
                Err(errno) => meta.device.error(who.request, errno),
            });
        } else {
            self.start_open(who, inode, OpenIn { flags, kill_suidgid });
        }
        Ok(())
    }

    fn start_open(&self, who: Caller, inode: Arc<Inode>, OpenIn { flags, kill_suidgid }: OpenIn) {
        self.client.meta.opens(inode.nodeid);
        let handle = self.client.files.new_handle(who.request);
        let guest_disk = guest_disks::is_candidate(flags) && programs::opens_guest_disks(who.pid);
        let file = Some(inode.file.into());
        let op = proto::Open { file, flags, handle, kill_suidgid, guest_disk, ..proto::Open::default() };
        self.call(who, Op::Open(op), move |meta, outcome| {
            let outcome = outcome.and_then(check);
            // After ESTALE the kernel looks the name up again, and must not be given the same file.
            if flags & O_TRUNC != 0 || matches!(outcome, Err(Errno::STALE)) {
                meta.client.meta.changed(inode.file);
            }
            if let Some(Body::Attr(attr)) = outcome?.body {
                meta.client.attrs.note(&inode, &attr);
            }
            meta.opened(&inode, handle, flags, who.pid);
            meta.client.chan.guests.update(handle, |candidate| candidate.is_guest = guest_disk);
            Ok(abi::open_out(handle, flags).to_vec())
        });
    }

    fn opened(&self, inode: &Inode, handle: u64, flags: u32, pid: u32) {
        if flags.cast_signed() & libc::O_ACCMODE == libc::O_RDWR {
            inode.may_be_mapped.store(true, Ordering::Relaxed);
        }
        self.client.files.opened(handle, OpenHandle { file: inode.file, flags, pid });
        let mut io = inode.io.lock();
        io.losses.opened(handle);
        io.unflushed_opens.made(csv_types::Epoch::default());
    }

    fn create(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let (CreateIn { flags, mode, umask }, name) = CreateIn::parse(body).ok_or(Errno::INVAL)?;
        let (dir, name) = self.place(header, abi::name(name))?;
        let handle = self.client.files.new_handle(header.unique);
        let name = bytes::Bytes::copy_from_slice(name);
        let op = proto::Create { parent: Some(dir.into()), name: name.clone(), mode, flags, handle };
        let asked = self.client.meta.ask();
        let pid = header.pid;
        self.call(caller(header, umask), Op::Create(op), move |meta, outcome| {
            let reply = outcome.as_ref().ok();
            let found = reply.and_then(|reply| attr_of(reply).ok());
            let file = found.and_then(|attr| Some((proto::file_id(attr.file).ok()?, attr)));
            // What is held of a file that was there before is newer than any attributes.
            let held = file
                .and_then(|(file, _)| meta.client.inodes.by_file(file))
                .is_some_and(|inode| knows_better(&inode));
            let kept = reply.filter(|_| !held);
            meta.client.meta.named(asked, dir, &name, kept, file.as_ref().map(|(file, attr)| (*file, attr)));
            let attr = attr_of(&outcome?)?;
            let inode = meta.client.attrs.enter(&attr)?;
            meta.opened(&inode, handle, flags, pid);
            let shown = meta.shown(&inode, &with_own_writes(&inode, asked, attr));
            Ok([&abi::entry_out(&shown, NOT_KEPT)[..], &abi::open_out(handle, flags)].concat())
        });
        Ok(())
    }

    fn unlink(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let (dir, name) = self.place(header, abi::name(body))?;
        let name = bytes::Bytes::copy_from_slice(name);
        let expect = self.client.meta.meant(dir, &name).map(Into::into);
        let op = Op::Unlink(proto::Unlink { parent: Some(dir.into()), name: name.clone(), expect });
        let asked = self.client.meta.ask();
        self.call(caller(header, 0), op, move |meta, outcome| {
            meta.client.meta.named(asked, dir, &name, outcome.as_ref().ok(), None);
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
        if self.client.attrs.attr_for_kernel(&inode).is_some_and(|attr| attr.lacks_xattr(get.name)) {
            return Err(missing);
        }
        let room = get.room;
        let op =
            proto::GetXattr { file: Some(inode.file.into()), name: bytes::Bytes::copy_from_slice(get.name) };
        self.call(caller(header, 0), Op::Getxattr(op), move |_, outcome| {
            xattr_out(room, outcome?).map_err(|errno| if errno == Errno::NODATA { missing } else { errno })
        });
        Ok(())
    }

    fn listxattr(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let room = GetXattrIn::parse(body).ok_or(Errno::INVAL)?.room;
        let has_none = |inode: Arc<Inode>| {
            self.client.attrs.known_attr(&inode).is_some_and(|attr| attr.xattr_bits == Some(0))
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

    /// close(2): commits, and releases the owner's POSIX locks.
    fn flush(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let CloseIn { handle, owner } = CloseIn::parse(body).ok_or(Errno::INVAL)?;
        if Hidden::owns(header.nodeid) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        let inode = self.inode(header.nodeid)?;
        self.client.files.lost.closed(inode.file, owner);
        let who = Caller { handle, ..caller(header, 0) };
        if !inode.locked.load(Ordering::Relaxed) && !self.client.syncer.has_to_flush(who, &inode) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        self.in_pool(&self.pool, header.unique, move |meta| {
            let committed = meta.client.syncer.flush(who, &inode);
            locks::release(&meta.client, who, &inode, owner);
            committed.map(|()| Vec::new())
        });
        Ok(())
    }

    /// The last descriptor of an open file is closed. Nobody waits for the reply.
    fn release(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let CloseIn { handle, .. } = CloseIn::parse(body).ok_or(Errno::INVAL)?;
        self.client.chan.guests.closed(handle);
        self.client.files.lost.released(handle);
        for unlock in self.client.files.locks.end_through(handle, header.pid) {
            self.unlock(unlock, locks::RELEASE_TRIES);
        }
        self.close(handle);
        self.device.reply(header.unique, &[]);
        Ok(())
    }

    fn unlock(&self, unlock: proto::SetLock, tries: u32) {
        let meta = self.clone();
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome.and_then(check) {
            Ok(_) => meta.client.files.locks.unlocked(&unlock),
            Err(Errno::SHUTDOWN) => {}
            Err(error) => {
                tracing::warn!(%error, file = ?unlock.file, "locks of a closed file are not released yet");
                if tries > 1 {
                    meta.unlock(unlock, tries - 1);
                }
            }
        };
        self.start(Caller::default(), Op::Setlk(unlock), Box::new(done));
    }

    fn close(&self, handle: u64) {
        let Some(open) = self.client.files.closing(handle) else { return };
        // Before the close: an orphan's last close frees it.
        if let Some(inode) = self.client.inodes.by_file(open.file) {
            inode.io.lock().losses.closed(handle);
            self.client.layouts.closed(&inode);
            if !inode.mapped.lock().is_empty() && !self.client.files.is_open_here(&inode) {
                let (files, closed, moment) =
                    (self.client.files.clone(), inode.clone(), inode.mapped.lock().now());
                self.client.kernel.invalidate_then(&inode, ByteRange::ALL, move |kernel| {
                    if !files.is_open_here(&closed) {
                        kernel.forget_pages(&closed, moment);
                    }
                });
            }
        }
        let op = Op::Close(proto::Close { handle, file: Some(open.file.into()) });
        let client = self.client.clone();
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome.and_then(check) {
            Ok(_) => client.files.close_reported(handle),
            Err(error) => tracing::debug!(%error, "close"),
        };
        self.start(Caller::default(), op, Box::new(done));
    }
}

/// The answer to a question for an extended attribute, or for their names.
fn xattr_out(room: u32, reply: proto::Reply) -> Result<Vec<u8>, Errno> {
    let Some(Body::Data(data)) = check(reply)?.body else { return Err(Errno::PROTO) };
    GetXattrIn { room, name: b"" }.answer(&data.data).ok_or(Errno::RANGE)
}

fn caller(header: &InHeader, umask: u32) -> Caller {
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
