//! Attributes and names that this node may keep under a lease, until the coordinator takes it back.
//!
//! A reply with `lease` may be cached; `Invalidate` must have removed it before it is acknowledged, and whatever was
//! asked before an invalidation arrived must not be cached after it. That is what the change number is for: a
//! caller notes it before it asks, and what it learned of a file is stored only when no change of that file has a greater one.
//! The node's own changes drop what they touch in the same way, when their reply has arrived (whatever it says).
//!
//! What is here is granted on to the kernel (decision 051). Attributes are taken back from it as they are dropped here, under the same
//! lock; names run out ([`crate::client::cache::kernel_names`]).
//!
//! Nothing is served from here when the session is not open or the lease is over: a node that may have been
//! given up by the coordinator has not been told of changes.
//!
//! Bounded: a full table of names is emptied, and one of attributes loses its oldest quarter. That costs calls but is never wrong.
//!
//! Besides, without any lease, the last names that were looked up: the kernel looks up what it is going to remove or rename, and
//! the call for that tells the coordinator which file is meant.

use super::kernel_names::{FORGOTTEN, KernelNames};
use super::listings::Listings;
use crate::client::inode::Inode;
use crate::client::inode::told::Asked;
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

/// Files with attributes, at most.
const ATTRS_MAX: usize = 65_536;
/// From this size on, a file that has been read is evicted last, because its cached pages go with its attributes.
const LARGE_BYTES: u64 = 1 << 20;
/// Names and values of one file's extended attributes that are kept, in bytes and in number.
const XATTR_BYTES_MAX: usize = 1024;
const XATTRS_MAX: usize = 8;
/// Names, at most.
const NAMES_MAX: usize = 65_536;
/// Lookups without a lease that are remembered: some for each program that removes files now.
const SEEN_MAX: usize = 64;
/// After so many questions in vain a directory is listed: the kernel looks up every name before it creates it.
const IN_VAIN_MAX: u32 = 3;
/// A program that has asked for so many files of a listing is going to look at the next ones too, and then at those of later pages.
const LOOKED_AHEAD_MIN: u32 = 2;
const LOOKED_AT_MIN: u32 = 8;
/// Files whose last change is remembered, at most; then all files count as changed.
const CHANGED_MAX: usize = 4096;

/// The kernel's cache of attributes and ACLs.
pub(crate) trait Kernel: Send + std::fmt::Debug {
    /// Makes it drop those of an inode, also those of an answer that is on its way. Waits for no request. False when it
    /// has no such inode.
    fn drop_attr(&self, nodeid: u64) -> bool;
}

/// What is known of the names in a directory.
#[derive(Debug, Default)]
struct Names {
    /// `None` stands for a name that does not exist.
    known: HashMap<bytes::Bytes, Option<FileId>>,
    /// Of a directory that was listed whole: no name exists but some of these.
    may_exist: Option<HashSet<bytes::Bytes>>,
    /// So often the coordinator was asked for a name that does not exist.
    asked_in_vain: u32,
    /// So often it was asked for one that exists, since the first page of the directory was read.
    looked_at: u32,
    is_listing_asked: bool,
}

impl Names {
    fn len(&self) -> usize {
        self.known.len() + self.may_exist.as_ref().map_or(0, HashSet::len)
    }
}

#[derive(Debug)]
struct Leased {
    attr: proto::Attr,
    /// Differs from that of every entry from before the file's last change.
    generation: u64,
    /// Extended attributes that were read under this lease.
    xattrs: Vec<[Box<[u8]>; 2]>,
    /// Counts up with each entry.
    sequence: u64,
    /// The kernel may have pages under this lease.
    is_read: bool,
    /// Under which number the kernel was granted them last, and when.
    exposed: Option<(u64, Instant)>,
    /// The directory of the name along with which they were granted.
    exposed_in: Option<FileId>,
    /// This node has just made it. Such a directory is about to be filled, and its listing is short.
    is_new: bool,
    /// The kernel has not been told these values, and must have been before they are granted.
    is_news: bool,
}

/// When files have changed, by a number that grows.
#[derive(Debug, Default)]
struct Changes {
    now: u64,
    of_file: HashMap<FileId, u64>,
    of_all: u64,
}

impl Changes {
    fn note(&mut self, file: FileId) {
        if self.of_file.len() >= CHANGED_MAX {
            return self.note_all();
        }
        self.now += 1;
        self.of_file.insert(file, self.now);
    }

    fn note_all(&mut self) {
        self.now += 1;
        self.of_all = self.now;
        self.of_file.clear();
    }

    fn none_since(&self, asked: Asked, file: FileId) -> bool {
        *self.of_file.get(&file).unwrap_or(&self.of_all) <= asked.0
    }
}

