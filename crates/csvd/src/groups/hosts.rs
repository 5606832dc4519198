//! The resource hosts of this node: which resource is open in which, and which calls are in progress.
//!
//! Messages for a host that is starting are queued. A call for a resource that is open nowhere fails immediately. A host that is lost is
//! killed; what its resources manage keeps running.

use super::Caller;
use super::processes::{Adopted, HostProcess, Launcher, Started};
use crate::node::Clock;
use csv_resource_host::api::{NodeInfo, Spec};
use csv_resource_host::client::ClientError;
use csv_resource_host::protocol::{Entry, HostState, Outcome, ToHost};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A host that has not responded for this long counts as hung.
const SILENT_LIMIT: Duration = Duration::from_secs(30);
/// Unexplained exits within this time count as having one cause.
const DEATHS_PERIOD: Duration = Duration::from_secs(600);

pub(super) type HostId = u64;

struct Link {
    name: String,
    /// It has one resource only.
    own: bool,
    state: State,
    /// When its last message arrived.
    heard: Instant,
}

enum State {
    Starting(Vec<ToHost>),
    Up(Box<dyn HostProcess>),
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) host: HostId,
    pub(super) resource: String,
    pub(super) caller: Caller,
    opens: bool,
}

/// A call that failed immediately.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) resource: String,
    pub(super) caller: Caller,
    pub(super) why: String,
}

/// What was lost with a host.
#[derive(Debug)]
pub(super) struct Lost {
    pub(super) name: String,
    /// It has one resource only.
    own: bool,
    pub(super) resources: BTreeSet<String>,
    pub(super) calls: Vec<Call>,
    /// The only resource with a call in progress, which is blamed for the exit.
    pub(super) culprit: Option<String>,
}

pub(super) struct Hosts {
    launcher: Box<dyn Launcher>,
    clock: Arc<dyn Clock>,
    links: BTreeMap<HostId, Link>,
    /// Where a resource is open, or about to be.
    places: BTreeMap<String, HostId>,
    /// Those of `places` that are known to be open.
    opened: BTreeSet<String>,
    calls: BTreeMap<u64, Call>,
    last_id: HostId,
    last_call: u64,
    /// The last number in a host's name.
    last_number: u64,
    /// Unexplained exits of hosts, by their resource. The empty name stands for the shared host.
    deaths: BTreeMap<String, Instant>,
    /// Since when every resource gets a host of its own.
    scatter: Option<Instant>,
    /// Hosts whose program has been replaced by an upgrade.
    outdated: BTreeSet<HostId>,
    /// For the driver to answer.
    pub(super) failed: VecDeque<Failed>,
    /// The resources to pause when the lease expires.
    pub(super) pausable: BTreeSet<String>,
}

impl Hosts {
    pub(super) fn new(launcher: Box<dyn Launcher>, clock: Arc<dyn Clock>) -> Hosts {
        Hosts {
            launcher,
            clock,
            links: BTreeMap::new(),
            places: BTreeMap::new(),
            opened: BTreeSet::new(),
            calls: BTreeMap::new(),
            last_id: 0,
            last_call: 0,
            last_number: 0,
            deaths: BTreeMap::new(),
            scatter: None,
            outdated: BTreeSet::new(),
            failed: VecDeque::new(),
            pausable: BTreeSet::new(),
        }
    }

    /// Adopts the hosts of an earlier csvd. Returns the problems, as text.
    pub(super) fn adopt_all(&mut self, node: &NodeInfo) -> Vec<String> {
        let mut wrong = Vec::new();
        for name in self.launcher.list() {
            let number = name.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
            self.last_number = self.last_number.max(number);
            let id = self.next_id();
            match self.launcher.adopt(id, &name, node) {
                Ok(None) => {}
                Ok(Some(host)) => self.take_over(id, &name, host),
                // Its lease expires, which stops its resources. Nothing else is possible without its process.
                Err(
                    error @ (ClientError::NoWelcome { .. } | ClientError::Io { .. } | ClientError::Gone(_)),
                ) => {
                    wrong.push(format!("resource host {name} is no longer usable: {error}"));
                }
                Err(error @ (ClientError::Version { .. } | ClientError::Exists(_))) => {
                    wrong.push(format!("resource host {name} cannot be taken over: {error}"));
                }
            }
        }
        wrong
    }

