//! csvd of one node: consensus, its copy of the database, heartbeats, proposals; [`manager`] on the leader, an [`agent`] for
//! each volume, the [`groups`], the [`witness`]. As crates/csvd, with the pure state machines of csv-cluster.

pub mod agent;
pub mod groups;
pub mod manager;
mod stop;
pub mod witness;

use crate::csvfs::Csvfs;
use crate::event::{Action, Ctx, Input, Message, Observation, Process, Proposed, VolumeNo};
use crate::raft_model::{self, Disk, Entry, Payload, Proposal, Raft, Voter};
use agent::Agent;
use csv_cluster::clock::ClusterClock;
use csv_cluster::contact::Standing;
use csv_cluster::db::{self, ClusterDb, Command, Envelope, Node, NodeState};
use csv_cluster::failover::NodeReport;
use csv_cluster::membership::{self, Heartbeats};
use csv_cluster::quorum::VoterId;
use csv_types::NodeId;
use groups::Groups;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use witness::Host;

/// Between two looks, in milliseconds.
pub const TICK_MS: u64 = 50;
const WATCH_MS: u64 = 200;
const MANAGE_MS: u64 = 200;
const PROPOSE_LIMIT_MS: u64 = 5_000;
const PROPOSE_AGAIN_MS: u64 = 50;
const TRY_MS: u64 = 3_000;

/// What outlives csvd.
#[derive(Debug)]
pub struct Machine {
    /// Disk of the Raft log; outlives a power cut.
    pub disk: Disk,
    /// Incarnation, in the run directory: lost at boot.
    pub incarnation: Option<u64>,
    /// For each volume the incarnation and generation whose key was registered last; beside the incarnation.
    pub registered: Vec<Option<(u64, u32)>>,
    /// Do the LUNs keep registrations? The node knows it from its own.
    pub aptpl: bool,
}

/// A proposal under way.
#[derive(Debug)]
struct Pending {
    envelope: Rc<Envelope>,
    deadline_ms: u64,
    again_ms: u64,
}

/// See the module.
#[derive(Debug)]
pub struct Csvd {
    me: NodeId,
    life: u64,
    /// Its voter.
    pub raft: Raft,
    /// Its copy of the database.
    pub db: ClusterDb,
    /// Entries applied.
    pub applied: usize,
    heartbeats: Heartbeats,
    clock: ClusterClock,
    reports: BTreeMap<NodeId, NodeReport>,
    /// Why it must do no I/O.
    pub cut_off: Option<String>,
    /// It was in contact once since its start.
    contacted: bool,
    /// When it was last known to be in contact with a majority.
    last_contact_ms: Option<u64>,
    /// What a leader has said of this node.
    told: Standing,
    /// The system disk finishes nothing before this time of the simulation.
    pub disk_busy_until_ms: u64,
    held_up_until_ms: u64,
    /// It stood still, and what came meanwhile says nothing of now: this proposal has to be applied first.
    slept: Option<u64>,
    agents: Vec<Agent>,
    /// What it has of groups.
    pub groups: Groups,
    pending: BTreeMap<u64, Pending>,
    /// Nodes that csvfs wants fenced, by the proposal after which it is known here which keys they have.
    fencing: BTreeMap<u64, (VolumeNo, NodeId)>,
    /// Entries of this leader whose answers somebody waits for.
    serving: BTreeMap<usize, (u64, Proposal)>,
    /// The manager's proposals under way, and until when it waits for them.
    managing: (Vec<usize>, u64),
    /// Since when it has led with a majority.
    quorum_since_ms: Option<u64>,
    beat_ms: u64,
    watch_ms: u64,
    manage_ms: u64,
    stopping: Option<stop::Stopping>,

    /// The witness's arbiter, where there is a disk witness.
    pub witness: Option<Host>,
}

