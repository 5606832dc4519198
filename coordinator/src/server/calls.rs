//! Takes the messages of a session, runs its calls on the pool, and answers each exactly once.

use super::Coordinator;
use crate::backing::{CallKey, is_device_error};
use crate::operations::Locking;
use crate::options::SessionRef;
use crate::request::rules::{Changes, Rules, is_always_committed, only_reads, reclaims, rules};
use crate::request::{Answer, Call, Done, Fail, overwritten};
use crate::state::{CallRef, Change, Core, Waits, moved, session_key};
use csv_proto::{ClientMessage, Pong, Reply, call, client_message, server_message};
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

const NOT_SERVING: &str = "this node no longer serves the volume";

impl Coordinator {
    /// A message of a session. Never blocks: calls go to the pool; what must keep its order (returns, commits,
    /// acknowledgements) is taken at once.
    pub fn message(self: &Arc<Self>, from: &SessionRef, message: ClientMessage) {
        let core = &mut *self.state.lock();
        let Some(session) = core.sessions.of_connection(from) else { return };
        let is_revoked = session.is_revoked;
        if message.epoch != self.state.options.epoch.0 {
            if let Some(client_message::Body::Call(call)) = message.body {
                let reason = format!("epoch {} is not {}", message.epoch, self.state.options.epoch);
                let reply =
                    Reply { id: call.id, errno: Errno::STALE.raw_os_error(), reason, ..Reply::default() };
                core.sessions.send(from.node, server_message::Body::Reply(reply));
            }
            return;
        }
        if !is_revoked {
            session.renewed_at = Instant::now();
        }
        let node = from.node;
        match message.body {
            Some(client_message::Body::Call(call)) if !is_revoked => self.take_call(core, from, call),
            Some(client_message::Body::LayoutReturn(message)) => core.returned(node, message),
            Some(client_message::Body::CommitAnswer(answer)) => {
                if let Ok(file) = csv_proto::file_id(answer.file) {
                    core.layouts.note_commit(node, file, answer.size, answer.seen_seq, answer.mtime);
                    core.callbacks.finish(node, answer.query_id);
                }
            }
            Some(client_message::Body::InvalidateAck(ack)) => core.callbacks.finish(node, ack.id),
            Some(client_message::Body::Status(status)) if !is_revoked => {
                if !status.state_json.is_empty() {
                    session.state_json = status.state_json;
                }
                core.sessions.send(node, server_message::Body::Pong(Pong { ping: status.ping }));
            }
            Some(client_message::Body::Cancel(cancel)) => {
                core.cancel(CallRef { node, session: from.session, id: cancel.call_id })
            }
            Some(client_message::Body::ReclaimDone(_)) => core.reclaim_done(node),
            Some(
                client_message::Body::Call(_)
                | client_message::Body::Status(_)
                | client_message::Body::Hello(_),
            )
            | None => {}
        }
    }

    fn take_call(self: &Arc<Self>, core: &mut Core, from: &SessionRef, call: csv_proto::Call) {
        if core.is_stopping {
            return;
        }

        let max = self.state.options.limits.calls_per_session_max;
        let Some(session) = core.sessions.of_connection(from) else { return };
        if session.running.contains_key(&call.id) {
            return;
        }
        let waits_for_lock = matches!(&call.op, Some(call::Op::Setlk(set)) if set.wait);
        let is_registration = matches!(&call.op, Some(call::Op::Open(open)) if open.is_registration());
        // The calls that fill the table may be waiting for it.
        let is_of_log = matches!(&call.op, Some(call::Op::Directory(_)));
        let answer = if let Some(reply) = session.replies.get(call.id) {
            Some(reply.clone())
        } else if self.state.phases.is_moving() && !is_registration {
            Some(moved(call.id))
        } else if session.calls() >= max && !waits_for_lock && !is_registration && !is_of_log {
            let reason = format!("more than {max} concurrent calls");
            Some(Reply { id: call.id, errno: Errno::AGAIN.raw_os_error(), reason, ..Reply::default() })
        } else {
            None
        };
        if let Some(reply) = answer {
            return core.sessions.send(from.node, server_message::Body::Reply(reply));
        }
        session.running.insert(call.id, Waits::Nothing);
        if waits_for_lock {
            session.lock_waits.insert(call.id);
        }
        let key = CallKey { node: from.node.0, session: session_key(&session.bytes), id: call.id };
        let at = CallRef { node: from.node, session: from.session, id: call.id };
        if call.op.as_ref().is_some_and(|op| !in_order(core, at, op)) {
            return;
        }
        let (me, started) = (Arc::clone(self), Call::new(&self.state, &self.uncommitted, (at, key), &call));
        self.state.pool.spawn_call(me.run(started, call.op));
    }

