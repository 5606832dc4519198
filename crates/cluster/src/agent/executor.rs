//! Carries a [`Step`] out: in which order csvfs, the LUN and the majority are asked, and what each answer
//! means. Pure: it says what is to be done next ([`Effect`]), and is told what came of it ([`Outcome`]). csvd
//! drives it, and so does the simulation of the cluster.
//!
//! What it must never let happen (decision 011):
//! * A key that was once on the LUN, and is not there any more, is registered again. It may have been fenced.
//! * A key is used before the majority has confirmed that it was not fenced while it was on its way.
//! * A volume is taken before whoever may still write is out, and before what the storage had accepted from
//!   them has landed.
//!
//! What it knows is lost with csvd. Only the last registered key has to outlive it ([`Effect::NoteKey`]).

use super::{Order, Step};
use crate::db::{
    ClusterDb, Command, MemberState, NodeState, Volume, check_key, parse_own_key, reservation_key,
};
use crate::timers::Timers;
use csv_types::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[cfg(test)]
mod tests;

/// A storage that cannot abort lets writes that it had accepted reach the medium; they are given this time,
/// in milliseconds.
pub const NO_ABORT_WAIT_MS: u64 = 5_000;

/// Nodes with the generations of their keys.
pub type Members = Vec<(NodeId, u32)>;

/// What the driver does. Each gets one [`Outcome`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// See that nothing of an earlier life of csvfs uses the LUN here; a coordinator that goes on has its
    /// mount by right.
    SeeNothingLeft,
    /// See that the file system is closed here after its coordinator has ended.
    SeeClosed { epoch: Epoch },
    /// Have the majority take a command.
    Propose(Box<Command>),
    /// Wait until a command given from now on is applied here: then everything decided before it is known
    /// here too.
    Confirm,
    /// Let csvfs do something.
    Order(Order),
    /// Note, until the next boot, which key is about to be registered: [`Seen::noted`].
    NoteKey {
        /// Incarnation and generation.
        key: (u64, u32),
    },
    /// Is this key of the node registered? [`Outcome::Key`], [`Outcome::NoReservations`].
    LookForKey { key: u64 },
    /// Register this key, and see that nodes without one cannot write. Older keys of this node are taken back
    /// before.
    Register { key: u64, generation: u32 },
    /// Take this node's key back, if it is there.
    Unregister { key: u64 },
    /// Which keys are registered? [`Outcome::Keys`], [`Outcome::NoReservations`].
    ReadKeys,
    /// Take these keys off the LUN, with what their nodes have under way, and see that they are gone.
    /// [`Outcome::Preempted`].
    Preempt { own: u64, victims: Vec<u64> },
    /// Let this time pass.
    Wait {
        /// In milliseconds.
        ms: u64,
    },
}

/// What came of an [`Effect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It is done.
    Done,
    /// Whether the key is registered.
    Key(bool),
    /// The registered keys; none where they cannot be read.
    Keys(Vec<u64>),
    /// The LUN has no reservations: nodes are fenced by waiting for their leases.
    NoReservations,
    /// The victims are out.
    Preempted {
        /// Nothing of them is on its way any more.
        landed: bool,
    },
    /// This node's own key is not registered: it has been fenced itself.
    Out(String),
    /// csvfs has not done it, and nothing of it is under way.
    Refused(String),
    /// It failed, or it is not known what became of it.
    Failed(String),
}

/// What is to be done next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// This; then call [`Executor::answer`].
    Do(Effect),
    /// The step is done.
    Done,
    /// It failed. It is decided anew what to do.
    Failed(String),
}

/// What the driver sees at the moment.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    /// The database as it is applied here.
    pub db: &'a ClusterDb,
    pub volume: &'a Volume,
    pub me: NodeId,
    pub incarnation: u64,
    /// Monotonic clock of this node, in milliseconds.
    pub now_ms: u64,
    /// The key that was registered last since the machine has booted: incarnation and generation.
    pub noted: Option<(u64, u32)>,
    /// The epoch in which csvfs coordinates the volume here.
    pub owns: Option<Epoch>,
    /// csvfs runs, has not stopped its I/O, and was not refused by the LUN.
    pub in_use: bool,
    /// csvfs has seen its path fail: what it wrote last may still land.
    pub path_failed: bool,
    /// The file system itself failed under its coordinator.
    pub broken: bool,
}

impl Seen<'_> {
    fn key(&self, generation: u32) -> u64 {
        reservation_key(self.db.id, self.me, generation)
    }

    fn is_admitted(&self, generation: u32) -> bool {
        self.volume.admitted(self.me).is_some_and(|member| member.generation == generation)
    }
}

