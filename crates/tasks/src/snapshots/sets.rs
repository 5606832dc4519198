//! A snapshot as users see it: one part on each volume, all taken at one instant, with one name and one ID.

use super::retention;
use super::retention::Dated;
use super::store::{Failure, Filter, Outcome, Report, Store, retrying, unexpected};
use crate::{Backend, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{self, Problem, Remedy, Retention, Role, SnapshotOrigin, SnapshotVm};
use csv_cluster::db::{Access, Claim, ClusterDb};
use csv_types::mount_point;
use csv_types::snapshot::{DIRECTORY, Key, Label, Reply, Request, Snapshot, VmPart, damage_message};
use std::collections::BTreeMap;
use uuid::Uuid;

const EMPTIED_BELOW_ONE_IN: u64 = 1000;

#[derive(Debug, Clone)]
pub struct Part {
    pub volume: String,
    pub snapshot: Snapshot,
}

impl Part {
    /// A copy of a LUN has its original's snapshots. They count as received, so that nothing acts on both.
    fn found(volume: &str, mut snapshot: Snapshot) -> Part {
        let label = &mut snapshot.label;
        if !label.volumes.is_empty() && !label.volumes.iter().any(|name| name == volume) {
            (label.is_received, label.volumes) = (true, Vec::new());
        }
        Part { volume: volume.to_owned(), snapshot }
    }

    pub fn label(&self) -> &Label {
        &self.snapshot.label
    }

    pub fn key(&self) -> Key {
        self.label().key()
    }

    pub fn ask(&self, node: &dyn Backend, request: Request) -> Result<()> {
        Ok(Store { node, volume: &self.volume }.ask(request).map(drop)?)
    }

    /// Fails if files were lost since it was taken, as in a repair of the volume.
    pub fn check_whole(&self, node: &dyn Backend) -> Result<()> {
        let files = Store { node, volume: &self.volume }.files(&self.key())?;
        let (count, bytes) =
            (files.len() as u64, files.values().fold(0_u64, |sum, size| sum.saturating_add(*size)));
        // Names that are not UTF-8 may be listed as one.
        if (count, bytes) == (self.snapshot.files, self.snapshot.bytes)
            || files.keys().any(|path| path.contains(char::REPLACEMENT_CHARACTER))
        {
            return Ok(());
        }
        let detail = format!(
            "snapshot {} on {} is damaged: it had {} files with {} bytes, and now has {count} with {bytes}",
            self.label().name,
            self.volume,
            self.snapshot.files,
            self.snapshot.bytes
        );
        Err(Problem::refusal(
            ProblemKind::Conflict,
            detail,
            "Use another snapshot, or restore single files by their paths.",
        ))
    }

    pub fn view(&self, node: &dyn Backend, role: Role) -> model::Snapshot {
        let Snapshot { label, files, bytes, pause_us, is_held, own_bytes, has_lost_files: _ } =
            self.snapshot.clone();
        let Label {
            id,
            name,
            created_unix_ms,
            paths,
            volumes,
            is_received,
            schedule,
            vm,
            owner,
            is_partial,
            arrival: _,
            absent: _,
        } = label;
        let vm = vm.map(|vm| SnapshotVm {
            id: vm.id.map(|id| id.to_string()),
            name: vm.name,
            kind: vm.kind,
            properties: if role == Role::Administer { vm.properties } else { BTreeMap::new() },
            quiesced: vm.is_quiesced,
            files: vm.files,
            backing: vm.backing,
            cluster: vm.cluster.map(|id| id.to_string()),
            site_failovers: vm.site_failovers,
            part: vm.part,
            policies: vm.policies,
            trusted: vm.is_trusted || !is_received,
        });
        model::Snapshot {
            directory: mount_point::of(&node.config().mount_dir, &self.volume)
                .join(DIRECTORY)
                .join(&name)
                .display()
                .to_string(),
            origin: SnapshotOrigin {
                id: id.to_string(),
                name,
                created_unix_ms,
                paths,
                schedule,
                vm,
                owner,
                partial: is_partial,
            },
            volume: self.volume.clone(),
            volumes: if volumes.is_empty() { vec![self.volume.clone()] } else { volumes },
            files,
            size_bytes: bytes,
            own_bytes,
            pause_us,
            held: is_held,
            received: is_received,
            current_vm: None,
        }
    }
}

/// The snapshots of some volumes.
#[derive(Debug, Default)]
pub struct Inventory {
    /// Oldest first.
    pub parts: Vec<Part>,
    pub capable: Vec<String>,
    pub unavailable: BTreeMap<String, String>,
    /// The names of the snapshots whose record cannot be read, by volume. They are not in `parts`.
    pub damaged: BTreeMap<String, Vec<String>>,
}

impl Inventory {
    /// Queries one volume, or all, for the names that start with `prefix`.
    pub fn read(
        node: &dyn Backend,
        db: &ClusterDb,
        only: Option<&str>,
        prefix: &str,
        with_usage: bool,
    ) -> Inventory {
        let needed = Vec::from_iter(only.map(str::to_owned));
        Inventory::query(
            node,
            db,
            |name| only.is_none_or(|only| only == name),
            Filter { prefix, with_usage, ..Filter::default() },
            &needed,
        )
    }

    /// Queries the selected volumes at the same time. A stall of one that is not `needed` makes it unavailable soon.
    pub fn query(
        node: &dyn Backend,
        db: &ClusterDb,
        is_selected: impl Fn(&str) -> bool,
        filter: Filter<'_>,
        needed: &[String],
    ) -> Inventory {
        let (mut inventory, readable) = (Inventory::default(), crate::node::paths::readable(db));
        let may_have = db.volumes.values().filter(|volume| volume.fs == "xfs");
        let list = |volume: &String| match readable[volume] {
            true => Store { node, volume }
                .list(filter, needed.contains(volume))
                .map_err(|failure| Problem::from(failure).detail),
            false => Err("it is not online".to_owned()),
        };
        let lists = std::thread::scope(|scope| {
            let volumes = may_have.map(|volume| &volume.name).filter(|name| is_selected(name));
            let running = Vec::from_iter(volumes.map(|volume| (volume, scope.spawn(|| list(volume)))));
            let joined = |list: std::thread::ScopedJoinHandle<'_, _>| {
                list.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            Vec::from_iter(running.into_iter().map(|(volume, list)| (volume, joined(list))))
        });
        for (volume, listed) in lists {
            match listed {
                Ok(None) => {}
                Ok(Some((snapshots, damaged))) => {
                    if !damaged.is_empty() {
                        inventory.damaged.insert(volume.clone(), damaged.into_iter().collect());
                    }
                    inventory.capable.push(volume.clone());
                    inventory
                        .parts
                        .extend(snapshots.into_iter().map(|snapshot| Part::found(volume, snapshot)));
                }
                Err(why) => drop(inventory.unavailable.insert(volume.clone(), why)),
            }
        }
        for label in
            inventory.parts.iter_mut().map(|part| &mut part.snapshot.label).filter(|label| !label.is_received)
        {
            label.vm.iter_mut().for_each(|vm| vm.id = vm.id.or(Some(db.adopted_id(&vm.name))));
        }
        sort_by_age(&mut inventory.parts, node.view().map_or(u64::MAX, |view| view.now_unix_ms));
        inventory
    }

    /// The parts of the snapshot with this name. An original is preferred to its replicas.
    pub fn find(&self, name: &str) -> Result<Vec<Part>> {
        let mut parts: Vec<Part> =
            self.parts.iter().filter(|part| part.label().name == name).cloned().collect();
        if parts.iter().any(|part| !part.label().is_received) {
            parts.retain(|part| !part.label().is_received);
        }
        let Some(first) = parts.first() else { return Err(self.missing(name)) };
        if parts[1..].iter().any(|part| part.label().id != first.label().id || part.label().is_received) {
            let volumes: Vec<&str> = parts.iter().map(|part| part.volume.as_str()).collect();
            let detail = format!("there are several snapshots named {name}, on {}", volumes.join(", "));
            return Err(Problem::new(ProblemKind::Conflict, detail, "To select one, {}.")
                .with_remedy(Remedy::ChooseVolume));
        }
        Ok(parts)
    }

    /// The volumes on which the snapshot with this name is damaged.
    pub fn damaged_on(&self, name: &str) -> Vec<&str> {
        let volumes = self.damaged.iter().filter(|(_, names)| names.iter().any(|other| other == name));
        volumes.map(|(volume, _)| volume.as_str()).collect()
    }

    /// The volume of the damaged snapshot with this name, if there is one. Its ID is unknown, so the name must be unambiguous.
    pub fn find_damaged(&self, name: &str) -> Result<Option<&str>> {
        let volumes = self.damaged_on(name);
        let Some(volume) = volumes.first().copied() else { return Ok(None) };
        let has_namesake = volumes.len() > 1 || self.parts.iter().any(|part| part.label().name == name);
        if has_namesake || !self.unavailable.is_empty() {
            let detail = format!(
                "snapshot {name} is damaged on {volume}, and another volume may have one of that name"
            );
            return Err(Problem::new(ProblemKind::Conflict, detail, "To select one, {}.")
                .with_remedy(Remedy::ChooseVolume));
        }
        Ok(Some(volume))
    }

    /// Fails if one of `volumes` could not be queried.
    pub fn check_listed(&self, volumes: &[String]) -> Result<()> {
        let Some((volume, why)) = self.unavailable.iter().find(|(volume, _)| volumes.contains(volume)) else {
            return Ok(());
        };
        let detail = format!("cannot list the snapshots of {volume}: {why}");
        Err(Problem::new(ProblemKind::Unavailable, detail, "Check that volume with `csvctl volume list`."))
    }

    /// As [`Inventory::check_listed`], for a clean-up, which waits for a volume's failover but not for one that is down.
    pub fn check_online_listed(&self, db: &ClusterDb, is_needed: impl Fn(&String) -> bool) -> Result<()> {
        let online = crate::node::paths::readable(db)
            .into_iter()
            .filter_map(|(volume, is_up)| is_up.then_some(volume));
        self.check_listed(&Vec::from_iter(online.filter(is_needed)))
    }

    pub fn missing(&self, name: &str) -> Problem {
        if let Some(volume) = self.damaged_on(name).first() {
            return Problem::refusal(ProblemKind::Conflict, damage_message(volume, name), "");
        }
        match self.unavailable.first_key_value() {
            None => Problem::not_found(format!("there is no snapshot {name:?}; see `csvctl snapshot list`")),
            Some((volume, why)) => {
                let detail =
                    format!("snapshot {name:?} was not found, but {volume} could not be queried: {why}");
                Problem::new(
                    ProblemKind::Unavailable,
                    detail,
                    "Bring that volume online, or {} to select another.",
                )
                .with_remedy(Remedy::ChooseVolume)
            }
        }
    }
}

/// A snapshot of this cluster that is dated in the future was taken before the clock was set back. It must not count as the newest.
fn sort_by_age(parts: &mut [Part], now_unix_ms: u64) {
    parts.sort_by_cached_key(|part| {
        let Label { created_unix_ms, is_received, name, .. } = part.label();
        (*is_received || *created_unix_ms <= now_unix_ms, *created_unix_ms, name.clone())
    });
}

/// Refuses a snapshot of which a part is missing, because only all parts together are consistent.
pub fn check_complete(parts: &[Part]) -> Result<()> {
    let mut wanted =
        parts.iter().flat_map(|part| part.label().volumes.iter().map(move |volume| (part, volume)));
    let Some((part, volume)) = wanted.find(|(_, volume)| !parts.iter().any(|part| part.volume == **volume))
    else {
        return Ok(());
    };
    let detail = format!("the part of snapshot {} on {volume} is missing or unavailable", part.label().name);
    Err(Problem::new(ProblemKind::Conflict, detail, "Bring that volume online, or {} to select one part.")
        .with_remedy(Remedy::ChooseVolume))
}

/// The IDs of the snapshots that `rules` do not keep, oldest first. `parts` is ordered by age. Held ones are kept and do not count.
pub fn expired(parts: &[Part], rules: &Retention) -> Result<Vec<Uuid>> {
    let sets = parts.chunk_by(|a, b| a.label().id == b.label().id);
    let sets = Vec::from_iter(sets.filter(|set| !set.iter().any(|part| part.snapshot.is_held)));
    let mut largest = 0;
    let dated = |set: &&[Part]| {
        largest = bytes(set).max(largest);
        Dated {
            unix_ms: set[0].label().created_unix_ms,
            is_good: check_complete(set).is_ok()
                && !set.iter().any(|part| part.snapshot.has_lost_files)
                && !has_emptied(set, largest),
        }
    };
    let kept = retention::kept(rules, &Vec::from_iter(sets.iter().map(dated)))?;
    Ok(sets.iter().zip(kept).filter(|(_, is_kept)| !is_kept).map(|(set, _)| set[0].label().id).collect())
}

/// True if a snapshot of paths has next to none of the data of an earlier one, as after its images have moved away.
#[must_use]
pub fn has_emptied(set: &[Part], earlier_bytes: u64) -> bool {
    set.iter().all(|part| part.label().vm.is_none())
        && bytes(set) < earlier_bytes.div_ceil(EMPTIED_BELOW_ONE_IN)
}

#[must_use]
pub fn bytes(set: &[Part]) -> u64 {
    set.iter().fold(0, |sum, part| sum.saturating_add(part.snapshot.bytes))
}

/// Something that must last until the instant is fixed, such as the freeze of a guest.
pub trait Quiesce {
    /// Called before each attempt.
    fn begin(&mut self, label: &mut Label);
    /// Called after each attempt's instant, or its failure. An error discards the snapshot.
    fn end(&mut self) -> Result<()>;
}

impl Quiesce for () {
    fn begin(&mut self, _: &mut Label) {}

    fn end(&mut self) -> Result<()> {
        Ok(())
    }
}

/// A snapshot that is to be taken.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// Its name, owner, schedule and VM.
    pub label: Label,
    /// An earlier copy is deleted in exchange, so a nearly full volume accepts it.
    pub is_successor: bool,
}

