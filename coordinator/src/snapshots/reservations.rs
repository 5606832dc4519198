//! Keeps all nodes from changing the files that a restore is going to replace (decision 077).
//!
//! A reservation is stored on the volume, so it holds across failovers. Nothing releases it: it lapses with its task's claim, which
//! the coordinator queries before it refuses an operation. So no crash can leave one behind, or end it before the task.

use super::reserved::{Reserved, Store};
use super::{Catalog, Error, Result, Snapshots, drivers};
use crate::backing::{BackingFs, id_in};
use crate::request::Call;
use csv_proto::call::Op;
use csv_types::snapshot::{Refusal, RefusalKind};
use csv_types::task::{Query, owner_of};
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The close of a process that has just exited may still be on its way.
pub(super) const CLOSE_LIMIT: Duration = Duration::from_secs(2);
pub(super) const POLL: Duration = Duration::from_millis(20);
/// For the operations that were admitted before a reservation. One may be waiting for the lease of a failed node.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);
const QUERY_LIMIT: Duration = Duration::from_secs(5);
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// How often the files are listed again because some were created before they were reserved.
const TRIES_MAX: usize = 16;

/// Held by an operation from its admission to its end.
#[derive(Debug, Default, Clone)]
pub(crate) struct Admission(Arc<()>);

#[derive(Default)]
struct Table {
    by_task: HashMap<Uuid, Reserved>,
    /// Replaced with each reservation, which then waits for the holders of all earlier ones.
    admission: Admission,
    earlier: Vec<std::sync::Weak<()>>,
}

pub(super) struct State {
    table: Mutex<Table>,
    /// One query at a time, so that applications that keep trying cannot take all threads while csvd is away.
    querying: tokio::sync::Mutex<()>,
}

impl State {
    pub(super) fn load(fs: &BackingFs, snapshots: Option<FileId>) -> Result<State, Errno> {
        let by_task = Store(fs).load(snapshots)?;
        Ok(State {
            table: Mutex::new(Table { by_task, ..Table::default() }),
            querying: tokio::sync::Mutex::default(),
        })
    }
}

