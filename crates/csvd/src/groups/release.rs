//! Starts the release of a group that the database moves away from this node.
//!
//! * Shutdown: the resources are taken offline gracefully.
//! * Quick: the same, but VMs are saved.
//! * Live: [`super::migrate`] moves the VMs. Quick is used instead if the group has a resource that is neither a VM nor shared.

use super::driver::Driver;
use super::{Caller, migrate};
use csv_cluster::db::{Command, EventKind, GroupState, MoveCause, MoveKind, ResourceState};
use csv_cluster::groups::local::{Config, Input};
use csv_requests::groups::MoveProgress;
use csv_resource_host::protocol::Entry;
use csv_types::NodeId;
use csv_vm::verb::Verb;
use serde_json::json;
use std::time::Duration;
use tokio::sync::oneshot;

/// Between a failed live migration and the next automatic one to the same node.
const AGAIN: Duration = Duration::from_secs(30);

/// The VMs to migrate, or why the group cannot be migrated live.
fn machines(config: &Config) -> Result<Vec<String>, String> {
    if let Some(why) = csv_api_server::guest::live_obstacle(config.resources.values()) {
        return Err(why);
    }
    let running =
        config.resources.values().filter(|of| of.is_machine() && of.status.state == ResourceState::Online);
    let machines: Vec<String> = running.map(|machine| machine.name.clone()).collect();
    if machines.is_empty() { Err("none of its virtual machines is online".to_owned()) } else { Ok(machines) }
}

impl Driver {
    /// Acts once per release.
    pub(super) fn begin_release(&mut self, name: &str) {
        let Some(driven) = self.driven.get(name) else { return };
        let Some(config) = driven.config.clone() else { return };
        let GroupState::Releasing { to, how, cause, .. } = config.group.state.clone() else {
            if let Some(driven) = self.driven.get_mut(name) {
                driven.leaving = None;
            }
            return;
        };
        // A release may directly follow one that was cancelled.
        let order = config.group.since_unix_ms;
        if driven.leaving == Some(order) {
            return;
        }
        let has_machines = config.resources.values().any(|resource| resource.is_machine());
        let live = match (to, how) {
            (Some(to), MoveKind::Live) if has_machines => Some((to, machines(&config))),
            (Some(_) | None, MoveKind::Live | MoveKind::Quick | MoveKind::Shutdown) => None,
        };
        match live {
            // It is retried after a pause.
            Some((to, Ok(_))) if cause != MoveCause::Order && self.has_failed_lately(name, to) => return,
            Some((to, Ok(machines))) => self.go_live(&config, to, machines),
            Some((to, Err(why))) => {
                let text = format!(
                    "group {name} cannot be live-migrated: {why}; its VMs are saved and resumed instead, and any \
                     libvirt guest is restarted"
                );
                self.event(name, EventKind::ResourceNote, text);
                self.go_offline(&config, Some(to), MoveKind::Quick);
            }
            None => self.go_offline(&config, to, how),
        }
        if let Some(driven) = self.driven.get_mut(name) {
            driven.leaving = Some(order);
        }
    }

    /// A move between nodes of which one is stopping is never delayed, since that node waits for it.
    fn has_failed_lately(&self, name: &str, to: NodeId) -> bool {
        let db = self.node.db.read();
        self.moves_failed.contains_key(&(name.to_owned(), to))
            && [self.node.me(), to]
                .iter()
                .all(|node| db.nodes.get(node).is_some_and(|node| node.receives_guests()))
    }

    /// Whether the pause after a failed migration has just ended.
    pub(super) fn waits_to_move(&mut self) -> bool {
        let before = self.moves_failed.len();
        self.moves_failed.retain(|_, at| self.node.clock.since(*at) < AGAIN);
        before != self.moves_failed.len()
    }

    fn go_live(&mut self, config: &Config, to: NodeId, machines: Vec<String>) {
        let order = migrate::Order {
            group: config.group.name.clone(),
            generation: config.group.generation,
            to,
            machines,
        };
        self.migrating.insert(order.group.clone());
        (self.migrate)(order);
    }

