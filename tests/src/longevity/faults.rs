//! The faults. A crashed node stays down for later steps while the others have quorum; every other fault ends within its step.

use super::administration::renew_on;
use super::model::Node;
use super::worker::{HELD_BYTES, MARK, NEWER};
use super::world::World;
use crate::lab::{MOUNT, VOLUME};
use crate::{membership, tools, wait};
use anyhow::{Context as _, Result, ensure};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(90);
/// Lets the load get going, so that the fault meets unsynced data.
const WARM_UP: Duration = Duration::from_millis(400);
/// A decision that the cluster made just before a fault ended shows within this time, and still belongs to the step.
const AFTERMATH: Duration = Duration::from_secs(2);

fn pause(world: &mut World<'_>, from_ms: u64, to_ms: u64) {
    std::thread::sleep(Duration::from_millis(from_ms + world.rng.below(to_ms - from_ms)));
}

fn witness_holder(world: &mut World<'_>) -> Result<String> {
    let observer = world.up_node()?;
    let quorum = world.query(&observer, &["quorum", "show", "--json"])?;
    quorum["witness_at"]
        .as_str()
        .map(str::to_owned)
        .with_context(|| format!("no node holds the witness: {quorum}"))
}

/// If the others cannot be sure of quorum, that affects all nodes, and just enough of them are powered on again.
fn crash(world: &mut World<'_>, victims: &[String]) -> Result<()> {
    pause(world, 400, 1500);
    let keeps_quorum = world.model.count(Node::Down) + victims.len() <= world.model.tolerates();
    let affected = if keeps_quorum { victims.to_vec() } else { world.model.nodes_that_are(Node::Up) };
    affected.iter().try_for_each(|node| world.affect(node))?;
    for node in victims {
        world.inject("crash", &[node])?;
        world.model.nodes.insert(node.clone(), Node::Down);
    }
    if !keeps_quorum {
        pause(world, 0, 3000);
    }
    while world.model.count(Node::Down) > world.model.tolerates() {
        power_on(world)?;
    }
    Ok(())
}

pub(super) fn power_on(world: &mut World<'_>) -> Result<()> {
    let node = world.pick(&world.model.nodes_that_are(Node::Down))?;
    world.inject("restart", &[&node, "--wait-s", "0"])?;
    world.model.nodes.insert(node, Node::Up);
    Ok(())
}

pub(super) fn crash_coordinator(world: &mut World<'_>) -> Result<()> {
    let (lab, observer) = (world.lab, world.up_node()?);
    // The volume may be moving to a node that has just joined.
    let coordinator = wait::until("a coordinator", DEADLINE, || {
        Ok(Some(lab.owner(&observer)?).filter(|node| !node.is_empty()))
    })?;
    crash(world, &[coordinator])
}

pub(super) fn crash_witness_holder(world: &mut World<'_>) -> Result<()> {
    let holder = witness_holder(world)?;
    crash(world, &[holder])
}

/// Any subset of the running members, in any order.
pub(super) fn crash_some(world: &mut World<'_>) -> Result<()> {
    let mut nodes = world.model.nodes_that_are(Node::Up);
    let count = 1 + world.rng.index(nodes.len());
    let victims: Vec<String> = (0..count).map(|_| nodes.swap_remove(world.rng.index(nodes.len()))).collect();
    crash(world, &victims)
}

pub(super) fn crash_all(world: &mut World<'_>) -> Result<()> {
    crash(world, &world.model.nodes_that_are(Node::Up))
}

/// A node that loses quorum when it is isolated. Of two nodes, the one that holds the witness keeps it.
fn minority_node(world: &mut World<'_>) -> Result<String> {
    let keeps_quorum = if world.model.has_witness { witness_holder(world)? } else { String::new() };
    world.up_node_except(&keeps_quorum)
}

/// Isolates one node for about the restart delay, so that its guests may resume or be replaced.
pub(super) fn partition(world: &mut World<'_>) -> Result<()> {
    let node = minority_node(world)?;
    std::thread::sleep(WARM_UP);
    world.affect(&node)?;
    world.inject("partition", &[&node])?;
    pause(world, 15_000, 26_000);
    world.inject("heal", &[])?;
    std::thread::sleep(AFTERMATH);
    Ok(())
}

/// Runs an outage that must restart no guest. Other processes may get errors, as on any node that is fenced.
fn ride_through(
    world: &mut World<'_>,
    faults: &[(&str, &str)],
    heal: (&str, &[&str]),
    max_ms: u64,
) -> Result<()> {
    std::thread::sleep(WARM_UP);
    world.model.affected.extend(world.model.nodes_that_are(Node::Up));
    faults.iter().try_for_each(|(verb, argument)| world.inject(verb, &[argument]))?;
    pause(world, 500, max_ms);
    world.inject(heal.0, heal.1)?;
    std::thread::sleep(AFTERMATH);
    Ok(())
}

