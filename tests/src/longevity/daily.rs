//! The daily operations on a VM's size, disks and CDs, and the rolling update. Each predicts its outcome, which may be a refusal,
//! and `hardware::check` compares the cluster with that prediction.
//!
//! SCSI devices are added and removed only while a VM is running or stopped, so a guest always has the configured ones.

use super::administration::{despite_balancer, pick_vm, remove_files};
use super::hardware::{self, BOOT_DISK, DEVICE_BYTES, DIRECTORY_PREFIX, Device, Hardware};
use super::model::{Model, Node, Power, Vm};
use super::world::World;
use crate::lab::{MOUNT, VOLUME};
use crate::wait;
use anyhow::{Context as _, Result, bail, ensure};
use std::time::Duration;

const ANY: [Power; 3] = [Power::Running, Power::Stopped, Power::Saved];
const NOT_SAVED: [Power; 2] = [Power::Running, Power::Stopped];
const GROWTH_BYTES: u64 = 2 << 20;
/// All images, their snapshots and the copy of a move must fit on the volume, even if they are fully allocated.
const IMAGE_BYTES_MAX: u64 = 24 << 20;
const RESUME_DEADLINE: Duration = Duration::from_secs(60);

/// Why a command is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refusal {
    Saved,
    Paused,
    PendingEdit,
    Replaced,
    Shrinking,
    TargetExists,
    Shared,
    NoDrive,
}

impl Refusal {
    /// A part of its message.
    fn phrase(self) -> &'static str {
        match self {
            Refusal::Saved => "has a saved state",
            Refusal::Paused => "the guest is paused",
            Refusal::PendingEdit => "the guest does not run on",
            Refusal::Replaced => "still runs with",
            Refusal::Shrinking => "shrinking it would destroy data",
            Refusal::TargetExists => "already exists",
            Refusal::Shared => "is used by VM",
            Refusal::NoDrive => "has no CD drive",
        }
    }
}

/// Runs a command that must succeed, or fail with `refusal`.
fn attempt(world: &mut World<'_>, args: &[&str], refusal: Option<Refusal>) -> Result<String> {
    match (world.ctl(args), refusal) {
        (result, None) => result,
        (Ok(output), Some(refusal)) => {
            bail!("the command should be refused ({refusal:?}), but printed {output:?}")
        }
        (Err(error), Some(refusal)) if format!("{error:#}").contains(refusal.phrase()) => {
            world.record(&format!("    refused as predicted: {refusal:?}"));
            Ok(String::new())
        }
        (Err(error), Some(refusal)) => Err(error.context(format!("expected the refusal {refusal:?}"))),
    }
}

/// Runs `csvctl vm VERB VM ARGS`. The next operation prefers this VM, so that migrations and saves meet the change.
fn command(
    world: &mut World<'_>,
    index: usize,
    verb: &str,
    args: &[&str],
    refusal: Option<Refusal>,
) -> Result<()> {
    let name = world.model.vms[index].name.clone();
    let args = [&["vm", verb, &name], args].concat();
    despite_balancer(world, index, |world| attempt(world, &args, refusal))?;
    world.model.just_edited = Some(name);
    Ok(())
}

fn shell(world: &mut World<'_>, script: &str) -> Result<String> {
    let node = world.up_node()?;
    world.record(&format!("    {node}: {script}"));
    world.lab.sh(&node, script)
}

/// Applies a change that a running guest gets immediately.
fn change_live(vm: &mut Vm, change: impl Fn(&mut Hardware)) {
    change(&mut vm.configured);
    if vm.power == Power::Running {
        change(&mut vm.running);
    }
}

fn has_pending_disk(vm: &Vm) -> bool {
    vm.power == Power::Running && vm.running.side != vm.configured.side
}

fn refusal_if_saved(vm: &Vm) -> Option<Refusal> {
    (vm.power == Power::Saved).then_some(Refusal::Saved)
}

fn refusal_of_resize(vm: &Vm) -> Option<Refusal> {
    refusal_if_saved(vm).or(has_pending_disk(vm).then_some(Refusal::Replaced))
}

/// The change is pending until the next boot, also for a saved VM.
pub(super) fn set(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let (memory_mib, cpus) = (world.pick(&[40, 48, 56, 64])?, world.pick(&[1, 2])?);
    command(world, index, "set", &["--memory", &memory_mib.to_string(), "--cpus", &cpus.to_string()], None)?;
    let configured = &mut world.model.vms[index].configured;
    (configured.memory_mib, configured.cpus) = (memory_mib, cpus);
    Ok(())
}

/// Grows the boot disk. At the largest size it changes nothing.
pub(super) fn resize_disk(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let prefers_increase = world.pick(&[false, true])?;
    let vm = &world.model.vms[index];
    let (side, refusal) = (vm.configured.side, refusal_of_resize(vm));
    let old_bytes = vm.images[side].size_bytes;
    let new_bytes = IMAGE_BYTES_MAX.min(old_bytes + GROWTH_BYTES);
    let may_increase = vm.power == Power::Running && !has_pending_disk(vm) && new_bytes > old_bytes;
    let size = if prefers_increase && may_increase {
        format!("+{}M", (new_bytes - old_bytes) >> 20)
    } else {
        format!("{}M", new_bytes >> 20)
    };
    command(world, index, "resize-disk", &[BOOT_DISK, &size], refusal)?;
    if refusal.is_none() {
        world.model.vms[index].images[side].size_bytes = new_bytes;
    }
    Ok(())
}

