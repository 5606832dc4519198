use super::*;
use crate::db::tests::{Bed, n, new_resource};
use crate::db::{GroupPolicy, MoveCause, MoveKind};
use crate::groups::manager::{self, GroupView};

fn reports(db: &ClusterDb) -> BTreeMap<NodeId, NodeReport> {
    let report =
        |node: &Node| (node.id, NodeReport { incarnation: node.incarnation, ..NodeReport::default() });
    db.nodes.values().filter(|node| node.is_up()).map(report).collect()
}

fn local(bed: &Bed, node: u32, now_ms: u64) -> Local {
    let incarnation = bed.db.nodes[&n(node)].incarnation;
    Local { me: n(node), incarnation, has_quorum: true, has_resources: false, now_ms }
}

/// Carries out what the node proposes in the second half of its stop.
fn release(bed: &mut Bed, node: u32) -> Next {
    loop {
        match Stop::default().release(&bed.db, local(bed, node, 0)) {
            Next::Propose(command) => drop(bed.ok(*command)),
            last @ (Next::Wait | Next::Done | Next::GiveUp) => return last,
        }
    }
}

fn announce(bed: &mut Bed, node: u32) {
    bed.ok(Command::NodeLeave { node: n(node), incarnation: bed.db.nodes[&n(node)].incarnation });
}

fn dismissed(bed: &mut Bed, voters: &[u32]) -> Vec<u32> {
    let voters = voters.iter().map(|node| n(*node).into()).collect();
    if let Some(command) = plan(&bed.db, &reports(&bed.db), &voters, bed.now) {
        bed.ok(command);
    }
    bed.db
        .nodes
        .values()
        .filter(|node| node.stop_stage == StopStage::Dismissed)
        .map(|node| node.id.0)
        .collect()
}

fn add_group(bed: &mut Bed, name: &str, kind: &str, policy: GroupPolicy, node: u32) {
    bed.ok(Command::GroupAdd { name: name.into(), policy });
    let resource = crate::db::NewResource { kind: kind.into(), ..new_resource(name, name, "") };
    bed.ok(Command::ResourceAdd { resource });
    bed.ok(Command::GroupOnline { name: name.into() });
    bed.assign_group(name, node);
    bed.ok(bed.group_status_command(name, GroupState::Online, crate::db::ResourceState::Online));
}

fn view(bed: &Bed) -> GroupView {
    GroupView {
        now_unix_ms: bed.now,
        wall_unix_ms: bed.now,
        utc_offset_min: 0,
        me: n(1),
        reports: reports(&bed.db),
        quorum_age_ms: None,
        alone_ms: None,
        led_ms: None,
    }
}

fn group_plan(bed: &Bed) -> Vec<Command> {
    manager::plan(&bed.db, &view(bed))
}

#[test]
fn a_node_keeps_its_volume_and_its_vote_while_a_stopping_peer_works() {
    let mut bed = Bed::nodes(3);
    bed.volume("A", 1);
    (1..=3).for_each(|node| announce(&mut bed, node));
    assert_eq!(release(&mut bed, 1), Next::Wait);
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [0; 0], "it owns the volume");
    assert_eq!(release(&mut bed, 2), Next::Wait);
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [0; 0], "n3 needs a second vote");
    release(&mut bed, 3);
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [1, 2, 3]);
    assert_eq!(release(&mut bed, 1), Next::Done);
}

#[test]
fn a_node_that_nobody_needs_goes_at_once() {
    let mut bed = Bed::nodes(3);
    release(&mut bed, 1);
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [1]);
    assert!(!is_shutting_down(&bed.db, &reports(&bed.db)));
    bed.refused(Command::NodeResume { node: n(1) }, "stopping");
}

#[test]
fn waits_outlast_the_longest_shutdown_timeout_and_then_end() {
    let mut bed = Bed::nodes(2);
    add_group(&mut bed, "vm", "VirtualMachine", GroupPolicy::default(), 2);
    bed.db.resources.get_mut("vm").unwrap().properties.insert("shutdown_timeout_s".into(), "86400".into());
    announce(&mut bed, 2);
    release(&mut bed, 1);
    let (mut idle, mut working, mut alone) = (Stop::default(), Stop::default(), Stop::default());
    for (now_ms, expected) in [(0, Next::Wait), (86_399_999, Next::Wait), (87_000_000, Next::GiveUp)] {
        assert_eq!(idle.release(&bed.db, local(&bed, 1, now_ms)), expected);
        assert_eq!(working.groups(&bed.db, local(&bed, 2, now_ms)), expected);
        let partitioned = Local { has_quorum: false, has_resources: true, ..local(&bed, 2, now_ms) };
        assert_eq!(alone.groups(&bed.db, partitioned), expected);
    }
    assert_eq!(Stop::default().groups(&bed.db, Local { has_quorum: false, ..local(&bed, 2, 0) }), Next::Done);
}

