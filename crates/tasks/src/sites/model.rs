//! Random histories of one VM and two sites, with moves, edits, tests, lost links and lost sites at any step. The decisions are the
//! product's. The model carries the messages, and knows which writes and edits each disk and copy really has.

use super::plan;
use super::plan::Contact;
use super::roster;
use super::roster::Record;
use crate::config::edits::is_wanted;
use crate::config::site_records::{Arrival, Handover, Lost, Origin, TestVm, VmRecord};
use crate::config::{custody, guards};
use crate::snapshots::sets::Part;
use crate::snapshots::sets::tests::part;
use csv_api_client::model::{FailoverAction, SiteFailover, SiteRoster, TakenVms};
use csv_cluster::db::{Command, Resource};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch::{self, Watch, watch_key};
use csv_requests::testbed::Bed;
use csv_types::snapshot::{VmLabel, VmPart};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

const VM: Uuid = Uuid::from_u128(1);
const HOST: &str = "other";

/// The numbers of writes and edits.
type Data = BTreeSet<u32>;

#[derive(Clone)]
enum Message {
    Report(SiteRoster, u64),
    Reply(TakenVms, u64),
    Take { set: Uuid, count: Option<u32>, from_set: Option<Uuid>, is_failover: bool },
    Taken(Uuid),
}

/// What the holder of the VM does next.
#[derive(Clone, Copy)]
enum Stage {
    Check,
    Stop,
    Release,
    Offer,
}

struct Site {
    bed: Bed,
    up_since: Option<u64>,
    disk: Data,
    is_running: bool,
    copies: Vec<(Part, Data)>,
    held: Data,
    /// With whether it is a failover.
    handover: Option<(Stage, bool)>,
    /// A failover has chosen this replica, and is copying it.
    recovery: Option<Uuid>,
}

struct World {
    rng: StdRng,
    sites: [Site; 2],
    now: u64,
    has_link: bool,
    /// Faults are rare, so that more moves complete.
    is_calm: bool,
    /// With their receivers.
    in_flight: Vec<(usize, Message)>,
    written: Data,
    /// What a person has been told is lost.
    reported: Data,
    /// A person has accepted that the VM may run twice, until the sites have heard of each other.
    is_excused: bool,
    seen: BTreeMap<&'static str, u32>,
    history: Vec<String>,
}

impl Site {
    fn new(number: u128) -> Site {
        let mut bed = Bed::nodes(1);
        bed.db.id = Uuid::from_u128(100 + number);
        let (up_since, disk, held) = (Some(bed.now), Data::new(), Data::new());
        Site {
            bed,
            up_since,
            disk,
            is_running: false,
            copies: Vec::new(),
            held,
            handover: None,
            recovery: None,
        }
    }

    fn apply(&mut self, commands: impl IntoIterator<Item = Command>) {
        commands.into_iter().for_each(|command| _ = self.bed.ok(command));
    }

    fn view(&self) -> GroupView {
        GroupView { quorum_age_ms: self.up_since.map(|since| self.bed.now - since), ..self.bed.view() }
    }

    fn summary(&self) -> String {
        let (count, is_up) = (custody::site_failovers(&self.bed.db, VM), self.up_since.is_some());
        format!(
            "up {is_up}, count {count:?}, custody {}, runs {}, {:?}",
            self.has_custody(),
            self.is_running,
            self.disk
        )
    }

    fn vm(&self) -> Option<&Resource> {
        self.bed.db.vm_by_id(VM)
    }

    fn has_custody(&self) -> bool {
        self.vm().is_some() && custody::lost(&self.bed.db, VM).is_none()
    }

    fn may_run(&self) -> bool {
        let is_free = |vm| site_watch::awaited(&self.bed.db, &self.view(), vm).is_none();
        self.up_since.is_some() && self.has_custody() && (self.is_running || self.vm().is_some_and(is_free))
    }

    fn define(&mut self, name: &str, id: Uuid) {
        if self.bed.db.vm_by_id(id).is_none() {
            self.bed.group(name, &[(name, csv_types::groups::MACHINE, "")]);
            self.bed.ok(Command::VmIdentify { name: name.into(), id });
        }
    }

