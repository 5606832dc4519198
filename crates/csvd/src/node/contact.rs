//! When this node last had quorum.
//!
//! A leader's heartbeat proves nothing: it may have lost quorum, or have declared this node down. So a leader relies on its own
//! acknowledgements, and other nodes on what a leader with quorum reports about them ([`csv_cluster::contact`]).
//!
//! A node that has **stalled** finds old acknowledgements, and Raft's clocks have stalled with it. No contact counts then until a command
//! that it proposed afterwards has come back with the log. After a long stall it therefore fences itself immediately.

use csv_cluster::contact::Standing;
use csv_net::Beat;
use csv_raft::{Metrics, Role};

#[derive(Debug, Default)]
pub(crate) struct Confirmed {
    standing: Option<Standing>,
}

impl Confirmed {
    pub(crate) fn receive(&mut self, beat: &Beat) {
        if let Some(said) = beat.standing {
            self.standing = Some(Standing {
                up_as: said.up_as,
                heard_as: said.heard_as,
                heard_ms: said.heard_boot_ms,
                log_index: said.log_index,
            });
        }
    }

    /// When a quorum last counted on this incarnation, in milliseconds since the boot.
    pub(crate) fn contact_ms(&self, metrics: &Metrics, incarnation: u64, now_ms: u64) -> Option<u64> {
        let applied = metrics.applied.unwrap_or(0);
        let told_ms = self.standing.and_then(|standing| standing.contact_ms(incarnation, applied));
        let led_ms = metrics.quorum_age_ms.filter(|_| metrics.role == Role::Leader);
        let ago = |age_ms: u64| now_ms.saturating_sub(age_ms);
        told_ms.max(led_ms.map(ago))
    }
}

/// A stall after which quorum has not been confirmed yet.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// Of the last stall; greater than any before.
    mark: Option<u64>,
    asking: bool,
}

impl Stall {
    pub(crate) fn begin(&mut self, mark: u64) {
        self.mark = Some(mark);
    }

    /// Raft's clocks must not be trusted meanwhile.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.mark.is_some()
    }

    /// The mark to send. Only one is in flight at a time.
    pub(crate) fn next_to_ask(&mut self) -> Option<u64> {
        let mark = self.mark.filter(|_| !self.asking)?;
        self.asking = true;
        Some(mark)
    }

    /// Returns whether the stall is over. It is not if another one has followed.
    pub(crate) fn asked(&mut self, mark: u64, confirmed: bool) -> bool {
        self.asking = false;
        let over = confirmed && self.mark == Some(mark);
        if over {
            self.mark = None;
        }
        over
    }
}

