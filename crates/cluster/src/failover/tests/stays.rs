//! Trouble that moving does not mend.

use super::*;

/// Loses its path there; all other nodes have reported a good one. The new owner has the volume online at
/// once.
fn path_lost(case: &mut Case, owner: u32) -> Vec<String> {
    for node in 1..=3 {
        case.report(node, "A").path = if node == owner { PathState::Failed } else { PathState::Good };
    }
    let planned = case.plan();
    let volume = &case.bed.db.volumes["A"];
    if volume.owner != Some(n(owner)) {
        let (fence, epoch) = (volume.to_fence(), volume.epoch.0);
        let fence: Vec<(u32, u32)> = fence.iter().map(|(node, generation)| (node.0, *generation)).collect();
        let owner = volume.owner.unwrap().0;
        case.bed.online("A", &fence);
        case.report(owner, "A").role_epoch = epoch;
        for (node, _) in fence {
            case.bed.admit("A", node);
        }
    }
    planned
}

#[test]
fn a_failure_that_goes_along_stops_the_carousel() {
    let mut case = Case::new(3, &["A"]);
    case.volume("A", 1);
    assert_eq!(path_lost(&mut case, 1), ["A -> n2"], "the first time it may be the node");
    assert_eq!(path_lost(case.after(2_000), 2), ["A stays", "why A stays"], "the second time it is not");
    let why = case.bed.db.properties[&stays_key("A")].clone();
    assert!(why.starts_with("n2 lost its path to the LUN, as did the previous owner"), "{why}");
    assert_eq!(case.after(2_999).plan(), [""; 0]);
    assert_eq!(case.after(1).plan(), ["A -> n1"], "5 s after it arrived there");
    assert!(!case.bed.db.properties.contains_key(&stays_key("A")));

    // An hour of the same: each wait is twice as long, up to ten minutes.
    let mut moves = 0;
    for _ in 0..3_600 {
        let owner = case.bed.db.volumes["A"].owner.unwrap().0;
        if !case.bed.db.volumes["A"].to_fence().is_empty() {
            path_lost(&mut case, 0);
        }
        moves += path_lost(case.after(1_000), owner).iter().filter(|step| step.contains("->")).count();
    }
    assert!((6..=14).contains(&moves), "{moves} moves");
}

#[test]
fn an_owner_that_has_proved_itself_is_replaced_at_once() {
    let mut case = Case::new(3, &["A"]);
    case.volume("A", 1);
    assert_eq!(path_lost(&mut case, 1), ["A -> n2"]);
    assert_eq!(path_lost(case.after(5_000), 2), ["A -> n1"]);
    case.after(1_000).report(1, "A").csvfs = false;
    assert_eq!(case.after(2_000).plan(), ["A -> n3"], "another failure is another matter");
}

#[test]
fn the_reason_goes_with_the_trouble() {
    let mut case = Case::new(3, &["A"]);
    case.volume("A", 1);
    path_lost(&mut case, 1);
    path_lost(case.after(1_000), 2);
    case.report(2, "A").path = PathState::Good;
    assert_eq!(case.plan(), ["A is well again", "since when A is well"]);
    assert_eq!(path_lost(case.after(2_000), 2), ["A stays", "why A stays"], "not for long enough");
    case.report(2, "A").path = PathState::Good;
    case.plan();
    assert_eq!(path_lost(case.after(5_000), 2), ["A -> n1"], "another time");
}

#[test]
fn a_file_system_that_fails_on_every_owner_waits_longer_each_time() {
    let mut case = Case::new(2, &["A"]);
    case.volume("A", 1);
    let mut waits = Vec::new();
    for _ in 0..4 {
        let volume = &case.bed.db.volumes["A"];
        let (epoch, node) = (volume.epoch, volume.owner.unwrap());
        let (name, why) = ("A".into(), "the file system failed".into());
        case.after(1_000).bed.ok(Command::VolumeClosed { name, epoch, node, why, broken: true });
        let mut waited = 0;
        while case.bed.db.volumes["A"].owner.is_none() {
            let said = case.plan();
            assert!(said.is_empty() || waited == 0 || said[0].contains("->"), "said once: {said:?}");
            case.after(1_000);
            waited += 1;
        }
        waits.push(waited);
        case.bed.online("A", &[]);
        let epoch = case.bed.db.volumes["A"].epoch.0;
        let owner = case.bed.db.volumes["A"].owner.unwrap().0;
        case.report(owner, "A").role_epoch = epoch;
    }
    assert_eq!(waits, [1, 6, 11, 21]);
}
