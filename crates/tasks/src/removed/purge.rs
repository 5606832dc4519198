//! Deletes all copies of the removed VMs that had one name. It can be repeated, and continues after whatever it cannot delete.

use super::copies::{Copies, Search, count};
use super::remote;
use crate::config::backup_state;
use crate::config::removal::Removal;
use crate::config::site_records::VmRecord;
use crate::node::names;
use crate::runner::Job;
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, ProblemKind, Purged, Remedy};
use csv_cluster::db::Claim;
use std::collections::BTreeSet;
use uuid::Uuid;

#[derive(Debug)]
pub struct Purge {
    /// A name or an ID.
    typed: String,
    is_forced: bool,
}

/// Why copies remain.
#[derive(Default)]
struct Obstacles {
    kept: Vec<String>,
    unreached: BTreeSet<String>,
}

impl Purge {
    /// `None` if there is nothing to delete.
    pub fn new(node: &dyn Backend, typed: &str, is_forced: bool) -> Result<Option<Purge>> {
        let (purge, db) = (Purge { typed: typed.to_owned(), is_forced }, node.fresh_db()?);
        let search = purge.search(node)?;
        let existing = names::machines(&db).find(|vm| purge.selects(db.vm_id(vm), &vm.name));
        match existing.filter(|_| search.vms.is_empty()) {
            Some(vm) => Err(Problem::new(
                ProblemKind::Conflict,
                format!("cannot purge {}: it exists, and no removed VM of that name has copies", vm.name),
                "First {}.",
            )
            .with_remedy(Remedy::RemoveVm { vm: vm.name.clone() })),
            None => {
                Ok(Some(purge)
                    .filter(|_| !search.vms.is_empty() || !search.unlisted.is_empty() && !is_forced))
            }
        }
    }

    fn selects(&self, id: Uuid, name: &str) -> bool {
        self.typed == name || self.typed == id.to_string()
    }

    fn search(&self, node: &dyn Backend) -> Result<Search> {
        let mut search = Search::run(node, backup_state::targets(&*node.db()?))?;
        search.vms.retain(|id, copies| self.selects(*id, &copies.name));
        Ok(search)
    }

    #[must_use]
    pub fn job(&self) -> Job {
        let claims = vec![Claim::activity(&format!("the purge of {}", self.typed))];
        Job {
            title: format!("Purge the copies of {}", self.typed),
            can_cancel: true,
            claims,
            ..Job::default()
        }
    }

    pub fn run(&self, task: &Running) -> Result<()> {
        let (mut search, mut purged, mut all) = (self.search(task)?, Purged::default(), Obstacles::default());
        all.unreached.extend(search.unknown(&Copies::default()));
        for (id, mut copies) in std::mem::take(&mut search.vms) {
            let mut own =
                Obstacles { unreached: search.unknown(&copies).into_iter().collect(), kept: Vec::new() };
            delete_here(task, (id, &mut copies), &search, &mut purged, &mut own)?;
            copies.hosts().iter().for_each(|host| delete_at(task, host, id, &mut purged, &mut own));
            task.check_wanted()?;
            if own.kept.is_empty() && (own.unreached.is_empty() || self.is_forced) {
                task.node().order(Removal::removed(id))?;
            }
            all.kept.append(&mut own.kept);
            all.unreached.append(&mut own.unreached);
        }
        task.set_result(purged);
        self.conclude(task, &all)
    }

    fn conclude(&self, task: &Running, Obstacles { kept, unreached }: &Obstacles) -> Result<()> {
        let name = &self.typed;
        task.note(
            unreached
                .iter()
                .filter(|_| self.is_forced)
                .map(|why| format!("warning: copies of {name} may remain: {why}")),
        );
        if !kept.is_empty() {
            let kept = names::told(kept.iter().map(String::as_str));
            let detail =
                format!("these copies of {name} were not deleted, because they are held or in use: {kept}");
            let next = "Release the held ones, or wait for the tasks that read them, and repeat the purge.";
            return Err(Problem::new(ProblemKind::Conflict, detail, next));
        }
        if unreached.is_empty() || self.is_forced {
            return Ok(());
        }
        let detail =
            format!("{name} may have more copies: {}", names::told(unreached.iter().map(String::as_str)));
        let next = "Make that available, and repeat the purge. If it is lost for good, {}.";
        Err(Problem::new(ProblemKind::Conflict, detail, next).with_remedy(Remedy::SkipUnreachable))
    }
}

fn delete_here(
    task: &Running,
    (id, copies): (Uuid, &mut Copies),
    search: &Search,
    purged: &mut Purged,
    obstacles: &mut Obstacles,
) -> Result<()> {
    let deleted = copies.delete_parts(task, id, |_| true)?;
    purged.snapshots += count(deleted.iter().filter(|part| !part.label().is_received));
    purged.replicas += count(deleted.iter().filter(|part| part.label().is_received));
    purged.backups += copies.delete_backups(task, id, |_| true)?;
    let recorded = copies.removal.iter().flat_map(|removal| &removal.directories);
    let directories = BTreeSet::from_iter(recorded.chain(copies.shelves.keys()));
    copies.remove_shelves(task, id, directories.into_iter().filter(|of| !search.unread.contains_key(*of)))?;
    let db = task.node().db()?;
    let snapshots =
        copies.parts.iter().map(|part| format!("snapshot {} on {}", part.label().name, part.volume));
    obstacles
        .kept
        .extend(snapshots.chain(copies.backups(&db).map(|listed| format!("backup {}", listed.name))));
    let foreign = copies.shelves.values().flatten().count() - copies.backups(&db).count();
    task.note(
        (foreign > 0)
            .then(|| format!("{foreign} backups that another cluster has made of it were left alone")),
    );
    Ok(())
}

fn delete_at(task: &Running, host: &str, id: Uuid, purged: &mut Purged, obstacles: &mut Obstacles) {
    match remote::request(task, host, vec![(id, None)]) {
        Ok(all) => {
            for left in all.values() {
                purged.replicas += left.deleted;
                obstacles
                    .kept
                    .extend((left.remaining > 0).then(|| format!("{} replicas at {host}", left.remaining)));
            }
        }
        Err(problem) => obstacles.unreached.extend([format!("{host}: {}", problem.detail)]),
    }
}
