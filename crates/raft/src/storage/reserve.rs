//! Disk space that the database sets aside, so that it keeps working when other programs fill its file system.
//!
//! The space is released in small steps, each just before a write needs it. Released all at once, it would go to whatever is
//! filling the disk.

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Name of the file. It holds no data and is not part of the format.
pub const RESERVE: &str = "RESERVE";
/// Room for a full log, and for a new snapshot next to the old one.
const BYTES_MAX: u64 = 64 << 20;
const STEP_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct Reserve {
    /// Absent if the file could not be created. The database then works without a reserve.
    file: Option<File>,
    bytes: u64,
    bytes_wanted: u64,
}

impl Reserve {
    pub(super) fn open(dir: &Path) -> Reserve {
        let open = || -> io::Result<Reserve> {
            let file = OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .mode(0o600)
                .open(dir.join(RESERVE))?;
            let (meta, fs) = (file.metadata()?, fstatvfs(&file)?);
            // A copy of the file may be sparse.
            let bytes = if meta.blocks() * 512 < meta.len() { 0 } else { meta.len() };
            let bytes_wanted = BYTES_MAX.min(fs.f_blocks.saturating_mul(fs.f_frsize) / 8);
            Ok(Reserve { file: Some(file), bytes, bytes_wanted })
        };
        let mut reserve = open().unwrap_or(Reserve { file: None, bytes: 0, bytes_wanted: 0 });
        reserve.refill(0);
        if reserve.bytes == 0 {
            tracing::warn!(dir = %dir.display(), "cannot reserve disk space for the database; it stops when the disk is full");
        }
        reserve
    }

    /// Takes back `freed_bytes` that the database has just freed, or all that is missing if the disk has plenty of room.
    pub(super) fn refill(&mut self, freed_bytes: u64) {
        let missing = self.bytes_wanted.saturating_sub(self.bytes);
        let Some(file) = self.file.as_ref().filter(|_| missing > 0) else { return };
        let has_room = fstatvfs(file).is_ok_and(|fs| fs.f_bavail.saturating_mul(fs.f_frsize) >= 2 * missing);
        let more = if has_room { missing } else { missing.min(freed_bytes) };
        if more > 0 && fallocate(file, FallocateFlags::empty(), self.bytes, more).is_ok() {
            self.bytes += more;
        }
    }

    /// Runs `operation`, and repeats it after releasing space for as long as the disk is full and the reserve lasts. `target` is
    /// the file that the operation appends to, if any, which gets the released space.
    pub(super) fn retry<T>(
        &mut self,
        target: Option<&File>,
        mut operation: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match operation() {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.release(target) => {}
                other => return other,
            }
        }
    }

    fn release(&mut self, target: Option<&File>) -> bool {
        let Some(file) = self.file.as_ref().filter(|_| self.bytes > 0) else { return false };
        self.bytes = self.bytes.saturating_sub(STEP_BYTES);
        let released = file.set_len(self.bytes).is_ok();
        if let Some((target, Ok(meta))) = target.map(|target| (target, target.metadata())) {
            // If another program has taken the space already, the next step is released.
            _ = fallocate(target, FallocateFlags::KEEP_SIZE, meta.len(), STEP_BYTES);
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use crate::storage::disk::{Disk, LocalDisk};
    use std::io::{ErrorKind, Write};
    use std::process::Command;

    #[test]
    fn the_database_writes_to_a_full_disk_until_its_reserve_is_used_up() {
        csv_test_support::unless_privileged();
        let dir = tempfile::tempdir().unwrap();
        assert!(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=32m", "full"])
                .arg(dir.path())
                .status()
                .unwrap()
                .success()
        );
        let outcome = std::panic::catch_unwind(|| {
            let mut disk = LocalDisk::open(&dir.path().join("raft")).unwrap();
            let mut logs = std::fs::File::create(dir.path().join("logs")).unwrap();
            let mut fill = || while logs.write_all(&[1; 4096]).is_ok() {};
            let record = vec![7; 300_000];
            for round in ["first", "second"] {
                for _ in 0..10 {
                    fill();
                    disk.append(round, &record).unwrap();
                    disk.sync(round).unwrap();
                }
                assert!(disk.read(round).unwrap() == record.repeat(10));
                assert_eq!(disk.list().unwrap(), [round]);
                // The second round depends on the space that this frees.
                disk.remove(round).unwrap();
            }
            fill();
            assert_eq!(disk.append("large", &vec![7; 5 << 20]).unwrap_err().kind(), ErrorKind::StorageFull);
        });
        assert!(Command::new("umount").arg("--lazy").arg(dir.path()).status().unwrap().success());
        outcome.unwrap();
    }
}
