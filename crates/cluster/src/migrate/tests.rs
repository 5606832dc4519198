use super::*;
use crate::db::FEATURE_LEVEL;
use crate::db::tests::{Bed, n};

const MIGRATION: Command = Command::MigrateTo { level: BASE_LEVEL };

/// Three running nodes.
fn old_cluster(level: u32) -> Bed {
    let mut bed = Bed::nodes(3);
    bed.db.feature_level = level;
    bed.db.nodes.values_mut().for_each(|node| node.feature_level = level);
    bed
}

fn upgrade(bed: &mut Bed, node: u32) {
    bed.ok(Command::NodeVersion { node: n(node), feature_level: FEATURE_LEVEL, version: "2".into() });
}

fn planned(bed: &Bed) -> Option<Command> {
    plan(&bed.db, &bed.db.nodes.keys().copied().map(VoterId::from).collect())
}

#[test]
fn a_running_older_node_delays_the_migration_and_a_dead_one_does_not() {
    let mut bed = old_cluster(7);
    upgrade(&mut bed, 1);
    upgrade(&mut bed, 2);
    assert_eq!(planned(&bed), None);
    assert!(obstacle(&bed.db).unwrap().contains("stop csvd on n3,"));
    bed.refused(MIGRATION, "n3 runs an older release");

    bed.down(3);
    bed.ok(planned(&bed).unwrap());
    assert_eq!((bed.db.feature_level, planned(&bed), obstacle(&bed.db)), (BASE_LEVEL, None, None));
    assert_eq!(bed.ok(MIGRATION), Applied::Unchanged);
}

#[test]
fn the_upgraded_nodes_need_quorum() {
    let mut bed = old_cluster(7);
    upgrade(&mut bed, 1);
    bed.down(2);
    bed.down(3);
    assert_eq!(planned(&bed), None);
    assert_eq!(plan(&bed.db, &[n(1).into(), n(2).into(), VoterId::WITNESS].into()), Some(MIGRATION));
}

#[test]
fn a_node_that_missed_the_migration_rejoins_only_after_its_upgrade() {
    let mut bed = old_cluster(7);
    upgrade(&mut bed, 1);
    upgrade(&mut bed, 2);
    bed.down(3);
    bed.ok(MIGRATION);
    let up = Command::NodeUp { node: n(3), incarnation: 9 };
    bed.refused(up.clone(), "wrong version");
    upgrade(&mut bed, 3);
    bed.ok(up);
}

#[test]
fn an_old_log_keeps_its_refusals() {
    let mut bed = old_cluster(7);
    bed.refused(Command::Setting { key: "fence_delay_ms".into(), value: "1000".into() }, "feature level 9");
    bed.setting("last_man_standing", "true");
}

#[test]
fn a_cluster_whose_nodes_are_all_upgraded_only_raises_its_level() {
    let mut bed = old_cluster(10);
    assert!(is_pending(&bed.db));
    (1..=3).for_each(|node| upgrade(&mut bed, node));
    assert_eq!(planned(&bed), Some(Command::RaiseFeatureLevel { level: BASE_LEVEL }));
    bed.ok(planned(&bed).unwrap());
    assert!(!is_pending(&bed.db));
}

#[test]
fn a_stored_migration_replays_as_it_was_applied() {
    for (before, after) in [(7, 11), (10, 10)] {
        let mut bed = old_cluster(before);
        (1..=3).for_each(|node| upgrade(&mut bed, node));
        bed.ok(Command::Migrate);
        assert_eq!(bed.db.feature_level, after);
    }
}
