//! Calls that were given up after they had been sent: their programs were told EIO or EINTR, and nobody knows
//! what became of them.
//!
//! Such a call must not land later, over what the program has done since. So it is withdrawn: the coordinator
//! is asked to end it, and does not begin it any more (`is_withdrawn` there). Until it has answered, this
//! node changes nothing of what the call may change (decision 040).
//!
//! When the link breaks, the same coordinator is asked again under the call's own number, with something
//! harmless in its place: it answers what has become of the call, if it ever had it. Another coordinator, or
//! another session, never gets it.

use super::{Caller, Channel, End, Pending, Run, State, UNLOCK, is_lock_wait, undo, unix_ms};
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::MutexGuard;
use proto::call::Op;
use proto::client_message::Body as Out;
use rustix::io::Errno;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// What has to wait for a call that was given up.
fn touched(op: &Op) -> Vec<FileId> {
    if let Op::Setlk(set) = op
        && !set.reclaim
        && set.lock.is_some_and(|lock| lock.r#type != UNLOCK)
    {
        // A lock that is given back late would take the next one of its owner along.
        return proto::file_id(set.file).into_iter().collect();
    }
    csv_coordinator::changed(op)
}

impl State {
    /// Gives up a call that was sent. False when it can be forgotten at once.
    pub(super) fn withdraw(&mut self, id: u64) -> bool {
        let Some(pending) = self.calls.get_mut(&id).filter(|pending| pending.sent && !pending.reclaim) else {
            return false;
        };
        let Some(op) = &pending.call.op else { return false };
        (pending.touched, pending.undo) = (touched(op), undo(&pending.call));
        if pending.touched.is_empty() && pending.undo.is_none() {
            return false;
        }
        pending.abandoned = true;
        // What is sent again in its place; the data of a write is not kept.
        let instead = proto::Call {
            op: Some(Op::Statfs(proto::StatFs::default())),
            after_change: 0,
            held: Vec::new(),
            ..pending.call
        };
        let given_up = std::mem::replace(&mut pending.call, instead);
        self.leave_lock_wait(&given_up);
        self.cancelled.fetch_add(1, Ordering::Release);
        Channel::cancel_locked(self, id);
        true
    }

    /// The calls that were given up are nobody's any more: neither this coordinator nor a previous one begins
    /// them.
    pub(super) fn forget_withdrawn(&mut self) {
        let gone: Vec<u64> =
            self.calls.iter().filter(|(_, pending)| pending.abandoned).map(|(id, _)| *id).collect();
        for id in gone {
            self.remove(id);
        }
    }

    fn has_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire) > 0
    }

    /// Does this have to wait for a call that was given up?
    pub(super) fn is_held_up(&self, op: &Op) -> bool {
        self.has_cancelled() && touched(op).iter().any(|file| self.is_uncertain(*file))
    }

    /// May a call that was given up still change this file?
    fn is_uncertain(&self, file: FileId) -> bool {
        self.has_cancelled()
            && self.calls.values().any(|pending| pending.abandoned && pending.touched.contains(&file))
    }
}

impl Channel {
    /// A previous csvfs has sent this call, and nobody waits for it any more: it is withdrawn, and `undo` gives back what it takes.
    pub(crate) fn withdraw_previous(&self, id: u64, undo: Op) {
        let state = &mut *self.state.lock();
        // No other coordinator was sent it.
        if state.is_another {
            return;
        }
        let instead = proto::Call {
            id,
            cred: Some(proto::Cred::default()),
            first_sent_unix_ms: unix_ms(),
            op: Some(Op::Statfs(proto::StatFs::default())),
            ..proto::Call::default()
        };
        // As in `touched`: the lock must not take the next one of its owner along.
        let locked = if let Op::Setlk(set) = &undo { proto::file_id(set.file).ok() } else { None };
        let pending = Pending {
            handle: 0,
            call: instead.clone(),
            sent: true,
            reclaim: false,
            bound: false,
            tenure: 0,
            cancelled: true,
            abandoned: true,
            touched: locked.into_iter().collect(),
            undo: Some(undo),
            end: End::Run(Run { done: None, request: 0, deadline: None, on_timeout: Errno::IO }),
            on_reply: None,
        };
        state.cancelled.fetch_add(1, Ordering::Release);
        state.calls.insert(id, pending);
        if let Some(link) = state.link.clone().filter(|_| state.open) {
            link.send(proto::ClientMessage { epoch: state.epoch.0, body: Some(Out::Call(instead)) });
            Channel::cancel_locked(state, id);
        }
    }

    /// Was any call given up whose outcome is not known?
    pub(crate) fn has_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire) > 0
    }

    /// Before data of a file is written by another way than a call: waits until no call that was given up can
    /// change the file.
    ///
    /// # Errors
    /// EINTR; EIO after the time-out.
    pub(crate) fn settle(&self, caller: Caller, file: FileId) -> Result<(), Errno> {
        if !self.has_cancelled() {
            return Ok(());
        }
        let deadline = Instant::now() + self.timeout(caller);
        let mut state = self.state.lock();
        while !state.closed && state.is_uncertain(file) {
            self.wait_settled(&mut state, caller, None, deadline)?;
        }
        Ok(())
    }

    /// Waits until a call may be entered: there is a place for it, and no call that was given up can change
    /// the same.
    ///
    /// # Errors
    /// EINTR; EIO after the deadline.
    pub(super) fn wait_for_place(
        &self,
        state: &mut MutexGuard<'_, State>,
        caller: Caller,
        op: &Op,
        deadline: Instant,
    ) -> Result<(), Errno> {
        while !state.closed {
            if state.is_held_up(op) {
                self.wait_settled(state, caller, Some(op), deadline)?;
            } else if !state.is_full() || is_lock_wait(op) {
                break;
            } else if self.room.wait_until(state, deadline).timed_out() {
                return Err(Errno::IO);
            }
        }
        Ok(())
    }

    fn wait_settled(
        &self,
        state: &mut MutexGuard<'_, State>,
        caller: Caller,
        op: Option<&Op>,
        deadline: Instant,
    ) -> Result<(), Errno> {
        if self.ends_early(state, caller, op) {
            return Err(Errno::INTR);
        }
        if self.settled.wait_until(state, deadline).timed_out() { Err(Errno::IO) } else { Ok(()) }
    }
}
