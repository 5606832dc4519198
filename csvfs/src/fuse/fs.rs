//! Every FUSE operation but those that the request loop takes itself ([`super::meta`], reads, writes, locks): each is a call to
//! the coordinator.
//!
//! The kernel keeps nothing of these answers. Handlers run in fuser's threads and may block; their number
//! bounds how many metadata operations wait at once, and none of them is needed for direct I/O.

use super::hidden::Hidden;
use super::zero_range::zeros_for;
use crate::client::VolumeClient;
use crate::client::cache::attrs::{attr_of, with_own_writes};
use crate::client::cache::delegations::Offer;
use crate::client::cache::meta::InDir;
use crate::client::channel::{Caller, check};
use crate::client::data::WRITTEN_ONCE_BYTES_MIN;
use crate::client::data::WriteAt;
use crate::client::data::sparse::{DISCARD_MODE, Sparse};
use crate::client::data::trim::trim;
use crate::client::inode::{Inode, ROOT};
use csv_lun::ranges::Change;
use csv_proto as proto;
use csv_types::{ByteRange, FileId};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno as FuseErrno, FileAttr, FileHandle, FileType, Filesystem,
    Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, Owner, RenameFlags, ReplyData, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLseek, ReplyStatfs, ReplyWrite, Request,
};
use parking_lot::Mutex;
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// No caching in the kernel.
const TTL: Duration = Duration::ZERO;
/// How long the coordinator is waited for when somebody asks for the volume's space, which is known from before.
const SPACE_LIMIT: Duration = Duration::from_millis(500);

/// `FUSE_INVALID_UIDGID`. The kernel sends it only on idmapped mounts, which csvfs does not allow.
const NO_ID: u32 = u32::MAX;

/// The file system as fuser sees it.
#[derive(Debug, Clone)]
pub(crate) struct CsvFs {
    client: Arc<VolumeClient>,
    last_space: Arc<Mutex<BTreeMap<u64, proto::StatFsReply>>>,
}

type Res<T> = Result<T, Errno>;

fn fuse_errno(errno: Errno) -> FuseErrno {
    FuseErrno::from_i32(errno.raw_os_error())
}

fn caller(request: &Request, umask: u32) -> Caller {
    Caller {
        request: request.request_id().0,
        uid: request.uid().unwrap_or(NO_ID),
        gid: request.gid().unwrap_or(NO_ID),
        pid: request.pid(),
        umask,
        bound: false,
        tenure: 0,
        handle: 0,
    }
}

/// Does a file that this process changes lose its set-id bits? With FUSE_HANDLE_KILLPRIV_V2 that is for csvfs to see to,
/// and of these requests the kernel does not say it.
fn loses_set_id(request: &Request) -> bool {
    request.uid() != Some(0)
}

/// Answers with `reply.$good(...)` or `reply.error`.
macro_rules! answer {
    ($reply:expr, $outcome:expr, $value:pat => $good:expr) => {
        match $outcome {
            Ok($value) => $good,
            Err(errno) => $reply.error(fuse_errno(errno)),
        }
    };
}

impl CsvFs {
    pub(crate) fn new(client: Arc<VolumeClient>) -> CsvFs {
        CsvFs { client, last_space: Arc::default() }
    }

    fn inode(&self, ino: INodeNo) -> Res<Arc<Inode>> {
        if Hidden::owns(ino.0) {
            return Err(Errno::PERM);
        }
        if ino.0 == ROOT {
            self.client.await_root()?;
        }
        self.client.inodes.get(ino.0).ok_or(Errno::STALE)
    }

    fn file(&self, ino: INodeNo) -> Res<FileId> {
        self.inode(ino).map(|inode| inode.file)
    }

    fn call(&self, request: &Request, op: Op) -> Res<Option<Body>> {
        self.client.chan.call(caller(request, 0), op).map(|reply| reply.body)
    }

