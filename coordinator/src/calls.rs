//! Calls: taken from a session's stream, run on the pool, answered exactly once. A call whose task dies is answered
//! with EIO; one whose session is over is not answered at all.

use crate::coordinator::Coordinator;
use crate::hidden::{Applied, CallKey, MapError, is_device_error};
use crate::lending::metadata_leases::{self, Change, Note};
use crate::operations::once::applied_before;
use crate::operations::rules::{Rules, creates_file, reclaims, rules};
use crate::operations::uncommitted::overwritten;
use crate::options::SessionRef;
use crate::replies::moved;
use crate::session::session_key;
use crate::state::{CallRef, Core, Waits};
use csv_layout::table::Input;
use csv_proto::{
    ClientMessage, Cred, LogPosition, Malformed, Pong, Reply, ServerMessage, call, client_message, reply,
    server_message,
};
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A call under way.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) at: CallRef,
    pub(crate) cred: Cred,
    pub(crate) resent: bool,
    pub(crate) key: CallKey,
    /// What an earlier attempt has changed. The operation must not change it again, and only builds its reply.
    pub(crate) applied: Option<Applied>,
    /// Everything that it has changed is durable already.
    pub(crate) is_committed: AtomicBool,
    /// What it has changed is queued in the intent log, and needs no commit of the journal.
    pub(crate) is_logged: AtomicBool,
    /// Its entries in [`Coordinator::uncommitted`].
    overwrites: Mutex<Vec<FileId>>,
    coordinator: Weak<Coordinator>,
    answered: bool,
}

impl Call {
    /// Until this call ends, a reply that shows one of `objects` to another node waits for a commit.
    pub(crate) fn will_overwrite(&self, coordinator: &Coordinator, objects: &[FileId]) {
        coordinator.uncommitted.begin(self.at.node, objects);
        self.overwrites.lock().extend(objects);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // After a failed flush the change never becomes durable.
        if !self.overwrites.get_mut().is_empty()
            && let Some(coordinator) = self.coordinator.upgrade()
            && !coordinator.fs.has_lost_data()
        {
            coordinator.uncommitted.end(self.at.node, self.overwrites.get_mut());
        }
        if !self.answered
            && let Some(coordinator) = self.coordinator.upgrade()
        {
            let reason = "the coordinator gave the call up (internal error or stop)".to_owned();
            let reply = Reply { id: self.at.id, errno: Errno::IO.raw_os_error(), reason, ..Reply::default() };
            let core = &mut *coordinator.core.lock();
            // At the end of the coordinator the call is neither done nor undone: its node asks the next one.
            if !core.stopping && !core.stopped {
                coordinator.reply(core, self.at, reply);
            }
        }
    }
}

/// What a call comes to.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    pub(crate) errno: i32,
    pub(crate) reason: String,
    pub(crate) body: Option<reply::Body>,
    /// Attributes of the directory whose names the call changed.
    pub(crate) dir: Option<csv_proto::Attr>,
    /// What the node may cache of it, if all of this still stands when the reply leaves.
    pub(crate) leases: Vec<Note>,
    /// The call's change is lost unless the intent log is kept up to here.
    pub(crate) logged: Option<LogPosition>,
    /// A call of this node was made durable.
    pub(crate) is_durable: bool,
}

/// An answer, or the word that the reply has left already.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one at a time, on its way from the operation to the reply")]
pub(crate) enum Done {
    Answer(Answer),
    Sent,
}

impl From<Answer> for Done {
    fn from(answer: Answer) -> Done {
        Done::Answer(answer)
    }
}

impl From<reply::Body> for Done {
    fn from(body: reply::Body) -> Done {
        Done::Answer(Answer { body: Some(body), ..Answer::default() })
    }
}

impl Done {
    /// Done, and nothing to tell.
    pub(crate) fn nothing() -> Done {
        Done::Answer(Answer::default())
    }
}

/// Why a call failed.
#[derive(Debug)]
pub(crate) struct Fail {
    pub(crate) errno: Errno,
    pub(crate) reason: String,
}

impl Fail {
    pub(crate) fn new(errno: Errno, reason: &str) -> Fail {
        Fail { errno, reason: reason.to_owned() }
    }
}

impl From<Errno> for Fail {
    fn from(errno: Errno) -> Fail {
        Fail { errno, reason: String::new() }
    }
}

impl From<Malformed> for Fail {
    fn from(malformed: Malformed) -> Fail {
        Fail { errno: Errno::INVAL, reason: malformed.to_string() }
    }
}

impl From<MapError> for Fail {
    fn from(error: MapError) -> Fail {
        match error {
            MapError::Errno(errno) => errno.into(),
            MapError::NotLendable(reason) => Fail::new(Errno::OPNOTSUPP, reason),
        }
    }
}

