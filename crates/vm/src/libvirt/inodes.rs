//! Which files the QEMU of a domain has open, to tell them from files that have taken their names since.
//!
//! libvirt changes disks without the cluster, so nothing is recorded. [`open_in`] reads only `/proc`; the checks may
//! hang with a volume.

use csv_sys::proc::{Descriptor, Process};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The inode number of each of `paths` that the process has open under that name.
pub(super) fn open_in<'a>(pid: i32, paths: impl IntoIterator<Item = &'a String>) -> BTreeMap<String, u64> {
    let named = |open: Descriptor| Some((open.target.to_str()?.to_owned(), open.inode()?));
    let open: BTreeMap<String, u64> = Process(pid.cast_unsigned()).descriptors().filter_map(named).collect();
    let inode = |path: &String| {
        Some((path.clone(), *open.get(path).or_else(|| open.get(&format!("{path} (deleted)")))?))
    };
    paths.into_iter().filter_map(inode).collect()
}

/// The directory of the volume that holds the file with the resolved path `real`.
fn volume_of(mount_dir: &Path, real: &Path) -> Option<PathBuf> {
    let mount_dir = mount_dir.canonicalize().ok()?;
    Some(mount_dir.join(real.strip_prefix(&mount_dir).ok()?.parent()?.components().next()?))
}

/// Fails if a link leads from one of the paths to a file outside the volumes. libvirt reports a missing file itself.
pub(super) fn check_on_volumes(mount_dir: &Path, disks: &[PathBuf]) -> Result<(), String> {
    for path in disks {
        if let Some(real) = path.canonicalize().ok().filter(|real| volume_of(mount_dir, real).is_none()) {
            return Err(format!(
                "the image {} is a link to {}, which is not on a cluster volume, so each node would use another disk; copy the \
                 image to a volume while the guest is off",
                path.display(),
                real.display()
            ));
        }
    }
    Ok(())
}

/// Fails unless each path leads to a file that the process has open, under whichever name.
pub(super) fn check_open_in(pid: i32, mount_dir: &Path, disks: &[PathBuf]) -> Result<(), String> {
    let numbered = |open: Descriptor| Some((open.inode()?, open.target));
    let open = Vec::from_iter(Process(pid.cast_unsigned()).descriptors().filter_map(numbered));
    for path in disks {
        let unreadable = |error| {
            format!(
                "the image {} cannot be found: {error}; if it was renamed while the guest was running, rename it back",
                path.display()
            )
        };
        let real = path.canonicalize().map_err(unreadable)?;
        let (inode, volume) = (real.metadata().map_err(unreadable)?.ino(), volume_of(mount_dir, &real));
        let is_same = |(number, name): &(u64, PathBuf)| {
            *number == inode && volume.as_ref().is_some_and(|volume| name.starts_with(volume))
        };
        if !open.iter().any(is_same) {
            return Err(crate::qemu::inodes::was_replaced(&path.to_string_lossy()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_disk_is_known_by_its_file_behind_links_and_renames() {
        let dir = tempfile::tempdir().unwrap();
        let (mount_dir, pid) = (dir.path().join("volumes"), i32::try_from(std::process::id()).unwrap());
        fs::create_dir_all(mount_dir.join("V")).unwrap();
        let [image, link, old] = ["image", "link", "old"].map(|name| mount_dir.join("V").join(name));
        let _open = fs::File::create(&image).unwrap();
        symlink("image", &link).unwrap();
        let check = |path: &PathBuf| {
            let disks = std::slice::from_ref(path);
            check_on_volumes(&mount_dir, disks).and_then(|()| check_open_in(pid, &mount_dir, disks))
        };
        assert_eq!([check(&image), check(&link)], [Ok(()), Ok(())]);
        fs::rename(&image, &old).unwrap();
        assert!(check(&image).unwrap_err().contains("rename it back"));
        fs::write(&image, "another disk").unwrap();
        for path in [&image, &link] {
            assert!(check(path).unwrap_err().contains("was replaced"));
        }
        fs::rename(&old, dir.path().join("local")).unwrap();
        symlink(dir.path().join("local"), &old).unwrap();
        assert!(check(&old).unwrap_err().contains("not on a cluster volume"));
    }

    #[test]
    fn a_replaced_file_keeps_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        let paths = ["open", "closed"].map(|name| real.join(name).display().to_string());
        let file = fs::File::create(&paths[0]).unwrap();
        let expected = BTreeMap::from([(paths[0].clone(), file.metadata().unwrap().ino())]);
        let pid = i32::try_from(std::process::id()).unwrap();
        assert_eq!(open_in(pid, &paths), expected);
        fs::write(&paths[1], "new").unwrap();
        fs::rename(&paths[1], &paths[0]).unwrap();
        assert_eq!(open_in(pid, &paths), expected);
    }
}
