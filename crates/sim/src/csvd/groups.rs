//! Groups on a node: what csvd has its resource host do for those that the node owns, and with what is left of others. What is
//! to be done is decided by [`csv_cluster::groups`]. As csvd's `groups/driver.rs` and `tell.rs`; `migrations` has live moves.

mod migrations;

use super::{Csvd, Machine};
use crate::event::{Ctx, Input as Happens, Process, VolumeNo};
use crate::host::{Entry, FromHost, Host, Kind, ToHost};
use csv_cluster::db::{ClusterDb, Command, Group, GroupState};
use csv_cluster::groups::leftovers::{Leftovers, Next, Step};
use csv_cluster::groups::local::{Config, Effect, Input, LocalGroup, Now, Outcome};
use csv_cluster::groups::paused::PausedGuests;
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const LEASE_EVERY_MS: u64 = 500;
const CATCH_UP_EVERY_MS: u64 = 1_000;
/// What was proposed and is not in the database after so long is proposed again.
const TELL_AGAIN_MS: u64 = 1_000;

/// A group that this node owns, or did.
#[derive(Debug)]
struct Driven {
    local: LocalGroup,
    config: Option<Config>,
    /// It is ended here, whatever happens.
    stopped: bool,
}

/// Who asked something of the host.
#[derive(Debug, Clone)]
enum Asker {
    Group {
        name: String,
        generation: u64,
        call: u64,
        adopts: bool,
    },
    /// Nobody: it is ended.
    Leftover(Step),
    Pause,
}

/// A call under way.
#[derive(Debug)]
struct Call {
    resource: String,
    entry: Entry,
    asker: Asker,
}

/// How this node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// This csvd has yet to reach a majority, and begins and ends nothing.
    Starting,
    In,
    Out,
}

/// What is seen of the cluster.
struct Seen<'a> {
    db: &'a ClusterDb,
    me: NodeId,
    incarnation: u64,
    standing: Standing,
    /// Until when this node may go on if it hears nothing more, by its monotonic clock.
    lease_ms: u64,
    volumes: usize,
}

/// What this csvd drives, and what it has asked of the host.
#[derive(Debug, Default)]
pub struct Groups {
    driven: BTreeMap<String, Driven>,
    leftovers: Leftovers,
    pub(super) paused: PausedGuests,
    was_out: bool,
    /// Resources that are open in the host, or about to be.
    open: BTreeSet<String>,
    calls: BTreeMap<u64, Call>,
    pending: VecDeque<(String, u64, Input)>,
    /// The database here has all that was decided before this node was back in contact.
    caught_up: bool,
    /// The proposal that has to be applied for that, and when it was made.
    catching_up: Option<(u64, u64)>,
    leased_ms: u64,
    told: BTreeMap<String, (Vec<Command>, u64)>,
    /// Nothing of any group is left here.
    pub(super) quiet: bool,
    /// csvd stops: everything goes offline, and nothing starts.
    pub is_finishing: bool,
    migrations: migrations::Migrations,
}

impl Groups {
    /// The group's guest has migrated here.
    pub fn receive(&mut self, group: &str, generation: u64) {
        self.migrations.receive(group, generation);
    }

    /// Whether a resource may be here, even a paused one.
    pub(super) fn has_resources(&self) -> bool {
        !self.open.is_empty() || self.migrations.has_arrivals()
    }

    /// For the node's report.
    pub(super) fn paused_groups(&self, db: &ClusterDb, incarnation: u64) -> BTreeMap<String, u64> {
        self.paused.groups().into_iter().chain(self.migrations.stranded(db, incarnation)).collect()
    }

    /// Finds what the host of an earlier csvd has.
    pub fn adopt(&mut self, host: &Host) {
        self.open = host.open().cloned().collect();
    }

    fn feed(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>, name: &str, input: Input) {
        let Some(driven) = self.driven.get_mut(name) else { return };
        let mut effects = Vec::new();
        let now = Now { now_ms: ctx.mono_ms(), at_unix_ms: ctx.clock.unix_ms(ctx.now_ms) };
        driven.local.step(now, input, &mut effects);
        let generation = driven.local.generation();
        for effect in effects {
            let asker = |call, adopts| Asker::Group { name: name.to_owned(), generation, call, adopts };
            match effect {
                Effect::Open { resource, call, adopt, .. } => {
                    self.leftovers.spare(&resource);
                    self.paused.release(&resource);
                    self.migrations.adopt(name, generation);
                    let open = if adopt { Entry::Adopt } else { Entry::Open };
                    let entry = open(kind(seen, &resource), generation);
                    self.call(ctx, resource, entry, asker(call, adopt));
                }
                Effect::Online { resource, call } => {
                    self.call(ctx, resource, Entry::Online, asker(call, false));
                }
                Effect::Offline { resource, call } if kind(seen, &resource) == Kind::Guest => {
                    self.call(ctx, resource, Entry::ShutDown, asker(call, false));
                }
                Effect::Offline { resource, call } | Effect::Terminate { resource, call } => {
                    self.call(ctx, resource, Entry::End, asker(call, false));
                }
                Effect::Close { resource, call } => {
                    self.call(ctx, resource, Entry::Close, asker(call, false));
                }
                Effect::Cancel { .. } | Effect::Polls { .. } | Effect::Event { .. } => {}
            }
        }
    }

