//! Pauses a guest while its storage stalls, before its own disk timers expire: after 30 s for SATA on Linux, and 60 s on Windows.
//!
//! Each health check looks at a read of the guest's images. A guest whose disks have no timers keeps running.

use crate::pause::Cpus;
use crate::verb::Verb;
use csv_resource_api::api::{Context, EventLevel, Failure};
use rustix::fs::{Mode, OFlags};
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub(crate) const REASON: &str = "its storage does not respond; it continues when that does";

const PROBE_EVERY: Duration = Duration::from_secs(4);
/// With health checks every 5 s, a guest is paused within 15 s.
const STALLED_AFTER: Duration = Duration::from_secs(9);
/// For QEMU to take a command. A pause takes effect at once, but is answered only when the storage is back.
const COMMAND_LIMIT: Duration = Duration::from_secs(2);
const WAIT_STEP: Duration = Duration::from_millis(500);
const BLOCK_BYTES: usize = 4096;

#[derive(Debug)]
pub(crate) struct StallGuard {
    context: Context,
    /// The latest read, and when it began.
    probe: Option<(JoinHandle<()>, Instant)>,
    is_holding: bool,
    /// Exists while it holds, so that the next resource host does not take the pause for an administrator's.
    marker: PathBuf,
}

impl StallGuard {
    pub(crate) fn open(context: &Context, resource: &str) -> StallGuard {
        let marker = context.node().run_dir.join(format!("{}.stalled", resource.replace('/', "%2f")));
        StallGuard { context: context.clone(), probe: None, is_holding: marker.exists(), marker }
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.is_holding
    }

    /// The guest has ended, or continues.
    pub(crate) fn forget(&mut self) {
        self.probe = None;
        if std::mem::take(&mut self.is_holding) {
            let _only_causes_another_resumption = std::fs::remove_file(&self.marker);
        }
    }

    pub(crate) fn check(&mut self, cpus: &impl Cpus, images: impl Iterator<Item = PathBuf>, now: Instant) {
        self.check_by(cpus, now, || {
            let images = Vec::from_iter(images);
            move || {
                for image in images {
                    let _an_error_is_no_stall = read_block(&image);
                }
            }
        });
    }

    fn check_by<R: FnOnce() + Send + 'static>(
        &mut self,
        cpus: &impl Cpus,
        now: Instant,
        read: impl FnOnce() -> R,
    ) {
        match self
            .probe
            .as_ref()
            .map(|(probe, began)| (probe.is_finished(), now.saturating_duration_since(*began)))
        {
            Some((false, age)) if age >= STALLED_AFTER && !self.is_holding => self.hold(cpus),
            Some((true, _)) if self.is_holding => {
                if cpus.undo_stop(COMMAND_LIMIT).is_ok() {
                    self.forget();
                    self.context.event(EventLevel::Info, "storage responds again; the guest has resumed");
                }
            }
            Some((is_finished, age)) if !is_finished || age < PROBE_EVERY => {}
            Some(_) | None => {
                let probe = std::thread::Builder::new().name("stall-probe".into()).spawn(read());
                self.probe = probe.ok().map(|probe| (probe, now));
            }
        }
    }

    fn hold(&mut self, cpus: &impl Cpus) {
        if cpus.are_running(COMMAND_LIMIT) {
            let _only_a_successor_needs_it = std::fs::write(&self.marker, []);
            self.is_holding = true;
            cpus.request_stop(COMMAND_LIMIT);
            self.context.event(EventLevel::Warning, &format!("the guest is paused, because {REASON}"));
        }
    }

    /// For a shutdown, which the guest cannot begin while it is held. Sleeps a moment, unless it returns false.
    pub(crate) fn waits_until(&self, until: Instant) -> bool {
        let waits = self.is_holding && Instant::now() < until && !self.context.cancelled();
        if waits {
            self.context.progress("waiting for the guest's storage");
            std::thread::sleep(WAIT_STEP);
        }
        waits
    }

    /// Most verbs would wait for QEMU, and a migration would keep the pause.
    pub(crate) fn check_verb(&self, verb: Verb) -> Result<(), Failure> {
        if !self.is_holding || matches!(verb, Verb::Status | Verb::Kill | Verb::Shutdown | Verb::Paths) {
            return Ok(());
        }
        Err(Failure::new(format!("the guest is paused, because {REASON}; see `csvctl volume state`")))
    }
}

fn read_block(image: &std::path::Path) -> rustix::io::Result<usize> {
    let file = rustix::fs::open(image, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
    let mut buffer = [0; 2 * BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    rustix::io::read(file, &mut buffer[start..start + BLOCK_BYTES])
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::Bed;
    use std::cell::Cell;
    use std::sync::mpsc;

    impl Cpus for Cell<bool> {
        fn are_running(&self, _: Duration) -> bool {
            self.get()
        }

        fn request_stop(&self, _: Duration) {
            self.set(false);
        }

        fn undo_stop(&self, _: Duration) -> Result<(), Failure> {
            self.set(true);
            Ok(())
        }
    }

    #[test]
    fn a_guest_is_held_during_a_stall_and_an_administrators_pause_stays() {
        for was_running in [true, false] {
            let (bed, cpus, began) = (Bed::new(), Cell::new(was_running), Instant::now());
            let (mut guard, (storage, reply)) =
                (StallGuard::open(&bed.context(), "vm"), mpsc::channel::<()>());
            guard.check_by(&cpus, began, || move || assert!(reply.recv().is_err()));
            guard.check_by(&cpus, began + PROBE_EVERY, || || ());
            assert_eq!(cpus.get(), was_running);
            guard.check_by(&cpus, began + STALLED_AFTER, || || ());
            assert_eq!((cpus.get(), guard.check_verb(Verb::Migrate).is_err()), (false, was_running));
            drop(storage);
            let mut successor = StallGuard::open(&bed.context(), "vm");
            while successor.is_holding() {
                successor.check_by(&cpus, began, || || ());
            }
            assert_eq!(cpus.get(), was_running);
        }
    }
}
