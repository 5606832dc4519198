//! The lab's LUN: one backing file, and for each node that has a path a loop device of its own on it, opened with
//! O_DIRECT, as several initiators see one SAN disk.

use super::spec::Lab;
use super::sys::{run, run_command, wait_until};
use anyhow::{Context, bail};
use rustix::fs::Advice;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// A detached loop device stays while somebody has it open; this long is waited for that.
const DETACH_LIMIT: Duration = Duration::from_secs(10);

/// Makes the backing file. It is sparse, as the discard of mkfs would leave it anyway, but there has to be room.
pub(crate) fn create_image(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let file = File::create_new(path).with_context(|| format!("cannot create {}", path.display()))?;
    if let Some(free) = free(path).filter(|free| *free < bytes) {
        bail!(
            "cannot allocate {} MiB for {}, where {} MiB are free; choose a smaller size or another --dir",
            bytes >> 20,
            path.display(),
            free >> 20,
        );
    }
    file.set_len(bytes).with_context(|| format!("cannot set the size of {}", path.display()))
}

/// Writes every block of an image that no node uses yet with what it holds, so that no later write is a first
/// write of the host's file system. That has to come after mkfs, which discards the whole LUN.
pub(crate) fn write_whole(path: &Path) -> anyhow::Result<()> {
    let write = || {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let (mut piece, mut offset) = (vec![0; 4 << 20], 0);
        while let len @ 1.. = file.read_at(&mut piece, offset)? {
            file.write_all_at(&piece[..len], offset)?;
            offset += len as u64;
        }
        file.sync_all()?;
        // Each direct write would have to drop its pages.
        std::io::Result::Ok(rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Bytes that are free on the file system of a file that is there.
fn free(path: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// A new loop device on the image.
pub(crate) fn attach(image: &Path) -> anyhow::Result<PathBuf> {
    let mut command = Command::new("losetup");
    command.args(["--find", "--show", "--direct-io=on", "--sector-size", "512"]).arg(image);
    let device = run_command(&mut command).context(
        "cannot attach the LUN; the lab's directory must be on a file system that supports O_DIRECT",
    )?;
    let device = PathBuf::from(device.trim());
    if !is_direct(&device) {
        let _ = run("losetup", &["-d".as_ref(), device.as_os_str()]);
        bail!("{} does not support O_DIRECT; put the lab on ext4 or XFS with --dir", image.display());
    }
    Ok(device)
}

fn sysfs(device: &Path) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join("loop")
}

fn is_direct(device: &Path) -> bool {
    fs::read_to_string(sysfs(device).join("dio")).is_ok_and(|dio| dio.trim() == "1")
}

/// Loop devices on images in the directory, also on deleted ones, by the kernel's word.
pub(crate) fn attached(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir("/sys/block") else { return Vec::new() };
    let devices = entries.filter_map(Result::ok).map(|entry| Path::new("/dev").join(entry.file_name()));
    devices.filter(|device| belongs_to(device, dir)).collect()
}

/// Whether the device is attached to an image in the directory. Its number alone says nothing: another lab, or any other process,
/// may take it as soon as it is free.
fn belongs_to(device: &Path, dir: &Path) -> bool {
    fs::read_to_string(sysfs(device).join("backing_file"))
        .is_ok_and(|file| Path::new(file.trim_end()).parent() == Some(dir))
}

/// Detaches a device and waits until nobody holds it any more: from then on nothing that a dead node had in flight
/// or in memory can reach the image through it.
pub(crate) fn detach(device: &Path, dir: &Path) -> anyhow::Result<()> {
    // Repeated, because a fence at this moment may undo the request to detach at the last close.
    let gone = || {
        // An open device stays attached, so its number cannot be reused between the check and the request.
        if let Ok(_open) = File::open(device)
            && belongs_to(device, dir)
        {
            let _ = run("losetup", &["-d".as_ref(), device.as_os_str()]);
        }
        !belongs_to(device, dir)
    };
    if !wait_until(DETACH_LIMIT, gone) {
        bail!("{} is still in use; run `fuser -vm {0}` to find the process", device.display());
    }
    Ok(())
}

/// Attaches what the nodes with a path lack.
pub(crate) fn attach_nodes(lab: &mut Lab) -> anyhow::Result<()> {
    let (image, witness) = (lab.lun_image(), lab.witness.then(|| lab.witness_image()));
    let disks: Vec<_> = lab.disks.iter().map(|name| (name.clone(), lab.disk_image(name))).collect();
    let lacks = |device: &Option<PathBuf>| device.as_ref().is_none_or(|device| !belongs_to(device, &lab.dir));
    for node in &mut lab.nodes {
        if node.path && lacks(&node.lun) {
            node.lun = Some(attach(&image)?);
        }
        if let Some(witness) = &witness
            && lacks(&node.witness_lun)
        {
            node.witness_lun = Some(attach(witness)?);
        }
        for (name, image) in &disks {
            if lacks(&node.disk_luns.get(name).cloned()) {
                node.disk_luns.insert(name.clone(), attach(image)?);
            }
        }
    }
    lab.save()
}

/// Bytes from `8G`, `512M`, `65536`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let bytes: u64 = csv_types::input::Unit::Bytes.parse(text)?;
    if !(64 << 20..=64 << 40).contains(&bytes) || !bytes.is_multiple_of(4096) {
        return Err(format!("\"{text}\" must be 64M to 64T and a multiple of 4096 bytes"));
    }
    Ok(bytes)
}

/// A shared disk from `SIZE[:NAME]`.
pub(crate) fn parse_disk(text: &str) -> Result<(u64, Option<String>), String> {
    let (size, name) = match text.split_once(':') {
        Some((size, name)) => (size, Some(name)),
        None => (text, None),
    };
    if let Some(name) = name {
        let fine = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        if name.is_empty() || name.len() > 64 || !name.bytes().all(fine) {
            return Err(format!(
                "invalid disk name \"{name}\": use 1 to 64 characters from a-z, A-Z, 0-9, - and _"
            ));
        }
    }
    Ok((parse_size(size)?, name.map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks() {
        assert_eq!(parse_disk("512M"), Ok((512 << 20, None)));
        assert_eq!(parse_disk("1G:data"), Ok((1 << 30, Some("data".to_owned()))));
        for bad in ["", ":data", "1G:", "1G:a/b", "1G:a b", "1M:data"] {
            assert!(parse_disk(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_image_too_large_tells_what_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let error = format!("{:#}", create_image(&dir.path().join("lun.img"), 1 << 50).unwrap_err());
        assert!(error.contains("1073741824 MiB") && error.contains("MiB are free"), "{error}");
    }

    #[test]
    fn an_image_that_is_written_whole_has_no_holes_and_keeps_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let (path, bytes) = (dir.path().join("lun.img"), 9 << 20);
        create_image(&path, bytes).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(b"label", 5 << 20).unwrap();
        let before = fs::read(&path).unwrap();
        write_whole(&path).unwrap();
        assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(0)), Ok(bytes));
        assert!(fs::read(&path).unwrap() == before);
    }

    #[test]
    fn sizes() {
        assert_eq!(parse_size("8G"), Ok(8 << 30));
        assert_eq!(parse_size("512MiB"), Ok(512 << 20));
        assert_eq!(parse_size("134217728"), Ok(128 << 20));
        for bad in ["", "G", "8X", "1M", "100000001", "99999999999999999999G", "-1G"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_device_that_another_lab_has_taken_is_not_detached() {
        csv_test_support::unless_privileged();
        let other = tempfile::tempdir_in("/var/tmp").unwrap();
        let dir = other.path().canonicalize().unwrap();
        create_image(&dir.join("lun"), 1 << 20).unwrap();
        let device = attach(&dir.join("lun")).unwrap();
        detach(&device, &dir.with_extension("first")).unwrap();
        assert!(attached(&dir).contains(&device));
        detach(&device, &dir).unwrap();
        assert!(attached(&dir).is_empty());
    }
}
