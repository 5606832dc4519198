use super::*;
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct Guest {
    is_frozen: bool,
    /// A freeze hook is running, and the agent answers nothing.
    is_in_hook: bool,
    has_slow_hook: bool,
    is_stopped: bool,
    refuses_thaw: bool,
    behind: Duration,
    freezes: u32,
    clock_sets: u32,
}

#[derive(Debug, Clone, Default)]
struct Mock(Arc<Mutex<Guest>>);

impl Mock {
    fn reach(&self) -> Result<parking_lot::MutexGuard<'_, Guest>, Error> {
        Some(self.0.lock())
            .filter(|guest| !guest.is_in_hook && !guest.is_stopped)
            .ok_or(Error::Unsent("silent".into()))
    }

    fn end_hook(&self) {
        while !self.0.lock().is_in_hook {}
        let mut guest = self.0.lock();
        (guest.is_in_hook, guest.has_slow_hook, guest.is_frozen) = (false, false, true);
    }
}

impl Channel for Mock {
    fn set_frozen(&self, frozen: bool, is_abandoned: &AtomicBool) -> Result<(), Error> {
        let mut guest = self.reach()?;
        guest.freezes += u32::from(frozen);
        if frozen && guest.has_slow_hook {
            guest.is_in_hook = true;
            drop(guest);
            while self.0.lock().is_in_hook {
                if is_abandoned.load(Ordering::Acquire) {
                    return Err(Error::Unanswered("abandoned".into()));
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            return Ok(());
        }
        guest.is_frozen = frozen;
        if !frozen && guest.refuses_thaw { Err(Error::Refused("VSS has timed out".into())) } else { Ok(()) }
    }

    fn is_frozen(&self) -> Result<bool, Error> {
        Ok(self.reach()?.is_frozen)
    }

    fn time(&self) -> Result<Option<SystemTime>, Error> {
        Ok(Some(SystemTime::now() - self.reach()?.behind))
    }

    fn set_time(&self) -> Result<(), Error> {
        let mut guest = self.reach()?;
        assert!(!guest.is_frozen);
        (guest.behind, guest.clock_sets) = (Duration::ZERO, guest.clock_sets + 1);
        Ok(())
    }
}

struct Rig {
    agent: GuestAgent,
    guest: Mock,
    dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let mut agent = GuestAgent::open(dir.path(), "vm");
        agent.note_answer();
        Rig { agent, guest: Mock::default(), dir }
    }

    fn freeze(&mut self, holder: &str) -> Result<Value, Failure> {
        self.agent.freeze(&self.guest, &json!({ "holder": holder }))
    }

    fn thaw(&mut self, holder: &str) -> Result<Value, Failure> {
        loop {
            match self.agent.thaw(&self.guest, &json!({ "holder": holder }))? {
                pending if pending["is_pending"] == true => {}
                reply => return Ok(reply["was_frozen"].clone()),
            }
        }
    }

    fn hold(&mut self, holder: &str) {
        while self.freeze(holder).unwrap()["frozen"] != true {}
    }

    /// One health check after the hold has expired, with the request that it starts.
    fn check(&mut self) {
        self.agent.tend(&self.guest, Instant::now() + HOLD_LIMIT);
        if self.agent.is_busy() {
            self.agent.advance(&self.guest, THAW_LIMIT);
        }
    }

    fn is_frozen(&self) -> bool {
        self.guest.0.lock().is_frozen
    }
}

#[test]
fn holders_take_turns() {
    let mut rig = Rig::new();
    rig.hold("a");
    assert_eq!(rig.freeze("b").unwrap()["is_pending"], true);
    assert!(rig.freeze("").is_err());
    assert_eq!((rig.thaw("b"), rig.is_frozen()), (Ok(json!(false)), true));
    assert_eq!(rig.thaw("a"), Ok(json!(true)));
    rig.hold("b");
    assert_eq!((rig.thaw(""), rig.is_frozen()), (Ok(json!(true)), false));
    assert_eq!(rig.thaw("b"), Ok(json!(false)), "it learns that an administrator was faster");
    assert_eq!(rig.guest.0.lock().freezes, 2);
}

#[test]
fn a_slow_freeze_is_no_hang_and_is_thawed_however_late_it_ends() {
    let mut rig = Rig::new();
    rig.guest.0.lock().has_slow_hook = true;
    assert_eq!(rig.freeze("a").unwrap()["is_pending"], true);
    while !rig.guest.0.lock().is_in_hook {}
    for _ in 0..50 {
        rig.check();
        assert!(rig.agent.may_be_frozen() && rig.agent.silence().is_none());
    }
    rig.guest.end_hook();
    rig.check();
    assert!(!rig.is_frozen() && !rig.agent.may_be_frozen() && rig.agent.silence().is_some());
    assert_eq!(rig.thaw("a"), Ok(json!(false)));
}

#[test]
fn a_holder_that_waits_gets_its_slow_freeze() {
    let mut rig = Rig::new();
    rig.guest.0.lock().has_slow_hook = true;
    rig.freeze("a").unwrap();
    rig.guest.end_hook();
    rig.hold("a");
    assert_eq!((rig.thaw("a"), rig.guest.0.lock().freezes), (Ok(json!(true)), 1));
}

#[test]
fn the_next_resource_host_thaws_the_guest() {
    let mut rig = Rig::new();
    rig.hold("a");
    rig.agent = GuestAgent::open(rig.dir.path(), "vm");
    rig.check();
    assert!(!rig.is_frozen() && !GuestAgent::open(rig.dir.path(), "vm").may_be_frozen());
}

#[test]
fn failures_reach_the_holder_and_leave_nothing_owed_that_is_not() {
    let mut rig = Rig::new();
    rig.guest.0.lock().is_stopped = true;
    while rig.freeze("a").is_ok() {}
    assert!(!rig.agent.may_be_frozen(), "the request was never sent");
    *rig.guest.0.lock() = Guest { refuses_thaw: true, ..Guest::default() };
    rig.hold("b");
    assert!(rig.thaw("b").unwrap_err().to_string().contains("VSS"));
    assert!(!rig.agent.may_be_frozen());
    rig.hold("c");
    rig.guest.0.lock().is_stopped = true;
    assert!(rig.thaw("c").is_err() && rig.agent.may_be_frozen());
}

#[test]
fn the_clock_is_set_after_a_pause_and_an_arrived_guest_is_thawed() {
    let mut rig = Rig::new();
    rig.agent.note_pause();
    rig.check();
    assert_eq!(rig.guest.0.lock().clock_sets, 0, "it was right");
    *rig.guest.0.lock() = Guest { is_in_hook: true, behind: Duration::from_secs(55), ..Guest::default() };
    rig.agent.note_arrival();
    assert_eq!(rig.freeze("a").unwrap()["is_pending"], true, "the earlier freeze is still running");
    rig.check();
    rig.guest.end_hook();
    (0..3).for_each(|_| rig.check());
    assert_eq!((rig.is_frozen(), rig.guest.0.lock().clock_sets), (false, 1));
    assert!(!rig.agent.is_urgent());
}
