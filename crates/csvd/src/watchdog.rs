//! Feeds two optional watchdogs while csvd [has control](crate::membership::self_fencing::in_control).
//!
//! systemd's (`WatchdogSec=`) restarts a csvd that hangs, while csvfs continues. The kernel's (`watchdog` in `csv.toml`) resets the host if
//! csvd hangs, stays away or cannot stop I/O. With reservations, neither is needed to protect data. Only a graceful stop disarms the
//! kernel's (the "magic close" of <https://docs.kernel.org/watchdog/watchdog-api.html>).

use crate::node::Events;
use anyhow::{Context, Result};
use sd_notify::NotifyState;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

const EVERY_MAX: Duration = Duration::from_secs(5);
/// For a kernel watchdog that reports no timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// Fails, with the reason, when csvd has lost control.
pub(crate) type Check = Box<dyn Fn() -> Result<(), String> + Send>;

#[derive(Debug)]
pub(crate) struct Watchdog {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Watchdog {
    /// Reports csvd as ready, and starts feeding. Fails if the configured device cannot be opened.
    pub(crate) fn start(device: Option<&Path>, events: Events, in_control: Check) -> Result<Watchdog> {
        let device = device.map(Device::open).transpose()?;
        if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
            tracing::warn!(%error, "cannot notify systemd that csvd is ready");
        }
        let timeouts = [sd_notify::watchdog_enabled(), device.as_ref().map(|device| device.timeout)];
        let every =
            timeouts.into_iter().flatten().min().map_or(EVERY_MAX, |least| (least / 3).min(EVERY_MAX));
        let (stop, stopped) = channel();
        let thread = std::thread::Builder::new()
            .name("watchdog".into())
            .spawn(move || feed(&events, &in_control, device, every, &stopped))
            .context("cannot start the watchdog's thread")?;
        Ok(Watchdog { stop, thread })
    }

    /// Disarms the watchdogs, for a graceful stop.
    pub(crate) fn disarm(self) {
        // The thread runs for as long as its receiver exists.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

fn feed(
    events: &Events,
    in_control: &Check,
    mut device: Option<Device>,
    every: Duration,
    stopped: &Receiver<()>,
) {
    let mut told = String::new();
    loop {
        match stopped.recv_timeout(every) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) => {
                let _ = sd_notify::notify(&[NotifyState::Stopping]);
                if let Some(device) = device {
                    device.disarm();
                }
                return;
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
        match in_control() {
            Ok(()) => {
                told.clear();
                let _ = sd_notify::notify(&[NotifyState::Watchdog]);
                if let Some(error) = device.as_mut().and_then(|device| device.feed().err()) {
                    tracing::error!(%error, "the watchdog cannot be fed");
                }
            }
            Err(why) if why != told => {
                events.add("", "watchdog-hungry", format!("the watchdog is no longer being fed: {why}"));
                told = why;
            }
            Err(_) => {}
        }
    }
}

/// A kernel watchdog. Dropping it does not disarm it.
#[derive(Debug)]
struct Device {
    file: File,
    timeout: Duration,
}

impl Device {
    fn open(path: &Path) -> Result<Device> {
        let file = OpenOptions::new().write(true).open(path).with_context(|| {
            format!(
                "cannot open the watchdog {}; load its driver, or remove `watchdog` from csv.toml",
                path.display()
            )
        })?;
        Ok(Device { file, timeout: timeout_of(path, Path::new("/sys/class/watchdog")) })
    }

    fn feed(&mut self) -> std::io::Result<()> {
        self.file.write_all(b"1")
    }

    fn disarm(mut self) {
        if let Err(error) = self.file.write_all(b"V") {
            tracing::error!(%error, "cannot disarm the watchdog: it will reset this host");
        }
    }
}

/// `/dev/watchdog` is `watchdog0`.
fn timeout_of(device: &Path, class: &Path) -> Duration {
    let name = device.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let name = if name == "watchdog" { "watchdog0" } else { name };
    let text = fs::read_to_string(class.join(name).join("timeout")).unwrap_or_default();
    match text.trim().parse() {
        Ok(seconds) if seconds > 0 => Duration::from_secs(seconds),
        Ok(_) | Err(_) => TIMEOUT_DEFAULT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_the_kernels() {
        let class = tempfile::tempdir().unwrap();
        fs::create_dir(class.path().join("watchdog0")).unwrap();
        fs::write(class.path().join("watchdog0/timeout"), "12\n").unwrap();
        assert_eq!(timeout_of(Path::new("/dev/watchdog"), class.path()), Duration::from_secs(12));
        assert_eq!(timeout_of(Path::new("/dev/watchdog0"), class.path()), Duration::from_secs(12));
        assert_eq!(timeout_of(Path::new("/dev/watchdog1"), class.path()), TIMEOUT_DEFAULT);
        fs::write(class.path().join("watchdog0/timeout"), "0\n").unwrap();
        assert_eq!(timeout_of(Path::new("/dev/watchdog"), class.path()), TIMEOUT_DEFAULT);
    }

    #[test]
    fn a_device_is_fed_and_put_out_by_the_magic_letter() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut device = Device::open(file.path()).unwrap();
        device.feed().unwrap();
        device.feed().unwrap();
        device.disarm();
        assert_eq!(fs::read(file.path()).unwrap(), b"11V");
        assert!(Device::open(Path::new("/nowhere/watchdog")).unwrap_err().to_string().contains("driver"));
    }
}
