//! Which files of a volume are open on this node. Files are matched by inode, because the path that a process shows is wrong in a
//! container and after a rename on another node.

use super::Result;
use super::volume::{At, Device, if_exists, mounted_device};
use csv_api_client::model::{FileHolder, Problem};
use csv_lun::disk::Disk;
use csv_requests::open_files::NodeOpenFiles;
use csv_sys::proc::Process;
use csv_types::groups::{HOST_VARIABLE, TASK_HOST};
use csv_types::input::one_line;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Keeps a node's reply within the size limit of a cluster message.
const HOLDERS_MAX: usize = 20_000;

pub(super) fn scan(mount_dir: &Path, volume: &str, node: &str) -> Result<NodeOpenFiles> {
    let (mount_point, mut open) = (csv_types::mount_point::of(mount_dir, volume), NodeOpenFiles::new());
    let Some(device) = if_exists(mounted_device(CWD, &mount_point)).at(volume)?.flatten() else {
        return Ok(open);
    };
    let holder = |name: &str, pid, guest| FileHolder {
        node: node.to_owned(),
        name: one_line(name.trim_end()),
        pid,
        guest,
        is_resource: pid.is_some_and(|pid| is_of_resource(Process(pid))),
    };
    for process in Process::all() {
        let inodes = held_by(process, device);
        if !inodes.is_empty() {
            let by = holder(&process.name(), Some(process.0), guest_name(&process.text("cmdline")));
            open.extend(inodes.into_iter().map(|inode| (inode, by.clone())));
        }
    }
    let mut devices: BTreeMap<u64, FileHolder> =
        loop_images(&mount_point, device).map(|inode| (inode, holder("a loop device", None, None))).collect();
    // This fails without device-mapper, and then no disk is attached.
    let disks = Disk::all(Some(volume)).unwrap_or_default();
    let guests = if disks.is_empty() { BTreeMap::new() } else { guests_by_open_path() };
    for disk in disks {
        devices.insert(disk.inode, holder("an attached disk", None, guests.get(&disk.node()).cloned()));
    }
    open.extend(devices);
    if open.len() > HOLDERS_MAX {
        return Err(Problem::conflict(format!("it has more than {HOLDERS_MAX} files open")));
    }
    Ok(open)
}

fn is_of_resource(process: Process) -> bool {
    let host =
        |entry: &OsString| Some(entry.to_str()?.strip_prefix(HOST_VARIABLE)?.strip_prefix('=')? != TASK_HOST);
    process.environment().iter().find_map(host) == Some(true)
}

/// The name of the guest on the command line of a QEMU, as csvfs, libvirt and Proxmox VE write it.
fn guest_name(command_line: &str) -> Option<String> {
    let mut words = command_line.split('\0');
    let program = words.next()?.rsplit('/').next()?;
    (program.starts_with("qemu-system-") || ["kvm", "qemu-kvm"].contains(&program)).then(|| {
        let value = words.skip_while(|word| *word != "-name").nth(1).unwrap_or("without a name");
        let name = csv_vm::qemu::split_commas(value).swap_remove(0);
        one_line(name.strip_prefix("guest=").unwrap_or(&name))
    })
}

fn guests_by_open_path() -> BTreeMap<PathBuf, String> {
    let mut guests = BTreeMap::new();
    for process in Process::all() {
        if let Some(guest) = guest_name(&process.text("cmdline")) {
            guests.extend(process.descriptors().map(|open| (open.target, guest.clone())));
        }
    }
    guests
}

/// Regular files that are open or mapped, and the working directory. Open directories are omitted, since every listing has one.
fn held_by(process: Process, device: Device) -> Vec<u64> {
    let inode = |(on, inode)| (on == device).then_some(inode);
    let open = process
        .descriptors()
        .filter_map(|open| cached_identity(&open.path()))
        .filter(|file| !file.is_directory);
    let linked = open.chain(cached_identity(&process.path("cwd"))).map(|file| (file.device, file.inode));
    linked.chain(process.text("maps").lines().filter_map(mapped_file)).filter_map(inode).collect()
}

/// Parses a line of proc_pid_maps(5).
fn mapped_file(line: &str) -> Option<(Device, u64)> {
    let mut fields = line.split_ascii_whitespace().skip(3);
    let (major, minor) = fields.next()?.split_once(':')?;
    let hex = |number| u32::from_str_radix(number, 16).ok();
    Some(((hex(major)?, hex(minor)?), fields.next()?.parse().ok()?))
}

fn loop_images(mount_point: &Path, device: Device) -> impl Iterator<Item = u64> {
    let mount_point = mount_point.canonicalize().unwrap_or_else(|_| mount_point.to_owned());
    entries(Path::new("/sys/block"))
        .map(|block| PathBuf::from(text(&block.join("loop/backing_file")).trim_end_matches('\n')))
        .filter(move |image| image.starts_with(&mount_point))
        .filter_map(move |image| Some(cached_identity(&image).filter(|file| file.device == device)?.inode))
}

struct Identity {
    device: Device,
    inode: u64,
    is_directory: bool,
}

/// Uses the kernel's cache, so that a stalled file system does not stall the scan.
fn cached_identity(path: &Path) -> Option<Identity> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::TYPE).ok()?;
    Some(Identity {
        device: (found.stx_dev_major, found.stx_dev_minor),
        inode: found.stx_ino,
        is_directory: FileType::from_raw_mode(found.stx_mode.into()).is_dir(),
    })
}

/// Empty if the process has exited.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn text(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_are_named_by_their_command_lines() {
        for (line, name) in [
            ("/usr/bin/qemu-system-x86_64 -name guest=a,,b,process=vm-ab -S", Some("a,b")),
            ("/usr/bin/kvm -id 100 -name web,debug-threads=on", Some("web")),
            ("/usr/libexec/qemu-kvm -m 1G", Some("without a name")),
            ("qemu-img convert -name x", None),
        ] {
            assert_eq!(guest_name(&line.replace(' ', "\0")).as_deref(), name);
        }
    }
}
