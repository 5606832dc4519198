//! A QEMU that exists but does no work: a signal has stopped it, or it does not answer although its storage does.
//!
//! It shows as hung immediately, and fails after [`LIMIT`]. A verb that needs the guest continues a stopped process first.

use crate::verb::Verb;
use csv_resource_api::api::{Context, EventLevel, Failure};
use csv_sys::proc::Identity;
use rustix::process::Signal;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(20);

/// Why the process hangs, if a signal has stopped it.
pub(crate) fn stopped(qemu: Identity) -> Option<String> {
    let stat = qemu.process().stat()?;
    (stat.state == 'T' && stat.starttime == qemu.start)
        .then(|| format!("its QEMU process ({}) was stopped by a signal", qemu.pid))
}

#[derive(Debug)]
pub(crate) struct Hang {
    context: Context,
    /// Since when QEMU hangs, and how many replies it had sent until then.
    since: Option<(Instant, u64)>,
}

impl Hang {
    pub(crate) fn new(context: &Context) -> Hang {
        Hang { context: context.clone(), since: None }
    }

    pub(crate) fn forget(&mut self) {
        self.since = None;
    }

    /// For a health check that has found QEMU hanging. One whose `replies` arrive late is only slow, and does not fail.
    pub(crate) fn note(&mut self, why: &str, replies: u64, now: Instant) -> Result<(), Failure> {
        match self.since {
            Some((since, before)) if before == replies => {
                if now.saturating_duration_since(since) < LIMIT {
                    return Ok(());
                }
                return Err(Failure::new(format!("the guest has hung for {} s: {why}", LIMIT.as_secs())));
            }
            Some(_) => {}
            None => self.context.event(EventLevel::Warning, &format!("the guest hangs: {why}")),
        }
        self.since = Some((now, replies));
        Ok(())
    }

    /// Continues a process that was stopped from outside the cluster.
    pub(crate) fn wake(&mut self, qemu: Option<Identity>) -> Result<(), Failure> {
        let Some((qemu, why)) = qemu.and_then(|qemu| Some((qemu, stopped(qemu)?))) else { return Ok(()) };
        // A host that loses its lease cancels the running call, and then stops the process itself.
        if self.context.cancelled() {
            return Err(Failure::Cancelled);
        }
        qemu.signal(Signal::CONT);
        if self.context.cancelled() {
            qemu.signal(Signal::STOP);
            return Err(Failure::Cancelled);
        }
        self.forget();
        self.context.event(EventLevel::Info, &format!("the guest continues; {why}"));
        Ok(())
    }

    /// Queries leave a stopped process as it is, and do not wait for it.
    pub(crate) fn before_verb(&mut self, qemu: Option<Identity>, verb: Verb) -> Result<(), Failure> {
        if matches!(verb, Verb::Status | Verb::Paths | Verb::Kill | Verb::Shutdown | Verb::Save) {
            Ok(())
        } else if matches!(verb, Verb::Stats | Verb::PingAgent | Verb::Screendump) {
            qemu.and_then(stopped).map_or(Ok(()), |why| Err(Failure::new(format!("the guest hangs: {why}"))))
        } else {
            self.wake(qemu)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::Bed;
    use rustix::process::{Pid, WaitOptions, waitpid};

    #[test]
    fn only_a_qemu_without_any_reply_fails() {
        let (bed, start) = (Bed::new(), Instant::now());
        let mut hang = Hang::new(&bed.context());
        for (at, replies) in [(Duration::ZERO, 1), (LIMIT / 2, 1), (LIMIT, 2), (LIMIT * 3 / 2, 2)] {
            assert_eq!(hang.note("silent", replies, start + at), Ok(()));
        }
        assert!(hang.note("silent", 2, start + LIMIT * 2).is_err());
        assert_eq!(bed.events().len(), 1);
    }

    #[test]
    fn a_stopped_process_is_continued_by_commands_but_not_by_queries() {
        let (bed, mut child) = (Bed::new(), std::process::Command::new("sleep").arg("600").spawn().unwrap());
        let (mut hang, qemu) = (Hang::new(&bed.context()), Identity::of(child.id().cast_signed()).unwrap());
        qemu.signal(Signal::STOP);
        waitpid(Some(Pid::from_child(&child)), WaitOptions::UNTRACED).unwrap();
        let mut after = |verb| (hang.before_verb(Some(qemu), verb).is_ok(), stopped(qemu).is_some());
        let found = [Verb::Status, Verb::Stats, Verb::Resume, Verb::Stats].map(&mut after);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [(true, true), (false, true), (true, false), (true, false)]);
    }
}
