//! Graceful stops and live migrations, and what they must not do to a guest: take its power or its storage.

use super::{Event, Mend, Sim};
use crate::event::Observation;
use crate::faults::Fault;
use crate::raft_model::Payload;
use csv_cluster::db::{Applied, Command, GroupState, MoveCause, MoveKind};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

const WATCH_MS: u64 = 500;
/// The longest that a running guest may wait for its volume: a planned move whose fence waits for a lease, and a
/// failover after a crash.
const STALL_MS: [u64; 2] = [2 * crate::LEASE_MS, 30_000];

#[derive(Debug, Default)]
pub(super) struct Stops {
    reboots_ms: BTreeMap<NodeId, u64>,
    crashed: BTreeSet<NodeId>,
    /// A crash has cost the others their quorum, which no order of stops can prevent.
    is_beyond_help: bool,
    /// For each node with a running guest: what it had got done on the first volume, and since when.
    progress: BTreeMap<NodeId, (u64, u64)>,
    /// The highest entry of the log that was followed.
    index: usize,
    pub(super) shutdowns: u64,
    pub(super) migrations: u64,
}

impl Stops {
    pub(super) fn note_crash(&mut self, node: NodeId) {
        self.crashed.insert(node);
    }
}

impl Sim {
    pub(super) fn order_stop_or_move(&mut self, fault: &Fault) {
        if let Fault::Stop(id, reboot_ms) = *fault {
            self.stops.reboots_ms.extend(reboot_ms.map(|ms| (id, ms)));
            self.with_node(id, |node, _| node.csvd.iter_mut().for_each(crate::csvd::Csvd::begin_stop));
        } else if let Fault::Migrate(name, to) = *fault {
            let Some(generation) = self.oracle.db.groups.get(name).map(|group| group.generation) else {
                return;
            };
            let (how, cause, reason) = (MoveKind::Live, MoveCause::Order, String::new());
            self.admin(&Command::GroupRelease {
                name: name.into(),
                generation,
                to: Some(to),
                how,
                reason,
                cause,
            });
        } else {
            self.admin(&Command::ClusterShutdown { reason: String::new() });
        }
    }

    fn harm(&mut self, what: String) {
        self.note_lost_quorum();
        if !self.stops.is_beyond_help {
            self.break_with(Err(what));
        }
    }

    fn note_lost_quorum(&mut self) {
        let mut survivors = self
            .nodes
            .values()
            .filter(|node| node.host.as_ref().is_some_and(|host| host.guests().next().is_some()));
        self.stops.is_beyond_help |= !self.stops.crashed.is_empty()
            && survivors.any(|node| {
                node.csvd.as_ref().is_some_and(|csvd| csvd.has_no_leader(node.clock.mono_ms(self.now_ms)))
            });
    }

    pub(super) fn end_volumes(&mut self, id: NodeId) {
        let guest = self.nodes.get(&id).and_then(|node| node.host.as_ref()?.guests().next().cloned());
        if let Some(guest) = guest {
            self.harm(format!("{id} unmounts its volumes under {guest}"));
        }
        (0..self.plan.volumes).for_each(|volume| self.kill_csvfs(id, volume));
    }

    pub(super) fn power_off(&mut self, id: NodeId) {
        self.note(&format!("{id} powers off"));
        self.with_node(id, |node, ctx| node.power_off(ctx));
        if let Some(in_ms) = self.stops.reboots_ms.remove(&id).or(self.quiet.is_some().then_some(2_000)) {
            self.schedule(in_ms, Event::Mend(Mend::Boot(id)));
        }
    }

    /// Comes before the oracle has seen the observation.
    pub(super) fn follow_guests(&mut self, id: NodeId, seen: &Observation) {
        if !self.plan.stops {
            return;
        }
        if let Observation::GuestKilled(guest) = seen {
            self.harm(format!("{id} cuts the power of {guest}"));
        }
        self.stops.shutdowns += u64::from(matches!(seen, Observation::GuestShutDown));
        let Observation::Applied { index, entry, answer } = seen else { return };
        let is_new = *index > self.stops.index;
        self.stops.index = self.stops.index.max(*index);
        if let (true, Payload::Command(envelope, _), Some(Ok(applied))) = (is_new, &entry.payload, answer)
            && let Command::GroupMigrated { name, generation, node } = &envelope.command
            && *applied != Applied::Unchanged
            && let Some(GroupState::Releasing { to: Some(to), .. }) =
                self.oracle.db.groups.get(name).map(|group| &group.state)
        {
            self.hand_over(name, generation + 1, *node, *to);
        }
    }

    /// From the moment of the commit, the guest's memory on the target is its only copy.
    fn hand_over(&mut self, group: &str, generation: u64, from: NodeId, to: NodeId) {
        let guest = format!("the-{group}");
        self.stops.migrations += 1;
        self.nodes
            .get_mut(&from)
            .and_then(|node| node.host.as_mut())
            .into_iter()
            .for_each(|host| host.send_away(&guest));
        let target = self.nodes.get_mut(&to).and_then(|node| node.host.as_mut().zip(node.csvd.as_mut()));
        match target.filter(|(_, csvd)| !csvd.groups.is_finishing) {
            Some((host, csvd)) => {
                host.receive(&guest, generation);
                csvd.groups.receive(group, generation);
            }
            None if self.stops.crashed.contains(&to) => {}
            None => self.harm(format!("{guest} is handed over to {to}, which has stopped")),
        }
    }

    pub(super) fn watch_guests(&mut self) {
        self.note_lost_quorum();
        let has_guest =
            |node: &&crate::node::Node| node.host.as_ref().is_some_and(|host| host.guests().next().is_some());
        let hosts = Vec::from_iter(self.nodes.values().filter(has_guest).map(|node| node.id));
        self.stops.progress.retain(|node, _| hosts.contains(node));
        for node in hosts {
            let done = self.oracle.progress.get(&(0, node)).copied().unwrap_or(0);
            let known = self.stops.progress.entry(node).or_insert((done, self.now_ms));
            if known.0 != done {
                *known = (done, self.now_ms);
            }
            let stalled_ms = self.now_ms - known.1;
            if stalled_ms > STALL_MS[usize::from(!self.stops.crashed.is_empty())] {
                self.harm(format!("the guests of {node} have been without storage for {stalled_ms} ms"));
            }
        }
        self.schedule(WATCH_MS, Event::WatchGuests);
    }
}