/// What a fence is for.
#[derive(Debug, Clone, Copy)]
enum For {
    Take(Epoch),
    Online(Epoch),
}

/// Since when a key is on the LUN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    Now,
    Before,
}

/// What is decided when all effects of a list are done.
#[derive(Debug)]
enum Then {
    End,
    /// This fails, with this reason.
    Fail(String),
    /// The key is registered, or kept, or a new one is asked for.
    Register(u32),
    /// It was registered before: is it still there?
    Keep(u32),
    /// Is the node still admitted under it? It was registered just now, or was there before.
    Use(u32, Since),
    /// The registered keys are known.
    Preempt(Members, For),
    /// The victims are out.
    GoOn(Members, For, bool),
    /// The database is current, so it shows which victims have been admitted again.
    ReportFenced(Members, For, bool),
    /// The database is current, so it shows which nodes are still down.
    ReportDown,
    /// csvfs coordinates the volume; these are known to be down.
    TellOnline(Epoch, BTreeSet<(NodeId, u64)>),
    /// csvfs does not; and nothing of it is left here.
    TellNotTaken(Epoch, String),
    /// csvfs has unmounted the file system.
    TellReleased(Epoch),
    /// csvfs knows that these are down.
    Know(BTreeSet<(NodeId, u64)>),
}

/// See the module's text.
#[derive(Debug)]
pub struct Executor {
    registered: Option<u32>,
    key_lost: bool,
    /// The ownership that could not be given up, because the path had failed.
    unsure_of: Option<Epoch>,
    fenced_others: (Epoch, Members),
    /// Nodes of which the coordinator here knows that they are down, with their incarnations.
    told_gone: BTreeSet<(NodeId, u64)>,
    /// Since when somebody has to be fenced who can only be waited for.
    waiting: BTreeMap<(NodeId, u32), u64>,
    /// The configured wait after the preemption in progress; zero if it has no victim.
    fence_delay_ms: u64,
    rest: VecDeque<Effect>,
    then: Then,
}

impl Default for Executor {
    fn default() -> Executor {
        Executor {
            registered: None,
            key_lost: false,
            unsure_of: None,
            fenced_others: (Epoch(0), Vec::new()),
            told_gone: BTreeSet::new(),
            waiting: BTreeMap::new(),
            fence_delay_ms: 0,
            rest: VecDeque::new(),
            then: Then::End,
        }
    }
}

impl Executor {
    /// The generation whose key this node has registered and may use.
    #[must_use]
    pub fn registered(&self) -> Option<u32> {
        self.registered
    }

    /// The LUN does not know this node's key any more.
    #[must_use]
    pub fn is_key_lost(&self) -> bool {
        self.key_lost
    }

    /// A look at the LUN has shown that.
    pub fn lose_key(&mut self) {
        self.key_lost = true;
    }

    /// Who was fenced by this node when it took the volume under that epoch.
    #[must_use]
    pub fn fenced_for(&self, epoch: Epoch) -> Members {
        if self.fenced_others.0 == epoch { self.fenced_others.1.clone() } else { Vec::new() }
    }

    /// Begins a step; the one before is void.
    pub fn begin(&mut self, step: &Step, seen: &Seen<'_>) -> Next {
        let (name, node) = (seen.volume.name.clone(), seen.me);
        match step {
            Step::Wait => self.tell_gone(seen),
            Step::Suspend { reason } => {
                (self.registered, self.key_lost) = (None, false);
                self.run([Effect::Order(Order::Suspend { reason: reason.clone() })], Then::End)
            }
            Step::Admit { from_generation } => {
                let admit = admit(seen, *from_generation);
                self.run([Effect::SeeNothingLeft, admit], Then::End)
            }
            Step::Register { generation } => self.run([Effect::SeeNothingLeft], Then::Register(*generation)),
            Step::Withdraw { .. } if seen.path_failed => await_fence(),
            Step::Withdraw { generation } => {
                let incarnation = seen.incarnation;
                let withdraw = Command::VolumeWithdraw { name, node, incarnation, generation: *generation };
                let unregister = Effect::Unregister { key: seen.key(*generation) };
                let wait = Effect::Wait { ms: NO_ABORT_WAIT_MS };
                self.run([Effect::SeeNothingLeft, wait, unregister, propose(withdraw)], Then::End)
            }
            Step::Take { epoch, fence } => {
                self.run([Effect::ReadKeys], Then::Preempt(fence.clone(), For::Take(*epoch)))
            }
            Step::Fence { epoch, fence } => {
                self.run([Effect::ReadKeys], Then::Preempt(fence.clone(), For::Online(*epoch)))
            }
            Step::TellOnline { epoch } => self.tell_online(seen, *epoch),
            Step::HandOver { epoch } => {
                self.run([Effect::Order(Order::HandOver { epoch: *epoch })], Then::TellReleased(*epoch))
            }
            Step::Close { epoch } => {
                let (epoch, broken) = (*epoch, seen.broken);
                let why = if broken { "the file system failed" } else { "csvfs exited" }.to_owned();
                let mut effects = vec![Effect::SeeClosed { epoch }];
                if broken {
                    effects.push(to_check(seen, true));
                }
                effects.push(propose(Command::VolumeClosed { name, epoch, node, why, broken }));
                self.give_up(seen, epoch, effects)
            }
            Step::Follow { epoch, owner } => {
                let follow = Order::Follow { epoch: *epoch, owner: *owner };
                self.run([Effect::Order(follow)], Then::End)
            }
        }
    }

