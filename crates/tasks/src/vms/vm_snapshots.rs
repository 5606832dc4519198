//! Snapshots and clones of a VM: its writable disks with their backing files, its firmware variables and its definition.

use crate::config::edits::named_vm;
use crate::config::order::Unmet;
use crate::config::site_records::VmRecord;
use crate::node::names;
use crate::node::paths;
use crate::node::paths::{by_volume, locate, readable};
use crate::node::worker::{COPY_LIMIT_S, SHORT_LIMIT_S, in_helper};
use crate::snapshots::freeze::Freeze;
use crate::snapshots::prefix;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part, Wanted};
use crate::snapshots::store::{Outcome, Report, Store};
use crate::{Backend, Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::{ClusterDb, GroupPolicy, Resource, ResourcePolicy, ResourceState, Volume};
use csv_file_helper::files::{Operation, VmFiles, VmFilesJob};
use csv_types::NodeId;
use csv_types::snapshot::{DIRECTORY, VmLabel};
use csv_vm::reply::GuestStatus;
use csv_vm::verb::Verb;
use csv_vm::vm_copy;
use csv_vm::vm_copy::Renames;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

const HANDOVER_LIMIT: Duration = Duration::from_secs(30);

/// What a restore that recreates a VM gives back besides its properties.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policies {
    pub(crate) group: GroupPolicy,
    pub(crate) resource: ResourcePolicy,
    pub(crate) possible: Vec<NodeId>,
}

impl Policies {
    pub(crate) fn of(db: &ClusterDb, vm: &Resource) -> Policies {
        let mut group = db.groups.get(&vm.group).map(|group| group.policy.clone()).unwrap_or_default();
        group.start_after.extend(Unmet::of(db, db.vm_id(vm)).unwrap_or_default().0);
        Policies { group, resource: vm.policy.clone(), possible: vm.possible.clone() }
    }

    pub(crate) fn in_label(label: &VmLabel) -> Option<Policies> {
        Policies::deserialize(label.policies.as_ref()?).ok()
    }
}