    /// The volume's space. When nobody coordinates the volume, what was known last: df(1) and monitoring must not hang for that.
    fn space(&self, who: Caller, ino: INodeNo) -> Res<proto::StatFsReply> {
        // Subvolumes differ, so replies are kept by inode. The first one is the root's, if that is known.
        const KEPT_MAX: usize = 2 * csv_types::subvolume::SUBVOLUMES_MAX;
        let last = {
            let known = self.last_space.lock();
            known.get(&ino.0).or(known.values().next()).copied()
        };
        let op = Op::Statfs(proto::StatFs {
            file: (ino != INodeNo::ROOT).then(|| self.file(ino).ok()).flatten().map(Into::into),
        });
        let reply = match last {
            Some(last) if !self.client.chan.is_open() => return Ok(last),
            Some(last) => match self.client.chan.call_with(who, op, None, SPACE_LIMIT) {
                Err(Errno::IO) => return Ok(last),
                reply => reply?,
            },
            None => self.client.chan.call(who, op)?,
        };
        let Some(Body::Statfs(space)) = reply.body else { return Err(Errno::PROTO) };
        let mut known = self.last_space.lock();
        if known.len() >= KEPT_MAX {
            known.pop_last();
        }
        known.insert(ino.0, space);
        Ok(space)
    }

    /// See [`csv_lun::ranges`].
    fn change_ranges(&self, request: &Request, ino: INodeNo, fh: FileHandle, argument: &[u8]) -> Res<()> {
        let (client, inode) = (&self.client, self.inode(ino)?);
        let (change, mut ranges) = csv_lun::ranges::parse(argument).ok_or(Errno::INVAL)?;
        let discard = change == Change::Discard;
        if client.files.flags(fh.0).is_none_or(|flags| flags & libc::O_ACCMODE.cast_unsigned() == 0) {
            return Err(Errno::BADF);
        }
        if discard && request.uid() != Some(0) {
            return Err(Errno::PERM);
        }
        let writes_through_file =
            client.path.is_coordinator() || client.modes.kind() == csv_types::ModeKind::FsRedirected;
        if change == Change::Announce && writes_through_file {
            ranges.retain(|range| range.len() < WRITTEN_ONCE_BYTES_MIN);
        }
        ranges.dedup_by(|next, last| {
            let is_joined = next.start == last.end;
            last.end = if is_joined { next.end } else { last.end };
            is_joined
        });
        if ranges.is_empty() {
            return Ok(());
        }
        let who = self.writer(request, Some(fh), &inode)?;
        if inode.io.lock().has_new_size() {
            client.syncer.commit(who, &inode)?;
        }
        let ranges = ranges.iter().map(|range| proto::Range { start: range.start, end: range.end }).collect();
        let op = proto::ChangeRanges { file: Some(inode.file.into()), ranges, discard };
        let outcome = self.change_data(request, who, &inode, Op::ChangeRanges(op));
        // Unlike for fallocate(2), the kernel does not know that data has changed.
        if discard {
            client.cached_pages.lease_broken(&inode);
        }
        outcome.map(drop)
    }

    fn call_attr(&self, who: Caller, op: Op) -> Res<proto::Attr> {
        match self.client.chan.call(who, op)?.body {
            Some(Body::Attr(attr)) => Ok(attr),
            Some(_) | None => Err(Errno::PROTO),
        }
    }

    fn make(&self, request: &Request, umask: u32, op: Op, at: InDir<'_>) -> Res<FileAttr> {
        let asked = self.client.meta.ask();
        let outcome = self.client.chan.ask(caller(request, umask), op);
        let found = outcome.as_ref().ok().and_then(|reply| attr_of(reply).ok());
        let file = found.as_ref().and_then(|attr| Some((proto::file_id(attr.file).ok()?, attr)));
        self.client.meta.named(asked, at.dir, at.name, outcome.as_ref().ok(), file);
        let attr = attr_of(&outcome?)?;
        let inode = self.client.attrs.enter(&attr)?;
        let shown = self.client.attrs.note(&inode, &with_own_writes(&inode, asked, attr));
        self.before_size(&inode, shown.size)?;
        Ok(file_attr(&shown))
    }

    /// Call this before a reply after which the kernel has at least this size.
    fn before_size(&self, inode: &Inode, size: u64) -> Res<()> {
        if self.client.kernel.drop_zeros_before(inode, size) { Ok(()) } else { Err(Errno::IO) }
    }
}

