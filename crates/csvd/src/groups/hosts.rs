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

/// A host that has not answered for so long hangs as a whole.
const SILENT_LIMIT: Duration = Duration::from_secs(30);
/// Hosts that end within this time without a reason end for the same one.
const DEATHS_PERIOD: Duration = Duration::from_secs(600);

/// Number of a host in this csvd.
pub(super) type HostId = u64;

/// A host.
struct Link {
    name: String,
    /// For one resource alone.
    own: bool,
    state: State,
    /// When it said something last, or was asked first since.
    heard: Instant,
}

enum State {
    /// What is to be said when it is there.
    Starting(Vec<ToHost>),
    Up(Box<dyn HostProcess>),
}

/// A call under way.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) host: HostId,
    pub(super) resource: String,
    pub(super) caller: Caller,
    opens: bool,
}

/// A call that failed at once.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) resource: String,
    pub(super) caller: Caller,
    pub(super) why: String,
}

/// What went with a host.
#[derive(Debug)]
pub(super) struct Lost {
    pub(super) name: String,
    /// For one resource alone.
    own: bool,
    pub(super) resources: BTreeSet<String>,
    pub(super) calls: Vec<Call>,
    /// It was the only resource with something under way: the host ended because of it.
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
    /// Hosts that ended for no reason that is known, by their resource; without a name, those for all.
    deaths: BTreeMap<String, Instant>,
    /// Since when every resource gets a host of its own.
    scatter: Option<Instant>,
    /// Hosts whose program has been replaced by an upgrade.
    outdated: BTreeSet<HostId>,
    /// Calls that failed at once, for the driver to answer.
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

    /// Finds the hosts of an earlier csvd. Returns what went wrong, for people.
    pub(super) fn adopt_all(&mut self, node: &NodeInfo) -> Vec<String> {
        let mut wrong = Vec::new();
        for name in self.launcher.list() {
            let number = name.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
            self.last_number = self.last_number.max(number);
            let id = self.next_id();
            match self.launcher.adopt(id, &name, node) {
                Ok(None) => {}
                Ok(Some(host)) => self.take_over(id, &name, host),
                // Its lease ends, and with it what it has; nothing else can be done without knowing its process.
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
            // Of two that have it open, the one where it is not offline counts; the other is of an earlier time.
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

    /// The host will not come up: what was asked of it failed.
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

    /// A host that was taken over from an earlier csvd, runs other software than is installed, has no call under way, and
    /// only resources that `is_adoptable` accepts.
    pub(super) fn take_outdated(&mut self, is_adoptable: impl Fn(&str) -> bool) -> Option<HostId> {
        self.outdated.retain(|id| self.links.contains_key(id));
        let is_idle = |id: &&HostId| {
            self.calls.values().all(|call| call.host != **id)
                && self.places.iter().all(|(resource, host)| host != *id || is_adoptable(resource))
        };
        let idle = self.outdated.iter().find(is_idle).copied();
        idle.inspect(|id| _ = self.outdated.remove(id))
    }

    /// Puts a message into a host's queue.
    fn send(&mut self, id: HostId, message: ToHost) {
        match self.links.get_mut(&id).map(|link| &mut link.state) {
            Some(State::Starting(queue)) => queue.push(message),
            Some(State::Up(process)) => process.send(message),
            None => {}
        }
    }

    /// To everybody who is there.
    fn send_all(&mut self, message: &ToHost) {
        let up = |link: &Link| matches!(link.state, State::Up(_));
        let ids: Vec<HostId> = self.links.iter().filter(|(_, link)| up(link)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.send(id, message.clone()));
    }

    /// Everything may stay online for so long from now on.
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

    /// Is everybody there?
    pub(super) fn ping(&mut self) {
        self.send_all(&ToHost::Ping);
    }

    /// Hosts that have not answered for too long.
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

    /// Is that host one of those that count?
    pub(super) fn knows(&self, id: HostId) -> bool {
        self.links.contains_key(&id)
    }

    fn number_call(&mut self, host: HostId, resource: &str, caller: Caller, opens: bool) -> u64 {
        self.last_call += 1;
        self.calls.insert(self.last_call, Call { host, resource: resource.to_owned(), caller, opens });
        self.last_call
    }

    /// Opens a resource where it is, or in a host of its own, or in the one for all.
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
                // Whatever is said next needs it.
                self.send(id, self.lease_message(lease_ms));
                id
            }
        };
        self.places.insert(spec.name.clone(), id);
        let call = self.number_call(id, &spec.name, caller, true);
        self.send(id, ToHost::Open { call, spec: Box::new(spec), adopt });
    }

    /// Calls an entry point.
    pub(super) fn call(&mut self, resource: &str, entry: Entry, caller: Caller) {
        let Some(id) = self.places.get(resource).copied() else {
            let why = format!("resource {resource} is not open in any resource host on this node");
            self.failed.push_back(Failed { resource: resource.to_owned(), caller, why });
            return;
        };
        let call = self.number_call(id, resource, caller, false);
        self.send(id, ToHost::Call { call, name: resource.to_owned(), entry });
    }

    /// Forgets a resource.
    pub(super) fn close(&mut self, resource: &str, caller: Caller) {
        let Some(id) = self.places.get(resource).copied() else {
            let why = "it is not open".to_owned();
            self.failed.push_back(Failed { resource: resource.to_owned(), caller, why });
            return;
        };
        let call = self.number_call(id, resource, caller, false);
        self.send(id, ToHost::Close { call, name: resource.to_owned() });
    }

    /// Nobody waits any more for the call of that asker.
    pub(super) fn cancel(&mut self, is_it: impl Fn(&Caller) -> bool) {
        let found =
            self.calls.iter().find(|(_, call)| is_it(&call.caller)).map(|(call, of)| (*call, of.host));
        if let Some((call, host)) = found {
            self.send(host, ToHost::Cancel { call });
        }
    }

    /// Whoever asked from outside and does not wait any more: the resource need not go on.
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

    /// An answer: whose it is.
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

    /// Who waits for that call?
    pub(super) fn caller(&self, call: u64) -> Option<&Call> {
        self.calls.get(&call)
    }

    /// It is open no more, unless somebody opens it again already.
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

    /// The host is not there any more, or of no use: it is killed, and forgotten with everything that it had.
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

    /// A host ended while nothing was asked of it. Once is chance; a host of its own that does so again has its only resource to
    /// blame, and where it is the one for all, each gets a host of its own, so that the one at fault shows itself.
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

    /// Resources that are open on this node.
    pub(super) fn open_resources(&self) -> impl Iterator<Item = &String> {
        self.places.keys()
    }

    pub(super) fn is_open(&self, resource: &str) -> bool {
        self.places.contains_key(resource)
    }

    /// What is open in a host.
    pub(super) fn resources_of(&self, id: HostId) -> BTreeSet<String> {
        self.places.iter().filter(|(_, place)| **place == id).map(|(name, _)| name.clone()).collect()
    }

    /// The host of a resource, with all that it has.
    pub(super) fn neighbours(&self, resource: &str) -> Option<(HostId, BTreeSet<String>)> {
        let id = *self.places.get(resource)?;
        Some((id, self.resources_of(id)))
    }

    /// Ends every host; what is online stays as it is.
    pub(super) fn end_all(&mut self) {
        self.send_all(&ToHost::End);
    }
}

/// A failure of a call, in the protocol's words.
pub(super) fn failed(why: String) -> Outcome {
    Outcome::Failed { why, retry: true, elsewhere: true }
}
