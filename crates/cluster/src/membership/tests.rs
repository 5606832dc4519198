use super::*;
use crate::db::tests::{Bed, MINUTE_MS};
use proptest::prelude::*;

const A: NodeId = NodeId(2);
const B: NodeId = NodeId(3);

struct Clock {
    beats: Heartbeats,
    out: Vec<Output>,
}

impl Clock {
    fn new() -> Self {
        let mut beats = Heartbeats::new(&Settings::default(), 1_000);
        beats.set_peers(&[A, B].into());
        Clock { beats, out: Vec::new() }
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        self.beats.step(&input, &mut self.out);
        std::mem::take(&mut self.out)
    }

    fn beat(&mut self, from: NodeId, incarnation: u64, at_ms: u64) -> Vec<Output> {
        self.step(Input::Beat { from, incarnation, sent_ms: at_ms, at_ms })
    }

    /// Ticks every 100 ms up to then.
    fn run(&mut self, until_ms: u64) -> Vec<Output> {
        let mut out = Vec::new();
        while self.beats.now_ms < until_ms {
            let at_ms = (self.beats.now_ms + 100).min(until_ms);
            out.extend(self.step(Input::Tick { at_ms }));
        }
        out
    }

    /// The same while that node beats.
    fn run_with(&mut self, node: NodeId, until_ms: u64) {
        while self.beats.now_ms < until_ms {
            self.run(self.beats.now_ms + 100);
            self.beat(node, 1, self.beats.now_ms);
        }
    }
}

#[test]
fn a_silent_node_is_missed_once_and_heard_again() {
    let mut clock = Clock::new();
    assert_eq!(clock.beat(A, 7, 1_000), [Output::Heard { node: A, incarnation: 7 }]);
    assert_eq!(clock.beat(A, 7, 1_100), []);
    assert_eq!(clock.run(2_599), []);
    assert_eq!(clock.run(2_600), [Output::Missed { node: A, silent_ms: 1_500 }]);
    assert_eq!(clock.run(9_000), [], "said once");
    assert_eq!(clock.beat(A, 7, 9_000), [Output::Heard { node: A, incarnation: 7 }]);
    assert_eq!(clock.beats.heard(), [A].into(), "B was never heard");
}

#[test]
fn incarnations_only_go_up() {
    let mut clock = Clock::new();
    clock.beat(A, 7, 1_000);
    assert_eq!(clock.beat(A, 8, 1_100), [Output::Heard { node: A, incarnation: 8 }]);
    clock.run(2_500);
    assert_eq!(clock.beat(A, 7, 2_500), [], "a late one of the old incarnation");
    assert_eq!(clock.run(2_600).len(), 1, "does not keep the new one alive");
    assert_eq!(
        clock.beats.peer(A).unwrap().last_beat,
        (7, 2_500),
        "a machine whose clock is behind is told that it is heard"
    );
    assert_eq!(clock.beat(NodeId(9), 1, 2_600), [], "nobody's beat");
}

#[test]
fn a_beat_that_was_overtaken_does_not_keep_a_node_alive() {
    let mut clock = Clock::new();
    clock.beat(A, 7, 1_500);
    assert!(clock.beats.is_late(A, 7, 1_499) && !clock.beats.is_late(A, 7, 1_500));
    clock.run(2_900);
    clock.step(Input::Beat { from: A, incarnation: 7, sent_ms: 1_200, at_ms: 2_900 });
    assert_eq!(clock.run(3_000), [Output::Missed { node: A, silent_ms: 1_500 }]);
    assert_eq!(clock.beat(A, 8, 3_000).len(), 1, "each life has a clock of its own");
}

#[test]
fn a_freeze_is_not_held_against_the_others() {
    let mut clock = Clock::new();
    clock.beat(A, 1, 1_000);
    clock.run(2_000);
    assert_eq!(clock.step(Input::Tick { at_ms: 12_000 }), [Output::Slept { ms: 10_000 }]);
    assert_eq!(clock.run(13_499), [], "its clock starts anew");
    assert_eq!(clock.run(13_500), [Output::Missed { node: A, silent_ms: 1_500 }]);
}

#[test]
fn a_short_freeze_moves_the_deadline_and_is_not_reported() {
    let mut clock = Clock::new();
    clock.beat(A, 1, 1_000);
    clock.run(1_500);
    assert_eq!(clock.step(Input::Tick { at_ms: 2_700 }), [], "1700 ms silent, 900 of them asleep");
    assert_eq!(clock.run(3_399), []);
    assert_eq!(clock.run(3_400).len(), 1);
}

#[test]
fn waking_up_by_a_beat_is_noticed_as_well() {
    let mut clock = Clock::new();
    clock.beat(A, 1, 1_000);
    let out = clock.beat(B, 1, 5_000);
    assert_eq!(out, [Output::Slept { ms: 4_000 }, Output::Heard { node: B, incarnation: 1 }]);
}

