//! The resource host of a node (csv-rhs): what groups have there. It outlives csvd, and ends everything when its lease is over.
//! As csv-resource-host's `host`, with one entry point of a resource at a time.
//!
//! A resource of the type [`Kind::Disk`] takes a LUN of its own as csv-resource-host's `PhysicalDisk` does; to mount it is to begin an
//! epoch there, whose number is that of the ownership. Nothing guards a [`Kind::Application`].

use crate::event::{Action, Ctx, Input, Observation, Process, Reply, VolumeNo};
use crate::world::lun::{Answer, Request};
use csv_cluster::db::STOP_MS;
use csv_types::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Between two looks at the lease, in milliseconds.
const TICK_MS: u64 = 100;
/// For opening or closing, for going online, for being ended: up to so long, in milliseconds.
const OPEN_MS_MAX: u64 = 50;
const ONLINE_MS_MAX: u64 = 400;
const END_MS_MAX: u64 = 300;
const SHUT_DOWN_MS_MAX: u64 = 15_000;
/// The call by which a host ends what it has, without being asked.
const OWN_CALL: u64 = 0;
/// The answer to a call for a resource that the host does not have.
pub const NOT_OPEN: &str = "it is not open";

/// What a resource is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Application,
    /// A VM, which fencing protects.
    Guest,
    /// A file system on this LUN.
    Disk(VolumeNo),
}

/// An entry point of a resource. Except for a guest, going offline and being terminated are one here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// The host learns of the resource, under this ownership, or finds it.
    Open(Kind, u64),
    /// As `Open`, and resumes a guest that was paused under this ownership.
    Adopt(Kind, u64),
    Pause(u64),
    Online,
    /// A guest shuts itself down, which takes long.
    ShutDown,
    End,
    Close,
}

/// What comes to a host: from csvd, from the LUN of a disk, and by its own timers.
#[derive(Debug)]
pub enum ToHost {
    Tick,
    /// Calls an entry point of a resource.
    Call {
        call: u64,
        resource: String,
        entry: Entry,
    },
    /// Everything may stay online until then, by the monotonic clock.
    Lease {
        until_ms: u64,
        /// These are paused then.
        pause: BTreeSet<String>,
    },
    /// The time is over that the step of this number takes.
    Done(u64),
    /// The LUN has answered the step of this number.
    Io(u64, Answer),
}

/// What a host says.
#[derive(Debug)]
pub enum FromHost {
    /// A call is over. Is the resource online now, or why did it fail?
    Answer { call: u64, result: Result<bool, String> },
    /// The lease is over, and nothing is online any more.
    LeaseOver,
}

/// How far a disk is that is taken, or given back.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Nothing but time is needed.
    Working,
    /// The keys of others are read.
    Look,
    /// The own key is registered; the keys of these others were there before.
    Register(Vec<u64>),
    /// The keys are read once more.
    LookAgain,
    /// These are taken out.
    Preempt(Vec<u64>),
    Mount,
    /// The own key is taken away; with the reason when that is the end of a failure.
    Unregister(Option<String>),
}

/// A resource that is open.
#[derive(Debug)]
struct Resource {
    kind: Kind,
    generation: u64,
    online: bool,
    /// The generation under which it was paused.
    paused: Option<u64>,
    /// It has migrated here, and has not run yet.
    has_arrived: bool,
    /// Its QEMU is being started, so the guest has not run yet.
    is_booting: bool,
    /// The key under which its disk was taken.
    key: Option<u64>,
    /// The call under way, the number of its step, and the step.
    doing: Option<(u64, Entry, u64, Step)>,
    waiting: VecDeque<(u64, Entry)>,
}

impl Resource {
    fn new(kind: Kind, generation: u64) -> Resource {
        let waiting = VecDeque::new();
        Resource {
            kind,
            generation,
            online: false,
            paused: None,
            has_arrived: false,
            is_booting: false,
            key: None,
            doing: None,
            waiting,
        }
    }

    fn has_guest(&self) -> bool {
        self.kind == Kind::Guest && !self.is_booting && (self.online || self.paused.is_some())
    }

    fn pause(&mut self, generation: u64) -> Result<bool, String> {
        if std::mem::take(&mut self.online) {
            self.paused = Some(self.generation);
        }
        if self.paused == Some(generation) { Ok(false) } else { Err("it is not running".into()) }
    }