    async fn run(self: Arc<Self>, mut call: Call, op: Option<call::Op>) {
        let Some(op) = op else {
            let text = "unknown operation; install the same release on all nodes";
            return self.answer(call, Err(Fail::new(Errno::NOSYS, text)), false);
        };
        if call.at.node == self.state.options.own_node && only_reads(&op) && !(self.state.options.is_owner)()
        {
            // The node sends the call again to the next coordinator.
            call.finish(self.fs.has_lost_data());
            return self.state.end(NOT_SERVING);
        }
        let (Rules { when, kept, changes, reads }, reclaims) = (rules(&op), reclaims(&op));
        call.applied = match self.durability.applied_before(&call, &op) {
            Ok(applied) => applied,
            Err(fail) => return self.answer(call, Err(fail), kept),
        };
        call.will_overwrite(&overwritten(&op, &changes, call.at.node == self.state.options.own_node));
        // The holder's later changes rest on this one.
        let is_always_committed = is_always_committed(&op) || !call.held.is_empty();
        let result = self.perform(&call, op, when).await;
        if reclaims {
            self.state.lock().note_reclaim(call.at.node);
        }
        // A call may have done a part of its work before it failed, as on a volume that fills up. One that is interrupted has not begun.
        if result.as_ref().is_err_and(|fail| fail.errno != Errno::INTR) {
            let files: Vec<Change> = changes.files().map(Change::attr_untold).collect();
            self.parts.holders.changed(call.at.node, &files).await;
        }
        let answer_when_durable = |call, changes: &Changes, done| {
            let me = Arc::clone(&self);
            self.durability.when_durable(changes, done, move |result| me.answer(call, result, kept));
        };
        let result = match result {
            Ok(Done::Answer(answer)) => match self.uncommitted.shown_by(call.at.node, reads, &answer) {
                Some(shown) => return answer_when_durable(call, &shown, answer.into()),
                None => Ok(answer.into()),
            },
            other => other,
        };
        match result {
            Ok(Done::Answer(answer)) if call.is_logged.load(Ordering::Relaxed) => {
                let written = self.fs.intents().write_intents().map_err(Fail::from);
                self.answer(call, written.map(|at| Answer { logged: Some(at), ..answer }.into()), kept);
            }
            Ok(done)
                if call.at.node != self.state.options.own_node
                    && !call.is_committed.load(Ordering::Relaxed) =>
            {
                answer_when_durable(call, &changes, done);
            }
            Ok(Done::Answer(answer))
                if call.at.node == self.state.options.own_node
                    && (is_always_committed || self.durability.changes_guest_disk(&changes)) =>
            {
                let done = Answer { is_durable: true, ..answer }.into();
                answer_when_durable(call, &changes, done);
            }
            result => self.answer(call, result, kept),
        }
    }

    /// Sends the reply; with `keep` it goes into the reply cache too.
    fn answer(&self, call: Call, result: Result<Done, Fail>, keep: bool) {
        let at = call.at;
        call.finish(self.fs.has_lost_data());
        let answer = match result {
            Ok(Done::Sent) => return,
            Ok(Done::Answer(answer)) => answer,
            Err(fail)
                // ENOMEM is what ext4 says of a block that it cannot get from the disk.
                if (is_device_error(fail.errno) || matches!(fail.errno, Errno::ROFS | Errno::NOMEM))
                    && !(self.state.options.confirm)() =>
            {
                return self.state.end(NOT_SERVING);
            }
            Err(fail) if is_device_error(fail.errno) => {
                Answer { errno: Errno::IO.raw_os_error(), reason: fail.reason, ..Answer::default() }
            }
            Err(fail) => {
                Answer { errno: fail.errno.raw_os_error(), reason: fail.reason, ..Answer::default() }
            }
        };
        let Answer {
            errno,
            reason,
            body,
            dir: dir_attr,
            new_dir: new_dir_attr,
            delegate,
            logged,
            is_durable,
            leases,
            is_size_lease,
        } = answer;
        self.fs.damage().note(errno);
        let core = &mut *self.state.lock();
        let stands = core.leases.confirms(&leases);
        let (lease, size_lease) = (stands && !is_size_lease, stands && is_size_lease);
        let is_delegated = lease
            && core.sessions.of_call(at).is_some()
            && delegate.is_some_and(|(handle, file)| core.delegate(at.node, handle, file));
        core.sessions.reply(
            at,
            Reply {
                id: at.id,
                errno,
                reason,
                lease,
                size_lease,
                handover: None,
                dir_attr,
                new_dir_attr,
                logged,
                is_durable,
                is_delegated,
                body,
            },
            keep,
        );
    }
}

/// Does what of a call has to keep its place among the messages of its session. False when that was all of it.
fn in_order(core: &mut Core, at: CallRef, op: &call::Op) -> bool {
    if let call::Op::LayoutCommit(commit) = op
        && let Ok(file) = csv_proto::file_id(commit.file)
    {
        // In order with returns; the call only writes it down.
        core.layouts.note_commit(at.node, file, commit.size, commit.seen_seq, commit.mtime);
    }
    if let call::Op::RedirectRight(right) = op {
        // Before the layouts that come back behind it are granted to others.
        if let Some(session) = core.sessions.get_mut(at.node) {
            session.redirect_right = session.redirect_right.max(right.number);
        }
    }
    if reclaims(op) {
        core.note_reclaim(at.node);
    }
    if let call::Op::Close(close) = op {
        // It needs no thread, and an unlink behind it makes no orphan.
        core.close(at, close.handle);
        core.sessions.reply_soon(at);
        return false;
    }
    if let call::Op::Open(open) = op
        && open.is_registration()
    {
        // The acknowledgement of an invalidation, or an unlink, may follow. Its node bounds the number of these handles.
        if let Ok(file) = csv_proto::file_id(open.file) {
            let _refused = core.opens.open(at.node, open.handle, file, usize::MAX);
            // The node has granted itself the write delegation, and is about to return the file.
            if open.delegate && core.directories.holder(file) == Some(at.node) {
                core.delegations.reclaim(file, at.node, open.handle);
            }
        }
        core.sessions.reply_soon(at);
        return false;
    }
    if let call::Op::Setlk(set) = op { Locking::in_order(core, at, set) } else { true }
}
