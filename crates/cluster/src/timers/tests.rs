use super::*;
use crate::db::tests::{Bed, HOUR_MS, cases, n};
use crate::db::{Command, QuorumConfig};
use proptest::prelude::*;

fn set_witness(bed: &mut Bed, disk: bool) {
    let lun_id = uuid::Uuid::from_u128(8);
    let witness = match disk {
        true => Witness::Disk { name: "witness".into(), lun_id, device: "/dev/w".into() },
        false => Witness::None,
    };
    bed.ok(Command::QuorumSet { config: QuorumConfig { witness, dynamic: true } });
}

fn may_run_ms(bed: &Bed, node: u32) -> u64 {
    bed.db.may_run_for_ms(&bed.db.nodes[&n(node)], n(1), bed.now)
}

#[test]
fn only_a_disk_witness_delays_self_fencing() {
    let mut bed = Bed::nodes(2);
    let times = |bed: &Bed| {
        let timers = Timers::of(&bed.db);
        (timers.self_fence_ms, timers.presumed_stopped_ms, timers.fence_wait_ms, timers.volume_start_ms)
    };
    assert_eq!(times(&bed), (7_500, 10_500, 22_000, 60_000));
    set_witness(&mut bed, true);
    assert_eq!(times(&bed), (19_200, 22_200, 22_000, 60_000));
}

#[test]
fn a_node_that_missed_a_change_is_given_its_previous_time() {
    let mut bed = Bed::nodes(4);
    set_witness(&mut bed, true);
    bed.down(2);
    set_witness(&mut bed, false);
    bed.setting("heartbeat_ms", "100");
    bed.down(3);
    assert_eq!(Timers::of(&bed.db).presumed_stopped_ms, 6_500);
    assert_eq!([2, 3].map(|node| may_run_ms(&bed, node)), [22_200; 2]);
    bed.now += HOUR_MS;
    bed.down(4);
    assert_eq!([2, 3, 4].map(|node| may_run_ms(&bed, node)), [0, 0, 6_500]);
}

#[test]
fn nothing_is_recorded_that_older_nodes_would_not_record() {
    let mut bed = Bed::nodes(2);
    bed.db.feature_level = 4;
    bed.setting("heartbeat_ms", "100");
    assert!(!String::from_utf8(bed.db.encode_snapshot()).unwrap().contains("previous_limit"));
}

/// Settings that `Settings::set_all` accepts, out of the whole range of each.
fn permitted() -> impl Strategy<Value = Settings> {
    let heartbeats = (prop_oneof![50..=600u64, 50..=60_000u64], prop_oneof![2..=8u64, 2..=100u64]);
    let witness = (100..=60_000u64, 0..=120_000u64);
    let slack = || prop_oneof![Just(0), 0..=600_000u64];
    (heartbeats, witness, slack(), slack()).prop_filter_map(
        "the settings contradict each other",
        |((heartbeat_ms, misses), (renew_ms, challenge_ms), lease_slack_ms, start_slack_ms)| {
            let least_ms = (4 * heartbeat_ms * misses + ELECTION_MS).saturating_sub(2_000).max(1_000);
            let lease_ms = (least_ms + lease_slack_ms).min(600_000);
            let values = [
                ("heartbeat_ms", heartbeat_ms),
                ("heartbeat_misses", misses),
                ("witness_renew_ms", renew_ms),
                ("witness_challenge_ms", challenge_ms.max(2 * renew_ms)),
                ("recall_ms", 500),
                ("lease_ms", lease_ms),
                ("start_timeout_ms", lease_ms + 2_001 + start_slack_ms),
            ];
            let mut settings = Settings::default();
            settings.set_all(&values.map(|(key, value)| (key.into(), value.to_string()))).ok()?;
            Some(settings)
        },
    )
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn no_permitted_setting_breaks_the_order(settings in permitted(), disk: bool) {
        let mut bed = Bed::nodes(2);
        set_witness(&mut bed, disk);
        bed.db.settings = settings.clone();
        bed.down(2);
        let timers = Timers::of(&bed.db);
        let witness::Timing { renew_ms, deadline_ms, challenge_ms } = timers.witness;
        prop_assert!(renew_ms < deadline_ms && deadline_ms < challenge_ms);
        prop_assert!(settings.silence_ms() + ELECTION_MS < timers.self_fence_ms);
        if disk {
            let serving_ms = WITNESS_SILENT_MS + WITNESS_RETRY_MS + challenge_ms;
            let quorum_ms = serving_ms + WITNESS_LEADERLESS_MS + 2 * ELECTION_MS;
            prop_assert!(2 * settings.heartbeat_ms + quorum_ms < timers.self_fence_ms);
        }
        prop_assert!(timers.self_fence_ms + STOP_MS <= may_run_ms(&bed, 2));
        prop_assert!(timers.presumed_stopped_ms <= timers.self_fence_ms + timers.watchdog_grace_ms);
        prop_assert!(timers.self_fence_ms.max(settings.lease_over_ms()) <= timers.fence_wait_ms);
        prop_assert!(timers.fence_wait_ms < timers.volume_start_ms);
    }

}
