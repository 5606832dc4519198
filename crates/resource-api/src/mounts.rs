//! What is mounted, by `/proc/self/mountinfo` (proc_pid_mountinfo(5)): cheap, and never asks the file system itself.

use crate::api::Failure;
use csv_lun::mount_table::{self, MountInfo};
use csv_types::mount_point;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// File system of a cluster's volume.
pub const VOLUME_FS: &str = "fuse.csvfs";

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Device, `major:minor`.
    pub device: String,
    /// Where.
    pub point: PathBuf,
    /// File system, such as `ext4` or [`VOLUME_FS`].
    pub fs: String,
    /// Read-only, by the mount or by the file system itself, as ext4 makes itself after an error.
    pub read_only: bool,
}

/// The mount on top at that path.
///
/// # Errors
/// When mountinfo cannot be read.
pub fn at(point: &Path) -> io::Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

/// All mounts.
///
/// # Errors
/// When mountinfo cannot be read.
pub fn all() -> io::Result<Vec<Mount>> {
    // Of the thread: a test looks at a namespace of its own.
    of(Path::new("/proc/thread-self/mountinfo"))
}

/// All mounts of a process, by its mountinfo.
///
/// # Errors
/// When it cannot be read.
pub fn of(mountinfo: &Path) -> io::Result<Vec<Mount>> {
    Ok(mount_table::read(mountinfo)?.into_iter().map(Mount::from).collect())
}

/// The volumes of the cluster on which something has files open, by mount point, each with the device of its mount.
///
/// When the csvfs of a volume ends, its mount is dead: every use of a file that was opened there fails for ever, also when
/// the volume is mounted anew, which gives it another device. (The old one is not given out again while a file is open there.)
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes(BTreeMap<PathBuf, String>);

impl Volumes {
    /// The volumes on which these lie. Only the links in the mount directory are followed.
    ///
    /// # Errors
    /// `Failed` when mountinfo cannot be read.
    pub fn below(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Result<Volumes, Failure> {
        let mounts = all().map_err(unreadable)?;
        let mount_of = |path: &Path| mounts.iter().rfind(|mount| path.starts_with(&mount.point));
        let dirs =
            || mounts.iter().filter(|mount| mount.fs == VOLUME_FS).filter_map(|mount| mount.point.parent());
        let real =
            |path: &Path| dirs().rfind(|dir| path.starts_with(dir)).map(|dir| mount_point::follow(dir, path));
        let found = paths.into_iter().filter_map(|path| mount_of(&real(path.as_ref())?));
        let volumes = found.filter(|mount| mount.fs == VOLUME_FS);
        Ok(Volumes(volumes.map(|mount| (mount.point.clone(), mount.device.clone())).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Are they mounted as they were?
    ///
    /// # Errors
    /// `Failed` when one was mounted anew; what has files open there has to be started again.
    pub fn check(&self) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }
        self.compare(&all().map_err(unreadable)?)
    }

    fn compare(&self, mounts: &[Mount]) -> Result<(), Failure> {
        for (point, device) in &self.0 {
            // One that is away for a moment comes back as another one.
            if let Some(now) = mounts.iter().rfind(|mount| mount.point == *point)
                && now.device != *device
            {
                return Err(Failure::new(format!(
                    "the volume at {} was remounted after its csvfs exited; files that were open on it are no longer valid",
                    point.display()
                )));
            }
        }
        Ok(())
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::new(format!("cannot read this node's mount table: {error}"))
}

impl From<MountInfo> for Mount {
    fn from(info: MountInfo) -> Mount {
        // ext4 since Linux 6.15 says why, too.
        let mut options = info.mount_options.keys().chain(info.super_options.keys());
        let read_only = options.any(|option| matches!(option.as_str(), "ro" | "emergency_ro" | "shutdown"));
        // A volume has that type so that syncfs(2) reaches it.
        let fs = if info.fs_type == "fuseblk.csvfs" { VOLUME_FS.to_owned() } else { info.fs_type };
        Mount { device: info.majmin, point: info.mount_point, fs, read_only }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_apart() {
        let parse = |line: &str| mount_table::parse(line.as_bytes()).map(Mount::from);
        let mount =
            parse("90 22 7:3 / /mnt/a\\040b rw,noatime shared:1 - ext4 /dev/loop3 ro,errors=remount-ro");
        let expected =
            Mount { device: "7:3".into(), point: "/mnt/a b".into(), fs: "ext4".into(), read_only: true };
        assert_eq!(mount, Some(expected));
        assert!(!parse("36 1 0:5 / / rw - fuse.csvfs csvfs rw").unwrap().read_only);
        assert_eq!(parse("nonsense"), None);
    }

    #[test]
    fn a_volume_that_was_mounted_anew_has_lost_its_open_files() {
        let mount = |device: &str| Mount {
            device: device.into(),
            point: "/ClusterStorage/V".into(),
            fs: VOLUME_FS.into(),
            read_only: false,
        };
        let volumes = Volumes(BTreeMap::from([("/ClusterStorage/V".into(), "0:50".into())]));
        assert_eq!(volumes.compare(&[mount("0:50")]), Ok(()));
        assert_eq!(volumes.compare(&[]), Ok(()), "between two mounts");
        let error = volumes.compare(&[mount("0:50"), mount("0:51")]).unwrap_err().to_string();
        assert!(error.contains("/ClusterStorage/V was remounted"), "{error}");
        assert_eq!(Volumes::below(["/etc/passwd"]).unwrap(), Volumes::default(), "no volume of a cluster");
    }

    #[test]
    fn the_root_is_mounted() {
        assert!(at(Path::new("/")).unwrap().is_some());
        assert_eq!(at(Path::new("/no/such/mount")).unwrap(), None);
    }
}