    fn remove(&mut self, name: &str) {
        let commands = crate::config::edits::removal(&self.bed.db, &self.bed.db.resources[name]).unwrap();
        self.apply(commands);
    }

    fn stop(&mut self) {
        self.bed.ok(Command::GroupOffline { name: "vm".into(), reason: String::new() });
        (self.is_running, self.bed.db.resources.get_mut("vm").unwrap().status.since_unix_ms) =
            (false, self.bed.now);
    }

    fn give_up(&mut self, lost: &Lost) {
        self.apply(custody::surrender(&self.bed.db, VM, lost));
        self.is_running &= self.has_custody();
    }

    fn copy(&self, set: Uuid) -> Option<&(Part, Data)> {
        self.copies.iter().find(|(part, _)| part.label().id == set)
    }

    fn take_over(&mut self, set: Uuid, from_set: Option<Uuid>, is_guest: bool) {
        let (part, data) = self.copy(set).unwrap().clone();
        if from_set.and_then(|set| self.copy(set)).is_none_or(|(_, known)| *known != self.disk) {
            self.held.extend(&self.disk);
        }
        let is_guest = is_guest && (self.vm().is_none() || Origin::of(&self.bed.db, VM).is_some());
        self.define("vm", VM);
        let reported =
            Record::all(&self.bed.db).into_iter().filter_map(|record| record.vm.site_failovers).max();
        self.apply(custody::taking_over(
            &self.bed.db,
            VM,
            part.label().vm.as_ref().unwrap().site_failovers.max(reported),
        ));
        let origin = if is_guest { Origin::default().stored(VM) } else { Origin::removed(VM) };
        self.apply([origin, Arrival { set, name: None, held: None }.stored(VM)]);
        self.bed.want("vm");
        (self.disk, self.handover) = (data, None);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.history.iter().filter(|_| std::thread::panicking()).for_each(|step| println!("{step}"));
    }
}

impl World {
    fn new(seed: u64) -> World {
        let mut sites = [0, 1].map(Site::new);
        sites[0].define("vm", VM);
        sites[0].bed.want("vm");
        World {
            rng: StdRng::seed_from_u64(seed),
            now: sites[0].bed.now,
            sites,
            has_link: true,
            is_calm: seed.is_multiple_of(2),
            in_flight: Vec::new(),
            written: Data::new(),
            reported: Data::new(),
            is_excused: false,
            seen: BTreeMap::new(),
            history: Vec::new(),
        }
    }

    fn count(&mut self, event: &'static str) {
        *self.seen.entry(event).or_default() += 1;
    }

    fn is_connected(&self) -> bool {
        self.has_link && self.sites.iter().all(|site| site.up_since.is_some())
    }

    /// Each leader renews its watch, and reports.
    fn tick(&mut self, ms: u64) {
        self.now = self.sites.iter().map(|site| site.bed.now).max().unwrap().max(self.now) + ms;
        for (at, site) in self.sites.iter_mut().enumerate() {
            site.bed.now = self.now;
            let Some(watch) = Watch::of(&site.bed.db, HOST).filter(|_| site.up_since.is_some()) else {
                continue;
            };
            let (db, view) = (&site.bed.db, site.view());
            let value =
                watch.renewed(db, &view, !self.has_link).map(|new| serde_json::json!(new).to_string());
            self.in_flight.push((1 - at, Message::Report(roster::of(db, self.now), self.now)));
            site.apply(value.map(|value| Command::Property {
                key: watch_key(db, HOST).name().into(),
                value: Some(value),
            }));
        }
    }

    /// Returns the set, if it has arrived.
    fn send(&mut self, from: usize, is_move: bool) -> Option<Uuid> {
        let (set, is_connected) = (self.rng.random(), self.is_connected());
        let site = &mut self.sites[from];
        site.apply(guards::adding(&site.bed.db, HOST, VM, self.now));
        // The roster follows a first guard before the transfer begins.
        let report = Message::Report(roster::of(&site.bed.db, self.now), self.now);
        let (mut part, site_failovers) = (part("V", "s", set), custody::site_failovers(&site.bed.db, VM));
        let place = VmPart { set: part.label().id, is_failback: is_move, ..VmPart::default() };
        let vm = VmLabel {
            id: Some(VM),
            cluster: Some(site.bed.db.id),
            site_failovers,
            part: Some(place),
            ..VmLabel::default()
        };
        (part.snapshot.label.vm, part.snapshot.label.created_unix_ms) = (Some(vm.clone()), site.bed.now);
        let data = site.disk.clone();
        site.copies.push((part.clone(), data.clone()));
        if !is_connected || custody::is_stale(&self.sites[1 - from].bed.db, &vm) {
            return None;
        }
        self.deliver(1 - from, report);
        part.snapshot.label.is_received = true;
        self.sites[1 - from].copies.push((part, data));
        Some(Uuid::from_u128(set))
    }

