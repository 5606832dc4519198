//! A QEMU that is there, and what is asked of it.

use super::command::{Hardware, Place};
use super::drives::Drives;
use super::monitor::{Monitor, QmpError};
use super::process::Process;
use super::watch::Watch;
use crate::disk_move::Job;
use crate::pause::Cpus;
use csv_resource_api::api::Failure;
use csv_resource_api::mounts::Volumes;
use csv_sys::proc::Identity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// For an answer to a command that is answered at once. Storage that hangs can hold up QEMU's main loop for a while.
pub(crate) const QUICK: Duration = Duration::from_secs(20);
/// For `stop` and `cont`, which wait for requests that are under way or open images.
pub(crate) const SLOW: Duration = Duration::from_secs(120);
/// For an answer to a health check.
const POLL: Duration = Duration::from_secs(5);
/// For QEMU to end after `quit`.
const QUIT_LIMIT: Duration = Duration::from_secs(10);

/// What a QEMU is there for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    /// Being started; its guest has not run yet.
    Starting,
    /// The guest is here.
    Running,
    /// Waits for a guest to arrive, or for word that it may go on here.
    Incoming,
    /// The guest has been sent away; it could be taken back until it runs at the other end.
    Migrated,
    /// The guest shut itself down and stays off; there is no QEMU.
    Off,
}

/// Why a guest was not let go on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{failure}")]
pub(crate) struct Halted {
    pub(crate) failure: Failure,
    /// QEMU refused, so that the guest has not run; else it may have.
    pub(crate) surely: bool,
}

impl From<Halted> for Failure {
    fn from(halted: Halted) -> Failure {
        halted.failure
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) monitor: Monitor,
    pub(crate) process: Arc<Process>,
    pub(crate) watch: Arc<Watch>,
    pub(crate) hardware: Hardware,
    /// Where its images lie, as they were mounted when it opened them.
    pub(crate) volumes: Volumes,
    pub(crate) phase: Phase,
    /// Since when `phase` is what it is, as far as this host knows.
    pub(crate) phase_since: Instant,
    /// The first reply to `query-block`. That command blocks QEMU's main loop while a volume stalls, so it is not polled.
    pub(crate) block_devices: OnceLock<Value>,
    pub(crate) drives: Drives,
    /// The disk move in progress.
    pub(crate) moving: Option<Job>,
    /// QEMU has the target of that move as a block device.
    pub(crate) is_target_attached: bool,
}

impl Cpus for Running {
    fn are_running(&self, limit: Duration) -> bool {
        self.status_within(limit).is_ok_and(|status| status == "running")
    }

    fn request_stop(&self, limit: Duration) {
        let _late = self.ask_within("stop", json!({}), limit);
    }

    fn undo_stop(&self, limit: Duration) -> Result<(), Failure> {
        if self.status_within(limit)? == "paused" {
            self.ask_within("cont", json!({}), limit)?;
        }
        Ok(())
    }
}

impl Running {
    /// Runs a command that is answered at once.
    pub(crate) fn ask(&self, command: &str, arguments: Value) -> Result<Value, Failure> {
        self.ask_within(command, arguments, QUICK)
    }