#[derive(Debug, Default)]
struct Tables {
    attrs: HashMap<FileId, Leased>,
    last_sequence: u64,
    names: HashMap<FileId, Names>,
    names_len: usize,
    /// Directory, name, file; the newest last.
    seen: VecDeque<(FileId, bytes::Bytes, FileId)>,
    changes: Changes,
    kernel: Option<Box<dyn Kernel>>,
    kernel_names: KernelNames,
    /// They are dropped with the attributes of their directory, which every change of an entry changes too.
    listings: Listings,
    /// When attributes could not be taken back the last time, since the kernel had no inode for them.
    missed_at: Option<Instant>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct MetaCache {
    tables: Mutex<Tables>,
}

/// What is known of a name.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Known {
    /// It names a file with these attributes.
    File(proto::Attr),
    /// It does not exist.
    Absent,
}

/// What the kernel has of a file that is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InKernel {
    Unknown,
    /// Its attributes there may be older, so it has to be told the new ones before they are granted.
    Known,
    /// This node knows a size or a time that the listing does not.
    Written,
}

/// A name in a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InDir<'a> {
    pub(crate) dir: FileId,
    pub(crate) name: &'a [u8],
}

impl InDir<'_> {
    pub(crate) fn wire(&self) -> (Option<proto::FileId>, bytes::Bytes) {
        (Some(self.dir.into()), bytes::Bytes::copy_from_slice(self.name))
    }
}

impl MetaCache {
    /// Begins to grant to the kernel. `inherited` are the inodes of which a previous csvfs may have granted it something.
    pub(crate) fn expose_to(&self, kernel: Box<dyn Kernel>, inherited: &[std::sync::Arc<Inode>]) {
        let mut tables = self.tables.lock();
        if !inherited.is_empty() {
            tables.kernel_names.inherit(Instant::now());
        }
        for inode in inherited {
            kernel.drop_attr(inode.nodeid);
        }
        tables.kernel = Some(kernel);
    }

    /// To be called before asking the coordinator.
    pub(crate) fn ask(&self) -> Asked {
        Asked(self.tables.lock().changes.now)
    }

    /// Attributes of a file.
    pub(crate) fn attr(&self, file: FileId) -> Option<proto::Attr> {
        self.tables.lock().attrs.get(&file).map(|leased| leased.attr)
    }

    /// Names the lease on a file. No node has changed the file while this stays the same.
    pub(crate) fn generation(&self, file: FileId) -> Option<u64> {
        let mut tables = self.tables.lock();
        let leased = tables.attrs.get_mut(&file)?;
        leased.is_read = true;
        Some(leased.generation)
    }

    pub(crate) fn xattr(&self, file: FileId, name: &[u8]) -> Option<Box<[u8]>> {
        let tables = self.tables.lock();
        tables
            .attrs
            .get(&file)?
            .xattrs
            .iter()
            .find(|[known, _]| **known == *name)
            .map(|[_, value]| value.clone())
    }

    /// The file must have been leased since before `asked`, because the reply itself carries no lease.
    pub(crate) fn learn_xattr(&self, asked: Asked, file: FileId, name: &[u8], value: &[u8]) {
        let tables = &mut *self.tables.lock();
        let Some(Leased { xattrs, .. }) = tables.attrs.get_mut(&file) else { return };
        let bytes = xattrs.iter().flatten().map(|part| part.len()).sum::<usize>() + name.len() + value.len();
        if tables.changes.none_since(asked, file) && bytes <= XATTR_BYTES_MAX && xattrs.len() < XATTRS_MAX {
            xattrs.push([name.into(), value.into()]);
        }
    }

    /// Attributes that the kernel may keep for its inode `nodeid`. They are only for answers about an inode that it has already: one
    /// that is made of an answer could not be found if they had to be taken back just then.
    pub(crate) fn expose_attr(&self, file: FileId, nodeid: u64) -> Option<proto::Attr> {
        let (mut tables, now) = (self.tables.lock(), Instant::now());
        if tables.kernel_names.stale_for(now, file).is_some() {
            return None;
        }
        let leased = tables.attrs.get_mut(&file).filter(|leased| !leased.is_news)?;
        leased.exposed = Some((nodeid, now));
        Some(leased.attr)
    }

    /// Attributes that came with a listing or the reply to a write, once, for an answer that the kernel does not keep.
    pub(crate) fn take_news(&self, file: FileId) -> Option<proto::Attr> {
        let mut tables = self.tables.lock();
        let leased = tables.attrs.get_mut(&file)?;
        std::mem::take(&mut leased.is_news).then_some(leased.attr)
    }

    /// A name in a directory.
    pub(crate) fn name(&self, dir: FileId, name: &[u8]) -> Option<Known> {
        let tables = self.tables.lock();
        match tables.name(dir, name)? {
            Some(file) => tables.attrs.get(&file).map(|leased| Known::File(leased.attr)),
            None => Some(Known::Absent),
        }
    }

    /// The file that has a name, whether or not its attributes are known.
    pub(crate) fn leased_name(&self, at: InDir<'_>) -> Option<FileId> {
        self.tables.lock().name(at.dir, at.name).flatten()
    }

    /// May the kernel keep that a name stands for this file? `thread` has asked for it.
    pub(crate) fn expose_name(&self, at: InDir<'_>, file: FileId, thread: u32) -> bool {
        let mut tables = self.tables.lock();
        tables.name(at.dir, at.name) == Some(Some(file))
            && tables.kernel_names.expose(Instant::now(), at.dir, thread)
    }