const S_IFMT: u32 = 0o170_000;

fn name_bytes(name: &OsStr) -> Res<bytes::Bytes> {
    if name.len() > proto::NAME_BYTES_MAX {
        return Err(Errno::NAMETOOLONG);
    }
    Ok(bytes::Bytes::copy_from_slice(name.as_bytes()))
}

fn system_time(time: Option<proto::Time>) -> SystemTime {
    let Some(time) = time else { return UNIX_EPOCH };
    let nanos = Duration::from_nanos(u64::from(time.ns));
    if time.s >= 0 {
        UNIX_EPOCH + Duration::from_secs(time.s.unsigned_abs()) + nanos
    } else {
        UNIX_EPOCH - Duration::from_secs(time.s.unsigned_abs()) + nanos
    }
}

fn kind_of(mode: u32) -> FileType {
    match mode & S_IFMT {
        0o040_000 => FileType::Directory,
        0o120_000 => FileType::Symlink,
        0o010_000 => FileType::NamedPipe,
        0o140_000 => FileType::Socket,
        0o020_000 => FileType::CharDevice,
        0o060_000 => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

fn file_attr(attr: &proto::Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.file.map_or(0, |file| file.ino)),
        size: attr.size,
        blocks: attr.blocks,
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: kind_of(attr.mode),
        perm: u16::try_from(attr.mode & 0o7777).unwrap_or(0),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: attr.blksize,
        flags: 0,
    }
}

/// Chooses the features and limits of the connection. `agreed`: the flags that the kernel already has, if any.
fn configure(config: &mut KernelConfig, agreed: Option<u32>) {
    let wanted = InitFlags::FUSE_POSIX_LOCKS
        | InitFlags::FUSE_FLOCK_LOCKS
        | InitFlags::FUSE_DONT_MASK
        | InitFlags::FUSE_ASYNC_DIO
        | InitFlags::FUSE_PARALLEL_DIROPS
        | InitFlags::FUSE_POSIX_ACL
        | InitFlags::FUSE_HANDLE_KILLPRIV_V2
        | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
        | InitFlags::FUSE_NO_OPENDIR_SUPPORT
        | InitFlags::FUSE_SETXATTR_EXT;
    // A connection that an earlier release has begun goes on without these.
    let newer =
        InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_READDIRPLUS_AUTO | InitFlags::FUSE_AUTO_INVAL_DATA;
    let agreed = agreed.map(|flags| InitFlags::from_bits_retain(flags.into()));
    let wanted = wanted | newer & agreed.unwrap_or(newer);
    if let Err(missing) = config.add_capabilities(wanted & config.capabilities()) {
        tracing::warn!(?missing, "the kernel's FUSE lacks capabilities");
    }
    let bytes = u32::try_from(super::device::IO_BYTES_MAX).unwrap_or(1 << 20);
    let _ = config.set_max_write(bytes);
    let _ = config.set_max_readahead(bytes);
    let _ = config.set_max_background(super::slots::USUAL);
    let _ = config.set_congestion_threshold(super::slots::USUAL);
}

