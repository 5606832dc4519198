//! The directory on which a volume is mounted. While nothing is mounted there, it takes no files: whoever writes to a
//! cluster volume too early, or while csvd is stopped, must hear of it rather than fill the node's own disk with files that the next
//! mount hides. The directory is made immutable for that (chattr(1), `+i`), which holds for root too and over a restart of
//! the machine.

use anyhow::{Context, Result};
use rustix::fs::{AtFlags, IFlags, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use std::fs;
use std::path::Path;

/// So many names of hidden files are told.
const NAMES_TOLD: usize = 5;

/// Makes the directory ready for a mount: without the mount of a csvfs that died, there, and immutable. Returns what the mount
/// is going to hide, in words for the administrator.
///
/// # Errors
/// When it cannot be made, or is no directory.
pub(crate) fn prepare(mount_point: &Path) -> Result<Option<String>> {
    detach_dead_mount(mount_point);
    fs::create_dir_all(mount_point)
        .with_context(|| format!("cannot create the mount point {}", mount_point.display()))?;
    // Something else is mounted there, which csvfs is going to complain about.
    if is_mounted(mount_point)? {
        return Ok(None);
    }
    if let Err(error) = set_immutable(mount_point, true) {
        let path = mount_point.display();
        tracing::warn!(%path, %error, "cannot make the mount point immutable; files can be written to it while \
             the volume is not mounted");
    }
    hidden(mount_point)
}

/// Removes the directory of a volume that there is no more. It stays when there are files in it.
pub(crate) fn remove(mount_point: &Path) {
    if !is_mounted(mount_point).is_ok_and(|mounted| !mounted) {
        return;
    }
    let removed = set_immutable(mount_point, false).and_then(|()| rustix::fs::rmdir(mount_point));
    if let Err(error) = removed {
        tracing::warn!(path = %mount_point.display(), %error, "cannot remove the mount point of a removed volume");
    }
}

/// Takes away the FUSE mount that a dead csvfs left, so that the next one can mount. Nothing to do is no error.
fn detach_dead_mount(mount_point: &Path) {
    let Ok(mounts) = csv_lun::mount_table::own() else { return };
    for _ in
        mounts.iter().filter(|mount| mount.mount_point == mount_point && mount.fs_type.starts_with("fuse"))
    {
        if let Err(e) = unmount(mount_point, UnmountFlags::DETACH) {
            tracing::warn!(path = %mount_point.display(), error = %e, "cannot detach the stale mount");
        }
    }
}

/// Ends the connection of a csvfs that was killed and cannot end: a thread of it waits in the kernel for its
/// own mount, for a page to be written back perhaps, and the connection would end with the process. Its
/// applications are told ENOTCONN.
pub(crate) fn end_connection(mount_point: &Path) {
    match unmount(mount_point, UnmountFlags::FORCE | UnmountFlags::DETACH) {
        Ok(()) | Err(Errno::INVAL) => {}
        Err(error) => {
            tracing::warn!(path = %mount_point.display(), %error, "cannot abort the connection of a dead csvfs");
        }
    }
}

pub(crate) fn is_mounted(path: &Path) -> Result<bool, Errno> {
    let stat = rustix::fs::statx(
        rustix::fs::CWD,
        path,
        AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC,
        StatxFlags::TYPE,
    )?;
    Ok(stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

pub(crate) fn set_immutable(dir: &Path, wanted: bool) -> Result<(), Errno> {
    let dir = rustix::fs::open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let flags = rustix::fs::ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) == wanted {
        return Ok(());
    }
    let mut flags = flags;
    flags.set(IFlags::IMMUTABLE, wanted);
    rustix::fs::ioctl_setflags(&dir, flags)
}

fn hidden(mount_point: &Path) -> Result<Option<String>> {
    let entries = fs::read_dir(mount_point)
        .with_context(|| format!("cannot read the mount point {}", mount_point.display()))?;
    let mut names: Vec<String> =
        entries.filter_map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned())).collect();
    if names.is_empty() {
        return Ok(None);
    }
    names.sort();
    let (count, path) = (names.len(), mount_point.display());
    names.truncate(NAMES_TOLD);
    let more = if count > NAMES_TOLD { ", ..." } else { "" };
    let parent = mount_point.parent().unwrap_or(mount_point).display();
    let name = mount_point.file_name().unwrap_or_default().to_string_lossy();
    Ok(Some(format!(
        "{path} contained {count} files on this node's local disk ({}{more}), which the volume now hides. They \
         were written while it was not mounted, and other nodes never saw them. To recover them: `mount --bind \
         {parent} /mnt`, `chattr -i /mnt/{name}`, move them elsewhere, `umount /mnt`",
        names.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_takes_no_files_and_tells_of_those_that_it_has() {
        csv_test_support::unless_privileged();
        let dir = tempfile::tempdir().unwrap();
        let point = dir.path().join("Volume1");
        fs::create_dir(&point).unwrap();
        fs::write(point.join("oops"), "x").unwrap();
        let told = prepare(&point).unwrap().unwrap();
        assert!(told.contains("1 files") && told.contains("oops"), "{told}");
        remove(&point);
        assert!(point.join("oops").exists(), "files are never removed");

        fs::remove_file(point.join("oops")).unwrap();
        for _ in 0..2 {
            assert_eq!(prepare(&point).unwrap(), None);
            let refused = fs::write(point.join("oops"), "x").unwrap_err();
            assert_eq!(refused.kind(), std::io::ErrorKind::PermissionDenied);
        }
        remove(&point);
        assert!(!point.exists());
    }
}
