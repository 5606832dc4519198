//! Snapshots and clones of a VM: its writable disks, its firmware variables and its definition.

use super::sets::{self, Inventory, Part, Quiesce};
use super::store::{Outcome, Report, Store};
use super::{by_volume, in_helper, locate, readable};
use crate::guest::STATUS;
use crate::{Backend, Result, names};
use csv_admin::model::Problem;
use csv_cluster::db::{ClusterDb, Resource, ResourceState, Volume};
use csv_host::files::Operation;
use csv_resource::types::{freeze, vm_copy};
use csv_types::snapshot::{DIRECTORY, Label, RefusalKind, VmLabel};
use std::collections::BTreeMap;

const HELPER_LIMIT_S: u32 = 60;

/// What the names of a VM's snapshots start with.
pub(crate) fn prefix(vm: &str) -> String {
    let is_kept = |at: usize, c: char| c.is_alphanumeric() || at > 0 && "-.+".contains(c);
    vm.chars().enumerate().map(|(at, c)| if is_kept(at, c) { c } else { '_' }).chain(['@']).collect()
}

/// Describes a VM as it runs now, or would start.
fn describe(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Result<(VmLabel, bool)> {
    let is_placed = db.groups.get(&vm.group).is_some_and(|group| group.owner.is_some());
    let is_active = is_placed && !matches!(vm.status.state, ResourceState::Offline | ResourceState::Failed);
    let status = if is_active { node.control(&vm.name, STATUS)? } else { serde_json::Value::Null };
    let running = serde_json::from_value(status["properties"].clone()).ok();
    let properties = vm_copy::without_secrets(running.unwrap_or_else(|| vm.properties.clone()));
    // The definition of a libvirt guest may have edits for its next start.
    let live_disks = status["hardware"]["disks"].as_object().filter(|_| vm.kind == names::DOMAIN);
    let live_disks =
        live_disks.into_iter().flatten().filter_map(|(_, path)| Some(path.as_str()?.into())).collect();
    let operation = Operation::VmFiles {
        kind: vm.kind.clone(),
        properties: properties.clone(),
        live_disks,
        volumes: readable(db),
    };
    let files = in_helper(node, "", operation, HELPER_LIMIT_S)?;
    let label =
        VmLabel { name: vm.name.clone(), kind: vm.kind.clone(), properties, files, is_quiesced: false };
    Ok((label, status["status"] == "running"))
}

/// The paths that a snapshot of the VM would have now.
pub(crate) fn paths(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Result<Vec<String>> {
    Ok(describe(node, db, vm)?.0.files.into_values().collect())
}

/// Freezes the guest's file systems, if it has an agent.
struct Freeze<'a> {
    node: &'a dyn Backend,
    vm: &'a str,
    is_wanted: bool,
    is_frozen: bool,
    note: Option<String>,
}

impl Quiesce for Freeze<'_> {
    fn begin(&mut self, label: &mut Label) {
        let reply = self.is_wanted.then(|| self.node.control(self.vm, freeze::FREEZE.0));
        self.is_frozen = matches!(&reply, Some(Ok(reply)) if reply["frozen"] == true);
        self.note = reply.and_then(Result::err).map(|problem| {
            format!(
                "the snapshot is as after a power cut, because the guest could not be frozen: {}",
                problem.detail
            )
        });
        label.vm.iter_mut().for_each(|vm| vm.is_quiesced = self.is_frozen);
    }

    fn end(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.is_frozen)
            || self.node.control(self.vm, freeze::THAW.0)?["was_frozen"] == true
        {
            return Ok(());
        }
        let detail = format!("{} was thawed before the snapshot was taken", self.vm);
        Err(Problem::new(409, detail, "The snapshot was discarded. Try again, or use --no-freeze."))
    }
}

/// Takes a snapshot with the name and schedule in `label`. Also returns a note for the user.
pub(crate) fn take(
    node: &dyn Backend,
    vm: &str,
    label: Label,
    may_freeze: bool,
    report: Report<'_>,
) -> Outcome<(Vec<Part>, Option<String>)> {
    let db = node.fresh_db()?;
    let (described, is_running) = describe(node, &db, names::machine(&db, vm).map_err(Problem::not_found)?)?;
    let paths = by_volume(node, &db, described.files.values())?;
    let mut freeze = Freeze { node, vm, is_wanted: may_freeze && is_running, is_frozen: false, note: None };
    let parts = sets::take(node, &Label { vm: Some(described), ..label }, &paths, &mut freeze, report)?;
    Ok((parts, freeze.note))
}

/// A complete snapshot of the VM, which need not exist any more. A received one is never used: its definition could run any
/// program.
pub(crate) fn find(node: &dyn Backend, db: &ClusterDb, vm: &str, name: &str) -> Result<(Vec<Part>, VmLabel)> {
    let mut inventory = Inventory::read(node, db, None, "", false);
    inventory
        .parts
        .retain(|part| !part.label().is_received && part.label().vm.as_ref().is_some_and(|of| of.name == vm));
    let long = format!("{}{name}", prefix(vm));
    let name = if inventory.parts.iter().any(|part| part.label().name == name) { name } else { &long };
    let parts = inventory.find(name)?;
    sets::check_complete(&parts)?;
    let label = parts[0].label().vm.clone().unwrap_or_default();
    Ok((parts, after_renames(node, db, label)))
}

