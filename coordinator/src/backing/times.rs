//! Change times. The file system moves a file's change time (ctime) whenever csvfs notes a size, fills space, cuts the file or
//! writes down when its data was written, and no call sets it. Users changed nothing then: tar would say "file changed as we
//! read it", and a backup that goes by this time would copy the file again.
//!
//! So the time that was shown before such a change is kept, and shown for as long as the file system's own time is the one that
//! the change left behind. Kept in memory only: the next coordinator shows what the file system has.

use super::{BackingFs, Result};
use csv_proto::{SetAttr, Time};
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

/// Files whose change time is kept, at most; more begin anew, which shows some times as the file system has them.
const KEPT_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy)]
struct Kept {
    on_disk: Time,
    shown: Time,
}

#[derive(Debug, Default)]
pub(super) struct ChangeTimes(Mutex<HashMap<FileId, Kept>>);

impl ChangeTimes {
    /// Applies a change that users made at an earlier time. The change time that they see advances to `at`, and
    /// never goes back. With `None`, the change counts as made now.
    pub(super) fn backdated(
        &self,
        file: FileId,
        fd: &OwnedFd,
        at: Option<Time>,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let Some(at) = at else { return change() };
        self.unseen(file, fd, change)?;
        let on_disk = change_time(fd)?;
        let times = &mut *self.0.lock();
        let shown = shown(times, file, on_disk);
        if (shown.s, shown.ns) < (at.s, at.ns) {
            keep(times, file, Kept { on_disk, shown: at });
        }
        Ok(())
    }

    /// Does something to a file that is no change to its users.
    pub(super) fn unseen<T>(
        &self,
        file: FileId,
        fd: &OwnedFd,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let shown = self.shown_change_time(file, change_time(fd)?);
        let done = change();
        let on_disk = change_time(fd)?;
        keep(&mut self.0.lock(), file, Kept { on_disk, shown });
        done
    }

    /// The change time for users, given what the file system has.
    pub(super) fn shown_change_time(&self, file: FileId, on_disk: Time) -> Time {
        shown(&self.0.lock(), file, on_disk)
    }
}

fn shown(times: &HashMap<FileId, Kept>, file: FileId, on_disk: Time) -> Time {
    times.get(&file).filter(|kept| kept.on_disk == on_disk).map_or(on_disk, |kept| kept.shown)
}

fn keep(times: &mut HashMap<FileId, Kept>, file: FileId, kept: Kept) {
    if times.len() >= KEPT_MAX {
        times.clear();
    }
    times.insert(file, kept);
}

impl BackingFs {
    /// Data was written at that time, under a layout: both times of the file move there, and no further.
    ///
    /// # Errors
    /// As utimensat.
    pub fn written_at(&self, file: FileId, at: Time) -> Result<()> {
        let fd = self.fds.open_path(file)?;
        self.change_times.backdated(file, &fd, Some(at), || {
            self.setattr(file, &SetAttr { mtime: Some(at), ..SetAttr::default() }).map(drop)
        })?;
        self.has_new_times.store(true, Ordering::Release);
        Ok(())
    }

    /// Commits the journal if it has new times of writes. Their data is on the LUN already.
    ///
    /// # Errors
    /// As fsync.
    pub fn commit_times(&self) -> Result<()> {
        if self.has_new_times.swap(false, Ordering::AcqRel) { self.commit() } else { Ok(()) }
    }
}

pub(super) fn change_time(fd: &OwnedFd) -> Result<Time> {
    let stat = rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, StatxFlags::CTIME)?;
    Ok(Time { s: stat.stx_ctime.tv_sec, ns: stat.stx_ctime.tv_nsec })
}
