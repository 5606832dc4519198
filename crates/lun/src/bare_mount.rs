//! Short mounts that serve no client: to replay a log, and to grow an XFS.
//!
//! The mount is detached, so it ends with its descriptor or with the process. The caller must be the only node that
//! may mount the file system.

use crate::sys;
use csv_ondisk::FsKind;
use csv_types::{FS_BLOCK_BYTES, LunOffset};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create_exclusive, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// The kernel may finish an unmount after the last descriptor is closed, and sends no notification.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(10);
const UNMOUNT_POLL: Duration = Duration::from_millis(2);

/// Has the kernel replay the journal or log. Unlike the repair tools, it never discards one that it cannot replay.
///
/// # Errors
/// The errno of the mount; `ETIMEDOUT` when the device is still in use afterwards.
pub fn replay_log(device: &Path, fs: FsKind) -> Result<(), Errno> {
    while_mounted(device, fs, |_root| Ok(()))
}

/// Grows an XFS up to `end` in one transaction, and unmounts it, which empties its log.
///
/// Linux cannot reliably replay a log that holds both a growth and later changes in the new space, such as a second
/// growth. A freeze would also empty the log, but a detached mount whose process is killed while it is frozen can
/// never be thawed.
///
/// # Errors
/// As [`replay_log`]; `EINVAL` when the device is smaller.
pub fn grow_xfs(device: &Path, end: LunOffset) -> Result<(), Errno> {
    while_mounted(device, FsKind::Xfs, |root| sys::grow_xfs(root, end.0 / FS_BLOCK_BYTES))
}

fn while_mounted(
    device: &Path,
    fs: FsKind,
    work: impl FnOnce(&OwnedFd) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let root = mount(device, fs)?;
    let done = work(&root).and_then(|()| rustix::fs::syncfs(&root));
    drop(root);
    let deadline = Instant::now() + UNMOUNT_LIMIT;
    while !matches!(crate::is_mounted(device), Ok(None)) {
        if Instant::now() >= deadline {
            return Err(Errno::TIMEDOUT);
        }
        std::thread::sleep(UNMOUNT_POLL);
    }
    done
}

/// Returns the root directory.
fn mount(device: &Path, fs: FsKind) -> Result<OwnedFd, Errno> {
    let context = fsopen(fs.as_str(), FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, c"source", device)?;
    if fs == FsKind::Xfs {
        // A volume created from a copy has the UUID of the original, which may be mounted here too.
        fsconfig_set_flag(&context, c"nouuid")?;
    }
    fsconfig_create_exclusive(&context)?;
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NOATIME)?;
    rustix::fs::openat(&mount, c".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::probe_fs;
    use crate::testutil::{LoopDevice, run};
    use crate::{Lun, LunOptions};

    #[test]
    fn a_grown_xfs_survives_a_power_cut_after_changes_in_the_new_space() {
        const END: u64 = 8 << 30;
        let Some(device) = LoopDevice::new(END, 512) else { return };
        run("mkfs.xfs", &["-q", "-d", "size=320m"], device.path());
        grow_xfs(device.path(), LunOffset(END)).unwrap();
        let lun = Lun::open(device.path(), LunOptions::default()).unwrap();
        assert_eq!(probe_fs(&lun).unwrap().unwrap().fs_bytes, END, "the size is not only in the log");

        assert_eq!(crate::probe::xfs_group_bytes(&lun), Ok(Some(80 << 20)));

        let root = mount(device.path(), FsKind::Xfs).unwrap();
        // XFS puts each new directory into the next allocation group.
        for number in 0..20 {
            rustix::fs::mkdirat(&root, number.to_string(), Mode::RWXU).unwrap();
        }
        sys::fs_shutdown(&root, sys::SHUTDOWN_LOGFLUSH).unwrap();
        drop(root);
        while crate::is_mounted(device.path()).unwrap().is_some() {
            std::thread::sleep(UNMOUNT_POLL);
        }
        replay_log(device.path(), FsKind::Xfs).unwrap();
        run("xfs_repair", &["-n"], device.path());
    }
}
