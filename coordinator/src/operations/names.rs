//! Names: looking up, creating, listing. Removing and renaming are in `remove`.
//!
//! A directory's lock is held while its names change, so that what was looked up is what is then removed or replaced.
//! It is free again before the leases of other nodes are taken.

use super::answers::Answers;
use super::data::FileData;
use crate::backing::{Applied, BackingFs, CredScope, Kind, Slot, State, id_in};
use crate::coherence::{Coherence, Delegations, Directories, Holders, Orphans, Sizes, Writers};
use crate::journal::Durability;
use crate::request::{Answer, Call, Done, Fail, count};
use crate::snapshots::{Snapshots, Subvolumes};
use crate::state::{Change, Note, Subject};
use csv_proto::{
    Attr, Create, Link, Lookup, MkDir, MkNod, Open, ReadDir, Symlink, component, file_id, reply,
};
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;

const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;
const S_IFDIR: u32 = 0o040_000;
/// A name that is replaced while it is looked up is looked up again this often.
const LOOKUP_TRIES_MAX: usize = 4;
/// So many entries of a page get attributes, at most: the message must hold them.
const PLUS_MAX: usize = 2048;

/// What makes a name and is neither open nor rename.
#[derive(Debug)]
pub(crate) enum Make {
    Node(MkNod),
    Dir(MkDir),
    Symlink(Symlink),
    Link(Link),
}

pub(crate) struct Namespace {
    pub(super) state: Arc<crate::state::State>,
    pub(super) fs: Arc<BackingFs>,
    pub(super) holders: Holders,
    delegations: Delegations,
    pub(super) directories: Directories,
    pub(super) sizes: Sizes,
    pub(super) orphans: Orphans,
    pub(super) writers: Writers,
    pub(super) durability: Arc<Durability>,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) answers: Answers,
    pub(super) data: FileData,
}

impl Namespace {
    pub(crate) fn new(
        parts: &Coherence,
        durability: &Arc<Durability>,
        snapshots: &Arc<Snapshots>,
        answers: &Answers,
        data: &FileData,
    ) -> Namespace {
        Namespace {
            state: parts.state.clone(),
            fs: parts.fs.clone(),
            holders: parts.holders.clone(),
            delegations: parts.delegations.clone(),
            directories: parts.directories.clone(),
            sizes: parts.sizes.clone(),
            orphans: parts.orphans.clone(),
            writers: parts.writers.clone(),
            durability: durability.clone(),
            snapshots: snapshots.clone(),
            answers: answers.clone(),
            data: data.clone(),
        }
    }

    pub(crate) async fn lookup(&self, call: &Call, lookup: Lookup) -> Result<Done, Fail> {
        let parent = file_id(lookup.parent)?;
        let name = match lookup.name.as_ref() {
            dots @ (b"." | b"..") => dots,
            name => component(name)?,
        };
        for _ in 0..LOOKUP_TRIES_MAX {
            let names = self.holders.lease(call.at.node, parent, Subject::Names);
            let attr = match self.fs.names().lookup(parent, name) {
                Err(Errno::NOENT) => return Ok(absent(names)),
                other => other?,
            };
            let file = file_id(attr.file)?;
            let _excluded = self.directories.exclude(file, call.at.node).await?;
            let _undelegated = self.delegations.exclude(file).await?;
            match self.answers.attr_answer(call.at.node, file, vec![names]).await {
                Err(Errno::STALE) => {}
                other => return Ok(other?.into()),
            }
        }
        Err(Errno::AGAIN.into())
    }

