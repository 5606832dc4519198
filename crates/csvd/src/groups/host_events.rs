//! Passes the messages of resource hosts, and their loss, to the groups.

use super::driver::{Driver, OwnedGroup};
use super::hosts::{self, Call, HostId, Lost};
use super::{CallKind, Caller, GroupCall, checkpoints};
use csv_cluster::db::EventKind;
use csv_cluster::groups::local::{Input, Outcome};
use csv_resource_host::api::EventLevel;
use csv_resource_host::protocol::{self, Found, FromHost, Stuck};
use std::collections::{BTreeMap, BTreeSet};

impl Driver {
    /// Calls that failed before they reached a host.
    pub(super) fn answer_failed_calls(&mut self) {
        while let Some(failed) = self.hosts.failed.pop_front() {
            match failed.caller {
                // The resource should be open and is not, so it is opened again.
                Caller::Group(local, CallKind::Online | CallKind::Offline | CallKind::Terminate) => {
                    let resources = vec![failed.resource];
                    self.later(&local, Input::HostGone { resources, why: failed.why, culprit: None });
                }
                caller @ (Caller::Group(..)
                | Caller::Arrival(..)
                | Caller::Leftover(_)
                | Caller::External(_)
                | Caller::Pause
                | Caller::Nobody) => self.answered(&failed.resource, caller, hosts::failed(failed.why)),
            }
        }
    }

    pub(super) fn host_message(&mut self, id: HostId, said: FromHost) {
        self.hosts.heard(id);
        match said {
            FromHost::Welcome { .. } => {}
            FromHost::Beat { stuck } => {
                // The first one has the host killed. The others show again in their next host.
                if let Some(stuck) = stuck.into_iter().next() {
                    self.hung(&stuck);
                }
            }
            FromHost::Answer { call, outcome, .. } => {
                if let Some(Call { resource, caller, .. }) = self.hosts.answered(call, &outcome) {
                    self.answered(&resource, caller, outcome);
                }
            }
            FromHost::Progress { call, name, text } => self.progress(call, name, text),
            FromHost::Failed { name, why } => self.failed(&name, why),
            FromHost::LeaseOver { left } => self.lease_over(id, &left),
            FromHost::Event { name, level, text } => {
                let kind = match level {
                    EventLevel::Info => EventKind::ResourceNote,
                    EventLevel::Warning | EventLevel::Error => EventKind::ResourceWarning,
                };
                let text = if name.is_empty() { text } else { format!("resource {name}: {text}") };
                self.event(&name, kind, text);
            }
        }
    }

    fn answered(&mut self, resource: &str, caller: Caller, outcome: protocol::Outcome) {
        match caller {
            Caller::Group(local, doing) => self.answer_local(&local, resource, doing, outcome),
            Caller::Arrival(local, step) => self.arrival(local, resource, step, outcome),
            Caller::Leftover(step) => self.leftover_answered(resource, step, &outcome),
            Caller::External(reply) => {
                let _gone = reply.send(match outcome {
                    protocol::Outcome::Done(value) => Ok(value),
                    protocol::Outcome::Failed { why, .. } => Err(why),
                });
            }
            Caller::Pause => self.pause_answered(resource, &outcome),
            Caller::Nobody => {}
        }
    }

    fn answer_local(
        &mut self,
        local: &GroupCall,
        resource: &str,
        doing: CallKind,
        outcome: protocol::Outcome,
    ) {
        let call = local.call;
        let name = resource.to_owned();
        if doing == CallKind::Close {
            self.hosts.left(resource);
        }
        let input = match (doing, outcome) {
            (CallKind::Adopt, protocol::Outcome::Done(value)) => {
                let found: Found = serde_json::from_value(value).unwrap_or_else(|error| Found {
                    online: false,
                    why: format!("cannot parse the reply from its resource host: {error}"),
                });
                if !found.online && self.arrived_before(local, resource, &found.why) {
                    return;
                }
                Input::Found { resource: name, call, online: found.online, why: found.why }
            }
            (_, protocol::Outcome::Done(_)) => Input::Answer { resource: name, call, outcome: Outcome::Done },
            (_, protocol::Outcome::Failed { why, retry, elsewhere }) => {
                let outcome = Outcome::Failed { why, retry, elsewhere };
                Input::Answer { resource: name, call, outcome }
            }
        };
        if doing == CallKind::Offline && self.saves(local, resource) {
            let files = self.files(&local.group, resource);
            return self.checkpoints.clone().save_before(local, resource, files, input);
        }
        self.later(local, input);
    }

