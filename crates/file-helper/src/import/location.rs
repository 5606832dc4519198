//! The source or the target of an import. Its directory is held open, so that a rename cannot redirect the import.

use anyhow::{Context, ensure};
use csv_types::mount_point;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags};
use std::fs::File;
use std::path::{Component, Path, PathBuf};

/// These start the names of the cluster's own directories in the root of a volume, one of which exposes the whole LUN.
const RESERVED_PREFIXES: [&str; 2] = [".csvfs", ".csv-"];

/// A name in an open directory. The file need not exist.
#[derive(Debug)]
pub struct Location {
    pub(super) directory: File,
    /// Absolute, and without symbolic links.
    pub(super) directory_path: PathBuf,
    pub(super) name: String,
}

impl Location {
    /// Any path of this host, for its administrator. Refuses a bare mount point, whose files would be on the node's own disk.
    pub fn anywhere(mount_dir: &Path, path: &Path) -> anyhow::Result<Location> {
        let path = std::path::absolute(path)?;
        let (parent, name) = split(&path)?;
        let failed = || format!("cannot open the directory {}", parent.display());
        let directory_path = parent.canonicalize().with_context(failed)?;
        if let Some(volume) = directory_path.strip_prefix(mount_dir).ok().and_then(|rest| rest.iter().next())
        {
            open_volume(&mount_dir.join(volume))?;
        }
        let directory = open_directory(&directory_path).with_context(failed)?;
        Ok(Location { directory, directory_path, name })
    }

    /// A path that must not leave its volume, for the API. Only the cluster's own links in `mount_dir` are followed.
    pub fn on_volume(mount_dir: &Path, path: &Path) -> anyhow::Result<Location> {
        let path = mount_point::follow(mount_dir, path);
        let (parent, name) = split(&path)?;
        let outside =
            || format!("{} is not on a volume; use a path in {}", path.display(), mount_dir.display());
        let below = parent.strip_prefix(mount_dir).ok().with_context(outside)?;
        ensure!(below.components().all(|part| matches!(part, Component::Normal(_))), outside());
        let mut names = below.iter();
        let (volume, rest) = (mount_dir.join(names.next().with_context(outside)?), names.as_path());
        ensure!(!is_reserved(&rest.join(&name)), "{} is reserved for the cluster", path.display());
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let (root, flags) = (open_volume(&volume)?, OFlags::DIRECTORY | OFlags::CLOEXEC);
        let directory = rustix::fs::openat2(root, Path::new(".").join(rest), flags, Mode::empty(), resolve)
            .with_context(|| {
            format!("cannot open the directory {} (symbolic links are not followed)", parent.display())
        })?;
        let directory_path = volume.canonicalize()?.iter().chain(rest).collect();
        Ok(Location { directory: directory.into(), directory_path, name })
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory_path.join(&self.name)
    }
}

/// True if a path, relative to what may be the root of a volume, leads into one of the cluster's own directories.
pub(super) fn is_reserved(relative: &Path) -> bool {
    let parent = relative.parent().unwrap_or(relative).to_string_lossy();
    RESERVED_PREFIXES.iter().any(|prefix| parent.starts_with(prefix))
}

fn split(path: &Path) -> anyhow::Result<(&Path, String)> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8; rename it", path.display()))?;
    let parts = path.parent().zip(path.file_name()).filter(|_| !text.ends_with('/'));
    let (parent, name) = parts.with_context(|| format!("{text} is not the path of a file"))?;
    Ok((parent, name.to_string_lossy().into_owned()))
}

fn open_directory(path: &Path) -> rustix::io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(CWD, path, flags, Mode::empty()).map(File::from)
}

fn open_volume(mount_point: &Path) -> anyhow::Result<File> {
    let unavailable = || {
        format!("no volume is available at {} on this node (see `csvctl volume list`)", mount_point.display())
    };
    let root = open_directory(mount_point).with_context(unavailable)?;
    let found = rustix::fs::statx(&root, "", AtFlags::EMPTY_PATH, StatxFlags::empty());
    ensure!(
        found.with_context(unavailable)?.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
        unavailable()
    );
    Ok(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_on_a_volume_cannot_leave_it() {
        // /proc stands for a mounted volume.
        let locate = |path: &str| Location::on_volume(Path::new("/"), Path::new(path));
        assert_eq!(locate("/proc/a.img").unwrap().path(), Path::new("/proc/a.img"));
        assert_eq!(locate("/proc/1/a.img").unwrap().path(), Path::new("/proc/1/a.img"));
        for (path, why) in [
            ("a.img", "not on a volume"),
            ("/a.img", "not on a volume"),
            ("/proc/../a.img", "not on a volume"),
            ("/proc/self/a.img", "symbolic links are not followed"),
            ("/proc/.csvfs/lun", "reserved"),
            ("/proc/1/", "not the path of a file"),
        ] {
            let error = locate(path).unwrap_err().to_string();
            assert!(error.contains(why), "{path}: {error}");
        }
    }

    #[test]
    fn a_bare_mount_point_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mount_dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir(mount_dir.join("V")).unwrap();
        for locate in [Location::anywhere, Location::on_volume] {
            let error = locate(&mount_dir, &mount_dir.join("V/a.img")).unwrap_err().to_string();
            assert!(error.contains("no volume is available"), "{error}");
        }
    }
}
