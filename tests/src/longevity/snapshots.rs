//! Snapshots, clones and restores of the guests' disks.

use super::administration::{despite_balancer, pick_vm, remove_files, turn_off};
use super::guest::{Image, USED_BYTES};
use super::hardware::Hardware;
use super::model::{Model, Power, Vm};
use super::world::World;
use crate::lab::MOUNT;
use anyhow::{Context as _, Result, ensure};
use std::collections::BTreeSet;

const COPIES_MAX: usize = 4;
const COPYABLE: [Power; 2] = [Power::Running, Power::Stopped];
/// What is written over the start of a clone.
const MARKED_BYTES: usize = 64 << 10;

#[derive(Debug, Clone)]
struct Snapshot {
    name: String,
    vm: String,
    /// What the VM ran with, or would have started with.
    hardware: Hardware,
    /// The model of its boot disk before the snapshot was taken, with the path and size of that time.
    image: Image,
}

/// A file in a snapshot, or a clone.
#[derive(Debug, Clone)]
struct Copy {
    path: String,
    /// The first [`USED_BYTES`], which must never change.
    bytes: Vec<u8>,
    snapshot: Option<Snapshot>,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    kept: Vec<Copy>,
    names_used: u32,
}

impl Copies {
    pub(super) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    fn new_name(&mut self) -> String {
        self.names_used += 1;
        format!("copy{}", self.names_used)
    }
}

pub(super) fn may_copy(model: &Model) -> bool {
    model.can_share && model.copies.kept.len() < COPIES_MAX && !model.vms_that_are(&COPYABLE).is_empty()
}

/// Each snapshot of a VM that still exists and is not saved, with the index of that VM.
fn restorable(model: &Model) -> Vec<(usize, Snapshot)> {
    let snapshots = model.copies.kept.iter().filter_map(|copy| copy.snapshot.clone());
    let with_vm = |snapshot: Snapshot| {
        let is_its =
            |vm: &Vm| vm.images[snapshot.hardware.side].id == snapshot.image.id && vm.power != Power::Saved;
        Some((model.vms.iter().position(is_its)?, snapshot))
    };
    snapshots.filter_map(with_vm).collect()
}

pub(super) fn may_restore(model: &Model) -> bool {
    !restorable(model).is_empty()
}

fn read(world: &mut World<'_>, path: &str) -> Result<Vec<u8>> {
    let (node, copy) = (world.up_node()?, world.lab.dir().join("image-copy"));
    let script =
        format!("dd if={path} of={} bs={USED_BYTES} count=1 iflag=fullblock status=none", copy.display());
    world.lab.sh(&node, &script)?;
    Ok(std::fs::read(copy)?)
}

/// The snapshot must hold every record that the guest has synced before it.
pub(super) fn take(world: &mut World<'_>) -> Result<()> {
    let (index, vm) = pick_vm(world, &COPYABLE)?;
    let (short, before) = (world.model.copies.new_name(), &world.model.vms[index]);
    // A running guest keeps its hardware after an edit.
    let hardware = if before.power == Power::Running { &before.running } else { &before.configured }.clone();
    let image = before.images[hardware.side].clone();
    despite_balancer(world, index, |world| world.ctl(&["vm", "snapshot", &vm, &short]))?;
    let (name, node) = (format!("{vm}@{short}"), world.up_node()?);
    let root = format!("{MOUNT}/.snapshots/{name}");
    let files =
        world.lab.sh(&node, &format!(r"find {root} -name '.*' -prune -o -type f -printf '{MOUNT}/%P\n'"))?;
    let disks =
        BTreeSet::from_iter([&image.path].into_iter().chain(hardware.data_disk()).map(String::as_str));
    ensure!(BTreeSet::from_iter(files.lines()) == disks, "{name} holds {files:?} instead of {disks:?}");
    let path = image.path.replacen(MOUNT, &root, 1);
    let bytes = read(world, &path)?;
    image.check(&bytes).with_context(|| format!("in snapshot {name}"))?;
    world.model.copies.kept.push(Copy {
        path,
        bytes,
        snapshot: Some(Snapshot { name, vm, hardware, image }),
    });
    Ok(())
}

