//! Which VMs and services a node cannot run, by its own report. Placement, drains, validation and alerts all read it through [`obstacle`].

use crate::db::Resource;
use crate::db::record::Table;
use crate::failover::NodeReport;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A node's check of all resources. Earlier releases check only the VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fit {
    /// The highest revision of the resources that were checked.
    pub revision: u64,
    pub has_kvm: bool,
    /// The names of resources, by what the node lacks for them. That is the end of a sentence about the node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub lacks: BTreeMap<String, BTreeSet<String>>,
}

/// Why the node cannot run the VM in its present revision, if it has said so.
#[must_use]
pub fn obstacle<'a>(report: &'a NodeReport, vm: &Resource) -> Option<&'a str> {
    let fit = report.fit.as_ref().filter(|fit| fit.revision >= vm.revision)?;
    fit.lacks.iter().find(|(_, vms)| vms.contains(&vm.name)).map(|(why, _)| why.as_str())
}

/// Whether the node has yet to check the resource's latest edit.
#[must_use]
pub fn is_unchecked(report: &NodeReport, of: &Resource) -> bool {
    report.fit.as_ref().is_some_and(|fit| fit.revision < of.revision)
}

/// By the name of a node. One without KVM has none.
pub const CPU_MODELS: Table<Option<BTreeSet<String>>> = Table::new("cpu-models.");
/// By the name of a node.
pub const MACHINE_TYPES: Table<Option<BTreeSet<String>>> = Table::new("machine-types.");
