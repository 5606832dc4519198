//! Writes that a coordinator has answered out of its intent log, and whether the next one has found
//! them there (decision 056).

use csv_proto::{LogPosition, Welcome};

/// The place in the logs behind a file's last logged write that was not synced. Places are ordered by
/// epoch, then by count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Logged {
    epoch: u64,
    count: u64,
}

impl From<LogPosition> for Logged {
    fn from(LogPosition { epoch, count }: LogPosition) -> Logged {
        Logged { epoch, count }
    }
}

impl Logged {
    /// Notes what the reply to a write says. Replies come in any order.
    pub(crate) fn note(&mut self, logged: Option<LogPosition>) {
        *self = logged.map_or(*self, |at| Logged::from(at).max(*self));
    }

    /// A sync of the file has ended; `begun` is what this was at its start.
    pub(crate) fn synced(&mut self, begun: Logged) {
        if *self == begun {
            *self = Logged::default();
        }
    }

    /// Is a write lost, by what a coordinator says at the start of a session? True once.
    pub(crate) fn is_lost(&mut self, welcome: &Welcome) -> bool {
        if self.epoch >= welcome.epoch {
            return false;
        }
        let logged = std::mem::take(self);
        // Where nothing tells how much of the log is kept, the write shares the fate of all
        // that was not synced.
        let unknown = welcome.unsynced_lost && logged != Logged::default();
        welcome.log_kept.map_or(unknown, |kept| logged > kept.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, count: u64) -> Option<LogPosition> {
        Some(LogPosition { epoch, count })
    }

    fn after_crash(epoch: u64, log_kept: Option<LogPosition>) -> Welcome {
        Welcome { epoch, log_kept, unsynced_lost: true, ..Welcome::default() }
    }

    fn written() -> Logged {
        let mut logged = Logged::default();
        [at(5, 9), at(5, 8), None].into_iter().for_each(|reply| logged.note(reply));
        logged
    }

    #[test]
    fn a_write_is_lost_when_a_later_coordinator_has_less_of_the_log() {
        assert!(!written().is_lost(&after_crash(5, at(3, 0))), "the same coordinator still has it");
        assert!(!written().is_lost(&after_crash(6, at(5, 9))));
        assert!(!written().is_lost(&after_crash(7, at(6, 0))));
        let (mut logged, welcome) = (written(), after_crash(6, at(5, 8)));
        assert!(logged.is_lost(&welcome) && !logged.is_lost(&welcome));
    }

    #[test]
    fn without_word_of_the_log_a_crash_loses_what_was_not_synced() {
        let crash = after_crash(6, None);
        assert!(written().is_lost(&crash));
        assert!(!written().is_lost(&Welcome { unsynced_lost: false, ..crash.clone() }));
        let [mut synced, mut written_again] = [written(); 2];
        written_again.note(at(5, 10));
        [&mut synced, &mut written_again].into_iter().for_each(|logged| logged.synced(written()));
        assert!(!synced.is_lost(&crash) && written_again.is_lost(&crash));
    }
}
