//! Rescans a LUN that has grown. `csvctl volume grow` asks all nodes to, and each records the size in the database. When they agree, the
//! owner remounts and grows the volume. The request stays in the database, so that a node that was away rescans when it returns.

use super::Agent;
use crate::node::{LocalNode, Proposer};
use crate::san::{multipath, scanner};
use anyhow::{Context, Result};
use csv_cluster::db::{ClusterDb, Command, Growth, grow_key, rescan_key, seen_key};
use csv_lun::{Lun, LunOptions};
use csv_types::admin::{RoleKind, RoleStatus};
use parking_lot::Mutex;
use std::fs;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROPOSE_LIMIT: Duration = Duration::from_secs(10);
/// After a failed rescan, as while no path works.
const AGAIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Rescans(Mutex<Last>);

#[derive(Debug, Default)]
struct Last {
    /// The last request that was answered.
    answered: Option<String>,
    /// When the last unfinished or failed rescan began.
    begun: Option<Instant>,
    under_way: bool,
}

impl Rescans {
    /// Whether to rescan for this request now. [`Rescans::end`] must follow.
    fn begin(&self, question: &str, now: Instant) -> bool {
        let last = &mut *self.0.lock();
        let is_late = last.begun.is_none_or(|begun| now.duration_since(begun) >= AGAIN);
        let is_due = last.answered.as_deref() != Some(question) && !last.under_way && is_late;
        if is_due {
            (last.begun, last.under_way) = (Some(now), true);
        }
        is_due
    }

    fn end(&self, answered: Option<String>) {
        let last = &mut *self.0.lock();
        last.under_way = false;
        if answered.is_some() {
            (last.answered, last.begun) = (answered, None);
        }
    }
}

/// Rescans in a thread if there is a new request, because a failed path may take long.
pub(super) fn rescan_if_asked(node: &LocalNode, proposer: &Proposer, agent: &Arc<Agent>) {
    let question = node.db.read().properties.get(&rescan_key(&agent.name)).cloned();
    let Some(question) = question.filter(|question| agent.rescans.begin(question, node.clock.now())) else {
        return;
    };
    let (node, proposer, agent_there) = (node.clone(), proposer.clone(), agent.clone());
    let answer = move || {
        let agent = agent_there;
        let answered = match size(&agent) {
            Ok(size) => record_size(&node, &proposer, &agent.name, &question, &size).then_some(question),
            Err(error) => {
                let text = format!("cannot read the size of the LUN; will retry: {error:#}");
                node.event(&agent.name, "lun-size", text);
                None
            }
        };
        agent.rescans.end(answered);
    };
    if let Err(error) = std::thread::Builder::new().name("lun-size".into()).spawn(answer) {
        tracing::error!(%error, "cannot check the size of the LUN");
        agent.rescans.end(None);
    }
}

/// The value of [`seen_key`], after the request.
fn size(agent: &Agent) -> Result<String> {
    let (bytes, room) = agent.lun.as_ref().map_or(Ok((0, 0)), |lun| rescan(lun.path()))?;
    Ok(format!("{bytes} {room}"))
}

/// Returns false if it must be repeated. A node that returns later only has to rescan.
fn record_size(node: &LocalNode, proposer: &Proposer, volume: &str, question: &str, size: &str) -> bool {
    let command = {
        let db = node.db.read();
        let question_key = rescan_key(volume);
        let is_current = db.properties.get(&question_key).is_some_and(|current| current == question);
        if db.growth(volume) != Some(Growth::Asked) || !is_current {
            return true;
        }
        let answer =
            Command::Property { key: seen_key(volume, node.me()), value: Some(format!("{question} {size}")) };
        db.unless_changed(&[&grow_key(volume), &question_key], answer)
    };
    let outcome = proposer.propose_blocking(command, PROPOSE_LIMIT);
    if let Err(error) = &outcome {
        tracing::warn!(%error, volume, "will report the LUN size to the cluster again");
    }
    outcome.is_ok()
}

/// The command that records the outcome of the growth, once the owner's csvfs reports it.
pub(super) fn outcome(db: &ClusterDb, volume: &str, status: &RoleStatus) -> Option<Command> {
    let growth = db.growth(volume)?;
    let (Growth::Wanted { after, .. }, RoleKind::Owner { epoch }) = (growth, status.role) else {
        return None;
    };
    // The report of an earlier epoch is about another request.
    let grown = status.grown.as_ref().filter(|_| epoch > after)?;
    let growth = grown.as_ref().map_or_else(|why| Growth::Failed(why.clone()), |()| Growth::Done);
    Some(db.replace_property(&grow_key(volume), Some(growth.to_string())))
}

/// Has the kernel reread the device's size. Returns that, and by how many bytes the volume could grow.
fn rescan(device: &Path) -> Result<(u64, u64)> {
    let device = device.canonicalize().with_context(|| device.display().to_string())?;
    let name = device.file_name().context("no device")?;
    let blocks = Path::new("/sys/class/block");
    let paths = scanner::disks_below(name);
    for path in &paths {
        rescan_path(&blocks.join(path));
    }
    if !paths.is_empty() {
        multipath::resize(&device)?;
    } else if name.as_encoded_bytes().starts_with(b"loop") {
        csv_lun::sys::update_loop_size(fs::File::open(&device)?.as_fd())?;
    } else {
        rescan_path(&blocks.join(name));
    }
    let lun = Lun::open(&device, LunOptions { read_only: true, ..LunOptions::default() })?;
    let room = csv_lun::label::room(&lun)?.context("the LUN has no label")?;
    Ok((lun.capacity_bytes(), room))
}

/// Only SCSI disks need this; NVMe and virtio disks notice a new size automatically.
fn rescan_path(disk: &Path) {
    let file = disk.join("device/rescan");
    if file.exists()
        && let Err(error) = fs::write(&file, "1")
    {
        tracing::warn!(%error, file = %file.display(), "cannot rescan the LUN size on a path");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_looked_into_until_it_is_answered() {
        let (rescans, start) = (Rescans::default(), Instant::now());
        assert!(rescans.begin("1", start));
        assert!(!rescans.begin("1", start + AGAIN), "it still looks");
        rescans.end(None);
        assert!(!rescans.begin("1", start), "no path is back");
        assert!(rescans.begin("1", start + AGAIN));
        rescans.end(Some("1".into()));
        assert!(!rescans.begin("1", start + 3 * AGAIN));
        assert!(rescans.begin("2", start + 3 * AGAIN));
    }
}