pub(super) fn shrink_disk(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let vm = &world.model.vms[index];
    let size = format!("{}M", (vm.images[vm.configured.side].size_bytes >> 20) - 1);
    let refusal = refusal_of_resize(vm).or(Some(Refusal::Shrinking));
    command(world, index, "resize-disk", &[BOOT_DISK, &size], refusal)
}

/// Sets or removes one limit, and keeps the other. The limits are far above what the guest needs.
pub(super) fn limit_disk(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let (limits, is_iops) = (world.model.vms[index].configured.limits, world.pick(&[false, true])?);
    let (option, old) = if is_iops { ("--iops", limits.iops) } else { ("--mibps", limits.mibps) };
    let new = world.pick(&Vec::from_iter([0, 200, 500].into_iter().filter(|value| *value != old)))?;
    command(world, index, "limit-disk", &[BOOT_DISK, option, &new.to_string()], None)?;
    change_live(&mut world.model.vms[index], |Hardware { limits, .. }| {
        *(if is_iops { &mut limits.iops } else { &mut limits.mibps }) = new;
    });
    Ok(())
}

fn vms_where(model: &Model, condition: fn(&Hardware) -> bool) -> Vec<usize> {
    let mut found = model.vms_that_are(&NOT_SAVED);
    found.retain(|index| condition(&model.vms[*index].configured));
    found
}

fn without_data_disk(model: &Model) -> Vec<usize> {
    vms_where(model, |hardware| hardware.data_disk().is_none())
}

fn with_device(model: &Model) -> Vec<usize> {
    vms_where(model, |hardware| !hardware.devices.is_empty())
}

pub(super) fn may_add_disk(model: &Model) -> bool {
    !without_data_disk(model).is_empty()
}

pub(super) fn may_remove_disk(model: &Model) -> bool {
    !with_device(model).is_empty()
}

pub(super) fn add_disk(world: &mut World<'_>) -> Result<()> {
    let index = world.pick(&without_data_disk(&world.model))?;
    let name = world.model.vms[index].name.clone();
    let (path, size) = (format!("{MOUNT}/{name}-data.img"), format!("{}M", DEVICE_BYTES >> 20));
    let mut creation = vec!["--size", &size];
    creation.extend(world.pick(&[None, Some("--sparse")])?);
    despite_balancer(world, index, |world| {
        // A failed attempt keeps the image that it has created.
        let node = world.up_node()?;
        let is_missing = world.lab.sh(&node, &format!("[ ! -e {path} ] || echo exists"))?.is_empty();
        let options: &[&str] = if is_missing { &creation } else { &[] };
        world.ctl(&[&["vm", "add-disk", &name, &path], options].concat())
    })?;
    let number = world.model.vms[index].configured.next_number();
    change_live(&mut world.model.vms[index], |hardware| {
        hardware.devices.insert(number, Device::DataDisk(path.clone()));
    });
    world.model.just_edited = Some(name);
    Ok(())
}

/// Offers a VM the boot disk of another.
pub(super) fn add_shared_disk(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let other = &world.model.vms[(index + 1) % world.model.vms.len()];
    let path = other.images[other.configured.side].path.clone();
    command(world, index, "add-disk", &[&path], Some(Refusal::Shared))
}

/// Removes the data disk or the CD drive. The image must be kept, so deleting it afterwards must succeed.
pub(super) fn remove_disk(world: &mut World<'_>) -> Result<()> {
    let index = world.pick(&with_device(&world.model))?;
    let (number, device) = world.pick(&Vec::from_iter(world.model.vms[index].configured.devices.clone()))?;
    command(world, index, "remove-disk", &[&format!("disk{number}")], None)?;
    change_live(&mut world.model.vms[index], |hardware| drop(hardware.devices.remove(&number)));
    match device {
        Device::DataDisk(path) => remove_files(world, [&path]),
        Device::CdDrive(_) => Ok(()),
    }
}

/// All VMs share two CDs. A VM without a drive gets one.
pub(super) fn insert_cd(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &NOT_SAVED)?;
    let path = format!("{MOUNT}/cd-{}.iso", world.pick(&[1, 2])?);
    shell(world, &format!("[ -e {path} ] || truncate -s {DEVICE_BYTES} {path}; sync {path} {MOUNT}"))?;
    command(world, index, "insert-cd", &[&path], None)?;
    let vm = &mut world.model.vms[index];
    let number = vm.configured.cd_drive().unwrap_or(vm.configured.next_number());
    change_live(vm, |hardware| drop(hardware.devices.insert(number, Device::CdDrive(Some(path.clone())))));
    Ok(())
}

