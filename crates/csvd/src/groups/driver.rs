//! The one thread that drives all groups of this node.

use super::availability::Sources;
use super::checkpoints::Checkpoints;
use super::hosts::Hosts;
use super::incoming::Incoming;
use super::needs::{Needs, has_same_files};
use super::processes::Launcher;
use super::spec::{node_info, resources_of, spec_of};
use super::{CallKind, Caller, GroupCall, Groups, Message, Observed, Request, migrate};
use crate::node::forwarder::local_kind;
use crate::node::{Callback, LocalNode, Proposer};
use csv_cluster::db::{EventKind, Group, GroupState};
use csv_cluster::groups::leftovers::Leftovers;
use csv_cluster::groups::local::{Config, Effect, Input, LocalGroup, Now, Outcome, Wait, Waits};
use csv_cluster::groups::paused::PausedGuests;
use csv_resource_host::api::NodeInfo;
use csv_resource_host::client::HostEvent;
use csv_resource_host::protocol::Entry;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

const LEASE_EVERY: Duration = Duration::from_millis(500);
/// Limits how long messages can delay the comparison with the database.
const MESSAGES_PER_ROUND: usize = 256;
const CATCH_UP_EVERY: Duration = Duration::from_secs(1);

/// A group that this node owns, or still has to stop.
#[derive(Debug)]
pub(super) struct OwnedGroup {
    pub(super) local: LocalGroup,
    pub(super) config: Option<Config>,
    /// It is being stopped here, unconditionally.
    pub(super) stopped: bool,
    /// The time of the release (Unix ms) that has been started.
    pub(super) leaving: Option<u64>,
}

impl OwnedGroup {
    /// The waits that must hold before `config` is handed in: a resource that is new or names other files needs a lookup first.
    fn waits_before(&self, config: &Config) -> Waits {
        let mut waits = self.local.waits().clone();
        for (name, resource) in &config.resources {
            let known = self.config.as_ref().and_then(|config| config.resources.get(name));
            if !known.is_some_and(|known| has_same_files(known, resource)) {
                waits.entry(name.clone()).or_insert(Wait::Lookup);
            }
        }
        waits
    }

    fn is_starting(&self) -> bool {
        let leaves = |config: &Config| matches!(config.group.state, GroupState::Releasing { .. });
        let is_pending = self.local.state() == GroupState::Pending && !self.local.is_held();
        is_pending && !self.stopped && !self.config.as_ref().is_some_and(leaves)
    }
}

/// Whether this node may run resources.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Membership {
    /// Not known yet, so nothing is started or stopped.
    Starting,
    /// It is up, according to its own database.
    In,
    /// It must have nothing online, for this reason.
    Out(String),
}

/// What the driver drives, besides the database.
pub(super) struct Ports {
    pub(super) launcher: Box<dyn Launcher>,
    pub(super) volumes: Sources,
    pub(super) checkpoints: Arc<Checkpoints>,
    /// Starts a live migration, which ends with [`Message::MoveEnded`].
    pub(super) migrate: Box<dyn Fn(migrate::Order) + Send>,
}

pub(super) struct Driver {
    pub(super) node: LocalNode,
    pub(super) proposer: Proposer,
    pub(super) groups: Arc<Groups>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) migrate: Box<dyn Fn(migrate::Order) + Send>,
    volumes: Sources,
    report_changed: Callback,
    inbox: Receiver<Message>,
    changes: watch::Receiver<u64>,
    pub(super) hosts: Hosts,
    pub(super) info: NodeInfo,
    pub(super) driven: BTreeMap<String, OwnedGroup>,
    pub(super) incoming: BTreeMap<String, Incoming>,
    pub(super) leftovers: Leftovers,
    pub(super) paused: PausedGuests,
    /// The resources in the groups of paused guests. Their next start does not count as a restart.
    pub(super) interrupted: BTreeSet<String>,
    needs: Needs,
    /// Inputs for groups, in order.
    pending: VecDeque<(GroupCall, Input)>,
    /// Starts that wait for their checkpoints to be installed.
    restoring: Vec<(GroupCall, String)>,
    membership: Membership,
    /// This node has applied everything that was committed before it regained quorum.
    caught_up: bool,
    catching_up: Option<Instant>,
    /// The next round compares everything with the database.
    pub(super) stale: bool,
    /// csvd is stopping, so nothing is started.
    finishing: bool,
    leased: Option<Instant>,
    /// The live migrations that have failed recently, by group and target.
    pub(super) moves_failed: BTreeMap<(String, csv_types::NodeId), Instant>,
    /// The groups with a live migration in progress.
    pub(super) migrating: BTreeSet<String>,
}