    pub(super) fn files(&self, group: &str, resource: &str) -> Vec<checkpoints::Checkpoint> {
        let config = self.driven.get(group).and_then(|driven| driven.config.as_ref());
        let Some(of) = config.and_then(|config| config.resources.get(resource)) else { return Vec::new() };
        checkpoints::of_resource(&self.node.config.state_dir, &self.node.db.read(), of)
    }

    fn saves(&self, local: &GroupCall, resource: &str) -> bool {
        let owned = self.driven.get(&local.group).is_some_and(|driven| !driven.stopped);
        owned && !self.files(&local.group, resource).is_empty()
    }

    fn progress(&mut self, call: u64, resource: String, text: String) {
        match self.hosts.caller(call).map(|call| &call.caller) {
            Some(Caller::Group(local, _)) => {
                let (local, call) = (local.clone(), local.call);
                self.later(&local, Input::Progress { resource, call, text });
            }
            Some(Caller::External(_)) => self.move_progress(&resource, text),
            Some(Caller::Arrival(..) | Caller::Leftover(_) | Caller::Pause | Caller::Nobody) | None => {}
        }
    }

    /// The groups that manage a resource of this name: its own, and a previous one that has not closed it yet.
    fn groups_of(&self, resource: &str) -> Vec<(String, u64)> {
        let with = self.driven.iter().filter(|(_, driven)| driven.local.has(resource));
        with.map(|(name, driven)| (name.clone(), driven.local.generation())).collect()
    }

    fn group_of(&self, resource: &str) -> Option<(String, u64)> {
        let has = |driven: &OwnedGroup| {
            driven.config.as_ref().is_some_and(|config| config.resources.contains_key(resource))
        };
        let found = self.driven.iter().find(|(_, driven)| has(driven));
        found.map(|(name, driven)| (name.clone(), driven.local.generation()))
    }

    fn failed(&mut self, resource: &str, why: String) {
        if let Some((group, generation)) = self.group_of(resource) {
            let input = Input::Failed { resource: resource.to_owned(), why };
            self.later(&GroupCall { group, generation, call: 0 }, input);
        }
    }

    /// The lease expired because csvd was stalled or not running, so the host has paused or terminated its resources.
    fn lease_over(&mut self, id: HostId, left: &[(String, String)]) {
        for (resource, why) in left {
            let text = format!(
                "resource {resource} could not be stopped when this node lost contact with the cluster: {why}"
            );
            self.event(resource, EventKind::ResourceWarning, text);
        }
        let of_host = self.hosts.resources_of(id);
        for driven in self.driven.values_mut() {
            of_host.iter().for_each(|resource| driven.local.lease_expired(resource));
        }
        let why = "its resource host stopped it because csvd did not renew its lease in time";
        self.report_host_gone(&of_host, why, None, false, &[]);
    }

    /// Notifies the groups of these resources that their state is unknown, except the groups in `told`.
    fn report_host_gone(
        &mut self,
        resources: &BTreeSet<String>,
        why: &str,
        culprit: Option<&str>,
        stopped_too: bool,
        told: &[(String, u64)],
    ) {
        let mut by_group: BTreeMap<(String, u64), Vec<String>> = BTreeMap::new();
        for resource in resources {
            for group in self.groups_of(resource).into_iter().filter(|group| !told.contains(group)) {
                by_group.entry(group).or_default().push(resource.clone());
            }
        }
        for ((group, generation), resources) in by_group {
            if !stopped_too && self.driven.get(&group).is_none_or(|driven| driven.stopped) {
                continue;
            }
            let input =
                Input::HostGone { resources, why: why.to_owned(), culprit: culprit.map(str::to_owned) };
            self.later(&GroupCall { group, generation, call: 0 }, input);
        }
    }

