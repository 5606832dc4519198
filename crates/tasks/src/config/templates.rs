//! What the operations on templates share.

use crate::node::names;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Result, Running};
use csv_api_client::model::{Problem, ProblemKind, Remedy};
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::files::{Operation, VmFilesJob};
use csv_types::groups::TEMPLATE;
use csv_types::snapshot::VmLabel;
use std::path::PathBuf;

#[must_use]
pub fn is_template(label: &VmLabel) -> bool {
    label.properties.get(TEMPLATE).is_some_and(|value| value == "true")
}

/// The files that a template protects: all except a libvirt guest's definition and the backing files.
pub(crate) fn disks(label: &VmLabel) -> Vec<&String> {
    let definition = label.properties.get("definition").filter(|_| label.kind == names::DOMAIN);
    label
        .files
        .iter()
        .filter(|(configured, _)| Some(*configured) != definition)
        .map(|(_, real)| real)
        .collect()
}

pub(crate) fn protect(task: &Running, files: Vec<PathBuf>, is_on: bool) -> Result<()> {
    in_helper(task, "", Operation::Vm(Box::new(VmFilesJob::Protect { files, is_on })), SHORT_LIMIT_S)
}

/// `what` completes "cannot be".
pub fn check_not_template(vm: &Resource, what: &str) -> Result<()> {
    if !vm.is_template() {
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("{} is a template, which cannot be {what}", vm.name),
        "To create VMs from it, {}. To make it a VM, {}.",
    )
    .with_remedy(Remedy::Deploy { template: vm.name.clone() })
    .with_remedy(Remedy::Convert { vm: vm.name.clone(), to_template: false }))
}

/// Refuses to replace a template's disks with those of a VM.
pub(crate) fn check_restorable(db: &ClusterDb, name: &str, copy: &VmLabel) -> Result<()> {
    let replaced = db.resources.get(name).filter(|_| !is_template(copy));
    replaced.map_or(Ok(()), |vm| check_not_template(vm, "restored to a time when it was a VM"))
}
