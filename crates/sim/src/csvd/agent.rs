//! The agent of one volume on a node. What it does is decided by [`csv_cluster::agent`]; here it asks csvfs,
//! the LUN and the majority, and waits for their answers. As csvd's `agent.rs`.

use super::{Csvd, Machine, volume_name};
use crate::csvfs::Csvfs;
use crate::event::{Action, Ctx, Input, Observation, Process, Reply, VolumeNo};
use crate::world::lun::{Answer, Request};
use csv_cluster::agent::{
    Effect, Executor, Local, Next, Order, Outcome, Role, Seen, Step, may_start, next_step,
};
use csv_cluster::db::{Command, MemberState};
use csv_cluster::failover::{PathState, VolumeReport};
use csv_types::NodeId;

const LOOK_EVERY_MS: u64 = 250;
const RETRY_MS: (u64, u64) = (100, 5_000);

/// Whose answer is waited for.
#[derive(Debug)]
enum Waiting {
    Nobody,
    /// The majority has to answer this proposal.
    Proposed(u64),
    /// It has to be applied here.
    Applied(u64),
    /// csvfs, in that life, has to carry the order out.
    Ordered {
        id: u64,
        life: u64,
    },
    /// The LUN is to answer: to a question for this key, or to something else.
    Lun(Option<u64>),
    /// That time has to come.
    Until(u64),
}

/// See the module.
#[derive(Debug)]
pub struct Agent {
    /// Its volume.
    pub volume: VolumeNo,
    executor: Executor,
    step: Step,
    waiting: Waiting,
    outcome: Option<Outcome>,
    look_ms: u64,
    seen: usize,
    retry_ms: u64,
    /// Keys that were on the LUN when it was looked, and those that are being taken off it.
    registered_keys: Vec<u64>,
    victims: Vec<u64>,
    /// What is told to the others.
    pub report: VolumeReport,
}

impl Agent {
    pub(super) fn new(volume: VolumeNo, now_ms: u64) -> Agent {
        Agent {
            volume,
            executor: Executor::default(),
            step: Step::Wait,
            waiting: Waiting::Nobody,
            outcome: None,
            look_ms: now_ms,
            seen: 0,
            retry_ms: RETRY_MS.0,
            registered_keys: Vec::new(),
            victims: Vec::new(),
            report: VolumeReport::default(),
        }
    }

    fn came(&mut self, outcome: Outcome) {
        self.waiting = Waiting::Nobody;
        self.outcome = Some(outcome);
    }

    fn done(&mut self) {
        self.retry_ms = RETRY_MS.0;
        self.look_ms = 0;
    }

    fn failed(&mut self, ctx: &mut Ctx<'_>, why: &str) {
        ctx.note(format!("{} agent {}: {:?}: {why}", ctx.me, self.volume, self.step));
        self.look_ms = ctx.mono_ms() + self.retry_ms;
        self.seen = usize::MAX;
        self.retry_ms = (self.retry_ms * 2).min(RETRY_MS.1);
    }

    fn lun(&mut self, ctx: &mut Ctx<'_>, request: Request) {
        self.waiting = Waiting::Lun(None);
        ctx.out.push(Action::Lun(self.volume, request, Reply::Csvd));
    }

    /// Nothing of these can land any more.
    fn fenced(&mut self, ctx: &mut Ctx<'_>) {
        let victims = std::mem::take(&mut self.victims);
        if !victims.is_empty() {
            ctx.observe(Observation::Fenced(self.volume, victims));
        }
    }
}

/// What the executor is asked.
enum Ask {
    Begin(Step),
    Answer(Outcome),
}