impl Wanted {
    /// One that the task's user has asked for.
    #[must_use]
    pub fn manual(task: &Running, name: String) -> Wanted {
        Wanted { label: Label { name, owner: Some(task.person()), ..Label::default() }, is_successor: false }
    }
}

/// Takes a snapshot of `paths`, which are by volume.
pub fn take(
    node: &dyn Backend,
    Wanted { label, is_successor }: &Wanted,
    paths: &BTreeMap<String, Vec<String>>,
    quiesce: &mut dyn Quiesce,
    report: Report<'_>,
) -> Outcome<Vec<Part>> {
    let volumes: Vec<String> = paths.keys().cloned().collect();
    let check_claims = || {
        let db = node.fresh_db()?;
        node.check_unclaimed(&db, |claim| {
            paths.iter().any(|(volume, own)| own.iter().any(|path| claim.spoils_snapshot(volume, path)))
        })
    };
    retrying(|| {
        check_claims()?;
        let mut label = Label { id: Uuid::new_v4(), volumes: volumes.clone(), ..label.clone() };
        quiesce.begin(&mut label);
        let mut attempt = Attempt { node, key: label.key(), begun: Vec::new() };
        // A freeze can take minutes.
        let paused = node.check_wanted().and_then(|()| node.view()).map_err(Failure::from).and_then(|view| {
            attempt.pause(&Label { created_unix_ms: view.now_unix_ms, ..label }, paths, *is_successor)
        });
        let released = attempt.release(paths.len() > 1);
        let ended = quiesce.end().and_then(|()| check_claims()).map_err(Failure::from);
        paused
            .and(released)
            .and(ended)
            .and_then(|()| attempt.finish(report))
            .inspect_err(|_| attempt.discard())
    })
    .inspect(|parts| mark(node, parts))
}