/// The file and the names that an operation changes. Writes are not listed, because they need an open file.
struct Touched<'a> {
    file: Option<FileId>,
    names: [Option<(FileId, &'a [u8])>; 2],
}

impl<'a> Touched<'a> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others change nothing, or need an open file")]
    fn by(op: &'a Op) -> Option<Touched<'a>> {
        let name = |dir, name: &'a [u8]| Some((id_in(dir).ok()?, name));
        let (file, names) = match op {
            Op::Open(op) if op.flags.cast_signed() & (libc::O_ACCMODE | libc::O_TRUNC) != 0 => {
                (op.file, [None; 2])
            }
            Op::Setattr(op) => (op.file, [None; 2]),
            Op::Setxattr(op) => (op.file, [None; 2]),
            Op::Removexattr(op) => (op.file, [None; 2]),
            Op::Create(op) => (None, [name(op.parent, &op.name), None]),
            Op::Mknod(op) => (None, [name(op.parent, &op.name), None]),
            Op::Mkdir(op) => (None, [name(op.parent, &op.name), None]),
            Op::Symlink(op) => (None, [name(op.parent, &op.name), None]),
            Op::Unlink(op) => (None, [name(op.parent, &op.name), None]),
            Op::Rmdir(op) => (None, [name(op.parent, &op.name), None]),
            Op::Link(op) => (op.file, [name(op.new_parent, &op.new_name), None]),
            Op::Rename(op) => (None, [name(op.parent, &op.name), name(op.new_parent, &op.new_name)]),
            _ => return None,
        };
        Some(Touched { file: id_in(file).ok(), names })
    }

    fn is_in(&self, reserved: &Reserved) -> bool {
        self.file.is_some_and(|file| reserved.has_file(file))
            || self.names.iter().flatten().any(|(dir, name)| reserved.has_name(*dir, name))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Reservations<'a>(pub(crate) &'a Snapshots);

impl<'a> Reservations<'a> {
    fn table(self) -> parking_lot::MutexGuard<'a, Table> {
        self.0.reservations.table.lock()
    }

    /// Fails with EBUSY if the operation would change a reserved file, and with ECANCELED if it comes from a replaced driver.
    pub(crate) async fn admit(self, call: &Call, op: &Op) -> Result<Option<Admission>, Errno> {
        let Some(mut touched) = Touched::by(op).filter(|_| call.applied.is_none()) else { return Ok(None) };
        let own = touched.names[0].and_then(|(_, name)| owner_of(name));
        let own = own.filter(|_| !matches!(op, Op::Unlink(_) | Op::Rmdir(_)));
        own.map_or(Ok(()), |task| drivers::check(self.0, call, (task, None), drivers::PATIENT))
            .map_err(|_| Errno::CANCELED)?;
        if let (Op::Create(_) | Op::Rename(_), Some((dir, name))) = (op, touched.names[0])
            && !self.table().by_task.is_empty()
        {
            // It may be another name of a reserved file.
            touched.file = self.0.fs.names().lookup(dir, name).and_then(|attr| id_in(attr.file)).ok();
        }
        loop {
            let holder = {
                let table = self.table();
                let mut holders = table.by_task.iter().filter(|(_, reserved)| touched.is_in(reserved));
                let Some((holder, _)) = holders.find(|(task, _)| Some(**task) != own) else {
                    break;
                };
                *holder
            };
            if !self.drop_if_lapsed(holder).await {
                return Err(Errno::BUSY);
            }
        }
        if let (Op::Rename(_), Some(task)) = (op, own)
            && self.table().by_task.get(&task).is_some_and(|reserved| touched.is_in(reserved))
        {
            self.begin_replacing(task, touched.file).map_err(|_| Errno::BUSY)?;
        }
        // A reservation that was made since the loop must see this operation, or be seen by it.
        let table = self.table();
        let is_barred =
            table.by_task.iter().any(|(task, reserved)| Some(*task) != own && touched.is_in(reserved));
        if is_barred { Err(Errno::BUSY) } else { Ok(Some(table.admission.clone())) }
    }

    /// Returns true if the task has no reservation any more.
    async fn drop_if_lapsed(self, task: Uuid) -> bool {
        let Some(_turn) = self.0.state.pool.timeout(QUERY_LIMIT, self.0.reservations.querying.lock()).await
        else {
            return false;
        };
        self.drop_if_lapsed_within(task, QUERY_LIMIT)
    }

    fn drop_if_lapsed_within(self, task: Uuid, limit: Duration) -> bool {
        if self.has(task) && (self.0.state.options.tasks)(task, Query::IsReplacing, limit) == Some(false) {
            self.remove(task);
        }
        !self.has(task)
    }

    fn remove(self, task: Uuid) {
        self.table().by_task.remove(&task);
        // The next coordinator finds that it has lapsed.
        let _removed_later = Store(&self.0.fs).remove(task);
    }

    /// True if a restore has reserved the file, or a name in the directory.
    pub(crate) fn covers(self, file: FileId) -> bool {
        self.table().by_task.values().any(|reserved| reserved.has_file(file) || reserved.has_names_in(file))
    }

    pub(crate) fn has(self, task: Uuid) -> bool {
        self.table().by_task.contains_key(&task)
    }

    /// Removes lapsed reservations, so that none of them makes an application depend on csvd. Returns when to do that again.
    pub(crate) fn sweep(self) -> Duration {
        let tasks = Vec::from_iter(self.table().by_task.keys().copied());
        tasks.into_iter().for_each(|task| _ = self.drop_if_lapsed_within(task, SWEEP_EVERY));
        SWEEP_EVERY
    }

    pub(super) fn list(self, targets: &[Vec<u8>]) -> Result<Reserved> {
        Reserved::list(&self.0.fs, targets.to_vec(), Catalog(self.0).directory())
    }

    /// Reserves these paths and everything below them. A repetition keeps the first state of the files.
    pub(super) async fn reserve(self, task: Uuid, targets: &[Vec<u8>]) -> Result<()> {
        if self.table().by_task.get(&task).is_some_and(|reserved| reserved.is_stored_for(targets)) {
            return Ok(());
        }
        self.establish(task, targets).await.inspect_err(|_| self.remove(task))
    }

    async fn establish(self, task: Uuid, targets: &[Vec<u8>]) -> Result<()> {
        let mut reserved = self.list(targets)?;
        // A refusal must not disturb the application that has the files open.
        self.await_closes(&reserved).await?;
        for _ in 0..TRIES_MAX {
            self.install(task, reserved.clone()).await?;
            let before = std::mem::replace(&mut reserved, self.list(targets)?);
            if reserved != before {
                continue;
            }
            self.await_closes(&reserved).await?;
            for (file, _) in reserved.regular_files() {
                if self.0.state.lock().layouts.table.is_busy(file) {
                    drop(self.0.guards.recall(file, ByteRange::ALL, None, false).await?);
                }
                self.0.sizes.freshen(file, None).await?;
            }
            reserved.seal(&self.0.fs)?;
            Store(&self.0.fs).save(task, &reserved)?;
            self.table().by_task.insert(task, reserved);
            return Ok(());
        }
        Err(RefusalKind::Interrupted
            .because("the files kept changing; stop the programs that use them")
            .into())
    }

    /// Returns when no operation that was admitted without this reservation is running.
    async fn install(self, task: Uuid, reserved: Reserved) -> Result<()> {
        let earlier = {
            let table = &mut *self.table();
            table.by_task.insert(task, reserved);
            let last = Arc::downgrade(&std::mem::take(&mut table.admission).0);
            table.earlier.push(last);
            table.earlier.retain(|admission| admission.strong_count() > 0);
            table.earlier.clone()
        };
        let late = || {
            RefusalKind::Interrupted
                .because("other operations on the volume did not finish in time; try again")
        };
        self.until(DRAIN_LIMIT, || earlier.iter().any(|admission| admission.strong_count() > 0).then(late))
            .await
    }

    pub(super) async fn await_closes(self, reserved: &Reserved) -> Result<()> {
        // A snapshot or clone holds its source open only from the end of its pause, during which it has the file's lock.
        for (file, _) in reserved.regular_files() {
            drop(self.0.state.locks.shared(file).await);
            // The nodes then register what they have opened under their leases.
            self.0.holders.take_attr_leases(file, crate::state::NOBODY).await;
        }
        self.until(CLOSE_LIMIT, || self.first_open(reserved)).await
    }

    async fn until(self, limit: Duration, obstacle: impl Fn() -> Option<Refusal>) -> Result<()> {
        let deadline = Instant::now() + limit;
        while let Some(refusal) = obstacle() {
            if Instant::now() >= deadline {
                return Err(refusal.into());
            }
            self.0.state.pool.sleep_until(Instant::now() + POLL).await;
        }
        Ok(())
    }

    /// A program that has a replaced file open would continue to write to a file without a name.
    pub(super) fn first_open(self, reserved: &Reserved) -> Option<Refusal> {
        let core = self.0.state.lock();
        let opens = |file| core.opens.file(file).count;
        let (file, path) = reserved.regular_files().find(|(file, _)| opens(*file) > 0)?;
        // Each unfinished copy holds its source open.
        let text = if opens(file) > self.0.copies.of(file).len() {
            format!("{path:?} is open; stop the VM or program that uses it, and try again")
        } else {
            format!("a snapshot or clone of {path:?} is in progress; try again when it has finished")
        };
        Some(RefusalKind::Conflict.because(text))
    }

    /// The reserved paths that exist, and those that do not.
    pub(super) fn targets(self, task: Uuid) -> [Vec<Vec<u8>>; 2] {
        self.table().by_task.get(&task).map(Reserved::by_existence).unwrap_or_default()
    }

    /// Precedes each replacement, and reserves the files that it puts in place. The first one fails if a file has changed,
    /// as by a repair.
    pub(super) fn begin_replacing(
        self,
        task: Uuid,
        new: impl IntoIterator<Item = FileId>,
    ) -> Result<(), Error> {
        let sealed = self.table().by_task.get(&task).filter(|reserved| reserved.is_sealed()).cloned();
        if let Some(mut reserved) = sealed {
            if !reserved.unseal(&self.0.fs, Catalog(self.0).directory())? {
                let text = "the files have changed since the restore has checked them; repeat the restore";
                return Err(RefusalKind::Conflict.because(text).into());
            }
            Store(&self.0.fs).save(task, &reserved)?;
            self.table().by_task.insert(task, reserved);
        }
        if let Some(reserved) = self.table().by_task.get_mut(&task) {
            reserved.add_files(new);
        }
        Ok(())
    }
}
