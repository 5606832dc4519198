//! Deletes scheduled snapshots early on a full volume, but only those that hold space.

use super::schedule::Plan;
use super::sets::{Inventory, Part};
use super::store::Store;
use crate::{Backend, Result};
use csv_admin::model::Retention;
use csv_types::snapshot::{Change, DIRECTORY, FULL_PERCENT};
use std::collections::BTreeSet;
use std::path::Path;
use uuid::Uuid;

/// A snapshot is worth deleting if it holds this fraction of the volume.
const WORTH_ONE_IN: u64 = 1000;
/// The snapshots that one round looks at, and the newest lasting ones that each is compared with.
const CANDIDATES_MAX: usize = 512;
const COMPARISONS_MAX: usize = 8;

/// True if `spare` has at least `bytes` in blocks that `kept` lacks. Other spare snapshots may share them, and follow in later rounds.
fn holds_more(store: Store<'_>, spare: &Part, kept: &Part, bytes: u64) -> Result<bool> {
    let (theirs, mut found) = (store.files(&kept.key())?, 0);
    let inside = |part: &Part, path: &str| format!("{DIRECTORY}/{}/{path}", part.label().name);
    for path in
        store.files(&spare.key())?.into_keys().filter(|path| !path.contains(char::REPLACEMENT_CHARACTER))
    {
        let add = |change: Change| {
            found += if change.is_hole { 0 } else { change.len };
            found < bytes
        };
        store.compare(
            theirs.contains_key(&path).then(|| inside(kept, &path)).as_deref(),
            &inside(spare, &path),
            add,
        )?;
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

/// Deletes the oldest snapshot that is worth it. Each schedule keeps its newest one.
pub(super) fn make_room(node: &dyn Backend, volume: &str, volume_bytes: u64) -> Result<()> {
    let store = Store { node, volume };
    if store.is_freeing()? {
        return Ok(());
    }
    let db = node.fresh_db()?;
    let parts = Inventory::read(node, &db, None, "", false).parts;
    let expired = Plan::all_members(&db)
        .iter()
        .map(|plan| plan.expired(&parts, &Retention::newest(1)))
        .collect::<Result<Vec<_>>>()?;
    let expired: BTreeSet<Uuid> = expired.into_iter().flatten().collect();
    let here = parts.iter().filter(|part| part.volume == volume && !part.label().is_received);
    let (spare, kept): (Vec<&Part>, Vec<&Part>) = here.partition(|part| expired.contains(&part.label().id));
    'spare: for part in spare.into_iter().take(CANDIDATES_MAX) {
        for other in kept.iter().rev().filter(|other| overlap(part, other)).take(COMPARISONS_MAX) {
            if !holds_more(store, part, other, volume_bytes / WORTH_ONE_IN)? {
                continue 'spare;
            }
        }
        super::scheduler::delete(node, &parts, part.label().id)?;
        node.event(
            "snapshot-pruned",
            format!(
                "snapshot {} was deleted early, because {volume} is {FULL_PERCENT} % full",
                part.label().name
            ),
        );
        break;
    }
    Ok(())
}
