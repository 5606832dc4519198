//! Change times. The file system moves a file's change time (ctime) whenever csvfs notes a size, fills space, cuts the file or
//! writes down when its data was written, and no call sets it. Users changed nothing then: tar would say "file changed as we
//! read it", and a backup that goes by this time would copy the file again.
//!
//! So the time that was shown before such a change is kept, and shown for as long as the file system's own time is the one that
//! the change left behind. Kept in memory only: the next coordinator shows what the file system has.

use super::{HiddenFs, Result};
use csv_proto::{SetAttr, Time};
use csv_types::FileId;
use rustix::fs::{AtFlags, StatxFlags};
use std::collections::HashMap;
use std::os::fd::OwnedFd;

/// Files whose change time is kept, at most; more begin anew, which shows some times as the file system has them.
const KEPT_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy)]
struct Kept {
    on_disk: Time,
    shown: Time,
}

#[derive(Debug, Default)]
pub(super) struct ChangeTimes(HashMap<FileId, Kept>);

impl ChangeTimes {
    fn shown(&self, file: FileId, on_disk: Time) -> Time {
        self.0.get(&file).filter(|kept| kept.on_disk == on_disk).map_or(on_disk, |kept| kept.shown)
    }

    fn keep(&mut self, file: FileId, kept: Kept) {
        if self.0.len() >= KEPT_MAX {
            self.0.clear();
        }
        self.0.insert(file, kept);
    }
}

impl HiddenFs {
    /// Data was written at that time, under a layout: both times of the file move there, and no further.
    ///
    /// # Errors
    /// As utimensat.
    pub fn written_at(&self, file: FileId, at: Time) -> Result<()> {
        let fd = self.open_path(file)?;
        self.backdated(file, &fd, Some(at), || {
            self.setattr(file, &SetAttr { mtime: Some(at), ..SetAttr::default() }).map(drop)
        })
    }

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
        let times = &mut *self.change_times.lock();
        let shown = times.shown(file, on_disk);
        if (shown.s, shown.ns) < (at.s, at.ns) {
            times.keep(file, Kept { on_disk, shown: at });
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
        self.change_times.lock().keep(file, Kept { on_disk, shown });
        done
    }

    /// The change time for users, given what the file system has.
    pub(super) fn shown_change_time(&self, file: FileId, on_disk: Time) -> Time {
        self.change_times.lock().shown(file, on_disk)
    }
}

pub(super) fn change_time(fd: &OwnedFd) -> Result<Time> {
    let stat = rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, StatxFlags::CTIME)?;
    Ok(Time { s: stat.stx_ctime.tv_sec, ns: stat.stx_ctime.tv_nsec })
}
