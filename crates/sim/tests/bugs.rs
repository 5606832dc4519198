//! Bugs put back one at a time: the simulation must find each within so many seeds, and find nothing wrong with the same
//! seeds without it.

use csv_sim::faults::{Fault, Plan};
use csv_sim::rng::Rng;
use csv_sim::{Bugs, Failure, Sim, run};
use csv_types::NodeId;

const SEEDS: u64 = 1000;

/// Finds the bug, by a broken invariant with one of these words.
fn finds(bugs: Bugs, words: &[&str]) {
    finds_in(|seed, bugs| run(seed, bugs).map(drop), bugs, words);
}

fn finds_in(run: impl Fn(u64, Bugs) -> Result<(), Box<Failure>>, bugs: Bugs, words: &[&str]) {
    for seed in 0..SEEDS {
        if let Err(failure) = run(seed, bugs) {
            println!("found by seed {seed} at {} ms: {}", failure.at_ms, failure.what);
            assert!(words.iter().any(|word| failure.what.contains(word)), "by something else: {failure}");
            if let Err(failure) = run(seed, Bugs::default()) {
                panic!("seed {seed} fails without the bug too: {failure}");
            }
            return;
        }
    }
    panic!("{bugs:?} was not found within {SEEDS} seeds");
}

const DATA: [&str; 4] = ["freed under a layout", "writes block", "shows", "both have volume"];

#[test]
fn a_grant_during_recall_is_found() {
    finds(Bugs { grant_during_recall: true, ..Bugs::default() }, &DATA);
}

#[test]
fn a_fence_without_abort_is_found() {
    finds(Bugs { fence_without_abort: true, ..Bugs::default() }, &["which was fenced"]);
}

#[test]
fn a_take_over_without_fence_is_found() {
    let words = ["which was fenced", "both have volume", "commits in epoch", "begins epoch"];
    finds(Bugs { take_without_fence: true, ..Bugs::default() }, &[&words[..], &DATA[..]].concat());
}

#[test]
fn an_epoch_not_checked_is_found() {
    finds(Bugs { epoch_not_checked: true, ..Bugs::default() }, &[&DATA[..], &["begins epoch"]].concat());
}

#[test]
fn a_lease_that_stands_for_a_fence_is_found() {
    finds(Bugs { lease_instead_of_fence: true, ..Bugs::default() }, &DATA);
}

/// A cluster with one volume, and these faults.
fn scenario(seed: u64, nodes: u32, faults: Vec<(u64, Fault)>, bugs: Bugs) -> Result<(), Box<Failure>> {
    run_plan(seed, plan(nodes, faults), bugs)
}

/// The same on three nodes that have groups too.
fn scenario_of_groups(seed: u64, faults: Vec<(u64, Fault)>, bugs: Bugs) -> Result<(), Box<Failure>> {
    run_plan(seed, Plan { groups: true, ..plan(3, faults) }, bugs)
}

fn plan(nodes: u32, faults: Vec<(u64, Fault)>) -> Plan {
    Plan {
        nodes,
        volumes: 1,
        witness: false,
        loses_cache: false,
        aptpl: true,
        groups: false,
        stops: false,
        guest: false,
        faults,
        quiet_ms: 40_000,
    }
}

fn run_plan(seed: u64, plan: Plan, bugs: Bugs) -> Result<(), Box<Failure>> {
    Sim::with_plan(seed, plan, Rng::new(seed), bugs).run().map(drop)
}

/// Writes are late, a node cannot reach the coordinator until its lease is over, and then the volume moves.
fn moved_after_a_lost_lease(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let pair = |a, b| Fault::Pair(NodeId(a), NodeId(b), 7_000);
    let faults = vec![
        (6_000, Fault::LateWrites(0, 12_000, 25_000)),
        (8_000, pair(1, 2)),
        (8_000, pair(2, 3)),
        (Rng::new(seed).range(14_200, 15_500), Fault::Move(0, NodeId(3))),
    ];
    scenario(seed, 3, faults, bugs)
}

#[test]
fn a_reclaim_that_is_done_too_early_is_found() {
    let bugs = Bugs { reclaim_done_too_early: true, ..Bugs::default() };
    finds_in(moved_after_a_lost_lease, bugs, &DATA);
}

#[test]
fn a_session_that_is_resumed_without_reclaim_is_found() {
    let words = ["does not come back"];
    finds(Bugs { resumed_too_early: true, ..Bugs::default() }, &[&DATA[..], &words[..]].concat());
}

/// A grant must be late or lost, and others must write before the next one.
fn a_bad_network(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let faults = vec![(6_000, Fault::BadNetwork(150, 0, 100, 30_000))];
    scenario(seed, 3, faults, bugs)
}

