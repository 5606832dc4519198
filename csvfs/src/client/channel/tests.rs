//! Calls, links that break, interrupts, time-outs.

use super::*;

/// A thread that no signal kills.
pub(super) const SURVIVOR: u32 = 4711;

#[derive(Debug, Default)]
struct FakeLink {
    sent: Mutex<Vec<proto::ClientMessage>>,
}
impl Link for FakeLink {
    fn send(&self, message: proto::ClientMessage) {
        self.sent.lock().push(message);
    }
}

fn calls(link: &FakeLink) -> Vec<proto::Call> {
    let calls = link.sent.lock();
    calls
        .iter()
        .filter_map(|m| match &m.body {
            Some(Out::Call(call)) => Some(call.clone()),
            Some(_) | None => None,
        })
        .collect()
}

fn stat_op() -> Op {
    Op::Statfs(proto::StatFs::default())
}

fn until(mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !done() {
        assert!(Instant::now() < deadline, "did not happen within 10 s");
        std::thread::yield_now();
    }
}

#[test]
fn a_call_survives_a_broken_link_and_is_marked_only_for_a_new_coordinator() {
    let channel = Arc::new(Channel::new(Duration::from_secs(10)));
    let first = Arc::new(FakeLink::default());
    channel.linked(first.clone(), Epoch(1));
    channel.open(true);
    let caller = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.call(Caller::default(), stat_op()))
    };
    until(|| calls(&first).len() == 1);
    let id = calls(&first)[0].id;
    channel.unlinked();
    let second = Arc::new(FakeLink::default());
    channel.linked(second.clone(), Epoch(1));
    channel.open(true);
    assert_eq!(calls(&second).len(), 1);
    assert!(!calls(&second)[0].resent);
    channel.unlinked();
    let third = Arc::new(FakeLink::default());
    channel.linked(third.clone(), Epoch(2));
    channel.open(false);
    assert!(calls(&third)[0].resent);
    assert_eq!(calls(&third)[0].id, id);
    channel.replied(proto::Reply { id, ..Default::default() });
    assert!(caller.join().unwrap().is_ok());
}

#[test]
fn unreachable_coordinator_ends_with_eio_and_interrupt_with_eintr() {
    let channel = Arc::new(Channel::new(Duration::from_millis(20)));
    assert_eq!(channel.call(Caller::default(), stat_op()).unwrap_err(), Errno::IO);
    let channel = Arc::new(Channel::new(Duration::from_secs(60)));
    let caller = {
        let channel = channel.clone();
        let who = Caller { request: 77, ..Caller::default() };
        std::thread::spawn(move || channel.call(who, stat_op()))
    };
    until(|| !channel.state.lock().calls.is_empty());
    channel.interrupt(77, Signal::Any);
    assert_eq!(caller.join().unwrap().unwrap_err(), Errno::INTR);
}

#[test]
fn an_interrupt_that_comes_first_is_not_lost() {
    let channel = Channel::new(Duration::from_secs(60));
    channel.interrupt(5, Signal::Any);
    let who = Caller { request: 5, ..Caller::default() };
    assert_eq!(channel.call(who, stat_op()).unwrap_err(), Errno::INTR);
}

#[test]
fn a_signal_that_does_not_kill_ends_no_call_but_a_wait_for_a_lock() {
    let (channel, link) = opened(Duration::from_secs(60));
    let who = |request| Caller { request, pid: SURVIVOR, ..Caller::default() };
    assert!(!channel.interrupt(1, Signal::Any), "it came first, and the kernel has to tell of the next one");
    let ((early, early_outcome), (late, late_outcome)) = (told(), told());
    assert!(channel.start(who(1), stat_op(), early).is_ok());
    assert!(channel.start(who(2), stat_op(), late).is_ok());
    assert!(!channel.interrupt(2, Signal::Any) && !channel.is_killed(who(3)));
    assert!(!link.sent.lock().iter().any(|message| matches!(message.body, Some(Out::Cancel(_)))));
    for call in calls(&link) {
        channel.replied(proto::Reply { id: call.id, ..proto::Reply::default() });
    }
    assert!(early_outcome.recv().unwrap().is_ok() && late_outcome.recv().unwrap().is_ok());

    let (done, _outcome) = told();
    assert!(channel.start(who(4), wait_for_lock(0, 7).1, done).is_ok());
    assert!(channel.interrupt(4, Signal::Any));
    assert!(link.sent.lock().iter().any(|message| matches!(message.body, Some(Out::Cancel(_)))));
    channel.close();
}