impl Csvd {
    /// Looks what is to be done about a volume, and does as much of it as can be done now.
    pub(super) fn look(
        &mut self,
        ctx: &mut Ctx<'_>,
        machine: &mut Machine,
        csvfs: &[Option<Csvfs>],
        volume: VolumeNo,
    ) {
        let csvfs = csvfs.get(volume).and_then(Option::as_ref);
        let agent = &mut self.agents[volume];
        if let Waiting::Ordered { life, .. } = &agent.waiting
            && csvfs.is_none_or(|csvfs| csvfs.life != *life)
        {
            agent.came(Outcome::Failed("csvfs has ended".into()));
        }
        self.go_on(ctx, machine, csvfs, volume);
        let (now, agent) = (ctx.mono_ms(), &mut self.agents[volume]);
        let news = agent.seen != self.applied && agent.seen != usize::MAX;
        if !matches!(agent.waiting, Waiting::Nobody) || !self.contacted || (now < agent.look_ms && !news) {
            return;
        }
        (agent.seen, agent.look_ms) = (self.applied, now + LOOK_EVERY_MS);
        let role = csvfs.map_or(Role::Gone, Csvfs::role);
        let answers = !matches!(role, Role::Gone | Role::Silent);
        let failed = csvfs.is_some_and(|csvfs| csvfs.client.path_failed);
        agent.report = VolumeReport {
            path: if failed { PathState::Failed } else { PathState::Good },
            csvfs: answers,
            role_epoch: if let Role::Owner(epoch) = role { epoch.0 } else { 0 },
            seen_online_epoch: self.db.volumes.get(&volume_name(volume)).map(|record| record.online_epoch()),
            ..VolumeReport::default()
        };
        let Some(step) = self.decide(ctx, machine, csvfs, role, volume) else { return };
        self.advance(ctx, machine, csvfs, volume, Ask::Begin(step));
        self.go_on(ctx, machine, csvfs, volume);
    }

    /// Goes on with the step as long as answers are there.
    fn go_on(&mut self, ctx: &mut Ctx<'_>, machine: &mut Machine, csvfs: Option<&Csvfs>, volume: VolumeNo) {
        while let Some(outcome) = self.agents[volume].outcome.take() {
            self.advance(ctx, machine, csvfs, volume, Ask::Answer(outcome));
        }
    }

    fn decide(
        &self,
        ctx: &mut Ctx<'_>,
        machine: &Machine,
        csvfs: Option<&Csvfs>,
        role: Role,
        volume: VolumeNo,
    ) -> Option<Step> {
        let executor = &self.agents[volume].executor;
        let record = self.db.volumes.get(&volume_name(volume))?;
        let local = Local {
            me: self.me,
            incarnation: machine.incarnation.unwrap_or(0),
            cut_off: self.cut_off.clone(),
            path: true,
            role,
            suspended: csvfs.is_some_and(|csvfs| csvfs.client.suspended),
            fenced: executor.is_key_lost() || csvfs.is_some_and(|csvfs| csvfs.client.refused),
            registered: executor.registered(),
            fenced_others: executor.fenced_for(record.epoch),
            has_successor: false,
        };
        if role == Role::Gone && may_start(&self.db, record, &local) {
            ctx.out.push(Action::StartCsvfs(volume));
        }
        Some(next_step(&self.db, record, &local))
    }