    /// What came of the last effect.
    pub fn answer(&mut self, outcome: Outcome, seen: &Seen<'_>) -> Next {
        if let Outcome::Preempted { landed } = outcome {
            let ms = self.fence_delay_ms.max(if landed { 0 } else { NO_ABORT_WAIT_MS });
            if ms > 0 {
                self.rest.push_front(Effect::Wait { ms });
            }
        }
        if let Outcome::Out(why) | Outcome::Refused(why) | Outcome::Failed(why) = &outcome
            && !self.rest.is_empty()
        {
            return self.fail(why.clone());
        }
        match self.rest.pop_front() {
            Some(effect) => Next::Do(effect),
            None => self.decide(outcome, seen),
        }
    }

    fn run(&mut self, effects: impl Into<VecDeque<Effect>>, then: Then) -> Next {
        (self.rest, self.then) = (effects.into(), then);
        self.rest.pop_front().map_or(Next::Done, Next::Do)
    }

    fn tell_released(&mut self, seen: &Seen<'_>, epoch: Epoch) -> Next {
        let released = Command::VolumeReleased { name: seen.volume.name.clone(), epoch, node: seen.me };
        self.give_up(seen, epoch, vec![propose(released)])
    }

    /// Runs the effects by which an ownership ends without a fence. After a failed path its last writes get time to land first.
    fn give_up(&mut self, seen: &Seen<'_>, epoch: Epoch, mut effects: Vec<Effect>) -> Next {
        if seen.path_failed {
            self.unsure_of = Some(epoch);
            return await_fence();
        }
        if self.unsure_of == Some(epoch) {
            effects.insert(0, Effect::Wait { ms: NO_ABORT_WAIT_MS });
        }
        self.run(effects, Then::End)
    }

    fn fail(&mut self, why: String) -> Next {
        self.rest.clear();
        self.then = Then::End;
        Next::Failed(why)
    }

    fn decide(&mut self, outcome: Outcome, seen: &Seen<'_>) -> Next {
        match (std::mem::replace(&mut self.then, Then::End), outcome) {
            (Then::Use(generation, Since::Now), Outcome::Failed(why)) => {
                self.give_key_back(seen, generation, why)
            }
            (Then::GoOn(..), Outcome::Out(why)) => {
                (self.registered, self.key_lost) = (None, true);
                Next::Failed(why)
            }
            (Then::GoOn(..), Outcome::Failed(why)) => {
                // It may be this node that is out.
                self.registered = None;
                Next::Failed(why)
            }
            (Then::TellOnline(epoch, _), Outcome::Refused(why)) if !seen.path_failed => {
                self.run([Effect::SeeNothingLeft], Then::TellNotTaken(epoch, why))
            }
            (_, Outcome::Out(why) | Outcome::Refused(why) | Outcome::Failed(why)) | (Then::Fail(why), _) => {
                Next::Failed(why)
            }
            (Then::End, _) => Next::Done,
            (Then::TellReleased(epoch), _) => self.tell_released(seen, epoch),
            (Then::Register(generation), _) => self.register(seen, generation),
            (Then::Keep(generation), outcome) => {
                // Only a csvfs that has been going on under it meanwhile has the key by right, and by the
                // same path: one that stopped may have been refused because the initiator is another one for
                // the storage than it was.
                if outcome == Outcome::Key(false) || !seen.in_use {
                    return self.run([admit(seen, generation)], Then::End);
                }
                self.run([Effect::Confirm], Then::Use(generation, Since::Before))
            }
            (Then::Use(generation, _), _) if seen.is_admitted(generation) => {
                (self.registered, self.key_lost) = (Some(generation), false);
                Next::Done
            }
            (Then::Use(generation, Since::Now), _) => {
                self.give_key_back(seen, generation, "this node was fenced while it was registering".into())
            }
            // Whoever fences it finds the key.
            (Then::Use(_, Since::Before), _) => Next::Failed("this node is pending fencing".into()),
            (Then::Preempt(fence, what), Outcome::NoReservations) => self.wait_for_leases(seen, fence, what),
            (Then::Preempt(fence, what), outcome) => {
                let keys = if let Outcome::Keys(keys) = outcome { keys } else { Vec::new() };
                self.preempt(seen, fence, what, &keys)
            }
            (Then::GoOn(fence, what, certain), _) => self.go_on(seen, fence, what, certain),
            (Then::ReportFenced(fence, what, certain), _) => self.report_fenced(seen, fence, what, certain),
            (Then::ReportDown, _) => self.report_down(seen),
            (Then::TellOnline(epoch, down), _) => {
                self.told_gone = down;
                self.tell_online(seen, epoch)
            }
            (Then::TellNotTaken(epoch, why), _) => {
                let (name, node) = (seen.volume.name.clone(), seen.me);
                self.run([propose(Command::VolumeStartFailed { name, epoch, node, why })], Then::End)
            }
            (Then::Know(down), _) => {
                self.told_gone = down;
                Next::Done
            }
        }
    }