impl Csvd {
    /// A new process.
    pub fn start(
        ctx: &mut Ctx<'_>,
        machine: &mut Machine,
        life: u64,
        members: &BTreeSet<Voter>,
        volumes: usize,
        witness: bool,
    ) -> Csvd {
        let now = ctx.mono_ms();
        let wall = ctx.clock.unix_ms(ctx.now_ms);
        machine.incarnation.get_or_insert(wall);
        let me = ctx.me;
        let raft = Raft::start(me.0.into(), members.clone(), &machine.disk, now, ctx.rng);
        Csvd {
            me,
            life,
            raft,
            db: ClusterDb::default(),
            applied: 0,
            heartbeats: Heartbeats::new(&db::Settings::default(), now),
            clock: ClusterClock::new(wall, now),
            reports: BTreeMap::new(),
            cut_off: Some("this node has just started".into()),
            contacted: false,
            last_contact_ms: None,
            told: Standing::default(),
            disk_busy_until_ms: 0,
            held_up_until_ms: 0,
            slept: None,
            agents: (0..volumes).map(|volume| Agent::new(volume, now)).collect(),
            groups: Groups::default(),
            pending: BTreeMap::new(),
            fencing: BTreeMap::new(),
            serving: BTreeMap::new(),
            managing: (Vec::new(), 0),
            quorum_since_ms: None,
            beat_ms: 0,
            watch_ms: 0,
            manage_ms: 0,
            stopping: None,
            witness: witness.then(|| Host::new(me, members.clone())),
        }
    }

    /// An input of this process.
    pub fn input(&mut self, ctx: &mut Ctx<'_>, machine: &mut Machine, csvfs: &[Option<Csvfs>], input: Input) {
        match input {
            Input::Tick => {
                self.tick(ctx, machine, csvfs);
                self.drive_groups(ctx, machine, None);
                self.drive_stop(ctx, machine);
                ctx.after(TICK_MS, Process::Csvd, Input::Tick);
            }
            Input::HostSaid(said) => self.drive_groups(ctx, machine, Some(said)),
            Input::Message(from, message) => self.message(ctx, from, message),
            Input::Synced => self.raft.end_sync(&mut machine.disk),
            Input::Lun(volume, answer) => self.agent_lun(ctx, machine, volume, &answer),
            Input::Ordered(volume, id, result) => self.agent_ordered(volume, id, result),
            Input::FenceWanted(volume, node) if ctx.bugs.fenced_by_stale_log => {
                self.have_fenced(ctx, volume, node);
            }
            Input::FenceWanted(volume, node) => {
                let number = self.ask_majority(ctx, machine);
                self.fencing.insert(number, (volume, node));
            }
            Input::Witness { .. } | Input::WitnessState(..) | Input::WitnessSynced(..) => {
                if let Some(host) = &mut self.witness {
                    host.input(ctx, input);
                }
            }
            Input::Order(..)
            | Input::Submit(_)
            | Input::ClientIo(..)
            | Input::OwnerIo(..)
            | Input::Host(_) => {}
        }
        self.settle(ctx);
        for volume in 0..self.agents.len() {
            self.waited(ctx, volume);
        }
        // What was applied may need something done.
        for volume in (0..self.agents.len()).take(if self.has_volumes() { usize::MAX } else { 0 }) {
            self.look(ctx, machine, csvfs, volume);
        }
        self.settle(ctx);
    }

    /// openraft does nothing while its storage writes, which is noticed when that takes long.
    fn is_held_up(&self, ctx: &Ctx<'_>) -> bool {
        ctx.now_ms < self.held_up_until_ms
    }

    /// Carries out what consensus wants, and applies what is committed.
    fn settle(&mut self, ctx: &mut Ctx<'_>) {
        if self.raft.begin_sync() {
            let slow = if ctx.rng.chance(10) { 80 } else { 5 };
            let busy_ms = self.disk_busy_until_ms.saturating_sub(ctx.now_ms);
            let took = ctx.rng.range(1, slow) + busy_ms;
            if busy_ms > 0 {
                self.held_up_until_ms = ctx.now_ms + took;
            }
            ctx.after(took, Process::Csvd, Input::Synced);
        }
        for (to, message) in self.raft.outbox() {
            send_raft(ctx, self.raft.id, to, message);
        }
        if self.raft.leads() {
            ctx.observe(Observation::Leads(self.raft.id, self.raft.term));
        }
        self.apply(ctx);
    }