#[test]
fn a_clock_that_goes_back_stands_still() {
    let mut clock = Clock::new();
    clock.beat(A, 1, 1_000);
    clock.run(2_000);
    assert_eq!(clock.step(Input::Tick { at_ms: 10 }), []);
    assert_eq!(clock.beats.silent_ms(A), Some(1_000));
}

fn observer(now_unix_ms: u64) -> Observer {
    Observer { me: NodeId(1), incarnation: 1, now_unix_ms }
}

#[test]
fn an_unrecorded_incarnation_does_not_lock_its_node_out() {
    let (mut bed, mut clock) = (Bed::nodes(3), Clock::new());
    bed.ok(Command::NodeUp { node: A, incarnation: 5 });
    clock.beats.follow(&bed.db);
    clock.beat(A, 9, 1_000);
    assert_eq!(clock.beat(A, 6, 1_100), [], "incarnation 9 is still heard");
    clock.run(3_000);
    assert_eq!(clock.beat(A, 4, 3_000), [], "the database has a newer one");
    assert_eq!(clock.beat(A, 6, 3_100), [Output::Heard { node: A, incarnation: 6 }]);
}

#[test]
fn verdicts_follow_what_is_heard() {
    let mut bed = Bed::nodes(3);
    let mut clock = Clock::new();
    clock.beat(B, 1, 1_000);
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), [], "A has its time");
    clock.run_with(A, 2_500);
    let down =
        |node| Command::NodeDown { node, incarnation: 1, reason: "no heartbeat".into(), planned: false };
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), [down(B)]);
    bed.ok(down(B));
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), []);
    clock.beat(B, 1, 2_500);
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), [], "must start anew first");
    clock.beat(B, 2, 2_500);
    let up = Command::NodeUp { node: B, incarnation: 2 };
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), std::slice::from_ref(&up));
    bed.ok(up);
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), []);
}

#[test]
fn isolation_comes_before_down_when_it_is_set() {
    let mut bed = Bed::nodes(3);
    bed.ok(Command::Setting { key: "isolation_ms".into(), value: "60000".into() });
    let mut clock = Clock::new();
    clock.beat(B, 1, 1_000);
    clock.run_with(A, 2_500);
    let commands = verdicts(&bed.db, &clock.beats, observer(bed.now));
    assert!(matches!(commands[..], [Command::NodeIsolated { node: B, .. }]), "{commands:?}");
    bed.ok(commands[0].clone());
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now + MINUTE_MS - 1)), []);
    let commands = verdicts(&bed.db, &clock.beats, observer(bed.now + MINUTE_MS));
    assert!(matches!(commands[..], [Command::NodeDown { node: B, planned: false, .. }]), "{commands:?}");
    clock.beat(B, 1, 2_600);
    let commands = verdicts(&bed.db, &clock.beats, observer(bed.now));
    assert!(matches!(commands[..], [Command::NodeUp { node: B, incarnation: 1 }]), "back in time");
}

#[test]
fn a_node_whose_csvd_alone_has_ended_is_waited_for() {
    let mut bed = Bed::nodes(3);
    let mut clock = Clock::new();
    let refuse = |clock: &mut Clock, at_ms| clock.step(Input::Refused { from: B, at_ms });
    // B beat last at 1000, and its machine refuses connections until it dies at 4000.
    let life = |clock: &mut Clock, until_ms| {
        while clock.beats.now_ms < until_ms {
            let at_ms = clock.beats.now_ms + 100;
            clock.beat(A, 1, at_ms);
            if clock.beats.doubtful(7_500).contains(&B) && at_ms <= 4_000 {
                refuse(clock, at_ms);
            }
            clock.step(Input::Tick { at_ms });
        }
    };
    clock.beat(A, 1, 1_000);
    clock.beat(B, 1, 1_000);
    assert_eq!(clock.beats.doubtful(7_500), []);
    life(&mut clock, 2_500);
    let commands = verdicts(&bed.db, &clock.beats, observer(bed.now));
    assert!(matches!(commands[..], [Command::NodeIsolated { node: B, .. }]), "{commands:?}");
    bed.ok(commands[0].clone());
    life(&mut clock, 5_400);
    assert_eq!(verdicts(&bed.db, &clock.beats, observer(bed.now)), [], "its csvd may come");
    let (mut back, mut forever) = (clock.beats.clone(), clock.beats.clone());
    back.step(&Input::Beat { from: B, incarnation: 1, sent_ms: 5_400, at_ms: 5_400 }, &mut Vec::new());
    let commands = verdicts(&bed.db, &back, observer(bed.now));
    assert_eq!(commands, [Command::NodeUp { node: B, incarnation: 1 }], "the same life");
    assert!(!back.is_without_csvd(B));
    life(&mut clock, 5_500);
    let commands = verdicts(&bed.db, &clock.beats, observer(bed.now));
    assert!(matches!(commands[..], [Command::NodeDown { node: B, .. }]), "the machine died: {commands:?}");
    // One that stays without csvd is given up when it would give itself up.
    let mut out = Vec::new();
    for at_ms in (5_500..=8_500).step_by(100) {
        forever.step(&Input::Refused { from: B, at_ms }, &mut out);
        forever.step(&Input::Beat { from: A, incarnation: 1, sent_ms: at_ms, at_ms }, &mut out);
        let commands = verdicts(&bed.db, &forever, observer(bed.now));
        assert_eq!(commands.is_empty(), at_ms < 8_500, "at {at_ms}: {commands:?}");
    }
    assert_eq!(forever.doubtful(7_500), [], "nobody asks for ever");
}

