//! Holds a QEMU still during an outage of the cluster (decision 069).
//!
//! QEMU's own pause stops the guest's clock, so that no timer in the guest expires. But it waits for the disks, and QEMU may not even
//! read the command. So the process is also stopped by a signal, which always works.

use crate::verb::Verb;
use csv_resource_api::api::Failure;
use rustix::process::{Signal, pidfd_send_signal};
use std::os::fd::OwnedFd;
use std::time::Duration;

/// For each command before the process is stopped.
const PAUSE_LIMIT: Duration = Duration::from_secs(2);
/// For each attempt to start the CPUs again.
const RESUME_LIMIT: Duration = Duration::from_secs(4);

/// The virtual CPUs of a guest.
pub(crate) trait Cpus {
    fn are_running(&self, limit: Duration) -> bool;
    /// May take effect after it has returned.
    fn request_stop(&self, limit: Duration);
    /// Undoes [`Cpus::request_stop`], unless the guest has stopped for another reason since.
    fn undo_stop(&self, limit: Duration) -> Result<(), Failure>;
}

#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// False for a guest that an administrator had paused.
    has_stopped_cpus: bool,
}

impl Pause {
    pub(crate) fn begin(&mut self, cpus: &impl Cpus, qemu: &OwnedFd) -> Result<(), Failure> {
        if cpus.are_running(PAUSE_LIMIT) {
            self.has_stopped_cpus = true;
            cpus.request_stop(PAUSE_LIMIT);
        }
        send(qemu, Signal::STOP)
    }

    /// Must be repeated until the pause is complete, since QEMU may still be waiting for its volume.
    pub(crate) fn end(&mut self, cpus: &impl Cpus, qemu: &OwnedFd) -> Result<(), Failure> {
        send(qemu, Signal::CONT)?;
        self.has_stopped_cpus = self.has_stopped_cpus && cpus.undo_stop(RESUME_LIMIT).is_err();
        Ok(())
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.has_stopped_cpus
    }

    /// A verb would take an incomplete pause for an administrator's, and a migration would keep it.
    pub(crate) fn check_verb(&self, verb: Verb) -> Result<(), Failure> {
        if self.is_complete() || matches!(verb, Verb::Kill | Verb::Shutdown | Verb::Paths) {
            return Ok(());
        }
        Err(Failure::new("the guest is waiting for its volume after an outage; see `csvctl volume state`"))
    }
}

fn send(qemu: &OwnedFd, signal: Signal) -> Result<(), Failure> {
    pidfd_send_signal(qemu, signal).map_err(|error| Failure::new(format!("cannot signal QEMU: {error}")))
}