    /// mknod, mkdir, symlink, link.
    pub(crate) async fn make(&self, call: &Call, op: Make) -> Result<Done, Fail> {
        let (parent, name, link) = match &op {
            Make::Node(op) => (op.parent, &op.name, None),
            Make::Dir(op) => (op.parent, &op.name, None),
            Make::Symlink(op) => (op.parent, &op.name, None),
            Make::Link(op) => (op.new_parent, &op.new_name, Some(file_id(op.file)?)),
        };
        let (parent, name) = (file_id(parent)?, component(name)?);
        if let Some(applied) = call.applied {
            return self.made_before(call, id_in(applied.file)?).await;
        }
        let made = {
            let _names = self.state.locks.exclusive(parent).await;
            if self.fs.names().existing(parent, name)?.is_some() {
                return Err(Errno::EXIST.into());
            }
            let make = || self.make_one(call, parent, name, &op);
            self.add_name(call, parent, name, || match make() {
                Err(Errno::NOSPC) if call.cred.uid == 0 && self.fs.is_of_disk_move(parent, name) => {
                    self.fs.with_reserve(make)
                }
                made => made,
            })?
        };
        let mut changes = vec![Change::directory_told(parent)];
        changes.extend(link.map(Change::attr));
        self.holders.changed(call.at.node, &changes).await;
        match self.named_answer(call.at.node, parent, id_in(made.file)?).await {
            // Another node has removed it already. At ESTALE the kernel would create it a second time.
            Err(fail) if fail.errno == Errno::STALE => Ok(reply::Body::Attr(made).into()),
            other => other.map(Done::from),
        }
    }

    fn make_one(&self, call: &Call, parent: FileId, name: &[u8], op: &Make) -> Result<Attr, Errno> {
        if let Make::Dir(op) = op
            && let Some(attr) = self.durability.make_logged(call, Kind::Directory, (parent, name), op.mode)
        {
            return Ok(attr);
        }
        let _as_caller = CredScope::enter(&call.cred)?;
        match op {
            Make::Node(op) => self.fs.names().mknod(parent, name, op.mode, op.rdev),
            Make::Dir(op) => self.fs.names().mkdir(parent, name, op.mode),
            Make::Symlink(op) => self.fs.names().symlink(parent, name, &op.target),
            Make::Link(op) => {
                let file = file_id(op.file).map_err(|_| Errno::INVAL)?;
                Subvolumes(&self.snapshots).check_same(file, parent)?;
                self.fs.names().link(file, parent, name)
            }
        }
    }

    /// A new regular file.
    fn create_one(&self, call: &Call, parent: FileId, create: &Create) -> Result<Attr, Errno> {
        if let Some(attr) = self.durability.make_logged(call, Kind::File, (parent, &create.name), create.mode)
        {
            return Ok(attr);
        }
        let _as_caller = CredScope::enter(&call.cred)?;
        Ok(self.fs.names().create(parent, &create.name, create.mode, libc::O_EXCL.cast_unsigned())?.0)
    }

    /// Has `make` create a name that does not exist, with the directory's lock held.
    fn add_name(
        &self,
        call: &Call,
        parent: FileId,
        name: &[u8],
        make: impl FnOnce() -> Result<Attr, Errno>,
    ) -> Result<Attr, Fail> {
        let mut made = Attr::default();
        self.durability.once(call, Some(State::ChangingName(Slot::new(parent, name, 0)))).run(|| {
            // A resent call would create another inode, so no other node may open this one before it is durable.
            // The directory stands in for it until its ID is known.
            call.uncommitted.begin(call.at.node, &[parent]);
            let result = make().and_then(|attr| {
                call.will_overwrite(&[id_in(attr.file)?]);
                Ok(attr)
            });
            call.uncommitted.end(call.at.node, &[parent]);
            made = result?;
            Ok(Applied { file: made.file, count: 0 })
        })?;
        Ok(made)
    }

    /// The reply to a call whose earlier attempt has created `file`. It carries no lease, since the name may have
    /// changed meanwhile.
    async fn made_before(&self, call: &Call, file: FileId) -> Result<Done, Fail> {
        match self.answers.attr_answer(call.at.node, file, vec![None]).await {
            // At ESTALE the kernel would create it a second time.
            Err(Errno::STALE) => {
                Err(Fail::new(Errno::IO, "the file was created and then removed during the failover"))
            }
            other => Ok(other?.into()),
        }
    }

    /// A new name's attributes and those of its directory, with leases on all.
    async fn named_answer(&self, node: NodeId, parent: FileId, file: FileId) -> Result<Answer, Fail> {
        let (notes, dir) = self.dir_told(node, parent);
        Ok(Answer { dir, ..self.answers.attr_answer(node, file, notes).await? })
    }

