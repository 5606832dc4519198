//! This node's claim on the LUN: an exclusive open (`O_EXCL` on a block device, open(2)), which keeps mkfs, mount, LVM, partitioning and
//! installers from taking a disk that looks unused here, because its file system is mounted on another node.
//!
//! ```text
//!          claim                     bar: the file system is about to be mounted here
//!   Free ─────────► Held      Free, Held ─────────► Barred
//!                                  ▲                   │ free: it is not mounted here any more
//!                                  └───────────────────┘
//! ```
//! A mount claims the device itself, so this claim has to go before. So does the device-mapper: while disks have direct tables, it has the
//! claim in this one's place. Who has it knows that nobody else in this node's kernel has the LUN.

use csv_lun::Lun;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

#[derive(Debug, Default)]
enum State {
    #[default]
    Free,
    Held {
        _device: OwnedFd,
    },
    /// So many disks have direct tables.
    Granted {
        tables: u32,
        /// A mount waits for their end.
        is_wanted: bool,
    },
    Barred,
}

/// The claim, and whether one may be made now.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    state: Mutex<State>,
    returned: Condvar,
    /// Tries in a row that found the LUN in use.
    refused: AtomicU32,
}

/// The kernel unmounts some time after a csvfs was killed; only what is there at the second look is somebody else's.
const REFUSED_TOLD: u32 = 2;

impl Claim {
    /// Claims the LUN, unless this node has it or is mounting it.
    ///
    /// # Errors
    /// Something else on this node uses it. Said once.
    pub(crate) fn make(&self, lun: &Lun) -> Result<(), Errno> {
        let mut state = self.state.lock();
        if !matches!(*state, State::Free) {
            return Ok(());
        }
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let device = match rustix::fs::open(lun.path(), flags, Mode::empty()) {
            Ok(device) => device,
            Err(Errno::BUSY) if self.refused.fetch_add(1, Ordering::Relaxed) + 1 == REFUSED_TOLD => {
                return Err(Errno::BUSY);
            }
            // A device that is gone is noticed by its I/O.
            Err(_) => return Ok(()),
        };
        self.refused.store(0, Ordering::Relaxed);
        let kind = FileType::from_raw_mode(rustix::fs::fstat(&device)?.st_mode);
        // On a file the flag means nothing.
        if kind == FileType::BlockDevice {
            *state = State::Held { _device: device };
        }
        Ok(())
    }

    /// Gives the claim up, and lets none be made: a mount needs the device.
    pub(crate) fn bar(&self) {
        match &mut *self.state.lock() {
            State::Granted { is_wanted, .. } => *is_wanted = true,
            other @ (State::Free | State::Held { .. } | State::Barred) => *other = State::Barred,
        }
    }

    /// Is the file system mounted here, or about to be?
    pub(crate) fn is_barred(&self) -> bool {
        matches!(*self.state.lock(), State::Barred | State::Granted { is_wanted: true, .. })
    }

    /// Leaves the LUN to the device-mapper for one more table, if this csvfs has it to itself.
    #[must_use]
    pub(crate) fn grant(&self) -> bool {
        match &mut *self.state.lock() {
            held @ State::Held { .. } => *held = State::Granted { tables: 1, is_wanted: false },
            State::Granted { tables, is_wanted: false } => *tables += 1,
            State::Free | State::Barred | State::Granted { .. } => return false,
        }
        true
    }

    /// Ends what one [`Claim::grant`] began.
    pub(crate) fn take_back(&self) {
        let state = &mut *self.state.lock();
        match state {
            State::Granted { tables: 1, is_wanted } => {
                *state = if *is_wanted { State::Barred } else { State::Free }
            }
            State::Granted { tables, .. } => *tables -= 1,
            State::Free | State::Held { .. } | State::Barred => {}
        }
        self.returned.notify_all();
    }

    /// Has some disk a direct table?
    pub(crate) fn is_granted(&self) -> bool {
        matches!(*self.state.lock(), State::Granted { .. })
    }

    /// Waits until no disk has a direct table, but no longer than `limit`.
    pub(crate) fn wait_returned(&self, limit: Duration) {
        self.returned.wait_while_for(
            &mut self.state.lock(),
            |state| matches!(state, State::Granted { .. }),
            limit,
        );
    }

    /// Lets the administrator at the LUN, until somebody claims it again.
    pub(crate) fn give_up(&self) {
        let mut state = self.state.lock();
        if matches!(*state, State::Held { .. }) {
            *state = State::Free;
        }
    }

    /// A claim may be made again.
    pub(crate) fn free(&self) {
        match &mut *self.state.lock() {
            barred @ State::Barred => *barred = State::Free,
            State::Granted { is_wanted, .. } => *is_wanted = false,
            State::Free | State::Held { .. } => {}
        }
    }

    /// Has this csvfs the LUN to itself, on this node?
    pub(crate) fn is_held(&self) -> bool {
        matches!(*self.state.lock(), State::Held { .. } | State::Granted { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_table_comes_between_the_last_one_and_a_mount() {
        let claim = Claim::default();
        assert!(!claim.grant(), "somebody else may have the LUN");
        *claim.state.lock() = State::Held { _device: tempfile::tempfile().unwrap().into() };
        assert!(claim.grant() && claim.grant());
        claim.bar();
        claim.take_back();
        assert!(claim.is_granted() && claim.is_barred() && !claim.grant());
        claim.take_back();
        assert!(!claim.is_granted() && claim.is_barred() && !claim.grant());
    }
}
