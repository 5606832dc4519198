//! What a volume holds besides the disks that VMs use now. A volume must be offline to be removed, and cannot be read then, so this is
//! recorded when it is taken offline.

use crate::config::backup_state;
use crate::node::names;
use crate::node::worker::in_helper;
use crate::snapshots::VM_SNAPSHOTS;
use crate::snapshots::sets::Inventory;
use crate::snapshots::store::Filter;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Directory, DirectoryQuery, Problem, Remedy};
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command, Volume};
use csv_file_helper::files::Operation;
use serde::{Deserialize, Serialize};

/// By the volume's ID.
pub const CONTENTS: Table<Contents> = Table::new("volume-contents.");
/// A volume is often taken offline because it hangs.
const LIST_LIMIT_S: u32 = 5;

#[derive(Debug, Serialize, Deserialize)]
pub struct Contents {
    /// A phrase for each kind of thing.
    pub summary: Vec<String>,
    /// The phrase for the snapshots of VMs, unless there are none.
    vm_snapshots: Option<String>,
}

fn phrase<'a>(what: &str, all: impl Iterator<Item = &'a str>) -> Option<String> {
    let all = Vec::from_iter(all);
    (!all.is_empty()).then(|| format!("{what} ({}): {}", all.len(), names::told(all.into_iter())))
}

impl Contents {
    pub fn read(node: &dyn Backend, db: &ClusterDb, volume: &str) -> Result<Contents> {
        let inventory = Inventory::query(node, db, |name| name == volume, Filter::default(), &[]);
        inventory.check_listed(&[volume.to_owned()])?;
        let list =
            Operation::List { query: DirectoryQuery { path: None, contains: None }, public_only: false };
        let Directory { entries, .. } = in_helper(node, volume, list, LIST_LIMIT_S)?;
        let labels = || inventory.parts.iter().map(|part| (part.label(), part.snapshot.is_held));
        // The cluster itself deletes the bases of backups and what restores have kept.
        let is_working_copy = |label: &csv_types::snapshot::Label| {
            label.is_undo()
                || label.schedule.as_ref().is_some_and(|name| name.starts_with(backup_state::SNAPSHOT_MARK))
        };
        let (of_vms, others): (Vec<_>, Vec<_>) = labels()
            .partition(|(label, is_held)| label.vm.is_some() && (*is_held || !is_working_copy(label)));
        let vm_snapshots = phrase("snapshots of VMs", of_vms.iter().map(|(label, _)| label.name.as_str()));
        let subvolumes = db
            .volumes
            .get(volume)
            .into_iter()
            .flat_map(|volume| volume.directories.subvolumes.iter().map(String::as_str));
        let is_users = |name: &&str| {
            !name.starts_with(".csv") && ![csv_types::snapshot::DIRECTORY, "lost+found"].contains(name)
        };
        let summary = [
            vm_snapshots.clone(),
            phrase("other snapshots", others.iter().map(|(label, _)| label.name.as_str())),
            phrase(
                "held snapshots",
                labels().filter(|(_, is_held)| *is_held).map(|(label, _)| label.name.as_str()),
            ),
            phrase("subvolumes", subvolumes),
            phrase("files and directories", entries.iter().map(|entry| entry.name.as_str()).filter(is_users)),
        ];
        Ok(Contents { summary: summary.into_iter().flatten().collect(), vm_snapshots })
    }
}

/// The command that records the contents of a volume that is about to go offline. If they cannot be read, no record remains.
pub fn recording(node: &dyn Backend, db: &ClusterDb, volume: &Volume) -> Option<Command> {
    match Contents::read(node, db, &volume.name) {
        Ok(contents) => node.to_store(&CONTENTS.key(volume.id), &contents),
        Err(_) => forgetting(db, volume),
    }
}

#[must_use]
pub fn forgetting(db: &ClusterDb, volume: &Volume) -> Option<Command> {
    CONTENTS.key(volume.id).update(db, None)
}

/// Returns what stays on the LUN of an offline volume. Unless `is_forced`, it fails if that has snapshots of VMs, or may have.
pub fn check_removal(node: &dyn Backend, volume: &Volume, is_forced: bool) -> Result<Vec<String>> {
    let (contents, name) = (node.load(&CONTENTS.key(volume.id)), volume.directory());
    // An earlier release has left no mark of its snapshots, but its VMs are there.
    let may_have_some = node.load(&VM_SNAPSHOTS).is_some() || names::machines(&*node.db()?).next().is_some();
    let (why, remedy) = match &contents {
        None if volume.fs == "xfs" && may_have_some && !is_forced => (
            "it could not be read when it went offline, and may have snapshots of VMs".to_owned(),
            "take it offline again",
        ),
        Some(Contents { vm_snapshots: Some(which), .. }) if !is_forced => {
            (format!("it has {which}"), "delete those snapshots")
        }
        Some(_) | None => return Ok(contents.map(|found| found.summary).unwrap_or_default()),
    };
    let next = format!("Bring it online and {remedy}, or {{}} to remove it anyway.");
    Err(Problem::refusal(ProblemKind::Conflict, format!("cannot remove {name}: {why}"), &next)
        .with_remedy(Remedy::ForceRemoval))
}