    fn deliver(&mut self, to: usize, message: Message) {
        let site = &mut self.sites[to];
        match message {
            Message::Report(report, sent) => {
                site.apply(roster::tie_breaks(&site.bed.db, &report));
                roster::reclaimed(&site.bed.db, &report).iter().for_each(|(_, lost)| site.give_up(lost));
                site.apply(roster::accept(&site.bed.db, report.clone(), site.bed.now, |_| true).unwrap());
                let reply = TakenVms {
                    is_taking_over: site.recovery.is_some(),
                    ..roster::reply(&site.bed.db, &report)
                };
                self.in_flight.push((1 - to, Message::Reply(reply, sent)));
            }
            Message::Reply(reply, sent) => {
                roster::taken(&reply, HOST).iter().for_each(|(_, lost)| site.give_up(lost));
                let new = Watch::of(&site.bed.db, HOST)
                    .and_then(|old| old.answered(&site.bed.db, &site.view(), sent, reply.is_taking_over));
                let key = watch_key(&site.bed.db, HOST);
                site.apply(new.map(|new| key.set(&new)));
            }
            Message::Take { set, count, from_set, is_failover } => {
                if Arrival::of(&site.bed.db, VM).is_none_or(|arrival| arrival.set != set) {
                    if site.recovery.is_some() || custody::check_offer(&site.bed.db, VM, count).is_err() {
                        return;
                    }
                    site.give_up(&Lost::to(HOST, count.unwrap_or(0)));
                    site.take_over(set, from_set, is_failover);
                    self.count(if is_failover { "planned failover" } else { "failback" });
                }
                self.in_flight.push((1 - to, Message::Taken(set)));
            }
            Message::Taken(set) => {
                let is_failback = Handover::of(&site.bed.db, VM).is_some_and(|own| !own.is_failover);
                if site.vm().is_some() && custody::released(&site.bed.db, VM) == Some(set) && is_failback {
                    site.remove("vm");
                    site.disk.clear();
                }
            }
        }
    }

    fn hand_over(&mut self, from: usize) {
        let Some((stage, is_failover)) =
            self.sites[from].handover.take().filter(|_| self.sites[from].vm().is_some())
        else {
            return;
        };
        let (db, has_custody) = (self.sites[from].bed.db.clone(), self.sites[from].has_custody());
        let count = custody::site_failovers(&db, VM);
        let next = match (stage, custody::released(&db, VM)) {
            // A failure of another VM of its chain.
            (Stage::Offer, Some(_))
                if self.rng.random_bool(0.1)
                    && custody::lost(&db, VM).is_some_and(|lost| !lost.is_confirmed) =>
            {
                self.sites[from].apply(custody::unreleasing(&db, VM));
                return self.sites[from].bed.want("vm");
            }
            (_, Some(set)) => {
                let from_set = Arrival::of(&db, VM).map(|arrival| arrival.set);
                return self.in_flight.push((1 - from, Message::Take { set, count, from_set, is_failover }));
            }
            (Stage::Check, None) if has_custody => self
                .send(from, true)
                .filter(|_| custody::check_offer(&self.sites[1 - from].bed.db, VM, count).is_ok())
                .map(|_| Stage::Stop),
            (Stage::Stop, None) => {
                self.sites[from].stop();
                Some(Stage::Release)
            }
            (Stage::Release, None) if has_custody && !is_wanted(&db, db.vm_by_id(VM).unwrap()) => {
                self.send(from, true).map(|set| {
                    let site = &mut self.sites[from];
                    site.apply(custody::releasing(&site.bed.db, VM, HOST, (set, is_failover)));
                    Stage::Offer
                })
            }
            (Stage::Check | Stage::Release | Stage::Offer, None) => None,
        };
        self.sites[from].handover = next.map(|stage| (stage, is_failover));
    }