#[test]
fn a_hole_that_its_getter_keeps_is_found() {
    finds_in(a_bad_network, Bugs { getter_keeps_hole: true, ..Bugs::default() }, &["shows write 0"]);
}

#[test]
fn a_key_that_is_revived_is_found() {
    finds(Bugs { key_revived: true, ..Bugs::default() }, &[&DATA[..], &["which was fenced"]].concat());
}

/// A node boots and is admitted, and then does not hear from the leader what comes next: that it is given up and fenced, while
/// its key is not there yet. What the leader said before arrives late.
fn cut_off_before_it_registers(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let mut rng = Rng::new(seed);
    let mut faults = Vec::new();
    for at_ms in [7_000, 18_000, 29_000] {
        let node = NodeId(if rng.below(2) == 0 { 2 } else { 3 });
        let boot_ms = at_ms + 2_500;
        faults.push((at_ms, Fault::Crash(node, boot_ms - at_ms)));
        faults.push((boot_ms + 400, Fault::BadNetwork(0, 0, 500, 400)));
        let cut = Fault::Pair(NodeId(2), NodeId(3), 6_000);
        faults.push((boot_ms + rng.range(500, 800), cut));
    }
    scenario(seed, 3, faults, bugs)
}

/// Nodes lose their paths, and processes, while writes are late: what they give up may take effect much later.
fn paths_lost_with_late_writes(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let mut rng = Rng::new(seed);
    let mut faults = vec![(6_000, Fault::LateWrites(0, 12_000, 34_000))];
    for at_ms in [8_000, 16_000, 24_000] {
        for node in 1..=3 {
            let path = Fault::Path(NodeId(node), 0, rng.range(500, 6_000));
            faults.push((at_ms + rng.range(0, 7_000), path));
            faults.push((at_ms + rng.range(0, 7_000), Fault::KillCsvfs(NodeId(node), 0)));
        }
    }
    scenario(seed, 3, faults, bugs)
}

#[test]
fn a_volume_that_is_closed_with_io_unknown_is_found() {
    let bugs = Bugs { closed_with_io_unknown: true, ..Bugs::default() };
    finds_in(paths_lost_with_late_writes, bugs, &[&DATA[..], &["commits in epoch", "begins epoch"]].concat());
}

#[test]
fn a_layout_that_is_given_back_with_io_unknown_is_found() {
    let bugs = Bugs { returned_with_io_unknown: true, ..Bugs::default() };
    finds_in(paths_lost_with_late_writes, bugs, &DATA);
}

/// One node after another cannot hear the others, for so long that they give it up.
fn nodes_cut_off(rng: &mut Rng) -> Vec<(u64, Fault)> {
    let mut cut = |at_ms| {
        let node = rng.pick(&[1, 2, 3]).copied().map(NodeId);
        (at_ms, Fault::Partition(node.into_iter().collect(), rng.range(5_000, 9_000)))
    };
    vec![cut(10_000), cut(20_000), cut(30_000)]
}

fn cut_off_with_groups(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    scenario_of_groups(seed, nodes_cut_off(&mut Rng::new(seed)), bugs)
}

#[test]
fn a_closed_resource_that_is_never_forgotten_is_found() {
    let bugs = Bugs { closed_is_left: true, ..Bugs::default() };
    finds_in(cut_off_with_groups, bugs, &["does not come back"]);
}

/// The same, while what a node wants of the disk's LUN may take long to get there.
fn cut_off_with_slow_commands(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let mut faults = nodes_cut_off(&mut Rng::new(seed));
    faults.push((5_000, Fault::SlowCommands(1, 12_000, 34_000)));
    scenario_of_groups(seed, faults, bugs)
}

#[test]
fn a_disk_that_is_mounted_without_another_look_is_found() {
    let bugs = Bugs { disk_not_confirmed: true, ..Bugs::default() };
    finds_in(cut_off_with_slow_commands, bugs, &["begins epoch"]);
}

/// The same, while all wall clocks are set forward.
fn cut_off_while_clocks_step(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let mut rng = Rng::new(seed);
    let mut faults = nodes_cut_off(&mut rng);
    for (at_ms, _) in faults.clone() {
        let step_ms = at_ms + rng.range(1_000, 6_000);
        faults.extend((1..=3).map(|node| (step_ms, Fault::ClockJump(NodeId(node), 60_000))));
    }
    scenario_of_groups(seed, faults, bugs)
}

#[test]
fn a_leader_that_goes_by_its_wall_clock_is_found() {
    let bugs = Bugs { wall_clock_decides: true, ..Bugs::default() };
    finds_in(cut_off_while_clocks_step, bugs, &["runs on"]);
}