/// Marks a new snapshot in the history of its VM and its volumes.
fn mark(node: &dyn Backend, parts: &[Part]) {
    let Ok(db) = node.db() else { return };
    let volumes = parts.iter().filter_map(|part| Some(db.volumes.get(&part.volume)?.id.0));
    let vm = parts.first().and_then(|part| part.label().vm.as_ref()?.id);
    volumes.chain(vm).for_each(|id| node.mark(id, model::MarkKind::Snapshot));
}

struct Attempt<'a> {
    node: &'a dyn Backend,
    key: Key,
    /// The volumes on which it may have begun.
    begun: Vec<Store<'a>>,
}

impl<'a> Attempt<'a> {
    /// Volumes are paused in the order of their names, so two snapshots cannot wait for each other.
    fn pause(
        &mut self,
        label: &Label,
        paths: &'a BTreeMap<String, Vec<String>>,
        is_successor: bool,
    ) -> Outcome<()> {
        for (volume, own) in paths {
            let (store, mut label) =
                (Store { node: self.node, volume }, Box::new(Label { paths: own.clone(), ..label.clone() }));
            if let Some(vm) = &mut label.vm {
                let root = crate::node::paths::absolute(self.node, volume, "").display().to_string();
                let whole = VmPart { set: label.id, volume: volume.clone(), ..VmPart::default() };
                vm.part =
                    Some(VmPart { root, ..vm.part.take().filter(|part| part.is_failback).unwrap_or(whole) });
            }
            let begun = store.ask(Request::Begin { label, from: None, hold: paths.len() > 1, is_successor });
            if !matches!(begun, Err(Failure::Refused(_))) {
                self.begun.push(store);
            }
            begun?;
        }
        Ok(())
    }