    fn go_offline(&mut self, config: &Config, to: Option<NodeId>, how: MoveKind) {
        let is_drained = matches!(config.group.state, GroupState::Releasing { cause: MoveCause::Drain, .. });
        for vm in
            config.resources.values().filter(|of| is_drained && of.status.state == ResourceState::Online)
        {
            if csv_api_server::guest::may_stay_off(vm) {
                self.keep_off(&vm.name);
            }
        }
        if to.is_some() && how == MoveKind::Quick {
            let machines = config
                .resources
                .values()
                .filter(|resource| resource.is_machine() && resource.status.state == ResourceState::Online);
            for machine in machines {
                let (verb, arguments) = (Verb::Save.name().to_owned(), json!({}));
                // Queued before the stop. A VM that cannot be saved is shut down.
                self.hosts.call(&machine.name, Entry::control(verb, arguments), Caller::Nobody);
            }
        }
        self.feed(&config.group.name, Input::Release);
    }

    /// A guest that has shut itself down and stays off must not boot because its node was stopped or drained.
    fn keep_off(&mut self, vm: &str) {
        let ((reply, answer), proposer, name) = (oneshot::channel(), self.proposer.clone(), vm.to_owned());
        let status = Entry::control(Verb::Status.name(), json!({}));
        self.hosts.call(vm, status, Caller::External(reply));
        self.node.runtime.spawn(async move {
            if answer.await.is_ok_and(|status| status.is_ok_and(|status| status["status"] == "off")) {
                let _starts_again = proposer.insist(Command::ResourceOffline { name }, AGAIN).await;
            }
        });
    }

    pub(super) fn cancel_moves(&self) {
        self.groups.cancelled_moves.send_modify(|groups| groups.extend(self.migrating.iter().cloned()));
    }

    pub(super) fn move_ended(&mut self, group: &str, generation: u64, failed_target: Option<NodeId>) {
        self.groups.moving.lock().remove(group);
        self.stale |= self.migrating.remove(group);
        let is_current = self.driven.get(group).is_some_and(|driven| driven.local.generation() == generation);
        match failed_target.filter(|_| is_current) {
            Some(to) => drop(self.moves_failed.insert((group.to_owned(), to), self.node.clock.now())),
            None => self.moves_failed.retain(|(name, _), _| name != group),
        }
    }

    pub(super) fn move_progress(&self, resource: &str, text: String) {
        let mut moving = self.groups.moving.lock();
        if let Some(progress) = moving.values_mut().find(|progress| progress.resource == resource) {
            *progress = MoveProgress { resource: resource.to_owned(), percent: percent_in(&text), text };
        }
    }
}

fn percent_in(text: &str) -> Option<u8> {
    let before = text.split_once('%')?.0.trim_end();
    before.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::{Group, GroupPolicy, Resource, ResourceStatus};

    const MACHINE: &str = "VirtualMachine";

    fn config(resources: &[(&str, &str, ResourceState)]) -> Config {
        let resource = |(name, kind, state): &(&str, &str, ResourceState)| {
            let status = ResourceStatus { state: *state, ..ResourceStatus::default() };
            let (name, kind) = ((*name).to_owned(), (*kind).to_owned());
            (name.clone(), Resource { name, kind, status, ..Resource::default() })
        };
        let resources = resources.iter().map(resource).collect();
        Config { group: Group::new("g", GroupPolicy::default(), 0), resources }
    }

    #[test]
    fn only_machines_and_what_several_nodes_may_have_go_live() {
        use ResourceState::{Failed, Offline, Online};
        let ok = config(&[
            ("vm", MACHINE, Online),
            ("web1", "LibvirtDomain", Online),
            ("volume", "ClusterSharedVolume", Online),
            ("helper", "GenericApplication", Offline),
        ]);
        assert_eq!(machines(&ok), Ok(vec!["vm".to_owned(), "web1".to_owned()]));
        let with_address = config(&[("vm", MACHINE, Online), ("ip", "IPAddress", Online)]);
        assert!(machines(&with_address).unwrap_err().contains("ip"));
        let one_failed = config(&[("a", MACHINE, Online), ("b", MACHINE, Failed)]);
        assert!(machines(&one_failed).unwrap_err().contains('b'));
        assert!(machines(&config(&[("ip", "IPAddress", Offline)])).is_err());
    }

    #[test]
    fn how_far_it_is_stands_before_the_sign() {
        assert_eq!(percent_in("migrating: 75 %, 100 MiB left"), Some(75));
        assert_eq!(percent_in("waiting"), None);
        assert_eq!(percent_in("migrating: 300 %"), None);
    }
}