#[test]
fn an_interrupted_call_that_is_out_is_cancelled_at_the_coordinator() {
    let channel = Arc::new(Channel::new(Duration::from_secs(60)));
    let link = Arc::new(FakeLink::default());
    channel.linked(link.clone(), Epoch(1));
    channel.open(true);
    let caller = {
        let channel = channel.clone();
        let who = Caller { request: 9, ..Caller::default() };
        std::thread::spawn(move || channel.call(who, stat_op()))
    };
    until(|| calls(&link).len() == 1);
    channel.interrupt(9, Signal::Any);
    until(|| link.sent.lock().iter().any(|m| matches!(m.body, Some(Out::Cancel(_)))));
    let id = calls(&link)[0].id;
    channel.replied(proto::Reply { id, errno: 4, ..Default::default() });
    assert_eq!(caller.join().unwrap().unwrap_err(), Errno::INTR);
}

#[test]
fn a_lock_that_is_granted_to_nobody_is_given_back() {
    let channel = Channel::new(Duration::from_millis(20));
    let link = Arc::new(FakeLink::default());
    channel.linked(link.clone(), Epoch(1));
    channel.open(true);
    let lock = proto::Lock { start: 0, end: 9, r#type: 1, pid: 7 };
    let set = proto::SetLock { lock: Some(lock), owner: 3, ..proto::SetLock::default() };
    assert_eq!(channel.call(Caller::default(), Op::Setlk(set)).unwrap_err(), Errno::IO);
    let id = calls(&link)[0].id;
    channel.replied(proto::Reply { id, ..Default::default() });
    let sent = calls(&link);
    let Some(Op::Setlk(undo)) = &sent[1].op else { panic!("no unlock was sent") };
    assert_eq!(undo.lock.unwrap().r#type, 2);
    assert!(channel.state.lock().calls.is_empty());
}

#[test]
fn a_sent_call_is_not_answered_by_guess_at_once() {
    let channel = Arc::new(Channel::new(Duration::from_secs(60)));
    let first = Arc::new(FakeLink::default());
    channel.linked(first.clone(), Epoch(1));
    channel.open(true);
    let who = Caller { request: 4, ..Caller::default() };
    let caller = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.call(who, stat_op()))
    };
    until(|| calls(&first).len() == 1);
    channel.unlinked();
    channel.interrupt(4, Signal::Any);
    let id = calls(&first)[0].id;
    until(|| channel.state.lock().calls.get(&id).is_some_and(|pending| pending.cancelled));
    let second = Arc::new(FakeLink::default());
    channel.linked(second.clone(), Epoch(1));
    channel.open(true);
    assert!(second.sent.lock().iter().any(|m| matches!(m.body, Some(Out::Cancel(_)))));
    channel.replied(proto::Reply { id, ..Default::default() });
    assert!(caller.join().unwrap().is_ok());
}

/// What `done` was told, for looking at from outside.
fn told() -> (OnDone, std::sync::mpsc::Receiver<Result<proto::Reply, Errno>>) {
    let (sender, receiver) = std::sync::mpsc::channel();
    (Box::new(move |outcome| drop(sender.send(outcome))), receiver)
}

fn watched(op_timeout: Duration) -> Arc<Channel> {
    let channel = Arc::new(Channel::new(op_timeout));
    let watching = channel.clone();
    channel.set_watcher(Service::new("watch", move || watching.watch()));
    channel
}