    /// Reaches every volume, also after an error.
    fn release(&self, is_held: bool) -> Outcome<()> {
        let held = self.begun.iter().filter(|_| is_held);
        let replies: Vec<_> =
            held.map(|store| store.ask(Request::Release(self.key.clone())).map(drop)).collect();
        replies.into_iter().collect()
    }

    /// Polls the volumes in turn, because a coordinator discards work that is not polled.
    fn finish(&self, report: Report<'_>) -> Outcome<Vec<Part>> {
        let mut parts = BTreeMap::new();
        while parts.len() < self.begun.len() {
            let mut slowest = 100;
            for store in &self.begun {
                if parts.contains_key(store.volume) {
                    continue;
                }
                let reply = store.call(Request::Finish(self.key.clone()), Some(self.key.id))?;
                if let Reply::Working { percent } = reply {
                    slowest = percent.min(slowest);
                    continue;
                }
                let Reply::Taken(snapshot) = reply else { return unexpected() };
                parts.insert(store.volume, Part { volume: store.volume.to_owned(), snapshot: *snapshot });
            }
            report(slowest);
        }
        Ok(parts.into_values().collect())
    }

    fn discard(&self) {
        for store in &self.begun {
            let deleted = store.ask(Request::Delete(self.key.clone()));
            // The next driver of a task removes what this one has left.
            if let (Err(failure), Ok(())) =
                (deleted, self.node.running().map_or(Ok(()), Running::check_driver))
            {
                let (name, why) = (&self.key.name, Problem::from(failure).detail);
                let text = format!(
                    "a part of the failed snapshot {name} may remain on {}; delete it: {why}",
                    store.volume
                );
                self.node.event("snapshot-failed", text);
            }
        }
    }
}

