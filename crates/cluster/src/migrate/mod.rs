//! Opens the stored database of a cluster that is too old for a rolling upgrade.
//!
//! Below [`BASE_LEVEL`], csvd runs only Raft and membership. Each node replays its log under the `Rules` of the stored level,
//! and records its version. The leader then submits one command, after which volumes and groups start.

mod replay;
#[cfg(test)]
mod tests;

pub(crate) use replay::Rules;

use crate::db::{Answer, Applied, ClusterDb, Command, Node, NodeState, Refused};
use crate::quorum::{VoterId, majority};
use std::collections::BTreeSet;
use uuid::{Builder, Uuid};

/// The lowest feature level at which this release runs volumes and groups.
pub const BASE_LEVEL: u32 = 11;

#[must_use]
pub fn is_pending(db: &ClusterDb) -> bool {
    db.initialised() && db.feature_level < BASE_LEVEL
}

fn is_upgraded(node: &Node) -> bool {
    node.feature_level >= BASE_LEVEL
}

/// An older node that is not declared down may still run guests, and the migration would stop its csvd.
fn blocks(node: &Node, level: u32) -> bool {
    node.feature_level < level && matches!(node.state, NodeState::Up | NodeState::Isolated)
}

/// Why the cluster cannot run yet, and the remedy.
#[must_use]
pub fn obstacle(db: &ClusterDb) -> Option<String> {
    is_pending(db).then(|| {
        let older = db.nodes.values().filter(|node| !is_upgraded(node)).map(|node| node.name.as_str());
        format!(
            "the cluster has feature level {}, and is migrated once a quorum of its nodes runs this release and no older \
             node runs; stop csvd on {}, upgrade the package there and start csvd",
            db.feature_level,
            older.collect::<Vec<_>>().join(", ")
        )
    })
}

/// The migration, once the upgraded nodes have quorum. A node that is down does not delay it.
#[must_use]
pub fn plan(db: &ClusterDb, voters: &BTreeSet<VoterId>) -> Option<Command> {
    let is_ready =
        |voter: &&VoterId| voter.node().is_none_or(|id| db.nodes.get(&id).is_some_and(is_upgraded));
    let has_quorum = voters.iter().filter(is_ready).count() >= majority(voters.len());
    let is_due = is_pending(db) && has_quorum && !db.nodes.values().any(|node| blocks(node, BASE_LEVEL));
    // The previous release reports the same level as this one. It applies a raise alike, and stops at `MigrateTo`.
    is_due.then(|| match db.nodes.values().all(is_upgraded) {
        true => Command::RaiseFeatureLevel { level: BASE_LEVEL },
        false => Command::MigrateTo { level: BASE_LEVEL },
    })
}

pub(crate) fn apply(db: &mut ClusterDb, at_unix_ms: u64, level: u32) -> Answer {
    if !db.initialised() || db.feature_level >= level {
        return Ok(Applied::Unchanged);
    }
    if let Some(node) = db.nodes.values().find(|node| blocks(node, level)) {
        let why = format!("{} runs an older release; stop its csvd, and upgrade it", node.name);
        return Err(Refused::CannotRaise { to: level, why });
    }
    db.set_feature_level(at_unix_ms, level)
}

/// Applies [`Command::Migrate`] as the release that submitted it did.
pub(crate) fn replay_migration(db: &mut ClusterDb, at_unix_ms: u64) -> Answer {
    if db.feature_level < 10 { apply(db, at_unix_ms, 11) } else { Ok(Applied::Unchanged) }
}

impl ClusterDb {
    /// The ID of the VM that had this name before VMs had IDs. Its snapshots record only the name and are immutable, so the ID is
    /// derived and not stored. The hash is FNV-1a, and is part of the format.
    #[must_use]
    pub fn adopted_id(&self, name: &str) -> Uuid {
        const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = (1 << 88) + 0x13b;
        let bytes = name.bytes().chain(self.id.into_bytes());
        let hash = bytes.fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME));
        Builder::from_custom_bytes(hash.to_be_bytes()).into_uuid()
    }
}
