//! The operations of an administrator. None of them may restart a guest or fail a file operation.

use super::checks;
use super::guest::{Image, Serial};
use super::hardware::{Hardware, Limits};
use super::model::{Boot, Node, Power, Vm};
use super::world::World;
use crate::lab::{MOUNT, VOLUME};
use crate::{membership, wait};
use anyhow::{Result, ensure};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
const GROWTH_BYTES: u64 = 128 << 20;
const MEMORY_MIB: u64 = 32;

/// Prefers a VM that was just edited, because a pending change is what migrations and saves get wrong.
pub(super) fn pick_vm(world: &mut World<'_>, states: &[Power]) -> Result<(usize, String)> {
    let (candidates, edited) = (world.model.vms_that_are(states), world.model.just_edited.take());
    let preferred = candidates.iter().find(|index| Some(&world.model.vms[**index].name) == edited.as_ref());
    let index = preferred.copied().map_or_else(|| world.pick(&candidates), Ok)?;
    Ok((index, world.model.vms[index].name.clone()))
}

/// Runs a command on a running VM. If it fails because the balancer moved the VM at the same time, it is repeated once.
pub(super) fn despite_balancer(
    world: &mut World<'_>,
    index: usize,
    command: impl Fn(&mut World<'_>) -> Result<String>,
) -> Result<()> {
    let Err(error) = command(world) else { return Ok(()) };
    let observer = world.up_node()?;
    let rows = world.query(&observer, &["vm", "list", "--json"])?;
    let vm = &world.model.vms[index];
    let row = rows.as_array().into_iter().flatten().find(|row| row["name"] == vm.name);
    if !row
        .is_some_and(|row| row["state"] == "moving" || (row["state"] == "running" && row["node"] != vm.node))
    {
        return Err(error);
    }
    world.record(&format!("    the VM was moving; repeating after: {error:#}"));
    checks::settle(world)?;
    command(world).map(drop)
}

pub(super) fn add_vm(world: &mut World<'_>) -> Result<()> {
    let node = world.up_node()?;
    add_vm_on(world, &node)
}

pub(super) fn add_vm_on(world: &mut World<'_>, node: &str) -> Result<()> {
    world.model.vms_added += 1;
    let number = world.model.vms_added;
    let is_free = |name: &String| world.model.vms.iter().all(|vm| vm.name != *name);
    let name = (1..).map(|number| format!("v{number}")).find(is_free).unwrap_or_default();
    let images = [1, 2].map(|side| Image::new(10 * number + side, format!("{MOUNT}/{name}-{side}.img")));
    let sector = world.lab.dir().join("boot-sector");
    for Image { id, path, size_bytes, .. } in &images {
        std::fs::write(&sector, world.guest.with_id(*id))?;
        let script =
            format!("cp {} {path}; truncate -s {size_bytes} {path}; sync {path} {MOUNT}", sector.display());
        world.lab.sh(node, &script)?;
    }
    let serial = Serial::new(world.lab.dir().join(format!("{name}-{number}.serial")));
    let port = format!("serial=file:{}", serial.path.display());
    let memory = MEMORY_MIB.to_string();
    let hardware =
        ["--disk", &images[0].path, "--memory", &memory, "--set", "accelerator=tcg", "--set", &port];
    world.ctl(&[&["vm", "add", &name, "--node", node, "--start"], &hardware[..]].concat())?;
    let (power, boot, node) = (Power::Running, Boot::Started, node.to_owned());
    let (configured, running) = (Hardware::new(MEMORY_MIB), Hardware::new(MEMORY_MIB));
    world.model.vms.push(Vm {
        name,
        power,
        boot,
        images,
        configured,
        running,
        serial,
        fresh_records: 0,
        node,
    });
    Ok(())
}

pub(super) fn remove_vm(world: &mut World<'_>) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Running, Power::Stopped])?;
    if world.model.vms[index].power == Power::Running {
        turn_off(world, index, Power::Stopped)?;
    }
    let Vm { images, configured, .. } = world.model.vms.remove(index);
    if world.rng.index(2) == 0 {
        world.ctl(&["vm", "remove", &name, "--disks"])?;
        return remove_files(world, [&images[1 - configured.side].path]);
    }
    world.ctl(&["vm", "remove", &name])?;
    remove_files(world, images.iter().map(|image| &image.path).chain(configured.data_disk()))
}

/// Durably deletes files, which must exist.
pub(super) fn remove_files<'a>(
    world: &mut World<'_>,
    paths: impl IntoIterator<Item = &'a String>,
) -> Result<()> {
    let node = world.up_node()?;
    let script =
        String::from_iter(paths.into_iter().map(|path| format!("rm {path}; sync $(dirname {path})\n")));
    world.lab.sh(&node, &script).map(drop)
}

fn edit(world: &mut World<'_>, name: String, property: &str) -> Result<()> {
    world.ctl(&["resource", "set", &name, "--set", property])?;
    world.model.just_edited = Some(name);
    Ok(())
}

/// The change is pending until the next boot: a running guest keeps its image through migrations and saves.
pub(super) fn edit_disk(world: &mut World<'_>) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Running, Power::Stopped])?;
    let vm = &mut world.model.vms[index];
    vm.configured.side = 1 - vm.configured.side;
    // The limits are options in the same property.
    vm.configured.limits = Limits::default();
    let property = format!("disk={}", vm.images[vm.configured.side].path);
    edit(world, name, &property)
}

