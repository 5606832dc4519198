//! Lets a part of the client answer calls, or amend them before they are sent.

use super::{Caller, Channel, OnDone};
use csv_proto::{self as proto, call::Op};
use rustix::io::Errno;
use std::sync::Weak;

/// Sees every call but those of a reclaim.
pub(crate) trait Router: Send + Sync {
    /// Returns `None` if it would have to block and may not. It has changed nothing then.
    fn route(&self, caller: Caller, op: &mut Op, may_block: bool) -> Option<Route>;
}

#[expect(clippy::large_enum_variant, reason = "it is returned and taken apart at once")]
pub(crate) enum Route {
    Answered(Result<proto::Reply, Errno>),
    Send(Passage),
}

/// Runs before the caller learns the outcome, without a reply if there is none.
pub(crate) type OnEnd = Box<dyn FnOnce(Option<&mut proto::Reply>) + Send>;

/// What goes with a call. The first two are fields of [`proto::Call`].
#[derive(Default)]
pub(crate) struct Passage {
    pub(crate) after_change: u64,
    pub(crate) held: Vec<proto::FileId>,
    pub(crate) on_end: Option<OnEnd>,
}

impl Passage {
    pub(super) fn end(&mut self, reply: Option<&mut proto::Reply>) {
        if let Some(on_end) = self.on_end.take() {
            on_end(reply);
        }
    }

    /// Makes a started call end the passage first.
    pub(super) fn before(&mut self, done: OnDone) -> OnDone {
        let Some(on_end) = self.on_end.take() else { return done };
        Box::new(move |mut outcome| {
            on_end(outcome.as_mut().ok());
            done(outcome);
        })
    }
}

impl Channel {
    pub(crate) fn set_router(&self, router: Weak<dyn Router>) {
        self.router.get_or_init(|| router);
    }

    pub(super) fn route(&self, caller: Caller, op: &mut Op, may_block: bool) -> Option<Route> {
        match self.router.get().and_then(Weak::upgrade).filter(|_| !matches!(op, Op::Directory(_))) {
            Some(router) => router.route(caller, op, may_block),
            None => Some(Route::Send(Passage::default())),
        }
    }

    /// Starts one of the router's own calls. It needs no place, since the calls that fill the table may be waiting for it.
    pub(crate) fn start_unrouted(&self, op: Op, done: OnDone) {
        self.start_locked(self.state.lock(), Caller::default(), (op, Passage::default()), done);
    }
}