    fn fail_over(&mut self, to: usize, order: &SiteFailover) {
        let (site, other) = (&self.sites[to], &self.sites[1 - to]);
        let (db, last) = (
            &site.bed.db,
            Handover::of(&site.bed.db, VM).filter(|own| !own.is_failover).and_then(|own| own.sent),
        );
        let copies = site
            .copies
            .iter()
            .map(|(part, _)| part)
            .filter(|part| part.label().is_received || Some(part.label().id) == last);
        let Some(vm) = plan::candidates(copies.cloned().collect(), &Record::all(db), None)
            .into_iter()
            .find(|vm| !vm.replicas.is_empty())
        else {
            return;
        };
        let contact =
            if order.force == Some(true) { Contact::Needless } else { vm.contact(db, &site.view()) };
        let replica = vm.replicas.last().unwrap();
        if vm.action(db, contact) == FailoverAction::Present || site.recovery.is_some() || site.is_running {
            return;
        }
        if let Contact::Heard(_) = contact {
            let request =
                Some((Stage::Check, Origin::of(&other.bed.db, VM).is_none())).filter(|_| self.is_connected());
            self.sites[1 - to].handover = self.sites[1 - to].handover.or(request);
        } else if vm.check_consent(replica, contact, order).is_ok() {
            // A site that is cut off cannot be told from one that is lost.
            self.is_excused |= order.force == Some(true)
                || other.up_since.is_some()
                    && other.vm().is_some_and(|vm| {
                        other.is_running || site_watch::awaited(&other.bed.db, &other.view(), vm).is_none()
                    });
            self.sites[to].recovery = Some(replica.label().id);
        } else {
            self.count("refusal");
        }
    }

    /// After a failover from a replica or a reclaim, until the sites have heard of each other. An alert then names the copy that loses.
    fn is_split(&self) -> bool {
        self.sites.iter().all(Site::has_custody)
    }

    /// A person is told that what `at` lacks is lost.
    fn warn(&mut self, at: usize) {
        self.reported.extend(self.written.difference(&self.sites[at].disk));
        if self.is_split() {
            self.reported.extend(self.written.difference(&self.sites[1 - at].disk));
        }
    }

    fn write(&mut self, at: usize) {
        let number = u32::try_from(self.written.len()).unwrap();
        self.sites[at].disk.insert(number);
        self.written.insert(number);
        self.reported.extend((self.is_split() || self.is_excused).then_some(number));
    }