    /// Grants a name together with the attributes of its file, which the kernel has had as its inode `nodeid`. Only for regular files
    /// with one name: should that inode be gone just now, all ways to the next one must be known.
    pub(crate) fn expose_entry(
        &self,
        at: InDir<'_>,
        file: FileId,
        nodeid: u64,
        thread: u32,
    ) -> Option<proto::Attr> {
        let (tables, now) = (&mut *self.tables.lock(), Instant::now());
        let is_named = tables.name(at.dir, at.name) == Some(Some(file));
        let leased = tables.attrs.get_mut(&file).filter(|leased| !leased.is_news)?;
        let is_plain = leased.attr.mode & libc::S_IFMT == libc::S_IFREG && leased.attr.nlink == 1;
        if !is_named || !is_plain || !tables.kernel_names.expose(now, at.dir, thread) {
            return None;
        }
        (leased.exposed, leased.exposed_in) = (Some((nodeid, now)), Some(at.dir));
        Some(leased.attr)
    }

    /// A program opens an inode. That may be made of an answer whose attributes could not be taken back.
    pub(crate) fn opens(&self, nodeid: u64) {
        let tables = self.tables.lock();
        if let Some(kernel) = &tables.kernel
            && tables.missed_at.is_some_and(|at| at.elapsed() < FORGOTTEN)
        {
            kernel.drop_attr(nodeid);
        }
    }

    /// As [`Listings::get`].
    pub(crate) fn entries(
        &self,
        dir: FileId,
        cookie: u64,
        entries_max: usize,
    ) -> Option<Vec<proto::DirEntry>> {
        self.tables.lock().listings.get(dir, cookie, entries_max)
    }

    /// The page of a directory that begins behind `cookie` arrived under a lease, for a program that reads it.
    pub(crate) fn learn_page(&self, asked: Asked, dir: FileId, cookie: u64, page: &proto::DirPage) {
        let mut tables = self.tables.lock();
        if tables.changes.none_since(asked, dir) {
            tables.listings.put(dir, cookie, page);
        }
        if let Some(names) = tables.names.get_mut(&dir).filter(|_| cookie == 0) {
            names.looked_at = 0;
        }
    }

    /// Keeps the files that have attributes in such a page. `in_kernel` tells what becomes of those.
    pub(crate) fn learn_files(
        &self,
        asked: Asked,
        dir: FileId,
        page: &proto::DirPage,
        in_kernel: impl Fn(FileId) -> InKernel,
    ) {
        for entry in &page.entries {
            let found = entry.attr.as_ref().and_then(|attr| Some((proto::file_id(attr.file).ok()?, attr)));
            let Some((file, attr)) = found else { continue };
            let in_kernel = in_kernel(file);
            let mut tables = self.tables.lock();
            if !tables.changes.none_since(asked, dir) {
                return;
            }
            tables.put_name(dir, bytes::Bytes::copy_from_slice(&entry.name), Some(file));
            if in_kernel != InKernel::Written
                && tables.changes.none_since(asked, file)
                && !tables.attrs.contains_key(&file)
            {
                tables.put_attr(file, *attr).is_news = in_kernel == InKernel::Known;
            }
        }
    }

    /// As [`KernelNames::heard`].
    pub(crate) fn heard(&self, thread: u32) {
        self.tables.lock().kernel_names.heard(Instant::now(), thread);
    }

    /// For how long, at most, programs have to be kept out of a directory, since the kernel may have wrong names in it.
    pub(crate) fn stale_for(&self, dir: FileId) -> Option<Duration> {
        self.tables.lock().kernel_names.stale_for(Instant::now(), dir)
    }

    /// The file that a program means by a name, as it was looked up last; another node may have changed that since.
    pub(crate) fn meant(&self, dir: FileId, name: &[u8]) -> Option<FileId> {
        self.tables.lock().meant(InDir { dir, name })
    }

    /// A name was looked up, and there is no lease on it.
    pub(crate) fn saw(&self, dir: FileId, name: &bytes::Bytes, file: FileId) {
        self.tables.lock().saw(dir, name.clone(), file);
    }

    /// True if no change of the file has become known since `asked`.
    pub(crate) fn is_unchanged_since(&self, asked: Asked, file: FileId) -> bool {
        self.tables.lock().changes.none_since(asked, file)
    }

    /// Attributes arrived under a lease.
    pub(crate) fn learn_attr(&self, asked: Asked, file: FileId, attr: &proto::Attr) {
        let mut tables = self.tables.lock();
        if tables.changes.none_since(asked, file) {
            tables.put_attr(file, *attr);
        }
    }

