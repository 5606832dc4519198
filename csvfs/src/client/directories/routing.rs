//! Answers the calls that are about delegated directories and files.

use super::logger::UNLOGGED_LIMIT;
use super::plan::{self, Obstacle};
use super::tree::{Object, Tree};
use super::{Directories, State};
use crate::client::cache::meta::InDir;
use crate::client::channel::unanswered::{LocalChange, SENT_AGAIN};
use crate::client::channel::{Caller, Route, Router};
use crate::client::inode::page_cache::is_buffered_reader;
use crate::client::open::leased_opens::OF_REQUEST;
use crate::clock::proto_now;
use csv_proto::change::Kind;
use csv_proto::{self as proto, Change, Reply, call::Op, file_id, reply::Body};
use csv_types::FileId;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// After waiting this long for a grant, spares or room in the backlog, an operation goes to the coordinator.
const WAIT_LIMIT: Duration = Duration::from_secs(1);
/// The log is closed after this many names and spares, which is well below the coordinator's limit.
const ENTERED_MAX: usize = 49_152;

/// What is to be done with a change.
#[expect(clippy::large_enum_variant, reason = "it is returned and taken apart at once")]
enum Step {
    Make(FileId, Kind, proto::Time),
    Request(FileId),
    Restock(super::tree::StockKey),
    Log,
    Wait,
    Forward,
}

impl Router for Directories {
    fn route(&self, caller: Caller, op: &mut Op, may_block: bool) -> Option<Route> {
        if let Some(change) = self.chan.unanswered.local_change(caller.request).filter(|_| is_change(op)) {
            return may_block.then(|| self.repeat(change, op));
        }
        let mut state = self.state.lock();
        if let Some(reply) = state.tree().and_then(|tree| self.answer(tree, caller, op)) {
            return Some(Route::Answered(Ok(reply)));
        }
        let (began, mut requested) = (Instant::now(), None);
        while is_change(op) && began.elapsed() < WAIT_LIMIT {
            match self.step(&mut state, caller, op, requested) {
                Step::Forward => break,
                Step::Make(file, kind, at) if may_block || !is_logged_first(op) => {
                    match self.make(
                        &mut state,
                        caller,
                        op,
                        Change { number: 0, at: Some(at), file: Some(file.into()), kind: Some(kind) },
                    ) {
                        Some(outcome) => return Some(Route::Answered(outcome)),
                        None => break,
                    }
                }
                _ if !may_block => return None,
                Step::Request(dir) => {
                    requested = Some(dir);
                    self.request_directory(&mut state, dir);
                }
                Step::Restock(key) => {
                    self.restock(&mut state, key);
                    let is_awaited = |state: &mut State| {
                        state
                            .tree()
                            .and_then(|tree| tree.stock(key))
                            .is_some_and(|stock| stock.spares.is_empty() && !stock.is_refused)
                    };
                    self.progress.wait_while_until(&mut state, is_awaited, began + WAIT_LIMIT);
                }
                Step::Log => {
                    let (id, last) =
                        state.log.as_ref().map(|log| (log.id, log.backlog.last())).unwrap_or_default();
                    if let Err(errno) = self.secure(&mut state, caller, id, last) {
                        return Some(Route::Answered(Err(errno)));
                    }
                }
                Step::Make(..) | Step::Wait => _ = self.progress.wait_until(&mut state, began + WAIT_LIMIT),
            }
        }
        Some(Route::Send(self.forward(&mut state, op)))
    }
}

fn is_change(op: &Op) -> bool {
    is_logged_first(op) || matches!(op, Op::Unlink(_) | Op::Rmdir(_) | Op::Setattr(_) | Op::Setxattr(_))
}

/// The death of this node may undo only its last unlinks and changes of attributes.
fn is_logged_first(op: &Op) -> bool {
    matches!(op, Op::Create(_) | Op::Mkdir(_) | Op::Link(_) | Op::Rename(_) | Op::Write(_))
}

fn leased(body: Option<Body>) -> Reply {
    Reply { lease: true, is_durable: true, body, ..Reply::default() }
}

fn refusal(errno: Errno) -> Reply {
    Reply { errno: errno.raw_os_error(), ..leased(None) }
}

impl Directories {
    /// A call that was given up may still change anything.
    fn is_certain(&self) -> bool {
        self.lease.is_session_live() && !self.chan.has_cancelled()
    }

