//! Detects that an image was modified while the guest's memory was saved.
//!
//! A stamp is compared only with an earlier stamp of the same file, never with a clock. It holds the size, the modification time, and a
//! hash of both ends, where partition tables and superblocks are; hashing a whole image would take hours. A block device has no
//! meaningful modification time, so only the size and the hash protect it.

use super::disk::{Disk, Layer};
use crate::stable;
use csv_resource_api::api::Failure;
use rustix::fs::{Advice, AtFlags, StatxFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Hashed at each end.
const SAMPLE_BYTES: u64 = 2 << 20;
/// csvfs checks an attached disk every half second, and sets the image's time once more when it finds the device removed.
const DETACH_NOTICED: Duration = Duration::from_millis(1500);
/// For the kernel to remove the device of an image after its last close.
const DETACH_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) path: PathBuf,
    bytes: u64,
    /// Seconds and nanoseconds.
    pub(crate) modified: Option<(i64, u32)>,
    sample: u64,
}

impl Stamp {
    /// True if the file is unchanged, although its volume may have been renamed.
    pub(crate) fn matches(&self, mount_dir: &Path, now: &Stamp) -> bool {
        (self.bytes, self.modified, self.sample) == (now.bytes, now.modified, now.sample)
            && csv_types::mount_point::may_be_same(mount_dir, &self.path, &now.path)
    }

    /// True if the size or the time of `file` shows that it has changed. This reads no data.
    pub(crate) fn is_outdated(&self, file: &File) -> bool {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        rustix::fs::statx(file, "", flags, StatxFlags::MTIME | StatxFlags::SIZE).is_ok_and(|now| {
            (now.stx_size, Some((now.stx_mtime.tv_sec, now.stx_mtime.tv_nsec))) != (self.bytes, self.modified)
        })
    }
}

/// The stamps of a disk's image and of its backing files.
pub(crate) fn of_disk(disk: &Disk) -> Result<Vec<Stamp>, Failure> {
    let stamp = |layer: &Layer| {
        of_layer(layer).map_err(|error| {
            Failure::new(format!("the image {} cannot be read: {error}", layer.path.display()))
        })
    };
    disk.open_if_present(true)?.iter().map(stamp).collect()
}

fn of_layer(layer: &Layer) -> io::Result<Stamp> {
    let mut file = File::open(&layer.path)?;
    // Makes the time durable and visible to other nodes. Read-only file systems may have no fsync.
    match file.sync_all() {
        Err(error) if error.kind() != io::ErrorKind::InvalidInput => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let time =
        rustix::fs::statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::MTIME)?
            .stx_mtime;
    // Another node may have written a block device since this one cached it.
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    let (bytes, mut ends) = (file.seek(SeekFrom::End(0))?, Vec::new());
    for at in [0, bytes.saturating_sub(SAMPLE_BYTES)] {
        file.seek(SeekFrom::Start(at))?;
        file.by_ref().take(SAMPLE_BYTES).read_to_end(&mut ends)?;
    }
    let modified = (!layer.is_block_device).then_some((time.tv_sec, time.tv_nsec));
    Ok(Stamp { path: layer.path.clone(), bytes, modified, sample: stable::hash_bytes(ends) })
}

/// Waits until csvfs has set the final modification time of images whose QEMU has just exited with them attached.
pub(crate) fn wait_for_detach(images: &[PathBuf]) {
    let images: Vec<PathBuf> = images.iter().filter_map(|path| path.canonicalize().ok()).collect();
    if images.is_empty() {
        return;
    }
    let is_attached = || {
        csv_lun::disk::Disk::all(None).is_ok_and(|all| all.iter().any(|disk| images.contains(&disk.image())))
    };
    let deadline = Instant::now() + DETACH_LIMIT;
    while is_attached() && Instant::now() < deadline {
        std::thread::sleep(POLL);
    }
    std::thread::sleep(DETACH_NOTICED);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;
    use std::time::SystemTime;

    #[test]
    fn a_write_changes_the_stamp_and_a_read_does_not() {
        let image = tempfile::NamedTempFile::new().unwrap();
        let file = image.as_file();
        file.set_len(3 * SAMPLE_BYTES).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let stamp = || of_disk(&Disk::parse("disk", image.path().to_str().unwrap()).unwrap()).unwrap();
        let saved = stamp();
        assert_eq!(stamp(), saved);
        file.write_all_at(b"x", SAMPLE_BYTES + 1).unwrap();
        assert_ne!(stamp(), saved, "the time reveals a write between the samples");
        file.write_all_at(b"x", 1024).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_ne!(stamp(), saved, "the content reveals a copy that preserves the time");
    }
}