#[test]
fn the_next_csvd_has_time_until_it_is_heard_and_one_that_hangs_has_none() {
    let bed = Bed::nodes(3);
    for (is_refused, is_given_up) in [(true, false), (false, true)] {
        let mut clock = Clock::new();
        clock.beat(B, 1, 1_000);
        if is_refused {
            clock.step(Input::Refused { from: B, at_ms: 1_700 });
        }
        for at_ms in (1_800..=5_000).step_by(100) {
            clock.beat(A, 1, at_ms);
            clock.step(Input::Accepted { from: B, at_ms });
            clock.step(Input::Tick { at_ms });
        }
        let commands = verdicts(&bed.db, &clock.beats, observer(bed.now));
        assert_eq!(matches!(commands[..], [Command::NodeDown { node: B, .. }]), is_given_up, "{commands:?}");
    }
}

/// When the leader gives B up, while A beats.
fn given_up_at_ms(mut clock: Clock) -> u64 {
    let bed = Bed::nodes(3);
    while verdicts(&bed.db, &clock.beats, observer(bed.now)).is_empty() {
        clock.run_with(A, clock.beats.now_ms + 100);
    }
    clock.beats.now_ms
}

/// Both have beaten at 1000, and then nobody up to that time.
fn deaf_until(at_ms: u64) -> Clock {
    let mut clock = Clock::new();
    clock.beat(A, 1, 1_000);
    clock.beat(B, 1, 1_000);
    clock.run(at_ms);
    clock
}

#[test]
fn a_leader_that_has_just_started_gives_the_others_time_to_connect() {
    assert_eq!(given_up_at_ms(Clock::new()), 5_500);
}

#[test]
fn after_the_whole_network_was_away_the_first_node_that_is_back_does_not_end_the_second() {
    for (back_ms, expected_ms) in [(1_600, 2_500), (2_200, 2_500), (2_300, 6_800), (60_000, 64_500)] {
        let mut clock = deaf_until(back_ms);
        clock.beat(A, 1, back_ms);
        assert_eq!(given_up_at_ms(clock), expected_ms, "A is back at {back_ms}");
    }
}

#[test]
fn the_log_may_be_acknowledged_before_any_beat_has_come() {
    let mut clock = deaf_until(9_000);
    clock.step(Input::Acknowledged { age_ms: 100, at_ms: 9_000 });
    assert_eq!(given_up_at_ms(clock), 13_400);
}

#[test]
fn an_old_acknowledgement_delays_no_verdict() {
    let mut clock = deaf_until(2_500);
    clock.step(Input::Acknowledged { age_ms: 1_300, at_ms: 2_500 });
    assert_eq!(given_up_at_ms(clock), 2_500);
}

#[test]
fn a_node_that_was_back_and_dies_is_given_up_as_soon_as_ever() {
    let mut clock = deaf_until(9_000);
    clock.beat(B, 1, 9_000);
    assert_eq!(given_up_at_ms(clock), 10_500);
}

proptest! {
    /// A peer that beats at least every heartbeat is never missed, whatever this node's own sleep; a dead one is missed
    /// within the threshold of waking time.
    #[test]
    fn only_the_dead_are_missed(gaps in prop::collection::vec(prop_oneof![8 => 1..=300u64, 1 => 301..=5_000u64], 1..200)) {
        let mut clock = Clock::new();
        clock.beat(A, 1, 1_000);
        clock.beat(B, 1, 1_000);
        let (mut now, mut awake_ms, mut missed) = (1_000, 0, false);
        for gap in gaps {
            now += gap;
            let out = clock.step(Input::Tick { at_ms: now });
            prop_assert_eq!(out.contains(&Output::Slept { ms: gap }), gap >= 1_500);
            for output in out {
                if let Output::Missed { node, silent_ms } = output {
                    prop_assert_eq!(node, B, "A is alive");
                    prop_assert!(silent_ms >= 1_500 && !missed);
                    missed = true;
                }
            }
            // The dead one's clock: sleep counts for nothing, or for one heartbeat.
            awake_ms = if gap >= 1_500 { 0 } else if gap > 600 { awake_ms + 300 } else { awake_ms + gap };
            prop_assert_eq!(missed, missed || awake_ms >= 1_500);
            clock.beat(A, 1, now);
        }
    }
}
