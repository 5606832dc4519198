//! Decides which operations this node executes locally.
//!
//! The kernel has checked the permissions. Whatever else could fail, or has a side effect, is left to the coordinator.

use super::tree::{Object, StockKey, Tree};
use crate::client::cache::meta::InDir;
use crate::client::channel::Caller;
use csv_proto::change::Kind;
use csv_proto::change_log::FILE_BYTES_MAX;
use csv_proto::{self as proto, Created, Linked, Modified, Moved, Removed, SetAttr, Time, call::Op, file_id};
use csv_types::FileId;

/// A change must fit into a message.
const WRITE_BYTES_MAX: usize = 512 << 10;
/// ext4 stops counting the subdirectories near 65,000, and then shows 1.
const COUNTED_LINKS: std::ops::Range<u32> = 2..60_000;
const SET_ID_BITS: u32 = libc::S_ISUID | libc::S_ISGID;

/// Why an operation is not carried out here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The delegation of this directory is missing.
    Directory(FileId),
    /// That of this file or directory is.
    Object(FileId),
    Spares(StockKey),
    /// Only the coordinator can do it.
    Other,
}

type Result<T> = std::result::Result<T, Obstacle>;

fn require(condition: bool) -> Result<()> {
    if condition { Ok(()) } else { Err(Obstacle::Other) }
}

fn id(file: Option<proto::FileId>) -> Result<FileId> {
    file_id(file).map_err(|_| Obstacle::Other)
}

/// The coordinator has rules of its own for the temporary files of operations.
fn place(dir: Option<proto::FileId>, name: &[u8]) -> Result<InDir<'_>> {
    require(!name.starts_with(b".") || !name.windows(4).any(|part| part == b".csv"))?;
    Ok(InDir { dir: id(dir)?, name })
}

/// The change for an operation at the time `now`, with the file that it is about.
#[expect(clippy::wildcard_enum_match_arm, reason = "the coordinator does all the others")]
pub(super) fn change(tree: &Tree, caller: Caller, op: &Op, now: Time) -> Result<(FileId, Kind)> {
    let plan = Plan { tree, caller, now };
    match op {
        Op::Create(op) => {
            require(op.flags.cast_signed() & (libc::O_DIRECT | libc::O_DSYNC) == 0)?;
            plan.create(place(op.parent, &op.name)?, op.mode, false)
        }
        Op::Mkdir(op) => plan.create(place(op.parent, &op.name)?, op.mode, true),
        Op::Link(op) => plan.link(id(op.file)?, place(op.new_parent, &op.new_name)?),
        Op::Unlink(op) => plan.remove(place(op.parent, &op.name)?, false),
        Op::Rmdir(op) => plan.remove(place(op.parent, &op.name)?, true),
        Op::Rename(op) => {
            require(op.flags & !libc::RENAME_NOREPLACE == 0)?;
            plan.rename(place(op.parent, &op.name)?, place(op.new_parent, &op.new_name)?, op.flags == 0)
        }
        Op::Setattr(op) => plan.modify(id(op.file)?, *op, Modified::default()),
        Op::Setxattr(op) => {
            let mode = proto::mode_of_acl(&op.name, &op.value).filter(|_| op.flags == 0 && !op.acl_kill_sgid);
            let (mode, file) = (mode.ok_or(Obstacle::Other)?, id(op.file)?);
            let attr = plan.object(file)?.attr;
            let set = SetAttr { mode: Some(mode | attr.mode & 0o7000), ..SetAttr::default() };
            plan.modify(
                file,
                set,
                Modified { removes_acl: !attr.lacks_xattr(&op.name), ..Modified::default() },
            )
        }
        Op::Write(op) => plan.write(op),
        _ => Err(Obstacle::Other),
    }
}

struct Plan<'a> {
    tree: &'a Tree,
    caller: Caller,
    now: Time,
}