pub(super) fn edit_memory(world: &mut World<'_>) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Running, Power::Stopped])?;
    let memory_mib = world.pick(&[40, 48, 56, 64])?;
    world.model.vms[index].configured.memory_mib = memory_mib;
    edit(world, name, &format!("memory_mib={memory_mib}"))
}

/// The guest ignores the power button, so it is stopped with `--kill`.
pub(super) fn turn_off(world: &mut World<'_>, index: usize, to: Power) -> Result<()> {
    let name = world.model.vms[index].name.clone();
    let how = if to == Power::Saved { "--save" } else { "--kill" };
    despite_balancer(world, index, |world| world.ctl(&["vm", "stop", &name, how]))?;
    world.model.vms[index].power = to;
    Ok(())
}

pub(super) fn stop_vm(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &[Power::Running])?;
    turn_off(world, index, Power::Stopped)
}

pub(super) fn save_vm(world: &mut World<'_>) -> Result<()> {
    let (index, _) = pick_vm(world, &[Power::Running])?;
    turn_off(world, index, Power::Saved)
}

/// A stopped VM boots; a saved one resumes.
pub(super) fn start_vm(world: &mut World<'_>) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Stopped, Power::Saved])?;
    let vm = &mut world.model.vms[index];
    if vm.power == Power::Stopped {
        vm.boot = Boot::Started;
    }
    vm.power = Power::Running;
    world.ctl(&["vm", "start", &name]).map(drop)
}

pub(super) fn migrate_live(world: &mut World<'_>) -> Result<()> {
    migrate(world, "--live")
}

pub(super) fn migrate_quick(world: &mut World<'_>) -> Result<()> {
    migrate(world, "--quick")
}

fn migrate(world: &mut World<'_>, how: &str) -> Result<()> {
    let (index, name) = pick_vm(world, &[Power::Running])?;
    despite_balancer(world, index, |world| {
        let from = world.model.vms[index].node.clone();
        let to = world.up_node_except(&from)?;
        world.ctl(&["vm", "move", &name, "--to", &to, how])
    })
}

/// Drains a node that runs a VM, if there is one.
pub(super) fn drain(world: &mut World<'_>) -> Result<()> {
    let node = match pick_vm(world, &[Power::Running]) {
        Ok((index, _)) => world.model.vms[index].node.clone(),
        Err(_) => world.up_node()?,
    };
    empty(world, &node)?;
    world.ctl(&["node", "resume", &node]).map(drop)
}

fn empty(world: &mut World<'_>, node: &str) -> Result<()> {
    world.ctl(&["node", "drain", node])?;
    wait::until(&format!("the drained node {node} to be empty"), DEADLINE, || {
        let left = world.qemus(node)?;
        ensure!(left.is_empty(), "it still runs {left:?}");
        ensure!(world.lab.owner(node)? != node, "it still coordinates {VOLUME}");
        Ok(Some(()))
    })
}

pub(super) fn renew(world: &mut World<'_>) -> Result<()> {
    let node = world.up_node()?;
    renew_on(world, &node)
}

pub(super) fn renew_on(world: &mut World<'_>, node: &str) -> Result<()> {
    world.record(&format!("    {node}: csvctl volume renew"));
    membership::replace_csvfs(world.lab, node, "csvctl volume renew")
}

pub(super) fn move_volume(world: &mut World<'_>) -> Result<()> {
    let observer = world.up_node()?;
    let to = world.up_node_except(&world.lab.owner(&observer)?)?;
    world.record(&format!("    {to}: csvctl volume move {VOLUME} {to}"));
    world.lab.move_volume(&to)
}

pub(super) fn grow(world: &mut World<'_>) -> Result<()> {
    let (lab, node) = (world.lab, world.up_node()?);
    let size = || -> Result<u64> {
        Ok(lab.sh(&node, &format!("df -B1 --output=size {MOUNT} | tail -1"))?.trim().parse()?)
    };
    let before = size()?;
    let image = std::fs::File::options().write(true).open(lab.lun_image())?;
    image.set_len(image.metadata()?.len() + GROWTH_BYTES)?;
    world.ctl(&["volume", "grow", VOLUME])?;
    wait::until(&format!("{node} to see more than {before} bytes"), DEADLINE, || {
        Ok((size()? > before).then_some(()))
    })
}

pub(super) fn remove_node(world: &mut World<'_>) -> Result<()> {
    let node = world.up_node()?;
    empty(world, &node)?;
    if let Some(load) = &mut world.load {
        load.stop_on(&node)?;
    }
    world.ctl_on(&node, &["cluster", "leave"])?;
    world.model.nodes.insert(node, Node::Removed);
    Ok(())
}

pub(super) fn add_node(world: &mut World<'_>) -> Result<()> {
    let node = world.pick(&world.model.nodes_that_are(Node::Removed))?;
    let token = world.ctl(&["cluster", "token"])?;
    world.record(&format!("    {node}: csvctl cluster join TOKEN"));
    world.lab.ctl(&node, &["cluster", "join", token.trim()])?;
    world.model.nodes.insert(node, Node::Up);
    Ok(())
}
