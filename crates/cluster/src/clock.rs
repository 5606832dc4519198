//! The time of the cluster, by which every command is stamped and every age is reckoned. It is the leader's,
//! and goes on by monotonic clocks only: a wall clock that steps ends no wait early and makes no start too
//! slow. All others follow the leader's beats, so that the next leader goes on with the same time.
//!
//! People read these times too, so they have to be near those of a wall clock. The leader takes its wall
//! clock over when it begins, and again when nothing has changed in the cluster for [`QUIET_MS`]: then there
//! is nothing that a step could end too early.

use crate::db::ClusterDb;

/// For so long nothing has changed, in milliseconds, before a difference to the wall clock is mended at once.
pub const QUIET_MS: u64 = 600_000;
/// A beat may have been under way for so long, in milliseconds.
const LATE_MS: u64 = 1_000;

/// See the module's text. `mono_ms` is this node's monotonic clock, which goes on while the machine is
/// suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterClock {
    unix_ms: u64,
    mono_ms: u64,
}

impl ClusterClock {
    /// Before a leader is heard the wall clock has to do.
    #[must_use]
    pub fn new(wall_unix_ms: u64, mono_ms: u64) -> ClusterClock {
        ClusterClock { unix_ms: wall_unix_ms, mono_ms }
    }

    /// The time now (Unix ms).
    #[must_use]
    pub fn now(&self, mono_ms: u64) -> u64 {
        self.unix_ms.saturating_add(mono_ms.saturating_sub(self.mono_ms))
    }

    /// The leader has told its time.
    pub fn follow(&mut self, leader_unix_ms: u64, mono_ms: u64) {
        let ahead = self.now(mono_ms).checked_sub(leader_unix_ms);
        if ahead.is_none_or(|ahead_ms| ahead_ms > LATE_MS) {
            *self = ClusterClock::new(leader_unix_ms, mono_ms);
        }
    }

    /// This node leads: see whether the time is to be set to that of the wall clock.
    pub fn lead(&mut self, db: &ClusterDb, wall_unix_ms: u64, mono_ms: u64) {
        let now = self.now(mono_ms);
        // After a start with a wall clock that was behind, the greatest time is not that of the last change.
        let is_quiet = || changes(db).all(|at| now.abs_diff(at) > QUIET_MS);
        if now.abs_diff(wall_unix_ms) > LATE_MS && is_quiet() {
            *self = ClusterClock::new(wall_unix_ms, mono_ms);
        }
    }
}

/// When each node, volume and group last changed its state (Unix ms).
fn changes(db: &ClusterDb) -> impl Iterator<Item = u64> {
    let nodes = db.nodes.values().map(|node| node.since_unix_ms);
    let volumes = db.volumes.values().map(|volume| volume.since_unix_ms);
    let groups = db.groups.values().map(|group| group.since_unix_ms);
    nodes.chain(volumes).chain(groups)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::Bed;

    #[test]
    fn a_step_of_the_wall_clock_waits_until_all_is_quiet() {
        let bed = Bed::nodes(1);
        let changed = changes(&bed.db).max().unwrap();
        let mut clock = ClusterClock::new(changed, 0);
        clock.lead(&bed.db, changed + 163_000, 2_000);
        assert_eq!(clock.now(2_000), changed + 2_000, "something has just changed");
        clock.lead(&bed.db, changed + 163_000, QUIET_MS + 1);
        assert_eq!(clock.now(QUIET_MS + 2), changed + 163_001);
    }

    #[test]
    fn a_change_under_a_clock_that_is_behind_also_delays_a_step() {
        let mut bed = Bed::nodes(2);
        let (behind, correct) = (10 * QUIET_MS, 20 * QUIET_MS);
        for (node, since) in bed.db.nodes.values_mut().zip([correct, behind]) {
            node.since_unix_ms = since;
        }
        let mut clock = ClusterClock::new(behind, 0);
        clock.lead(&bed.db, correct + 60_000, 2_000);
        assert_eq!(clock.now(2_000), behind + 2_000);
    }

    #[test]
    fn the_leader_is_followed_but_for_the_way_of_its_beats() {
        let mut clock = ClusterClock::new(500_000, 0);
        clock.follow(100_000, 50);
        assert_eq!(clock.now(50), 100_000, "that of a wall clock is given up");
        clock.follow(100_900, 1_000);
        assert_eq!(clock.now(1_000), 100_950, "the beat was under way");
        clock.follow(104_000, 3_000);
        assert_eq!(clock.now(3_001), 104_001, "this node stood still");
    }
}
