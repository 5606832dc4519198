//! Guests and volumes that are online and yet do no work, and the counts of those that do.

use super::{Facts, alert};
use crate::guest::Halt;
use crate::{names, views};
use csv_api_client::model::{Alert, AlertKind, Tally};
use csv_cluster::db::{Node, Resource, ResourceState, Volume, VolumeSettings, VolumeState};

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
            Halt::Frozen => {
                let next = "They are thawed after the snapshot. If this lasts, check the guest agent.";
                alert(AlertKind::VmFrozen, name, format!("The file systems of {name} are frozen"), next)
            }
            Halt::ShutDown => return None,
        })
    };
    names::machines(&facts.db).filter_map(of).collect()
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
