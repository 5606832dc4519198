//! The right under which this node's redirected I/O runs at the coordinator, on either transport.
//!
//! ```text
//!           a write's outcome is unknown, or a new session      the coordinator has answered
//!   Certain ──────────────────────────────────────────► InDoubt ─────────────────────► Certain
//! ```
//!
//! Such a write may still lie in a queue and arrive after its repetition. So its right is given up for the next one at
//! once: the request for that goes ahead of any layout that is given back afterwards. Until it is answered this node
//! writes nothing, by whatever way, and reads nothing that is not a hit of a layout. After the answer nothing can arrive
//! any more (`coordinator/src/state/redirect.rs`).

use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// I/O to the LUN holds a layout, and a node that returns one late is fenced. This and the time for a reply stay below the default
/// `recall_ms`.
const SEND_LIMIT: Duration = Duration::from_secs(3);

/// What a redirected I/O addresses, and under which right.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(super) token: Arc<str>,
    pub(super) right: u64,
    /// `None` for the LUN.
    pub(super) file: Option<FileId>,
    since: Instant,
}

impl Target {
    /// True if nothing more may be sent to it, because its layout has been held for too long.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.file.is_none() && now > self.since + SEND_LIMIT
    }

    /// Its name on the SMB share.
    pub(super) fn path(&self) -> String {
        let right = if self.right == 0 { String::new() } else { format!("-{}", self.right) };
        match self.file {
            Some(file) => format!("/.csvfs/file-{}-{}-{}{right}", self.token, file.ino, file.generation),
            None => format!("/.csvfs/block-{}{right}", self.token),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// Secret of the session.
    pub(super) token: Arc<str>,
    pub(super) number: u64,

    /// The right was used in this session.
    pub(super) used: bool,
    /// The coordinator has been asked for the right `number`.
    pub(super) asked: bool,
}

#[derive(Debug, Default)]
pub(crate) struct RedirectRight {
    pub(super) state: Mutex<State>,
    uncertain: AtomicBool,
}

impl RedirectRight {
    /// Goes on after processes whose rights have numbers up to this one.
    pub(crate) fn after(number: u64) -> RedirectRight {
        RedirectRight { state: Mutex::new(State { number, ..State::default() }), ..RedirectRight::default() }
    }

    /// May a write still arrive whose outcome this node does not know?
    pub(crate) fn is_uncertain(&self) -> bool {
        self.uncertain.load(Ordering::Acquire)
    }

    /// The outcome of the last renewal, or `None` while it is pending. It is read in one step, because another write may start
    /// the next renewal at any time, and that is not a failure.
    pub(super) fn renewal(&self) -> Option<Result<(), Errno>> {
        let state = self.state.lock();
        (!state.asked).then(|| if self.is_uncertain() { Err(Errno::IO) } else { Ok(()) })
    }

    pub(super) fn target(&self, file: Option<FileId>) -> Target {
        let mut state = self.state.lock();
        state.used = true;
        Target { token: state.token.clone(), right: state.number, file, since: Instant::now() }
    }

    /// Goes on to the next right, unless that has been asked for already; its number is to be asked for.
    pub(super) fn next(&self, only_if: impl FnOnce(&State) -> bool) -> Option<u64> {
        let mut state = self.state.lock();
        if !only_if(&state) {
            return None;
        }
        state.number += 1;
        state.asked = true;
        self.uncertain.store(true, Ordering::Release);
        Some(state.number)
    }

    pub(super) fn answered(&self, number: u64, outcome: Result<proto::Reply, Errno>) {
        let mut state = self.state.lock();
        if state.number != number {
            return;
        }
        state.asked = false;
        let errno = outcome.map(|reply| reply.errno);
        if errno == Ok(0) {
            self.uncertain.store(false, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_target_under_a_layout_expires() {
        let right = RedirectRight::default();
        let (lun, file) = (right.target(None), right.target(Some(FileId::default())));
        let late = Instant::now() + 2 * SEND_LIMIT;
        assert_eq!(
            [lun.is_overdue(lun.since), lun.is_overdue(late), file.is_overdue(late)],
            [false, true, false]
        );
    }

    fn reply(errno: Errno) -> Result<proto::Reply, Errno> {
        Ok(proto::Reply { errno: errno.raw_os_error(), ..proto::Reply::default() })
    }

    #[test]
    fn a_right_uncertain_is_certain_again_when_the_last_one_asked_for_is_answered() {
        let right = RedirectRight::default();
        right.state.lock().token = "abc".into();
        let first = right.target(None);
        assert_eq!(first.path(), "/.csvfs/block-abc");
        assert_eq!(right.next(|state| state.number == first.right), Some(1));
        assert_eq!(right.next(|state| state.number == first.right), None, "void already");
        assert_eq!(right.next(|_| true), Some(2), "a new session");
        right.answered(1, Ok(proto::Reply::default()));
        assert!(right.is_uncertain());
        right.answered(2, Err(Errno::IO));
        assert!(right.is_uncertain() && !right.state.lock().asked);
        assert_eq!(right.next(|state| !state.asked), Some(3));
        right.answered(3, Ok(proto::Reply::default()));
        assert!(!right.is_uncertain());
        assert_eq!(right.target(Some(FileId { ino: 12, generation: 7 })).path(), "/.csvfs/file-abc-12-7-3");
    }

    #[test]
    fn only_a_failed_renewal_is_an_error() {
        let right = RedirectRight::default();
        for (number, answer, outcome) in
            [(1, Ok(proto::Reply::default()), Ok(())), (2, reply(Errno::STALE), Err(Errno::IO))]
        {
            assert_eq!(right.next(|_| true), Some(number));
            assert_eq!(right.renewal(), None);
            right.answered(number, answer);
            assert_eq!(right.renewal(), Some(outcome));
        }
    }
}