    fn apply(&mut self, ctx: &mut Ctx<'_>) {
        while self.applied < self.raft.commit {
            self.applied += 1;
            let index = self.applied;
            let entry = self.raft.log[index - 1].clone();
            let answer = match &entry.payload {
                Payload::Command(envelope, _) => Some(self.db.apply(envelope)),
                Payload::Noop | Payload::Voters(_) => None,
            };
            if let Payload::Command(_, Some((by, number))) = &entry.payload
                && *by == self.me
            {
                self.agent_applied(*number);
                self.groups_applied(*number);
                if let Some((volume, node)) = self.fencing.remove(number) {
                    self.have_fenced(ctx, volume, node);
                }
                self.slept = self.slept.filter(|waits| waits != number);
            }
            let (seen, told) = (entry.clone(), answer.clone());
            ctx.observe(Observation::Applied { index, entry: seen, answer: told });
            self.acknowledge(ctx, index, &entry, answer.as_ref());
        }
    }

    /// Whoever waits for the entry is told.
    fn acknowledge(&mut self, ctx: &mut Ctx<'_>, index: usize, entry: &Entry, answer: Option<&db::Answer>) {
        let Some((term, proposal)) = self.serving.remove(&index) else { return };
        let same =
            term == entry.term && matches!(&entry.payload, Payload::Command(_, Some(p)) if *p == proposal);
        let Some(answer) = answer.filter(|_| same) else { return };
        ctx.observe(Observation::Acknowledged(index, proposal));
        let outcome = Proposed::Answer(answer.clone());
        ctx.send(proposal.0, Message::Proposed { proposal, outcome });
    }

    fn tick(&mut self, ctx: &mut Ctx<'_>, machine: &mut Machine, csvfs: &[Option<Csvfs>]) {
        let now = ctx.mono_ms();
        if !self.is_held_up(ctx) {
            self.raft.tick(now, ctx.rng);
        }
        if now >= self.beat_ms {
            self.beat_ms = now + self.db.settings.heartbeat_ms;
            self.beat(ctx, machine);
        }
        if now >= self.watch_ms {
            self.watch_ms = now + WATCH_MS;
            self.watch(ctx, machine, csvfs);
        }
        if now >= self.manage_ms {
            self.manage_ms = now + MANAGE_MS;
            self.manage(ctx, machine);
        }
        self.repeat_proposals(ctx);
        if let Some(host) = &mut self.witness {
            host.tick(ctx);
        }
    }

    // ---- membership ------------------------------------------------------------------------------------------

    fn own_report(&self, machine: &Machine) -> NodeReport {
        let volumes = self.agents.iter().map(|agent| (volume_name(agent.volume), agent.report.clone()));
        let incarnation = machine.incarnation.unwrap_or(0);
        NodeReport {
            incarnation,
            volumes: volumes.collect(),
            paused_groups: self.groups.paused_groups(&self.db, incarnation),
            ..NodeReport::default()
        }
    }

    fn beat(&mut self, ctx: &mut Ctx<'_>, machine: &Machine) {
        let report = self.own_report(machine);
        for node in self.db.nodes.keys().copied().filter(|node| *node != self.me).collect::<Vec<_>>() {
            let (incarnation, report) = (report.incarnation, Box::new(report.clone()));
            let time = self.raft.leads().then(|| (self.raft.term, self.cluster_ms(ctx)));
            let log_index = index(self.raft.log.len());
            let standing = self
                .speaks_since_ms(ctx)
                .map(|age_ms| Standing::of(&self.db, &self.heartbeats, node, age_ms, log_index));
            let sent_ms = ctx.mono_ms();
            ctx.send(node, Message::Beat { incarnation, sent_ms, report, time, standing });
        }
    }

    /// As `csv_raft::Metrics::speaks_since_ms`.
    fn speaks_since_ms(&self, ctx: &Ctx<'_>) -> Option<u64> {
        let own = self.applied > 0 && self.raft.log[self.applied - 1].term == self.raft.term;
        let age_ms = self.raft.quorum_age_ms(ctx.mono_ms());
        age_ms.filter(|age_ms| own && *age_ms <= raft_model::LEASE_MS)
    }