/// Describes a VM as it would start, with the files that it has now as well. Also returns whether it has a guest.
pub(crate) fn describe(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Result<(VmLabel, bool)> {
    let is_placed = db.groups.get(&vm.group).is_some_and(|group| group.owner.is_some());
    let is_active = is_placed && !matches!(vm.status.state, ResourceState::Offline | ResourceState::Failed);
    let status = if is_active { settled_status(node, vm)? } else { GuestStatus::default() };
    let configured = vm_copy::without_secrets(vm.properties.clone());
    let properties = status.properties.clone().map_or_else(|| configured.clone(), vm_copy::without_secrets);
    let has_pending_edits = !csv_vm::qemu::differences(&properties, &configured).is_empty();
    // The definition of a libvirt guest may have edits for its next start.
    let live_disks = status.live_disks().into_iter().flatten().map(|(_, path)| path.into()).collect();
    let (mark, running) = (Some(db.vm_id(vm)), Resource { properties, ..vm.clone() });
    let ask = |job| in_helper::<VmFiles>(node, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S);
    let mut own = ask(VmFilesJob::Describe { vm: running, live_disks, mark, volumes: readable(db) })?;
    if has_pending_edits {
        let VmFiles { files, backing, .. } =
            ask(VmFilesJob::Reachable { vm: vm.clone(), mark, volumes: readable(db) })?;
        own.files.extend(files);
        own.backing.extend(backing);
    }
    Ok((label_of(node, db, vm, configured, own)?, is_active && status.status != "off"))
}

/// A query that has waited behind a live migration is answered by the node that the guest has left.
fn settled_status(node: &dyn Backend, vm: &Resource) -> Result<GuestStatus> {
    let owner = || Ok::<_, Problem>(node.db()?.groups.get(&vm.group).map(|group| group.generation));
    let began = Instant::now();
    loop {
        let (before, status) = (owner()?, node.verb::<GuestStatus>(&vm.name, Verb::Status)?);
        let is_between =
            status.has_left() || status.has_arrived() || (!status.is_running() && owner()? != before);
        if !is_between || began.elapsed() > HANDOVER_LIMIT {
            return Ok(status);
        }
        std::thread::sleep(crate::LOOK_EVERY);
    }
}

/// Also records the backing files, because a snapshot with this label will depend on them.
pub(crate) fn label_of(
    node: &dyn Backend,
    db: &ClusterDb,
    vm: &Resource,
    properties: std::collections::BTreeMap<String, String>,
    VmFiles { files, backing, .. }: VmFiles,
) -> Result<VmLabel> {
    super::backing::record_files(node, db, backing.values().flatten())?;
    let id = db.vm_id(vm);
    Ok(VmLabel {
        name: vm.name.clone(),
        kind: vm.kind.clone(),
        properties,
        files,
        is_quiesced: false,
        id: Some(id),
        backing: Some(backing),
        cluster: Some(db.id),
        site_failovers: crate::config::custody::site_failovers(db, id),
        policies: Some(serde_json::json!(Policies::of(db, vm))),
        part: None,
        is_trusted: false,
    })
}

/// The paths that a snapshot of the VM would have now.
pub fn paths(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Result<Vec<String>> {
    Ok(describe(node, db, vm)?.0.captured().into_iter().cloned().collect())
}

/// Also returns a note for the user, if the guest has an agent and could not be frozen.
pub fn take(
    task: &Running,
    vm: &str,
    mut wanted: Wanted,
    may_freeze: bool,
    report: Report<'_>,
) -> Outcome<(Vec<Part>, Option<String>)> {
    let (node, db) = (task.node(), task.node().fresh_db()?);
    let (described, has_guest) = describe(node, &db, named_vm(&db, vm)?)?;
    let paths = by_volume(node, &db, described.captured())?;
    let mut freeze = Freeze::new(task, vm, may_freeze && has_guest);
    crate::snapshots::note_vm_snapshot(node)?;
    wanted.label.vm = Some(described);
    let parts = loop {
        match sets::take(node, &wanted, &paths, &mut freeze, report) {
            Err(_) if freeze.was_cut_short() => {}
            taken => break taken?,
        }
    };
    Ok((parts, freeze.note()))
}

/// True if the part is of the VM with this name, or of any VM that had the name if none has it now.
#[must_use]
pub fn is_of(db: &ClusterDb, part: &Part, vm: &str) -> bool {
    part.label().vm.as_ref().is_some_and(|label| match (db.resources.get(vm), label.id) {
        (Some(existing), Some(id)) if !part.label().is_received => id == db.vm_id(existing),
        _ => label.name == vm,
    })
}

/// A complete snapshot of the VM with this name, or else of an earlier one. A received one is never used: its definition could run
/// any program.
pub fn find(node: &dyn Backend, db: &ClusterDb, vm: &str, name: &str) -> Result<(Vec<Part>, VmLabel)> {
    let mut inventory = Inventory::read(node, db, None, "", false);
    let taken_as = |part: &Part| part.label().vm.as_ref().map(|label| label.name.clone()).unwrap_or_default();
    inventory.parts.retain(|part| !part.label().is_received && (is_of(db, part, vm) || taken_as(part) == vm));
    let is_named =
        |part: &&Part| [name.to_owned(), prefix(&taken_as(part)) + name].contains(&part.label().name);
    let rank = |part: &&Part| (is_of(db, part, vm), part.label().name == name, taken_as(part) == vm);
    let best = inventory
        .parts
        .iter()
        .filter(is_named)
        .max_by_key(rank)
        .map(|part| (part.label().name.clone(), is_of(db, part, vm)));
    let (name, is_own) = best.unwrap_or_else(|| (prefix(vm) + name, true));
    inventory.parts.retain(|part| is_of(db, part, vm) == is_own);
    let parts = inventory.find(&name)?;
    sets::check_complete(&parts)?;
    parts.iter().try_for_each(|part| part.check_whole(node))?;
    let label = parts[0].label().vm.clone().unwrap_or_default();
    Ok((parts, after_renames(node, db, label)))
}

/// Fails unless the backing files are as in the snapshot `name`, since its images would otherwise show disks that never existed.
pub(crate) fn check_backing(task: &Running, db: &ClusterDb, label: &VmLabel, name: &str) -> Result<()> {
    for file in label.backing_files() {
        let (volume, path) = paths::locate_file(task, db, file)?;
        let copy = format!("{DIRECTORY}/{name}/{path}");
        let ranges = Store { node: task, volume: &volume }.unshared(&path, &copy);
        let files = [copy, path].map(|path| paths::absolute(task, &volume, &path));
        let why = match in_helper(
            task,
            "",
            Operation::Vm(Box::new(VmFilesJob::Differ { files, ranges })),
            COPY_LIMIT_S,
        ) {
            Ok(false) => continue,
            Ok(true) => "has changed since",
            Err(problem) if problem.kind == ProblemKind::NotFound => "does not exist",
            Err(problem) => return Err(problem),
        };
        let paths = label.captured().into_iter().cloned().collect();
        return Err(Problem::refusal(
            ProblemKind::Conflict,
            format!("snapshot {name} needs the backing file {file}, which {why}"),
            "If nothing else needs its present contents, {} to put the whole chain back.",
        )
        .with_remedy(Remedy::Restore { snapshot: name.to_string(), vm: None, paths }));
    }
    Ok(())
}

/// Where the snapshot `name` has each file of `label`, by the configured path.
pub(crate) fn copies(node: &dyn Backend, db: &ClusterDb, label: &VmLabel, name: &str) -> Renames {
    let copy = |(configured, real): (&String, &String)| {
        let (volume, path) = locate(node, db, real).ok()?;
        Some((
            configured.clone(),
            paths::absolute(node, &volume, &format!("{DIRECTORY}/{name}/{path}")).display().to_string(),
        ))
    };
    label.files.iter().filter_map(copy).collect()
}

/// Updates the paths in a label. Those of a libvirt guest must still match its definition, which is a file in the snapshot.
pub(crate) fn after_renames(node: &dyn Backend, db: &ClusterDb, mut label: VmLabel) -> VmLabel {
    let (mount_dir, is_built_in) = (node.config().mount_dir.to_string_lossy(), label.kind == names::MACHINE);
    let update = |(named, real): (String, String)| {
        let named = if is_built_in { db.respell(&mount_dir, &named, Volume::directory) } else { named };
        (named, db.respell(&mount_dir, &real, Volume::mount_name))
    };
    label.files = label.files.into_iter().map(update).collect();
    label
        .backing
        .iter_mut()
        .flat_map(|chains| chains.values_mut().flatten())
        .for_each(|file| *file = db.respell(&mount_dir, file, Volume::mount_name));
    if is_built_in {
        db.respell_properties(&mount_dir, &label.kind, &mut label.properties);
    }
    label
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vm_name_gives_a_valid_prefix() {
        for (vm, expected) in [("web-1.a", "web-1.a@"), ("-x", "_x@"), ("a:b@c", "a_b_c@"), ("Bär", "Bär@")]
        {
            assert_eq!(prefix(vm), expected);
            assert_eq!(csv_types::snapshot::check_name(&format!("{expected}s")), Ok(()));
        }
    }
}
