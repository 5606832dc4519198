//! The rules under which a stored Raft log was first applied.
//!
//! Each node replays the log from its own snapshot. If it applied old entries under today's rules, the replicas would diverge.

use crate::db::{ClusterDb, Command};

/// Every field is true from [`super::BASE_LEVEL`] on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    level: u32,
    /// The secrets are replaced after a node or a witness node was removed.
    pub(crate) replaces_secrets: bool,
    /// An owner can release a volume to itself, to mount it again.
    pub(crate) releases_to_owner: bool,
    /// A volume can be removed while nodes are still to be fenced from it.
    pub(crate) removes_unfenced: bool,
    /// A damaged volume does not move, and one under repair does not start.
    pub(crate) guards_repairs: bool,
    /// A full event log drops its most frequent kind, and so has gaps.
    pub(crate) drops_floods: bool,
    /// Self-fencing waits for the takeover of a disk witness, and a shortened limit is recorded.
    pub(crate) waits_for_witness: bool,
    /// A quarantined node stays a member.
    pub(crate) admits_quarantined: bool,
    /// A group remembers the nodes on which it has failed, or to which it could not move.
    pub(crate) remembers_targets: bool,
    /// Resources have revisions, VMs have IDs, and a removed volume keeps its other names.
    pub(crate) has_identities: bool,
    /// A stopping node takes no guests and waits for its peers, and a paused node may stand in as a volume's owner.
    pub(crate) has_stops: bool,
    /// SMB is encrypted by default, and a file server's passwords belong to its group.
    pub(crate) has_group_passwords: bool,
    /// There is room for more properties, and for longer names of checkpoints.
    pub(crate) has_large_records: bool,
}

impl Rules {
    pub(crate) fn of(level: u32) -> Rules {
        Rules {
            level,
            replaces_secrets: level >= 3,
            releases_to_owner: level >= 4,
            removes_unfenced: level >= 4,
            guards_repairs: level >= 5,
            drops_floods: level >= 5,
            waits_for_witness: level >= 5,
            admits_quarantined: level >= 9,
            remembers_targets: level >= 9,
            has_identities: level >= 10,
            has_stops: level >= 11,
            has_group_passwords: level >= 11,
            has_large_records: level >= 11,
        }
    }

    /// The level that the command needed, if these rules refused it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the list describes past releases, and never grows")]
    pub(crate) fn lacks(self, command: &Command) -> Option<u32> {
        let needs_stops = |command: &Command| {
            matches!(
                command,
                Command::NodeIdle { .. } | Command::NodesDismiss { .. } | Command::ClusterShutdown { .. }
            )
        };
        let needed = match command {
            Command::Batch(batch) if batch.commands.iter().any(needs_stops) => 11,
            _ if needs_stops(command) => 11,
            Command::Batch(_)
            | Command::VmIdentify { .. }
            | Command::VmRename { .. }
            | Command::Operation(_) => 10,
            Command::GroupResume { .. } => 9,
            Command::GroupAdd { policy, .. } | Command::GroupPolicy { policy, .. }
                if policy.vm_restart_delay_ms.is_some()
                    || policy.start_after_delay_ms > 0
                    || policy.start_after_agent_ms > 0 =>
            {
                9
            }
            Command::VolumeDirectory { .. } => 6,
            Command::Setting { key, .. } => match key.as_str() {
                "vm_restart_delay_ms" | "fence_delay_ms" => 9,
                "last_man_standing" => 5,
                "trim_period_ms" => 4,
                _ => 0,
            },
            _ => 0,
        };
        (needed > self.level).then_some(needed)
    }
}

impl ClusterDb {
    pub(crate) fn rules(&self) -> Rules {
        Rules::of(self.feature_level)
    }
}