    fn step(&mut self) {
        let (at, choice, is_connected) =
            (self.rng.random_range(0..2), self.rng.random_range(0..200), self.is_connected());
        self.history
            .push(format!("{:?}, then step {choice} at {at}", self.sites.each_ref().map(Site::summary)));
        let site = &mut self.sites[at];
        let (has_custody, is_sending) =
            (site.has_custody(), matches!(site.handover, Some((Stage::Offer, _))));
        match choice {
            0..25 | 110..112 | 126..129 | 158 if self.is_calm && self.rng.random_bool(0.9) => {
                self.hand_over(at)
            }
            0..40 => self.tick(10_000),
            40..110 if !self.in_flight.is_empty() => {
                let index = self.rng.random_range(0..self.in_flight.len());
                let (to, message) =
                    if choice < 45 { self.in_flight[index].clone() } else { self.in_flight.remove(index) };
                is_connected.then(|| self.deliver(to, message));
            }
            110..116 => self.has_link = choice > 111,
            116..126 if site.up_since.is_none() => {
                site.bed.now += 1;
                site.up_since = Some(site.bed.now);
                site.bed.db.nodes.values_mut().for_each(|node| node.since_unix_ms = site.bed.now);
            }
            _ if site.up_since.is_none() => {}
            126..129 => {
                (site.up_since, site.is_running, site.handover) = (None, false, None);
                // Its SSH connections end.
                self.in_flight.retain(|(to, message)| {
                    matches!(message, Message::Reply(..) | Message::Taken(_)) != (*to == at)
                });
            }
            129..140 if has_custody && !is_sending && site.recovery.is_none() => self.write(at),
            140..145 if has_custody => drop(self.send(at, false)),
            145..147 if has_custody => site.stop(),
            147..150 if has_custody && site.recovery.is_none() => site.bed.want("vm"),
            150..158 => self
                .fail_over(at, &SiteFailover { accept_loss: Some(choice > 153), ..SiteFailover::default() }),
            158 if self.rng.random_bool(0.3) => {
                self.fail_over(at, &SiteFailover { force: Some(true), ..SiteFailover::default() })
            }
            159..164 if Origin::of(&site.bed.db, VM).is_some() => {
                site.handover = site.handover.or(Some((Stage::Check, false)))
            }
            164..186 => self.hand_over(at),
            186..194 => self.finish_recovery(at),
            194 if site.vm().is_some()
                && !has_custody
                && site.recovery.is_none()
                && self.rng.random_bool(0.3) =>
            {
                site.apply(custody::taking_over(&site.bed.db, VM, None));
                (self.is_excused, site.handover) = (true, None);
                self.warn(at);
                self.count("reclaim");
            }
            195 if !guards::overriding(&site.bed.db, &site.view()).is_empty() => {
                site.apply(guards::overriding(&site.bed.db, &site.view()));
                self.is_excused = true;
                self.count("override");
            }
            196 if site.bed.db.resources.contains_key("vm-test") => site.remove("vm-test"),
            197 => {
                let id = Uuid::from_u128(2);
                site.define("vm-test", id);
                site.bed.ok(TestVm::default().stored(id));
            }
            _ => {}
        }
    }

    fn finish_recovery(&mut self, at: usize) {
        let Some(set) = self.sites[at].recovery.take() else { return };
        self.sites[at].take_over(set, None, true);
        self.warn(at);
        self.count("failover from a replica");
    }

    /// Starts what is to run, and checks the promises.
    fn check(&mut self) {
        for site in &mut self.sites {
            site.is_running = site.may_run() && site.vm().is_some_and(|vm| is_wanted(&site.bed.db, vm));
        }
        assert!(self.is_excused || !self.sites.iter().all(|site| site.is_running), "it runs at both sites");
        let is_idle = self.sites.iter().all(|site| site.recovery.is_none())
            && !self.in_flight.iter().any(|(_, message)| matches!(message, Message::Take { .. }));
        self.is_excused &= !(is_idle && self.sites.iter().filter(|site| site.has_custody()).count() == 1);
        let kept = Data::from_iter(self.sites.iter().flat_map(|site| site.disk.union(&site.held)).copied());
        assert!(self.written.is_subset(&kept), "a write was destroyed");
        for site in self.sites.iter().filter(|site| site.is_running && !self.is_excused) {
            assert!(
                self.written.difference(&site.disk).all(|write| self.reported.contains(write)),
                "a write was lost without a report"
            );
        }
    }

    /// With both sites and the link up, they agree on who has the VM.
    fn converge(&mut self) {
        self.has_link = true;
        for at in 0..2 {
            self.sites[at].up_since = self.sites[at].up_since.or(Some(self.sites[at].bed.now));
            self.finish_recovery(at);
        }
        for _ in 0..3 {
            self.tick(1000);
            while let Some((to, message)) = self.in_flight.pop() {
                self.deliver(to, message);
            }
        }
        assert!(!self.sites.iter().all(Site::has_custody), "both sites keep it");
        let is_released = |site: &Site| site.vm().is_some() && custody::released(&site.bed.db, VM).is_some();
        assert!(self.sites.iter().any(|site| site.has_custody() || is_released(site)), "no site has it");
    }
}

#[test]
fn no_vm_runs_twice_and_no_write_is_lost_without_a_report() {
    let (seeds, mut seen) =
        (std::env::var("CSV_TEST_SEEDS").map_or(40, |count| count.parse().unwrap()), BTreeMap::new());
    for seed in (0..seeds).chain([1339]) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..600 {
            world.step();
            world.check();
        }
        world.converge();
        world.seen.iter().for_each(|(event, count)| *seen.entry(*event).or_insert(0) += count);
    }
    println!("{seen:?}");
    assert_eq!(seen.len(), 6, "a kind of event has never happened");
}