impl Plan<'_> {
    fn object(&self, file: FileId) -> Result<&Object> {
        self.tree.get(file).ok_or(Obstacle::Object(file))
    }

    fn directory(&self, dir: FileId) -> Result<&super::tree::Directory> {
        self.tree.directory(dir).ok_or(Obstacle::Directory(dir))
    }

    /// An orphan is the coordinator's business.
    fn closed_file(&self, at: InDir<'_>) -> Result<FileId> {
        let found =
            self.tree.named(at).filter(|(_, file)| file.directory.is_none() && file.handles.is_empty());
        found.map(|(file, _)| file).ok_or(Obstacle::Other)
    }

    fn spare(&self, key: StockKey) -> Result<&proto::Spare> {
        let stock = self.tree.stock(key);
        let obstacle =
            if stock.is_some_and(|stock| stock.is_refused) { Obstacle::Other } else { Obstacle::Spares(key) };
        stock.and_then(|stock| stock.spares.front()).ok_or(obstacle)
    }

    fn create(&self, at: InDir<'_>, mode: u32, is_dir: bool) -> Result<(FileId, Kind)> {
        let Caller { uid, gid, umask, .. } = self.caller;
        require(mode & SET_ID_BITS == 0 && uid != u32::MAX && gid != u32::MAX)?;
        let (directory, parent) = (self.directory(at.dir)?, self.object(at.dir)?.attr);
        require(
            !directory.entries.contains_key(at.name) && (!is_dir || COUNTED_LINKS.contains(&parent.nlink)),
        )?;
        let spare = self.spare((directory.class, is_dir))?;
        let inherited = spare.attr.ok_or(Obstacle::Other)?;
        let allowed = if directory.has_default_acl { inherited.mode } else { !umask };
        let attr = SetAttr {
            mode: Some(
                mode & (allowed & 0o777 | libc::S_ISVTX) | inherited.mode & (libc::S_IFMT | libc::S_ISGID),
            ),
            uid: Some(uid),
            gid: Some(if parent.mode & libc::S_ISGID == 0 { gid } else { inherited.gid }),
            atime: Some(self.now),
            mtime: Some(self.now),
            ..SetAttr::default()
        };
        let (dir, name) = at.wire();
        let created = Created { dir, name, class: directory.class, spare: spare.number, attr: Some(attr) };
        Ok((id(inherited.file)?, Kind::Created(created)))
    }

    /// A directory may grow, and the credit for that comes with the first spares of its class.
    fn require_credit(&self, class: u32) -> Result<()> {
        let has_credit = self.tree.stock((class, false)).is_some_and(|stock| stock.granted > 0);
        if has_credit { Ok(()) } else { self.spare((class, false)).map(drop) }
    }

    /// A file is delegated with one directory, so all its names must be there.
    fn link(&self, file: FileId, at: InDir<'_>) -> Result<(FileId, Kind)> {
        let is_plain = |object: &Object| {
            object.parent == Some(at.dir) && object.attr.nlink == 1 && object.handles.is_empty()
        };
        require(self.tree.get(file).is_some_and(is_plain))?;
        let directory = self.directory(at.dir)?;
        require(!directory.entries.contains_key(at.name))?;
        self.require_credit(directory.class)?;
        let (dir, name) = at.wire();
        Ok((file, Kind::Linked(Linked { dir, name })))
    }

    fn remove(&self, at: InDir<'_>, is_dir: bool) -> Result<(FileId, Kind)> {
        let entry = self.directory(at.dir)?.entries.get(at.name).copied().flatten().ok_or(Obstacle::Other)?;
        let file = if is_dir {
            require(COUNTED_LINKS.contains(&self.object(at.dir)?.attr.nlink))?;
            require(self.directory(entry)?.entries.is_empty()).map(|()| entry)?
        } else {
            self.closed_file(at)?
        };
        let (dir, name) = at.wire();
        let has_other_name = !is_dir && self.object(file)?.attr.nlink > 1;
        Ok((file, Kind::Removed(Removed { dir, name, is_dir, has_other_name })))
    }

    fn rename(&self, from: InDir<'_>, to: InDir<'_>, may_replace: bool) -> Result<(FileId, Kind)> {
        let class = self.directory(from.dir)?.class;
        let (file, target) = (self.closed_file(from)?, self.directory(to.dir)?);
        let replaced = target.entries.contains_key(to.name).then(|| self.closed_file(to)).transpose()?;
        require(target.class == class && replaced.is_none_or(|replaced| may_replace && replaced != file))?;
        require(
            [file]
                .into_iter()
                .chain(replaced)
                .all(|file| self.tree.get(file).is_some_and(|file| file.attr.nlink == 1)),
        )?;
        self.require_credit(class)?;
        let ((dir, name), (new_dir, new_name)) = (from.wire(), to.wire());
        Ok((file, Kind::Moved(Moved { dir, name, new_dir, new_name, replaced: replaced.map(Into::into) })))
    }

    fn modify(&self, file: FileId, set: SetAttr, modified: Modified) -> Result<(FileId, Kind)> {
        let SetAttr { mode, uid, gid, .. } = set;
        let [atime, mtime] = [(set.atime_now, set.atime), (set.mtime_now, set.mtime)]
            .map(|(is_now, time)| is_now.then_some(self.now).or(time));
        // File systems clamp other times in different ways.
        let is_stored = |time: Time| (0..=i64::from(i32::MAX)).contains(&time.s) && time.ns < 1_000_000_000;
        require(set.size.is_none() && !set.kill_sgid && ![uid, gid].contains(&Some(u32::MAX)))?;
        require([atime, mtime].into_iter().flatten().all(is_stored))?;
        // Without any change, as after chown(-1, -1), only the file system knows what becomes of the ctime.
        require([mode, uid, gid].iter().any(Option::is_some) || atime.or(mtime).is_some())?;
        let attr = self.object(file)?.attr;
        // Only directories are delegated with set-id bits. Their class depends on those, and then on the group.
        require(mode.is_none_or(|mode| {
            (mode ^ attr.mode) & SET_ID_BITS == 0 && attr.mode & libc::S_IFMT != libc::S_IFLNK
        }))?;
        require(attr.mode & libc::S_ISGID == 0 || gid.is_none_or(|gid| gid == attr.gid))?;
        let attr = Some(SetAttr { mode, uid, gid, atime, mtime, ..SetAttr::default() });
        Ok((file, Kind::Modified(Modified { attr, ..modified })))
    }

    fn write(&self, write: &proto::Write) -> Result<(FileId, Kind)> {
        let (file, len) = (id(write.file)?, write.data.len());
        let object = self.tree.get(file).filter(|object| object.is_new).ok_or(Obstacle::Other)?;
        require(!(write.append || write.sync || write.direct) && len <= WRITE_BYTES_MAX)?;
        require(write.offset <= object.attr.size && write.offset + len as u64 <= FILE_BYTES_MAX)?;
        let set = write.attr.unwrap_or_default();
        let set = SetAttr { mtime: set.mtime.or((len > 0).then_some(self.now)), ..set };
        self.modify(
            file,
            set,
            Modified { offset: write.offset, data: write.data.clone(), ..Modified::default() },
        )
    }
}