    fn register(&mut self, seen: &Seen<'_>, generation: u32) -> Next {
        if !seen.is_admitted(generation) {
            return Next::Failed("this node is no longer admitted".into());
        }
        let (this, key) = ((seen.incarnation, generation), seen.key(generation));
        if seen.noted == Some(this) {
            return self.run([Effect::LookForKey { key }], Then::Keep(generation));
        }
        // A csvd that has just started may not have the whole log yet. The older key would take the place of the one that is in use.
        if seen.noted.is_some_and(|(life, later)| life == seen.incarnation && later > generation) {
            return Next::Failed("the database of this node is out of date".into());
        }
        // It is noted before it is there: a csvd that ends in between has its successor ask for the next one.
        let register = Effect::Register { key, generation };
        self.run(
            [Effect::NoteKey { key: this }, register, Effect::Confirm],
            Then::Use(generation, Since::Now),
        )
    }

    /// Nobody fences a key that was given after the fence.
    fn give_key_back(&mut self, seen: &Seen<'_>, generation: u32, why: String) -> Next {
        self.run([Effect::Unregister { key: seen.key(generation) }], Then::Fail(why))
    }

    fn preempt(&mut self, seen: &Seen<'_>, fence: Members, what: For, keys: &[u64]) -> Next {
        let id = seen.db.id;
        let mut victims: Vec<u64> =
            fence.iter().map(|(node, generation)| reservation_key(id, *node, *generation)).collect();
        victims.extend(seen.db.stale_keys(seen.volume, keys));
        // This node's own from earlier lives come last: a storage may not tell them from the present one.
        let mine = |key| parse_own_key(id, key).is_some_and(|(node, _)| node == seen.me);
        victims.sort_unstable_by_key(|key| (mine(*key), *key));
        victims.dedup();
        let own = seen.db.key_of(seen.volume, seen.me).filter(|own| !victims.contains(own));
        let Some(own) = own else {
            self.registered = None;
            return Next::Failed("this node is itself pending fencing".into());
        };
        self.fence_delay_ms = if victims.is_empty() { 0 } else { seen.db.settings.fence_delay_ms };
        self.run([Effect::Preempt { own, victims }], Then::GoOn(fence, what, true))
    }

    fn wait_for_leases(&mut self, seen: &Seen<'_>, fence: Members, what: For) -> Next {
        let nodes = fence.iter().filter_map(|(node, _)| seen.db.nodes.get(node));
        let waits_ms = nodes.map(|node| Timers::assumed_of(seen.db, node).fence_wait_ms);
        let lease_ms = waits_ms.fold(Timers::of(seen.db).fence_wait_ms, u64::max);
        self.waiting.retain(|member, _| fence.contains(member));
        for member in &fence {
            self.waiting.entry(*member).or_insert(seen.now_ms);
        }
        let over = |since: &u64| lease_ms.saturating_sub(seen.now_ms.saturating_sub(*since));
        match self.waiting.values().map(over).max().unwrap_or(0) {
            0 => self.go_on(seen, fence, what, false),
            left_ms => Next::Failed(format!(
                "the lease of a node that cannot be fenced expires in {} s",
                left_ms.div_ceil(1000)
            )),
        }
    }