    fn resume(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(generation) = self.paused.take() {
            (self.online, self.has_arrived) = (true, false);
            ctx.observe(Observation::GuestResumed(generation));
        }
    }
}

/// The process, with all that it looks after.
#[derive(Debug)]
pub struct Host {
    /// Which life of it this is.
    pub life: u64,
    resources: BTreeMap<String, Resource>,
    /// By the monotonic clock; `None` when it is over, and everything is or will be ended.
    lease_ms: Option<u64>,
    /// When the last lease ended.
    ended_ms: u64,
    pausable: BTreeSet<String>,
    /// Resources that are being ended because it was over; `None` when csvd has heard that nothing is left.
    ending: Option<BTreeSet<String>>,
}

/// Key of an ownership.
fn disk_key(node: NodeId, generation: u64) -> u64 {
    u64::from(node.0) << 32 | generation
}

/// The keys of others; an error when one is of a later ownership.
fn victims(keys: &[u64], own: u64) -> Result<Vec<u64>, String> {
    let generation = |key: u64| key & 0xffff_ffff;
    match keys.iter().find(|key| generation(**key) > generation(own)) {
        Some(later) => Err(format!("the disk is held by a later owner ({later:#x})")),
        None => Ok(keys.iter().copied().filter(|key| *key != own).collect()),
    }
}

impl Host {
    /// A new process.
    #[must_use]
    pub fn new(life: u64) -> Host {
        Host {
            life,
            resources: BTreeMap::new(),
            lease_ms: None,
            ended_ms: 0,
            pausable: BTreeSet::new(),
            ending: None,
        }
    }

    /// Resources that are open, for a csvd that has just started.
    pub fn open(&self) -> impl Iterator<Item = &String> {
        self.resources.keys()
    }

    /// Applications that run, and may do so by their lease at that time of the monotonic clock.
    pub fn running(&self, mono_ms: u64) -> impl Iterator<Item = &String> {
        let may_run = mono_ms < self.lease_ms.unwrap_or(self.ended_ms) + STOP_MS;
        let runs =
            move |resource: &Resource| may_run && resource.online && resource.kind == Kind::Application;
        self.resources.iter().filter(move |(_, resource)| runs(resource)).map(|(name, _)| name)
    }

    /// The guests whose memory is here.
    pub fn guests(&self) -> impl Iterator<Item = &String> {
        self.resources.iter().filter(|(_, resource)| resource.has_guest()).map(|(name, _)| name)
    }

    /// The guest's memory belongs to another node now.
    pub fn send_away(&mut self, guest: &str) {
        self.resources
            .get_mut(guest)
            .into_iter()
            .for_each(|guest| (guest.online, guest.paused) = (false, None));
    }

    pub fn receive(&mut self, guest: &str, generation: u64) {
        let guest =
            self.resources.entry(guest.to_owned()).or_insert_with(|| Resource::new(Kind::Guest, generation));
        (guest.generation, guest.paused, guest.has_arrived) = (generation, Some(generation), true);
    }

    /// Is the resource online?
    #[must_use]
    pub fn is_online(&self, resource: &str) -> bool {
        self.resources.get(resource).is_some_and(|resource| resource.online)
    }

    /// Something comes to this process.
    pub fn hear(&mut self, ctx: &mut Ctx<'_>, heard: ToHost) {
        match heard {
            ToHost::Tick => {
                self.watch_lease(ctx);
                ctx.after(TICK_MS, Process::Host, Input::Host(ToHost::Tick));
            }
            ToHost::Lease { until_ms, pause } => {
                self.pausable = pause;
                if ctx.bugs.lease_resumes_guests {
                    self.resources.values_mut().for_each(|resource| resource.resume(ctx));
                }
                if ctx.mono_ms() < until_ms {
                    self.lease_ms = Some(until_ms);
                }
            }
            ToHost::Call { call, resource, entry } => self.call(ctx, call, resource, entry),
            ToHost::Done(number) => self.step(ctx, number, &Answer::Done),
            ToHost::Io(number, answer) => self.step(ctx, number, &answer),
        }
    }