    /// Answers an operation that changes nothing on the volume.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the coordinator answers all the others")]
    fn answer(&self, tree: &mut Tree, caller: Caller, op: &Op) -> Option<Reply> {
        let attr = |file: FileId, object: &Object| {
            let is_gathering = object.writer != 0
                && self.inodes.by_file(file).is_some_and(|inode| inode.has_gathered.load(Ordering::Acquire));
            (!is_gathering).then(|| leased(Some(Body::Attr(object.attr))))
        };
        let held =
            |file: Option<proto::FileId>| file_id(file).ok().and_then(|file| Some((file, tree.get(file)?)));
        match op {
            Op::Close(close) => {
                let object = tree.get_mut(file_id(close.file).ok()?)?;
                object.handles.swap_remove(object.handles.iter().position(|handle| *handle == close.handle)?);
                object.writer = if object.writer == close.handle { 0 } else { object.writer };
                Some(Reply::default())
            }
            Op::Open(open) => {
                // Such a handle is the same if its request is resent to the next csvfs.
                let is_reader = open.handle & OF_REQUEST != 0
                    && is_buffered_reader(open.flags)
                    && open.flags.cast_signed() & libc::O_TRUNC == 0;
                let is_plain = open.is_registration()
                    || is_reader && !open.guest_disk && caller.request & SENT_AGAIN == 0 && self.is_certain();
                let object = tree.get_mut(file_id(open.file).ok()?).filter(|_| is_plain)?;
                object.handles.retain(|handle| *handle != open.handle);
                object.handles.push(open.handle);
                Some(Reply::default())
            }
            _ if !self.is_certain() => None,
            Op::Getattr(get) => held(get.file).and_then(|(file, object)| attr(file, object)),
            Op::Lookup(lookup) if !matches!(&lookup.name[..], b"." | b"..") => {
                let dir = file_id(lookup.parent).ok()?;
                let file = match tree.directory(dir).map(|directory| directory.entries.get(&lookup.name)) {
                    Some(None) => return Some(refusal(Errno::NOENT)),
                    Some(Some(file)) => (*file)?,
                    None => self.meta.leased_name(InDir { dir, name: &lookup.name })?,
                };
                attr(file, tree.get(file)?)
            }
            Op::Getxattr(get) => {
                held(get.file)?.1.attr.lacks_xattr(&get.name).then(|| refusal(Errno::NODATA))
            }
            Op::Listxattr(list) => (held(list.file)?.1.attr.xattr_bits == Some(0))
                .then(|| leased(Some(Body::Data(proto::Data::default())))),
            // Linux removes an ACL that does not exist without an error.
            Op::Removexattr(remove) if remove.name.starts_with(b"system.") => {
                held(remove.file)?.1.attr.lacks_xattr(&remove.name).then(|| leased(None))
            }
            _ => None,
        }
    }

    /// The directory whose grant may bring an object along.
    fn granted_with(&self, file: FileId) -> Option<FileId> {
        let inode = self.inodes.by_file(file)?;
        let is_dir = inode.last_shown.lock().is_some();
        if is_dir {
            Some(file)
        } else {
            self.inodes.get(inode.found_in.load(Ordering::Relaxed)).map(|dir| dir.file)
        }
    }

    /// `requested` is the directory that this operation has asked for.
    fn step(&self, state: &mut State, caller: Caller, op: &Op, requested: Option<FileId>) -> Step {
        // A fence would end the delegations without this node's knowledge.
        let is_allowed = !state.is_stopped
            && !caller.bound
            && caller.request & SENT_AGAIN == 0
            && self.is_certain()
            && self.modes.is_direct()
            && self.lease.is_safe_from_fence(UNLOGGED_LIMIT)
            && !self.chan.is_outdated(caller);
        if !is_allowed {
            return Step::Forward;
        }
        if state.tree().is_some_and(|tree| tree.entered >= ENTERED_MAX) {
            self.begin_close(state);
        }
        let (now, empty) = (proto_now(), Tree::default());
        let (dir, log) =
            match (plan::change(state.tree().map_or(&empty, |tree| tree), caller, op, now), &state.log) {
                (Ok(_), Some(log)) if log.backlog.is_full() => return Step::Wait,
                (Ok(_), Some(log))
                    if log.backlog.unsafe_since().is_some_and(|since| since.elapsed() > UNLOGGED_LIMIT) =>
                {
                    return Step::Log;
                }
                (Ok((file, kind)), _) => return Step::Make(file, kind, now),
                (Err(Obstacle::Spares(key)), _) => return Step::Restock(key),
                (Err(Obstacle::Directory(dir)), log) => (Some(dir), log),
                (Err(Obstacle::Object(file)), log) => (self.granted_with(file), log),
                (Err(Obstacle::Other), log) => (None, log),
            };
        match dir {
            Some(dir)
                if log.as_ref().is_some_and(|log| log.tree.is_some() && log.requested.contains(&dir)) =>
            {
                Step::Wait
            }
            Some(dir) if requested != Some(dir) && self.wants(state, dir) => Step::Request(dir),
            Some(_) | None => Step::Forward,
        }
    }