/// Deletes all parts, or none if one is held or being read.
pub fn delete(task: &Running, parts: &[Part]) -> Result<()> {
    task.claim(parts.iter().map(|part| claim(&part.volume, &part.label().name, Access::Remove)))?;
    let held_first = parts.iter().filter(|part| part.snapshot.is_held).chain(parts);
    held_first.into_iter().try_for_each(|part| part.ask(task, Request::Delete(part.key())))
}

/// Deletes the snapshots with these IDs, and returns how many. One that another operation reads is left for the next time.
pub fn prune(task: &Running, parts: &[Part], ids: &[Uuid]) -> Result<usize> {
    let mut count = 0;
    for id in ids {
        let own = Vec::from_iter(parts.iter().filter(|part| part.label().id == *id).cloned());
        let claims =
            Vec::from_iter(own.iter().map(|part| claim(&part.volume, &part.label().name, Access::Remove)));
        let is_free = || {
            task.node().check_unclaimed(&*task.db()?, |held| claims.iter().any(|claim| claim.excludes(held)))
        };
        if is_free().is_ok() {
            count += delete(task, &own)
                .map(|()| 1)
                .or_else(|problem| is_free().map_or(Ok(0), |()| Err(problem)))?;
            task.amend(|stage| {
                stage.claims.retain(|claim| !claims.contains(claim) || ids.last() == Some(id))
            })?;
        }
    }
    Ok(count)
}

