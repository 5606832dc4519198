//! Which files the QEMU of a domain has open, to tell them from files that have taken their names since.
//!
//! libvirt changes disks without the cluster, so nothing is recorded. Only `/proc` is read, which does not wait for a volume.

use csv_sys::proc::{Descriptor, Process};
use std::collections::BTreeMap;

/// The inode number of each of `paths` that the process has open under that name.
pub(super) fn open_in<'a>(pid: i32, paths: impl IntoIterator<Item = &'a String>) -> BTreeMap<String, u64> {
    let named = |open: Descriptor| Some((open.target.to_str()?.to_owned(), open.inode()?));
    let open: BTreeMap<String, u64> = Process(pid.cast_unsigned()).descriptors().filter_map(named).collect();
    let inode = |path: &String| {
        Some((path.clone(), *open.get(path).or_else(|| open.get(&format!("{path} (deleted)")))?))
    };
    paths.into_iter().filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::MetadataExt;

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