impl Driver {
    pub(super) fn new(
        proposer: Proposer,
        groups: Arc<Groups>,
        inbox: Receiver<Message>,
        ports: Ports,
        report_changed: Callback,
    ) -> Driver {
        let Ports { launcher, volumes, checkpoints, migrate } = ports;
        let node = volumes.node.clone();
        Driver {
            changes: node.db.changes(),
            info: node_info(&node),
            hosts: Hosts::new(launcher, node.clock.clone()),
            node,
            proposer,
            groups,
            checkpoints,
            migrate,
            volumes,
            report_changed,
            inbox,
            driven: BTreeMap::new(),
            incoming: BTreeMap::new(),
            leftovers: Leftovers::default(),
            paused: PausedGuests::default(),
            interrupted: BTreeSet::new(),
            needs: Needs::default(),
            pending: VecDeque::new(),
            restoring: Vec::new(),
            membership: Membership::Starting,
            caught_up: false,
            catching_up: None,
            stale: true,
            finishing: false,
            leased: None,
            moves_failed: BTreeMap::new(),
            migrating: BTreeSet::new(),
        }
    }

    /// Runs until the node stops. The hosts outlive it.
    pub(super) fn run(mut self) {
        for wrong in self.hosts.adopt_all(&self.info) {
            self.event("", EventKind::ResourceHostEnded, wrong);
        }
        while !self.node.is_stopping() {
            match self.inbox.recv_timeout(self.wait()) {
                Ok(message) => self.take(message),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.round();
        }
    }

    /// Handles the messages that wait, and compares the groups with the database.
    pub(super) fn round(&mut self) {
        for _ in 0..MESSAGES_PER_ROUND {
            let Ok(message) = self.inbox.try_recv() else { break };
            self.take(message);
        }
        self.compare();
    }

    fn wait(&self) -> Duration {
        let now_ms = self.node.clock.boot_ms();
        let deadlines = self.driven.values().filter_map(|driven| driven.local.next_deadline());
        let next_ms = deadlines.min().map(|at| at.saturating_sub(now_ms).max(1));
        let lease =
            LEASE_EVERY.saturating_sub(self.leased.map_or(LEASE_EVERY, |at| self.node.clock.since(at)));
        next_ms.map_or(lease, |ms| lease.min(Duration::from_millis(ms)))
    }

    fn compare(&mut self) {
        let membership = self.membership_now();
        if self.changes.has_changed().unwrap_or(false) || membership != self.membership {
            self.changes.mark_unchanged();
            self.stale = true;
        }
        if let (Membership::Starting | Membership::In, Membership::Out(why)) = (&self.membership, &membership)
            && !self.finishing
        {
            self.pause_guests();
            self.stop_all(why);
        }
        if self.stale {
            self.review_paused();
        }
        if self.leased.is_none_or(|at| self.node.clock.since(at) >= LEASE_EVERY)
            || membership != self.membership
        {
            self.extend_leases(&membership);
        }
        self.membership = membership;
        // First, so that a failure is judged with the outage that caused it.
        self.follow_volumes();
        self.feed_pending();
        if self.stale {
            self.stale = false;
            self.reconcile();
            self.follow_volumes();
        }
        self.tick();
        if self.membership == Membership::In && self.knows_what_is_driven() && !self.finishing {
            self.replace_outdated_host();
        }
        self.hosts.cancel_abandoned();
        self.drop_ended();
        self.stop_leftovers();
        self.feed_pending();
        // In this order, so that the first report of a new incarnation has the paused guests.
        self.report_waiting();
        self.publish();
    }

    fn membership_now(&self) -> Membership {
        if self.node.quorum.is_starting() {
            return Membership::Starting;
        }
        if let Some(why) = self.node.quorum.cut_off() {
            return Membership::Out(why);
        }
        if self.node.is_up() {
            Membership::In
        } else {
            Membership::Out("the cluster has declared this node down".into())
        }
    }

    /// The time until this node fences itself, unless it has another contact.
    pub(super) fn lease_ms(&self) -> u64 {
        let limit_ms = u64::try_from(self.node.contact_limit().as_millis()).unwrap_or(0);
        let last = self.node.quorum.last_contact();
        last.map_or(0, |at_ms| (at_ms + limit_ms).saturating_sub(self.node.quorum.now_ms()))
    }

    fn extend_leases(&mut self, membership: &Membership) {
        self.leased = Some(self.node.clock.now());
        match membership {
            Membership::In => self.hosts.lease(self.lease_ms()),
            Membership::Starting | Membership::Out(_) => self.hosts.ping(),
        }
        for id in self.hosts.silent() {
            self.lose(id, "it is not responding");
        }
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Wake => {}
            Message::Host { id, event } if self.hosts.knows(id) => match event {
                HostEvent::Said(said) => self.host_message(id, said),
                HostEvent::Gone { why } => self.lose(id, &why),
            },
            Message::Host { .. } => {}
            Message::HostUp { id, result } => self.hosts.came_up(id, result),
            Message::Ask { what: Request::Call { resource, entry }, reply }
                if self.paused.contains(&resource) =>
            {
                self.ask_paused(&resource, entry, reply)
            }
            Message::Ask { what, reply } => self.ask(what, reply),
            Message::Expect { reply, .. } if self.finishing => {
                let _gone = reply.send(Err("this node is stopping".to_owned()));
            }
            Message::Expect { group, generation, paused, reply } => {
                self.expect(group, generation, paused, reply);
            }
            // A later step would start something between the cleanup's terminate and its close, and nothing would end that.
            Message::Prepare { group, generation, reply, .. } if !self.expects(&group, generation) => {
                let _gone = reply.send(Err(format!("the move of group {group} was cancelled")));
            }
            Message::Prepare { what, reply, .. } => self.ask(what, reply),
            Message::CancelExpect { group, generation } => self.cancel_expect(&group, generation),
            Message::CaughtUp(done) => {
                self.caught_up = done && self.membership == Membership::In;
                self.stale = true;
            }
            Message::Restored { group, generation, call, result } => {
                self.restored(&GroupCall { group, generation, call }, result);
            }
            Message::Saved { group, generation, input } => {
                self.pending.push_back((GroupCall { group, generation, call: 0 }, *input));
            }
            Message::MoveEnded { group, generation, failed_target } => {
                self.move_ended(&group, generation, failed_target)
            }
            Message::Finish => {
                self.finishing = true;
                self.paused = PausedGuests::default();
                self.stale = true;
            }
            Message::Stop(why) => self.stop_all(&why),
        }
        self.answer_failed_calls();
    }