    /// The answer of a lookup arrived under a lease; `found` is `None` for ENOENT.
    pub(crate) fn learn_name(
        &self,
        asked: Asked,
        dir: FileId,
        name: &bytes::Bytes,
        found: Option<(FileId, &proto::Attr)>,
    ) {
        let mut tables = self.tables.lock();
        if let Some((file, attr)) = found.filter(|(file, _)| tables.changes.none_since(asked, *file)) {
            tables.put_attr(file, *attr);
        }
        if tables.changes.none_since(asked, dir) {
            tables.put_name(dir, name.clone(), found.map(|(file, _)| file));
            let names = tables.names.entry(dir).or_default();
            let count = if found.is_some() { &mut names.looked_at } else { &mut names.asked_in_vain };
            *count = count.saturating_add(1);
        } else if let Some((file, _)) = found {
            tables.saw(dir, name.clone(), file);
        }
    }

    /// Should a directory be listed before a name in it is asked for? True once under each lease.
    pub(crate) fn wants_listing(&self, dir: FileId) -> bool {
        let mut tables = self.tables.lock();
        if tables.attrs.get_mut(&dir).is_some_and(|leased| std::mem::take(&mut leased.is_new)) {
            return true;
        }
        let names = tables.names.get_mut(&dir).filter(|names| names.asked_in_vain >= IN_VAIN_MAX);
        names.is_some_and(|names| !std::mem::replace(&mut names.is_listing_asked, true))
    }

    /// As [`Listings::missed`].
    pub(crate) fn missed(&self, dir: FileId, name: &[u8]) -> Option<(u64, u32)> {
        let Tables { listings, names, attrs, .. } = &mut *self.tables.lock();
        let names = names.get(&dir).filter(|names| names.looked_at >= LOOKED_AHEAD_MIN)?;
        let is_cached =
            |name: &[u8]| matches!(names.known.get(name), Some(Some(file)) if attrs.contains_key(file));
        listings.missed(dir, name, is_cached)
    }

    /// Should the next page of a directory come with attributes? The kernel asks for that only while the
    /// files are new to it.
    pub(crate) fn is_looked_at(&self, dir: FileId) -> bool {
        self.tables.lock().names.get(&dir).is_some_and(|names| names.looked_at >= LOOKED_AT_MIN)
    }

    /// The first page of a directory arrived under a lease.
    pub(crate) fn learn_listing(&self, asked: Asked, dir: FileId, page: &proto::DirPage) {
        let tables = &mut *self.tables.lock();
        if page.end && tables.changes.none_since(asked, dir) {
            tables.make_room_for_names();
            let names = tables.names.entry(dir).or_default();
            tables.names_len -= names.len();
            // Copies, since each name would keep its whole message alive.
            names.may_exist =
                Some(page.entries.iter().map(|entry| bytes::Bytes::copy_from_slice(&entry.name)).collect());
            tables.names_len += names.len();
        }
    }

    /// The coordinator takes the lease on a file's attributes back, or with `names` that on a directory's names. Attributes go
    /// in both cases: by asking for them programs come to wait for the names in the kernel.
    pub(crate) fn invalidate(&self, file: FileId, names: bool) {
        let mut tables = self.tables.lock();
        if names {
            tables.wait_names_out(file);
            tables.names_len -= tables.names.remove(&file).map_or(0, |gone| gone.len());
        }
        tables.drop_attr(file);
    }

    /// This node changed a file, or may have.
    pub(crate) fn changed(&self, file: FileId) {
        self.tables.lock().drop_attr(file);
    }

    /// This node has written to a file by a call. `leased` is what the reply says of it under a lease, which is kept unless
    /// something else has changed the file while the call was under way.
    pub(crate) fn written(&self, asked: Asked, file: FileId, leased: Option<proto::Attr>) {
        let mut tables = self.tables.lock();
        let fresh = leased.filter(|_| tables.changes.none_since(asked, file));
        tables.drop_attr(file);
        if let Some(attr) = fresh {
            tables.put_attr(file, attr).is_news = true;
        }
    }

    /// The reply to a call of this node that made or removed a name (it may have failed, too). Everything that the
    /// call may have changed is dropped; then what the reply says under a lease is kept, unless that has changed
    /// while the call was under way. `file` is what the name stands for now.
    pub(crate) fn named(
        &self,
        asked: Asked,
        dir: FileId,
        name: &[u8],
        reply: Option<&proto::Reply>,
        file: Option<(FileId, &proto::Attr)>,
    ) {
        let mut tables = self.tables.lock();
        let is_fresh = |file| tables.changes.none_since(asked, file);
        let is_fresh = is_fresh(dir) && file.is_none_or(|(file, _)| is_fresh(file));
        let was_known = tables.drop_name(InDir { dir, name });
        match file {
            Some((file, _)) => tables.drop_attr(file),
            None if !was_known && reply.is_none_or(|reply| is_in_doubt(reply.errno)) => tables.drop_attrs(),
            None => {}
        }
        let Some(reply) = reply.filter(|reply| reply.errno == 0 && reply.lease && is_fresh) else { return };
        if let Some(attr) = reply.dir_attr {
            tables.put_attr(dir, attr);
        }
        if let Some((file, attr)) = file {
            tables.put_attr(file, *attr).is_new = true;
        }
        tables.put_name(dir, bytes::Bytes::copy_from_slice(name), file.map(|(file, _)| file));
    }

