//! Which files the QEMU of a domain has open, to tell them from files that have taken their names since.
//!
//! libvirt changes disks without the cluster, so nothing is recorded. Only `/proc` is read, which does not wait for a volume.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The inode number of each of `paths` that the process has open under that name.
pub(super) fn open_in<'a>(pid: i32, paths: impl IntoIterator<Item = &'a String>) -> BTreeMap<String, u64> {
    let process = Path::new("/proc").join(pid.to_string());
    let named = |fd: fs::DirEntry| {
        let name = fs::read_link(fd.path()).ok()?.into_os_string().into_string().ok()?;
        let info = fs::read_to_string(process.join("fdinfo").join(fd.file_name())).ok()?;
        Some((name, info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse().ok())?))
    };
    let fds = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let open: BTreeMap<String, u64> = fds.filter_map(named).collect();
    let inode = |path: &String| {
        Some((path.clone(), *open.get(path).or_else(|| open.get(&format!("{path} (deleted)")))?))
    };
    paths.into_iter().filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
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