    fn feed_pending(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>) {
        while let Some((name, generation, input)) = self.pending.pop_front() {
            if self.driven.get(&name).is_some_and(|driven| driven.local.generation() == generation) {
                self.feed(ctx, seen, &name, input);
            }
        }
    }

    fn call(&mut self, ctx: &mut Ctx<'_>, resource: String, entry: Entry, asker: Asker) {
        let number = ctx.number();
        if matches!(entry, Entry::Open(..) | Entry::Adopt(..)) {
            self.open.insert(resource.clone());
        }
        self.calls.insert(number, Call { resource: resource.clone(), entry, asker });
        let call = ToHost::Call { call: number, resource, entry };
        ctx.after(1, Process::Host, Happens::Host(call));
    }

    fn ask_leftover(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>, resource: String, step: Step) {
        let entry = match step {
            Step::Open => Entry::Open(kind(seen, &resource), 0),
            Step::Terminate => Entry::End,
            Step::Close => Entry::Close,
        };
        self.call(ctx, resource, entry, Asker::Leftover(step));
    }

    fn hear(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>, said: FromHost) {
        let (number, result) = match said {
            FromHost::Answer { call, result } => (call, result),
            FromHost::LeaseOver => return self.lease_over(),
        };
        let Some(Call { resource, entry, asker }) = self.calls.remove(&number) else { return };
        let opens = |call: &Call| {
            call.resource == resource && matches!(call.entry, Entry::Open(..) | Entry::Adopt(..))
        };
        if entry == Entry::Close && !self.calls.values().any(opens) {
            self.open.remove(&resource);
        }
        match asker {
            Asker::Group { name, generation, call, adopts } => {
                let input = match result {
                    Ok(online) if adopts => Input::Found { resource, call, online, why: String::new() },
                    Ok(_) => Input::Answer { resource, call, outcome: Outcome::Done },
                    Err(why) => {
                        let outcome = Outcome::Failed { why, retry: true, elsewhere: true };
                        Input::Answer { resource, call, outcome }
                    }
                };
                self.pending.push_back((name, generation, input));
            }
            Asker::Pause => self.paused.answered(&resource, result.is_ok()),
            Asker::Leftover(step) => {
                let next = self.leftovers.answered(&resource, step, result.is_ok(), ctx.mono_ms());
                match next {
                    Next::Ask(step) => self.ask_leftover(ctx, seen, resource, step),
                    Next::Failed if result.is_err_and(|why| why == crate::host::NOT_OPEN) => {
                        self.open.remove(&resource);
                    }
                    Next::Ended | Next::Failed | Next::Nothing => {}
                }
            }
        }
    }

    /// The host has ended everything: groups that go on learn that nothing is known of it any more.
    fn lease_over(&mut self) {
        for (name, driven) in self.driven.iter().filter(|(_, driven)| !driven.stopped) {
            let resources = self.open.iter().filter(|resource| driven.local.has(resource)).cloned().collect();
            let why = "the lease was over".to_owned();
            let input = Input::HostGone { resources, why, culprit: None };
            self.pending.push_back((name.clone(), driven.local.generation(), input));
        }
    }