    pub(crate) fn ask_within(
        &self,
        command: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, Failure> {
        self.monitor.call(command, arguments, limit).map_err(|error| self.in_words(command, &error))
    }

    fn in_words(&self, command: &str, error: &QmpError) -> Failure {
        match error {
            QmpError::Refused(_) => Failure::new(format!("QEMU refused \"{command}\": {error}")),
            QmpError::Closed => Failure::Failed(self.ending().unwrap_or_else(|| error.to_string())),
            QmpError::Late { .. } => Failure::new(error),
        }
    }

    /// How QEMU ended, after it has closed its monitor, which it does just before.
    fn ending(&self) -> Option<String> {
        let deadline = Instant::now() + QUIT_LIMIT;
        while self.watch.end().is_none() && Instant::now() < deadline {
            self.watch.wait(QUIT_LIMIT);
        }
        self.watch.end()
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity { pid: self.process.pid(), start: self.process.start_ticks() }
    }

    /// The state of the guest, as QEMU names it.
    pub(crate) fn status(&self) -> Result<String, Failure> {
        self.status_within(QUICK)
    }

    /// As [`Running::status`], but gives way to a pause or a termination.
    pub(crate) fn poll_status(&self, is_cancelled: &dyn Fn() -> bool) -> Result<String, Failure> {
        let status = self
            .monitor
            .query("query-status", POLL, is_cancelled)
            .map_err(|error| self.in_words("query-status", &error))?;
        Ok(status["status"].as_str().unwrap_or("unknown").to_owned())
    }

    pub(crate) fn status_within(&self, limit: Duration) -> Result<String, Failure> {
        let status = self.ask_within("query-status", json!({}), limit)?;
        Ok(status["status"].as_str().unwrap_or("unknown").to_owned())
    }

    /// Lets the guest run.
    pub(crate) fn resume(&self) -> Result<(), Halted> {
        self.monitor.call("cont", json!({}), SLOW).map(drop).map_err(|error| Halted {
            // Any other error leaves open what QEMU did.
            surely: matches!(error, QmpError::Refused(_)),
            failure: self.in_words("cont", &error),
        })
    }

    /// Wakes a guest that has suspended itself. `cont` does nothing in that state, and QEMU does not save or migrate it.
    pub(crate) fn wake(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + SLOW;
        if self.status()? == "suspended" {
            self.ask("system_wakeup", json!({}))?;
            // QEMU's main loop does it after the reply.
            while self.status()? == "suspended" && Instant::now() < deadline {
                self.watch.wait(QUICK / 100);
            }
        }
        Ok(())
    }

    /// Stops the guest.
    pub(crate) fn stop(&self) -> Result<(), Failure> {
        self.ask_within("stop", json!({}), SLOW).map(drop)
    }

    pub(crate) fn enter(&mut self, phase: Phase) {
        (self.phase, self.phase_since) = (phase, Instant::now());
    }

    /// Ends QEMU in good order, or else at once: its guest has stopped already or is elsewhere.
    pub(crate) fn quit(&self) -> Result<(), Failure> {
        self.watch.quiet(true);
        let asked = self.monitor.call("quit", json!({}), QUIT_LIMIT);
        if !matches!(asked, Err(QmpError::Late { .. })) && self.process.wait(QUIT_LIMIT) {
            let _ = self.process.outcome();
            return Ok(());
        }
        self.process.kill()
    }

    /// Ends QEMU at once, as a power cut would.
    pub(crate) fn kill(&self) -> Result<(), Failure> {
        self.watch.quiet(true);
        self.process.kill()
    }
}

/// What is left in the run directory of a QEMU that has ended.
pub(crate) fn tidy(place: &Place) {
    for path in [place.qmp(), place.admin(), place.serial(), place.agent()] {
        let _ = std::fs::remove_file(path);
    }
    let _ = std::fs::remove_dir_all(place.tls());
    // QEMU writes there: what else it may have left is put aside, not looked through.
    let _ = std::fs::remove_file(place.screen_socket());
    if std::fs::remove_dir(place.screen()).is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound) {
        let _ =
            std::fs::rename(place.screen(), place.screen().with_extension(std::process::id().to_string()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::Bed;
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixListener;

    /// A double of QEMU that does this with `cont`: refuses it, or ends.
    fn double(bed: &Bed, refuses: bool) -> Running {
        let process = Arc::new(crate::qemu::process::sleeper(bed.dir()));
        let listener = UnixListener::bind(bed.dir().join("qmp")).unwrap();
        let dies = Arc::clone(&process);
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for line in BufReader::new(stream.try_clone().unwrap()).lines() {
                let message: Value = serde_json::from_str(&line.unwrap()).unwrap();
                let mut answer = json!({ "id": message["id"], "return": {} });
                if message["execute"] == "cont" {
                    if !refuses {
                        dies.kill().unwrap();
                        return;
                    }
                    answer = json!({ "id": message["id"], "error": { "desc": "no" } });
                }
                stream.write_all(format!("{answer}\n").as_bytes()).unwrap();
            }
        });
        let watch = Arc::new(Watch::new(bed.context(), bed.dir().join("log"), false));
        let hears = Arc::clone(&watch);
        let tell = move |happening| hears.tell(happening);
        let monitor = Monitor::connect(&bed.dir().join("qmp"), &process, QUICK, tell).unwrap();
        let hardware = Hardware {
            machine: "q35".into(),
            accelerator: "tcg".into(),
            cpu: "max".into(),
            ..Hardware::default()
        };
        let (volumes, phase) = (Volumes::default(), Phase::Starting);
        Running {
            monitor,
            process,
            watch,
            hardware,
            volumes,
            phase,
            phase_since: Instant::now(),
            block_devices: OnceLock::new(),
            drives: Drives::default(),
            moving: None,
            is_target_attached: false,
        }
    }

    #[test]
    fn only_a_refusal_says_that_the_guest_has_not_run() {
        for refuses in [true, false] {
            let bed = Bed::new();
            let running = double(&bed, refuses);
            let halted = running.resume().unwrap_err();
            assert_eq!(halted.surely, refuses, "{halted}");
            running.kill().unwrap();
        }
    }
}