    /// A directory whose names the node has changed: what it may cache of it, and the new attributes. Without them (the
    /// directory may be gone by now) there is no lease.
    fn dir_told(&self, node: NodeId, dir: FileId) -> (Vec<Option<Note>>, Option<Attr>) {
        let notes =
            vec![self.holders.lease(node, dir, Subject::Names), self.holders.lease(node, dir, Subject::Attr)];
        match self.fs.xattrs().dir_attr(dir) {
            Ok(attr) => (notes, Some(attr)),
            Err(_) => (vec![None], None),
        }
    }

    /// The answer to a call that has removed a name.
    pub(crate) fn removed_answer(&self, node: NodeId, dir: FileId) -> Done {
        let (notes, dir) = self.dir_told(node, dir);
        let leases = notes.into_iter().collect::<Option<Vec<Note>>>().unwrap_or_default();
        Answer { dir, leases, ..Answer::default() }.into()
    }

    pub(crate) fn renamed_answer(&self, node: NodeId, from: FileId, to: FileId) -> Done {
        let [(first, dir), (second, new_dir)] = [from, to].map(|dir| self.dir_told(node, dir));
        let leases = first.into_iter().chain(second).collect::<Option<Vec<Note>>>().unwrap_or_default();
        Answer { dir, new_dir, leases, ..Answer::default() }.into()
    }

    pub(crate) async fn create(&self, call: &Call, create: Create) -> Result<Done, Fail> {
        let (parent, name) = (file_id(create.parent)?, component(&create.name)?);
        if let Some(applied) = call.applied {
            let file = id_in(applied.file)?;
            self.open_file(call, create.handle, file, create.flags, false).await?;
            return self.made_before(call, file).await;
        }
        let (file, existed) = {
            let _names = self.state.locks.exclusive(parent).await;
            if let Some(attr) = self.fs.names().existing(parent, name)? {
                match attr.mode & S_IFMT {
                    _ if create.flags & libc::O_EXCL.cast_unsigned() != 0 => return Err(Errno::EXIST.into()),
                    S_IFREG => {}
                    S_IFDIR => return Err(Errno::ISDIR.into()),
                    // The kernel looks again and finds what it is.
                    _ => return Err(Errno::STALE.into()),
                }
                (file_id(attr.file)?, true)
            } else {
                let made = self.add_name(call, parent, name, || self.create_one(call, parent, &create))?;
                let file = id_in(made.file)?;
                self.register(call, create.handle, file)?;
                (file, false)
            }
        };
        let _excluded =
            if existed { Some(self.directories.exclude(file, call.at.node).await?) } else { None };
        let _undelegated = if existed { Some(self.delegations.exclude(file).await?) } else { None };
        if existed {
            // The node may have given the call up while it waited.
            if self.state.lock().sessions.is_withdrawn(call.at) {
                return Err(Errno::INTR.into());
            }
            self.announce_writer(call, file, create.flags).await?;
            self.open_file(call, create.handle, file, create.flags, call.cred.uid != 0).await?;
        } else {
            self.holders.changed(call.at.node, &[Change::directory_told(parent)]).await;
        }
        let delegate = self.answers.delegation(if create.delegate { create.handle } else { 0 }, file);
        Ok(Answer { delegate, ..self.named_answer(call.at.node, parent, file).await? }.into())
    }