/// Updates the paths in a label. Those of a libvirt guest must still match its definition, which is a file in the snapshot.
fn after_renames(node: &dyn Backend, db: &ClusterDb, mut label: VmLabel) -> VmLabel {
    let (mount_dir, is_built_in) = (node.config().mount_dir.to_string_lossy(), label.kind == names::MACHINE);
    let update = |(named, real): (String, String)| {
        let named = if is_built_in { db.respell(&mount_dir, &named, Volume::directory) } else { named };
        (named, db.respell(&mount_dir, &real, Volume::mount_name))
    };
    label.files = label.files.into_iter().map(update).collect();
    if is_built_in {
        db.respell_properties(&mount_dir, &label.kind, &mut label.properties);
    }
    label
}

/// Refuses a restore that would replace a file of another VM, or one that the VM would not use afterwards.
pub(crate) fn check_restore(node: &dyn Backend, db: &ClusterDb, label: &VmLabel) -> Result<()> {
    let others = db
        .resources
        .values()
        .filter(|other| other.is_machine() && other.name != label.name)
        .cloned()
        .collect();
    let operation = Operation::CheckVmRestore { files: label.files.clone(), others, volumes: readable(db) };
    in_helper(node, "", operation, HELPER_LIMIT_S)
}

/// Creates the files of a new VM.
pub(crate) struct Cloning<'a> {
    node: &'a dyn Backend,
    name: &'a str,
    report: Report<'a>,
    created: Vec<String>,
    pub(crate) notes: Vec<String>,
}

impl<'a> Cloning<'a> {
    pub(crate) fn new(node: &'a dyn Backend, name: &'a str, report: Report<'a>) -> Cloning<'a> {
        Cloning { node, name, report, created: Vec::new(), notes: Vec::new() }
    }

    /// Creates the files, and returns the type and the properties of the new VM.
    pub(crate) fn run(
        &mut self,
        vm: &str,
        snapshot: Option<&str>,
    ) -> Result<(String, BTreeMap<String, String>)> {
        let (node, db) = (self.node, self.node.fresh_db()?);
        if let Some(name) = snapshot {
            let (parts, label) = find(node, &db, vm, name)?;
            return self.copy(&db, &label, Some(&parts[0].label().name));
        }
        let name = format!("{}clone-{}", prefix(vm), &uuid::Uuid::new_v4().simple().to_string()[..8]);
        let label = Label { name: name.clone(), ..Label::default() };
        match super::check_level(&db).map(|()| take(node, vm, label, true, self.report)) {
            Ok(Ok((parts, note))) => {
                self.notes.extend(note);
                let copied = self.copy(&db, &parts[0].label().vm.clone().unwrap_or_default(), Some(&name));
                if let Err(problem) = sets::delete(node, &parts) {
                    self.notes.push(format!("delete the temporary snapshot {name}: {}", problem.detail));
                }
                copied
            }
            Ok(Err(failure)) if !failure.is(RefusalKind::Unsupported) => Err(failure.into()),
            Ok(Err(_)) | Err(_) => self.copy_stopped(vm),
        }
    }

    /// Without a snapshot, only a VM that stays stopped gives a consistent copy.
    fn copy_stopped(&mut self, name: &str) -> Result<(String, BTreeMap<String, String>)> {
        let stopped = || {
            let db = self.node.fresh_db()?;
            let vm = names::machine(&db, name).map_err(Problem::not_found)?.clone();
            if db.groups.get(&vm.group).is_some_and(|group| group.owner.is_some())
                && vm.status.state != ResourceState::Offline
            {
                let detail = format!("{name} is running, and its volume has no snapshots to clone it from");
                return Err(Problem::new(409, detail, "Stop the VM, or move its disks to a new volume."));
            }
            Ok((db, vm))
        };
        let (db, vm) = stopped()?;
        let node = self.node;
        let copied = self.copy(&db, &describe(node, &db, &vm)?.0, None)?;
        if node.fresh_db()?.resources.get(name).map(|now| &now.status) != Some(&vm.status) {
            return Err(Problem::conflict(format!("{name} was started while it was being copied")));
        }
        self.notes.push("the disks were copied, because their volume cannot share blocks".to_owned());
        Ok(copied)
    }

    fn copy(
        &mut self,
        db: &ClusterDb,
        label: &VmLabel,
        snapshot: Option<&str>,
    ) -> Result<(String, BTreeMap<String, String>)> {
        let current =
            |path| db.respell(&self.node.config().mount_dir.to_string_lossy(), path, Volume::directory);
        let renames: BTreeMap<String, String> = label
            .files
            .iter()
            .map(|(named, real)| (named.clone(), vm_copy::clone_path(&current(real), &label.name, self.name)))
            .collect();
        for (named, real) in &label.files {
            let ((volume, source), (_, target)) =
                (locate(self.node, db, real)?, locate(self.node, db, &renames[named])?);
            let source = snapshot.map_or(source.clone(), |name| format!("{DIRECTORY}/{name}/{source}"));
            if label.kind == names::DOMAIN && label.properties.get("definition") == Some(named) {
                let (name, renames) = (self.name.to_owned(), renames.clone());
                let operation = Operation::CloneDefinition { source, path: target, name, renames };
                in_helper::<()>(self.node, &volume, operation, HELPER_LIMIT_S)?;
            } else {
                Store { node: self.node, volume: &volume }.clone_to(
                    &source,
                    (&volume, &target),
                    self.report,
                )?;
            }
            self.created.push(renames[named].clone());
        }
        Ok((label.kind.clone(), vm_copy::clone_properties(&label.kind, &label.properties, &renames)))
    }

    /// Adds to a problem which files were left.
    pub(crate) fn explain(&self, problem: Problem) -> Problem {
        if self.created.is_empty() {
            return problem;
        }
        Problem {
            next: format!("Delete what was already created, then try again: {}", self.created.join(", ")),
            ..problem
        }
    }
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
