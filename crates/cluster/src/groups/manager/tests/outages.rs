//! What becomes of the VM of a node that is lost, returns, or keeps failing.

use super::super::{GroupView, plan};
use crate::db::tests::{Bed, n, new_resource};
use crate::db::{Command, GroupPolicy, GroupState, NewResource, Node, ResourceState};
use crate::failover::NodeReport;
use crate::groups::capacity::stranded_vms;
use crate::groups::paused::PausedGuests;
use crate::groups::start_order::awaited_agents;

fn add_vm(bed: &mut Bed, name: &str, node: u32) {
    bed.ok(Command::GroupAdd { name: name.into(), policy: GroupPolicy::default() });
    let properties = [("memory_mib".into(), "600".into())].into();
    bed.ok(Command::ResourceAdd {
        resource: NewResource { kind: "VirtualMachine".into(), properties, ..new_resource(name, name, "") },
    });
    bed.ok(Command::GroupOnline { name: name.into() });
    bed.assign_group(name, node);
    bed.ok(bed.group_status_command(name, GroupState::Online, ResourceState::Online));
}

fn running() -> Bed {
    let mut bed = Bed::nodes(3);
    bed.setting("balance", "off");
    add_vm(&mut bed, "vm", 2);
    bed.now += 60_000;
    bed
}

fn lost() -> Bed {
    let mut bed = running();
    bed.down(2);
    bed
}

fn view(bed: &Bed) -> GroupView {
    let report = |node: &Node| {
        (node.id, NodeReport { incarnation: node.incarnation, memory_mib: 1000, ..NodeReport::default() })
    };
    let reports = bed.db.nodes.values().filter(|node| node.is_up()).map(report).collect();
    GroupView {
        now_unix_ms: bed.now,
        wall_unix_ms: bed.now,
        utc_offset_min: 0,
        me: n(1),
        reports,
        quorum_age_ms: None,
        alone_ms: None,
        led_ms: None,
    }
}

fn restarts(bed: &Bed) -> bool {
    matches!(plan(&bed.db, &view(bed))[..], [Command::GroupAssign { .. }])
}

#[test]
fn a_vm_waits_for_its_node_until_the_delay_is_over() {
    let mut bed = lost();
    bed.now += 19_000;
    assert!(!restarts(&bed));
    bed.now += 1_000;
    assert!(restarts(&bed));
    assert_eq!(
        plan(&bed.db, &GroupView { quorum_age_ms: Some(1_000), ..view(&bed) }),
        [],
        "the network has only just returned"
    );
}

#[test]
fn the_takeover_of_the_witness_counts_towards_the_delay_only_for_two_nodes() {
    for (nodes, alone_ms, is_restarted) in [(2, 19_000, false), (2, 20_000, true), (3, 60_000, false)] {
        let mut bed = Bed::nodes(nodes);
        add_vm(&mut bed, "vm", 2);
        bed.now += 60_000;
        bed.down(2);
        bed.now += 10_000;
        let view = GroupView { quorum_age_ms: Some(11_000), alone_ms: Some(alone_ms), ..view(&bed) };
        let restarts = matches!(plan(&bed.db, &view)[..], [Command::GroupAssign { .. }]);
        assert_eq!(restarts, is_restarted, "{nodes} nodes after {alone_ms} ms");
    }
}

#[test]
fn a_proven_crash_an_order_or_a_zero_delay_restart_at_once() {
    let causes: [fn(&mut Bed); 3] = [
        |bed| bed.up(2),
        |bed| _ = bed.ok(Command::GroupOnline { name: "vm".into() }),
        |bed| bed.setting("vm_restart_delay_ms", "0"),
    ];
    for (number, cause) in causes.iter().enumerate() {
        let mut bed = lost();
        cause(&mut bed);
        assert!(restarts(&bed), "cause {number}");
    }
}

#[test]
fn of_a_resume_and_a_restart_only_the_first_applies() {
    for is_resume_first in [true, false] {
        let (mut bed, mut paused) = (lost(), PausedGuests::default());
        assert_eq!(paused.hold(&bed.db, n(2), |_| true), [("vm".to_owned(), 1)]);
        bed.now += 20_000;
        let restart = plan(&bed.db, &view(&bed)).remove(0);
        bed.up(2);
        let mut view = view(&bed);
        view.reports.get_mut(&n(2)).unwrap().paused_groups = paused.groups();
        let resume = plan(&bed.db, &view).remove(0);
        let (first, second) = if is_resume_first { (resume, restart) } else { (restart, resume) };
        bed.ok(first);
        assert!(bed.apply(second).is_err());
        assert_eq!(paused.release_stale(&bed.db, n(2)).is_empty(), is_resume_first);
    }
}

