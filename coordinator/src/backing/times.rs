//! Change times. The file system moves a file's change time (ctime) whenever csvfs notes a size, fills space, cuts the file or
//! writes down when its data was written, and no call sets it. Users changed nothing then: tar would say "file changed as we
//! read it", and a backup that goes by this time would copy the file again.
//!
//! So the time that was shown before such a change is kept, and shown for as long as the file system's own time is the one that
//! the change left behind. Kept in memory only: the next coordinator shows what the file system has.
//!
//! Some of these changes move the modification time too, which is then put back. Attributes are read without the file's lock, so
//! the earlier times are also shown while a change is in progress.

use super::attr::keep_mtime;
use super::{BackingFs, Result};
use csv_proto::{Attr, SetAttr, Time};
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags, Timespec};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::OwnedFd;

/// Files whose change time is kept, at most; more begin anew, which shows some times as the file system has them.
const KEPT_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy)]
struct Kept {
    on_disk: Time,
    shown: Time,
}

/// What is shown of a file while changes are in progress.
#[derive(Debug, Clone, Copy)]
struct Held {
    changes: u32,
    ctime: Time,
    mtime: Option<Time>,
}

#[derive(Debug, Default)]
struct Records {
    /// Each with the value of `count` when it was made.
    kept: HashMap<FileId, (Kept, u64)>,
    count: u64,
    /// The value of `count` when `kept` was last emptied.
    emptied_at: u64,
    held: HashMap<FileId, Held>,
}

impl Records {
    fn shown(&self, file: FileId, on_disk: Time) -> Time {
        let kept = self.kept.get(&file).filter(|(kept, _)| kept.on_disk == on_disk);
        self.held.get(&file).map(|held| held.ctime).or(kept.map(|(kept, _)| kept.shown)).unwrap_or(on_disk)
    }

    fn keep(&mut self, file: FileId, kept: Kept) {
        self.count += 1;
        if self.kept.len() >= KEPT_MAX {
            self.kept.clear();
            self.emptied_at = self.count;
        }
        self.kept.insert(file, (kept, self.count));
    }

    /// Whether a change of the file may have ended since `mark`.
    fn has_changed(&self, file: FileId, Mark(mark): Mark) -> bool {
        self.kept.get(&file).map_or(self.emptied_at, |(_, at)| *at) > mark
    }
}

/// A moment before a file's times are read from the file system.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark(u64);

#[derive(Debug, Default)]
pub(super) struct ChangeTimes(Mutex<Records>);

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
        self.hold(file, fd, None, change)
    }

    /// As [`ChangeTimes::unseen`], for a change that moves the modification time too. That is put back, also after an error.
    pub(super) fn keeping_mtime(
        &self,
        file: FileId,
        fd: &OwnedFd,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let times = keep_mtime(fd)?;
        let Timespec { tv_sec, tv_nsec } = times.last_modification;
        let mtime = Time { s: tv_sec, ns: u32::try_from(tv_nsec).unwrap_or(0) };
        self.hold(file, fd, Some(mtime), || change().and(rustix::fs::futimens(fd, &times)))
    }

    fn hold<T>(
        &self,
        file: FileId,
        fd: &OwnedFd,
        mtime: Option<Time>,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let on_disk = change_time(fd)?;
        let shown = {
            let records = &mut *self.0.lock();
            let ctime = records.shown(file, on_disk);
            let held = records.held.entry(file).or_insert(Held { changes: 0, ctime, mtime });
            (held.changes, held.mtime) = (held.changes + 1, held.mtime.or(mtime));
            ctime
        };
        let done = change();
        let on_disk = change_time(fd);
        let records = &mut *self.0.lock();
        if let Entry::Occupied(mut held) = records.held.entry(file) {
            held.get_mut().changes -= 1;
            if held.get().changes == 0 {
                held.remove();
            }
        }
        records.keep(file, Kept { on_disk: on_disk?, shown });
        done
    }

    pub(super) fn mark(&self) -> Mark {
        Mark(self.0.lock().count)
    }

    /// Puts the times for users into attributes that were read after `mark`. Returns false if they must be read again.
    pub(super) fn show(&self, file: FileId, attr: &mut Attr, mark: Mark) -> bool {
        let records = self.0.lock();
        attr.ctime = attr.ctime.map(|on_disk| records.shown(file, on_disk));
        attr.mtime = records.held.get(&file).and_then(|held| held.mtime).or(attr.mtime);
        !records.has_changed(file, mark)
    }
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
        self.new_times.lock().note(file);
        Ok(())
    }

    /// Call this once per second. Commits the journal if the times of writes need it; their data is on the LUN already.
    ///
    /// # Errors
    /// As fsync.
    pub fn commit_times(&self) -> Result<()> {
        let is_due = self.new_times.lock().tick();
        if is_due { self.commit() } else { Ok(()) }
    }
}

pub(super) fn change_time(fd: &OwnedFd) -> Result<Time> {
    let stat = rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, StatxFlags::CTIME)?;
    Ok(Time { s: stat.stx_ctime.tv_sec, ns: stat.stx_ctime.tv_nsec })
}
