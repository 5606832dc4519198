//! What has to be known of an operation besides how it is done, in one table.

use csv_proto::directory_call::Kind;
use csv_proto::{ChangeBatch, CopyRange, DirectoryCall, Fsync, LayoutGet, Link, Open, SetLock, call::Op};
use csv_types::FileId;

/// When an operation may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum When {
    /// At any time: it changes nothing, or it reclaims.
    Always,
    /// After grace.
    NoGrace,
    /// After grace, and not during maintenance.
    Normal,
}

/// What a call changes, as far as its success has to outlive this node.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Directories whose names change.
    pub(crate) dirs: Vec<FileId>,
    /// Files whose attributes or data change.
    pub(crate) files: Vec<FileId>,
}

impl Changes {
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.iter().copied()
    }
}

/// One operation's row of the table.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) when: When,
    /// A repeated call is answered from the reply cache. What only reads, and layouts, are simply done again.
    pub(crate) kept: bool,
    /// What has to be durable before another node is answered.
    pub(crate) changes: Changes,
    /// What its reply shows, if it only reads.
    pub(crate) reads: Changes,
}

/// Looks an operation up. A new one does not compile before it has a row here.
pub(crate) fn rules(op: &Op) -> Rules {
    let again = |when| Rules { when, kept: false, changes: Changes::default(), reads: Changes::default() };
    let once = |when, changes| Rules { when, kept: true, changes, reads: Changes::default() };
    let reading = |when, reads| Rules { reads, ..again(when) };
    match op {
        Op::Lookup(op) => reading(When::Always, dirs(&[op.parent])),
        Op::Readdir(op) => reading(When::Always, dirs(&[op.dir])),
        Op::Getattr(op) => reading(When::Always, files(&[op.file])),
        Op::Getxattr(op) => reading(When::Always, files(&[op.file])),
        Op::Listxattr(op) => reading(When::Always, files(&[op.file])),
        Op::Seek(op) => reading(When::NoGrace, files(&[op.file])),
        Op::Read(op) => reading(When::Normal, files(&[op.file])),
        Op::Readlink(_)
        | Op::Close(_)
        | Op::Statfs(_)
        | Op::Fsync(_)
        | Op::Syncfs(_)
        | Op::ListStates(_)
        | Op::MapFile(_)
        | Op::RedirectRight(_) => again(When::Always),
        Op::Directory(DirectoryCall { kind: Some(Kind::Get(_) | Kind::Spares(_)), .. }) => {
            again(When::NoGrace)
        }
        // These changes were acknowledged earlier, and it commits them itself.
        Op::Directory(_) => again(When::Always),
        Op::LayoutCommit(op) if op.size.is_some() => {
            Rules { changes: files(&[op.file]), ..again(When::Always) }
        }
        Op::LayoutCommit(_) => again(When::Always),
        Op::Getlk(_) => again(When::NoGrace),
        Op::LayoutGet(_) | Op::Trim(_) => again(When::Normal),
        Op::Snapshot(op) if op.read_only => again(When::NoGrace),
        // It commits its own changes.
        Op::Snapshot(_) => once(When::Normal, Changes::default()),
        Op::LayoutReclaim(_) | Op::AdminOrder(_) => once(When::Always, Changes::default()),
        Op::Setlk(op) => once(if op.reclaim { When::Always } else { When::NoGrace }, Changes::default()),
        Op::Open(op) if op.flags & libc::O_TRUNC.cast_unsigned() == 0 => {
            Rules { reads: files(&[op.file]), ..once(When::Always, Changes::default()) }
        }
        Op::Open(op) if op.reclaim => once(When::Normal, Changes::default()),
        Op::Open(op) => once(When::Normal, files(&[op.file])),
        Op::Mknod(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Mkdir(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Symlink(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Create(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Link(op) => once(When::Normal, dirs(&[op.new_parent])),
        Op::Unlink(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Rmdir(op) => once(When::Normal, dirs(&[op.parent])),
        Op::Rename(op) => once(When::Normal, dirs(&[op.parent, op.new_parent])),
        Op::Setattr(op) => once(When::Normal, files(&[op.file])),
        Op::Setxattr(op) => once(When::Normal, files(&[op.file])),
        Op::Removexattr(op) => once(When::Normal, files(&[op.file])),
        Op::Fallocate(op) => once(When::Normal, files(&[op.file])),
        Op::ChangeRanges(op) => once(When::Normal, files(&[op.file])),
        Op::CopyRange(op) => once(When::Normal, files(&[op.dst])),
        Op::Write(op) => once(When::Normal, files(&[op.file])),
    }
}

/// The files of which an operation must see all that has been gathered under a write delegation. The holder itself uses writes and
/// layouts to send that, so those do not wait for its own delegation.
pub(crate) fn needs_gathered(op: &Op, is_holder: impl Fn(FileId) -> bool) -> Vec<FileId> {
    let Rules { changes, reads, .. } = rules(op);
    let mut files = [changes.files, reads.files].concat();
    if let Op::LayoutGet(LayoutGet { file, .. })
    | Op::Fsync(Fsync { file, .. })
    | Op::Link(Link { file, .. })
    | Op::CopyRange(CopyRange { src: file, .. }) = op
    {
        files.extend(ids(&[*file]));
    }
    let is_exempt = reclaims(op) || matches!(op, Op::LayoutCommit(_) | Op::Getxattr(_) | Op::Listxattr(_));
    let is_for_sending = matches!(op, Op::Write(_) | Op::LayoutGet(_) | Op::Fsync(_));
    files.retain(|file| !(is_exempt || is_for_sending && is_holder(*file)));
    files
}

/// The files and directories that an operation names, by what it does to them. All of them may be delegated.
#[derive(Debug, Default)]
pub struct Objects {
    /// Directories whose names change.
    pub renamed: Vec<FileId>,
    /// What changes in another way, or may from now on.
    pub changed: Vec<FileId>,
    pub read: Vec<FileId>,
}

/// See [`Objects`].
#[must_use]
#[expect(clippy::wildcard_enum_match_arm, reason = "`rules` covers all other operations")]
pub fn objects(op: &Op) -> Objects {
    if reclaims(op) || matches!(op, Op::Open(open) if open.is_registration()) {
        return Objects::default();
    }
    let Rules { changes: Changes { dirs: renamed, files: mut changed }, reads, .. } = rules(op);
    let mut read = [reads.dirs, reads.files].concat();
    match op {
        Op::LayoutGet(LayoutGet { file, .. })
        | Op::LayoutCommit(csv_proto::LayoutCommit { file, .. })
        | Op::Open(Open { file, .. })
        | Op::Link(Link { file, .. })
        | Op::CopyRange(CopyRange { src: file, .. }) => changed.extend(ids(&[*file])),
        Op::Fsync(Fsync { file, .. }) | Op::Readlink(csv_proto::ReadLink { file }) => {
            read.extend(ids(&[*file]))
        }
        _ => {}
    }
    changed.dedup();
    read.retain(|file| !changed.contains(file));
    Objects { renamed, changed, read }
}

/// Whether an operation gives a file a name, under which an application expects to find it after a sync.
fn creates_name(op: &Op) -> bool {
    matches!(op, Op::Create(_) | Op::Mkdir(_) | Op::Mknod(_) | Op::Rename(_) | Op::Link(_) | Op::Symlink(_))
}

/// Whether an operation of the coordinator's own node is committed before its reply. A direct write stands in for one under a
/// layout, which a fence of the coordinator would not undo.
pub(crate) fn is_always_committed(op: &Op) -> bool {
    creates_name(op) || matches!(op, Op::Write(write) if write.direct)
}

/// May an operation run again when the outcome of an earlier attempt is unknown? These store the same value in
/// the same place, as a write that the block layer repeats does, or change nothing.
pub(crate) fn is_idempotent(op: &Op) -> bool {
    let lacks = |bits: u32, flags: libc::c_int| bits & flags.cast_unsigned() == 0;
    match op {
        Op::Mknod(_)
        | Op::Mkdir(_)
        | Op::Symlink(_)
        | Op::Link(_)
        | Op::Unlink(_)
        | Op::Rmdir(_)
        | Op::Rename(_)
        | Op::Removexattr(_) => false,
        Op::Create(op) => lacks(op.flags, libc::O_EXCL | libc::O_TRUNC),
        Op::Open(op) => lacks(op.flags, libc::O_TRUNC),
        Op::Setattr(op) => op.size.is_none(),
        Op::Setxattr(op) => lacks(op.flags, libc::XATTR_CREATE),
        Op::Fallocate(op) => lacks(op.mode, !libc::FALLOC_FL_KEEP_SIZE),
        Op::ChangeRanges(op) => !op.discard,
        Op::Write(op) => !op.append,
        Op::Snapshot(op) => op.read_only,
        Op::CopyRange(_)
        | Op::Lookup(_)
        | Op::Getattr(_)
        | Op::Readlink(_)
        | Op::Readdir(_)
        | Op::Close(_)
        | Op::Statfs(_)
        | Op::Getxattr(_)
        | Op::Listxattr(_)
        | Op::Fsync(_)
        | Op::Syncfs(_)
        | Op::Seek(_)
        | Op::Read(_)
        | Op::LayoutGet(_)
        | Op::LayoutCommit(_)
        | Op::LayoutReclaim(_)
        | Op::Getlk(_)
        | Op::Setlk(_)
        | Op::AdminOrder(_)
        | Op::ListStates(_)
        | Op::MapFile(_)
        | Op::RedirectRight(_)
        | Op::Directory(_)
        | Op::Trim(_) => true,
    }
}

/// The files and directories that an operation changes, for those who send it.
#[must_use]
pub fn changed(op: &Op) -> Vec<FileId> {
    match rules(op) {
        Rules { when: When::Normal, changes: Changes { mut files, dirs }, .. } => {
            files.extend(dirs);
            files
        }
        Rules { .. } => Vec::new(),
    }
}

/// Whether an operation reports the state of the volume without changing it, and so would succeed on a fenced node.
pub(crate) fn only_reads(op: &Op) -> bool {
    let Rules { reads, .. } = rules(op);
    let has_reads = !reads.dirs.is_empty() || !reads.files.is_empty();
    !reclaims(op) && (has_reads || matches!(op, Op::Readlink(_) | Op::Statfs(_) | Op::Getlk(_)))
}

/// Does it take back what its node had at the previous coordinator?
pub(crate) fn reclaims(op: &Op) -> bool {
    matches!(
        op,
        Op::LayoutReclaim(_)
            | Op::Directory(DirectoryCall { kind: Some(Kind::Apply(ChangeBatch { reclaim: true, .. })), .. })
            | Op::Open(Open { reclaim: true, .. })
            | Op::Setlk(SetLock { reclaim: true, .. })
    )
}

fn dirs(dirs: &[Option<csv_proto::FileId>]) -> Changes {
    Changes { dirs: ids(dirs), files: Vec::new() }
}

fn files(files: &[Option<csv_proto::FileId>]) -> Changes {
    Changes { dirs: Vec::new(), files: ids(files) }
}

fn ids(ids: &[Option<csv_proto::FileId>]) -> Vec<FileId> {
    let mut ids: Vec<FileId> = ids.iter().filter_map(|id| csv_proto::file_id(*id).ok()).collect();
    // A rename within one directory.
    ids.dedup();
    ids
}
