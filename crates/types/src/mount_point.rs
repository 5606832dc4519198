//! Finds volumes in a node's mount directory, in which csvd keeps links for renamed volumes and subvolumes (decision 063).
//!
//! ```text
//! Volume1/                                 the mount point
//! .volume-Volume1 -> Volume1               the anchor, which exists if the volume has other paths
//! IT              -> .volume-Volume1       a new or former name
//! Sales           -> .volume-Volume1/Sales a subvolume
//! ```
//!
//! Nothing here accesses a volume, so nothing waits for one.

use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};

/// What the name of an anchor starts with. No volume's name starts with a dot.
pub const ANCHOR_PREFIX: &str = ".volume-";
/// A name, the anchor, and one more link while the mount point is being moved.
const LINKS_MAX: usize = 3;

/// The mount point of a volume, which can move while the volume is mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountPoint(PathBuf);

impl MountPoint {
    /// `volume` is the name in the label.
    #[must_use]
    pub fn new(mount_dir: &Path, volume: &str) -> MountPoint {
        MountPoint(mount_dir.join(volume))
    }

    /// The reverse of [`MountPoint::original`].
    #[must_use]
    pub fn from_original(path: PathBuf) -> MountPoint {
        MountPoint(path)
    }

    /// Its path before any rename.
    #[must_use]
    pub fn original(&self) -> &Path {
        &self.0
    }

    /// Its path now.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let moved = || {
            let mount_dir = self.0.parent()?;
            let anchor = mount_dir.join(format!("{ANCHOR_PREFIX}{}", self.0.file_name()?.to_str()?));
            Some(follow(mount_dir, &mount_dir.join(anchor.read_link().ok()?)))
        };
        moved().unwrap_or_else(|| self.0.clone())
    }
}

/// Where a volume is mounted now.
#[must_use]
pub fn of(mount_dir: &Path, volume: &str) -> PathBuf {
    MountPoint::new(mount_dir, volume).path()
}

/// Resolves the links that are directly in `mount_dir`, and no others.
#[must_use]
pub fn follow(mount_dir: &Path, path: &Path) -> PathBuf {
    let step = |path: &PathBuf| {
        let mut names = path.strip_prefix(mount_dir).ok()?.iter();
        let target = mount_dir.join(names.next()?).read_link().ok()?;
        let stays_inside = target.components().all(|part| matches!(part, Component::Normal(_)));
        stays_inside.then(|| mount_dir.iter().chain(&target).chain(names).collect())
    };
    std::iter::successors(Some(path.to_owned()), step).take(LINKS_MAX + 1).last().unwrap_or_default()
}

/// True if the entry `name` of `mount_dir` leads into the volume, and not to the node's own disk.
#[must_use]
pub fn leads_into(mount_dir: &Path, name: &str, volume: &str) -> bool {
    follow(mount_dir, &mount_dir.join(name)).starts_with(of(mount_dir, volume))
}

/// True if `recorded`, which may be from before a rename, can name the same file as `path`. A name that has been dropped can have
/// been that of any volume.
#[must_use]
pub fn may_be_same(mount_dir: &Path, recorded: &Path, path: &Path) -> bool {
    let (recorded, path) = (follow(mount_dir, recorded), follow(mount_dir, path));
    let is_dropped = || {
        let (mut old, mut new) =
            (recorded.strip_prefix(mount_dir).ok()?.iter(), path.strip_prefix(mount_dir).ok()?.iter());
        let (error, _) = (mount_dir.join(old.next()?).read_link().err()?, new.next()?);
        Some(error.kind() == std::io::ErrorKind::NotFound && old.eq(new))
    };
    recorded == path || is_dropped() == Some(true)
}

/// The volume whose mount point is the entry `name` of `mount_dir`, if it is one. The caller checks that this volume exists.
#[must_use]
pub fn volume_at(mount_dir: &Path, name: &OsStr) -> Option<String> {
    let path = mount_dir.join(name);
    anchored(mount_dir).chain(name.to_str().map(str::to_owned)).find(|volume| of(mount_dir, volume) == path)
}

/// The volumes that have an anchor.
pub fn anchored(mount_dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = mount_dir.read_dir().into_iter().flatten().map_while(Result::ok);
    entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_prefix(ANCHOR_PREFIX)?.to_owned()))
}