    fn ask(&mut self, what: Request, reply: super::Reply) {
        if self.membership != Membership::In {
            let _gone = reply.send(Err("this node is currently not in the cluster".to_owned()));
            return;
        }
        match what {
            Request::Open { spec, own_host } => {
                let lease_ms = self.lease_ms();
                self.hosts.open(*spec, false, own_host, lease_ms, &self.info, Caller::External(reply));
            }
            Request::Call { resource, entry } => self.hosts.call(&resource, entry, Caller::External(reply)),
        }
    }

    /// Follows the database.
    fn reconcile(&mut self) {
        match self.membership.clone() {
            Membership::Starting => {}
            Membership::Out(why) => {
                self.caught_up = false;
                if self.finishing {
                    self.incoming.clear();
                }
                // A guest that has arrived may be this node's by now, and then has no other copy.
                self.check_incoming();
                self.stop_all(&why);
            }
            Membership::In if !self.caught_up => self.catch_up(),
            Membership::In => self.follow_database(),
        }
    }

    fn catch_up(&mut self) {
        self.stale = true;
        if self.catching_up.is_some_and(|at| self.node.clock.since(at) < CATCH_UP_EVERY) {
            return;
        }
        self.catching_up = Some(self.node.clock.now());
        let (proposer, groups) = (self.proposer.clone(), self.groups.clone());
        self.node.runtime.spawn(async move {
            let done = proposer.catch_up().await;
            let _full = groups.messages.try_send(Message::CaughtUp(done));
        });
    }

