//! Groups, guests and volumes that have not failed and yet do no work, and the counts of those that do.

use super::{Facts, PASSING_MS, STARTING_MS, alert};
use crate::guest::Halt;
use crate::{names, views};
use csv_api_client::model::{Alert, AlertKind, Severity, Tally};
use csv_cluster::db::{
    Group, GroupState, Node, Resource, ResourceState, Volume, VolumeSettings, VolumeState,
};

fn halt(facts: &Facts, vm: &Resource) -> Option<Halt> {
    Halt::of(vm, facts.guests.get(&vm.name)?)
}

pub(super) fn halted_guests(facts: &Facts) -> Vec<Alert> {
    let of = |vm: &Resource| {
        let name = &vm.name;
        Some(match halt(facts, vm)? {
            Halt::Paused(why) => {
                let next =
                    "Resume it, or fix its storage: a guest that waits for a disk continues by itself.";
                alert(AlertKind::VmPaused, name, format!("{name} is not running: {why}"), next)
            }
            Halt::Hung(why) => {
                let next = "Resume it if a signal has stopped its process. Otherwise the cluster restarts it shortly.";
                alert(AlertKind::VmHung, name, format!("{name} hangs: {why}"), next)
            }
            Halt::Frozen => {
                let next = "They are thawed after the snapshot. If this lasts, check the guest agent.";
                alert(AlertKind::VmFrozen, name, format!("The file systems of {name} are frozen"), next)
            }
            Halt::ShutDown => return None,
        })
    };
    names::machines(&facts.db).filter_map(of).collect()
}

/// Groups that are wanted, have an owner, and do not come online there.
pub(super) fn waiting_groups(facts: &Facts) -> Vec<Alert> {
    let (db, reports) = (&facts.db, &facts.view.reports);
    if csv_cluster::stop::is_shutting_down(db, reports) {
        return Vec::new();
    }
    let is_volume_coming = db.volumes.values().all(|volume| volume.want_online)
        || db.volumes.values().any(|volume| volume.want_online && volume.state != VolumeState::Online);
    let of = |group: &Group| {
        let report = reports.get(&group.owner?);
        let (limit_ms, next) = if report.is_some_and(|report| report.waiting_groups.contains(&group.name)) {
            let next =
                "Bring the volume online, and the group continues automatically. Or take the group offline.";
            (if is_volume_coming { PASSING_MS } else { 0 }, next)
        } else {
            (STARTING_MS, "Check its events, and the logs of its resources.")
        };
        let waiting = names::resources_of(db, &group.name)
            .filter(|of| of.want_online && of.status.state != ResourceState::Online)
            .min_by_key(|of| of.status.why.is_empty())?;
        let why = if waiting.status.why.is_empty() { "has not started" } else { &waiting.status.why };
        let text = format!("{} is not online: [{}] {why}", group.name, waiting.name);
        (facts.age_ms(group.since_unix_ms) >= limit_ms)
            .then(|| alert(AlertKind::GroupFailed, &group.name, text, next))
    };
    let is_pending = |group: &&Group| group.want_online && group.state == GroupState::Pending;
    db.groups.values().filter(is_pending).filter_map(of).collect()
}

/// A volume that is wanted online has its own alert.
pub(super) fn no_volume_online(facts: &Facts) -> Vec<Alert> {
    let volumes = facts.db.volumes.values();
    if volumes.clone().any(|volume| volume.want_online) {
        return Vec::new();
    }
    let of = |volume: &Volume| {
        let text = format!("No volume is online: {} was taken offline", volume.directory());
        let down = alert(AlertKind::VolumeDown, &volume.name, text, "Bring it online, or remove it.");
        Alert { severity: Severity::Warning, ..down }
    };
    volumes.map(of).collect()
}

pub(super) fn maintenance(facts: &Facts, volume: &Volume) -> Option<Alert> {
    let shown = volume.directory();
    VolumeSettings::of(&facts.db, &volume.name).maintenance.then(|| {
        let text = format!("{shown} is in maintenance, so its reads and writes wait");
        let next = format!("End it with `csvctl volume maintenance off --volume {shown}`.");
        alert(AlertKind::VolumeMaintenance, &volume.name, text, &next)
    })
}

fn tally(working: impl Iterator<Item = bool>) -> Tally {
    working.fold(Tally { working: 0, all: 0 }, |sum, works| Tally {
        working: sum.working + usize::from(works),
        all: sum.all + 1,
    })
}

impl Facts {
    /// Nodes, volumes and VMs. A node without quorum counts only the nodes that it hears.
    pub(crate) fn tallies(&self, alerts: &[Alert]) -> [Tally; 3] {
        let (db, status, has_quorum) = (&self.db, &self.status, self.status.cut_off.is_none());
        let is_up = |node: &Node| match has_quorum {
            true => node.is_up(),
            false => node.name == status.node || status.quorum.live.contains(&node.name),
        };
        let stops = [AlertKind::VolumeDown, AlertKind::VolumeStalled, AlertKind::VolumeMaintenance];
        let serves = |volume: &Volume| {
            let is_stopped =
                alerts.iter().any(|alert| alert.subject == volume.name && stops.contains(&alert.kind));
            has_quorum && volume.state == VolumeState::Online && !is_stopped
        };
        let runs = |vm: &Resource| {
            let is_there = ["running", "moving"].contains(&views::vm_state(db, vm));
            has_quorum && is_there && vm.status.state == ResourceState::Online && halt(self, vm).is_none()
        };
        [
            tally(db.nodes.values().map(is_up)),
            tally(db.volumes.values().map(serves)),
            tally(names::machines(db).map(runs)),
        ]
    }
}