    /// Compares the database with what is driven, and the other way round. Returns what is to be proposed.
    fn look(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>) -> Vec<Command> {
        let now_ms = ctx.mono_ms();
        self.hold_guests(ctx, seen);
        for group in self.migrations.forget_stale(seen.db, seen.me, self.is_finishing) {
            self.open.insert(format!("the-{group}"));
        }
        if self.is_finishing {
            self.paused = PausedGuests::default();
        }
        if seen.standing == Standing::In && now_ms >= self.leased_ms + LEASE_EVERY_MS {
            self.leased_ms = now_ms;
            let lease =
                ToHost::Lease { until_ms: seen.lease_ms, pause: self.paused.for_lease(seen.db, seen.me) };
            ctx.after(1, Process::Host, Happens::Host(lease));
        }
        self.feed_pending(ctx, seen);
        match seen.standing {
            Standing::Starting => {}
            Standing::Out => {
                self.caught_up = false;
                let names: Vec<String> = self.driven.keys().cloned().collect();
                names.iter().for_each(|name| self.stop(ctx, seen, name));
            }
            Standing::In if !self.caught_up => {}
            Standing::In if self.is_finishing => {
                let names: Vec<String> = self.driven.keys().cloned().collect();
                names.iter().for_each(|name| self.feed(ctx, seen, name, Input::Release));
                self.driven.retain(|_, driven| !driven.local.release_done());
            }
            Standing::In => self.follow_database(ctx, seen),
        }
        let due = |driven: &Driven| driven.local.next_deadline().is_some_and(|at_ms| at_ms <= now_ms);
        let names: Vec<String> =
            self.driven.iter().filter(|(_, driven)| due(driven)).map(|(name, _)| name.clone()).collect();
        names.iter().for_each(|name| self.feed(ctx, seen, name, Input::Tick));
        let before = self.driven.len();
        self.driven
            .retain(|_, driven| !driven.stopped || !(driven.config.is_none() || driven.local.is_quiet()));
        let stale = before != self.driven.len();
        let knows = match seen.standing {
            Standing::Starting => false,
            Standing::In => self.caught_up && !stale,
            Standing::Out => true,
        };
        if knows {
            self.end_leftovers(ctx, seen);
        }
        self.feed_pending(ctx, seen);
        self.quiet = seen.standing != Standing::Starting
            && self.leftovers.all_found()
            && self.driven.is_empty()
            && self.open.iter().all(|resource| self.paused.is_paused(resource))
            && self.leftovers.is_empty();
        self.tell(seen, now_ms)
    }

    fn hold_guests(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>) {
        let was_out = std::mem::replace(&mut self.was_out, seen.standing == Standing::Out);
        if self.was_out && !was_out {
            for (resource, generation) in self.paused.hold(seen.db, seen.me, |name| self.open.contains(name))
            {
                self.driven.values_mut().for_each(|driven| driven.local.let_go(&resource));
                self.leftovers.spare(&resource);
                self.call(ctx, resource, Entry::Pause(generation), Asker::Pause);
            }
        }
        if !ctx.bugs.lease_resumes_guests {
            self.paused.release_stale(seen.db, seen.me);
        }
    }

    fn stop(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>, name: &str) {
        let Some(driven) = self.driven.get_mut(name).filter(|driven| !driven.stopped) else { return };
        driven.stopped = true;
        self.feed(ctx, seen, name, Input::Stop("this node does not have the group any more".into()));
    }

    fn follow_database(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>) {
        let own = |group: &&Group| {
            group.owner == Some(seen.me) && group.incarnation == seen.incarnation && group.state.owned()
        };
        let mine: BTreeMap<&String, &Group> =
            seen.db.groups.values().filter(own).map(|group| (&group.name, group)).collect();
        let is_mine = |(name, driven): &(&String, &Driven)| {
            mine.get(name).is_some_and(|group| group.generation == driven.local.generation())
        };
        let gone: Vec<String> =
            self.driven.iter().filter(|one| !is_mine(one)).map(|(name, _)| name.clone()).collect();
        gone.iter().for_each(|name| self.stop(ctx, seen, name));
        for (name, group) in mine {
            if self.paused.is_pausing(name) {
                continue;
            }
            let driven = self.driven.entry(name.clone()).or_insert_with(|| Driven {
                local: LocalGroup::new(group.generation),
                config: None,
                stopped: false,
            });
            // One of an earlier ownership first ends.
            if driven.stopped || driven.local.generation() != group.generation {
                continue;
            }
            let resources = seen.db.resources.values().filter(|of| of.group == group.name);
            let resources = resources.map(|of| (of.name.clone(), of.clone())).collect();
            let config = Config { group: group.clone(), resources };
            if driven.config.as_ref() != Some(&config) {
                driven.config = Some(config.clone());
                self.feed(ctx, seen, name, Input::Config(Box::new(config)));
                if matches!(group.state, GroupState::Releasing { .. })
                    && !self.migrations.begin(ctx, seen.db, group)
                {
                    self.feed(ctx, seen, name, Input::Release);
                }
            }
        }
    }