    /// Asks the executor what comes next, and begins it.
    fn advance(
        &mut self,
        ctx: &mut Ctx<'_>,
        machine: &mut Machine,
        csvfs: Option<&Csvfs>,
        volume: VolumeNo,
        ask: Ask,
    ) {
        let Some(record) = self.db.volumes.get(&volume_name(volume)) else { return };
        let agent = &mut self.agents[volume];
        let role = csvfs.map_or(Role::Gone, Csvfs::role);
        let seen = Seen {
            db: &self.db,
            volume: record,
            me: self.me,
            incarnation: machine.incarnation.unwrap_or(0),
            now_ms: ctx.mono_ms(),
            noted: machine.registered[volume].filter(|_| !ctx.bugs.key_revived),
            owns: if let Role::Owner(epoch) = role { Some(epoch) } else { None },
            in_use: csvfs
                .is_some_and(|csvfs| !csvfs.dead && !csvfs.client.suspended && !csvfs.client.refused),
            path_failed: csvfs.is_some_and(|csvfs| csvfs.client.path_failed)
                && !ctx.bugs.closed_with_io_unknown,
            broken: false,
        };
        let next = match ask {
            Ask::Begin(step) => {
                if step != Step::Wait {
                    ctx.note(format!("{} volume {volume}: {step:?}", self.me));
                }
                // The victims of a preemption that has failed are not fenced.
                agent.victims.clear();
                let next = agent.executor.begin(&step, &seen);
                agent.step = step;
                if agent.step == Step::Wait && next == Next::Done {
                    return;
                }
                next
            }
            Ask::Answer(outcome) => agent.executor.answer(outcome, &seen),
        };
        match next {
            Next::Done => agent.done(),
            Next::Failed(why) => agent.failed(ctx, &why),
            Next::Do(effect) => self.perform(ctx, machine, csvfs, volume, effect),
        }
    }

    fn perform(
        &mut self,
        ctx: &mut Ctx<'_>,
        machine: &mut Machine,
        csvfs: Option<&Csvfs>,
        volume: VolumeNo,
        effect: Effect,
    ) {
        let agent = &mut self.agents[volume];
        match effect {
            // The kernel still has I/O of a process that was killed.
            Effect::SeeNothingLeft | Effect::SeeClosed { .. } if csvfs.is_some_and(|csvfs| csvfs.dead) => {
                agent.came(Outcome::Failed("the LUN is still in use here".into()));
            }
            Effect::SeeNothingLeft | Effect::SeeClosed { .. } => agent.came(Outcome::Done),
            Effect::Propose(command) => {
                let number = self.propose(ctx, *command);
                self.agents[volume].waiting = Waiting::Proposed(number);
            }
            Effect::Confirm if ctx.bugs.registration_not_confirmed => agent.came(Outcome::Done),
            Effect::Confirm => {
                let number = self.ask_majority(ctx, machine);
                self.agents[volume].waiting = Waiting::Applied(number);
            }
            Effect::Order(order) => match csvfs {
                Some(csvfs) => {
                    let id = ctx.number();
                    agent.waiting = Waiting::Ordered { id, life: csvfs.life };
                    ctx.after(1, Process::Csvfs(volume), Input::Order(id, order));
                }
                // It has nothing that it would have to give up.
                None if matches!(order, Order::HandOver { .. }) => agent.came(Outcome::Done),
                None => agent.came(Outcome::Failed("csvfs does not run".into())),
            },
            Effect::NoteKey { key } => {
                machine.registered[volume] = Some(key);
                agent.came(Outcome::Done);
            }
            Effect::LookForKey { key } => {
                agent.lun(ctx, Request::ReadKeys);
                agent.waiting = Waiting::Lun(Some(key));
            }
            Effect::Register { key, .. } => agent.lun(ctx, Request::Register { key }),
            Effect::Unregister { key } => agent.lun(ctx, Request::Unregister { key }),
            Effect::ReadKeys => agent.lun(ctx, Request::ReadKeys),
            Effect::Preempt { .. }
                if ctx.bugs.take_without_fence && matches!(agent.step, Step::Take { .. }) =>
            {
                agent.came(Outcome::Preempted { landed: true });
            }
            Effect::Preempt { own, victims } => {
                agent.victims.clone_from(&victims);
                agent.lun(ctx, Request::Preempt { own, victims, abort: !ctx.bugs.fence_without_abort });
            }
            Effect::Wait { ms } => agent.waiting = Waiting::Until(ctx.mono_ms() + ms),
        }
    }