    pub(super) fn stop_all(&mut self, why: &str) {
        let names: Vec<String> = self.driven.keys().cloned().collect();
        for name in names {
            self.stop(&name, why);
        }
    }

    fn stop(&mut self, name: &str, why: &str) {
        let Some(driven) = self.driven.get_mut(name).filter(|driven| !driven.stopped) else { return };
        driven.stopped = true;
        self.feed(name, Input::Stop(why.to_owned()));
    }

    fn follow_database(&mut self) {
        let mine = self.mine();
        let gone: Vec<String> = self
            .driven
            .iter()
            .filter(|(name, driven)| {
                mine.get(*name).is_none_or(|of| of.group.generation != driven.local.generation())
            })
            .map(|(name, _)| name.clone())
            .collect();
        for name in gone {
            self.stop(&name, "this node no longer owns the group");
        }
        if self.finishing {
            self.incoming.clear();
            // A guest that is being sent is taken back first, or it would be ended on both nodes.
            self.cancel_moves();
            let names: Vec<String> =
                self.driven.keys().filter(|name| !self.migrating.contains(*name)).cloned().collect();
            names.iter().for_each(|name| self.feed(name, Input::Release));
            return;
        }
        self.check_incoming();
        self.find_incoming();
        for (name, config) in mine {
            // A guest that was paused during its handover resumes only when that can no longer be committed.
            let is_undecided = self.migrating.contains(&name) && !self.driven.contains_key(&name);
            if self.paused.is_pausing(&name) || is_undecided {
                continue;
            }
            let generation = config.group.generation;
            let driven = self.driven.entry(name.clone()).or_insert_with(|| OwnedGroup {
                local: LocalGroup::new(generation),
                config: None,
                stopped: false,
                leaving: None,
            });
            // The instance of an earlier generation must stop first.
            if driven.stopped || driven.local.generation() != generation {
                continue;
            }
            if driven.config.as_ref() != Some(&config) {
                let waits = driven.waits_before(&config);
                self.feed(&name, Input::Waits(waits));
                self.driven.entry(name.clone()).and_modify(|driven| driven.config = Some(config.clone()));
                self.feed(&name, Input::Config(Box::new(config)));
            }
            self.begin_release(&name);
        }
    }

    /// Tells each group what its resources have to wait for. Groups whose volumes are back start by priority, a few at a time.
    fn follow_volumes(&mut self) {
        let most = {
            let db = self.node.db.read();
            if db.resources.is_empty() && self.driven.is_empty() {
                return;
            }
            usize::try_from(db.settings.max_parallel_starts).unwrap_or(usize::MAX)
        };
        let active = self.driven.values().filter(|driven| !driven.stopped);
        let mut groups: Vec<(&Config, &LocalGroup)> =
            active.filter_map(|driven| Some((driven.config.as_ref()?, &driven.local))).collect();
        groups.sort_by_key(|(config, _)| Reverse(config.group.policy.priority));
        let resources = groups.iter().flat_map(|(config, _)| config.resources.keys()).collect();
        self.needs.refresh(&self.volumes, &resources);
        let mut free =
            most.saturating_sub(self.driven.values().filter(|driven| driven.is_starting()).count());
        let mut changed = Vec::new();
        for (config, local) in groups {
            let waits = local.in_turn(self.needs.waits(&self.volumes, config), &mut free);
            if waits != *local.waits() {
                changed.push((config.group.name.clone(), waits));
            }
        }
        for (name, waits) in changed {
            self.feed(&name, Input::Waits(waits));
        }
    }

    /// The manager lets other groups pass those that wait for a volume.
    fn report_waiting(&self) {
        let waiting = self.driven.iter().filter(|(_, driven)| driven.local.waits_for_volume());
        let waiting: BTreeSet<String> = waiting.map(|(name, _)| name.clone()).collect();
        let before = std::mem::replace(&mut *self.groups.waiting.lock(), waiting.clone());
        let mut paused = self.paused.groups();
        paused.extend(self.arrived_groups());
        let paused_before = std::mem::replace(&mut *self.groups.paused.lock(), paused.clone());
        if before != waiting || paused_before != paused {
            (self.report_changed)();
        }
    }