    fn watch_lease(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(until_ms) = self.lease_ms.filter(|until_ms| ctx.mono_ms() >= *until_ms) {
            ctx.note(format!("{}: the lease of the resource host is over", ctx.me));
            (self.lease_ms, self.ended_ms) = (None, until_ms);
            let names: BTreeSet<String> = self
                .resources
                .iter()
                .filter(|(_, of)| !of.has_arrived)
                .map(|(name, _)| name.clone())
                .collect();
            self.ending = Some(names.clone());
            for name in names {
                let guest = self.resources.get(&name).filter(|_| self.pausable.contains(&name));
                let entry = guest.map_or(Entry::End, |guest| Entry::Pause(guest.generation));
                self.call(ctx, OWN_CALL, name, entry);
            }
        }
        if self.ending.as_ref().is_some_and(BTreeSet::is_empty) {
            self.ending = None;
            say(ctx, FromHost::LeaseOver);
        }
    }

    fn call(&mut self, ctx: &mut Ctx<'_>, call: u64, name: String, entry: Entry) {
        if let Entry::Open(kind, generation) | Entry::Adopt(kind, generation) = entry {
            let resource =
                self.resources.entry(name.clone()).or_insert_with(|| Resource::new(kind, generation));
            resource.generation = generation;
        }
        let Some(resource) = self.resources.get_mut(&name) else {
            return say(ctx, FromHost::Answer { call, result: Err(NOT_OPEN.into()) });
        };
        resource.waiting.push_back((call, entry));
        // A program that is only starting is ended at once. What waits for a disk cannot be interrupted.
        if let Some((_, Entry::Online | Entry::ShutDown, _, Step::Working)) = resource.doing
            && entry == Entry::End
        {
            self.finish(ctx, &name, Err("it was interrupted".into()));
        }
        self.go_on(ctx, &name);
    }

    /// Begins the next call, if none is under way.
    fn go_on(&mut self, ctx: &mut Ctx<'_>, name: &str) {
        let has_lease = self.lease_ms.is_some();
        let Some(resource) = self.resources.get_mut(name).filter(|resource| resource.doing.is_none()) else {
            return;
        };
        let Some((call, entry)) = resource.waiting.pop_front() else { return };
        let number = ctx.number();
        resource.doing = Some((call, entry, number, Step::Working));
        let most_ms = match entry {
            Entry::Online if !has_lease => {
                return self.finish(ctx, name, Err("the lease is over".into()));
            }
            Entry::Online if matches!(resource.kind, Kind::Disk(_)) => {
                resource.doing = Some((call, entry, number, Step::Look));
                resource.key = Some(disk_key(ctx.me, resource.generation));
                return ask(ctx, resource.kind, number, Request::ReadKeys);
            }
            Entry::Pause(generation) => {
                let paused = resource.pause(generation);
                return self.finish(ctx, name, paused);
            }
            Entry::Adopt(_, generation) if resource.paused == Some(generation) => {
                if self.lease_ms.is_none_or(|until_ms| until_ms <= ctx.mono_ms()) {
                    return self.finish(ctx, name, Err("the lease is over".into()));
                }
                resource.resume(ctx);
                OPEN_MS_MAX
            }
            Entry::Online => {
                resource.is_booting = !resource.has_arrived && !resource.online;
                if resource.kind == Kind::Guest && !std::mem::take(&mut resource.has_arrived) {
                    if resource.paused.is_some() {
                        ctx.observe(Observation::GuestKilled(name.to_owned()));
                    }
                    ctx.observe(Observation::GuestStarted(resource.generation));
                }
                (resource.online, resource.paused) = (true, None);
                ONLINE_MS_MAX
            }
            Entry::ShutDown if resource.online => SHUT_DOWN_MS_MAX,
            Entry::ShutDown | Entry::End => END_MS_MAX,
            Entry::Adopt(..) | Entry::Open(..) | Entry::Close => OPEN_MS_MAX,
        };
        let took_ms = ctx.rng.range(1, most_ms);
        ctx.after(took_ms, Process::Host, Input::Host(ToHost::Done(number)));
    }

