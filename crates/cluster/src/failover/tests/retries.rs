//! Retries of a `Failed` volume, with default settings.

use super::super::retries::{QUICK_RETRIES, QUICK_RETRY_MS};
use super::*;

/// Fails every start until the volume is `Failed`. Returns the number of starts.
fn fail_everywhere(case: &mut Case) -> usize {
    let mut starts = 0;
    for _ in 0..100 {
        if case.bed.db.volumes["A"].owner.is_some() {
            case.start_failed("A");
            starts += 1;
        }
        case.after(1_000).plan();
        if matches!(case.bed.db.volumes["A"].state, VolumeState::Failed { .. }) {
            return starts;
        }
    }
    panic!("the volume did not fail: {:?}", case.bed.db.volumes["A"]);
}

/// A has failed on n1 and n2. n3 has no path.
fn failed() -> Case {
    let mut case = Case::new(3, &["A"]);
    case.report(3, "A").path = PathState::None;
    case.bed.add_volume("A", &[]);
    assert_eq!(fail_everywhere(&mut case), 6);
    case
}

fn without_quick_retries() -> Case {
    let mut case = failed();
    for _ in 0..QUICK_RETRIES {
        assert_eq!(case.after(QUICK_RETRY_MS - 1).plan(), [""; 0]);
        assert_eq!(case.after(1).plan(), ["A again", "A -> n1"]);
        assert_eq!(fail_everywhere(&mut case), 2, "one attempt on each node");
    }
    assert_eq!(case.after(MINUTE_MS).plan(), [""; 0]);
    case
}

#[test]
fn a_volume_that_keeps_failing_is_retried_soon_and_then_rarely() {
    let mut case = without_quick_retries();
    assert_eq!(case.after(14 * MINUTE_MS - 1).plan(), [""; 0]);
    assert_eq!(case.after(1).plan(), ["A again", "A -> n1"]);
    assert_eq!(fail_everywhere(&mut case), 2);
    assert_eq!(case.after(14 * MINUTE_MS).plan(), [""; 0]);
}

#[test]
fn a_volume_starts_as_soon_as_an_outage_of_any_length_ends() {
    for mut case in [failed(), without_quick_retries()] {
        for node in [1, 2] {
            case.report(node, "A").path = PathState::Failed;
        }
        assert_eq!(case.after(QUICK_RETRY_MS).plan()[0], "A again");
        assert_eq!(case.after(600 * MINUTE_MS).plan(), [""; 0]);
        case.report(2, "A").path = PathState::Good;
        assert_eq!(case.plan(), ["A -> n2"]);
    }
}

#[test]
fn a_node_that_has_not_tried_the_volume_ends_the_long_wait() {
    let mut case = without_quick_retries();
    case.report(3, "A").path = PathState::Good;
    assert_eq!(case.plan(), ["A again", "A -> n1"]);
    case.start_failed("A");
    assert_eq!(case.plan(), ["A -> n2"]);
    case.start_failed("A");
    assert_eq!(case.plan(), ["A -> n3"]);
}

#[test]
fn coming_online_or_being_taken_offline_resets_the_count() {
    let mut case = failed();
    case.after(QUICK_RETRY_MS).plan();
    case.bed.online("A", &[]);
    assert_eq!(case.plan(), ["A: count reset"]);

    let mut case = failed();
    case.bed.ok(Command::VolumeOffline { name: "A".into(), reason: "test".into() });
    assert_eq!(case.plan(), ["A: count reset"]);
}

#[test]
fn retries_can_be_turned_off() {
    let mut case = failed();
    case.bed.setting("failed_retry_ms", "0");
    assert_eq!(case.after(600 * MINUTE_MS).plan(), [""; 0]);
}
