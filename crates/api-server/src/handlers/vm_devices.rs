//! Changes of a VM's disks, CD drives, network cards and size.

use super::resources;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    Change, DiskBus, DiskKind, NewVmDisk, Problem, ResourceSpec, Role, VmCdSpec, VmDisk, VmDiskSpec, VmNic,
    VmNicSpec, VmSizeSpec,
};
use csv_cluster::db::Claim;
use csv_file_helper::files::{DiskStep, ImageJob, Intent, Operation};
use csv_tasks::config::edits;
use csv_tasks::config::templates::check_not_template;
use csv_tasks::node::paths;
use csv_tasks::node::worker::in_helper;
use csv_tasks::runner::Job;
use csv_tasks::vms::move_disk::MoveDisk;
use csv_tasks::vms::usage;
use csv_tasks::vms::vm_disks::{Guest, is_named};
use csv_vm::devices::{self, LIMIT_MAX, NIC_MODELS, VLAN_MAX};
use csv_vm::qemu;
use serde_json::json;
use std::collections::BTreeMap;

/// In the place of a CD drive's name, asks for one more drive.
const NEW_DRIVE: &str = "new";
/// A list does without the sizes of images whose volume does not respond.
const SIZES_LIMIT_S: u32 = 2;

/// The name of the disk or network card in the path.
pub(super) fn device(call: &Call) -> String {
    call.names.last().cloned().unwrap_or_default()
}

pub(crate) fn disks(call: &Call) -> Result<Vec<VmDisk>> {
    disks_with_sizes(&Guest::of(call.node(), call.node().db()?, call.name())?)
}

fn disks_with_sizes(guest: &Guest<'_>) -> Result<Vec<VmDisk>> {
    let mut disks = guest.devices()?.disks;
    for (name, target) in MoveDisk::targets(guest.node, &guest.db, &guest.vm.name) {
        disks
            .iter_mut()
            .filter(|disk| disk.name == name)
            .for_each(|disk| disk.moving_to = Some(target.display().to_string()));
    }
    let is_online = |path: &String| {
        paths::locate(guest.node, &guest.db, path)
            .is_ok_and(|(volume, _)| paths::readable(&guest.db)[&volume])
    };
    let images = Vec::from_iter(
        disks
            .iter_mut()
            .filter(|disk| disk.kind == DiskKind::Disk && disk.path.as_ref().is_some_and(is_online)),
    );
    let job = ImageJob::Sizes(
        images
            .iter()
            .filter_map(|disk| Some((disk.path.clone()?.into(), disk.format.as_deref() == Some("qcow2"))))
            .collect(),
    );
    let sizes = (!images.is_empty())
        .then(|| in_helper::<Vec<Option<u64>>>(guest.node, "", Operation::Image(job), SIZES_LIMIT_S).ok());
    images
        .into_iter()
        .zip(sizes.flatten().unwrap_or_default())
        .for_each(|(disk, size)| disk.size_bytes = size);
    Ok(disks)
}

pub(crate) fn nics(call: &Call) -> Result<Vec<VmNic>> {
    let guest = Guest::of(call.node(), call.node().db()?, call.name())?;
    let (mut nics, macs) = (
        guest.devices()?.nics,
        qemu::mac_addresses(&guest.db.id.to_string(), &guest.vm.name, &guest.vm.properties),
    );
    nics.iter_mut().zip(macs).for_each(|(nic, mac)| nic.mac = Some(mac));
    Ok(nics)
}

/// What a task has done to a device.
struct Outcome {
    device: String,
    /// The guest gets the change only later.
    note: Option<String>,
    changed: bool,
}

impl Outcome {
    fn changed(device: String, note: Option<String>) -> Outcome {
        Outcome { device, note, changed: true }
    }

    fn unchanged(device: String) -> Outcome {
        Outcome { device, note: None, changed: false }
    }
}

