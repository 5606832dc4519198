//! The FUSE connection of a volume, which survives the exit of its csvfs (decision 035).
//!
//! A connection ends with the last descriptor of its /dev/fuse. So csvd opens the device and passes it to csvfs as standard input, or
//! copies it from a csvfs that it adopts. The next csvfs gets the same one while the connection and the restart state file exist. csvfs
//! removes that file when it unmounts, and csvd after repeated early exits, which one request may be causing.

use super::mount_point;
use super::process::Process;
use csv_types::mount_point::MountPoint;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

/// So many csvfs in a row may end early before their connection is closed.
const EARLY_EXITS_MAX: u32 = 8;
/// Ending before this is early.
const EARLY_EXIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct State {
    device: Option<OwnedFd>,
    early_exits: u32,
}

#[derive(Debug)]
pub(crate) struct Connection {
    mount_point: MountPoint,
    restart_file: PathBuf,
    state: Mutex<State>,
}

/// What the next csvfs gets.
#[derive(Debug)]
pub(crate) struct Given {
    /// Absent when there is no /dev/fuse, which csvfs explains.
    pub(crate) device: Option<OwnedFd>,
    /// Applications may have files open through it.
    pub(crate) survives: bool,
}

impl Connection {
    pub(crate) fn new(mount_point: MountPoint, restart_file: PathBuf) -> Connection {
        Connection { mount_point, restart_file, state: Mutex::default() }
    }

    /// For the csvfs that is about to be started.
    pub(crate) fn give(&self) -> Given {
        let state = &mut *self.state.lock();
        let survives = self.may_survive(state);
        if !survives {
            self.end_locked(state);
            state.device = File::options().read(true).write(true).open("/dev/fuse").ok().map(OwnedFd::from);
        }
        let device = state.device.as_ref().and_then(|device| device.try_clone().ok());
        Given { device, survives }
    }

    /// For a csvfs that is to continue with the connection later. `None` when nobody could.
    pub(crate) fn share(&self) -> Option<OwnedFd> {
        let state = self.state.lock();
        state.device.as_ref().filter(|_| self.may_survive(&state))?.try_clone().ok()
    }

    /// Is there a connection, and the restart state file that tells what applications have open?
    fn may_survive(&self, state: &State) -> bool {
        self.restart_file.exists() && state.device.as_ref().is_some_and(is_alive)
    }

    /// A csvfs runs that has another connection: an earlier csvd has started it, or it could not continue with the one
    /// that it was given. One of a former release keeps no book, and so nobody could continue with its connection.
    pub(crate) fn follow(&self, process: &Process) {
        let state = &mut *self.state.lock();
        if self.restart_file.exists() && !state.device.as_ref().is_some_and(is_alive) {
            state.device = process.copy_device("/dev/fuse");
        }
    }

    /// csvfs has ended by itself after this time. True when files that applications have open are lost with it.
    pub(crate) fn left(&self, lived: Duration) -> bool {
        let state = &mut *self.state.lock();
        state.early_exits = if lived < EARLY_EXIT { state.early_exits + 1 } else { 0 };
        if state.early_exits < EARLY_EXITS_MAX && self.restart_file.exists() {
            return false;
        }
        let are_lost = state.device.as_ref().is_some_and(is_alive);
        self.end_locked(state);
        are_lost
    }

    /// Whoever has files open there is told ENOTCONN.
    pub(crate) fn end(&self) {
        self.end_locked(&mut self.state.lock());
    }

    /// From now on the connection ends with csvfs, which ends it gracefully.
    pub(crate) fn leave(&self) {
        self.state.lock().device = None;
    }

    fn end_locked(&self, state: &mut State) {
        state.early_exits = 0;
        // There may be none.
        let _removed = fs::remove_file(&self.restart_file);
        if state.device.take().is_some_and(|device| is_alive(&device)) {
            mount_point::end_connection(&self.mount_point.path());
        }
    }
}

/// Is this a connection that was mounted and has not ended?
fn is_alive(device: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(device, PollFlags::IN)];
    let polled = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
    polled.is_ok() && !fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_nobody_has_mounted_is_no_connection() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = dir.path().join("Volume1.book");
        fs::write(&restart_file, "").unwrap();
        let connection = Connection::new(MountPoint::new(dir.path(), "mount"), restart_file.clone());
        let first = connection.give();
        assert!(!first.survives && !restart_file.exists(), "the book belongs to no connection");
        fs::write(&restart_file, "").unwrap();
        assert!(!connection.give().survives);
    }
}