/// Whether the leader that `own` knows has quorum, as far as the voters in this process can tell.
pub(crate) fn vouches(own: &Metrics, witness: Option<&Metrics>) -> bool {
    let leads = |metrics: &Metrics| metrics.role == csv_raft::Role::Leader && metrics.has_quorum();
    leads(own)
        || witness.is_some_and(|witness| {
            leads(witness) && own.leader == Some(witness.id) && own.term == witness.term
        })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    /// Voter 1 of five (with the witness), in term 7, under that leader.
    pub(crate) fn metrics(role: Role, leader: u64) -> Metrics {
        Metrics {
            id: 1,
            role,
            term: 7,
            leader: Some(leader),
            last_log: None,
            applied: None,
            applied_term: None,
            snapshot: None,
            purged: None,
            voters: vec![BTreeSet::from([1, 2, 3, 4, 1000])],
            learners: BTreeSet::new(),
            nodes: Default::default(),
            membership_index: None,
            followers: BTreeMap::new(),
            quorum_age_ms: None,
            leader_age_ms: Some(50),
            lease_ms: 700,
            write_age_ms: None,
        }
    }

    fn beat(term: u64, leader: u64, has_quorum: bool) -> Beat {
        Beat { term, leader: Some(leader), has_quorum, ..Beat::default() }
    }

    #[test]
    fn a_node_goes_by_what_a_leader_says_of_it_and_not_by_hearing_one() {
        let said = |up_as| csv_net::Standing { up_as, heard_as: 5, heard_boot_ms: 800, log_index: 12 };
        let mut confirmed = Confirmed::default();
        let follower = Metrics { applied: Some(11), ..metrics(Role::Follower, 2) };
        confirmed.receive(&Beat { sent_boot_ms: 1, ..beat(7, 2, true) });
        assert_eq!(confirmed.contact_ms(&follower, 5, 1_000), None, "it may be heard by nobody");
        confirmed.receive(&Beat { standing: Some(said(5)), sent_boot_ms: 1, ..beat(7, 2, true) });
        assert_eq!(confirmed.contact_ms(&follower, 5, 9_000), Some(800));
        // It led itself until its disk got slow, and does not know of the election.
        let held_up = Metrics { quorum_age_ms: Some(20_000), term: 6, ..metrics(Role::Leader, 1) };
        assert_eq!(confirmed.contact_ms(&held_up, 5, 21_000), Some(1_000));
        confirmed.receive(&Beat { standing: Some(said(0)), sent_boot_ms: 1, ..beat(7, 2, true) });
        assert_eq!(
            confirmed.contact_ms(&follower, 5, 1_100),
            None,
            "it was given up, and its log does not say so yet"
        );
        assert_eq!(confirmed.contact_ms(&Metrics { applied: Some(12), ..follower }, 5, 1_100), Some(800));
    }

    #[test]
    fn a_new_leader_has_the_contact_that_it_had_as_a_follower() {
        let standing = csv_net::Standing { up_as: 5, heard_as: 5, heard_boot_ms: 9_900, log_index: 12 };
        let mut confirmed = Confirmed::default();
        confirmed.receive(&Beat { standing: Some(standing), ..beat(7, 2, true) });
        // Acknowledgements of an earlier term of its own are old.
        let leader = Metrics { quorum_age_ms: Some(11_000), ..metrics(Role::Leader, 1) };
        assert_eq!(confirmed.contact_ms(&leader, 5, 11_100), Some(9_900));
        assert_eq!(
            confirmed.contact_ms(&Metrics { quorum_age_ms: Some(50), ..leader }, 5, 11_200),
            Some(11_150)
        );
    }

    #[test]
    fn a_sleep_is_over_when_the_majority_was_asked_after_it() {
        let mut stall = Stall::default();
        assert_eq!((stall.is_unconfirmed(), stall.next_to_ask()), (false, None));
        stall.begin(5);
        assert_eq!((stall.is_unconfirmed(), stall.next_to_ask()), (true, Some(5)));
        assert_eq!(stall.next_to_ask(), None, "one asks already");
        assert!(!stall.asked(5, false));
        assert_eq!(stall.next_to_ask(), Some(5));
        // The answer to that is of before the second sleep.
        stall.begin(9);
        assert!(!stall.asked(5, true) && stall.is_unconfirmed());
        assert_eq!(stall.next_to_ask(), Some(9));
        assert!(stall.asked(9, true) && !stall.is_unconfirmed());
    }

    #[test]
    fn who_may_speak_of_the_quorum() {
        let leader = Metrics { quorum_age_ms: Some(100), ..metrics(Role::Leader, 1) };
        let lost = Metrics { quorum_age_ms: Some(701), ..metrics(Role::Leader, 1) };
        let follower = metrics(Role::Follower, 1000);
        let witness = Metrics { id: 1000, quorum_age_ms: Some(100), ..metrics(Role::Leader, 1000) };
        assert!(vouches(&leader, None));
        assert!(!vouches(&lost, None));
        assert!(!vouches(&follower, None));
        assert!(vouches(&follower, Some(&witness)));
        assert!(!vouches(&metrics(Role::Follower, 2), Some(&witness)));
        assert!(!vouches(&follower, Some(&Metrics { term: 6, ..witness })));
    }
}
