//! The FUSE connection of a volume, kept over the end of its csvfs (decision 035).
//!
//! A connection ends with the last descriptor of its /dev/fuse, and with it every file that programs have
//! open there. So csvd opens /dev/fuse, csvfs gets it as its standard input and mounts the volume with it,
//! and both have it. Of a csvfs that an earlier csvd has started, csvd takes a copy.
//!
//! The next csvfs gets the same one as long as the connection lives and the book is there in which csvfs
//! notes what programs have open. A csvfs that cannot go on with it ends it and makes another, of which csvd
//! takes a copy. csvfs removes the book when it unmounts the volume, and csvd when csvfs ends again and again:
//! then some request may be what ends it.

use super::mount_point;
use super::process::Process;
use csv_types::mount_point::MountPoint;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// So many csvfs in a row may end early before their connection is given up.
const SHORT_LIVES_MAX: u32 = 8;
/// Ending before this is early.
const SHORT_LIFE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct State {
    device: Option<OwnedFd>,
    short_lives: u32,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Connection {
    mount_point: MountPoint,
    book: PathBuf,
    state: Mutex<State>,
}

/// What the next csvfs gets.
#[derive(Debug)]
pub(crate) struct Given {
    /// Absent when there is no /dev/fuse, which csvfs explains.
    pub(crate) device: Option<OwnedFd>,
    /// Programs may have files open through it.
    pub(crate) goes_on: bool,
}

impl Connection {
    pub(crate) fn new(mount_point: MountPoint, book: PathBuf) -> Connection {
        Connection { mount_point, book, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the csvfs that is about to be started.
    pub(crate) fn give(&self) -> Given {
        let state = &mut *self.state();
        let goes_on = self.may_go_on(state);
        if !goes_on {
            self.end_locked(state);
            state.device = File::options().read(true).write(true).open("/dev/fuse").ok().map(OwnedFd::from);
        }
        let device = state.device.as_ref().and_then(|device| device.try_clone().ok());
        Given { device, goes_on }
    }

    /// For a csvfs that is to go on with the connection later. `None` when nobody could.
    pub(crate) fn share(&self) -> Option<OwnedFd> {
        let state = self.state();
        state.device.as_ref().filter(|_| self.may_go_on(&state))?.try_clone().ok()
    }

    /// Is there a connection, and the book that tells what programs have open?
    fn may_go_on(&self, state: &State) -> bool {
        self.book.exists() && state.device.as_ref().is_some_and(is_alive)
    }

    /// A csvfs runs that has another connection: an earlier csvd has started it, or it could not go on with the one
    /// that it was given. One of a former release keeps no book, and so nobody could go on with its connection.
    pub(crate) fn follow(&self, process: &Process) {
        let state = &mut *self.state();
        if self.book.exists() && !state.device.as_ref().is_some_and(is_alive) {
            state.device = process.copy_device("/dev/fuse");
        }
    }

    /// csvfs has ended by itself after this time. True when files that programs have open are lost with it.
    pub(crate) fn left(&self, lived: Duration) -> bool {
        let state = &mut *self.state();
        state.short_lives = if lived < SHORT_LIFE { state.short_lives + 1 } else { 0 };
        if state.short_lives < SHORT_LIVES_MAX && self.book.exists() {
            return false;
        }
        let are_lost = state.device.as_ref().is_some_and(is_alive);
        self.end_locked(state);
        are_lost
    }

    /// Whoever has files open there is told ENOTCONN.
    pub(crate) fn end(&self) {
        self.end_locked(&mut self.state());
    }

    /// From now on the connection ends with csvfs, which ends it in good order.
    pub(crate) fn leave(&self) {
        self.state().device = None;
    }

    fn end_locked(&self, state: &mut State) {
        state.short_lives = 0;
        // There may be none.
        let _removed = fs::remove_file(&self.book);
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
        let book = dir.path().join("Volume1.book");
        fs::write(&book, "").unwrap();
        let connection = Connection::new(MountPoint::new(dir.path(), "mount"), book.clone());
        let first = connection.give();
        assert!(!first.goes_on && !book.exists(), "the book belongs to no connection");
        fs::write(&book, "").unwrap();
        assert!(!connection.give().goes_on);
    }
}
