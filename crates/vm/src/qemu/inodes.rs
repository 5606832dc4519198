//! Which files a guest has open, to tell them from files that have taken their names since.
//!
//! A file on a volume has the same inode number on every node, and keeps it for as long as it is open, even when it is deleted.

use super::disk::Layer;
use csv_resource_api::api::Failure;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Inode numbers by path. The keys are text, because they are sent as JSON.
pub(crate) type Inodes = BTreeMap<String, u64>;

/// Those of the opened images and backing files that are on volumes. May hang with their storage.
pub(crate) fn of(mount_dir: &Path, opened: &[Vec<Layer>]) -> Inodes {
    let mount_dir: PathBuf = mount_dir.canonicalize().unwrap_or_else(|_| mount_dir.to_owned());
    let inode = |layer: &Layer| {
        layer.path.canonicalize().ok().filter(|real| real.starts_with(&mount_dir))?;
        Some((layer.path.to_str()?.to_owned(), rustix::fs::fstat(&layer.file).ok()?.st_ino))
    };
    opened.iter().flatten().filter_map(inode).collect()
}

/// Fails if the target of a live migration has opened other files than its source.
pub(crate) fn check_same(source: &Inodes, target: &Inodes) -> Result<(), Failure> {
    match source.iter().find(|(path, inode)| target.get(*path).is_some_and(|here| here != *inode)) {
        None => Ok(()),
        Some((path, _)) => Err(Failure::NotHere(was_replaced(path))),
    }
}

pub(crate) fn was_replaced(path: &str) -> String {
    format!(
        "the image {path} was replaced while the guest was running, so a migration would switch the guest to another \
         disk; put the original file back, or copy the data out from inside the guest and restart the VM"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qemu::disk::Disk;

    #[test]
    fn a_migration_to_a_replaced_image_is_refused() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let [image, other] = ["a.img", "b.img"].map(|name| dir.path().join(name));
        for path in [&image, &other] {
            std::fs::write(path, [0; 4096]).unwrap();
        }
        let disk = Disk::parse("disk", image.to_str().unwrap()).unwrap();
        let now = |mount_dir: &Path| of(mount_dir, &[disk.open(false).unwrap()]);
        let source = now(dir.path());
        assert_eq!(check_same(&source, &now(dir.path())), Ok(()));
        std::fs::rename(&other, &image).unwrap();
        assert!(matches!(check_same(&source, &now(dir.path())), Err(Failure::NotHere(_))));
        assert_eq!(check_same(&Inodes::new(), &now(dir.path())), Ok(()), "earlier releases report none");
        assert_eq!(now(Path::new("/usr")), Inodes::new(), "numbers outside the volumes differ between nodes");
    }
}
