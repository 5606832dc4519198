//! The model of a VM's size and devices, and the check that configuration, QEMU and volume agree with it.

use super::model::{Node, Power, Vm};
use super::world::World;
use crate::lab::MOUNT;
use crate::wait;
use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The property of the disk that the guest boots from and writes to.
pub(super) const BOOT_DISK: &str = "disk";
/// The size of a data disk and of a CD.
pub(super) const DEVICE_BYTES: u64 = 1 << 20;
/// What the directories that images are moved to start with. They are in the volume's root.
pub(super) const DIRECTORY_PREFIX: &str = "moved-";
/// The `find` test for the ticket, anchor and link of a move.
pub(super) const MOVE_TEMPORARY: &str = "-name '.csv-move-*'";
/// Includes the staged files of other tasks, which the second administrator has until the end of the step.
const ANY_TEMPORARY: &str = "-name '.csv-move-*' -o -name '.csv-task-*'";
/// A guest cannot be queried while the balancer migrates it.
const DEADLINE: Duration = Duration::from_secs(60);

/// A SCSI device, which the guest does not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Device {
    DataDisk(String),
    /// With the path of its CD.
    CdDrive(Option<String>),
}

/// The limits of the boot disk; 0 for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) iops: u64,
    pub(super) mibps: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hardware {
    /// Which of the VM's images is the boot disk.
    pub(super) side: usize,
    pub(super) memory_mib: u64,
    pub(super) cpus: u64,
    pub(super) limits: Limits,
    /// By the number in their property: `disk1`, `disk2` and so on.
    pub(super) devices: BTreeMap<u32, Device>,
}

impl Hardware {
    pub(super) fn new(memory_mib: u64) -> Hardware {
        Hardware { side: 0, memory_mib, cpus: 1, limits: Limits::default(), devices: BTreeMap::new() }
    }

    pub(super) fn data_disk(&self) -> Option<&String> {
        self.devices.values().find_map(|device| match device {
            Device::DataDisk(path) => Some(path),
            Device::CdDrive(_) => None,
        })
    }

    pub(super) fn cd_drive(&self) -> Option<u32> {
        self.devices
            .iter()
            .find(|(_, device)| matches!(device, Device::CdDrive(_)))
            .map(|(number, _)| *number)
    }

    /// The number that the next device gets.
    pub(super) fn next_number(&self) -> u32 {
        self.devices.keys().max().unwrap_or(&0) + 1
    }

    /// The name, file and size of each drive. An empty CD drive has no file.
    fn drives<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = (String, Option<&'a String>, u64)> {
        let image = &vm.images[self.side];
        let devices = self.devices.iter().map(|(number, device)| {
            let path = match device {
                Device::DataDisk(path) => Some(path),
                Device::CdDrive(path) => path.as_ref(),
            };
            (format!("disk{number}"), path, DEVICE_BYTES)
        });
        [(BOOT_DISK.to_owned(), Some(&image.path), image.size_bytes)].into_iter().chain(devices)
    }
}

/// Every VM is configured as the model predicts, every guest runs with the predicted hardware, and no file is left over.
pub(super) fn check(world: &mut World<'_>) -> Result<()> {
    let observer = world.model.nodes_that_are(Node::Up).pop().context("no node is up")?;
    wait::until(&format!("the predicted hardware and files, as seen from {observer}"), DEADLINE, || {
        // Each report is read only once, so a retry would hide its violation.
        if let Err(violation) = world.model.vms.iter_mut().try_for_each(Vm::follow) {
            return Ok(Some(Err(violation)));
        }
        for vm in &world.model.vms {
            check_configured(world, &observer, vm)?;
            if vm.power == Power::Running {
                check_running(world, &observer, vm)?;
            }
        }
        check_files(world, &observer, ANY_TEMPORARY).map(|()| Some(Ok(())))
    })?
}

fn get(world: &World<'_>, observer: &str, vm: &Vm, rest: &str) -> Result<Value> {
    world.query(observer, &["api", "GET", &format!("/v1/vms/{}{rest}", vm.name)])
}

/// These fields of each row, as text that does not depend on the order of the rows.
fn columns(rows: &Value, fields: &[&str]) -> BTreeSet<String> {
    let row = |row: &Value| Value::from_iter(fields.iter().map(|field| row[*field].clone())).to_string();
    rows.as_array().into_iter().flatten().map(row).collect()
}