    /// csvfs cannot get back what it lent to a node. The log here is not behind.
    pub(super) fn have_fenced(&mut self, ctx: &mut Ctx<'_>, volume: VolumeNo, node: NodeId) {
        let name = volume_name(volume);
        let Some(record) = self.db.volumes.get(&name) else { return };
        let epoch = record.epoch;
        let reason = "it did not return its layouts in time".to_owned();
        match record.members.get(&node) {
            Some(member) if member.state == MemberState::Admitted => {
                let generation = member.generation;
                let command = Command::VolumeFence { name, epoch, node, generation, reason };
                self.propose(ctx, command);
            }
            // The agent is at it.
            Some(member) if member.state == MemberState::FencePending => {}
            Some(_) | None => {
                let id = ctx.number();
                let order = Order::Gone { epoch, nodes: vec![node] };
                ctx.after(1, Process::Csvfs(volume), Input::Order(id, order));
            }
        }
    }

    // ---- what came of it -------------------------------------------------------------------------------------

    pub(super) fn agent_proposed(&mut self, number: u64, result: Result<(), String>) {
        let waits = |agent: &&mut Agent| match agent.waiting {
            Waiting::Proposed(waiting) => waiting == number,
            // Its answer says less than its effect here, but that it fails is said by nothing else.
            Waiting::Applied(waiting) => waiting == number && result.is_err(),
            Waiting::Nobody | Waiting::Ordered { .. } | Waiting::Lun(_) | Waiting::Until(_) => false,
        };
        if let Some(agent) = self.agents.iter_mut().find(waits) {
            agent.came(result.map_or_else(Outcome::Failed, |()| Outcome::Done));
        }
    }

    /// A proposal of this node is applied here.
    pub(super) fn agent_applied(&mut self, number: u64) {
        let waits =
            |agent: &&mut Agent| matches!(agent.waiting, Waiting::Applied(waiting) if waiting == number);
        if let Some(agent) = self.agents.iter_mut().find(waits) {
            agent.came(Outcome::Done);
            self.pending.remove(&number);
        }
    }

    pub(super) fn agent_ordered(&mut self, volume: VolumeNo, id: u64, result: Result<(), String>) {
        let agent = &mut self.agents[volume];
        if matches!(&agent.waiting, Waiting::Ordered { id: waiting, .. } if *waiting == id) {
            agent.came(result.map_or_else(Outcome::Refused, |()| Outcome::Done));
        }
    }

    pub(super) fn agent_lun(
        &mut self,
        ctx: &mut Ctx<'_>,
        machine: &Machine,
        volume: VolumeNo,
        answer: &Answer,
    ) {
        let agent = &mut self.agents[volume];
        let Waiting::Lun(asked) = agent.waiting else { return };
        let outcome = match answer {
            Answer::Keys(keys) => match asked {
                Some(key) => Outcome::Key(keys.contains(&key)),
                None => {
                    agent.registered_keys.clone_from(keys);
                    Outcome::Keys(keys.clone())
                }
            },
            Answer::Done if !agent.victims.is_empty() => {
                // A storage that forgot a key aborts nothing, and may have taken writes without it.
                let unseen = |victim: &u64| !agent.registered_keys.contains(victim);
                let landed = machine.aptpl || !agent.victims.iter().any(unseen);
                if landed {
                    agent.fenced(ctx);
                }
                Outcome::Preempted { landed }
            }
            Answer::Done if matches!(agent.step, Step::Take { .. } | Step::Fence { .. }) => {
                Outcome::Preempted { landed: true }
            }
            Answer::Done => Outcome::Done,
            Answer::Conflict => Outcome::Out("this node is not registered".into()),
            other @ (Answer::Blocks(..) | Answer::Head { .. } | Answer::Failed) => {
                Outcome::Failed(format!("the LUN answered {other:?}"))
            }
        };
        agent.came(outcome);
    }

    /// Has the time come that an agent waits for?
    pub(super) fn waited(&mut self, ctx: &mut Ctx<'_>, volume: VolumeNo) {
        let now = ctx.mono_ms();
        let agent = &mut self.agents[volume];
        if matches!(agent.waiting, Waiting::Until(until_ms) if now >= until_ms) {
            agent.fenced(ctx);
            agent.came(Outcome::Done);
        }
    }
}