    /// `None` if nothing was changed, and the operation must go to the coordinator.
    fn make(
        &self,
        state: &mut MutexGuard<'_, State>,
        caller: Caller,
        op: &Op,
        change: Change,
    ) -> Option<Result<Reply, Errno>> {
        let State { log, busy, demand, .. } = &mut **state;
        let log = log.as_mut().filter(|_| change.objects().all(|file| !busy.contains_key(&file)))?;
        let (id, number, file) = (log.id, log.backlog.last() + 1, file_id(change.file).ok()?);
        let (change, handle) =
            (Change { number, ..change }, if let Op::Create(create) = op { create.handle } else { 0 });
        // A write is repeated at the same offset.
        if !matches!(op, Op::Write(_)) {
            self.chan.unanswered.note_change(caller.request, LocalChange { number, file, handle });
        }
        if let Err(error) = log.mirror.append(&change) {
            tracing::warn!(%error, "cannot write to the run directory, so changes of small files are slow");
            self.chan.unanswered.forget_changes_after(number - 1);
            demand.pause(Instant::now());
            self.begin_close(state);
            return None;
        }
        let tree = log.tree.as_mut()?;
        tree.apply(&change);
        let reply = reply_to(tree, op, &change, file);
        let (victim, stock) = (
            change.victim(),
            if let Some(Kind::Created(created)) = &change.kind {
                Some((created.class, matches!(op, Op::Mkdir(_))))
            } else {
                None
            },
        );
        if log.backlog.unsafe_since().is_none() && !is_logged_first(op) {
            self.to_log.notify_one();
        }
        if log.backlog.push(change, Instant::now()) {
            self.to_send.notify_one();
        }
        // The coordinator would have recalled these leases.
        victim.into_iter().for_each(|victim| self.meta.invalidate(victim, matches!(op, Op::Rmdir(_))));
        if matches!(op, Op::Rename(_) | Op::Unlink(_)) {
            self.meta.changed(file);
        }
        stock.into_iter().for_each(|key| self.restock(state, key));
        let secured = if is_logged_first(op) { self.secure(state, caller, id, number) } else { Ok(()) };
        if secured.is_err() && handle != 0 {
            let close = Op::Close(proto::Close { handle, file: Some(file.into()) });
            MutexGuard::unlocked(state, || self.chan.start_waiting(Caller::default(), close, Box::new(drop)));
        }
        Some(secured.map(|()| reply))
    }
}

/// The reply to an operation whose change is in the tree. Enters the handle and the write delegation that it brings.
fn reply_to(tree: &mut Tree, op: &Op, change: &Change, file: FileId) -> Reply {
    let attr = |dir: Option<proto::FileId>| Some(tree.get(file_id(dir).ok()?)?.attr);
    let (dir_attr, new_dir_attr) = match &change.kind {
        Some(Kind::Created(created)) => (attr(created.dir), None),
        Some(Kind::Linked(linked)) => (attr(linked.dir), None),
        Some(Kind::Removed(removed)) => (attr(removed.dir), None),
        Some(Kind::Moved(moved)) => (attr(moved.dir), attr(moved.new_dir)),
        Some(Kind::Modified(_)) | None => (None, None),
    };
    let mut reply = Reply { dir_attr, new_dir_attr, ..leased(None) };
    let Some(object) = tree.get_mut(file) else { return reply };
    let mut writer = 0;
    reply.body = Some(Body::Attr(object.attr));
    if let Op::Create(create) = op {
        object.handles.push(create.handle);
        writer = if create.delegate { create.handle } else { 0 };
    } else if let Op::Write(write) = op {
        reply.body =
            Some(Body::Count(proto::Count { value: write.data.len() as u64, attr: Some(object.attr) }));
        writer = write.delegate_to;
    }
    reply.is_delegated = writer != 0 && object.handles == [writer];
    object.writer = if reply.is_delegated { writer } else { object.writer };
    reply
}
