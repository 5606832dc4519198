//! What is asked of csvfs, the LUN and the majority, and in which order.

use super::*;
use crate::agent::tests::{Bed, N1, N2, V};

/// A node whose driver answers as the test says.
struct Node {
    executor: Executor,
    noted: Option<(u64, u32)>,
    owns: Option<Epoch>,
    in_use: bool,
    path_failed: bool,
    now_ms: u64,
}

impl Node {
    fn new() -> Node {
        Node {
            executor: Executor::default(),
            noted: None,
            owns: None,
            in_use: false,
            path_failed: false,
            now_ms: 0,
        }
    }

    fn ask(&mut self, bed: &Bed, ask: impl FnOnce(&mut Executor, &Seen<'_>) -> Next) -> Next {
        let seen = Seen {
            db: &bed.db,
            volume: bed.volume(),
            me: N1,
            incarnation: 7,
            now_ms: self.now_ms,
            noted: self.noted,
            owns: self.owns,
            in_use: self.in_use,
            path_failed: self.path_failed,
            broken: false,
        };
        ask(&mut self.executor, &seen)
    }

    fn begin(&mut self, bed: &Bed, step: &Step) -> Next {
        self.ask(bed, |executor, seen| executor.begin(step, seen))
    }

    fn answer(&mut self, bed: &Bed, outcome: Outcome) -> Next {
        self.ask(bed, |executor, seen| executor.answer(outcome, seen))
    }

    /// Everything succeeds that is asked up to the first effect for which `stop` holds.
    fn until(&mut self, bed: &Bed, step: &Step, stop: impl Fn(&Effect) -> bool) -> Next {
        let mut next = self.begin(bed, step);
        while let Next::Do(effect) = &next {
            if stop(effect) {
                return next;
            }
            let outcome = match effect {
                Effect::ReadKeys => Outcome::Keys(Vec::new()),
                Effect::LookForKey { .. } => Outcome::Key(true),
                Effect::Preempt { .. } => Outcome::Preempted { landed: true },
                Effect::SeeNothingLeft
                | Effect::SeeClosed { .. }
                | Effect::Propose(_)
                | Effect::Confirm
                | Effect::Order(_)
                | Effect::NoteKey { .. }
                | Effect::Register { .. }
                | Effect::Unregister { .. }
                | Effect::Wait { .. } => Outcome::Done,
            };
            next = self.answer(bed, outcome);
        }
        next
    }
}

fn never(_: &Effect) -> bool {
    false
}

/// The first node is admitted and is to register.
fn to_register() -> (Bed, Step) {
    let mut bed = Bed::new();
    bed.admit(N1);
    bed.admit(N2);
    let generation = bed.generation(N1);
    (bed, Step::Register { generation })
}

#[test]
fn a_key_that_has_gone_is_not_registered_again() {
    let (bed, step) = to_register();
    let mut node = Node::new();
    assert_eq!(node.until(&bed, &step, never), Next::Done);
    assert_eq!(node.executor.registered(), Some(bed.generation(N1)));
    // csvd starts anew, and csvfs goes on.
    let noted = Some((7, bed.generation(N1)));
    let mut next = Node { noted, in_use: true, ..Node::new() };
    assert!(matches!(
        next.until(&bed, &step, |effect| matches!(effect, Effect::Register { .. })),
        Next::Done
    ));
    assert!(next.executor.registered().is_some(), "the key is there, and used by right");
    // Somebody took it away meanwhile, or csvfs has stopped.
    for (in_use, found) in [(true, false), (false, true)] {
        let mut next = Node { noted, in_use, ..Node::new() };
        next.until(&bed, &step, |effect| matches!(effect, Effect::LookForKey { .. }));
        let (name, node, from_generation) = (V.into(), N1, bed.generation(N1));
        let admit = Command::VolumeAdmit { name, node, incarnation: 7, from_generation };
        assert_eq!(next.answer(&bed, Outcome::Key(found)), Next::Do(propose(admit)));
    }
}

#[test]
fn a_database_that_is_behind_puts_no_older_key_in_place_of_the_present_one() {
    let (bed, register) = to_register();
    let mut next = Node { noted: Some((7, bed.generation(N1) + 1)), in_use: true, ..Node::new() };
    assert!(matches!(next.until(&bed, &register, never), Next::Failed(why) if why.contains("out of date")));
    let mut later = Node { noted: Some((6, bed.generation(N1) + 1)), ..Node::new() };
    let notes = |effect: &Effect| matches!(effect, Effect::NoteKey { .. });
    assert!(matches!(later.until(&bed, &register, notes), Next::Do(_)), "in another life");
}

#[test]
fn who_is_fenced_while_it_registers_takes_its_key_back() {
    let (mut bed, step) = to_register();
    let mut node = Node::new();
    let confirms = |effect: &Effect| *effect == Effect::Confirm;
    assert_eq!(node.until(&bed, &step, confirms), Next::Do(Effect::Confirm));
    bed.run(Command::NodeDown { node: N1, incarnation: 7, reason: String::new(), planned: false });
    assert!(matches!(node.answer(&bed, Outcome::Done), Next::Do(Effect::Unregister { .. })));
    assert!(matches!(node.answer(&bed, Outcome::Done), Next::Failed(_)));
    assert_eq!(node.executor.registered(), None);
}

#[test]
fn a_lagging_database_does_not_end_the_session_of_a_node_that_has_returned() {
    for is_fenced in [false, true] {
        let mut bed = Bed::online_on_first();
        bed.run(Command::NodeDown { node: N2, incarnation: 7, reason: String::new(), planned: false });
        let (epoch, fence) = (bed.volume().epoch, bed.volume().to_fence());
        let fenced = Command::VolumeFenced { name: V.into(), epoch, fenced: fence.clone() };
        let step = if is_fenced {
            bed.run(fenced);
            Step::Wait
        } else {
            Step::Fence { epoch, fence }
        };
        let mut node = Node { owns: Some(epoch), ..Node::new() };
        let reports = |effect: &Effect| matches!(effect, Effect::Confirm | Effect::Order(_));
        assert_eq!(node.until(&bed, &step, reports), Next::Do(Effect::Confirm));
        // The log had these entries all along.
        bed.run(Command::NodeUp { node: N2, incarnation: 8 });
        let from_generation = bed.generation(N2);
        bed.run(Command::VolumeAdmit { name: V.into(), node: N2, incarnation: 8, from_generation });
        let nobody = Next::Do(Effect::Order(Order::Gone { epoch, nodes: Vec::new() }));
        assert_eq!(node.answer(&bed, Outcome::Done), if is_fenced { Next::Done } else { nobody });
    }
}

#[test]
fn the_fence_delay_follows_a_fence_but_not_a_planned_move() {
    let mut bed = Bed::online_on_first();
    bed.db.settings.fence_delay_ms = 8_000;
    let after_preempt = |bed: &Bed, landed| {
        let step = Step::Take { epoch: bed.volume().epoch, fence: bed.volume().to_fence() };
        let mut node = Node::new();
        node.until(bed, &step, |effect| matches!(effect, Effect::Preempt { .. }));
        node.answer(bed, Outcome::Preempted { landed })
    };
    assert!(matches!(after_preempt(&bed, true), Next::Do(Effect::Order(_))));
    bed.run(Command::NodeDown { node: N2, incarnation: 7, reason: String::new(), planned: false });
    bed.assign(N1);
    for landed in [true, false] {
        assert_eq!(after_preempt(&bed, landed), Next::Do(Effect::Wait { ms: 8_000 }));
    }
}

#[test]
fn a_volume_is_taken_when_nothing_of_others_can_land_any_more() {
    let mut bed = Bed::online_on_first();
    bed.run(Command::NodeDown { node: N2, incarnation: 7, reason: String::new(), planned: false });
    bed.assign(N1);
    let (epoch, fence) = (bed.volume().epoch, bed.volume().to_fence());
    assert!(!fence.is_empty());
    let step = Step::Take { epoch, fence: fence.clone() };
    let mut node = Node::new();
    let preempts = |effect: &Effect| matches!(effect, Effect::Preempt { .. });
    let Next::Do(Effect::Preempt { victims, .. }) = node.until(&bed, &step, preempts) else { panic!() };
    assert_eq!(victims, [reservation_key(bed.db.id, N2, fence[0].1)]);
    let wait = Next::Do(Effect::Wait { ms: NO_ABORT_WAIT_MS });
    assert_eq!(node.answer(&bed, Outcome::Preempted { landed: false }), wait);
    let take = Order::Take { epoch, gone: vec![N2], certain: true };
    assert_eq!(node.answer(&bed, Outcome::Done), Next::Do(Effect::Order(take)));
    let online = Command::VolumeOnline { name: V.into(), epoch, node: N1, fenced: fence };
    assert_eq!(node.answer(&bed, Outcome::Done), Next::Do(propose(online)));
    assert_eq!(node.answer(&bed, Outcome::Done), Next::Done);
}

#[test]
fn a_take_over_that_failed_is_told_only_when_nothing_of_it_is_left() {
    let mut bed = Bed::online_on_first();
    bed.assign(N1);
    let step = Step::Take { epoch: bed.volume().epoch, fence: Vec::new() };
    let takes = |effect: &Effect| matches!(effect, Effect::Order(Order::Take { .. }));
    let refused = || Outcome::Refused("damaged".into());
    let mut node = Node::new();
    node.until(&bed, &step, takes);
    assert_eq!(node.answer(&bed, refused()), Next::Do(Effect::SeeNothingLeft));
    let (name, epoch, why) = (V.into(), bed.volume().epoch, "damaged".into());
    let failed = Command::VolumeStartFailed { name, epoch, node: N1, why };
    assert_eq!(node.answer(&bed, Outcome::Done), Next::Do(propose(failed)));
    let mut unsure = Node { path_failed: true, ..Node::new() };
    unsure.until(&bed, &step, takes);
    assert!(matches!(unsure.answer(&bed, refused()), Next::Failed(_)));
}

#[test]
fn an_owner_whose_path_fails_in_a_hand_over_has_not_released_the_volume() {
    let bed = Bed::online_on_first();
    let epoch = bed.volume().epoch;
    let released = Next::Do(propose(Command::VolumeReleased { name: V.into(), epoch, node: N1 }));
    for (path_failed, expected) in [(false, released), (true, await_fence())] {
        let mut node = Node::new();
        assert_eq!(
            node.begin(&bed, &Step::HandOver { epoch }),
            Next::Do(Effect::Order(Order::HandOver { epoch }))
        );
        node.path_failed = path_failed;
        assert_eq!(node.answer(&bed, Outcome::Done), expected);
    }
}

#[test]
fn an_owner_whose_path_is_back_lets_its_last_writes_land() {
    let bed = Bed::online_on_first();
    let step = Step::Close { epoch: bed.volume().epoch };
    let mut node = Node { path_failed: true, ..Node::new() };
    assert_eq!(node.begin(&bed, &step), await_fence());
    node.path_failed = false;
    assert_eq!(node.begin(&bed, &step), Next::Do(Effect::Wait { ms: NO_ABORT_WAIT_MS }));
}

#[test]
fn without_reservations_a_lease_is_waited_for() {
    let mut bed = Bed::online_on_first();
    bed.run(Command::NodeDown { node: N2, incarnation: 7, reason: String::new(), planned: false });
    bed.assign(N1);
    let step = Step::Take { epoch: bed.volume().epoch, fence: bed.volume().to_fence() };
    let mut node = Node::new();
    let lease_ms = bed.db.settings.lease_ms + csv_types::LEASE_MARGIN_MS;
    for (now_ms, over) in [(1_000, false), (lease_ms, false), (1_000 + lease_ms, true)] {
        node.now_ms = now_ms;
        node.begin(&bed, &step);
        let next = node.answer(&bed, Outcome::NoReservations);
        assert_eq!(
            matches!(next, Next::Do(Effect::Order(Order::Take { certain: false, .. }))),
            over,
            "{next:?}"
        );
    }
}

#[test]
fn a_completed_check_does_not_remove_a_later_request() {
    let mut bed = Bed::online_on_first();
    bed.db.feature_level = crate::migrate::BASE_LEVEL;
    let (key, epoch) = (check_key(V), bed.volume().epoch);
    let request = |epoch: u64| Command::Property { key: key.clone(), value: Some(epoch.to_string()) };
    bed.run(request(epoch.0 - 1));
    let mut node = Node::new();
    node.begin(&bed, &Step::TellOnline { epoch });
    let Next::Do(Effect::Propose(removal)) = node.answer(&bed, Outcome::Done) else {
        panic!("the request is not removed");
    };
    bed.run((*removal).clone());
    assert!(!bed.db.properties.contains_key(&key));

    bed.run(request(epoch.0));
    bed.db.apply(&removal.by(N1, 100)).unwrap_err();
    assert!(bed.db.properties.contains_key(&key));
}