    /// A host has exited, or has timed out.
    pub(super) fn lose(&mut self, id: HostId, why: &str) {
        let Some(mut lost) = self.hosts.remove(id) else { return };
        if lost.culprit.is_none() {
            lost.culprit = self.hosts.died_again(&lost);
        }
        if !lost.resources.is_empty() {
            let what = match &lost.culprit {
                Some(culprit) => format!(", during a call to resource {culprit}"),
                None => String::new(),
            };
            let text = format!(
                "resource host {} exited{what}: {why}; another one takes over its resources",
                lost.name
            );
            self.event(lost.culprit.as_deref().unwrap_or(""), EventKind::ResourceHostEnded, text);
        }
        self.forget_calls(&lost, why);
        self.report_host_gone(&lost.resources, why, lost.culprit.as_deref(), true, &[]);
    }

    /// Replaces a host of an earlier release, which would not know the types, properties and verbs of the next feature level. This
    /// waits until the node is in the cluster, because only the old host enforces the lease until then.
    ///
    /// The host must have nothing but VMs, which keep running. Other types would be adopted with their pending edits, and fail. The
    /// VMs' volumes must be available, because a host that is blocked on one would not exit.
    pub(super) fn replace_outdated_host(&mut self) {
        let is_moving =
            !self.incoming.is_empty() || self.driven.values().any(|driven| driven.leaving.is_some());
        let is_adoptable = |name: &str| {
            self.driven.values().any(|driven| {
                let resource = driven.config.as_ref().and_then(|config| config.resources.get(name));
                resource.is_some_and(|resource| resource.is_machine()) && driven.local.waits().is_empty()
            })
        };
        let outdated = if is_moving { None } else { self.hosts.take_outdated(is_adoptable) };
        let Some(lost) = outdated.and_then(|id| self.hosts.remove(id)) else { return };
        let why = "it was replaced by the installed version";
        self.forget_calls(&lost, why);
        self.report_host_gone(&lost.resources, why, None, true, &[]);
    }

    /// The groups learn of their calls from one `HostGone`.
    fn forget_calls(&mut self, lost: &Lost, why: &str) {
        for resource in &lost.resources {
            self.leftovers.lost(resource, self.node.clock.boot_ms());
            self.paused.release(resource);
            self.stale = true;
        }
        tracing::info!(
            host = lost.name,
            calls = lost.calls.len(),
            why,
            "pending calls were lost with their resource host"
        );
    }

    fn hung(&mut self, stuck: &Stuck) {
        let Some((id, neighbours)) = self.hosts.neighbours(&stuck.name) else { return };
        let why = format!("{} has not returned for {} s", stuck.entry, stuck.for_ms / 1000);
        let Some(lost) = self.hosts.remove(id) else { return };
        self.forget_calls(&lost, &why);
        let hanging: Vec<(String, u64)> = self.groups_of(&stuck.name);
        if hanging.is_empty() {
            let text = format!("resource {} hangs, so its resource host is being killed: {why}", stuck.name);
            self.event(&stuck.name, EventKind::ResourceHung, text);
        }
        for (group, generation) in &hanging {
            let of_group =
                |name: &&String| self.driven.get(group).is_some_and(|driven| driven.local.has(name.as_str()));
            let resources = neighbours.iter().filter(of_group).cloned().collect();
            let input = Input::Hung { resource: stuck.name.clone(), resources, why: why.clone() };
            self.later(&GroupCall { group: group.clone(), generation: *generation, call: 0 }, input);
        }
        let why = format!("its resource host was killed because resource {} hung in it", stuck.name);
        self.report_host_gone(&neighbours, &why, Some(&stuck.name), true, &hanging);
    }
}