    /// What the call under way has waited for is there.
    fn step(&mut self, ctx: &mut Ctx<'_>, number: u64, answer: &Answer) {
        let waits = |resource: &Resource| matches!(resource.doing, Some((_, _, waits, _)) if waits == number);
        let Some(name) = self.resources.iter().find(|(_, of)| waits(of)).map(|(name, _)| name.clone()) else {
            return;
        };
        let Some(resource) = self.resources.get_mut(&name) else { return };
        let (Some((call, entry, _, step)), kind) = (resource.doing.clone(), resource.kind) else { return };
        let (own, has_guest) = (resource.key.unwrap_or(0), resource.has_guest());
        let number = ctx.number();
        let mut next = |ctx: &mut Ctx<'_>, (step, request)| {
            resource.doing = Some((call, entry, number, step));
            ask(ctx, kind, number, request);
        };
        let unregister = |why| (Step::Unregister(why), Request::Unregister { key: own });
        let preempt = |victims: Vec<u64>| {
            (Step::Preempt(victims.clone()), Request::Preempt { own, victims, abort: true })
        };
        match (step, answer) {
            (Step::Working, _) => {
                if entry == Entry::Close {
                    return self.forget(ctx, call, &name);
                }
                if matches!(entry, Entry::ShutDown | Entry::End) {
                    if has_guest {
                        let is_clean = entry == Entry::ShutDown && resource.online;
                        ctx.observe(if is_clean {
                            Observation::GuestShutDown
                        } else {
                            Observation::GuestKilled(name.clone())
                        });
                    }
                    (resource.online, resource.paused, resource.has_arrived) = (false, None, false);
                    if resource.key.is_some() {
                        return next(ctx, unregister(None));
                    }
                }
                resource.is_booting = false;
                let online = resource.online;
                self.finish(ctx, &name, Ok(online));
            }
            (Step::Look, Answer::Keys(keys)) => match victims(keys, own) {
                Ok(victims) => next(ctx, (Step::Register(victims), Request::Register { key: own })),
                Err(why) => self.finish(ctx, &name, Err(why)),
            },
            // Whoever took the disk while the registration was on its way has not seen this key.
            (Step::Register(_), Answer::Done) if !ctx.bugs.disk_not_confirmed => {
                next(ctx, (Step::LookAgain, Request::ReadKeys));
            }
            (Step::Register(victims), Answer::Done) => next(ctx, preempt(victims)),
            (Step::LookAgain, Answer::Keys(keys)) => match victims(keys, own) {
                Ok(victims) => next(ctx, preempt(victims)),
                Err(why) => next(ctx, unregister(Some(why))),
            },
            (Step::Preempt(victims), Answer::Done) => {
                if let Kind::Disk(volume) = kind {
                    ctx.observe(Observation::Fenced(volume, victims));
                }
                let epoch = Epoch(resource.generation);
                let owner = ctx.me;
                next(ctx, (Step::Mount, Request::BeginEpoch { epoch, owner }));
            }
            (Step::Mount, Answer::Done) => {
                resource.online = true;
                self.finish(ctx, &name, Ok(true));
            }
            (Step::Unregister(why), _) => {
                resource.key = None;
                self.finish(ctx, &name, why.map_or(Ok(false), Err));
            }
            (step, answer) => self.finish(ctx, &name, Err(format!("{step:?}: the LUN answered {answer:?}"))),
        }
    }

    /// What still waits for the resource finds that it is not open.
    fn forget(&mut self, ctx: &mut Ctx<'_>, call: u64, name: &str) {
        let waiting = self.resources.remove(name).map_or_else(VecDeque::new, |resource| resource.waiting);
        if let Some(ending) = &mut self.ending {
            ending.remove(name);
        }
        say(ctx, FromHost::Answer { call, result: Ok(false) });
        for (call, entry) in waiting {
            self.call(ctx, call, name.to_owned(), entry);
        }
    }

    fn finish(&mut self, ctx: &mut Ctx<'_>, name: &str, result: Result<bool, String>) {
        let Some(resource) = self.resources.get_mut(name) else { return };
        let Some((call, entry, ..)) = resource.doing.take() else { return };
        ctx.note(format!("{} {name}: {entry:?}: {result:?}", ctx.me));
        if call != OWN_CALL {
            say(ctx, FromHost::Answer { call, result });
        } else if let Some(ending) = &mut self.ending {
            ending.remove(name);
        }
        self.go_on(ctx, name);
    }
}

fn say(ctx: &mut Ctx<'_>, said: FromHost) {
    ctx.after(1, Process::Csvd, Input::HostSaid(said));
}

fn ask(ctx: &mut Ctx<'_>, kind: Kind, number: u64, request: Request) {
    if let Kind::Disk(volume) = kind {
        ctx.out.push(Action::Lun(volume, request, Reply::Host(number)));
    }
}
