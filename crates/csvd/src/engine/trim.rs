//! Free space goes back to thin LUNs by itself, every `trim_period_ms`: the node that owns a volume has its file system tell the
//! LUN what is free, piece by piece, and leaves the storage alone in between for longer than each piece took.

use super::Engine;
use crate::volumes::LocalVolume;
use anyhow::{Result, bail};
use csv_cluster::db::{Command, VolumeState, trimmed_key};
use csv_types::admin::{Answer, Request};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// Between looks whether a volume is due.
const LOOK_MIN: Duration = Duration::from_secs(1);
const LOOK_MAX: Duration = Duration::from_secs(10);
/// For one piece, which csvfs ends by itself after a second; a device may take longer for what it has been told.
const PIECE_LIMIT: Duration = Duration::from_secs(60);
/// The pause after a piece is so many times as long as that took.
const PAUSE_FACTOR: u32 = 4;
const PROPOSE_LIMIT: Duration = Duration::from_secs(10);

/// Trims what is due. How long until the next look; `None` when the engine is gone.
pub(super) fn look(engine: &Weak<Engine>) -> Option<Duration> {
    let here = engine.upgrade().filter(|engine| !engine.is_stopping())?;
    let period_ms = here.db.read().settings.trim_period_ms;
    let due: Vec<_> =
        here.volumes.all().into_iter().filter(|local| is_due(&here, local, period_ms)).collect();
    // While a volume is trimmed, which may take hours, the engine can end.
    drop(here);
    due.iter().for_each(|local| trim(engine, local));
    Some(Duration::from_millis(period_ms / 10).clamp(LOOK_MIN, LOOK_MAX))
}

/// Does this node own the volume, and is its time over? A volume that never was trimmed begins to wait now: after an update
/// all of them would be due at once.
fn is_due(engine: &Engine, local: &LocalVolume, period_ms: u64) -> bool {
    let name = &local.name;
    let last = {
        let db = engine.db.read();
        let owns = |volume: &csv_cluster::db::Volume| {
            volume.owner == Some(engine.me()) && volume.state == VolumeState::Online
        };
        if period_ms == 0 || !db.volumes.get(name).is_some_and(owns) {
            return false;
        }
        db.properties.get(&trimmed_key(name)).and_then(|at| at.parse::<u64>().ok())
    };
    match last {
        Some(last) => engine.proposer.cluster_ms().saturating_sub(last) >= period_ms,
        None => {
            note(engine, name);
            false
        }
    }
}

/// The volume was trimmed now, or cannot be.
fn note(engine: &Engine, volume: &str) {
    let command =
        Command::Property { key: trimmed_key(volume), value: Some(engine.proposer.cluster_ms().to_string()) };
    if let Err(error) = engine.proposer.propose_blocking(command, PROPOSE_LIMIT) {
        tracing::debug!(%error, volume, "it is not noted that the volume was trimmed");
    }
}

fn trim(engine: &Weak<Engine>, local: &LocalVolume) {
    let name = &local.name;
    let told = trim_pieces(engine, local);
    let Some(engine) = engine.upgrade() else { return };
    match told {
        Ok(0) => {}
        Ok(bytes) => {
            let text = format!("discarded {} MiB of free space on the LUN", bytes >> 20);
            engine.event(name, "trimmed", text);
        }
        // Most often the LUN takes no discards, which is no trouble.
        Err(error) => tracing::info!(volume = name, "cannot discard free space: {error:#}"),
    }
    note(&engine, name);
}

fn trim_pieces(engine: &Weak<Engine>, local: &LocalVolume) -> Result<u64> {
    let (mut told, mut from) = (0, Some(0));
    while let Some(at) = from {
        let began = Instant::now();
        let request = Request::Trim { volume: local.name.clone(), from: at };
        let answer = local.csvfs.ask(&request, PIECE_LIMIT)?;
        let Answer::Trimmed { bytes, next, .. } = answer else { bail!("unexpected reply from csvfs") };
        (told, from) = (told + bytes, next);
        std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
        if engine.upgrade().is_none_or(|engine| engine.is_stopping()) {
            break;
        }
    }
    Ok(told)
}