fn claim(volume: &str, name: &str, access: Access) -> Claim {
    Claim::path(volume, &format!("{DIRECTORY}/{name}"), access)
}

/// The claim of an operation that reads a snapshot.
#[must_use]
pub fn reading(volume: &str, name: &str) -> Claim {
    claim(volume, name, Access::Read)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn part(volume: &str, name: &str, id: u128) -> Part {
        let label = Label { id: Uuid::from_u128(id), name: name.into(), ..Label::default() };
        Part {
            volume: volume.into(),
            snapshot: Snapshot { label, files: 1, bytes: 1, ..Snapshot::default() },
        }
    }

    #[test]
    fn a_name_selects_one_snapshot_or_is_refused() {
        let mut replica = part("C", "both", 1);
        replica.snapshot.label.is_received = true;
        let parts = vec![
            part("A", "both", 1),
            part("B", "both", 1),
            replica,
            part("A", "twice", 2),
            part("B", "twice", 3),
        ];
        let mut inventory = Inventory { parts, ..Inventory::default() };
        assert_eq!(
            inventory.find("both").unwrap().iter().map(|part| &part.volume).collect::<Vec<_>>(),
            ["A", "B"]
        );
        assert_eq!(inventory.find("twice").unwrap_err().status(), 409);
        assert_eq!(inventory.find("none").unwrap_err().status(), 404);
        inventory.unavailable.insert("D".into(), "offline".into());
        assert_eq!(inventory.find("none").unwrap_err().status(), 503, "absence proves nothing");
    }

    #[test]
    fn a_damaged_snapshot_is_selected_only_by_an_unambiguous_name() {
        let damaged = [("A".to_owned(), vec!["bad".to_owned(), "twice".to_owned()])].into();
        let parts = vec![part("A", "good", 1), part("B", "twice", 2)];
        let mut inventory = Inventory { parts, damaged, ..Inventory::default() };
        assert_eq!(inventory.find("good").unwrap().len(), 1);
        assert!(inventory.find("bad").unwrap_err().detail.contains("snapshot delete bad --volume A"));
        assert_eq!(inventory.find_damaged("good").unwrap(), None);
        assert_eq!(inventory.find_damaged("bad").unwrap(), Some("A"));
        assert_eq!(inventory.find_damaged("twice").unwrap_err().status(), 409);
        inventory.unavailable.insert("C".into(), "offline".into());
        assert_eq!(inventory.find_damaged("bad").unwrap_err().status(), 409);
    }

    #[test]
    fn a_copy_of_the_lun_is_no_part_of_a_snapshot() {
        let mut snapshot = part("A", "s", 1).snapshot;
        snapshot.label.volumes = vec!["A".into()];
        let parts = ["A", "Copy"].map(|volume| Part::found(volume, snapshot.clone())).to_vec();
        let found = Inventory { parts, ..Inventory::default() }.find("s").unwrap();
        assert_eq!(found.iter().map(|part| &part.volume).collect::<Vec<_>>(), ["A"]);
    }

    #[test]
    fn snapshots_from_before_a_clock_correction_are_not_the_newest() {
        let mut parts = [20, 900, 10, 800].map(|at| {
            let mut part = part("A", "s", 1);
            part.snapshot.label.created_unix_ms = at;
            part
        });
        sort_by_age(&mut parts, 20);
        assert_eq!(parts.map(|part| part.label().created_unix_ms), [800, 900, 10, 20]);
    }

    #[test]
    fn a_missing_part_is_noticed() {
        let mut parts = vec![part("A", "s", 1), part("B", "s", 1)];
        parts.iter_mut().for_each(|part| part.snapshot.label.volumes = vec!["A".into(), "B".into()]);
        assert!(check_complete(&parts).is_ok());
        assert!(check_complete(&parts[..1]).unwrap_err().detail.contains("on B"));
    }
}
