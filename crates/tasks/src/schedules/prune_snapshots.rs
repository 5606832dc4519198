//! Deletes the snapshots that no schedule's own run would: those that have expired, and those that a full volume cannot afford.

use super::relief::make_room;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::vms::undo_snapshot::UndoSnapshot;
use crate::{Result, Running};
use csv_cluster::db::Claim;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PruneSnapshots {
    /// `bytes` is the size of the volume.
    Full {
        volume: String,
        bytes: u64,
    },
    Expired(UndoSnapshot),
}

impl PruneSnapshots {
    fn prune(&mut self, task: &Running) -> Result<Flow> {
        match self {
            PruneSnapshots::Full { volume, bytes } => make_room(task, volume, *bytes),
            PruneSnapshots::Expired(undo) => undo.delete(task),
        }
        .map(|()| Flow::Next)
    }
}

impl Kind for PruneSnapshots {
    const NAME: &'static str = "prune-snapshots";
    const STEPS: &'static [Step<Self>] = &[Step::undoable("prune", Self::prune)];

    fn is_routine(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        match self {
            PruneSnapshots::Full { volume, .. } => format!("Free space on {volume}"),
            PruneSnapshots::Expired(undo) => format!("Delete the expired snapshot {}", undo.name),
        }
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::activity(&format!("the task \"{}\"", self.title()))]
    }
}