    /// This node has tried a rename, which changes the link counts or change times of both files.
    ///
    /// `moves` has the names that the kernel is about to move, from and to: none after a failure, two for an exchange.
    pub(crate) fn renamed(
        &self,
        names: [InDir<'_>; 2],
        moves: &[[InDir<'_>; 2]],
        asked: Asked,
        outcome: &Result<proto::Reply, Errno>,
    ) {
        let (tables, now) = (&mut *self.tables.lock(), Instant::now());
        let is_fresh = names.iter().all(|at| tables.changes.none_since(asked, at.dir));
        let fresh = outcome.as_ref().ok().filter(|reply| reply.lease && is_fresh);
        let files: Vec<Option<FileId>> = moves.iter().map(|[from, _]| tables.meant(*from)).collect();
        for ([from, to], file) in moves.iter().zip(files) {
            let is_leased =
                tables.names.contains_key(&to.dir) && !tables.kernel_names.is_restless(now, to.dir);
            tables.kernel_names.moved(now, from.dir, to.dir, is_leased);
            // The kernel may use the new name without asking for it.
            if let Some(file) = file {
                tables.saw(to.dir, bytes::Bytes::copy_from_slice(to.name), file);
                // A directory's listing has `..`, and may be leased without its attributes.
                tables.drop_attr(file);
            }
        }
        let is_in_doubt = outcome.as_ref().is_err_and(|errno| is_in_doubt(errno.raw_os_error()));
        if names.map(|at| tables.drop_name(at)).contains(&false) && is_in_doubt {
            tables.drop_attrs();
        }
        let dir_attrs = fresh.into_iter().flat_map(|reply| [reply.dir_attr, reply.new_dir_attr]);
        for (at, attr) in names.iter().zip(dir_attrs).filter_map(|(at, attr)| Some((at, attr?))) {
            tables.put_attr(at.dir, attr);
        }
    }

    /// The session is a new one: nothing is leased any more.
    pub(crate) fn clear(&self) {
        let mut tables = self.tables.lock();
        tables.kernel_names.all_stale();
        tables.drop_attrs();
        tables.drop_names();
        tables.seen.clear();
    }
}

/// May a call with this result have changed a file of which this node was not told? The coordinator revokes the leases on a removed or
/// moved file ahead of its reply, from the caller too. These three errors refuse a call before its first change.
fn is_in_doubt(errno: i32) -> bool {
    !matches!(errno, 0 | libc::EEXIST | libc::ENOTEMPTY | libc::ENOENT)
}

impl Tables {
    /// `Some(None)` says that there is no such name.
    fn name(&self, dir: FileId, name: &[u8]) -> Option<Option<FileId>> {
        let names = self.names.get(&dir)?;
        let unlisted = || names.may_exist.as_ref().filter(|listed| !listed.contains(name)).map(|_| None);
        names.known.get(name).copied().or_else(unlisted)
    }

    fn meant(&self, at: InDir<'_>) -> Option<FileId> {
        self.name(at.dir, at.name).unwrap_or_else(|| {
            let last = self.seen.iter().rev().find(|(dir, name, _)| *dir == at.dir && name == at.name);
            last.map(|(.., file)| *file)
        })
    }

    fn saw(&mut self, dir: FileId, name: bytes::Bytes, file: FileId) {
        if self.seen.len() >= SEEN_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back((dir, name, file));
    }

    fn put_attr(&mut self, file: FileId, attr: proto::Attr) -> &mut Leased {
        if self.attrs.len() >= ATTRS_MAX {
            self.evict_attrs();
        }
        self.last_sequence += 1;
        let first = Leased {
            attr,
            generation: self.changes.now,
            xattrs: Vec::new(),
            sequence: self.last_sequence,
            is_read: false,
            exposed: None,
            exposed_in: None,
            is_new: false,
            is_news: false,
        };
        let leased = self.attrs.entry(file).or_insert(first);
        leased.attr = attr;
        leased
    }

    fn drop_attr(&mut self, file: FileId) {
        self.changes.note(file);
        self.listings.forget(file);
        if let Some(leased) = self.attrs.remove(&file) {
            self.take_back(&leased);
        }
    }

    fn drop_attrs(&mut self) {
        self.listings = Listings::default();
        self.drop_attrs_where(|_| true);
    }

    fn evict_attrs(&mut self) {
        let rank = |leased: &Leased| (leased.is_read && leased.attr.size >= LARGE_BYTES, leased.sequence);
        let mut ranks = Vec::from_iter(self.attrs.values().map(rank));
        let last = *ranks.select_nth_unstable(ATTRS_MAX / 4).1;
        self.drop_attrs_where(|leased| rank(leased) <= last);
    }

    fn drop_attrs_where(&mut self, is_dropped: impl Fn(&Leased) -> bool) {
        self.changes.note_all();
        for (file, leased) in Vec::from_iter(self.attrs.extract_if(|_, leased| is_dropped(leased))) {
            self.listings.forget(file);
            if leased.exposed.is_some_and(|(_, at)| at.elapsed() < FORGOTTEN) {
                self.take_back(&leased);
            }
        }
    }

    /// Takes attributes out of the kernel. Without an inode it may be about to make one of them; they run out with their name then.
    fn take_back(&mut self, leased: &Leased) {
        let (Some((nodeid, at)), Some(kernel)) = (leased.exposed, &self.kernel) else { return };
        if !kernel.drop_attr(nodeid)
            && let Some(dir) = leased.exposed_in.filter(|_| at.elapsed() < FORGOTTEN)
        {
            self.missed_at = Some(Instant::now());
            self.wait_names_out(dir);
        }
    }

    /// Keeps programs out of a directory until the kernel has no names in it any more.
    fn wait_names_out(&mut self, dir: FileId) {
        for stale in self.kernel_names.changed(Instant::now(), dir) {
            self.drop_attr(stale);
        }
    }

    fn put_name(&mut self, dir: FileId, name: bytes::Bytes, file: Option<FileId>) {
        self.make_room_for_names();
        if self.names.entry(dir).or_default().known.insert(name, file).is_none() {
            self.names_len += 1;
        }
    }

    /// Drops a name, with the attributes of its directory and of its file. Was it known what it stood for?
    fn drop_name(&mut self, at: InDir<'_>) -> bool {
        self.drop_attr(at.dir);
        let known = self.name(at.dir, at.name);
        if let Some(Some(file)) = known {
            self.drop_attr(file);
        }
        self.make_room_for_names();
        if let Some(names) = self.names.get_mut(&at.dir) {
            self.names_len -= names.len();
            names.known.remove(at.name);
            if let Some(listed) = &mut names.may_exist {
                listed.insert(bytes::Bytes::copy_from_slice(at.name));
            }
            self.names_len += names.len();
        }
        known.is_some()
    }

    fn make_room_for_names(&mut self) {
        if self.names_len.max(self.names.len()) >= NAMES_MAX {
            self.drop_names();
        }
    }

    fn drop_names(&mut self) {
        self.names.clear();
        self.names_len = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(ino: u64) -> FileId {
        FileId { ino, generation: 1 }
    }

    fn attr(ino: u64) -> proto::Attr {
        proto::Attr { file: Some(file(ino).into()), ..proto::Attr::default() }
    }

    fn name(text: &'static str) -> bytes::Bytes {
        bytes::Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn what_was_asked_before_an_invalidation_is_not_kept() {
        let cache = MetaCache::default();
        let asked = cache.ask();
        cache.invalidate(file(5), false);
        cache.learn_attr(asked, file(5), &attr(5));
        assert!(cache.attr(file(5)).is_none());
        cache.learn_attr(cache.ask(), file(5), &attr(5));
        assert!(cache.attr(file(5)).is_some());
        cache.invalidate(file(5), false);
        assert!(cache.attr(file(5)).is_none());
    }

    #[test]
    fn changes_of_other_files_keep_nothing_from_being_learned() {
        let cache = MetaCache::default();
        let asked = cache.ask();
        cache.changed(file(6));
        cache.learn_attr(asked, file(5), &attr(5));
        assert!(cache.attr(file(5)).is_some());
        (100..200 + CHANGED_MAX as u64).for_each(|ino| cache.changed(file(ino)));
        cache.learn_attr(asked, file(6), &attr(6));
        assert!(cache.attr(file(6)).is_none(), "its change was forgotten");
    }

    #[test]
    fn a_listed_directory_has_no_other_names_than_those_that_this_node_may_have_made() {
        let (cache, dir) = (MetaCache::default(), file(2));
        let is_absent = |text: &[u8]| matches!(cache.name(dir, text), Some(Known::Absent));
        for text in ["x", "y", "z"] {
            assert!(!cache.wants_listing(dir));
            cache.learn_name(cache.ask(), dir, &name(text), None);
        }
        assert!(cache.wants_listing(dir) && !cache.wants_listing(dir));
        let page = |end| proto::DirPage {
            entries: vec![proto::DirEntry { name: name("a"), ..Default::default() }],
            end,
        };
        let asked = cache.ask();
        cache.learn_listing(asked, dir, &page(false));
        cache.changed(dir);
        cache.learn_listing(asked, dir, &page(true));
        assert!(!is_absent(b"b"), "one listing was not whole, and the other one late");
        cache.learn_listing(cache.ask(), dir, &page(true));
        assert!(is_absent(b"b") && !is_absent(b"a"));
        cache.named(cache.ask(), dir, b"b", None, None);
        assert!(!is_absent(b"b") && is_absent(b"c"));
        cache.invalidate(dir, true);
        assert!(!is_absent(b"c"));
        assert_eq!(cache.tables.lock().names_len, 0);
    }

    /// The kernel of these tests has every inode but this one.
    const EVICTED: u64 = 99;

    impl Kernel for std::sync::mpsc::Sender<u64> {
        fn drop_attr(&self, nodeid: u64) -> bool {
            self.send(nodeid).unwrap();
            nodeid != EVICTED
        }
    }

    #[test]
    fn attributes_that_cannot_be_taken_back_are_waited_out_with_their_name() {
        for (nodeid, waits) in [(70, false), (EVICTED, true)] {
            let (cache, (kernel, dropped)) = (MetaCache::default(), std::sync::mpsc::channel());
            cache.expose_to(Box::new(kernel), &[]);
            let plain = proto::Attr { mode: libc::S_IFREG, nlink: 1, ..attr(7) };
            cache.learn_name(cache.ask(), file(2), &name("a"), Some((file(7), &plain)));
            cache.expose_entry(InDir { dir: file(2), name: b"a" }, file(7), nodeid, 1).unwrap();
            cache.invalidate(file(7), false);
            assert_eq!(cache.stale_for(file(2)).is_some(), waits);
            cache.opens(nodeid);
            assert_eq!(dropped.try_iter().count(), 1 + usize::from(waits));
        }
    }

    #[test]
    fn attributes_leave_the_kernel_in_every_way_in_which_they_are_dropped() {
        let ways: [fn(&MetaCache); 7] = [
            |cache| cache.written(cache.ask(), file(7), Some(attr(7))),
            |cache| cache.invalidate(file(7), false),
            |cache| cache.changed(file(7)),
            |cache| cache.named(cache.ask(), file(2), b"a", None, None),
            |cache| cache.named(cache.ask(), file(2), b"another link", None, None),
            |cache| {
                cache.renamed(
                    [b"a", b"b"].map(|name| InDir { dir: file(2), name }),
                    &[],
                    cache.ask(),
                    &Err(Errno::IO),
                )
            },
            MetaCache::clear,
        ];
        for (number, way) in ways.into_iter().enumerate() {
            let (cache, (kernel, dropped)) = (MetaCache::default(), std::sync::mpsc::channel());
            cache.expose_to(Box::new(kernel), &[]);
            cache.learn_name(cache.ask(), file(2), &name("a"), Some((file(7), &attr(7))));
            cache.expose_attr(file(7), 70).unwrap();
            way(&cache);
            assert_eq!(dropped.try_iter().collect::<Vec<_>>(), [70], "way {number}");
        }
    }

    #[test]
    fn what_a_write_tells_is_shown_once_before_it_is_exposed_and_not_kept_when_overtaken() {
        let cache = MetaCache::default();
        let asked = cache.ask();
        cache.written(asked, file(7), Some(attr(7)));
        assert!(cache.expose_attr(file(7), 70).is_none());
        assert!(cache.take_news(file(7)).is_some() && cache.take_news(file(7)).is_none());
        assert!(cache.expose_attr(file(7), 70).is_some());
        // This write was under way beside the first one, and may have come before it.
        cache.written(asked, file(7), Some(attr(7)));
        assert!(cache.attr(file(7)).is_none());
    }

    #[test]
    fn a_listing_brings_back_what_was_dropped_of_files_that_the_kernel_has() {
        let (cache, dir) = (MetaCache::default(), file(2));
        let entry = |(text, ino)| proto::DirEntry {
            name: name(text),
            attr: Some(proto::Attr { xattr_bits: Some(0), ..attr(ino) }),
            ..Default::default()
        };
        let entries = [("new", 5), ("leased", 6), ("dropped", 7), ("written", 8), ("overtaken", 9)];
        cache.learn_attr(cache.ask(), file(6), &attr(6));
        let asked = cache.ask();
        cache.invalidate(file(9), false);
        let page = proto::DirPage { entries: entries.map(entry).into(), end: true };
        cache.learn_files(asked, dir, &page, |file| match file.ino {
            5 => InKernel::Unknown,
            8 => InKernel::Written,
            _ => InKernel::Known,
        });
        let needs_no_call = entries.map(|(text, _)| cache.name(dir, text.as_bytes()).is_some());
        assert_eq!(needs_no_call, [true, true, true, false, false]);
        let is_exposed = [5, 6, 7].map(|ino| cache.expose_attr(file(ino), ino).is_some());
        assert_eq!(is_exposed, [true, true, false]);
        assert!(cache.take_news(file(7)).is_some() && cache.expose_attr(file(7), 7).is_some());
    }

    #[test]
    fn a_listing_gets_attributes_only_when_its_own_files_are_looked_at() {
        let (cache, dir) = (MetaCache::default(), file(2));
        for _ in 0..LOOKED_AT_MIN {
            assert!(!cache.is_looked_at(dir));
            cache.learn_name(cache.ask(), dir, &name("a"), Some((file(7), &attr(7))));
        }
        for (cookie, is_looked_at) in [(10, true), (0, false)] {
            cache.learn_page(cache.ask(), dir, cookie, &proto::DirPage::default());
            assert_eq!(cache.is_looked_at(dir), is_looked_at);
        }
    }

    #[test]
    fn own_changes_drop_the_name_and_its_file() {
        let cache = MetaCache::default();
        let a = name("a");
        cache.learn_name(cache.ask(), file(2), &a, Some((file(7), &attr(7))));
        cache.learn_name(cache.ask(), file(2), &name("b"), None);
        assert!(matches!(cache.name(file(2), b"a"), Some(Known::File(_))));
        assert!(matches!(cache.name(file(2), b"b"), Some(Known::Absent)));
        cache.renamed(
            [b"a", b"b"].map(|name| InDir { dir: file(2), name }),
            &[],
            cache.ask(),
            &Err(Errno::IO),
        );
        assert!(cache.name(file(2), b"a").is_none());
        assert!(cache.name(file(2), b"b").is_none());
        assert!(cache.attr(file(7)).is_none());
        assert_eq!(cache.tables.lock().names_len, 0);
    }

    #[test]
    fn a_made_name_is_kept_under_its_lease_and_dropped_without() {
        let cache = MetaCache::default();
        let reply = proto::Reply { lease: true, dir_attr: Some(attr(2)), ..proto::Reply::default() };
        let asked = cache.ask();
        cache.named(asked, file(2), b"a", Some(&reply), Some((file(7), &attr(7))));
        assert!(matches!(cache.name(file(2), b"a"), Some(Known::File(_))));
        assert!(cache.attr(file(2)).is_some());
        // Asked before the call above was answered.
        cache.named(asked, file(2), b"b", Some(&reply), Some((file(8), &attr(8))));
        assert!(cache.name(file(2), b"b").is_none());
        assert!(cache.attr(file(2)).is_none());
        cache.named(cache.ask(), file(2), b"a", Some(&reply), None);
        assert!(matches!(cache.name(file(2), b"a"), Some(Known::Absent)));
        assert!(cache.attr(file(7)).is_none());
        let refused = proto::Reply { errno: 2, lease: true, ..proto::Reply::default() };
        cache.named(cache.ask(), file(2), b"a", Some(&refused), None);
        assert!(cache.name(file(2), b"a").is_none());
        assert_eq!(cache.tables.lock().names_len, 0);
    }

    #[test]
    fn only_an_unknown_outcome_for_an_unknown_name_drops_other_files() {
        let names = [b"a", b"b"].map(|name| InDir { dir: file(2), name });
        for (errno, is_kept) in [(0, true), (libc::ENOTEMPTY, true), (libc::EIO, false)] {
            let (cache, reply) = (MetaCache::default(), proto::Reply { errno, ..proto::Reply::default() });
            cache.learn_attr(cache.ask(), file(7), &attr(7));
            cache.named(cache.ask(), file(2), b"a", Some(&reply), None);
            assert_eq!(cache.attr(file(7)).is_some(), is_kept, "removal with {errno}");
            cache.learn_attr(cache.ask(), file(7), &attr(7));
            cache.renamed(names, &[], cache.ask(), &crate::client::channel::check(reply));
            assert_eq!(cache.attr(file(7)).is_some(), is_kept, "rename with {errno}");
        }
    }

    #[test]
    fn a_walk_of_any_length_leaves_a_large_file_its_lease() {
        let cache = MetaCache::default();
        let large = |ino| proto::Attr { size: LARGE_BYTES, ..attr(ino) };
        cache.learn_attr(cache.ask(), file(7), &large(7));
        let (lease, end) = (cache.generation(file(7)), 2 * ATTRS_MAX as u64);
        (8..=end).for_each(|ino| cache.learn_attr(cache.ask(), file(ino), &large(ino)));
        assert_eq!(cache.generation(file(7)), lease);
        assert!(cache.attr(file(8)).is_none() && cache.attr(file(end - ATTRS_MAX as u64 / 2)).is_some());
        assert!(cache.tables.lock().attrs.len() <= ATTRS_MAX);
    }

    #[test]
    fn an_extended_attribute_is_kept_within_one_lease_and_a_bound() {
        let cache = MetaCache::default();
        let asked = cache.ask();
        cache.learn_attr(asked, file(7), &attr(7));
        cache.learn_xattr(asked, file(7), b"a", b"1");
        cache.learn_xattr(asked, file(7), b"b", &[0; XATTR_BYTES_MAX]);
        assert_eq!([b"a", b"b"].map(|name| cache.xattr(file(7), name)), [Some(b"1"[..].into()), None]);
        (b'c'..=b'z').for_each(|name| cache.learn_xattr(asked, file(7), &[name], b""));
        assert_eq!((b'a'..=b'z').filter_map(|name| cache.xattr(file(7), &[name])).count(), XATTRS_MAX);
        cache.invalidate(file(7), false);
        cache.learn_attr(cache.ask(), file(7), &attr(7));
        cache.learn_xattr(asked, file(7), b"a", b"1");
        assert_eq!(cache.xattr(file(7), b"a"), None);
    }

    #[test]
    fn a_name_without_its_attributes_is_asked_again() {
        let cache = MetaCache::default();
        cache.learn_name(cache.ask(), file(2), &name("a"), Some((file(7), &attr(7))));
        cache.invalidate(file(7), false);
        assert!(cache.name(file(2), b"a").is_none());
        cache.invalidate(file(2), true);
        assert_eq!(cache.tables.lock().names_len, 0);
    }
}