/// A channel whose calls go out.
fn opened(op_timeout: Duration) -> (Arc<Channel>, Arc<FakeLink>) {
    let (channel, link) = (watched(op_timeout), Arc::new(FakeLink::default()));
    channel.linked(link.clone(), Epoch(1));
    channel.open(true);
    (channel, link)
}

#[test]
fn a_started_call_ends_once_with_its_reply() {
    let (channel, link) = opened(Duration::from_secs(60));
    let (done, outcome) = told();
    let who = Caller { request: 8, ..Caller::default() };
    assert!(channel.start(who, stat_op(), done).is_ok());
    let id = calls(&link)[0].id;
    channel.replied(proto::Reply { id, errno: 2, ..Default::default() });
    channel.replied(proto::Reply { id, ..Default::default() });
    assert_eq!(outcome.recv_timeout(Duration::from_secs(10)).unwrap().unwrap().errno, 2);
    assert!(outcome.recv().is_err(), "the function is gone, and was run once");
    let state = channel.state.lock();
    assert!(state.calls.is_empty() && state.by_request.is_empty());
    drop(state);
    channel.close();
}

#[test]
fn a_started_call_ends_at_its_time_and_when_interrupted() {
    let channel = watched(Duration::from_millis(20));
    let (done, outcome) = told();
    assert!(channel.start(Caller::default(), stat_op(), done).is_ok());
    assert_eq!(outcome.recv_timeout(Duration::from_secs(10)).unwrap().unwrap_err(), Errno::IO);

    let channel = watched(Duration::from_secs(60));
    let who = Caller { request: 77, ..Caller::default() };
    let (done, outcome) = told();
    assert!(channel.start(who, stat_op(), done).is_ok());
    channel.interrupt(77, Signal::Any);
    assert_eq!(outcome.try_recv().unwrap().unwrap_err(), Errno::INTR);

    let (done, outcome) = told();
    channel.interrupt(78, Signal::Any);
    assert!(channel.start(Caller { request: 78, ..who }, stat_op(), done).is_ok());
    assert_eq!(outcome.try_recv().unwrap().unwrap_err(), Errno::INTR);
}

#[test]
fn a_started_call_that_was_sent_is_cancelled_and_what_it_took_is_given_back() {
    let (channel, link) = opened(Duration::from_millis(50));
    let (done, outcome) = told();
    let who = Caller { request: 5, ..Caller::default() };
    let open = proto::Open { handle: 4, ..proto::Open::default() };
    assert!(channel.start(who, Op::Open(open), done).is_ok());
    channel.interrupt(5, Signal::Any);
    assert!(outcome.try_recv().is_err(), "its outcome is not known yet");
    assert!(link.sent.lock().iter().any(|m| matches!(m.body, Some(Out::Cancel(_)))));
    assert_eq!(outcome.recv_timeout(Duration::from_secs(10)).unwrap().unwrap_err(), Errno::IO);
    let id = calls(&link)[0].id;
    channel.replied(proto::Reply { id, ..Default::default() });
    let sent = calls(&link);
    assert!(matches!(&sent[1].op, Some(Op::Close(close)) if close.handle == 4));
    assert!(channel.state.lock().calls.is_empty());
}

#[test]
fn a_started_call_is_refused_when_there_is_no_place_and_waits_if_it_may() {
    let (channel, link) = opened(Duration::from_secs(60));
    for _ in 0..CALLS_MAX {
        assert!(channel.start(Caller::default(), stat_op(), told().0).is_ok());
    }
    let (done, outcome) = told();
    let Err(refused) = channel.start(Caller::default(), stat_op(), done) else {
        panic!("one call too many was taken")
    };
    let NotStarted { op, done } = *refused;
    let waiting = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.start_waiting(Caller::default(), op, done))
    };
    let first = calls(&link)[0].id;
    channel.replied(proto::Reply { id: first, ..Default::default() });
    waiting.join().unwrap();
    let last = calls(&link).last().unwrap().id;
    channel.replied(proto::Reply { id: last, ..Default::default() });
    assert!(outcome.recv_timeout(Duration::from_secs(10)).unwrap().is_ok());
}

