//! What must hold after every step.

use super::guest::USED_BYTES;
use super::model::{Node, Power, Vm};
use super::world::World;
use crate::lab::{MOUNT, VOLUME};
use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

/// From the return of quorum and storage until every VM runs again.
const RECOVERY: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(300);
const GUEST_POLL: Duration = Duration::from_millis(30);

/// Waits until CLI, API and the processes on the nodes all agree with the model, and every running guest has synced a new
/// record. Sends no command that changes anything.
pub(super) fn settle(world: &mut World<'_>) -> Result<()> {
    let end = Instant::now() + RECOVERY;
    let observer = world.up_node()?;
    follow_guests(world)?;
    world.model.vms.iter_mut().for_each(|vm| vm.fresh_records = 0);
    loop {
        let is_last_try = Instant::now() >= end;
        follow_guests(world)?;
        let written = guests_write(world);
        // The queries start a dozen processes, so they wait for the guests.
        if written.is_err() && !is_last_try {
            std::thread::sleep(GUEST_POLL);
            continue;
        }
        let shown = nodes(world, &observer)
            .and_then(|()| volume(world, &observer))
            .and_then(|()| vms(world, &observer));
        follow_guests(world)?;
        match shown.and(written) {
            Ok(()) => return Ok(()),
            Err(error) if is_last_try => {
                return Err(error.context(format!(
                    "the cluster did not settle within {} s, as seen from {observer}",
                    RECOVERY.as_secs()
                )));
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

fn follow_guests(world: &mut World<'_>) -> Result<()> {
    world.model.vms.iter_mut().try_for_each(Vm::follow)
}

fn guests_write(world: &World<'_>) -> Result<()> {
    for vm in world.model.vms.iter().filter(|vm| vm.power == Power::Running) {
        let serial = vm.serial.path.display();
        ensure!(
            vm.fresh_records > 0,
            "{} is shown as running on {}, but its guest syncs no records ({serial})",
            vm.name,
            vm.node
        );
    }
    Ok(())
}

/// A list as the CLI and the API show it.
struct Lists([(String, Vec<Value>); 2]);

impl Lists {
    /// Fails unless both have `count` rows.
    fn get(world: &World<'_>, observer: &str, noun: &str, count: usize) -> Result<Lists> {
        let list = |args: &[&str]| {
            let source = format!("`csvctl {}`", args.join(" "));
            let mut rows: Vec<Value> =
                serde_json::from_value(world.query(observer, args)?).context(source.clone())?;
            rows.retain(|row| super::rival::NAMES.iter().all(|name| row["name"] != *name));
            ensure!(
                rows.len() == count,
                "{source} has {} rows instead of {count}: {}",
                rows.len(),
                Value::from(rows)
            );
            Ok((source, rows))
        };
        Ok(Lists([list(&[noun, "list", "--json"])?, list(&["api", "GET", &format!("/v1/{noun}s")])?]))
    }

    /// Each pair is a field and its true value: first for the CLI, then for the API.
    fn expect(&self, name: &str, truth: [(&str, &str); 2]) -> Result<()> {
        for ((source, rows), (field, value)) in self.0.iter().zip(truth) {
            let row = rows
                .iter()
                .find(|row| row["name"] == name)
                .with_context(|| format!("{source} lacks {name}"))?;
            ensure!(row[field] == value, "{field} of {name} should be {value:?}, but {source} shows {row}");
        }
        Ok(())
    }
}

fn nodes(world: &World<'_>, observer: &str) -> Result<()> {
    let model = &world.model;
    let quorum = world.query(observer, &["quorum", "show", "--json"])?;
    let tolerates = quorum["tolerates"].as_u64().with_context(|| format!("there is no quorum: {quorum}"))?;
    ensure!(
        tolerates > 0 || !model.may_lose_a_node(),
        "the quorum should tolerate the loss of a node: {quorum}"
    );
    let lists = Lists::get(world, observer, "node", model.nodes.len() - model.count(Node::Removed))?;
    for (name, state) in &model.nodes {
        match state {
            Node::Up => lists.expect(name, [("state", "Up"), ("state", "up")])?,
            Node::Down => lists.expect(name, [("state", "Down"), ("state", "down")])?,
            Node::Removed => {}
        }
    }
    Ok(())
}

fn volume(world: &World<'_>, observer: &str) -> Result<()> {
    let lists = Lists::get(world, observer, "volume", 1)?;
    lists.expect(VOLUME, [("state", "Online"), ("state", "online")])?;
    let mut coordinators = Vec::new();
    for node in world.model.nodes_that_are(Node::Up) {
        let row = world.lab.state(&node)?;
        ensure!(
            row.mode == "direct",
            "{node} has a path to the LUN, but its mode is {} ({})",
            row.mode,
            row.reason
        );
        coordinators.extend((row.role == "coordinator").then_some(node));
    }
    ensure!(coordinators.len() == 1, "these nodes act as coordinator: {coordinators:?}");
    lists.expect(VOLUME, [("owner", &coordinators[0]), ("coordinator", &coordinators[0])])
}

fn vms(world: &mut World<'_>, observer: &str) -> Result<()> {
    let lists = Lists::get(world, observer, "vm", world.model.vms.len())?;
    let mut processes = Vec::new();
    for node in world.model.nodes.iter().filter(|(_, state)| **state != Node::Down).map(|(node, _)| node) {
        processes.extend(world.qemus(node)?.into_iter().map(|vm| (vm, node.clone())));
    }
    let running = world.model.vms_that_are(&[Power::Running]).len();
    for vm in &mut world.model.vms {
        if vm.power != Power::Running {
            lists.expect(&vm.name, [("state", "off"), ("state", "stopped")])?;
            continue;
        }
        lists.expect(&vm.name, [("state", "running"), ("state", "running")])?;
        let process = processes.iter().find(|(name, _)| *name == vm.name);
        let (_, node) =
            process.with_context(|| format!("{} is shown as running, but has no QEMU process", vm.name))?;
        lists.expect(&vm.name, [("node", node), ("node", node)])?;
        vm.node.clone_from(node);
    }
    ensure!(
        processes.len() == running,
        "{running} VMs should run, but these QEMU processes exist: {processes:?}"
    );
    Ok(())
}

/// No synced record is missing from any image or shared file, and no image holds a record of another guest.
pub(super) fn data(world: &mut World<'_>) -> Result<()> {
    let (lab, reader) = (world.lab, world.up_node()?);
    // A coordinator that was fenced may have lost names in the root directory, and reports that to the next fsync.
    for node in
        world.model.nodes_that_are(Node::Up).iter().filter(|node| world.model.affected.contains(*node))
    {
        lab.sh(node, &format!("sync {MOUNT} || sync {MOUNT}"))?;
    }
    let images = || world.model.vms.iter().flat_map(|vm| &vm.images);
    let copy = |id: u32| lab.dir().join(format!("image-{id}"));
    let mut script = String::new();
    for image in images() {
        writeln!(
            script,
            "dd if={} of={} bs={USED_BYTES} count=1 iflag=fullblock status=none",
            image.path,
            copy(image.id).display()
        )?;
    }
    lab.sh(&reader, &script)?;
    for image in images() {
        image
            .check(&std::fs::read(copy(image.id))?)
            .with_context(|| format!("an image, read on {reader}"))?;
        std::fs::remove_file(copy(image.id))?;
    }
    match world.load.take() {
        Some(load) => load.check(lab, &reader, |node, errno| world.model.may_fail(node, errno)),
        None => Ok(()),
    }
}