    fn mine(&self) -> BTreeMap<String, Config> {
        let (me, incarnation) = (self.node.me(), self.node.incarnation());
        let db = self.node.db.read();
        let own = |group: &&Group| {
            group.owner == Some(me) && group.incarnation == incarnation && group.state.owned()
        };
        let config =
            |group: &Group| Config { group: group.clone(), resources: resources_of(&db, &group.name) };
        db.groups.values().filter(own).map(|group| (group.name.clone(), config(group))).collect()
    }

    fn tick(&mut self) {
        let now_ms = self.node.clock.boot_ms();
        let due = |driven: &OwnedGroup| driven.local.next_deadline().is_some_and(|at_ms| at_ms <= now_ms);
        let names: Vec<String> =
            self.driven.iter().filter(|(_, driven)| due(driven)).map(|(name, _)| name.clone()).collect();
        for name in names {
            self.feed(&name, Input::Tick);
        }
        if self.waits_to_move() {
            self.stale = true;
        }
    }

    /// Forgets the groups that have finished stopping.
    fn drop_ended(&mut self) {
        let finishing = self.finishing;
        let ended = |driven: &OwnedGroup| {
            let asked = driven.stopped && driven.local.is_quiet();
            // A group that was stopped before its first configuration has started nothing.
            asked || (driven.stopped && driven.config.is_none()) || (finishing && driven.local.release_done())
        };
        let before = self.driven.len();
        self.driven.retain(|_, driven| !ended(driven));
        self.stale |= before != self.driven.len();
    }

    /// Passes an input to a group, and executes its effects.
    pub(super) fn feed(&mut self, name: &str, input: Input) {
        let Some(driven) = self.driven.get_mut(name) else { return };
        let mut effects = Vec::new();
        let now = Now { now_ms: self.node.clock.boot_ms(), at_unix_ms: self.node.clock.unix_ms() };
        driven.local.step(now, input, &mut effects);
        let generation = driven.local.generation();
        for effect in effects {
            self.execute(name, generation, effect);
        }
        self.answer_failed_calls();
    }

    /// Feeds the inputs that effects have caused. This terminates, because a group waits after a failure.
    pub(super) fn feed_pending(&mut self) {
        while let Some((to, input)) = self.pending.pop_front() {
            if self.driven.get(&to.group).is_some_and(|driven| driven.local.generation() == to.generation) {
                self.feed(&to.group, input);
            }
        }
    }

    pub(super) fn later(&mut self, to: &GroupCall, input: Input) {
        self.pending.push_back((to.clone(), input));
    }

    fn execute(&mut self, name: &str, generation: u64, effect: Effect) {
        let local = |call| GroupCall { group: name.to_owned(), generation, call };
        let entry = |entry: Entry, doing: CallKind, call| (entry, Caller::Group(local(call), doing));
        match effect {
            Effect::Open { resource, call, adopt, own_host } => {
                self.open(&local(call), &resource, adopt, own_host);
            }
            Effect::Online { resource, call } => self.bring_online(local(call), resource),
            Effect::Offline { resource, call } => {
                let (entry, caller) = entry(Entry::Offline, CallKind::Offline, call);
                self.hosts.call(&resource, entry, caller);
            }
            Effect::Terminate { resource, call } => {
                self.restoring.retain(|(waits, of)| !(waits.group == name && *of == resource));
                let (entry, caller) = entry(Entry::Terminate, CallKind::Terminate, call);
                self.hosts.call(&resource, entry, caller);
            }
            Effect::Close { resource, call } => {
                self.hosts.close(&resource, Caller::Group(local(call), CallKind::Close));
            }
            Effect::Cancel { call, .. } => {
                let of = local(call);
                self.restoring.retain(|(waits, _)| *waits != of);
                self.hosts.cancel(|caller| {
                    matches!(caller, Caller::Group(local, _) | Caller::Arrival(local, _) if *local == of)
                });
            }
            Effect::Polls { resource, on } => self.hosts.polls(&resource, on),
            Effect::Event { kind, resource, text } => self.event(&resource, kind, text),
        }
    }