fn file(ino: u64) -> Option<proto::FileId> {
    Some(csv_types::FileId { ino, generation: 1 }.into())
}

fn write_to(ino: u64) -> Op {
    Op::Write(proto::Write { file: file(ino), data: vec![7; 100].into(), ..proto::Write::default() })
}

#[test]
fn a_change_that_was_given_up_is_never_sent_again() {
    let channel = Channel::new(Duration::from_millis(20));
    let first = Arc::new(FakeLink::default());
    channel.linked(first.clone(), Epoch(1));
    channel.open(true);
    assert_eq!(channel.call(Caller::default(), write_to(12)).unwrap_err(), Errno::IO);
    let id = calls(&first)[0].id;
    assert!(first.sent.lock().iter().any(|m| matches!(m.body, Some(Out::Cancel(_)))));
    channel.unlinked();
    let second = Arc::new(FakeLink::default());
    channel.linked(second.clone(), Epoch(1));
    channel.open(true);
    let asked = &calls(&second)[0];
    assert!(
        asked.id == id && matches!(asked.op, Some(Op::Statfs(_))),
        "it asks what became of it: {asked:?}"
    );
    channel.unlinked();
    let third = Arc::new(FakeLink::default());
    channel.linked(third.clone(), Epoch(2));
    channel.open(false);
    assert!(calls(&third).is_empty() && !channel.has_cancelled());
}

#[test]
fn the_next_change_of_the_same_file_waits_for_one_that_was_given_up() {
    let channel = Arc::new(Channel::new(Duration::from_millis(300)));
    let link = Arc::new(FakeLink::default());
    channel.linked(link.clone(), Epoch(1));
    channel.open(true);
    assert_eq!(channel.call(Caller::default(), write_to(12)).unwrap_err(), Errno::IO);
    let given_up = calls(&link)[0].id;
    let inode = |ino| csv_types::FileId { ino, generation: 1 };
    channel.settle(Caller::default(), inode(13)).unwrap();
    assert_eq!(channel.settle(Caller::default(), inode(12)), Err(Errno::IO), "it may still land");
    assert!(channel.start(Caller::default(), write_to(12), told().0).is_err(), "the pump must not wait");
    assert!(channel.start(Caller::default(), write_to(13), told().0).is_ok());
    channel.interrupt(5, Signal::Any);
    let who = Caller { request: 5, ..Caller::default() };
    assert_eq!(channel.call(who, write_to(12)).unwrap_err(), Errno::INTR);
    let next = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.call(Caller::default(), write_to(12)))
    };
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(calls(&link).len(), 2, "the one to another file");
    let unnoticed = channel.replied(proto::Reply { id: given_up, errno: 4, ..Default::default() });
    assert_eq!(unnoticed, [inode(12)], "what is kept of it may be out of date");
    until(|| calls(&link).len() == 3);
    let id = calls(&link)[2].id;
    channel.replied(proto::Reply { id, ..Default::default() });
    assert!(next.join().unwrap().is_ok());
}