/// Clones a disk, which may be in use, and overwrites a part of the clone.
pub(super) fn clone(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &COPYABLE)?;
    let vm = &world.model.vms[index];
    let (image, name) = (vm.images[vm.configured.side].clone(), world.model.copies.new_name());
    let (path, node) = (format!("{MOUNT}/{name}.img"), world.up_node()?);
    world.ctl(&["clone", &image.path, &path])?;
    let mut bytes = read(world, &path)?;
    image.check(&bytes).with_context(|| format!("in its clone {path}"))?;
    let script = format!(
        "yes | dd of={path} bs={MARKED_BYTES} count=1 iflag=fullblock conv=notrunc,fsync status=none"
    );
    world.lab.sh(&node, &script)?;
    bytes[..MARKED_BYTES].copy_from_slice(&b"y\n".repeat(MARKED_BYTES / 2));
    world.model.copies.kept.push(Copy { path, bytes, snapshot: None });
    Ok(())
}

/// Stops the VM if necessary. Its next boot continues from the records in the snapshot.
///
/// A disk that the VM still has is restored where it is now, and any other at its old path. The files that this leaves unused are
/// deleted here.
pub(super) fn restore(world: &mut World<'_>) -> Result<()> {
    let (index, mut snapshot) = world.pick(&restorable(&world.model))?;
    let (vm, side) = (&world.model.vms[index], snapshot.hardware.side);
    if vm.configured.side == side {
        snapshot.image.path.clone_from(&vm.images[side].path);
    }
    if world.model.vms[index].power == Power::Running {
        turn_off(world, index, Power::Stopped)?;
    }
    world.model.vms[index].follow()?;
    world.ctl(&["vm", "restore", &snapshot.vm, &snapshot.name])?;
    let bytes = read(world, &snapshot.image.path)?;
    let is_it = |copy: &&Copy| copy.snapshot.as_ref().is_some_and(|other| other.name == snapshot.name);
    let copy = world.model.copies.kept.iter().find(is_it).context("the snapshot is gone")?;
    ensure!(copy.bytes == bytes, "{} differs from {} after the restore", snapshot.image.path, copy.path);
    let vm = &mut world.model.vms[index];
    let Snapshot { hardware, image, .. } = snapshot;
    let moved = Some(&vm.images[hardware.side].path).filter(|path| **path != image.path);
    let added = vm.configured.data_disk().filter(|_| hardware.data_disk().is_none());
    let unused = Vec::from_iter(moved.into_iter().chain(added).cloned());
    vm.images[hardware.side] = image;
    vm.configured = hardware;
    remove_files(world, &unused)
}

/// A snapshot of a removed VM whose name another has now.
fn of_namesake(model: &Model) -> Option<&Snapshot> {
    let mut snapshots = model.copies.kept.iter().filter_map(|copy| copy.snapshot.as_ref());
    snapshots.find(|of| {
        model.vms.iter().any(|vm| vm.name == of.vm && vm.images[of.hardware.side].id != of.image.id)
    })
}

pub(super) fn has_namesake(model: &Model) -> bool {
    of_namesake(model).is_some()
}

pub(super) fn restore_namesake(world: &mut World<'_>) -> Result<()> {
    let Snapshot { vm, name, .. } =
        of_namesake(&world.model).cloned().context("there is no such snapshot")?;
    ensure!(
        world.ctl(&["vm", "restore", &vm, &name]).is_err(),
        "{vm} was restored to a snapshot of an earlier VM"
    );
    Ok(())
}

pub(super) fn delete(world: &mut World<'_>) -> Result<()> {
    let index = world.rng.index(world.model.copies.kept.len());
    let (copy, node) = (world.model.copies.kept.remove(index), world.up_node()?);
    match copy.snapshot {
        Some(snapshot) => world.ctl(&["snapshot", "delete", &snapshot.name]).map(drop),
        None => world.lab.sh(&node, &format!("rm {}; sync {MOUNT}", copy.path)).map(drop),
    }
}

/// No snapshot or clone has changed.
pub(super) fn check(world: &mut World<'_>) -> Result<()> {
    for Copy { path, bytes, .. } in world.model.copies.kept.clone() {
        let found = read(world, &path)?;
        let first = found.iter().zip(&bytes).position(|(found, expected)| found != expected);
        ensure!(found == bytes, "{path} has changed; the first difference is at byte {first:?}");
    }
    Ok(())
}