    fn open(&mut self, local: &GroupCall, resource: &str, adopt: bool, own_host: bool) {
        let spec = {
            let db = self.node.db.read();
            let config = self.driven.get(&local.group).and_then(|driven| driven.config.as_ref());
            config.and_then(|config| {
                let of = config.resources.get(resource)?;
                Some(spec_of(&config.group, local.generation, &config.resources, &db.types, of))
            })
        };
        let Some(spec) = spec else {
            let outcome = Outcome::Failed {
                why: "it is no longer in the database".into(),
                retry: true,
                elsewhere: false,
            };
            let (resource, call) = (resource.to_owned(), local.call);
            return self.later(local, Input::Answer { resource, call, outcome });
        };
        self.leftovers.spare(resource);
        self.paused.release(resource);
        if self.membership == Membership::In && adopt && self.interrupted.remove(resource) {
            self.driven.entry(local.group.clone()).and_modify(|driven| driven.local.lease_expired(resource));
        }
        let lease_ms = self.lease_ms();
        let arrives = if adopt { self.arrives(&local.group, resource) } else { None };
        let adopt = adopt && arrives.is_none();
        let caller = match arrives {
            Some(step) => Caller::Arrival(local.clone(), step),
            None if adopt => Caller::Group(local.clone(), CallKind::Adopt),
            None => Caller::Group(local.clone(), CallKind::Open),
        };
        self.hosts.open(spec, adopt, own_host, lease_ms, &self.info, caller);
    }

    fn bring_online(&mut self, local: GroupCall, resource: String) {
        match Some(self.files(&local.group, &resource)).filter(|files| !files.is_empty()) {
            None => self.hosts.call(&resource, Entry::Online, Caller::Group(local, CallKind::Online)),
            Some(files) => {
                self.checkpoints.clone().restore(&local, files);
                self.restoring.push((local, resource));
            }
        }
    }

    fn restored(&mut self, local: &GroupCall, result: Result<(), String>) {
        let Some(at) = self.restoring.iter().position(|(waits, _)| waits == local) else { return };
        let (local, resource) = self.restoring.remove(at);
        match result {
            Ok(()) => self.hosts.call(&resource, Entry::Online, Caller::Group(local, CallKind::Online)),
            Err(why) => {
                let outcome = Outcome::Failed { why, retry: true, elsewhere: true };
                let call = local.call;
                self.later(&local, Input::Answer { resource, call, outcome });
            }
        }
    }

    pub(super) fn event(&self, subject: &str, kind: EventKind, text: String) {
        self.node.event(subject, local_kind(kind), text);
    }

    fn publish(&mut self) {
        let observed: BTreeMap<String, Observed> = self
            .driven
            .iter()
            .filter(|(_, driven)| !driven.stopped && driven.config.is_some())
            .map(|(name, driven)| {
                let local = &driven.local;
                let observed = Observed {
                    generation: local.generation(),
                    state: local.state(),
                    resources: local.statuses(),
                    released: local.release_done(),
                };
                (name.clone(), observed)
            })
            .collect();
        let groups = &self.groups;
        let has_changed = {
            let mut before = groups.observed.lock();
            let has_changed = *before != observed;
            *before = observed;
            has_changed
        };
        if has_changed {
            groups.observed_changed.notify_one();
        }
        let looked = self.membership != Membership::Starting && self.leftovers.all_found();
        let halted = looked && self.driven.is_empty() && !self.anything_left();
        groups.halted.store(halted, Ordering::Release);
        let quiet = halted && self.incoming.is_empty() && self.hosts.open_resources().next().is_none();
        if quiet && self.finishing {
            self.hosts.end_all();
        }
        let driving = !self.driven.is_empty();
        groups.driving.send_if_modified(|was| std::mem::replace(was, driving) != driving);
        groups.quiet.send_if_modified(|was| std::mem::replace(was, quiet) != quiet);
    }

    /// Whether it is safe to stop the resources that no group here manages.
    pub(super) fn knows_what_is_driven(&self) -> bool {
        match self.membership {
            Membership::Starting => false,
            Membership::In => self.caught_up && !self.stale,
            Membership::Out(_) => true,
        }
    }
}
