//! Deletes snapshots early on a full volume: first the spare ones of schedules, and then the bases of backups. Only those that hold
//! space are deleted. What a restore has kept stays, since it was promised and may be the only copy.

use crate::config::backup_state::SNAPSHOT_MARK;
use crate::config::schedule::Plan;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::{Failure, Filter, Store};
use crate::{Result, Running};
use csv_api_client::model::{ProblemKind, Retention};
use csv_types::snapshot::{Change, DIRECTORY, FULL_PERCENT, RefusalKind};
use std::collections::BTreeSet;
use std::path::Path;
use uuid::Uuid;

/// A snapshot is worth deleting if it holds this fraction of the volume.
const WORTH_ONE_IN: u64 = 1000;
/// The snapshots that one round looks at, and the newest lasting ones that each is compared with.
const CANDIDATES_MAX: usize = 512;
const COMPARISONS_MAX: usize = 8;

/// True if `spare` has at least `bytes` in blocks that `kept` lacks, or else the present files. Other spare snapshots may share them,
/// and follow in later rounds.
fn holds_more(store: Store<'_>, spare: &Part, kept: Option<&Part>, bytes: u64) -> Result<bool> {
    let (theirs, mut found) = (kept.map(|kept| store.files(&kept.key())).transpose()?, 0);
    let inside = |part: &Part, path: &str| format!("{DIRECTORY}/{}/{path}", part.label().name);
    for path in
        store.files(&spare.key())?.into_keys().filter(|path| !path.contains(char::REPLACEMENT_CHARACTER))
    {
        let mut add = |change: Change| {
            found += if change.is_hole { 0 } else { change.len };
            found < bytes
        };
        let other = kept.map_or(path.clone(), |kept| inside(kept, &path));
        let other = Some(other).filter(|_| theirs.as_ref().is_none_or(|files| files.contains_key(&path)));
        let absent = |failure: Failure| failure.is(RefusalKind::NotFound).then_some(()).ok_or(failure);
        if let Err(failure) = store.compare(other.as_deref(), &inside(spare, &path), &mut add) {
            absent(failure).and_then(|()| store.compare(None, &inside(spare, &path), &mut add))?;
        }
        if found >= bytes {
            return Ok(true);
        }
    }
    Ok(false)
}

fn overlap(a: &Part, b: &Part) -> bool {
    a.label().paths.iter().any(|own| {
        b.label()
            .paths
            .iter()
            .any(|other| Path::new(own).starts_with(other) || Path::new(other).starts_with(own))
    })
}

/// Deletes the first snapshot that is worth it. Each schedule keeps its newest one.
pub(crate) fn make_room(task: &Running, volume: &str, volume_bytes: u64) -> Result<()> {
    match prune_first(task, volume, volume_bytes) {
        // A schedule has deleted a snapshot while it was compared.
        Err(problem) if problem.kind == ProblemKind::NotFound => prune_first(task, volume, volume_bytes),
        outcome => outcome,
    }
}

fn prune_first(task: &Running, volume: &str, volume_bytes: u64) -> Result<()> {
    let store = Store { node: task, volume };
    if store.room()?.is_freeing {
        return Ok(());
    }
    let (db, filter) = (task.node().fresh_db()?, Filter { with_check: true, ..Filter::default() });
    let mut parts = Inventory::query(task, &db, |_| true, filter, &[volume.to_owned()]).parts;
    parts.retain(|part| !part.label().is_received);
    let expired = Plan::all_members(&db)
        .iter()
        .map(|plan| plan.expired(&parts, &Retention::newest(1)))
        .collect::<Result<Vec<_>>>()?;
    let expired: BTreeSet<Uuid> = expired.into_iter().flatten().collect();
    let here = || parts.iter().filter(|part| part.volume == volume);
    let is_base =
        |part: &Part| part.label().schedule.as_ref().is_some_and(|name| name.starts_with(SNAPSHOT_MARK));
    let (spare, kept): (Vec<&Part>, Vec<&Part>) =
        here().filter(|part| !is_base(part)).partition(|part| expired.contains(&part.label().id));
    let bases = here().filter(|part| is_base(part));
    let is_worth = |part: &Part| -> Result<bool> {
        let others = kept
            .iter()
            .rev()
            .filter(|other| overlap(part, other))
            .take(COMPARISONS_MAX)
            .map(|other| Some(*other));
        for other in others.chain(is_base(part).then_some(None)) {
            if !holds_more(store, part, other, volume_bytes / WORTH_ONE_IN)? {
                return Ok(false);
            }
        }
        Ok(true)
    };
    let candidates = spare.iter().copied().take(CANDIDATES_MAX).chain(bases.take(CANDIDATES_MAX));
    for part in candidates.filter(|part| !part.snapshot.is_held) {
        if is_worth(part)? && sets::prune(task, &parts, &[part.label().id])? > 0 {
            let text = format!(
                "snapshot {} was deleted early, because {volume} is {FULL_PERCENT} % full",
                part.label().name
            );
            task.node().event("snapshot-pruned", text);
            break;
        }
    }
    Ok(())
}
