//! Discards the free space of this node's volumes every `trim_period_ms`, in pieces with pauses between them.

use super::{LocalVolume, Volumes};
use crate::node::{LocalNode, Proposer};
use anyhow::{Result, bail};
use csv_cluster::db::{Command, VolumeState, trimmed_key};
use csv_types::admin::{Answer, Request};
use std::sync::Arc;
use std::time::{Duration, Instant};

const CHECK_MIN: Duration = Duration::from_secs(1);
const CHECK_MAX: Duration = Duration::from_secs(10);
/// csvfs ends a piece after a second, but the device may take longer.
const PIECE_LIMIT: Duration = Duration::from_secs(60);
/// The pause after a piece, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
const PROPOSE_LIMIT: Duration = Duration::from_secs(10);

pub(crate) fn watch(node: &LocalNode, proposer: Proposer, volumes: Arc<Volumes>) {
    let trimmer = Trimmer { node: node.clone(), proposer };
    node.repeat("trim", move |node| {
        let period_ms = node.db.read().settings.trim_period_ms;
        let due: Vec<_> =
            volumes.all().into_iter().filter(|local| trimmer.is_due(local, period_ms)).collect();
        due.iter().for_each(|local| trimmer.trim(local));
        Duration::from_millis(period_ms / 10).clamp(CHECK_MIN, CHECK_MAX)
    });
}

struct Trimmer {
    node: LocalNode,
    proposer: Proposer,
}

impl Trimmer {
    /// A volume that was never trimmed starts its period now, or all would be due together after an upgrade.
    fn is_due(&self, local: &LocalVolume, period_ms: u64) -> bool {
        let name = &local.name;
        let last = {
            let db = self.node.db.read();
            let owns = |volume: &csv_cluster::db::Volume| {
                volume.owner == Some(self.node.me()) && volume.state == VolumeState::Online
            };
            if period_ms == 0 || !db.volumes.get(name).is_some_and(owns) {
                return false;
            }
            db.properties.get(&trimmed_key(name)).and_then(|at| at.parse::<u64>().ok())
        };
        match last {
            Some(last) => self.proposer.cluster_ms().saturating_sub(last) >= period_ms,
            None => {
                self.note(name);
                false
            }
        }
    }

    fn note(&self, volume: &str) {
        let command = Command::Property {
            key: trimmed_key(volume),
            value: Some(self.proposer.cluster_ms().to_string()),
        };
        if let Err(error) = self.proposer.propose_blocking(command, PROPOSE_LIMIT) {
            tracing::debug!(%error, volume, "it is not noted that the volume was trimmed");
        }
    }

    fn trim(&self, local: &LocalVolume) {
        let name = &local.name;
        let trimmed = self.trim_pieces(local);
        match trimmed {
            Ok(0) => {}
            Ok(bytes) => {
                let text = format!("discarded {} MiB of free space on the LUN", bytes >> 20);
                self.node.event(name, "trimmed", text);
            }
            // Usually the LUN does not support discards, which is harmless.
            Err(error) => tracing::info!(volume = name, "cannot discard free space: {error:#}"),
        }
        self.note(name);
    }

    fn trim_pieces(&self, local: &LocalVolume) -> Result<u64> {
        let (mut trimmed, mut from) = (0, Some(0));
        while let Some(at) = from {
            let began = Instant::now();
            let request = Request::Trim { volume: local.name.clone(), from: at };
            let answer = local.csvfs.ask(&request, PIECE_LIMIT)?;
            let Answer::Trimmed { bytes, next, .. } = answer else { bail!("unexpected reply from csvfs") };
            (trimmed, from) = (trimmed + bytes, next);
            std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
            if self.node.is_stopping() {
                break;
            }
        }
        Ok(trimmed)
    }
}