/// Runs `work` in a task, since a guest or a volume can take its time.
fn task(
    call: &Call,
    title: &str,
    work: impl FnOnce(&Guest<'_>) -> Result<Outcome> + Send + 'static,
) -> Result<Change> {
    let guest = Guest::fresh(call.node(), call.name())?;
    let name = guest.vm.name;
    let job = Job {
        title: format!("{title} of {name}"),
        claims: vec![Claim::Vm(name.clone())],
        queues: true,
        ..Job::default()
    };
    call.job(job, move |_, task| {
        let Outcome { device, note, changed } = work(&Guest::fresh(task, &name)?)?;
        task.set_result(json!({ "vm": name, "name": device, "pending": note.is_some(), "changed": changed }));
        task.note(note);
        Ok(())
    })
}

/// A name that neither the configuration nor the running guest uses, unless the guest has `path` from an interrupted request.
fn new_name(guest: &Guest<'_>, configured: &[VmDisk], path: &str, bus: DiskBus) -> Result<String> {
    let running = guest.running_disks()?;
    let is_unconfigured = |disk: &&VmDisk| configured.iter().all(|other| other.name != disk.name);
    if let Some(disk) = running.iter().filter(is_unconfigured).find(|disk| disk.path.as_deref() == Some(path))
    {
        return Ok(disk.name.clone());
    }
    let mut taken = configured.iter().chain(&running).map(|disk| disk.name.as_str());
    if guest.is_built_in() {
        let numbers = taken.filter_map(|name| name.strip_prefix("disk")?.parse::<u64>().ok());
        return Ok(format!("disk{}", numbers.max().unwrap_or(0).saturating_add(1)));
    }
    let (prefix, taken) = (if bus == DiskBus::Virtio { "vd" } else { "sd" }, Vec::from_iter(&mut taken));
    let free =
        ('a'..='z').map(|letter| format!("{prefix}{letter}")).find(|name| !taken.contains(&name.as_str()));
    free.ok_or_else(|| {
        Problem::conflict(format!("{} has 26 disks of that kind; use `virsh attach-disk`", guest.vm.name))
    })
}

fn pluggable_bus(guest: &Guest<'_>) -> Option<DiskBus> {
    guest.is_built_in().then(|| qemu::pluggable_bus(&guest.vm.properties)).flatten()
}

pub(crate) fn add_disk(call: &Call, NewVmDisk { path, bus }: NewVmDisk) -> Result<Change> {
    paths::check_image(call.node(), &path)?;
    task(call, "Add a disk", move |guest| {
        check_not_template(&guest.vm, "given other disks")?;
        let disks = guest.devices()?.disks;
        if let Some(disk) = disks.iter().find(|disk| disk.path.as_ref() == Some(&path)) {
            return Ok(Outcome::unchanged(disk.name.clone()));
        }
        guest.on_volumes::<()>(DiskStep::Check { path: path.clone().into() })?;
        usage::others_of(guest.node, &guest.vm.name, vec![path.clone().into()], Intent::Overwrite, &[])?
            .check()?;
        let bus = bus.or(pluggable_bus(guest)).unwrap_or(DiskBus::Virtio);
        let disk = new_name(guest, &disks, &path, bus)?;
        Ok(Outcome::changed(
            disk.clone(),
            guest.change(&devices::Change::AddDisk { disk, path: path.into(), bus })?,
        ))
    })
}

fn drive(guest: &Guest<'_>, typed: &str) -> Result<VmDisk> {
    let disk = guest.disk(typed)?;
    match disk.kind {
        DiskKind::Disk | DiskKind::Cdrom => Ok(disk),
        DiskKind::Nvram | DiskKind::Definition | DiskKind::Tpm => {
            Err(Problem::invalid(format!("{} can only be moved", disk.name)))
        }
    }
}

pub(crate) fn remove_disk(call: &Call) -> Result<Change> {
    let typed = device(call);
    task(call, "Remove a disk", move |guest| {
        check_not_template(&guest.vm, "given other disks")?;
        if !guest.devices()?.disks.iter().any(|disk| is_named(disk, &typed)) {
            return Ok(Outcome::unchanged(typed));
        }
        let disk = drive(guest, &typed)?;
        guest.check_not_replaced(&disk)?;
        Ok(Outcome::changed(
            disk.name.clone(),
            guest.change(&devices::Change::RemoveDisk { disk: disk.name })?,
        ))
    })
}

pub(crate) fn put_disk(call: &Call, VmDiskSpec { size_mib, iops, mibps }: VmDiskSpec) -> Result<Change> {
    let (typed, iops, mibps) = (device(call), iops.map(u64::from), mibps.map(u64::from));
    if iops.max(mibps) > Some(LIMIT_MAX) {
        return Err(Problem::invalid(format!("a limit is at most {LIMIT_MAX}")));
    }
    task(call, "Change a disk", move |guest| {
        let disk = drive(guest, &typed)?;
        if disk.kind == DiskKind::Cdrom {
            return Err(Problem::invalid(format!(
                "{} is a CD drive, which has no size or limits to set",
                disk.name
            )));
        }
        let mut changed = false;
        if let Some(size_bytes) = size_mib.map(|mib| u64::from(mib) << 20) {
            check_not_template(&guest.vm, "given other disks")?;
            guest.check_not_replaced(&disk)?;
            let has_size = |old: &VmDisk| old.name == disk.name && old.size_bytes == Some(size_bytes);
            changed = !disks_with_sizes(guest)?.iter().any(has_size);
            guest.grow(disk.clone(), size_bytes)?;
        }
        if iops.or(mibps).is_none() {
            return Ok(Outcome { device: disk.name, note: None, changed });
        }
        // The running guest may have other limits than its configuration.
        let state = |guest: &Guest<'_>| Ok::<_, Problem>((guest.disk(&disk.name)?, guest.running_disks()?));
        let before = state(guest)?;
        let note = guest.change(&devices::Change::Limit { disk: disk.name.clone(), iops, mibps })?;
        changed |= guest.again().and_then(|guest| state(&guest)).ok() != Some(before);
        Ok(Outcome { device: disk.name, note, changed })
    })
}

pub(crate) fn put_cd(call: &Call, VmCdSpec { path, drive: typed }: VmCdSpec) -> Result<Change> {
    path.as_deref().map_or(Ok(()), |path| paths::check_image(call.node(), path))?;
    // A guest can read what is in its drive, so an operator must not choose the disk of another VM.
    let is_plain = path.as_ref().is_none_or(|path| path.to_lowercase().ends_with(".iso"));
    let may_add = crate::router::permit(&call.session, Role::Administer);
    if !is_plain {
        may_add.clone()?;
    }
    task(call, "Change the CD", move |guest| {
        let (disks, bus) = (guest.devices()?.disks, pluggable_bus(guest).unwrap_or(DiskBus::Sata));
        let drives = Vec::from_iter(
            disks.iter().filter(|disk| disk.kind == DiskKind::Cdrom).map(|disk| disk.name.as_str()),
        );
        let disk = match (typed, drives.as_slice(), &path) {
            (Some(typed), _, Some(path)) if typed.eq_ignore_ascii_case(NEW_DRIVE) => {
                new_name(guest, &disks, path, bus)?
            }
            (Some(typed), ..) => drive(guest, &typed)?.name,
            (None, [only], _) => (*only).to_owned(),
            (None, [], Some(path)) => new_name(guest, &disks, path, bus)?,
            (None, [], None) => return Err(Problem::conflict(format!("{} has no CD drive", guest.vm.name))),
            (None, ..) => {
                let known = names::told(drives.into_iter());
                return Err(Problem::invalid(format!(
                    "{} has several CD drives; choose one of {known}",
                    guest.vm.name
                )));
            }
        };
        if !drives.contains(&disk.as_str()) {
            may_add?;
        }
        path.iter().try_for_each(|path| guest.on_volumes(DiskStep::Check { path: path.into() }))?;
        let has_it = |disks: &[VmDisk]| disks.iter().any(|old| old.name == disk && old.path == path);
        let changed = !has_it(&disks);
        let note =
            guest.change(&devices::Change::Medium { disk: disk.clone(), path: path.map(Into::into), bus })?;
        Ok(Outcome { device: disk, note, changed })
    })
}

pub(super) fn check_nic(VmNicSpec { vlan, model }: &VmNicSpec) -> Result<()> {
    if *vlan > Some(VLAN_MAX) || model.as_deref().is_some_and(|model| !NIC_MODELS.contains(&model)) {
        let models = NIC_MODELS.join(", ");
        return Err(Problem::invalid(format!(
            "a VLAN ID is at most {VLAN_MAX}, and the models are {models}"
        )));
    }
    Ok(())
}

pub(super) fn nic_of(guest: &Guest<'_>, nic: &str) -> Result<VmNic> {
    let found = guest.devices()?.nics.into_iter().find(|old| old.name == nic);
    found.ok_or_else(|| Problem::not_found(format!("{} has no network card {nic:?}", guest.vm.name)))
}

pub(crate) fn put_nic(call: &Call, spec: VmNicSpec) -> Result<Change> {
    check_nic(&spec)?;
    set_nic(call, device(call).to_lowercase(), spec)
}

pub(super) fn set_nic(call: &Call, nic: String, VmNicSpec { vlan, model }: VmNicSpec) -> Result<Change> {
    task(call, "Change a network card", move |guest| {
        let old = nic_of(guest, &nic)?;
        // The tag changes while the guest runs, and the model does not.
        let vlan = vlan.map(|_| devices::Change::Nic { nic: nic.clone(), vlan, model: None });
        let mut note = vlan.map(|change| guest.change(&change)).transpose()?.flatten();
        if let Some(model) = model.filter(|model| *model != old.model) {
            note = guest.again()?.change(&devices::Change::Nic {
                nic: nic.clone(),
                vlan: None,
                model: Some(model),
            })?;
        }
        let changed = nic_of(&guest.again()?, &nic)? != old;
        Ok(Outcome { device: nic, note, changed })
    })
}

pub(super) fn size_properties(size: &VmSizeSpec) -> BTreeMap<String, Option<String>> {
    let sizes = [("memory_mib", size.memory_mib), ("cpus", size.cpus)].into_iter();
    sizes.filter_map(|(key, value)| Some((key.to_owned(), Some(value?.to_string())))).collect()
}

/// For a libvirt guest. The resource type checks the size of a built-in VM.
pub(super) fn check_size(VmSizeSpec { memory_mib, cpus }: &VmSizeSpec) -> Result<()> {
    if memory_mib.is_some_and(|mib| !(16..=16 << 20).contains(&mib))
        || cpus.is_some_and(|count| !(1..=512).contains(&count))
    {
        return Err(Problem::invalid("a VM has 16 MiB to 16 TiB of memory, and 1 to 512 CPUs"));
    }
    Ok(())
}

pub(crate) fn put_size(call: &Call, size: VmSizeSpec) -> Result<Change> {
    let guest = Guest::of(call.node(), call.fresh_db()?, call.name())?;
    let properties = size_properties(&size);
    let commands = edits::resource_difference(
        &guest.db,
        &guest.vm.name,
        ResourceSpec { properties, ..Default::default() },
        Some(true),
    )?;
    if guest.is_built_in() {
        return resources::edit(call, &guest.db, commands);
    }
    check_size(&size)?;
    let VmSizeSpec { memory_mib, cpus } = size;
    let change = devices::Change::Size { memory_mib: memory_mib.map(u64::from), cpus: cpus.map(u64::from) };
    call.node().check_unclaimed(&guest.db, |claim| claim.vm() == Some(&guest.vm.name))?;
    let mut resized = guest.vm.clone();
    resized.properties.extend(memory_mib.map(|mib| ("memory_mib".to_owned(), mib.to_string())));
    let warning = crate::restarts::check_memory(&guest.db, &call.node().view()?, &resized)?;
    let note = guest.change(&change)?;
    Ok(Change::from(call.node().order_all(&guest.db, commands)?).with_notes(warning).with_notes(note))
}
