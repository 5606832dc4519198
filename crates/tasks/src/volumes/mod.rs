//! Finding a volume, and waiting until it has changed its state or its owner.

pub(crate) mod blocks;
pub mod format;
pub mod grow;
pub mod lun_use;
pub mod new_file;
pub(crate) mod room;
pub(crate) mod sharing;
pub(crate) mod staged;
pub mod volume_contents;

use crate::node::names;
use crate::{Backend, LOOK_EVERY, Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::{self, ClusterDb, Command, VolumeState};
use csv_types::NodeId;
use std::time::{Duration, Instant};

/// A move takes no longer than a release and a start.
const ARRIVE_LIMIT: Duration = Duration::from_secs(150);

pub fn named<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Volume> {
    db.volumes.get(&names::volume_name(db, name)).ok_or_else(|| {
        Problem::not_found(format!(
            "there is no volume \"{name}\"; volumes: {}",
            csv_api_client::text::dash(names::told(
                db.volumes.values().map(|volume| volume.directory().as_str())
            ))
        ))
    })
}

/// Waits until a volume is so, and returns it.
pub fn until(
    node: &dyn Backend,
    name: &str,
    task: &Running,
    is_so: impl Fn(&db::Volume) -> bool,
) -> Result<db::Volume> {
    let (begun, mut db) = (Instant::now(), node.fresh_db()?);
    loop {
        let volume = named(&db, name)?;
        if is_so(volume) {
            return Ok(volume.clone());
        }
        let text = format!("{} is {}: {}", volume.directory(), volume.state, volume.state.reason());
        if begun.elapsed() > ARRIVE_LIMIT || matches!(volume.state, VolumeState::Failed { .. }) {
            return Err(Problem::conflict(text));
        }
        task.show(text, None);
        std::thread::sleep(LOOK_EVERY / 4);
        db = node.db()?;
    }
}

/// Hands a volume to a node, which may be its owner.
pub fn release(node: &dyn Backend, volume: &db::Volume, to: NodeId, reason: String) -> Result<bool> {
    node.order(Command::VolumeRelease {
        name: volume.name.clone(),
        epoch: volume.epoch,
        to: Some(to),
        reason,
    })
}

/// Waits until a released volume is online on that node.
pub fn arrive(node: &dyn Backend, before: &db::Volume, to: NodeId, task: &Running) -> Result<()> {
    let has_ended = |now: &db::Volume| {
        now.state == VolumeState::Online && (now.epoch > before.epoch || now.owner != Some(to))
    };
    let Some(other) = until(node, &before.name, task, has_ended)?.owner.filter(|owner| *owner != to) else {
        return Ok(());
    };
    let db = node.db()?;
    Err(Problem::conflict(format!(
        "the move was aborted and {} is on {}; `csvctl events` shows why {} did not take it",
        before.directory(),
        db.node_name(other),
        db.node_name(to)
    )))
}