/// Prefers a VM that has a drive.
pub(super) fn eject_cd(world: &mut World<'_>) -> Result<()> {
    let with_drive = vms_where(&world.model, |hardware| hardware.cd_drive().is_some());
    let index =
        if with_drive.is_empty() { pick_vm(world, &NOT_SAVED)?.0 } else { world.pick(&with_drive)? };
    let Some(number) = world.model.vms[index].configured.cd_drive() else {
        return command(world, index, "eject-cd", &[], Some(Refusal::NoDrive));
    };
    command(world, index, "eject-cd", &[], None)?;
    change_live(&mut world.model.vms[index], |hardware| {
        hardware.devices.insert(number, Device::CdDrive(None));
    });
    Ok(())
}

/// Another directory for the configured image, and the image's path there. The lab has only one volume.
fn destination(world: &mut World<'_>, index: usize) -> Result<(String, String)> {
    let vm = &world.model.vms[index];
    let path = vm.images[vm.configured.side].path.clone();
    let (current, file) = path.rsplit_once('/').context("an image has no directory")?;
    let mut directories = vec![MOUNT.to_owned()];
    directories.extend(["a", "b"].map(|letter| format!("{MOUNT}/{DIRECTORY_PREFIX}{letter}")));
    directories.retain(|directory| directory != current);
    let directory = world.pick(&directories)?;
    let target = format!("{directory}/{file}");
    Ok((directory, target))
}

/// A move has cleaned up when its command returns, so this does not wait.
fn check_nothing_left(world: &mut World<'_>) -> Result<()> {
    let observer = world.up_node()?;
    hardware::check_files(world, &observer, hardware::MOVE_TEMPORARY).context("after the move")
}

pub(super) fn move_disk(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let (directory, target) = destination(world, index)?;
    let vm = &world.model.vms[index];
    let side = vm.configured.side;
    let refusal = refusal_if_saved(vm).or(has_pending_disk(vm).then_some(Refusal::PendingEdit));
    command(world, index, "move-disk", &[BOOT_DISK, "--to", &directory], refusal)?;
    if refusal.is_none() {
        world.model.vms[index].images[side].path = target;
    }
    check_nothing_left(world)
}

/// A file keeps its relative path on the destination volume, so a move to its own volume changes nothing, in any state.
pub(super) fn move_disk_in_place(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    command(world, index, "move-disk", &[BOOT_DISK, "--to", VOLUME], None)?;
    check_nothing_left(world)
}

/// Another file has the target's name, and must stay as it is.
pub(super) fn move_disk_onto_file(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &ANY)?;
    let (directory, target) = destination(world, index)?;
    shell(world, &format!("mkdir -p {directory}; echo taken > {target}; sync {target} {directory} {MOUNT}"))?;
    command(world, index, "move-disk", &[BOOT_DISK, "--to", &directory], Some(Refusal::TargetExists))?;
    let text = shell(world, &format!("head -c 16 {target}; rm {target}; sync {directory}"))?;
    ensure!(text == "taken\n", "the refused move has changed {target} to {text:?}");
    check_nothing_left(world)
}

/// A paused guest refuses changes and moves, and continues after them.
pub(super) fn change_paused_vm(world: &mut World<'_>) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Running])?;
    let (directory, _) = destination(world, index)?;
    let size = format!("{}M", (IMAGE_BYTES_MAX + GROWTH_BYTES) >> 20);
    let mut commands = vec![
        vec!["vm", "move-disk", &name, BOOT_DISK, "--to", &directory],
        vec!["vm", "limit-disk", &name, BOOT_DISK, "--iops", "300"],
    ];
    // A pending edit is refused first.
    if !has_pending_disk(&world.model.vms[index]) {
        commands.push(vec!["vm", "resize-disk", &name, BOOT_DISK, &size]);
    }
    despite_balancer(world, index, |world| {
        world.ctl(&["vm", "control", &name, "pause"])?;
        let refused =
            commands.iter().try_for_each(|args| attempt(world, args, Some(Refusal::Paused)).map(drop));
        let resume = || world.ctl(&["vm", "control", &name, "resume"]).map(Some);
        let resumed = wait::until(&format!("{name} to resume"), RESUME_DEADLINE, resume);
        refused.and(resumed)
    })?;
    check_nothing_left(world)
}

/// Every member must be up, and the cluster must be able to spare each.
pub(super) fn may_update(model: &Model) -> bool {
    model.count(Node::Down) == 0 && model.tolerates() > 0
}

/// Drains and resumes every member. Its command only records the node.
pub(super) fn rolling_update(world: &mut World<'_>) -> Result<()> {
    let update = ["cluster", "rolling-update", "--timeout", "60s", "--", "echo", "updated:{node}"];
    let output = world.ctl(&update)?;
    let mut updated = Vec::from_iter(output.lines().filter_map(|line| line.strip_prefix("updated:")));
    updated.sort_unstable();
    let members = world.model.nodes_that_are(Node::Up);
    ensure!(
        updated == members,
        "the command should run once for each of {members:?}, but ran for {updated:?}"
    );
    Ok(())
}