#[test]
fn a_shutdown_reverses_the_start_order_and_everything_starts_again() {
    let mut bed = Bed::nodes(2);
    let policy = |priority, after: &[&str]| GroupPolicy {
        priority,
        start_after: after.iter().map(ToString::to_string).collect(),
        ..GroupPolicy::default()
    };
    add_group(&mut bed, "db", "VirtualMachine", policy(1000, &[]), 1);
    add_group(&mut bed, "app", "VirtualMachine", policy(3000, &["db"]), 2);
    add_group(&mut bed, "manual", "VirtualMachine", policy(0, &[]), 1);
    add_group(&mut bed, "plain", "VirtualMachine", policy(2000, &[]), 2);
    add_group(&mut bed, "share", "FileShare", policy(1000, &[]), 1);
    add_group(&mut bed, "console", "IPAddress", policy(1000, &[]), 2);
    bed.ok(Command::ClusterShutdown { reason: "test".into() });
    let mut rounds = Vec::new();
    while let commands @ [_, ..] = &group_plan(&bed)[..] {
        let mut round = Vec::new();
        for command in commands {
            let Command::GroupRelease { name, generation, to: None, .. } = command.clone() else {
                panic!("{command:?}")
            };
            bed.ok(command.clone());
            let node = bed.db.groups[&name].owner.unwrap();
            bed.ok(Command::GroupReleased { name: name.clone(), generation, node });
            round.push(name);
        }
        rounds.push(round.join(" "));
    }
    assert_eq!(rounds, ["manual", "plain", "app", "db", "share", "console"]);
    assert!(bed.db.groups.values().all(|group| group.want_online && group.ordered_unix_ms.is_some()));
    bed.up(1);
    assert_eq!(group_plan(&bed), [], "n2 is still stopping");
    bed.up(2);
    assert!(!group_plan(&bed).is_empty());
}

#[test]
fn a_node_that_boots_joins_a_shutdown_only_while_that_is_under_way() {
    let mut bed = Bed::nodes(3);
    bed.ok(Command::ClusterShutdown { reason: "test".into() });
    bed.up(1);
    let mut heard = reports(&bed.db);
    assert!(matches!(
        plan(&bed.db, &heard, &BTreeSet::new(), bed.now),
        Some(Command::ClusterShutdown { .. })
    ));
    heard.values_mut().skip(1).for_each(|report| report.incarnation += 1);
    assert_eq!(
        plan(&bed.db, &heard, &BTreeSet::new(), bed.now),
        None,
        "the power failed, and all nodes have booted"
    );
}

#[test]
fn no_guest_is_handed_over_to_a_stopping_node_which_waits_until_the_move_is_cancelled() {
    let mut bed = Bed::nodes(2);
    add_group(&mut bed, "vm", "VirtualMachine", GroupPolicy::default(), 1);
    let (name, generation, reason) = ("vm".to_owned(), bed.db.groups["vm"].generation, String::new());
    let (how, cause) = (MoveKind::Live, MoveCause::Order);
    bed.ok(Command::GroupRelease {
        name: name.clone(),
        generation,
        to: Some(n(2)),
        how,
        reason: reason.clone(),
        cause,
    });
    announce(&mut bed, 2);
    bed.refused(Command::GroupMigrated { name: name.clone(), generation, node: n(1) }, "stopping");
    assert_eq!(Stop::default().groups(&bed.db, local(&bed, 2, 0)), Next::Wait);
    bed.ok(Command::GroupReleaseCancelled { name, generation, node: n(1), reason });
    assert_eq!(Stop::default().groups(&bed.db, local(&bed, 2, 0)), Next::Done);
}

#[test]
fn a_node_that_rejoins_during_a_shutdown_gets_its_paused_guests_back_to_shut_them_down() {
    let mut bed = Bed::nodes(2);
    add_group(&mut bed, "vm", "VirtualMachine", GroupPolicy::default(), 2);
    bed.ok(Command::ClusterShutdown { reason: "test".into() });
    bed.up(2);
    announce(&mut bed, 2);
    assert_eq!(
        Stop::default().groups(&bed.db, Local { has_resources: true, ..local(&bed, 2, 0) }),
        Next::Wait
    );
    let mut view = view(&bed);
    view.reports.get_mut(&n(2)).unwrap().paused_groups.insert("vm".into(), bed.db.groups["vm"].generation);
    assert!(matches!(manager::plan(&bed.db, &view)[..], [Command::GroupResume { .. }]));
}

#[test]
fn a_shutdown_waits_for_a_lost_node_with_guests_as_a_failover_would() {
    let mut bed = Bed::nodes(3);
    add_group(&mut bed, "vm", "VirtualMachine", GroupPolicy::default(), 3);
    bed.ok(Command::ClusterShutdown { reason: "test".into() });
    bed.down(3);
    assert_eq!([release(&mut bed, 1), release(&mut bed, 2)], [Next::Wait, Next::Wait]);
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [0; 0]);
    bed.now += bed.db.settings.vm_restart_delay_ms;
    assert_eq!(dismissed(&mut bed, &[1, 2, 3]), [1, 2]);
}
