//! Notices a request loop, an I/O worker or a background queue that makes no progress, and ends the hang.
//!
//! csvd sees only whether csvfs replies on its socket, which other threads do. So csvfs checks these parts itself, once per second,
//! and [`detector`] decides. At the alert it lifts the limit on background requests, which ends a deadlock over those slots; a
//! restart would not, because the kernel resends the requests that fill them. If the hang lasts, csvfs kills itself, and csvd starts
//! the next one as after a crash (decision 035).

mod detector;
mod pulse;

pub(super) use pulse::{Pulse, Watched};

use super::device::Device;
use super::slots::Slots;
use crate::client::VolumeClient;
use crate::events::LAST_EVENTS_WAIT;
use csv_sys::proc::{Process, poll_one};
use detector::{Detector, Effect, Part, Sample};
use parking_lot::Mutex;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Before the exit, requests in progress get this long to finish, so that no reply begins and blocks at the last moment.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// After that, csvfs waits at most this long for threads that cannot be killed.
const RESCUE_LIMIT: Duration = Duration::from_secs(10);
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// Other requests use the LUN and the coordinator too, so a probe of the queue tries this often to find a moment without any.
const QUIET_TRIES: u32 = 40;

/// Runs a second request loop, which frees threads that wait in the kernel.
pub(super) type Rescue = Arc<dyn Fn() + Send + Sync>;

/// See the module.
#[derive(Default)]
pub(crate) struct Watchdog(Mutex<Option<Watch>>);

impl Watchdog {
    pub(super) fn start(
        &self,
        device: Arc<Device>,
        client: Arc<VolumeClient>,
        slots: Arc<Slots>,
        rescue: Rescue,
    ) {
        *self.0.lock() = Some(Watch {
            device,
            client,
            slots,
            rescue,
            workers: Vec::new(),
            detector: Detector::default(),
            storage: Probe::default(),
            queue: Probe::default(),
        });
    }

    pub(super) fn add_workers(&self, workers: impl Iterator<Item = Arc<dyn Watched>>) {
        if let Some(watch) = &mut *self.0.lock() {
            watch.workers.extend(workers);
        }
    }

    pub(super) fn stop(&self) {
        *self.0.lock() = None;
    }

    /// Call this once per second. Returns true when the process must be killed; it then serves no more requests.
    pub(crate) fn check(&self) -> bool {
        self.0.lock().as_mut().is_some_and(Watch::check)
    }
}

struct Watch {
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    slots: Arc<Slots>,
    rescue: Rescue,
    workers: Vec<Arc<dyn Watched>>,
    detector: Detector,
    /// Runs [`storage_responds`].
    storage: Probe,
    /// Runs [`queue_waits_for_nothing`].
    queue: Probe,
}

impl Watch {
    fn check(&mut self) -> bool {
        let (samples, mut effects) = (self.samples(), Vec::new());
        self.detector.step(crate::clock::now_ms(), &samples, &mut effects);
        for effect in effects {
            match effect {
                Effect::Probe(Part::Queue) => self.queue.start(&self.client, queue_waits_for_nothing),
                Effect::Probe(Part::Loop | Part::Worker(_)) => {
                    self.storage.start(&self.client, storage_responds)
                }
                Effect::Alert(part) => self.alert(part),
                Effect::Clear => self.clear(),
                Effect::Restart(part) => {
                    self.prepare_exit(part);
                    return true;
                }
            }
        }
        false
    }

    fn samples(&mut self) -> Vec<Sample> {
        let (storage_passed, queue_passed) = (self.storage.has_passed(), self.queue.has_passed());
        let sample = |part, mark: Option<u64>, has_passed: bool| {
            mark.map(|mark| Sample { part, mark, is_excused: !has_passed })
        };
        // The queue moves whenever one of the requests that fill it is answered.
        let last_slot = self.client.meter.nth_oldest_transfer(self.slots.limit().into());
        let workers = self.workers.iter().enumerate();
        workers
            .map(|(index, worker)| sample(Part::Worker(index), worker.poke(), storage_passed))
            .chain([
                sample(Part::Loop, self.poke_loop(), storage_passed),
                sample(Part::Queue, last_slot, queue_passed),
            ])
            .flatten()
            .collect()
    }