impl Coordinator {
    /// A message of a session. Never blocks: calls go to the pool; what must keep its order (returns, commits,
    /// acknowledgements) is taken at once.
    pub fn message(&self, from: &SessionRef, message: ClientMessage) {
        let core = &mut *self.core.lock();
        let Some(session) = core.session(from.node, from.session) else { return };
        if session.connection != from.connection {
            return;
        }
        let doomed = session.doomed;
        if message.epoch != self.options.epoch.0 {
            if let Some(client_message::Body::Call(call)) = message.body {
                let reason = format!("epoch {} is not {}", message.epoch, self.options.epoch);
                let reply =
                    Reply { id: call.id, errno: Errno::STALE.raw_os_error(), reason, ..Reply::default() };
                core.send(from.node, server_message::Body::Reply(reply));
            }
            return;
        }
        if !doomed {
            session.heard = Instant::now();
        }
        let node = from.node;
        match message.body {
            Some(client_message::Body::Call(call)) if !doomed => self.take_call(core, from, call),
            Some(client_message::Body::LayoutReturn(message)) => self.returned(core, node, message),
            Some(client_message::Body::CommitAnswer(answer)) => {
                if let Ok(file) = csv_proto::file_id(answer.file) {
                    self.note_commit(core, node, file, answer.size, answer.seen_seq, answer.mtime);
                    self.push_answered(core, node, answer.query_id);
                }
            }
            Some(client_message::Body::InvalidateAck(ack)) => self.push_answered(core, node, ack.id),
            Some(client_message::Body::Status(status)) if !doomed => {
                if !status.state_json.is_empty() {
                    session.state_json = status.state_json;
                }
                core.send(node, server_message::Body::Pong(Pong { ping: status.ping }));
            }
            Some(client_message::Body::Cancel(cancel)) => self.cancel(core, from, cancel.call_id),
            Some(client_message::Body::ReclaimDone(_)) => self.reclaim_done(core, node),
            Some(
                client_message::Body::Call(_)
                | client_message::Body::Status(_)
                | client_message::Body::Hello(_),
            )
            | None => {}
        }
    }

    fn take_call(&self, core: &mut Core, from: &SessionRef, call: csv_proto::Call) {
        if core.stopping || core.stopped {
            return;
        }
        let (epoch, moving) = (core.epoch.0, core.moving);
        let max = self.options.limits.calls_per_session_max;
        let Some(session) = core.session(from.node, from.session) else { return };
        if session.running.contains_key(&call.id) {
            return;
        }
        let waits_for_lock = matches!(&call.op, Some(call::Op::Setlk(set)) if set.wait);
        let answer = if let Some(reply) = session.replies.get(call.id) {
            Some(reply.clone())
        } else if moving {
            Some(moved(call.id))
        } else if session.calls() >= max && !waits_for_lock {
            let reason = format!("more than {max} concurrent calls");
            Some(Reply { id: call.id, errno: Errno::AGAIN.raw_os_error(), reason, ..Reply::default() })
        } else {
            None
        };
        if let Some(reply) = answer {
            if let Some(outbox) = &session.outbox {
                outbox.send(ServerMessage { epoch, body: Some(server_message::Body::Reply(reply)) });
            }
            return;
        }
        session.running.insert(call.id, Waits::Nothing);
        if waits_for_lock {
            session.lock_waits.insert(call.id);
        }
        let key = CallKey { node: from.node.0, session: session_key(&session.bytes), id: call.id };
        let at = CallRef { node: from.node, session: from.session, id: call.id };
        if call.op.as_ref().is_some_and(|op| !self.in_order(core, at, op)) {
            return;
        }
        let started = Call {
            at,
            cred: call.cred.unwrap_or_default(),
            resent: call.resent,
            key,
            applied: None,
            is_committed: AtomicBool::new(false),
            is_logged: AtomicBool::new(false),
            overwrites: Mutex::default(),
            coordinator: self.me.clone(),
            answered: false,
        };
        if let Some(co) = self.me.upgrade() {
            self.pool.spawn_call(async move { co.run(started, call.op).await });
        }
    }

    /// Does what of a call has to keep its place among the messages of its session. False when that was all of it.
    fn in_order(&self, core: &mut Core, at: CallRef, op: &call::Op) -> bool {
        if let call::Op::LayoutCommit(commit) = op
            && let Ok(file) = csv_proto::file_id(commit.file)
        {
            // In order with returns; the call only writes it down.
            self.note_commit(core, at.node, file, commit.size, commit.seen_seq, commit.mtime);
        }
        if let call::Op::SmbRight(right) = op {
            // Before the layouts that come back behind it are lent to others.
            Coordinator::renew_smb_right(core, at.node, right.number);
        }
        if reclaims(op) {
            self.reclaims(core, at.node);
        }
        if let call::Op::Close(close) = op {
            // It needs no thread, and an unlink behind it makes no orphan.
            self.deregister(core, at, close.handle);
            self.reply_soon(core, at);
            return false;
        }
        if let call::Op::Setlk(set) = op { self.lock_in_order(core, at, set) } else { true }
    }

