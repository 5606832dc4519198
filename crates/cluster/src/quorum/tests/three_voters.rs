//! The default: a cluster keeps three voters.

use super::*;

fn cluster(nodes: u32, witness: bool) -> Bed {
    let mut bed = bed(nodes, witness, true);
    bed.setting("last_man_standing", "false");
    bed.setting("quarantine_failures", "0");
    bed
}

fn leave(bed: &mut Bed, node: u32) {
    bed.ok(Command::NodeLeave { node: n(node), incarnation: bed.db.nodes[&n(node)].incarnation });
}

fn settled(bed: &Bed, ups: &[u32], before: &[u64], witness_up: bool) -> BTreeSet<VoterId> {
    let mut current = voters(before);
    settle(bed, &up(ups), &mut current, witness_up);
    current
}

#[test]
fn where_voters_come_to_rest() {
    /// Nodes, witness configured, up, witness up, before, after.
    type Case<'a> = (u32, bool, &'a [u32], bool, &'a [u64], &'a [u64]);
    let cases: &[Case<'_>] = &[
        (3, false, &[2, 3], false, &[1, 2, 3], &[1, 2, 3]),
        (2, true, &[2], true, &[1, 2, W], &[1, 2, W]),
        (2, true, &[1, 2], false, &[1, 2, W], &[1, 2, W]),
        (3, true, &[2, 3], true, &[1, 2, 3], &[2, 3, W]),
        (3, true, &[3], true, &[2, 3, W], &[2, 3, W]),
        (4, false, &[1, 3, 4], false, &[1, 2, 3], &[1, 3, 4]),
        (4, false, &[3, 4], false, &[1, 3, 4], &[1, 3, 4]),
        (4, true, &[1, 2, 3, 4], true, &[1, 2, 3], &[1, 2, 3, 4, W]),
        (5, false, &[3, 4, 5], false, &[1, 2, 3, 4, 5], &[3, 4, 5]),
        (5, false, &[4, 5], false, &[3, 4, 5], &[3, 4, 5]),
        // Clusters that have shrunk already, as soon as two voters are available.
        (3, false, &[1, 3], false, &[1], &[1, 2, 3]),
        (2, true, &[2], true, &[2], &[1, 2, W]),
        (3, false, &[1], false, &[1], &[1]),
        // There is no third voter: two would tolerate fewer failures than one.
        (2, false, &[1, 2], false, &[1, 2], &[1]),
        (1, true, &[1], true, &[1], &[1]),
        (2, true, &[1, 2], false, &[1], &[1]),
    ];
    for case @ (nodes, witness, ups, witness_up, before, after) in cases {
        let mut bed = cluster(*nodes, *witness);
        follow(&mut bed, &up(ups));
        assert_eq!(settled(&bed, ups, before, *witness_up), voters(after), "{case:?}");
    }
}

#[test]
fn a_stopping_node_keeps_its_vote_unless_the_last_node_needs_it() {
    let (mut bed, all) = (cluster(3, false), [BTreeSet::from([1, 2, 3])]);
    assert!(!may_stop_with_vote(&bed.db, n(1), &all), "it has not announced its stop");
    leave(&mut bed, 1);
    assert!(may_stop_with_vote(&bed.db, n(1), &all));
    assert_eq!(settled(&bed, &[1, 2, 3], &[1, 2, 3], false), voters(&[1, 2, 3]));
    bed.down(1);
    leave(&mut bed, 2);
    assert!(!may_stop_with_vote(&bed.db, n(2), &all));
    let first = target_voters(&bed.db, &up(&[1, 2, 3]), &voters(&[1, 2, 3]), false);
    assert_eq!(first.voters, voters(&[2, 3]), "n1 is still heard, but has said goodbye");
    assert_eq!(settled(&bed, &[2, 3], &[1, 2, 3], false), voters(&[3]));
    bed.down(2);
    assert_eq!(settled(&bed, &[2, 3], &[3], false), voters(&[3]));
    bed.up(1);
    assert_eq!(settled(&bed, &[1, 3], &[3], false), voters(&[1, 2, 3]));
}

#[test]
fn a_graceful_stop_does_not_depend_on_the_witness() {
    let mut bed = cluster(2, true);
    leave(&mut bed, 1);
    assert!(!may_stop_with_vote(&bed.db, n(1), &[BTreeSet::from([1, 2, W])]));
    assert_eq!(settled(&bed, &[1, 2], &[1, 2, W], true), voters(&[2]));
    bed.down(1);
    assert_eq!(settled(&bed, &[2], &[2], true), voters(&[1, 2, W]));
}

#[test]
fn an_evicted_node_is_no_third_voter() {
    let mut bed = cluster(3, false);
    bed.down(3);
    bed.ok(Command::NodeEvict { node: n(3) });
    assert_eq!(settled(&bed, &[1, 2], &[1, 2, 3], false), voters(&[1]));
    let mut bed = cluster(4, false);
    follow(&mut bed, &up(&[1, 2]));
    bed.ok(Command::NodeEvict { node: n(3) });
    assert_eq!(settled(&bed, &[1, 2], &[1, 2, 3], false), voters(&[1, 2, 4]));
}

#[test]
fn shrinking_further_needs_the_feature_level() {
    let mut bed = Bed::nodes(3);
    bed.db.feature_level = 4;
    bed.refused(Command::Setting { key: "last_man_standing".into(), value: "true".into() }, "level");
}

proptest! {
    #![proptest_config(crate::db::tests::cases(300))]

    /// Not even between two steps.
    #[test]
    fn no_history_of_failures_leaves_fewer_than_three(
        nodes in 2..=6u32,
        witness: bool,
        changes in prop::collection::vec((1..=7u32, 0..4u8), 0..40),
    ) {
        let witness = witness || nodes == 2;
        let mut bed = cluster(nodes, witness);
        let mut ups: BTreeSet<NodeId> = bed.db.nodes.keys().copied().collect();
        let (mut witness_up, mut current) = (witness, voters(&[1]));
        settle(&bed, &ups, &mut current, witness_up);
        for (who, steps) in changes {
            if who > nodes {
                witness_up = witness && !witness_up;
            } else if !ups.remove(&n(who)) {
                ups.insert(n(who));
            }
            if nodes == 3 && !witness && ups.len() >= 2 {
                prop_assert!(has_quorum(&current, &live(&ups, false)), "{:?} of {:?}", ups, current);
            }
            if has_quorum(&current, &live(&ups, witness_up)) {
                follow(&mut bed, &ups);
                for _ in 0..steps {
                    current = target_voters(&bed.db, &ups, &current, witness_up).voters;
                    prop_assert!(current.len() >= 3, "{:?}", current);
                }
            }
        }
    }
}