/// One node is heard by no other node, and still receives the heartbeats of the leader. It does not learn from its
/// log that it was declared down, because its system disk is slow.
fn unheard_but_hearing(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let mut rng = Rng::new(seed);
    let node = NodeId(*rng.pick(&[1, 2, 3]).unwrap_or(&1));
    let (at_ms, for_ms) = (rng.range(10_000, 14_000), rng.range(14_000, 20_000));
    let others = (1..=3).map(NodeId).filter(|other| *other != node);
    let mut faults: Vec<_> = others.map(|other| (at_ms, Fault::OneWay(node, other, for_ms))).collect();
    faults.push((at_ms, Fault::SlowDisk(node, for_ms)));
    scenario_of_groups(seed, faults, bugs)
}

#[test]
fn a_node_that_runs_on_while_it_hears_the_leader_is_found() {
    finds_in(unheard_but_hearing, Bugs { contact_by_hearing: true, ..Bugs::default() }, &["runs on"]);
}

/// A node is fenced while it is frozen, and gets a new key just after the system disk of n2 has become slow. Then it cannot reach n2.
fn readmitted_behind_a_slow_disk(seed: u64, bugs: Bugs) -> Result<(), Box<Failure>> {
    let faults = vec![
        (7_000, Fault::Move(0, NodeId(2))),
        (11_803, Fault::Freeze(NodeId(4), 7_632)),
        (19_161, Fault::SlowDisk(NodeId(2), 7_969)),
        (21_088, Fault::Crash(NodeId(3), 5_969)),
        (22_623, Fault::Partition([NodeId(1), NodeId(2)].into(), 9_502)),
    ];
    scenario(seed, 5, faults, bugs)
}

#[test]
fn a_fence_that_is_taken_from_a_stale_log_is_found() {
    let bugs = Bugs { fenced_by_stale_log: true, ..Bugs::default() };
    finds_in(readmitted_behind_a_slow_disk, bugs, &DATA);
}

/// Each scenario with nothing put back.
#[test]
fn scenarios_are_mastered() {
    let seeds = if std::env::var_os("CSV_TEST_FULL").is_some() { 40 } else { 5 };
    for seed in (1_000..).take(seeds) {
        for scenario in [
            moved_after_a_lost_lease,
            a_bad_network,
            cut_off_before_it_registers,
            paths_lost_with_late_writes,
            cut_off_with_groups,
            cut_off_with_slow_commands,
            cut_off_while_clocks_step,
            unheard_but_hearing,
            readmitted_behind_a_slow_disk,
        ] {
            if let Err(failure) = scenario(seed, Bugs::default()) {
                panic!("{failure}");
            }
        }
    }
}

#[test]
fn blocks_of_an_attached_disk_that_are_freed_by_the_clock_are_found() {
    let hangs = |has_disk: bool| {
        move |seed, bugs| {
            let attach = has_disk.then_some((6_000, Fault::Attach(NodeId(3))));
            let hang = (10_000, Fault::HangClient(NodeId(3), 20_000));
            scenario(seed, 3, attach.into_iter().chain([hang]).collect(), bugs)
        }
    };
    let bugs = Bugs { freed_by_the_clock: true, ..Bugs::default() };
    finds_in(hangs(true), bugs, &DATA);
    assert!((0..10).all(|seed| hangs(false)(seed, bugs).is_ok()), "without a disk the lease is enough here");
}

/// Cuts each of `nodes` off from all others, and returns how often the guest was booted.
fn guest_starts(seed: u64, nodes: &[u32], for_ms: u64, bugs: Bugs) -> Result<u64, Box<Failure>> {
    let faults =
        nodes.iter().map(|node| (25_000, Fault::Partition([NodeId(*node)].into(), for_ms))).collect();
    let plan = Plan { groups: true, guest: true, quiet_ms: 26_000 + for_ms, ..plan(3, faults) };
    Sim::with_plan(seed, plan, Rng::new(seed), bugs).run().map(|outcome| outcome.guest_starts)
}

#[test]
fn a_guest_outlives_a_short_cut_and_a_long_loss_of_the_network() {
    for (seed, nodes, for_ms) in
        [(0, &[1][..], 15_000), (1, &[2], 15_000), (2, &[3], 15_000), (3, &[1, 2], 120_000)]
    {
        assert_eq!(guest_starts(seed, nodes, for_ms, Bugs::default()).unwrap(), 1, "{nodes:?}");
    }
}

#[test]
fn a_stale_guest_that_is_resumed_is_found() {
    let run = |seed, bugs| (1..=3).try_for_each(|node| guest_starts(seed, &[node], 30_000, bugs).map(drop));
    finds_in(run, Bugs { lease_resumes_guests: true, ..Bugs::default() }, &["started elsewhere"]);
}