    async fn run(&self, mut call: Call, op: Option<call::Op>) {
        let Some(op) = op else {
            let text = "unknown operation; install the same release on all nodes";
            return self.answer(call, Err(Fail::new(Errno::NOSYS, text)), false);
        };
        let (Rules { when, kept, changes, reads }, reclaims) = (rules(&op), reclaims(&op));
        call.applied = match applied_before(self, &call, &op) {
            Ok(applied) => applied,
            Err(fail) => return self.answer(call, Err(fail), kept),
        };
        call.will_overwrite(self, &overwritten(&op, &changes, call.at.node == self.options.own_node));
        let creates_file = creates_file(&op);
        let result = self.perform(&call, op, when).await;
        if reclaims {
            self.reclaims(&mut self.core.lock(), call.at.node);
        }
        // A call may have done a part of its work before it failed, as on a volume that fills up. One that is interrupted has not begun.
        if result.as_ref().is_err_and(|fail| fail.errno != Errno::INTR) {
            let files: Vec<Change> = changes.files().map(Change::attr_untold).collect();
            self.changed(call.at.node, &files).await;
        }
        let result = match result {
            Ok(Done::Answer(answer)) => match self.uncommitted.shown_by(call.at.node, reads, &answer) {
                Some(shown) => {
                    return self.when_durable(&shown, answer.into(), move |co, result| {
                        co.answer(call, result, kept)
                    });
                }
                None => Ok(answer.into()),
            },
            other => other,
        };
        match result {
            Ok(Done::Answer(answer)) if call.is_logged.load(Ordering::Relaxed) => {
                let written = self.fs.write_intents().map_err(Fail::from);
                self.answer(call, written.map(|at| Answer { logged: Some(at), ..answer }.into()), kept);
            }
            Ok(done)
                if call.at.node != self.options.own_node && !call.is_committed.load(Ordering::Relaxed) =>
            {
                self.when_durable(&changes, done, move |co, result| co.answer(call, result, kept));
            }
            Ok(Done::Answer(answer))
                if call.at.node == self.options.own_node
                    && (creates_file || self.changes_guest_disk(&changes)) =>
            {
                let done = Answer { is_durable: true, ..answer }.into();
                self.when_durable(&changes, done, move |co, result| co.answer(call, result, kept));
            }
            result => self.answer(call, result, kept),
        }
    }

    /// Sends the reply; with `keep` it goes into the reply cache too.
    fn answer(&self, mut call: Call, result: Result<Done, Fail>, keep: bool) {
        let answer = match result {
            Ok(Done::Sent) => {
                call.answered = true;
                return;
            }
            Ok(Done::Answer(answer)) => answer,
            Err(fail)
                // ENOMEM is what ext4 says of a block that it cannot get from the disk.
                if (is_device_error(fail.errno) || matches!(fail.errno, Errno::ROFS | Errno::NOMEM))
                    && !(self.options.confirm)() =>
            {
                call.answered = true;
                return self.end("this node no longer serves the volume");
            }
            Err(fail) if is_device_error(fail.errno) => {
                Answer { errno: Errno::IO.raw_os_error(), reason: fail.reason, ..Answer::default() }
            }
            Err(fail) => {
                Answer { errno: fail.errno.raw_os_error(), reason: fail.reason, ..Answer::default() }
            }
        };
        let core = &mut *self.core.lock();
        call.answered = true;
        if core.stopped {
            return;
        }
        let lease = metadata_leases::confirmed(core, &answer.leases);
        let Answer { errno, reason, body, dir: dir_attr, logged, is_durable, .. } = answer;
        let reply = Reply { id: call.at.id, errno, reason, lease, dir_attr, logged, is_durable, body };
        if keep && let Some(session) = core.session(call.at.node, call.at.session) {
            session.replies.put(reply.clone());
        }
        self.reply(core, call.at, reply);
    }

    fn cancel(&self, core: &mut Core, from: &SessionRef, id: u64) {
        let Some(waits) =
            core.session(from.node, from.session).and_then(|session| session.running.get_mut(&id))
        else {
            return;
        };
        match *waits {
            // It has not come to its wait yet.
            Waits::Nothing => *waits = Waits::Cancelled,
            Waits::Cancelled => {}
            Waits::Lock(request) => self.cancel_lock(core, request),
            Waits::Get(request) => {
                *waits = Waits::Cancelled;
                self.step(core, Input::CancelGet { request });
            }
        }
    }
}