fn expect<T: PartialEq + std::fmt::Debug>(what: &str, vm: &Vm, found: &T, predicted: &T) -> Result<()> {
    ensure!(found == predicted, "{} has {what} {found:?} instead of {predicted:?}", vm.name);
    Ok(())
}

fn check_configured(world: &World<'_>, observer: &str, vm: &Vm) -> Result<()> {
    let (shown, configured) = (get(world, observer, vm, "")?, &vm.configured);
    let mut sizes = vec![("", configured)];
    sizes.extend((vm.power == Power::Running).then_some(("running_", &vm.running)));
    for (prefix, hardware) in sizes {
        let found = json!([shown[format!("{prefix}memory_mib")], shown[format!("{prefix}cpus")]]);
        let what = format!("{prefix}memory_mib and {prefix}cpus");
        expect(&what, vm, &found, &json!([hardware.memory_mib, hardware.cpus]))?;
    }
    let row = |(name, path, _): (String, Option<&String>, u64)| {
        let limit = |value: u64| (name == BOOT_DISK && value > 0).then_some(value);
        json!([name, path, limit(configured.limits.iops), limit(configured.limits.mibps), null]).to_string()
    };
    let found =
        columns(&get(world, observer, vm, "/disks")?, &["name", "path", "iops", "mibps", "moving_to"]);
    expect("the configured disks", vm, &found, &configured.drives(vm).map(row).collect())
}

/// The sizes and limits come from QEMU, so they show whether a change has reached the guest and has survived its migrations.
fn check_running(world: &World<'_>, observer: &str, vm: &Vm) -> Result<()> {
    let found = columns(&get(world, observer, vm, "/stats")?["disks"], &["name", "path", "size_bytes"]);
    let loaded = vm.running.drives(vm).filter(|(_, path, _)| path.is_some());
    expect("the open disks", vm, &found, &loaded.map(|drive| json!(drive).to_string()).collect())?;
    let blocks =
        world.query(observer, &["vm", "control", &vm.name, "qmp", r#"{"execute":"query-block"}"#])?;
    let in_qemu = |drive: &Value| {
        let medium = &drive["inserted"];
        json!([medium["image"]["virtual-size"], medium["iops"], medium["bps"]]).to_string()
    };
    let in_model = |(name, path, size_bytes): (String, Option<&String>, u64)| {
        let Limits { iops, mibps } = if name == BOOT_DISK { vm.running.limits } else { Limits::default() };
        path.map_or(json!([null, null, null]), |_| json!([size_bytes, iops, mibps << 20])).to_string()
    };
    let mut found = Vec::from_iter(blocks.as_array().into_iter().flatten().map(in_qemu));
    let mut predicted = Vec::from_iter(vm.running.drives(vm).map(in_model));
    found.sort();
    predicted.sort();
    expect("in QEMU the sizes, IOPS and bytes per second", vm, &found, &predicted)
}

/// The volume holds exactly the model's images, with their sizes, and no file that matches `temporary`.
pub(super) fn check_files(world: &World<'_>, observer: &str, temporary: &str) -> Result<()> {
    // `-prune` calls `stat`, which fails on a disk that the second administrator has just deleted. `-type d` avoids the call.
    let script = format!(
        r"find {MOUNT} -mindepth 1 \( -name 'v*.img' -o {temporary} \) -printf '%p %y %s\n' -o -type d ! -name '{DIRECTORY_PREFIX}*' -prune"
    );
    let found = BTreeSet::from_iter(world.lab.sh(observer, &script)?.lines().map(str::to_owned));
    let mut predicted = BTreeSet::new();
    for vm in &world.model.vms {
        predicted.extend(vm.images.iter().map(|image| format!("{} f {}", image.path, image.size_bytes)));
        predicted.extend(vm.configured.data_disk().map(|path| format!("{path} f {DEVICE_BYTES}")));
    }
    ensure!(
        found == predicted,
        "{observer} sees the unexpected files {:?} and lacks {:?} (path, type, bytes)",
        Vec::from_iter(found.difference(&predicted)),
        Vec::from_iter(predicted.difference(&found))
    );
    Ok(())
}
