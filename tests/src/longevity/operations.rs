//! Everything that a step can do. To add an operation, write its function and add one entry to [`OPERATIONS`].
//!
//! An operation starts from a settled cluster and updates the model. It calls `World::affect` for each node that it is about
//! to disturb, and returns when quorum and storage are back. The checks that follow are the same for all operations.

use super::model::Power::{Running, Saved, Stopped};
use super::model::{Model, Node, Power};
use super::world::World;
use super::{administration as admin, daily, faults, snapshots};
use anyhow::{Context as _, Result};

/// A guest spins while its disk stalls, so more would starve a small host.
const VMS_MAX: usize = 3;
/// A request is still in flight at every failover, because it waits for the new coordinator.
const LOAD_PAUSE_MS: u64 = 25;
/// The full load costs most of a run's CPU time, and tests little while the volume is left alone.
const LIGHT_LOAD_PAUSE_MS: u64 = 150;

#[derive(Debug)]
pub(super) struct Operation {
    /// Its name in the history and in `CSV_TEST_OPERATIONS`.
    pub(super) name: &'static str,
    /// Its relative frequency. Slow operations are rare, so that a step takes about four seconds on average.
    pub(super) weight: usize,
    /// Between two requests of each thread of the file load.
    pub(super) load_pause_ms: u64,
    /// A second administrator works at the same time.
    pub(super) has_rival: bool,
    pub(super) is_possible: fn(&Model) -> bool,
    pub(super) run: fn(&mut World<'_>) -> Result<()>,
}

const fn entry(
    name: &'static str,
    weight: usize,
    is_possible: fn(&Model) -> bool,
    run: fn(&mut World<'_>) -> Result<()>,
) -> Operation {
    Operation { name, weight, load_pause_ms: LOAD_PAUSE_MS, has_rival: false, is_possible, run }
}

/// An operation that concerns only a VM.
const fn vm_entry(
    name: &'static str,
    weight: usize,
    is_possible: fn(&Model) -> bool,
    run: fn(&mut World<'_>) -> Result<()>,
) -> Operation {
    Operation { load_pause_ms: LIGHT_LOAD_PAUSE_MS, has_rival: true, ..entry(name, weight, is_possible, run) }
}

pub(super) const OPERATIONS: &[Operation] = &[
    vm_entry("add-vm", 6, |model| model.vms.len() < VMS_MAX, admin::add_vm),
    vm_entry(
        "remove-vm",
        3,
        |model| model.vms.len() > 1 && has(model, &[Running, Stopped]),
        admin::remove_vm,
    ),
    vm_entry("edit-disk", 8, |model| has(model, &[Running, Stopped]), admin::edit_disk),
    vm_entry("edit-memory", 6, |model| has(model, &[Running, Stopped]), admin::edit_memory),
    vm_entry("stop-vm", 4, |model| has(model, &[Running]), admin::stop_vm),
    vm_entry("save-vm", 5, |model| has(model, &[Running]), admin::save_vm),
    vm_entry("start-vm", 25, |model| has(model, &[Stopped, Saved]), admin::start_vm),
    vm_entry("migrate-live", 12, |model| has(model, &[Running]) && has_two_up(model), admin::migrate_live),
    vm_entry("migrate-quick", 5, |model| has(model, &[Running]) && has_two_up(model), admin::migrate_quick),
    vm_entry("snapshot-vm", 10, snapshots::may_copy, snapshots::take),
    vm_entry("clone-disk", 6, snapshots::may_copy, snapshots::clone),
    vm_entry("restore-vm", 5, snapshots::may_restore, snapshots::restore),
    vm_entry("restore-namesake", 5, snapshots::has_namesake, snapshots::restore_namesake),
    vm_entry("delete-copy", 8, |model| !model.copies.is_empty(), snapshots::delete),
    vm_entry("set-vm", 4, always, daily::set),
    vm_entry("resize-disk", 4, always, daily::resize_disk),
    vm_entry("shrink-disk", 1, always, daily::shrink_disk),
    vm_entry("limit-disk", 4, always, daily::limit_disk),
    vm_entry("add-disk", 4, daily::may_add_disk, daily::add_disk),
    vm_entry("add-shared-disk", 1, |model| model.vms.len() > 1, daily::add_shared_disk),
    vm_entry("remove-disk", 4, daily::may_remove_disk, daily::remove_disk),
    vm_entry("insert-cd", 3, |model| has(model, &[Running, Stopped]), daily::insert_cd),
    vm_entry("eject-cd", 2, |model| has(model, &[Running, Stopped]), daily::eject_cd),
    vm_entry("move-disk", 12, always, daily::move_disk),
    vm_entry("move-disk-in-place", 1, always, daily::move_disk_in_place),
    vm_entry("move-disk-onto-file", 1, always, daily::move_disk_onto_file),
    vm_entry("change-paused-vm", 2, |model| has(model, &[Running]), daily::change_paused_vm),
    entry("rolling-update", 1, daily::may_update, daily::rolling_update),
    entry("drain", 5, has_two_up, admin::drain),
    entry("renew", 6, always, admin::renew),
    entry("move-volume", 8, has_two_up, admin::move_volume),
    entry("grow", 2, |model| model.can_grow && model.is_whole(), admin::grow),
    entry("remove-node", 2, |model| model.is_whole() && model.nodes.len() > 2, admin::remove_node),
    entry(
        "add-node",
        15,
        |model| model.count(Node::Removed) > 0 && model.count(Node::Down) == 0,
        admin::add_node,
    ),
    entry("power-on", 25, |model| model.count(Node::Down) > 0, faults::power_on),
    entry("crash-coordinator", 3, Model::may_lose_a_node, faults::crash_coordinator),
    entry(
        "crash-witness-holder",
        1,
        |model| model.has_witness && model.may_lose_a_node(),
        faults::crash_witness_holder,
    ),
    entry("crash-some", 2, always, faults::crash_some),
    entry("crash-all", 1, always, faults::crash_all),
    entry("partition", 1, Model::may_lose_a_node, faults::partition),
    entry("short-partition", 2, Model::may_lose_a_node, faults::short_partition),
    entry("network-outage", 1, |model| model.is_whole() && !model.has_witness, faults::network_outage),
    entry("stall-array", 1, always, faults::stall_array),
    entry("fail-array", 1, always, faults::fail_array),
    entry("lose-path", 2, has_two_up, faults::lose_path),
    entry("kill-csvfs", 2, always, faults::kill_csvfs),
    entry("hold-write-and-renew", 1, always, faults::hold_write_and_renew),
    entry("hold-write-and-kill", 1, always, faults::hold_write_and_kill),
];

fn always(_: &Model) -> bool {
    true
}

fn has(model: &Model, states: &[Power]) -> bool {
    !model.vms_that_are(states).is_empty()
}

fn has_two_up(model: &Model) -> bool {
    model.count(Node::Up) >= 2
}

pub(super) fn named(name: &str) -> Result<&'static Operation> {
    OPERATIONS.iter().find(|operation| operation.name == name).with_context(|| {
        let names: Vec<&str> = OPERATIONS.iter().map(|operation| operation.name).collect();
        format!("there is no operation {name:?}; the operations are {}", names.join(", "))
    })
}

/// One of the possible operations, by weight.
pub(super) fn choose(world: &mut World<'_>) -> Result<&'static Operation> {
    let possible = OPERATIONS.iter().filter(|operation| (operation.is_possible)(&world.model));
    let lots: Vec<&Operation> =
        possible.flat_map(|operation| std::iter::repeat_n(operation, operation.weight)).collect();
    world.pick(&lots)
}
