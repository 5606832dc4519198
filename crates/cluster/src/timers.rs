//! The timers that decide whether a node keeps running, derived from one another so that no setting breaks their order.
//!
//! ```text
//! last contact ── witness takeover ──> self-fencing, host leases expire ──> resources stopped: others presume so
//!                                                                       └─> watchdog no longer fed
//! ```
//!
//! When the holder of a disk witness dies, the surviving node has no quorum until it has taken the witness over. It must
//! not fence itself before that, and every later timer moves with self-fencing.
//!
//! **All nodes must compute the same values**, or one would presume another stopped while it still runs. Therefore
//! a change that shortens self-fencing is recorded ([`PreviousLimit`]): a partitioned node never learns of it.

use crate::db::{ClusterDb, Node, NodeState, STOP_MS, Settings, Witness};
use crate::quorum::DISK_LIMIT_MS;
use crate::witness;
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The longest Raft election, in milliseconds.
pub const ELECTION_MS: u64 = 1_500;
/// A node challenges the disk witness after it has missed the leader, or as leader the witness, for this long.
pub const WITNESS_SILENT_MS: u64 = 1_500;
/// Pause between two challenges of a node, and between two checks during an urgent one, in milliseconds.
pub const WITNESS_RETRY_MS: u64 = 500;
/// A witness stands for election after this long without a leader: the nodes get two elections first.
pub const WITNESS_LEADERLESS_MS: u64 = 2 * ELECTION_MS;
/// Allowance for the LUN operations of a takeover: preempt, read back, renew, read the log.
const WITNESS_IO_MS: u64 = 1_000;
/// Time that a self-fenced node gets to stop its I/O and resources before the watchdog is no longer fed.
const WATCHDOG_GRACE_MS: u64 = 10_000;

/// The derived timers, in milliseconds. Unless noted, they count from a node's last contact with the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// Arbitration of the disk witness.
    pub witness: witness::Timing,
    /// A node without quorum stops its I/O, and the leases of its resource hosts expire.
    pub self_fence_ms: u64,
    /// Other nodes may start what the node ran. They count from when they declared it down, which is later.
    pub presumed_stopped_ms: u64,
    /// Counted from self-fencing: the watchdog is no longer fed if anything still runs.
    pub watchdog_grace_ms: u64,
    /// On a LUN without reservations, a new owner waits this long instead of fencing.
    pub fence_wait_ms: u64,
    /// Counted from its assignment: the start of a volume, which may include that wait, has timed out.
    pub volume_start_ms: u64,
}

impl Timers {
    /// The timers of a node that has this database.
    #[must_use]
    pub fn of(db: &ClusterDb) -> Timers {
        let settings = &db.settings;
        let waits_for_witness =
            db.rules().waits_for_witness && matches!(db.quorum.witness, Witness::Disk { .. });
        let takeover_ms = if waits_for_witness { witness_takeover_ms(settings) } else { 0 };
        Timers::derive(settings, settings.contact_limit_ms().max(takeover_ms))
    }

    /// The timers that others must assume of `node`, which may have gone down without learning of a change.
    #[must_use]
    pub fn assumed_of(db: &ClusterDb, node: &Node) -> Timers {
        let missed = |previous: &PreviousLimit| {
            node.state == NodeState::Down && node.since_unix_ms <= previous.until_unix_ms
        };
        let previous_ms = db.previous_limit.filter(missed).map_or(0, |previous| previous.self_fence_ms);
        Timers::derive(&db.settings, Timers::of(db).self_fence_ms.max(previous_ms))
    }

    fn derive(settings: &Settings, self_fence_ms: u64) -> Timers {
        let fence_wait_ms = settings.lease_over_ms().max(self_fence_ms);
        Timers {
            witness: witness::Timing::new(settings),
            self_fence_ms,
            presumed_stopped_ms: self_fence_ms + STOP_MS,
            watchdog_grace_ms: WATCHDOG_GRACE_MS,
            fence_wait_ms,
            volume_start_ms: settings.start_timeout_ms + (fence_wait_ms - settings.lease_over_ms()),
        }
    }
}

/// The longest time from a survivor's last contact until it has quorum again, when the holder of the disk witness died.
fn witness_takeover_ms(settings: &Settings) -> u64 {
    // Contact is confirmed by a heartbeat in each direction, and is as old as the leader's own Raft lease.
    let confirmation_ms = 2 * settings.heartbeat_ms + ELECTION_MS / 2;
    let challenge_ms = WITNESS_SILENT_MS + WITNESS_RETRY_MS + settings.witness_challenge_ms + WITNESS_IO_MS;
    // The witness may have a log entry that the survivor lacks. Then it wins an election, which can take two attempts,
    // and hands the lead over in a third.
    let elections_ms = WITNESS_LEADERLESS_MS + 3 * ELECTION_MS;
    confirmation_ms + challenge_ms + elections_ms + confirmation_ms
}

/// A longer self-fencing time that was in force until recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousLimit {
    /// That time, in milliseconds.
    pub self_fence_ms: u64,
    /// A node that is declared down until then (Unix ms) may still use it.
    pub until_unix_ms: u64,
}

impl PreviousLimit {
    /// What to record in `db`, which was changed at that time and had the timers `before`.
    pub(crate) fn after_change(db: &ClusterDb, before: Timers, at_unix_ms: u64) -> Option<PreviousLimit> {
        if !db.rules().waits_for_witness || Timers::of(db).self_fence_ms >= before.self_fence_ms {
            return db.previous_limit;
        }
        let still_matters = |previous: &PreviousLimit| {
            at_unix_ms <= previous.until_unix_ms.saturating_add(previous.self_fence_ms + STOP_MS)
        };
        let earlier_ms = db.previous_limit.filter(still_matters).map_or(0, |previous| previous.self_fence_ms);
        let self_fence_ms = before.self_fence_ms.max(earlier_ms);
        // A node with a slow system disk stays in contact for a while without applying the change.
        let until_unix_ms = at_unix_ms.saturating_add(DISK_LIMIT_MS + self_fence_ms);
        Some(PreviousLimit { self_fence_ms, until_unix_ms })
    }
}
