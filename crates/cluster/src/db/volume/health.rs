//! Properties that record damage to a volume's file system, and repairs in progress.
//!
//! The owner's csvd or a check records damage; only a complete check or repair removes the record. While it exists,
//! the volume stays with its owner, because the next mount may fail. A node that repairs a volume holds a claim, which
//! keeps the volume offline. A claim has no time limit: a repair that was interrupted has to be run again.

use super::Volume;
pub use super::keys::{damage_key, repair_key, sign_key};
use crate::db::ClusterDb;
use csv_types::{LifeSign, NodeId};

/// What to do about damage.
#[must_use]
pub fn repair_advice(volume: &str) -> String {
    format!("stop its VMs, then run `csvctl volume offline {volume}` and `csvctl volume repair {volume}`")
}

/// The recorded damage, if any.
#[must_use]
pub fn damage<'a>(db: &'a ClusterDb, volume: &str) -> Option<&'a str> {
    db.properties.get(&damage_key(volume)).map(String::as_str)
}

/// The recorded disk heartbeat, if any. A LUN with an earlier one is an outdated copy.
#[must_use]
pub fn noted_sign(db: &ClusterDb, volume: &str) -> Option<LifeSign> {
    db.properties.get(&sign_key(volume)).and_then(|text| text.parse().ok())
}

/// Why the volume must not be moved or remounted on purpose. An owner that is stopping unmounts it anyway, so it may.
#[must_use]
pub fn move_refusal(db: &ClusterDb, volume: &Volume) -> Option<String> {
    let damage = damage(db, &volume.name)?;
    let is_leaving = volume.owner.and_then(|owner| db.nodes.get(&owner)).is_some_and(|owner| owner.leaving);
    (!is_leaving).then(|| {
        let advice = repair_advice(&volume.name);
        format!("its file system is damaged ({damage}) and might not mount again; {advice}")
    })
}

/// The nodes that claim to repair the volume, including evicted ones.
#[must_use]
pub fn repairers(db: &ClusterDb, volume: &str) -> Vec<NodeId> {
    let prefix = super::keys::repair_prefix(volume);
    let nodes = db.properties.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(&prefix));
    nodes.filter_map(|node| node.parse().ok().map(NodeId)).collect()
}

/// Whether the node may register a reservation key. A repair that another node has taken over was fenced, and a new key
/// would let it write again.
#[must_use]
pub fn may_register(db: &ClusterDb, volume: &str, node: NodeId, runs_repair: bool) -> bool {
    !runs_repair || repairers(db, volume) == [node]
}

/// Why the volume must stay offline and in the cluster.
#[must_use]
pub fn repair_refusal(db: &ClusterDb, volume: &str) -> Option<String> {
    let node = db.node_name(*repairers(db, volume).first()?);
    Some(format!(
        "{node} is repairing it; wait for that. If the repair was interrupted, run `csvctl volume repair {volume}` again \
         on {node}, or on another node if {node} is down"
    ))
}

/// The cluster property that exists until the volume with this ID has passed its deferred fence test.
#[must_use]
pub fn fence_test_key(volume: impl std::fmt::Display) -> String {
    format!("fence-test-pending.{volume}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::Command;
    use crate::db::tests::{Bed, n};

    fn damaged() -> Bed {
        let mut bed = Bed::nodes(3);
        bed.volume("V", 1);
        bed.ok(Command::Property { key: damage_key("V"), value: Some("bad inode".into()) });
        bed
    }

    fn release(bed: &Bed, to: u32) -> Command {
        let epoch = bed.db.volumes["V"].epoch;
        Command::VolumeRelease { name: "V".into(), epoch, to: Some(n(to)), reason: "test".into() }
    }

    #[test]
    fn a_damaged_volume_moves_only_when_its_owner_stops() {
        let mut bed = damaged();
        bed.refused(release(&bed, 2), "volume repair V");
        bed.refused(release(&bed, 1), "bad inode");
        bed.ok(Command::NodeLeave { node: n(1), incarnation: 1 });
        bed.ok(release(&bed, 2));
    }

    #[test]
    fn earlier_feature_levels_apply_a_move_as_before() {
        let mut bed = damaged();
        bed.db.feature_level = 4;
        bed.ok(release(&bed, 2));
    }

    #[test]
    fn a_node_that_runs_a_repair_registers_only_while_it_has_the_only_claim() {
        let mut bed = damaged();
        let claim = |node, is_held: bool| Command::Property {
            key: repair_key("V", n(node)),
            value: is_held.then(String::new),
        };
        for (command, expected, when) in [
            (claim(1, true), true, "it has the only claim"),
            (claim(2, true), false, "n2 is fencing it"),
            (claim(1, false), false, "n2 has taken over"),
            (claim(2, false), false, "n2 has finished, and the volume may be mounted"),
        ] {
            bed.ok(command);
            assert_eq!(may_register(&bed.db, "V", n(1), true), expected, "{when}");
            assert!(may_register(&bed.db, "V", n(1), false), "its repair has exited, and {when}");
        }
    }

    #[test]
    fn a_repair_keeps_its_volume_offline_and_in_the_cluster() {
        let mut bed = damaged();
        let (name, epoch) = (|| "V".to_owned(), bed.db.volumes["V"].epoch);
        bed.ok(Command::VolumeOffline { name: name(), reason: "test".into() });
        bed.ok(Command::VolumeReleased { name: name(), epoch, node: n(1) });
        bed.ok(Command::Property { key: repair_key("V", n(2)), value: Some(String::new()) });
        assert_eq!(repairers(&bed.db, "V"), [n(2)]);
        bed.refused(Command::VolumeBringOnline { name: name() }, "n2 is repairing");
        bed.refused(Command::VolumeRemove { name: name() }, "n2 is repairing");
        bed.ok(Command::Property { key: repair_key("V", n(2)), value: None });
        bed.ok(Command::VolumeRemove { name: name() });
        assert_eq!(damage(&bed.db, "V"), None);
    }
}