/// No node reaches another, for up to twice the self-fencing time.
pub(super) fn network_outage(world: &mut World<'_>) -> Result<()> {
    let nodes = world.model.nodes_that_are(Node::Up);
    let faults: Vec<_> = nodes.iter().map(|node| ("partition", node.as_str())).collect();
    ride_through(world, &faults, ("heal", &[]), 15_000)
}

/// One node is isolated for less than the restart delay.
pub(super) fn short_partition(world: &mut World<'_>) -> Result<()> {
    let node = minority_node(world)?;
    ride_through(world, &[("partition", &node)], ("heal", &[]), 15_000)
}

pub(super) fn stall_array(world: &mut World<'_>) -> Result<()> {
    ride_through(world, &[("array", "stall")], ("array", &["heal"]), 20_000)
}

pub(super) fn fail_array(world: &mut World<'_>) -> Result<()> {
    ride_through(world, &[("array", "fail")], ("array", &["heal"]), 10_000)
}

pub(super) fn lose_path(world: &mut World<'_>) -> Result<()> {
    let node = world.up_node()?;
    std::thread::sleep(WARM_UP);
    world.affect(&node)?;
    world.inject("fail-path", &[&node])?;
    pause(world, 500, 5000);
    // A coordinator that lost its path is fenced, and its csvfs may be restarting.
    wait::until("the path to be restored", DEADLINE, || world.inject("heal-path", &[&node]).map(Some))?;
    std::thread::sleep(AFTERMATH);
    Ok(())
}

pub(super) fn kill_csvfs(world: &mut World<'_>) -> Result<()> {
    let node = world.up_node()?;
    std::thread::sleep(WARM_UP);
    kill_csvfs_on(world, &node)
}

fn kill_csvfs_on(world: &mut World<'_>, node: &str) -> Result<()> {
    world.affect(node)?;
    world.record(&format!("    {node}: kill -KILL csvfs"));
    membership::replace_csvfs(world.lab, node, &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))
}

pub(super) fn hold_write_and_renew(world: &mut World<'_>) -> Result<()> {
    hold_write(world, renew_on)
}

pub(super) fn hold_write_and_kill(world: &mut World<'_>) -> Result<()> {
    hold_write(world, kill_csvfs_on)
}

/// Whether a program failed because its open files ended with csvfs, as they do before Linux 6.9.
fn has_lost_its_mount(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    [libc::ENOTCONN, libc::ECONNABORTED].iter().any(|errno| text.contains(&format!("(os error {errno})")))
}

/// The LUN holds a write while `replace` replaces the csvfs that submitted it. The writer then overwrites the same bytes and
/// syncs them, and the held write must not land on top.
fn hold_write(world: &mut World<'_>, replace: fn(&mut World<'_>, &str) -> Result<()>) -> Result<()> {
    let lab = world.lab;
    let (node, reader) = (world.up_node()?, world.up_node()?);
    let (file, agent) = (format!("{MOUNT}/held.img"), tools::agent()?.display().to_string());
    let wait_for = |state: &str, what| {
        wait::until(what, DEADLINE, || Ok((lab.lab("array", &["held-write"])?.trim() == state).then_some(())))
    };
    world.record(&format!("    the LUN holds a write of {node} to {file}"));
    lab.lab("array", &["hold-write"])?;
    let (writer, replaced) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| lab.exec(&node, &[&agent, "longevity", "overwrite", &file], DEADLINE));
        let replaced = wait_for("Holding", "the write to reach the LUN").and_then(|()| replace(world, &node));
        (writer.join(), replaced)
    });
    let written = writer.ok().context("the writer's thread panicked")??.ok(&format!("the writer on {node}"));
    replaced.with_context(|| format!("while the write was held; the writer's result: {written:?}"))?;
    wait_for("Idle", "the held write to land")?;
    let text = lab.sh(&reader, &format!("head -c {HELD_BYTES} {file}; rm {file}; sync {MOUNT}"))?;
    match written {
        Ok(_) => {
            let count =
                |pattern: &[u8; 16]| 16 * text.as_bytes().chunks(16).filter(|chunk| chunk == pattern).count();
            ensure!(
                count(NEWER) == HELD_BYTES,
                "{node} wrote and synced {HELD_BYTES} bytes of {file}; {reader} reads {} of them, and {} bytes of the older, held write",
                count(NEWER),
                count(MARK)
            );
        }
        Err(error)
            if world.model.affected.contains(&node)
                && has_lost_its_mount(&error)
                && !tools::kernel_is_at_least(6, 9)? =>
        {
            world.record(&format!("    {error:#}"));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