    /// As [`Watched::poke`].
    fn poke_loop(&self) -> Option<u64> {
        if !self.device.has_unanswered() && !poll_one(&*self.device, Duration::ZERO) {
            return None;
        }
        let (rounds, device) = (self.device.pulse.rounds(), self.device.clone());
        // If the loop has no descriptor by which to wake it, this runs immediately and stands in for its round.
        self.client.turns.after_requests(Box::new(move || device.pulse.beat()));
        Some(rounds)
    }

    fn alert(&self, part: Part) {
        let what = format!("{part} makes no progress");
        let text = format!(
            "{what}, although the LUN and the coordinator respond; csvfs restarts if this lasts. This is a bug, please report it"
        );
        self.client.modes.set_hang(Some(what));
        self.client.events.report("requests-hung", text);
        self.slots.lift(true);
    }

    fn clear(&self) {
        self.slots.lift(false);
        self.client.modes.set_hang(None);
        self.client.events.report("requests-resumed", "csvfs is no longer hung".to_owned());
    }

    /// A thread that waits in the kernel for this mount survives SIGKILL, and keeps the LUN, the ports and a coordinator's
    /// file system open. No successor could start and serve the request that it waits for, so this process has to.
    fn prepare_exit(&self, part: Part) {
        let files = match self.device.outlives() {
            true => "open files are kept",
            false => "open files are lost, because that requires csvd and Linux 6.9 or later",
        };
        self.client.events.report("csvfs-stuck", format!("{part} is still hung; restarting csvfs; {files}"));
        self.device.pause();
        let rescue = self.rescue.clone();
        if let Err(error) = std::thread::Builder::new().name("fuse-rescue".into()).spawn(move || rescue()) {
            tracing::error!(%error, "cannot start a thread");
        }
        std::thread::sleep(SETTLE_TIME);
        self.client.events.flush(LAST_EVENTS_WAIT);
        let deadline = Instant::now() + RESCUE_LIMIT;
        while has_unkillable_thread() && Instant::now() < deadline {
            std::thread::sleep(POLL_PAUSE);
        }
        self.slots.lift(false);
    }
}

fn has_unkillable_thread() -> bool {
    Process(std::process::id()).threads().any(|thread| thread.stat().is_some_and(|stat| stat.state == 'D'))
}

/// A test that may block for as long as the LUN stalls. At most one is outstanding.
#[derive(Debug, Default)]
struct Probe(Option<JoinHandle<bool>>);

impl Probe {
    fn start(&mut self, client: &Arc<VolumeClient>, test: fn(&VolumeClient) -> bool) {
        if self.0.is_none() {
            let client = client.clone();
            self.0 = std::thread::Builder::new().name("hang-probe".into()).spawn(move || test(&client)).ok();
        }
    }

    /// Each result is returned once.
    fn has_passed(&mut self) -> bool {
        self.0.take_if(|thread| thread.is_finished()).is_some_and(|thread| thread.join().unwrap_or(false))
    }
}

/// Takes no lock that a hung loop is likely to hold.
fn storage_responds(client: &VolumeClient) -> bool {
    // An error is a response too: only a stalled LUN blocks threads.
    let _is_readable = client.modes.path_answers();
    client.chan.is_open()
}

/// A test block does not show a stall of only some blocks, or of the coordinator's path. So there must also be a moment with no I/O
/// and no call in flight. Redirected I/O cannot be seen in that way.
fn queue_waits_for_nothing(client: &VolumeClient) -> bool {
    let may_do_io = || {
        client.modes.is_direct()
            && client.lease.is_alive()
            && !client.lease.is_reclaiming()
            && !client.path.reach.is_closed()
    };
    let is_quiet = |_| {
        std::thread::sleep(POLL_PAUSE);
        !client.chan.has_calls() && client.is_quiet() && !client.directories.is_closing()
    };
    storage_responds(client) && may_do_io() && (0..QUIET_TRIES).any(is_quiet)
}