fn wait_for_lock(uid: u32, ino: u64) -> (Caller, Op) {
    let lock = proto::Lock { start: 0, end: 9, r#type: 1, pid: 7 };
    let set = proto::SetLock { file: file(ino), lock: Some(lock), wait: true, ..proto::SetLock::default() };
    (Caller { uid, request: ino, ..Caller::default() }, Op::Setlk(set))
}

#[test]
fn one_user_who_waits_for_many_locks_keeps_nobody_else_from_locking() {
    // No call without an answer would live that long.
    let (channel, link) = opened(Duration::from_millis(1));
    let start = |uid, ino| {
        let ((who, op), (done, outcome)) = (wait_for_lock(uid, ino), told());
        assert!(channel.start(who, op, done).is_ok(), "it needs no place among the calls");
        outcome
    };
    let per_user = LOCK_WAITS_PER_USER_MAX as u64;
    let waiting: Vec<_> = (1..=per_user).map(|ino| start(1000, ino)).collect();
    assert_eq!(start(1000, per_user + 1).try_recv().unwrap().unwrap_err(), Errno::NOLCK);
    let other = start(1001, per_user + 2);
    let id = calls(&link).last().unwrap().id;
    channel.replied(proto::Reply { id, ..Default::default() });
    assert!(other.try_recv().unwrap().is_ok());
    // The deadline of a call that came later is kept, and those of locks are none.
    let (done, late) = told();
    assert!(channel.start(Caller::default(), stat_op(), done).is_ok());
    assert_eq!(late.recv_timeout(Duration::from_secs(10)).unwrap().unwrap_err(), Errno::IO);
    assert!(waiting.iter().all(|outcome| outcome.try_recv().is_err()));
    // One is interrupted, and its place is free.
    channel.interrupt(1, Signal::Any);
    let first = calls(&link)[0].id;
    channel.replied(proto::Reply { id: first, errno: Errno::INTR.raw_os_error(), ..Default::default() });
    assert_eq!(waiting[0].try_recv().unwrap().unwrap().errno, Errno::INTR.raw_os_error());
    assert!(start(1000, per_user + 3).try_recv().is_err());
    channel.close();
}

#[test]
fn an_interrupted_wait_for_a_lock_ends_without_the_coordinator_too() {
    let (channel, _link) = opened(Duration::from_secs(60));
    let ((who, op), (done, outcome)) = (wait_for_lock(0, 7), told());
    assert!(channel.start(who, op, done).is_ok());
    channel.interrupt(7, Signal::Any);
    channel.unlinked();
    assert_eq!(outcome.recv_timeout(INTERRUPTED_WAIT * 4).unwrap().unwrap_err(), Errno::INTR);
}

#[test]
fn nobody_waits_for_a_coordinator_while_the_volume_is_offline_by_order() {
    let channel = watched(Duration::from_secs(60));
    let caller = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.call(Caller::default(), stat_op()))
    };
    let (done, outcome) = told();
    assert!(channel.start(Caller::default(), stat_op(), done).is_ok());
    until(|| channel.state.lock().calls.len() == 2);
    assert!(channel.set_offline(true) && !channel.set_offline(true));
    assert_eq!(caller.join().unwrap().unwrap_err(), Errno::NOMEDIUM, "it had waited before");
    assert_eq!(outcome.recv().unwrap().unwrap_err(), Errno::NOMEDIUM);
    assert_eq!(channel.call(Caller::default(), stat_op()).unwrap_err(), Errno::NOMEDIUM);
    let (done, outcome) = told();
    assert!(channel.start(Caller::default(), stat_op(), done).is_ok());
    assert_eq!(outcome.recv().unwrap().unwrap_err(), Errno::NOMEDIUM);

    assert!(channel.set_offline(false));
    let caller = {
        let channel = channel.clone();
        std::thread::spawn(move || channel.call(Caller::default(), stat_op()))
    };
    until(|| !channel.state.lock().calls.is_empty());
    let link = Arc::new(FakeLink::default());
    channel.linked(link.clone(), Epoch(2));
    channel.open(false);
    channel.replied(proto::Reply { id: calls(&link)[0].id, ..Default::default() });
    assert!(caller.join().unwrap().is_ok(), "as in a failover");
    channel.close();
}

#[test]
fn a_reclaim_does_not_wait_behind_the_calls_that_wait_for_it() {
    let (channel, link) = (Channel::new(Duration::from_secs(20)), Arc::new(FakeLink::default()));
    let start = || channel.start(Caller::default(), stat_op(), Box::new(drop));
    assert!((0..CALLS_MAX).all(|_| start().is_ok()) && start().is_err());
    channel.linked(link.clone(), Epoch(1));
    std::thread::scope(|scope| {
        let reclaim = scope.spawn(|| channel.call_reclaim(stat_op()));
        until(|| calls(&link).len() == 1);
        channel.replied(proto::Reply { id: calls(&link)[0].id, ..Default::default() });
        assert!(reclaim.join().unwrap().is_ok());
    });
}
