//! Alerts about nodes that are up, but hang, fail repeatedly, or could not be replaced.

use super::{Facts, alert};
use csv_api_client::model::{Alert, AlertKind};
use csv_api_client::text::rfc3339;
use csv_cluster::db::{Node, Resource, ResourceState, Volume};
use csv_cluster::groups::capacity::stranded_vms;
use csv_cluster::groups::fit;

const NAMES_MAX: usize = 20;

fn listed(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX).filter(|(_, rest)| !rest.is_empty()) {
        Some((first, rest)) => format!("{} and {} more", first.join(", "), rest.len()),
        None => names.join(", "),
    }
}

pub(super) fn alerts(facts: &Facts) -> Vec<Alert> {
    let up = facts.db.nodes.values().filter(|node| node.is_up());
    up.flat_map(|node| [quarantine(node), capacity(facts, node), emulation(facts, node)]).flatten().collect()
}

fn quarantine(node: &Node) -> Option<Alert> {
    let (name, until) = (&node.name, rfc3339(node.quarantined_until_unix_ms?));
    let text = format!("{name} has failed repeatedly, and gets no volumes or groups until {until}");
    let next = format!("Fix its network or power, then run `csvctl node clear-quarantine {name}`.");
    Some(alert(AlertKind::NodeQuarantined, name, text, &next))
}

fn capacity(facts: &Facts, node: &Node) -> Option<Alert> {
    let vms = stranded_vms(&facts.db, &facts.view, node.id);
    let mut others = facts.view.reports.iter().filter(|(other, _)| **other != node.id);
    let lack = others.find_map(|(other, report)| {
        let why = vms.iter().find_map(|vm| fit::obstacle(report, facts.db.resources.get(vm)?))?;
        Some(format!("{} {why}", facts.db.node_name(*other)))
    });
    let (text, next) = match lack {
        Some(lack) => (
            format!("If {} fails, no other node can run {}: {lack}", node.name, listed(&vms)),
            "Set the nodes up alike; `csvctl cluster validate` shows what each one lacks.",
        ),
        None => (
            format!("If {} fails, no other node has room for {}", node.name, listed(&vms)),
            "Add memory or a node, stop other VMs, or relax hard anti-affinity.",
        ),
    };
    (!vms.is_empty()).then(|| alert(AlertKind::NoFailoverCapacity, &node.name, text, next))
}

fn emulation(facts: &Facts, node: &Node) -> Option<Alert> {
    facts.view.reports.get(&node.id)?.fit.as_ref().filter(|fit| !fit.has_kvm)?;
    let is_emulated = |vm: &&Resource| {
        vm.kind == crate::names::MACHINE
            && vm.status.state == ResourceState::Online
            && facts.db.groups.get(&vm.group).is_some_and(|group| group.owner == Some(node.id))
            && vm.properties.get("accelerator").is_none_or(|accelerator| accelerator == "auto")
    };
    let vms = Vec::from_iter(facts.db.resources.values().filter(is_emulated).map(|vm| vm.name.clone()));
    let text = format!("{} has no KVM, so it emulates {}, which is very slow", node.name, listed(&vms));
    let next = "Enable virtualization in its firmware, and restart the VMs. To emulate on purpose, set accelerator=tcg.";
    (!vms.is_empty()).then(|| alert(AlertKind::VmEmulated, &node.name, text, next))
}

pub(super) fn hanging_path(facts: &Facts, volume: &Volume) -> Option<Alert> {
    let reports = facts.view.reports.iter();
    let stalled =
        reports.filter(|(_, report)| report.volumes.get(&volume.name).is_some_and(|of| of.path_stalled));
    let nodes: Vec<String> = stalled.map(|(node, _)| facts.db.node_name(*node)).collect();
    let text = format!("I/O to the LUN of {} hangs on {}", volume.directory(), listed(&nodes));
    let next = "Check the array and the paths of these nodes. Their guests wait for their disks; a node that hangs alone is fenced.";
    (!nodes.is_empty()).then(|| alert(AlertKind::VolumeStalled, &volume.name, text, next))
}

/// A sentence for the alert of a node without quorum, or nothing.
pub(super) fn paused_here(facts: &Facts) -> String {
    let report = facts.view.reports.get(&facts.view.me);
    let groups: Vec<String> = report.iter().flat_map(|report| report.paused_groups.keys().cloned()).collect();
    if groups.is_empty() { String::new() } else { format!("It has paused the VMs of {}. ", listed(&groups)) }
}