    /// These can write the LUN no more. `certain`: the LUN itself says so.
    fn go_on(&mut self, seen: &Seen<'_>, fence: Members, what: For, certain: bool) -> Next {
        if seen.owns.is_none() {
            return self.report_fenced(seen, fence, what, certain);
        }
        // A running coordinator ends a victim's present session and frees its blocks, even if the victim has a newer key.
        self.run([Effect::Confirm], Then::ReportFenced(fence, what, certain))
    }

    fn report_fenced(&mut self, seen: &Seen<'_>, fence: Members, what: For, certain: bool) -> Next {
        self.waiting.clear();
        let pending = seen.volume.to_fence();
        // Whoever has come back under a new generation meanwhile is not gone.
        let fenced = fence.iter().filter(|member| pending.contains(member)).map(|(node, _)| *node);
        match what {
            For::Take(epoch) => {
                if seen.volume.epoch != epoch || pending.iter().any(|member| !fence.contains(member)) {
                    return Next::Failed("another node now needs to be fenced".into());
                }
                let down = down_and_out(seen.db, seen.volume);
                let gone: BTreeSet<NodeId> = down.iter().map(|(node, _)| *node).chain(fenced).collect();
                let order = Order::Take { epoch, gone: gone.into_iter().collect(), certain };
                self.fenced_others = (epoch, fence);
                self.run([Effect::Order(order)], Then::TellOnline(epoch, down))
            }
            For::Online(epoch) => {
                let gone = Effect::Order(Order::Gone { epoch, nodes: fenced.collect() });
                let name = seen.volume.name.clone();
                let fenced = Command::VolumeFenced { name, epoch, fenced: fence };
                self.run([gone, propose(fenced)], Then::End)
            }
        }
    }

    fn tell_online(&mut self, seen: &Seen<'_>, epoch: Epoch) -> Next {
        let (name, node, fenced) = (seen.volume.name.clone(), seen.me, self.fenced_others.1.clone());
        let mut effects = vec![propose(Command::VolumeOnline { name, epoch, node, fenced })];
        if seen.db.properties.contains_key(&check_key(&seen.volume.name)) {
            // csvfs has done it before it mounted the file system.
            effects.push(to_check(seen, false));
        }
        self.run(effects, Then::End)
    }

    /// Nodes that had no path are not fenced; that they are down the coordinator has to know all the same.
    fn tell_gone(&mut self, seen: &Seen<'_>) -> Next {
        if seen.owns.is_some() && !down_and_out(seen.db, seen.volume).is_subset(&self.told_gone) {
            return self.run([Effect::Confirm], Then::ReportDown);
        }
        self.report_down(seen)
    }

    fn report_down(&mut self, seen: &Seen<'_>) -> Next {
        let Some(epoch) = seen.owns else { return Next::Done };
        let down = down_and_out(seen.db, seen.volume);
        let nodes: Vec<NodeId> = down.difference(&self.told_gone).map(|(node, _)| *node).collect();
        if nodes.is_empty() {
            self.told_gone = down;
            return Next::Done;
        }
        self.run([Effect::Order(Order::Gone { epoch, nodes })], Then::Know(down))
    }
}

fn propose(command: Command) -> Effect {
    Effect::Propose(Box::new(command))
}

fn admit(seen: &Seen<'_>, from_generation: u32) -> Effect {
    let (name, node, incarnation) = (seen.volume.name.clone(), seen.me, seen.incarnation);
    propose(Command::VolumeAdmit { name, node, incarnation, from_generation })
}

/// Notes that the file system has to be checked before it is mounted again, or that it was.
fn to_check(seen: &Seen<'_>, is_due: bool) -> Effect {
    let key = check_key(&seen.volume.name);
    // A late request costs one more check. A late removal would let a file system that has failed again mount unchecked.
    propose(if is_due {
        Command::Property { key, value: Some(seen.volume.epoch.to_string()) }
    } else {
        seen.db.replace_property(&key, None)
    })
}

/// Nodes that are down and have no way to the LUN: nothing that they hold is waited for. One that went down a
/// moment ago and is not fenced yet may still write.
fn down_and_out(db: &ClusterDb, volume: &Volume) -> BTreeSet<(NodeId, u64)> {
    let is_out =
        |node: NodeId| volume.members.get(&node).is_none_or(|member| member.state == MemberState::Fenced);
    db.nodes
        .values()
        .filter(|node| matches!(node.state, NodeState::Down | NodeState::Joining) && is_out(node.id))
        .map(|node| (node.id, node.incarnation))
        .collect()
}

/// A node whose path has failed gives nothing up by itself. Its key stays, so that whoever takes the volume has its writes aborted.
fn await_fence() -> Next {
    Next::Failed("the path to the LUN failed, and the last writes may still be in flight".into())
}
