//! Short mounts that serve no client: to replay a log, to grow an XFS, and to list files around a repair.
//!
//! The mount is detached, so it ends with its descriptor or with the process. The caller must be the only node that
//! may mount the file system.

use crate::probe::ext4_needs_recovery;
use crate::{Lun, LunOptions, sys};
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

/// Calls `read` with the root directory of a read-only mount that does not replay the log. XFS writes nothing; ext4 may
/// record damage in its superblock, and free orphaned inodes.
///
/// # Errors
/// As [`replay_log`]; `EUCLEAN` for an ext4 whose journal has not been replayed.
pub fn inspect<T>(device: &Path, fs: FsKind, read: impl FnOnce(&OwnedFd) -> T) -> Result<T, Errno> {
    // Even a read-only ext4 deletes its orphans, which must not precede the replay.
    let options = LunOptions { read_only: true, ..LunOptions::default() };
    let is_dirty = Lun::open(device, options).and_then(|lun| ext4_needs_recovery(&lun));
    if is_dirty.map_err(|_| Errno::IO)? == Some(true) {
        return Err(Errno::UCLEAN);
    }
    let root = mount(device, fs, Access::Inspect)?;
    let found = read(&root);
    unmount(device, root)?;
    Ok(found)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Write,
    Inspect,
}

fn while_mounted(
    device: &Path,
    fs: FsKind,
    work: impl FnOnce(&OwnedFd) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let root = mount(device, fs, Access::Write)?;
    let done = work(&root).and_then(|()| rustix::fs::syncfs(&root));
    unmount(device, root)?;
    done
}

fn unmount(device: &Path, root: OwnedFd) -> Result<(), Errno> {
    drop(root);
    let deadline = Instant::now() + UNMOUNT_LIMIT;
    while !matches!(crate::is_mounted(device), Ok(None)) {
        if Instant::now() >= deadline {
            return Err(Errno::TIMEDOUT);
        }
        std::thread::sleep(UNMOUNT_POLL);
    }
    Ok(())
}

/// Returns the root directory.
fn mount(device: &Path, fs: FsKind, access: Access) -> Result<OwnedFd, Errno> {
    let context = fsopen(fs.as_str(), FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, c"source", device)?;
    if fs == FsKind::Xfs {
        // A volume created from a copy has the UUID of the original, which may be mounted here too.
        fsconfig_set_flag(&context, c"nouuid")?;
    }
    if access == Access::Inspect {
        fsconfig_set_flag(&context, c"ro")?;
        fsconfig_set_flag(&context, c"norecovery")?;
        if fs == FsKind::Ext4 {
            // One damaged inode must not hide the others.
            fsconfig_set_string(&context, c"errors", c"continue")?;
        }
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

    #[test]
    fn a_grown_xfs_survives_a_power_cut_after_changes_in_the_new_space() {
        const END: u64 = 8 << 30;
        let device = LoopDevice::new(END, 512);
        run("mkfs.xfs", &["-q", "-d", "size=320m"], device.path());
        grow_xfs(device.path(), LunOffset(END)).unwrap();
        let lun = Lun::open(device.path(), LunOptions::default()).unwrap();
        assert_eq!(probe_fs(&lun).unwrap().unwrap().fs_bytes, END, "the size is not only in the log");

        assert_eq!(crate::probe::xfs_group_bytes(&lun), Ok(Some(80 << 20)));

        let root = mount(device.path(), FsKind::Xfs, Access::Write).unwrap();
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