    fn heartbeat(&mut self, ctx: &mut Ctx<'_>, input: &membership::Input) {
        let mut out = Vec::new();
        self.heartbeats.step(input, &mut out);
        for output in out {
            match output {
                membership::Output::Missed { node, .. } => {
                    ctx.note(format!("{} misses {node}", self.me));
                    self.reports.remove(&node);
                }
                membership::Output::Slept { .. } => self.slept = Some(0),
                membership::Output::Heard { .. } => {}
            }
        }
    }

    fn watch(&mut self, ctx: &mut Ctx<'_>, machine: &mut Machine, csvfs: &[Option<Csvfs>]) {
        let now = ctx.mono_ms();
        let others = self.db.nodes.keys().copied().filter(|node| *node != self.me).collect();
        self.heartbeats.set_peers(&others);
        self.heartbeats.follow(&self.db);
        self.heartbeat(ctx, &membership::Input::Tick { at_ms: now });
        let limit_ms = csv_cluster::timers::Timers::of(&self.db).self_fence_ms;
        if let Some(asked) = self.slept
            && !self.pending.contains_key(&asked)
        {
            self.slept = Some(self.ask_majority(ctx, machine));
        }
        if self.slept.is_none() {
            let led_ms = self.raft.quorum_age_ms(now).map(|age_ms| now.saturating_sub(age_ms));
            let told_ms = self.told.contact_ms(machine.incarnation.unwrap_or(0), index(self.applied));
            self.last_contact_ms = self.last_contact_ms.max(led_ms).max(told_ms);
        }
        let is_near = |at_ms: u64| now.saturating_sub(at_ms) <= limit_ms;
        let cut_off = !self.db.initialised() || !self.last_contact_ms.is_some_and(is_near);
        if cut_off != self.cut_off.is_some() {
            ctx.note(format!("{} cut off: {cut_off}", self.me));
            self.cut_off = cut_off.then(|| "no contact with the majority".into());
        }
        self.contacted |= !cut_off;
        self.renew_incarnation(ctx, machine, csvfs);
    }

    /// A node that the cluster has given up begins a new life, once nothing of the former one is left.
    fn renew_incarnation(&mut self, ctx: &mut Ctx<'_>, machine: &mut Machine, csvfs: &[Option<Csvfs>]) {
        let now = machine.incarnation.unwrap_or(0);
        let Some(known) =
            self.db.nodes.get(&self.me).filter(|node| is_given_up(node, now)).map(|node| node.incarnation)
        else {
            return;
        };
        let quiet = |csvfs: &Option<Csvfs>| {
            csvfs.as_ref().is_none_or(|csvfs| {
                csvfs.role() == csv_cluster::agent::Role::Nobody && csvfs.client.suspended
            })
        };
        if self.groups.is_finishing
            || self.cut_off.is_some()
            || !csvfs.iter().all(quiet)
            || !self.groups.quiet
        {
            return;
        }
        let next = ctx.clock.unix_ms(ctx.now_ms).max(known + 1).max(now + 1);
        machine.incarnation = Some(next);
        ctx.note(format!("{} begins incarnation {next}", self.me));
    }

    // ---- messages --------------------------------------------------------------------------------------------

    fn message(&mut self, ctx: &mut Ctx<'_>, from: NodeId, message: Message) {
        match message {
            Message::Raft { from, to, message } => {
                if to == self.raft.id {
                    // What comes while it is held up is lost, as when a call takes too long.
                    if !self.is_held_up(ctx) {
                        self.raft.receive(ctx.mono_ms(), from, message, ctx.rng);
                    }
                } else if let Some(host) = &mut self.witness {
                    host.receive(ctx, from, message);
                }
            }
            Message::Beat { incarnation, sent_ms, report, time, standing } => {
                let at_ms = ctx.mono_ms();
                self.told = standing.unwrap_or(self.told);
                if ctx.bugs.contact_by_hearing && standing.is_some() {
                    self.last_contact_ms = Some(at_ms);
                }
                if let Some((_, unix_ms)) = time.filter(|(term, _)| *term == self.raft.term) {
                    self.clock.follow(unix_ms, at_ms);
                }
                self.heartbeat(ctx, &membership::Input::Beat { from, incarnation, sent_ms, at_ms });
                self.reports.insert(from, *report);
            }
            Message::Propose { proposal, envelope } => {
                let envelope = Rc::new(Envelope { at_unix_ms: self.cluster_ms(ctx), ..(*envelope).clone() });
                let Some((index, term)) = self.raft.propose(Payload::Command(envelope, Some(proposal)))
                else {
                    let outcome = Proposed::NotLeader;
                    ctx.send(from, Message::Proposed { proposal, outcome });
                    return;
                };
                self.raft.tick(ctx.mono_ms(), ctx.rng);
                self.serving.insert(index, (term, proposal));
            }
            Message::Proposed { proposal, outcome } => match outcome {
                Proposed::NotLeader => {
                    if let Some(pending) = self.pending.get_mut(&proposal.1) {
                        pending.again_ms = ctx.mono_ms() + PROPOSE_AGAIN_MS;
                    }
                }
                Proposed::Answer(answer) => {
                    if self.pending.remove(&proposal.1).is_some() {
                        let result = answer.map(drop).map_err(|refused| refused.to_string());
                        self.agent_proposed(proposal.1, result);
                    }
                }
            },
            Message::Csvfs { .. } => {}
        }
    }

