//! Refuses the commands that would stop a VM which cannot start again, and the edits that would leave a running VM so.

use crate::{Backend, Result, images, names};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::{ClusterDb, Group, Resource, ResourceState};
use csv_cluster::groups::fit;
use csv_cluster::groups::manager::{GroupView, restart_obstacle};
use csv_tasks::config::edits::{has_neighbour, is_active, is_wanted, named_group};
use csv_types::NodeId;
use csv_vm::qemu::written_images;
use std::time::{Duration, Instant};

/// For the nodes to check an edit. A node of an earlier release checks only VMs.
const CHECK_LIMIT: Duration = Duration::from_secs(3);

pub(crate) fn check_reboot(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Result<()> {
    if vm.status.state != ResourceState::Online {
        return Ok(());
    }
    let began = Instant::now();
    let mut view = node.view()?;
    while view.reports.values().any(|report| fit::is_unchecked(report, vm)) && began.elapsed() < CHECK_LIMIT {
        std::thread::sleep(csv_tasks::LOOK_EVERY);
        view = node.view()?;
    }
    let why =
        reboot_obstacle(db, &view, named_group(db, &vm.group)?, vm).or_else(|| disk_in_use(node, db, vm));
    refuse(&format!("reboot {}", vm.name), why.or_else(|| images::start_obstacle(node, vec![vm.clone()])))
}

/// For a move that stops or saves the guests.
pub(crate) fn check_move(node: &dyn Backend, db: &ClusterDb, group: &Group, to: NodeId) -> Result<()> {
    let runs = |vm: &&Resource| vm.is_machine() && vm.status.state == ResourceState::Online;
    let (vms, view) =
        (Vec::from_iter(names::resources_of(db, &group.name).filter(runs).cloned()), node.view()?);
    let why = vms.iter().find_map(|vm| too_large(db, &view, to, vm));
    refuse(&format!("move {}", group.name), why.or_else(|| images::start_obstacle(node, vms)))
}

/// For an edit that gives a VM more memory. Returns a warning if the VM is stopped, or a node that is down may have enough.
pub(crate) fn check_memory(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Result<Option<String>> {
    if db.resources.get(&vm.name).is_some_and(|old| old.memory_mib() >= vm.memory_mib()) {
        return Ok(None);
    }
    let possible =
        Vec::from_iter(db.nodes.keys().filter(|node| vm.possible.is_empty() || vm.possible.contains(node)));
    let reporting = Vec::from_iter(possible.iter().filter(|node| view.reports.contains_key(node)));
    let Some(largest) = reporting.iter().max_by_key(|node| view.reports[node].memory_mib) else {
        return Ok(None);
    };
    if reporting.iter().any(|node| too_large(db, view, ***node, vm).is_none()) {
        return Ok(None);
    }
    let why =
        format!("no node has enough memory: {}", too_large(db, view, ***largest, vm).unwrap_or_default());
    if is_wanted(db, vm) && reporting.len() == possible.len() {
        let detail = format!("cannot change {}, because it could not start again; {why}", vm.name);
        return Err(Problem::refusal(ProblemKind::Conflict, detail, "Choose less memory."));
    }
    Ok(Some(format!("warning: {why}")))
}

/// A VM that shares its group with another restarts in place.
fn reboot_obstacle(db: &ClusterDb, view: &GroupView, group: &Group, vm: &Resource) -> Option<String> {
    if !has_neighbour(db, vm) {
        return restart_obstacle(db, view, group);
    }
    let owner = group.owner?;
    let lack =
        fit::obstacle(view.reports.get(&owner)?, vm).map(|why| format!("{} {why}", db.node_name(owner)));
    lack.or_else(|| too_large(db, view, owner, vm))
}

/// A disk that a pending edit adds, and that another running VM writes. Its lock would refuse the start.
fn disk_in_use(node: &dyn Backend, db: &ClusterDb, vm: &Resource) -> Option<String> {
    let open = |vm: &Resource| Some(written_images(&node.guest_status(&vm.name)?.properties?));
    let (present, mut added) = (open(vm)?, written_images(&vm.properties));
    added.retain(|image| !present.contains(image));
    let others = names::machines(db).filter(|other| other.name != vm.name && is_active(db, other));
    others.take_while(|_| !added.is_empty()).find_map(|other| {
        let image = written_images(&other.properties).into_iter().find(|image| added.contains(image))?;
        open(other)?
            .contains(&image)
            .then(|| format!("{} is running with its disk {}", other.name, image.display()))
    })
}

fn too_large(db: &ClusterDb, view: &GroupView, node: NodeId, vm: &Resource) -> Option<String> {
    let (has_mib, needs_mib) = (view.reports.get(&node)?.memory_mib, vm.memory_mib());
    (1..needs_mib).contains(&has_mib).then(|| {
        format!(
            "{} has {has_mib} MiB for virtual machines, and {} needs {needs_mib}",
            db.node_name(node),
            vm.name
        )
    })
}

fn refuse(action: &str, why: Option<String>) -> Result<()> {
    why.map_or(Ok(()), |why| {
        let detail = format!("cannot {action}, because it would not start again: {why}");
        Err(Problem::refusal(
            ProblemKind::Conflict,
            detail,
            "It keeps running. Fix the cause, or undo its pending changes.",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::Command;
    use csv_requests::testbed::{Bed, n};

    /// Two nodes with 4 GiB, and a VM of 1 GiB on each.
    fn bed() -> (Bed, GroupView) {
        let mut bed = Bed::nodes(2);
        bed.machine("web", 1);
        bed.machine("other", 2);
        let mut view = bed.view();
        for (node, report) in &mut view.reports {
            (report.memory_mib, report.incarnation) = (4096, bed.db.nodes[node].incarnation);
        }
        for vm in bed.db.resources.values_mut() {
            vm.properties.insert("memory_mib".into(), "1024".into());
        }
        (bed, view)
    }

    fn sized(db: &ClusterDb, memory_mib: u64) -> Resource {
        let mut vm = db.resources["web"].clone();
        vm.properties.insert("memory_mib".into(), memory_mib.to_string());
        vm
    }

    #[test]
    fn a_reboot_needs_a_node_that_takes_the_vm_with_its_pending_changes() {
        let (mut bed, view) = bed();
        let obstacle = |bed: &Bed, memory_mib| {
            let (mut db, vm) = (bed.db.clone(), sized(&bed.db, memory_mib));
            db.resources.insert("web".into(), vm.clone());
            reboot_obstacle(&db, &view, &db.groups["web"], &vm)
        };
        assert_eq!(obstacle(&bed, 4096), None);
        assert!(obstacle(&bed, 4097).unwrap().contains("n1 has 4096 MiB left"));
        bed.ok(Command::NodePause { node: n(1), drain: false });
        assert_eq!(obstacle(&bed, 3072), None);
        assert!(obstacle(&bed, 3073).unwrap().contains("n1 is paused; n2 has 3072 MiB left"));
        bed.db.resources.get_mut("other").unwrap().group = "web".into();
        assert_eq!(obstacle(&bed, 4096), None, "it restarts in place");
        assert!(obstacle(&bed, 4097).is_some());
    }

    #[test]
    fn a_running_vm_gets_no_memory_that_no_node_has() {
        let (mut bed, mut view) = bed();
        assert_eq!(check_memory(&bed.db, &view, &sized(&bed.db, 4096)).unwrap(), None);
        assert!(check_memory(&bed.db, &view, &sized(&bed.db, 4097)).is_err());
        let report = view.reports.remove(&n(2)).unwrap();
        assert!(check_memory(&bed.db, &view, &sized(&bed.db, 4097)).unwrap().is_some(), "n2 may be larger");
        view.reports.insert(n(2), report);
        bed.db.groups.get_mut("web").unwrap().want_online = false;
        assert!(check_memory(&bed.db, &view, &sized(&bed.db, 4097)).unwrap().is_some());
    }
}