    pub(crate) async fn open(&self, call: &Call, open: Open) -> Result<Done, Fail> {
        let file = file_id(open.file)?;
        let is_new = !open.reclaim && !open.is_open;
        if is_new || (open.is_open && !open.was_away) {
            self.announce_writer(call, file, open.flags).await?;
        }
        self.open_file(call, open.handle, file, open.flags, open.kill_suidgid).await?;
        if open.guest_disk {
            let claimed = self.writers.claim(call, file, &open).await;
            if claimed.is_err() && (is_new || open.was_away) {
                self.state.lock().close(call.at, open.handle);
            }
            if claimed? {
                self.holders.changed(call.at.node, &[Change::attr(file)]).await;
                return Ok(count(open.uncommitted_size(), None).into());
            }
        }
        if open.delegate {
            let core = &mut *self.state.lock();
            if core.may_reclaim(call.at.node) && core.delegations.reclaim(file, call.at.node, open.handle) {
                return Ok(count(0, None).into());
            }
        }
        if !is_new {
            // Size and time of a file are known only after grace, which waits for this.
            return Ok(Done::nothing());
        }
        Ok(self.answers.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    async fn announce_writer(&self, call: &Call, file: FileId, flags: u32) -> Result<(), Errno> {
        if flags.cast_signed() & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY {
            return Ok(());
        }
        self.writers.displace_absent(file, call.at.node).await
    }

    async fn open_file(
        &self,
        call: &Call,
        handle: u64,
        file: FileId,
        flags: u32,
        kill_set_id: bool,
    ) -> Result<(), Fail> {
        {
            // Shared with buffered I/O, but no unlink decides between the look and the registration.
            let _lock = self.state.locks.shared(file).await;
            // A deleted inode can still be opened by its handle for as long as any thread here uses it.
            if self.fs.attr(file)?.nlink == 0 && !self.fs.orphans().contains(file) {
                return Err(Errno::STALE.into());
            }
            self.register(call, handle, file)?;
        }
        if flags & libc::O_TRUNC.cast_unsigned() != 0 && call.applied.is_none() {
            let cut = match self.data.kill_set_id(file, kill_set_id) {
                Ok(()) => self.data.truncate(call, file, 0).await,
                Err(errno) => Err(errno.into()),
            };
            if let Err(fail) = cut {
                self.state.lock().close(call.at, handle);
                return Err(fail);
            }
            self.holders.changed(call.at.node, &[Change::attr(file)]).await;
        }
        Ok(())
    }

    fn register(&self, call: &Call, handle: u64, file: FileId) -> Result<(), Fail> {
        let core = &mut *self.state.lock();
        let max = self.state.options.limits.opens_per_session_max;
        core.sessions.of_call(call.at).ok_or_else(|| Fail::new(Errno::STALE, "the session has ended"))?;
        core.opens.open(call.at.node, handle, file, max).map_err(|(errno, why)| Fail::new(errno, why))
    }

    /// A page of a directory. With `plus`, regular files come with their attributes where those can be leased at once: a listing
    /// waits for no other node, and does not fail for one file.
    pub(crate) fn readdir(&self, call: &Call, read: ReadDir) -> Result<Done, Fail> {
        let (dir, node) = (file_id(read.dir)?, call.at.node);
        let mut leases: Vec<Note> = self.holders.lease(node, dir, Subject::Names).into_iter().collect();
        let mut page = self.fs.names().readdir(dir, read.cookie, read.max_bytes)?;
        if read.plus && !leases.is_empty() {
            for entry in
                page.entries.iter_mut().filter(|entry| entry.kind == u32::from(libc::DT_REG)).take(PLUS_MAX)
            {
                let (note, attr) = self.leased_attr(node, dir, &entry.name).unzip();
                leases.extend(note);
                entry.attr = attr;
            }
        }
        Ok(Answer { body: Some(reply::Body::Dir(page)), leases, ..Answer::default() }.into())
    }

    /// The attributes are read after the lease is noted, and only if the file system has all that writers have told.
    fn leased_attr(&self, node: NodeId, dir: FileId, name: &[u8]) -> Option<(Note, Attr)> {
        let file = file_id(self.fs.names().lookup(dir, name).ok()?.file).ok()?;
        let note = self.holders.lease(node, file, Subject::Attr)?;
        if !self.sizes.pending(file).is_empty() || self.state.lock().directories.holder(file).is_some() {
            return None;
        }
        Some((note, self.answers.with_xattrs(file, self.fs.attr(file).ok()?)))
    }
}

/// No such name, which may be cached as well.
fn absent(names: Option<Note>) -> Done {
    let errno = Errno::NOENT.raw_os_error();
    Answer { errno, leases: names.into_iter().collect(), ..Answer::default() }.into()
}
