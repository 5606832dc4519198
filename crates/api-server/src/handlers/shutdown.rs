//! The shutdown of the whole cluster (decision 078). It is no task, since every node that could drive one stops.

use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{Change, DespiteGuests, FileHolder, Shutdown, ShutdownStage};
use csv_cluster::db::{ClusterDb, Command, EventKind, GroupState, Level, Node, StopStage};
use csv_cluster::stop;
use csv_tasks::config::guards;
use csv_tasks::vms::running_guests;

const WARNINGS_MAX: usize = 50;

pub(crate) fn begin(call: &Call) -> Result<Change> {
    let db = call.node().fresh_db()?;
    if call.query::<DespiteGuests>()?.force != Some(true) && progress(&db).stage == ShutdownStage::None {
        // The QEMU of a built-in VM keeps the name that it was started with, and has a process name of this form.
        let is_unmanaged = |guest: &str, holder: &FileHolder| {
            !holder.name.starts_with("vm-") && !names::machines(&db).any(|vm| vm.name == guest)
        };
        let action = "shut down the cluster, which stops only the guests that it manages";
        running_guests::refuse_under(
            call.node(),
            action,
            db.volumes.values().filter(|volume| volume.want_online),
            is_unmanaged,
            false,
        )?;
    }
    // No time may be left for a report afterwards.
    let (command, mut after) = (Command::ClusterShutdown { reason: call.reason() }, ClusterDb::clone(&db));
    after.apply(&command.clone().by(csv_types::NodeId(0), 0)).map_err(crate::refusal)?;
    let warnings = super::sites::announce(
        call,
        &after,
        &guards::hosts(&db),
        "a failover there would not warn that the replicas are outdated",
    );
    Ok(Change::from(call.node().order(command)?).with_notes(warnings))
}

pub(crate) fn get(call: &Call) -> Result<Shutdown> {
    let db = call.node().db()?;
    let is_in_it = db.node_by_name(&call.node().config().node).is_some_and(|me| me.stops_with_all);
    let progress = progress(&db);
    // The marks of nodes that are still down remain from the last shutdown.
    Ok(if is_in_it || progress.stage != ShutdownStage::Done { progress } else { none() })
}

fn none() -> Shutdown {
    Shutdown {
        stage: ShutdownStage::None,
        stopping_groups: Vec::new(),
        waiting_groups: Vec::new(),
        nodes: Vec::new(),
        warnings: Vec::new(),
    }
}

fn progress(db: &ClusterDb) -> Shutdown {
    let marked = Vec::from_iter(db.nodes.values().filter(|node| node.stops_with_all));
    let left: Vec<&Node> = marked.iter().copied().filter(|node| node.stands()).collect();
    if left.is_empty() && (marked.is_empty() || db.nodes.values().any(Node::stands)) {
        return none();
    }
    let (stopping, waiting): (Vec<_>, Vec<_>) = db
        .groups
        .values()
        .filter(|group| db.group_owner_stands(group))
        .partition(|group| matches!(group.state, GroupState::Releasing { .. }));
    let stage = match left.iter().map(|node| node.stop_stage).min() {
        None => ShutdownStage::Done,
        Some(_) if !stopping.is_empty() || !waiting.is_empty() => ShutdownStage::Groups,
        Some(StopStage::Working) => ShutdownStage::Programs,
        Some(StopStage::Idle | StopStage::Dismissed) => ShutdownStage::Volumes,
    };
    Shutdown {
        stage,
        stopping_groups: stopping.iter().map(|group| group.name.clone()).collect(),
        waiting_groups: waiting.iter().map(|group| group.name.clone()).collect(),
        nodes: left.iter().map(|node| node.name.clone()).collect(),
        warnings: warnings(db).into_iter().chain(lost_guests(db)).collect(),
    }
}

fn lost_guests(db: &ClusterDb) -> impl Iterator<Item = String> {
    stop::lost_with_guests(db).map(|node| {
        let vms = names::told(stop::guests_on(db, node.id).map(|vm| vm.name.as_str()));
        format!("{} is down ({}), so these guests were not shut down: {vms}", node.name, node.down_reason)
    })
}

/// What resources have reported since the shutdown was ordered.
fn warnings(db: &ClusterDb) -> Vec<String> {
    let newest_first = db.events.ring.iter().rev();
    let Some(count) = newest_first.clone().position(|event| event.id == EventKind::ClusterShuttingDown.id())
    else {
        return Vec::new();
    };
    let events = newest_first
        .take(count)
        .filter(|event| event.level != Level::Info && db.resources.contains_key(&event.subject));
    events.take(WARNINGS_MAX).map(|event| event.message.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n};

    #[test]
    fn the_progress_follows_the_stages() {
        let mut bed = Bed::nodes(1);
        bed.machine("vm", 1);
        let (node, incarnation) = (n(1), bed.db.nodes[&n(1)].incarnation);
        assert_eq!(progress(&bed.db), none());
        bed.ok(Command::ClusterShutdown { reason: String::new() });
        assert_eq!(progress(&bed.db).waiting_groups, ["vm"]);
        bed.db.groups.clear();
        assert_eq!(progress(&bed.db).stage, ShutdownStage::Programs);
        bed.ok(Command::NodeIdle { node, incarnation });
        assert_eq!(progress(&bed.db).stage, ShutdownStage::Volumes);
        bed.ok(Command::NodeDown { node, incarnation, reason: String::new(), planned: true });
        assert_eq!(progress(&bed.db).stage, ShutdownStage::Done);
    }
}
