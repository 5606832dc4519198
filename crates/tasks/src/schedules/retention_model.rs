//! Random histories of two clusters that replicate to one volume and back up to one directory. The model knows who has really made
//! each copy, and what that owner's counts keep; the product knows only what it has recorded.

use crate::backups::backup_retention;
use crate::backups::backup_retention::Pruner;
use crate::backups::backup_retention::tests::backup;
use crate::backups::chain;
use crate::config::schedule::{DEFINITIONS, Definition, Plan};
use crate::sites::replicas;
use crate::snapshots::sets::Part;
use crate::snapshots::sets::tests::part;
use csv_api_client::model::{Retention, ScheduleSpec};
use csv_cluster::db::Command;
use csv_file_helper::backup::Listed;
use csv_requests::testbed::Bed;
use csv_types::snapshot::{Owner, VmLabel};
use rand::rngs::StdRng;
use rand::seq::IndexedMutRandom as _;
use rand::{Rng as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

const HOUR_MS: u64 = 3_600_000;
const VM: Uuid = Uuid::from_u128(1);
const PERSON: u64 = 0;
/// A backup of an earlier release.
const NOBODY: u64 = u64::MAX;

/// A copy as the model sees it.
#[derive(Debug, Clone, Copy)]
struct Copy {
    number: u64,
    maker: u64,
    unix_ms: u64,
    is_held: bool,
}

/// What `rules` keep of a series, written without the product's code.
fn kept(rules: &Retention, series: &[Copy]) -> BTreeSet<u64> {
    let newest_first = || series.iter().rev().filter(|copy| !copy.is_held);
    let mut kept =
        BTreeSet::from_iter(newest_first().take(rules.keep.max(1) as usize).map(|copy| copy.number));
    let periods = [
        ("%F %H", rules.keep_hourly),
        ("%F", rules.keep_daily),
        ("%G %V", rules.keep_weekly),
        ("%Y %m", rules.keep_monthly),
        ("%Y", rules.keep_yearly),
    ];
    for (format, count) in periods {
        let period = |copy: &&Copy| {
            jiff::Timestamp::from_millisecond(copy.unix_ms.cast_signed())
                .unwrap()
                .strftime(format)
                .to_string()
        };
        let all = Vec::from_iter(newest_first());
        kept.extend(
            all.chunk_by(|a, b| period(a) == period(b)).take(count as usize).map(|same| same[0].number),
        );
    }
    kept.extend(series.iter().filter(|copy| copy.is_held).map(|copy| copy.number));
    kept
}

struct World {
    rng: StdRng,
    unix_ms: u64,
    numbers: u64,
    clusters: [Bed; 2],
    /// The model's name for each existing schedule, by its cluster and name.
    makers: BTreeMap<(usize, String), u64>,
    snapshots: [Vec<Part>; 2],
    replicas: Vec<Part>,
    backups: Vec<Listed>,
    copies: BTreeMap<u64, Copy>,
    deleted: usize,
}

fn number_of(part: &Part) -> u64 {
    part.label().id.as_u64_pair().1
}

impl World {
    fn new(seed: u64) -> World {
        let clusters = [1, 2].map(|id| {
            let mut bed = Bed::nodes(1);
            bed.group("vm", &[("vm", crate::node::names::MACHINE, "")]);
            (bed.db.id, bed.db.resources.get_mut("vm").unwrap().id) = (Uuid::from_u128(id), Some(VM));
            bed
        });
        let (makers, snapshots, replicas, backups, copies) = Default::default();
        let rng = StdRng::seed_from_u64(seed);
        let mut world = World {
            rng,
            unix_ms: 1_800_000_000_000,
            numbers: 0,
            clusters,
            makers,
            snapshots,
            replicas,
            backups,
            copies,
            deleted: 0,
        };
        (0..6).for_each(|_| world.back_up(0, NOBODY, None));
        world
    }

    fn number(&mut self, maker: u64) -> u64 {
        self.unix_ms += HOUR_MS * [0, 1, 7, 30, 24 * 20][self.rng.random_range(0..5)] + 1;
        self.numbers += 1;
        self.copies.insert(
            self.numbers,
            Copy { number: self.numbers, maker, unix_ms: self.unix_ms, is_held: false },
        );
        self.numbers
    }

    fn rules(&mut self) -> Retention {
        let [keep, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            [4, 2, 4, 3, 3, 2].map(|below| self.rng.random_range(0..below));
        Retention {
            keep: keep + 1,
            keep_hourly,
            keep_daily,
            keep_weekly,
            keep_monthly,
            keep_yearly,
            time_zone: None,
        }
    }

    fn plan(&self, cluster: usize, name: &str) -> Option<Plan> {
        let db = &self.clusters[cluster].db;
        Plan::named(db, name)?.members(db, None).pop()
    }

    /// Creates or edits a schedule.
    fn set(&mut self, cluster: usize, name: &str) {
        let (own, keep_replicas, keep_backups) = (self.rules(), Some(self.rules()), Some(self.rules()));
        let spec = ScheduleSpec {
            all_vms: Some(true),
            keep: own.keep,
            keep_daily: Some(own.keep_daily),
            keep_monthly: Some(own.keep_monthly),
            keep_replicas,
            keep_backups,
            backup_to: Some("/b".into()),
            ..ScheduleSpec::default()
        };
        let fresh = self.number(PERSON);
        let maker = *self.makers.entry((cluster, name.to_owned())).or_insert(fresh);
        let definition =
            Definition { spec, id: Some(Uuid::from_u128(maker.into())), ..Definition::default() };
        self.clusters[cluster]
            .db
            .properties
            .insert(DEFINITIONS.key(name).name().to_owned(), serde_json::json!(definition).to_string());
    }

    fn snapshot(&mut self, cluster: usize, maker: u64, plan: Option<&Plan>) -> Part {
        let (number, db) = (self.number(maker), &self.clusters[cluster].db);
        let mut new = part("A", &number.to_string(), number.into());
        let vm = VmLabel {
            name: db.vm_by_id(VM).unwrap().name.clone(),
            id: Some(VM),
            cluster: Some(db.id),
            ..VmLabel::default()
        };
        let label = &mut new.snapshot.label;
        (label.created_unix_ms, label.vm, label.schedule) =
            (self.unix_ms, Some(vm), plan.map(|plan| plan.name.clone()));
        label.owner = Some(plan.map_or(Owner::Person { user: "root".into() }, |plan| plan.owner.clone()));
        new
    }

    fn back_up(&mut self, cluster: usize, maker: u64, owner: Option<Owner>) {
        let base = self.backups.last().map(|last| last.name.clone()).filter(|_| self.rng.random_bool(0.4));
        let mut new = backup(self.number(maker), base, owner);
        let manifest = new.manifest.as_mut().unwrap();
        (manifest.created_unix_ms, manifest.vm.cluster) = (self.unix_ms, Some(self.clusters[cluster].db.id));
        self.backups.push(new);
    }

    /// Those of `present` that one of `makers` has made, and that `rules` do not keep.
    fn dropped(&self, present: &[u64], makers: &[u64], rules: &Retention) -> BTreeSet<u64> {
        let series = Vec::from_iter(
            present.iter().map(|number| self.copies[number]).filter(|copy| makers.contains(&copy.maker)),
        );
        &BTreeSet::from_iter(series.iter().map(|copy| copy.number)) - &kept(rules, &series)
    }

    fn run(&mut self, cluster: usize, plan: &Plan, maker: u64) {
        let (spec, new) = (&plan.definition.spec, self.snapshot(cluster, maker, Some(plan)));
        self.snapshots[cluster].push(new);
        let parts = &self.snapshots[cluster];
        let expired = BTreeSet::from_iter(
            plan.expired(parts, &spec.retention()).unwrap().iter().map(|id| id.as_u64_pair().1),
        );
        assert_eq!(
            expired,
            self.dropped(&Vec::from_iter(parts.iter().map(number_of)), &[maker], &spec.retention())
        );
        self.snapshots[cluster].retain(|part| !expired.contains(&number_of(part)));

        let mut replica = self.snapshot(cluster, maker, Some(plan));
        replica.snapshot.label.is_received = true;
        self.replicas.push(replica.clone());
        let found = replicas::expired(
            &self.clusters[1].db,
            self.replicas.clone(),
            replica.label(),
            &spec.replica_retention(),
            self.unix_ms,
        );
        let found = BTreeSet::from_iter(found.unwrap().iter().map(number_of));
        assert_eq!(
            found,
            self.dropped(
                &Vec::from_iter(self.replicas.iter().map(number_of)),
                &[maker],
                &spec.replica_retention()
            )
        );
        self.replicas.retain(|part| !found.contains(&number_of(part)));
        self.deleted += expired.len() + found.len();

        self.back_up(cluster, maker, Some(plan.owner.clone()));
        self.prune_backups(
            cluster,
            maker,
            &Pruner { owner: plan.owner.clone(), rules: spec.backup_retention() },
        );
    }

    fn prune_backups(&mut self, cluster: usize, maker: u64, pruner: &Pruner) {
        let read = self.backups[self.rng.random_range(0..self.backups.len())].name.clone();
        let covering = Pruner::covering(&self.clusters[cluster].db, VM, "/b");
        let expired =
            backup_retention::expired(&self.backups, pruner, &covering, |name| *name == read).unwrap();
        let present = Vec::from_iter(self.backups.iter().map(|listed| listed.name.parse().unwrap()));
        let mut unowned = self.dropped(&present, &[maker, NOBODY], &pruner.rules);
        unowned.retain(|number| self.copies[number].maker == NOBODY && (cluster == 0 || maker == PERSON));
        for ((_, name), other) in self.makers.iter().filter(|((of, _), _)| *of == cluster) {
            let rules = self.plan(cluster, name).unwrap().definition.spec.backup_retention();
            unowned = &unowned & &self.dropped(&present, &[*other, NOBODY], &rules);
        }
        let goes = &self.dropped(&present, &[maker], &pruner.rules) | &unowned;
        let stays = present.iter().filter(|number| !goes.contains(number)).map(u64::to_string).chain([read]);
        let needed = BTreeSet::from_iter(stays.flat_map(|name| chain(&self.backups, &name)));
        self.backups.retain(|listed| !expired.contains(&listed.name));
        assert_eq!(BTreeSet::from_iter(self.backups.iter().map(|listed| listed.name.clone())), needed);
        self.deleted += expired.len();
    }

    fn toggle_holds(&mut self, cluster: usize) {
        let parts =
            [self.snapshots[cluster].choose_mut(&mut self.rng), self.replicas.choose_mut(&mut self.rng)];
        let parts = parts.into_iter().flatten().map(|part| (number_of(part), &mut part.snapshot.is_held));
        let backup = self
            .backups
            .choose_mut(&mut self.rng)
            .map(|listed| (listed.name.parse().unwrap(), &mut listed.is_held));
        for (number, is_held) in parts.chain(backup) {
            *is_held = !*is_held;
            self.copies.get_mut(&number).unwrap().is_held = *is_held;
        }
    }

    fn step(&mut self) {
        let (cluster, name) =
            (self.rng.random_range(0..2), ["hourly", "nightly", "weekly"][self.rng.random_range(0..3)]);
        let person = Owner::Person { user: format!("user{cluster}") };
        match (self.rng.random_range(0..20), self.plan(cluster, name)) {
            (0, _) | (_, None) => self.set(cluster, name),
            (1, Some(_)) => {
                self.makers.remove(&(cluster, name.to_owned()));
                self.clusters[cluster].db.properties.remove(DEFINITIONS.key(name).name());
            }
            (2, _) => {
                let (name, to) = (
                    self.clusters[cluster].db.vm_by_id(VM).unwrap().name.clone(),
                    format!("vm{}", self.number(PERSON)),
                );
                self.clusters[cluster].ok(Command::VmRename { from: name, to });
            }
            (3 | 4, _) => self.toggle_holds(cluster),
            (5 | 6, _) => {
                let manual = self.snapshot(cluster, PERSON, None);
                self.snapshots[cluster].push(manual);
                self.back_up(cluster, PERSON, Some(person));
            }
            (7, _) => {
                let rules = self.rules();
                self.prune_backups(cluster, PERSON, &Pruner { owner: person, rules });
            }
            (_, Some(plan)) => self.run(cluster, &plan, self.makers[&(cluster, name.to_owned())]),
        }
    }
}

#[test]
fn exactly_those_copies_disappear_that_their_owner_does_not_keep() {
    for seed in 0..12 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (0..250).for_each(|_| world.step());
        assert!(world.deleted > 50, "only {} copies were pruned", world.deleted);
    }
}