#[test]
fn a_guest_that_fencing_does_not_protect_is_not_paused() {
    let mut bed = running();
    bed.db.resources.get_mut("vm").unwrap().properties.insert("allow_block_devices".into(), "true".into());
    assert_eq!(PausedGuests::default().hold(&bed.db, n(2), |_| true), []);
}

#[test]
fn a_quarantined_node_is_a_member_that_owns_nothing() {
    let mut bed = running();
    for _ in 0..3 {
        bed.down(2);
        bed.up(2);
    }
    assert!(bed.db.nodes[&n(2)].is_up() && !bed.db.nodes[&n(2)].takes_volumes());
    bed.ok(Command::GroupResume {
        name: "vm".into(),
        generation: 1,
        incarnation: bed.db.nodes[&n(2)].incarnation,
    });
    bed.ok(bed.group_status_command("vm", GroupState::Online, ResourceState::Online));
    assert!(matches!(plan(&bed.db, &view(&bed))[..], [Command::GroupRelease { to: Some(_), .. }]));
    bed.ok(Command::NodeClearQuarantine { node: n(2) });
    assert!(bed.db.nodes[&n(2)].takes_volumes());
}

#[test]
fn a_group_that_keeps_failing_tries_every_node() {
    let mut bed = running();
    for (generation, from, to) in [(1, 2, 1), (2, 1, 3)] {
        bed.ok(bed.group_status_command(
            "vm",
            GroupState::Failed { reason: "it exited".into() },
            ResourceState::Failed,
        ));
        bed.ok(plan(&bed.db, &view(&bed)).remove(0));
        bed.ok(Command::GroupReleased { name: "vm".into(), generation, node: n(from) });
        bed.ok(bed.group_status_command("vm", GroupState::Online, ResourceState::Online));
        assert_eq!(bed.db.groups["vm"].owner, Some(n(to)));
    }
}

#[test]
fn vms_without_room_for_a_failover_are_named() {
    let mut bed = running();
    add_vm(&mut bed, "first", 1);
    assert!(stranded_vms(&bed.db, &view(&bed), n(2)).is_empty());
    add_vm(&mut bed, "third", 3);
    assert_eq!(stranded_vms(&bed.db, &view(&bed), n(2)), ["vm"]);
}

/// "app" is to start after "db", which has just come online on n2.
fn starting_after(start_after_delay_ms: u64, start_after_agent_ms: u64) -> Bed {
    let mut bed = Bed::nodes(3);
    bed.now += 60_000;
    add_vm(&mut bed, "db", 2);
    let policy = GroupPolicy {
        start_after: vec!["db".into()],
        start_after_delay_ms,
        start_after_agent_ms,
        ..GroupPolicy::default()
    };
    bed.ok(Command::GroupAdd { name: "app".into(), policy });
    bed.ok(Command::GroupOnline { name: "app".into() });
    bed
}

#[test]
fn a_group_starts_a_delay_after_the_one_before() {
    let mut bed = starting_after(30_000, 0);
    bed.now += 29_000;
    assert!(!restarts(&bed) && awaited_agents(&bed.db, n(2), bed.now).is_empty());
    bed.now += 1_000;
    assert!(restarts(&bed));
}

#[test]
fn a_group_waits_for_the_guest_agent_up_to_its_limit() {
    let mut bed = starting_after(0, 600_000);
    let generation = bed.db.groups["db"].generation;
    assert_eq!(
        awaited_agents(&bed.db, n(2), bed.now),
        [("db".into(), (generation, vec!["db".into()]))].into()
    );
    for (reported, starts) in [(generation - 1, false), (generation, true)] {
        let mut view = view(&bed);
        view.reports.get_mut(&n(2)).unwrap().ready_groups.insert("db".into(), reported);
        assert_eq!(matches!(plan(&bed.db, &view)[..], [Command::GroupAssign { .. }]), starts);
    }
    bed.now += 600_000;
    assert!(restarts(&bed) && awaited_agents(&bed.db, n(2), bed.now).is_empty());
}

#[test]
fn a_new_leader_does_not_trust_the_age_of_a_failure_for_an_unfenced_application() {
    let mut bed = Bed::nodes(3);
    bed.ok(Command::GroupAdd { name: "app".into(), policy: GroupPolicy::default() });
    bed.ok(Command::ResourceAdd { resource: new_resource("app", "app", "") });
    bed.ok(Command::GroupOnline { name: "app".into() });
    bed.assign_group("app", 2);
    bed.ok(bed.group_status_command("app", GroupState::Online, ResourceState::Online));
    bed.down(2);
    bed.now += 70 * 60_000;
    let wait_ms = crate::timers::Timers::of(&bed.db).presumed_stopped_ms;
    let after = |led_ms| plan(&bed.db, &GroupView { led_ms: Some(led_ms), ..view(&bed) });
    assert_eq!(after(wait_ms - 1), []);
    assert!(matches!(after(wait_ms)[..], [Command::GroupAssign { .. }]));
}