    fn end_leftovers(&mut self, ctx: &mut Ctx<'_>, seen: &Seen<'_>) {
        // Notes matter where a host has died, which it does only with its machine here.
        self.leftovers.find(BTreeSet::new());
        if !ctx.bugs.closed_is_left {
            self.leftovers.forget_closed(|resource| self.open.contains(resource));
        }
        let configs: Vec<&Config> =
            self.driven.values().filter_map(|driven| driven.config.as_ref()).collect();
        let driven = |resource: &str| {
            self.paused.contains(resource)
                || self.migrations.awaits(resource)
                || configs.iter().any(|config| config.resources.contains_key(resource))
        };
        for (resource, step) in self.leftovers.begin(ctx.mono_ms(), &self.open, driven) {
            self.ask_leftover(ctx, seen, resource, step);
        }
    }

    /// What is not in the database as it is here.
    fn tell(&mut self, seen: &Seen<'_>, now_ms: u64) -> Vec<Command> {
        let mut news = Vec::new();
        for (name, driven) in self.driven.iter().filter(|(_, driven)| !driven.stopped) {
            let (generation, node) = (driven.local.generation(), seen.me);
            let known = seen.db.groups.get(name).filter(|group| group.generation == generation);
            let Some(group) = known.filter(|_| seen.standing == Standing::In && driven.config.is_some())
            else {
                continue;
            };
            let is_new = |(name, status): &(String, _)| {
                seen.db.resources.get(name).is_some_and(|known| known.status != *status)
            };
            let resources: BTreeMap<_, _> = driven.local.statuses().into_iter().filter(is_new).collect();
            let leaves = matches!(group.state, GroupState::Releasing { .. });
            let state = Some(driven.local.state()).filter(|state| !leaves && group.state != *state);
            let mut commands = Vec::new();
            if state.is_some() || !resources.is_empty() {
                commands.push(Command::GroupStatus {
                    name: name.clone(),
                    generation,
                    node,
                    state,
                    resources,
                });
            }
            commands.extend(self.migrations.step(seen.db, group, now_ms));
            if leaves && driven.local.release_done() {
                commands.push(Command::GroupReleased { name: name.clone(), generation, node });
            }
            let told = self.told.get(name);
            let again = told.is_none_or(|(last, at_ms)| *last != commands || now_ms >= at_ms + TELL_AGAIN_MS);
            if !commands.is_empty() && again {
                self.told.insert(name.clone(), (commands.clone(), now_ms));
                news.extend(commands);
            }
        }
        news
    }
}

/// What a resource is; the LUN of a disk stands behind those of the volumes.
fn kind(seen: &Seen<'_>, resource: &str) -> Kind {
    match seen.db.resources.get(resource) {
        Some(of) if of.kind == "PhysicalDisk" => Kind::Disk(seen.volumes),
        Some(of) if of.is_machine() => Kind::Guest,
        _ => Kind::Application,
    }
}

impl Csvd {
    /// Does for groups what is to be done now.
    pub(super) fn drive_groups(&mut self, ctx: &mut Ctx<'_>, machine: &Machine, said: Option<FromHost>) {
        if self.db.groups.is_empty() {
            self.groups.quiet = true;
            return;
        }
        let (now_ms, incarnation) = (ctx.mono_ms(), machine.incarnation.unwrap_or(0));
        let is_up = self.db.nodes.get(&self.me).is_some_and(|node| node.stands_as(incarnation));
        let standing = match (self.contacted, self.cut_off.is_none() && is_up) {
            (false, _) => Standing::Starting,
            (true, true) => Standing::In,
            (true, false) => Standing::Out,
        };
        let limit_ms = csv_cluster::timers::Timers::of(&self.db).self_fence_ms;
        let lease_ms = self.last_contact_ms.map_or(0, |at_ms| at_ms + limit_ms);
        let mut groups = std::mem::take(&mut self.groups);
        let volumes: VolumeNo = self.agents.len();
        let seen = Seen { db: &self.db, me: self.me, incarnation, standing, lease_ms, volumes };
        if let Some(said) = said {
            groups.hear(ctx, &seen, said);
        }
        let commands = groups.look(ctx, &seen);
        self.groups = groups;
        for command in commands {
            self.propose(ctx, command);
        }
        let asked = self.groups.catching_up.is_some_and(|(_, at_ms)| now_ms < at_ms + CATCH_UP_EVERY_MS);
        if standing == Standing::In && !self.groups.caught_up && !asked {
            let number = self.ask_majority(ctx, machine);
            self.groups.catching_up = Some((number, now_ms));
        }
    }

    /// A proposal of this node is applied here.
    pub(super) fn groups_applied(&mut self, number: u64) {
        if self.groups.catching_up.is_some_and(|(waits, _)| waits == number) {
            self.groups.catching_up = None;
            self.groups.caught_up = true;
        }
    }
}