    fn take_over(&mut self, id: HostId, name: &str, host: Adopted) {
        if host.is_outdated {
            self.outdated.insert(id);
        }
        for snapshot in host.resources {
            // If two hosts have it open, the one in which it is offline is older.
            if snapshot.state != HostState::Offline || !self.places.contains_key(&snapshot.name) {
                self.places.insert(snapshot.name.clone(), id);
                self.opened.insert(snapshot.name.clone());
            }
        }
        self.add_link(id, name.to_owned(), name.starts_with("own-"));
        self.came_up(id, host.process);
    }

    fn add_link(&mut self, id: HostId, name: String, own: bool) {
        self.links
            .insert(id, Link { name, own, state: State::Starting(Vec::new()), heard: self.clock.now() });
    }

    fn lease_message(&self, for_ms: u64) -> ToHost {
        ToHost::Lease { for_ms, at_boot_ms: Some(self.clock.boot_ms()), pause: self.pausable.clone() }
    }

    fn next_id(&mut self) -> HostId {
        self.last_id += 1;
        self.last_id
    }

    /// A host has started, or has failed to.
    pub(super) fn came_up(&mut self, id: HostId, result: Started) {
        match (self.links.get_mut(&id), result) {
            (Some(link), Ok(process)) => {
                link.heard = self.clock.now();
                if let State::Starting(queued) = std::mem::replace(&mut link.state, State::Up(process)) {
                    queued.into_iter().for_each(|message| self.send(id, message));
                }
            }
            // It was lost before this message arrived.
            (None, Ok(process)) => process.kill(),
            (_, Err(why)) => self.fail_calls(id, &why),
        }
    }

    /// The host has failed to start, and so have its calls.
    fn fail_calls(&mut self, id: HostId, why: &str) {
        let Some(lost) = self.remove(id) else { return };
        for call in lost.calls {
            let why = format!("its resource host could not be started: {why}");
            self.failed.push_back(Failed { resource: call.resource, caller: call.caller, why });
        }
    }

    fn start(&mut self, own: bool, node: &NodeInfo) -> HostId {
        let id = self.next_id();
        self.last_number += 1;
        let name = format!("{}-{}", if own { "own" } else { "shared" }, self.last_number);
        self.add_link(id, name.clone(), own);
        if let Err(error) = self.launcher.start(id, name, node.clone()) {
            tracing::error!(%error, "cannot start a thread");
            self.fail_calls(id, &error.to_string());
        }
        id
    }

    /// An idle host whose program was upgraded, and whose resources `is_adoptable` all accepts.
    pub(super) fn take_outdated(&mut self, is_adoptable: impl Fn(&str) -> bool) -> Option<HostId> {
        self.outdated.retain(|id| self.links.contains_key(id));
        let is_idle = |id: &&HostId| {
            self.calls.values().all(|call| call.host != **id)
                && self.places.iter().all(|(resource, host)| host != *id || is_adoptable(resource))
        };
        let idle = self.outdated.iter().find(is_idle).copied();
        idle.inspect(|id| _ = self.outdated.remove(id))
    }

    fn send(&mut self, id: HostId, message: ToHost) {
        match self.links.get_mut(&id).map(|link| &mut link.state) {
            Some(State::Starting(queue)) => queue.push(message),
            Some(State::Up(process)) => process.send(message),
            None => {}
        }
    }

    fn send_all(&mut self, message: &ToHost) {
        let up = |link: &Link| matches!(link.state, State::Up(_));
        let ids: Vec<HostId> = self.links.iter().filter(|(_, link)| up(link)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.send(id, message.clone()));
    }