impl Filesystem for CsvFs {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        configure(config, super::handshake::agreed(&self.client.restart_file));
        Ok(())
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let outcome = self.inode(ino).and_then(|inode| {
            if let Some(known) = inode.link_target.get() {
                return Ok(known.clone());
            }
            match self.call(request, Op::Readlink(proto::ReadLink { file: Some(inode.file.into()) }))? {
                Some(Body::Data(data)) => Ok(inode.link_target.get_or_init(|| data.data[..].into()).clone()),
                Some(_) | None => Err(Errno::PROTO),
            }
        });
        answer!(reply, outcome, target => reply.data(&target));
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let outcome = self.in_dir(parent, name).and_then(|at| {
            let (parent, name) = at.wire();
            self.make(request, umask, Op::Mknod(proto::MkNod { parent, name, mode, rdev }), at)
        });
        answer!(reply, outcome, attr => reply.entry(&TTL, &attr, self.generation(&attr)));
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let outcome = self.in_dir(parent, name).and_then(|at| {
            let (parent, name) = at.wire();
            let attr = self.make(request, umask, Op::Mkdir(proto::MkDir { parent, name, mode }), at)?;
            self.note_name(self.client.inodes.get(attr.ino.0), at);
            Ok(attr)
        });
        answer!(reply, outcome, attr => reply.entry(&TTL, &attr, self.generation(&attr)));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let outcome = self.rmdir_at(request, parent, name);
        answer!(reply, outcome, _ => reply.ok());
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let target = bytes::Bytes::copy_from_slice(target.as_os_str().as_bytes());
        let outcome = self.in_dir(parent, name).and_then(|at| {
            let (parent, name) = at.wire();
            self.make(request, 0, Op::Symlink(proto::Symlink { parent, name, target }), at)
        });
        answer!(reply, outcome, attr => reply.entry(&TTL, &attr, self.generation(&attr)));
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let outcome = self.in_dir(parent, name).and_then(|from| {
            let to = self.in_dir(newparent, newname)?;
            let ((parent, name), (new_parent, new_name)) = (from.wire(), to.wire());
            let flags = flags.bits();
            // A rename whose reply is lost with its coordinator is recognised by the file that it moved.
            let expect = self.named(request, from)?;
            let op = proto::Rename { parent, name, new_parent, new_name, flags, expect };
            let (asked, _removing) = (self.client.meta.ask(), self.client.files.leased.begin_removal());
            let outcome = self.client.chan.call(caller(request, 0), Op::Rename(op));
            let moves: &[_] = match outcome {
                Ok(_) if flags & libc::RENAME_EXCHANGE != 0 => &[[from, to], [to, from]],
                Ok(_) => &[[from, to]],
                Err(_) => &[],
            };
            for [from, to] in moves {
                let moved = self.client.meta.meant(from.dir, from.name);
                self.note_name(moved.and_then(|file| self.client.inodes.by_file(file)), *to);
            }
            self.client.meta.renamed([from, to], moves, asked, &outcome);
            outcome
        });
        answer!(reply, outcome, _ => reply.ok());
    }

    fn link(&self, request: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let outcome = self.file(ino).and_then(|file| {
            let at = self.in_dir(newparent, newname)?;
            let (new_parent, new_name) = at.wire();
            let op = proto::Link { file: Some(file.into()), new_parent, new_name };
            let made = self.make(request, 0, Op::Link(op), at);
            self.client.meta.changed(file);
            made
        });
        answer!(reply, outcome, attr => reply.entry(&TTL, &attr, self.generation(&attr)));
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, _fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let outcome = self.file(ino).and_then(|file| {
            self.call(request, Op::Fsync(proto::Fsync { file: Some(file.into()), datasync, dir: true }))
        });
        answer!(reply, outcome, _ => reply.ok());
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        answer!(reply, self.space(caller(request, 0), ino), s => reply.statfs(
            s.blocks, s.bfree, s.bavail, s.files, s.ffree, s.bsize, s.namelen, s.frsize,
        ));
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let outcome = self.file(ino).and_then(|file| {
            let op = proto::RemoveXattr { file: Some(file.into()), name: name_bytes(name)? };
            self.change(request, file, Op::Removexattr(op))
        });
        answer!(reply, outcome, _ => reply.ok());
    }

    fn access(&self, _request: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // default_permissions: the kernel has checked.
        reply.ok();
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let outcome = self.inode(ino).and_then(|inode| {
            let who = self.writer(request, Some(fh), &inode)?;
            if let Some(data) = zeros_for(mode, offset, length).filter(|_| self.client.modes.is_direct()) {
                let kill_setid = loses_set_id(request);
                let write = WriteAt { offset, data, append: false, kill_setid, for_other: false };
                self.client.layouts.keep_ahead(&inode, offset + length);
                return self.client.writer.write(who, &inode, write);
            }
            let change = |range: ByteRange| {
                // The time of an earlier write cannot undo this change's, so only a size must arrive first.
                if inode.io.lock().has_new_size() {
                    self.client.syncer.commit(who, &inode)?;
                }
                let op = proto::Fallocate {
                    file: Some(inode.file.into()),
                    offset: range.start,
                    len: range.len(),
                    mode: mode.cast_unsigned(),
                    kill_suidgid: loses_set_id(request),
                };
                self.change_data(request, who, &inode, Op::Fallocate(op)).map(drop)
            };
            let range = ByteRange::at(offset, length);
            if mode != DISCARD_MODE {
                return change(range);
            }
            self.kill_set_id(request, &inode)?;
            Sparse { reader: &self.client.reader, inode: &inode, caller: who }.discard(range, change)
        });
        let size = if mode & libc::FALLOC_FL_KEEP_SIZE == 0 { offset.saturating_add(length) } else { 0 };
        let outcome = outcome.and_then(|()| self.before_size(&*self.inode(ino)?, size));
        answer!(reply, outcome, _ => reply.ok());
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let outcome = self.inode(ino).and_then(|inode| {
            let offset = u64::try_from(offset).map_err(|_| Errno::NXIO)?;
            let caller = Caller { handle: fh.0, ..caller(request, 0) };
            Sparse { reader: &self.client.reader, inode: &inode, caller }.seek(offset, whence)
        });
        answer!(reply, outcome, offset => reply.offset(offset.cast_signed()));
    }

    /// Only fstrim(8), bulk copies and whoever attaches a disk are understood. The kernel copies their argument in and out.
    fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        if cmd == csv_lun::disk::OPCODE {
            let inode = if request.uid() == Some(0) { self.inode(ino) } else { Err(Errno::PERM) };
            let offer = inode.and_then(|inode| {
                let is_set = |word: usize| in_data.chunks(4).nth(word).is_some_and(|bytes| bytes != [0; 4]);
                let offer = if is_set(1) {
                    Ok(crate::disks::offer_for(&self.client, &inode))
                } else {
                    crate::disks::asked(&self.client, inode, is_set(0))
                };
                offer.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
            });
            return answer!(reply, offer, offer => reply.ioctl(0, &offer.to_bytes()));
        }
        if cmd == csv_lun::ranges::OPCODE {
            return answer!(reply, self.change_ranges(request, ino, fh, in_data), _ => reply.ioctl(0, &[]));
        }
        if cmd == csv_lun::disk::LOSS_OPCODE {
            let is_lost = self.inode(ino).map(|inode| self.client.syncer.has_guest_lost(&inode));
            return answer!(reply, is_lost, is_lost => reply.ioctl(0, &u32::from(is_lost).to_ne_bytes()));
        }
        let number = |at: usize| Some(u64::from_ne_bytes(in_data.get(at..at + 8)?.try_into().ok()?));
        let (start, len, min_len) = match (number(0), number(8), number(16)) {
            (Some(start), Some(len), Some(min_len)) if cmd == csv_lun::sys::TRIM_OPCODE => {
                (start, len, min_len)
            }
            _ => return reply.error(FuseErrno::ENOTTY),
        };
        let outcome = match request.uid() {
            _ if Hidden::owns(ino.0) => Err(Errno::NOTTY),
            Some(0) => trim(&self.client.chan, caller(request, 0), ByteRange::at(start, len), min_len, None),
            _ => Err(Errno::PERM),
        };
        answer!(reply, outcome, done => {
            reply.ioctl(0, &[start, done.bytes, min_len].map(u64::to_ne_bytes).concat());
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        ino_in: INodeNo,
        _fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let outcome = self.inode(ino_in).and_then(|from| {
            let to = self.inode(ino_out)?;
            let who = self.writer(request, Some(fh_out), &to)?;
            // After the reply, the kernel would discard the first and last page with all stores into them. It copies by itself instead.
            if to.may_be_mapped() && !copies_whole_pages((&from, offset_in), (&to, offset_out), len) {
                return self.client.cached_pages.refresh(&from).and(Err(Errno::OPNOTSUPP));
            }
            if let Some(copied) = self.gather_copy(who, (&from, offset_in), (&to, offset_out), len)? {
                return Ok(copied);
            }
            self.client.syncer.commit(who, &from)?;
            let op = proto::CopyRange {
                src: Some(from.file.into()),
                src_offset: offset_in,
                dst: Some(to.file.into()),
                dst_offset: offset_out,
                // The reply has 32 bits; the caller repeats for the rest.
                len: len.min(COPY_BYTES_MAX),
                kill_suidgid: loses_set_id(request),
            };
            match self.change_data(request, who, &to, Op::CopyRange(op))? {
                Some(Body::Count(copied)) => Ok(u32::try_from(copied.value).unwrap_or(u32::MAX)),
                Some(_) | None => Err(Errno::PROTO),
            }
        });
        let outcome = outcome.and_then(|copied| {
            self.before_size(&*self.inode(ino_out)?, offset_out + u64::from(copied)).map(|()| copied)
        });
        answer!(reply, outcome, copied => reply.written(copied));
    }
}