    fn propose(&mut self, ctx: &mut Ctx<'_>, command: Command) -> u64 {
        let number = ctx.number();
        let envelope = Rc::new(command.by(self.me, self.cluster_ms(ctx)));
        let deadline_ms = ctx.mono_ms() + PROPOSE_LIMIT_MS;
        self.pending.insert(number, Pending { envelope, deadline_ms, again_ms: 0 });
        self.repeat_proposals(ctx);
        number
    }

    /// Proposes what changes nothing: when it is applied here, everything is known that was decided before.
    fn ask_majority(&mut self, ctx: &mut Ctx<'_>, machine: &Machine) -> u64 {
        let (node, incarnation) = (self.me, machine.incarnation.unwrap_or(0));
        self.propose(ctx, Command::NodeUp { node, incarnation })
    }

    fn repeat_proposals(&mut self, ctx: &mut Ctx<'_>) {
        let now = ctx.mono_ms();
        let over: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| now >= pending.deadline_ms)
            .map(|(id, _)| *id)
            .collect();
        for number in over {
            self.pending.remove(&number);
            self.fencing.remove(&number);
            self.agent_proposed(number, Err("outcome not known".into()));
        }
        let Some(leader) = self.raft.leader.and_then(|leader| VoterId(leader).node()) else { return };
        for (number, pending) in &mut self.pending {
            if now >= pending.again_ms {
                // An unanswered try may have been carried out: commands may be repeated.
                pending.again_ms = now + TRY_MS;
                let proposal = (self.me, *number);
                ctx.send(leader, Message::Propose { proposal, envelope: pending.envelope.clone() });
            }
        }
    }

    /// What time it is in the cluster.
    fn cluster_ms(&self, ctx: &Ctx<'_>) -> u64 {
        if ctx.bugs.wall_clock_decides {
            return ctx.clock.unix_ms(ctx.now_ms);
        }
        self.clock.now(ctx.mono_ms())
    }

    /// For the checks and faults: its life.
    #[must_use]
    pub fn life(&self) -> u64 {
        self.life
    }
}

/// See csvd's `local.rs`.
fn is_given_up(node: &Node, incarnation: u64) -> bool {
    match node.state {
        // Greater: the clock was set back before the last boot.
        NodeState::Down => node.incarnation >= incarnation,
        NodeState::Up | NodeState::Isolated => node.incarnation > incarnation,
        NodeState::Joining => false,
    }
}

/// An index of the log as the messages have it.
fn index(entries: usize) -> u64 {
    u64::try_from(entries).unwrap_or(u64::MAX)
}

/// Name of a volume in the database.
#[must_use]
pub fn volume_name(volume: usize) -> String {
    format!("Volume{}", volume + 1)
}

/// Who has the witness is not known: every node is asked.
fn send_raft(ctx: &mut Ctx<'_>, from: Voter, to: Voter, message: raft_model::Message) {
    if let Some(node) = VoterId(to).node() {
        ctx.send(node, Message::Raft { from, to, message });
    } else {
        ctx.out.push(Action::Broadcast(Message::Raft { from, to, message }));
    }
}