    /// Allows all resources to stay online for this long from now.
    pub(super) fn lease(&mut self, for_ms: u64) {
        let lease = self.lease_message(for_ms);
        // With an expired lease, a host that was slow to start could not adopt its resources.
        for link in self.links.values_mut() {
            if let State::Starting(queue) = &mut link.state
                && let Some(first @ ToHost::Lease { .. }) = queue.first_mut()
            {
                *first = lease.clone();
            }
        }
        self.send_all(&lease);
    }

    pub(super) fn ping(&mut self) {
        self.send_all(&ToHost::Ping);
    }

    pub(super) fn silent(&self) -> Vec<HostId> {
        let silent =
            |link: &Link| matches!(link.state, State::Up(_)) && self.clock.since(link.heard) > SILENT_LIMIT;
        self.links.iter().filter(|(_, link)| silent(link)).map(|(id, _)| *id).collect()
    }

    pub(super) fn heard(&mut self, id: HostId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.heard = self.clock.now();
        }
    }

    pub(super) fn knows(&self, id: HostId) -> bool {
        self.links.contains_key(&id)
    }

    fn number_call(&mut self, host: HostId, resource: &str, caller: Caller, opens: bool) -> u64 {
        self.last_call += 1;
        self.calls.insert(self.last_call, Call { host, resource: resource.to_owned(), caller, opens });
        self.last_call
    }

    /// Opens a resource in the host that has it, in one of its own, or in the shared one.
    pub(super) fn open(
        &mut self,
        spec: Spec,
        adopt: bool,
        own: bool,
        lease_ms: u64,
        node: &NodeInfo,
        caller: Caller,
    ) {
        let own = own || self.scatters();
        let place = self.places.get(&spec.name).copied().filter(|id| self.links.contains_key(id));
        let shared = || self.links.iter().find(|(_, link)| !link.own).map(|(id, _)| *id);
        let id = match place.or_else(|| if own { None } else { shared() }) {
            Some(id) => id,
            None => {
                let id = self.start(own, node);
                // The following messages need a lease.
                self.send(id, self.lease_message(lease_ms));
                id
            }
        };
        self.places.insert(spec.name.clone(), id);
        let call = self.number_call(id, &spec.name, caller, true);
        self.send(id, ToHost::Open { call, spec: Box::new(spec), adopt });
    }

    pub(super) fn call(&mut self, resource: &str, entry: Entry, caller: Caller) {
        let Some(id) = self.places.get(resource).copied() else {
            let why = format!("resource {resource} is not open in any resource host on this node");
            self.failed.push_back(Failed { resource: resource.to_owned(), caller, why });
            return;
        };
        let call = self.number_call(id, resource, caller, false);
        self.send(id, ToHost::Call { call, name: resource.to_owned(), entry });
    }

    pub(super) fn close(&mut self, resource: &str, caller: Caller) {
        let Some(id) = self.places.get(resource).copied() else {
            let why = "it is not open".to_owned();
            self.failed.push_back(Failed { resource: resource.to_owned(), caller, why });
            return;
        };
        let call = self.number_call(id, resource, caller, false);
        self.send(id, ToHost::Close { call, name: resource.to_owned() });
    }

    /// Cancels the call of this caller.
    pub(super) fn cancel(&mut self, is_it: impl Fn(&Caller) -> bool) {
        let found =
            self.calls.iter().find(|(_, call)| is_it(&call.caller)).map(|(call, of)| (*call, of.host));
        if let Some((call, host)) = found {
            self.send(host, ToHost::Cancel { call });
        }
    }

    /// Cancels the calls whose external caller no longer waits.
    pub(super) fn cancel_abandoned(&mut self) {
        let abandoned = |call: &Call| matches!(&call.caller, Caller::External(reply) if reply.is_closed());
        let found: Vec<(u64, HostId)> = self
            .calls
            .iter()
            .filter(|(_, call)| abandoned(call))
            .map(|(number, call)| (*number, call.host))
            .collect();
        for (number, host) in found {
            if let Some(call) = self.calls.get_mut(&number) {
                call.caller = Caller::Nobody;
            }
            self.send(host, ToHost::Cancel { call: number });
        }
    }

    pub(super) fn polls(&mut self, resource: &str, on: bool) {
        if let Some(id) = self.places.get(resource).copied() {
            self.send(id, ToHost::Polls { name: resource.to_owned(), on });
        }
    }

    pub(super) fn answered(&mut self, call: u64, outcome: &Outcome) -> Option<Call> {
        let call = self.calls.remove(&call)?;
        match outcome {
            Outcome::Done(_) if call.opens => {
                self.opened.insert(call.resource.clone());
            }
            Outcome::Failed { .. } if call.opens && !self.opened.contains(&call.resource) => {
                self.left(&call.resource);
            }
            Outcome::Done(_) | Outcome::Failed { .. } => {}
        }
        Some(call)
    }

    pub(super) fn caller(&self, call: u64) -> Option<&Call> {
        self.calls.get(&call)
    }

    /// The resource is closed, unless it is already being opened again.
    pub(super) fn left(&mut self, resource: &str) {
        if self.calls.values().any(|call| call.opens && call.resource == resource) {
            return;
        }
        self.opened.remove(resource);
        let Some(id) = self.places.remove(resource) else { return };
        let own = self.links.get(&id).is_some_and(|link| link.own);
        if own && !self.places.values().any(|place| *place == id) {
            self.send(id, ToHost::End);
        }
    }

    /// Kills a host, and forgets it with its resources and calls.
    pub(super) fn remove(&mut self, id: HostId) -> Option<Lost> {
        let link = self.links.remove(&id)?;
        if let State::Up(process) = link.state {
            process.kill();
        }
        let resources = self.resources_of(id);
        self.places.retain(|_, place| *place != id);
        self.opened.retain(|resource| !resources.contains(resource));
        let numbers: Vec<u64> =
            self.calls.iter().filter(|(_, call)| call.host == id).map(|(number, _)| *number).collect();
        let calls: Vec<Call> = numbers.iter().filter_map(|number| self.calls.remove(number)).collect();
        let busy: BTreeSet<&String> = calls.iter().map(|call| &call.resource).collect();
        let culprit = if busy.len() == 1 { busy.first().map(|name| (*name).clone()) } else { None };
        Some(Lost { name: link.name, own: link.own, culprit, resources, calls })
    }

    /// An idle host has exited. At the second time, the resource of an isolated host is blamed. If it is the shared host, each resource
    /// gets one of its own, which reveals the faulty one.
    pub(super) fn died_again(&mut self, lost: &Lost) -> Option<String> {
        let Lost { own, resources, .. } = lost;
        let now = self.clock.now();
        self.deaths.retain(|_, at| now.duration_since(*at) < DEATHS_PERIOD);
        let name = if *own { resources.first().cloned()? } else { String::new() };
        let again = !resources.is_empty() && self.deaths.insert(name.clone(), now).is_some();
        if again && !*own {
            self.scatter = Some(now);
        }
        (again && *own).then_some(name)
    }

    fn scatters(&self) -> bool {
        self.scatter.is_some_and(|at| self.clock.since(at) < DEATHS_PERIOD)
    }

    pub(super) fn open_resources(&self) -> impl Iterator<Item = &String> {
        self.places.keys()
    }

    pub(super) fn is_open(&self, resource: &str) -> bool {
        self.places.contains_key(resource)
    }

    pub(super) fn resources_of(&self, id: HostId) -> BTreeSet<String> {
        self.places.iter().filter(|(_, place)| **place == id).map(|(name, _)| name.clone()).collect()
    }

    /// The host of a resource, with all its resources.
    pub(super) fn neighbours(&self, resource: &str) -> Option<(HostId, BTreeSet<String>)> {
        let id = *self.places.get(resource)?;
        Some((id, self.resources_of(id)))
    }

    /// Makes all hosts exit. Their resources keep running.
    pub(super) fn end_all(&mut self) {
        self.send_all(&ToHost::End);
    }
}

pub(super) fn failed(why: String) -> Outcome {
    Outcome::Failed { why, retry: true, elsewhere: true }
}