/// True if a copy shares no page with other data of the target.
fn copies_whole_pages((from, offset): (&Inode, u64), (to, offset_out): (&Inode, u64), len: u64) -> bool {
    let (page, available) = (procfs::page_size(), from.io.lock().size().saturating_sub(offset));
    offset_out.is_multiple_of(page)
        && (offset_out >= to.io.lock().size() || len.min(available).is_multiple_of(page))
}

/// Bytes that one copy_file_range call requests at most. The coordinator limits the work per call.
const COPY_BYTES_MAX: u64 = 2047 << 20;
/// Sharing the blocks of a smaller file saves less than its commits cost.
const GATHERED_COPY_BYTES_MAX: u64 = 64 << 10;

impl CsvFs {
    fn in_dir<'a>(&self, parent: INodeNo, name: &'a OsStr) -> Res<InDir<'a>> {
        if name.len() > proto::NAME_BYTES_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        Ok(InDir { dir: self.file(parent)?, name: name.as_bytes() })
    }

    /// The kernel gives `inode` this name. For directories that is remembered ([`super::moved_dirs`]).
    fn note_name(&self, inode: Option<Arc<Inode>>, at: InDir<'_>) {
        let dir = inode.filter(|inode| inode.last_shown.lock().is_some());
        if let Some((dir, parent)) = dir.zip(self.client.inodes.by_file(at.dir)) {
            dir.set_name(parent.nodeid, at.name);
        }
    }

    /// Comes before a change that takes set-id bits away from an unprivileged caller.
    fn kill_set_id(&self, request: &Request, inode: &Inode) -> Res<()> {
        if loses_set_id(request) && inode.setid.load(Ordering::Relaxed) {
            self.client.writer.kill_setid(caller(request, 0), inode)?;
        }
        Ok(())
    }

    /// The file behind a name that the kernel has looked up a moment ago.
    fn named(&self, request: &Request, at: InDir<'_>) -> Res<Option<proto::FileId>> {
        // The call that a previous csvfs has sent says it, and may have been done since.
        if self.client.chan.unanswered.has_renamed(request.request_id().0) {
            return Ok(None);
        }
        if let Some(file) = self.client.meta.meant(at.dir, at.name) {
            return Ok(Some(file.into()));
        }
        let (parent, name) = at.wire();
        let attr = self.call_attr(caller(request, 0), Op::Lookup(proto::Lookup { parent, name }))?;
        Ok(attr.file)
    }

    fn rmdir_at(&self, request: &Request, parent: INodeNo, name: &OsStr) -> Res<()> {
        let at = self.in_dir(parent, name)?;
        let expect = self.client.meta.meant(at.dir, at.name).map(Into::into);
        let (parent, name) = at.wire();
        let asked = self.client.meta.ask();
        let op = Op::Rmdir(proto::RmDir { parent, name, expect });
        let outcome = self.client.chan.ask(caller(request, 0), op);
        self.client.meta.named(asked, at.dir, at.name, outcome.as_ref().ok(), None);
        check(outcome?).map(|_| ())
    }

    /// A call that changes a file's attributes.
    fn change(&self, request: &Request, file: FileId, op: Op) -> Res<Option<Body>> {
        let outcome = self.call(request, op);
        self.client.meta.changed(file);
        outcome
    }

    /// A call that changes a file's data.
    fn change_data(&self, request: &Request, who: Caller, inode: &Arc<Inode>, op: Op) -> Res<Option<Body>> {
        self.kill_set_id(request, inode)?;
        let outcome = self.client.layouts.change_data(who, inode, op);
        self.client.meta.changed(inode.file);
        outcome.map(|reply| reply.body)
    }

    /// Who changes a file's data. EIO for a program that goes on without a lock that it has lost.
    fn writer(&self, request: &Request, fh: Option<FileHandle>, inode: &Inode) -> Res<Caller> {
        let who = Caller { handle: fh.map_or(0, |fh| fh.0), ..caller(request, 0) };
        self.client.guests.examine_writer(who)?;
        if self.client.files.lost.bars_write(who, inode.file) { Err(Errno::IO) } else { Ok(who) }
    }

    /// Copies a small file into the appends that are gathered for the target. `None`: the coordinator must copy it.
    fn gather_copy(
        &self,
        who: Caller,
        (from, offset): (&Arc<Inode>, u64),
        (to, offset_out): (&Inode, u64),
        len: u64,
    ) -> Res<Option<u32>> {
        let is_small =
            self.client.attrs.known_attr(from).is_some_and(|attr| attr.size <= GATHERED_COPY_BYTES_MAX);
        if !is_small || !to.is_delegated.load(Ordering::Acquire) {
            return Ok(None);
        }
        let len = usize::try_from(len.min(GATHERED_COPY_BYTES_MAX)).map_err(|_| Errno::INVAL)?;
        let data = self.client.reader.read(who, from, offset, len)?;
        let is_taken = data.is_empty()
            || self.client.delegations.append(to.file, (who.handle, who.request), Some(offset_out), &data)
                == Offer::Taken(());
        Ok(u32::try_from(data.len()).ok().filter(|_| is_taken))
    }

    fn generation(&self, attr: &FileAttr) -> Generation {
        let inode = self.client.inodes.get(attr.ino.0);
        Generation(inode.map_or(0, |inode| u64::from(inode.file.generation)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::session::{Session, tests::init_request};
    use crate::fuse::{abi, handshake};
    use crate::restart_file::RestartFile;

    struct Configured(Option<u32>);

    impl Filesystem for Configured {
        fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
            configure(config, self.0);
            Ok(())
        }
    }

    #[test]
    fn connections_that_began_with_fuser_0_18_continue() {
        const FLAGS: u32 = 0x7154_e463;
        const READDIRPLUS: u32 = 0x6000;
        for flags in [FLAGS, FLAGS & !READDIRPLUS] {
            let pages = u32::try_from((1 << 20) / procfs::page_size()).unwrap();
            // `fuse_init_out`, after its header.
            let words = [0, 0, 0, 0, 7, 40, 128 << 10, flags, 0x0400_0400, 1 << 20, 1, pages, 0x10, 0];
            let previous = words.map(u32::to_ne_bytes).concat();
            let dir = tempfile::tempdir().unwrap();
            let restart_file = RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap();
            handshake::answered(&restart_file, &previous, false).unwrap();
            let reply =
                Session::negotiate(Configured(handshake::agreed(&restart_file)), &init_request()).unwrap();
            assert!(
                handshake::answered(&restart_file, &reply, true).is_ok(),
                "{:x?}",
                &reply[abi::OUT_HEADER_BYTES..]
            );
        }
    }

    #[test]
    fn times_before_the_epoch_survive() {
        let time = |s, ns| system_time(Some(proto::Time { s, ns }));
        assert_eq!(
            [time(5, 7), time(-6, 999_999_993)],
            [UNIX_EPOCH + Duration::new(5, 7), UNIX_EPOCH - Duration::new(5, 7)]
        );
    }

    #[test]
    fn kinds_of_modes() {
        assert_eq!(kind_of(libc::S_IFDIR), FileType::Directory);
        assert_eq!(kind_of(libc::S_IFREG), FileType::RegularFile);
        assert_eq!(kind_of(libc::S_IFLNK), FileType::Symlink);
    }
}
