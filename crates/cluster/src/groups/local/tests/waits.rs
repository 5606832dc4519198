//! The implicit dependency on volumes.

use super::super::{Input, Wait, Waits};
use super::world::{Alive, World};
use crate::db::{GroupState, ResourceState};

const HOUR_MS: u64 = 3_600_000;
const WAITS: &str = "waits for volume V, which is offline";

fn lack(world: &mut World, names: &[&str], stranded: bool) {
    let wait = Wait::Volume { name: "V".into(), why: "is offline".into(), stranded, is_taken_offline: false };
    world.had_outage = true;
    world.feed(Input::Waits(names.iter().map(|name| ((*name).to_owned(), wait.clone())).collect()));
}

fn back(world: &mut World) {
    lack(world, &[], false);
}

fn has_failed(world: &World) -> bool {
    matches!(world.group.state(), GroupState::Failed { .. })
}

/// The policy allows one restart: the first failure uses it, and the second one fails the group.
fn has_its_restart_left(world: &mut World, name: &str) {
    world.breaks(name, Alive::No);
    world.pass(1_000);
    assert_eq!(world.group.state(), GroupState::Online);
    world.breaks(name, Alive::No);
    world.pass(1_000);
    assert!(has_failed(world), "{:?}", world.group.state());
}

#[test]
fn a_start_waits_for_its_volume_for_any_time_and_says_so() {
    let mut world = World::new(&[("vm", ""), ("addr", ""), ("app", "vm")]);
    lack(&mut world, &["vm"], false);
    world.configure();
    assert_eq!(world.shown("vm"), (ResourceState::OnlinePending, WAITS.into()));
    world.pass(10 * HOUR_MS);
    assert!(!world.did().contains("online vm"));
    assert_eq!(world.shown("app"), (ResourceState::OnlinePending, WAITS.into()));
    assert_eq!(world.shown("addr").0, ResourceState::Online);
    assert_eq!(world.group.state(), GroupState::Pending);
    assert!(world.group.waits_for_volume() && world.events.is_empty());
    back(&mut world);
    world.obey();
    assert_eq!(world.did(), "online vm, online app");
    has_its_restart_left(&mut world, "vm");
}

#[test]
fn what_runs_is_left_alone_during_an_outage() {
    let mut world = World::online(&[("vm", "")]);
    lack(&mut world, &["vm"], true);
    world.pass(HOUR_MS);
    assert!(!world.group.waits_for_volume());
    back(&mut world);
    world.pass(HOUR_MS);
    assert_eq!((world.did(), world.group.state()), (String::new(), GroupState::Online));
    has_its_restart_left(&mut world, "vm");
}

#[test]
fn failures_during_and_just_after_outages_use_no_restart() {
    let mut world = World::online(&[("vm", "")]);
    for is_noticed_late in [false, true, false, true] {
        lack(&mut world, &["vm"], false);
        if is_noticed_late {
            back(&mut world);
            world.pass(60_000);
            world.breaks("vm", Alive::Partly);
        } else {
            world.breaks("vm", Alive::Partly);
            world.pass(60_000);
            assert_eq!(world.shown("vm"), (ResourceState::OnlinePending, WAITS.into()));
            back(&mut world);
        }
        world.obey();
        assert_eq!(
            (world.did().as_str(), world.group.state()),
            ("terminate vm, online vm", GroupState::Online)
        );
    }
    has_its_restart_left(&mut world, "vm");
}

#[test]
fn a_start_that_an_outage_interrupts_is_repeated_and_the_next_failure_counts() {
    let mut world = World::new(&[("vm", "")]);
    world.configure();
    (0..2).for_each(|_| world.done("vm"));
    lack(&mut world, &["vm"], false);
    world.execute("vm", false, false);
    world.obey();
    assert_eq!(world.group.state(), GroupState::Pending);
    back(&mut world);
    world.execute("vm", false, false);
    world.obey();
    assert!(has_failed(&world));
}

#[test]
fn what_failed_before_the_outage_was_noticed_restarts_unless_retries_are_off() {
    for (retry_after_ms, restarts) in [(HOUR_MS, true), (0, false)] {
        let mut world = World::online(&[("vm", "")]);
        world.resource("vm").policy.retry_after_ms = retry_after_ms;
        world.configure();
        world.obey();
        has_its_restart_left(&mut world, "vm");
        lack(&mut world, &["vm"], false);
        back(&mut world);
        world.obey();
        assert_eq!(world.group.state() == GroupState::Online, restarts);
    }
}

#[test]
fn a_script_on_the_volume_that_cannot_be_called_is_called_as_soon_as_the_volume_is_back() {
    let mut world = World::new(&[("script", "")]);
    lack(&mut world, &["script"], false);
    world.configure();
    world.done("script");
    world.fails("script");
    assert_eq!(world.shown("script"), (ResourceState::OnlinePending, WAITS.into()));
    assert_eq!(world.group.state(), GroupState::Pending);
    back(&mut world);
    world.obey();
    assert_eq!(world.group.state(), GroupState::Online);
}

#[test]
fn an_alternative_dependency_passes_no_wait_on() {
    let mut world = World::new(&[("a", ""), ("b", ""), ("app", "a or b")]);
    lack(&mut world, &["a"], false);
    world.configure();
    world.obey();
    assert_eq!(world.shown("app").0, ResourceState::Online);
}

#[test]
fn a_group_fails_over_when_only_its_node_lacks_the_volume_and_recovers_if_it_stays() {
    let mut world = World::new(&[("vm", "")]);
    lack(&mut world, &["vm"], true);
    world.configure();
    world.obey();
    assert!(has_failed(&world));
    back(&mut world);
    world.obey();
    assert_eq!(world.group.state(), GroupState::Online);
}

#[test]
fn a_group_whose_volume_is_back_waits_for_a_free_place_and_one_that_runs_needs_none() {
    let mut world = World::new(&[("vm", "")]);
    lack(&mut world, &["vm"], false);
    world.configure();
    for (mut free, state) in [(0, GroupState::Pending), (1, GroupState::Online), (0, GroupState::Online)] {
        let waits = world.group.in_turn(Waits::new(), &mut free);
        assert_eq!((free, waits.is_empty()), (0, state == GroupState::Online));
        world.feed(Input::Waits(waits));
        world.obey();
        assert_eq!((world.group.state(), world.group.waits_for_volume()), (state, false));
    }
}

#[test]
fn a_group_that_waits_can_be_released() {
    let mut world = World::new(&[("vm", "")]);
    lack(&mut world, &["vm"], false);
    world.configure();
    world.obey();
    world.release();
    world.obey();
    assert!(world.group.release_done() && !world.group.waits_for_volume());
}

#[test]
fn a_running_service_shows_that_its_volume_was_taken_offline() {
    let mut world = World::online(&[("addr", ""), ("app", "addr")]);
    lack(&mut world, &["app"], false);
    assert_eq!(world.shown("app").0, ResourceState::Online, "its I/O only waits");
    let wait =
        Wait::Volume { name: "V".into(), why: "is offline".into(), stranded: false, is_taken_offline: true };
    world.feed(Input::Waits([("app".to_owned(), wait)].into()));
    world.pass(HOUR_MS);
    assert_eq!(world.shown("app"), (ResourceState::OnlinePending, WAITS.into()));
    assert_eq!((world.shown("addr").0, world.group.state()), (ResourceState::Online, GroupState::Pending));
    assert!(world.group.waits_for_volume());
    back(&mut world);
    assert_eq!((world.group.state(), world.did()), (GroupState::Online, String::new()));
}
