//! Takes a snapshot in a task of its own, which the three requests of [`csv_types::snapshot`] start, release and wait for.
//!
//! ```text
//! Pausing ──> Paused ──(Release, or no hold)──> Cloning ──> Ended
//!    └───────────┴──(error, handover, hold expired)──┴────────┘
//! ```
//!
//! The state is lost with the coordinator. The next one knows the snapshot only if it was published, and then by its ID.

use super::capture::{Capture, Pause, Purpose, coordinator_changed};
use super::catalog::name_taken;
use super::tree::{components, resolve};
use super::{Catalog, Error, Result};
use crate::calls::Fail;
use crate::coordinator::Coordinator;
use crate::hidden::HiddenFs;
use csv_types::FileId;
use csv_types::snapshot::{Key, Label, Refusal, RefusalKind, Snapshot};
use parking_lot::Mutex;
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;

const HOLD_LIMIT: Duration = Duration::from_secs(10);
/// Of snapshots that are being taken, and of those whose outcome is remembered.
const TAKINGS_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Pausing,
    Paused,
    Cloning,
    Ended(Result<(), Cause>),
}

/// An [`Error`] that several requests can return.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Cause {
    Refused(Refusal),
    Failed(Errno),
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Error {
        match cause {
            Cause::Refused(refusal) => Error::Refused(refusal),
            Cause::Failed(errno) => errno.into(),
        }
    }
}

#[derive(Default)]
pub(super) struct Takings(Mutex<VecDeque<(Key, watch::Sender<Stage>)>>);

impl Takings {
    fn add(&self, key: Key) -> Result<watch::Sender<Stage>, Refusal> {
        let all = &mut *self.0.lock();
        let has_ended = |stage: &watch::Sender<Stage>| matches!(*stage.borrow(), Stage::Ended(_));
        all.retain(|(other, stage)| other.name != key.name || !has_ended(stage));
        if all.iter().any(|(other, _)| other.name == key.name) {
            return Err(name_taken(&key.name));
        }
        if all.len() >= TAKINGS_MAX {
            let oldest = all.iter().position(|(_, stage)| has_ended(stage));
            all.remove(
                oldest
                    .ok_or_else(|| RefusalKind::Interrupted.because("too many snapshots are being taken"))?,
            );
        }
        let stage = watch::Sender::new(Stage::Pausing);
        all.push_back((key, stage.clone()));
        Ok(stage)
    }

    fn get(&self, key: &Key) -> Option<watch::Sender<Stage>> {
        self.0.lock().iter().find(|(other, _)| other == key).map(|(_, stage)| stage.clone())
    }
}

/// Waits for a stage that `is_reached` accepts, and returns the error if the snapshot has failed.
async fn wait(stage: &watch::Sender<Stage>, is_reached: impl Fn(&Stage) -> bool) -> Result<()> {
    let reached = stage.subscribe().wait_for(|stage| is_reached(stage)).await.map(|stage| stage.clone());
    match reached.map_err(|_| coordinator_changed())? {
        Stage::Ended(outcome) => Ok(outcome?),
        Stage::Pausing | Stage::Paused | Stage::Cloning => Ok(()),
    }
}

/// Returns when the instant is fixed.
pub(super) async fn begin(
    coordinator: &Coordinator,
    label: Label,
    from: Option<String>,
    hold: bool,
) -> Result<()> {
    let catalog = Catalog(coordinator);
    if catalog.find(&label.key())?.is_some() {
        return Ok(());
    }
    let snapshot = Snapshot { label, ..Snapshot::default() };
    let fs = &coordinator.fs;
    let (root, paths) = match &from {
        Some(dir) => (staged(fs, dir)?, vec![String::new()]),
        None => (fs.root(), snapshot.label.paths.clone()),
    };
    check_sources(coordinator, root, &paths)?;
    catalog.check_new(&snapshot).await?;
    let stage = coordinator.sharing.takings.add(snapshot.label.key())?;
    let job = Job { snapshot, root, paths, hold, stage: stage.clone() };
    coordinator.spawn(|coordinator| async move { job.run(&coordinator).await });
    wait(&stage, |stage| *stage != Stage::Pausing).await
}

/// Resolves the directory of a received snapshot. Its top directory must be private to root, because a user who may rename
/// entries of the volume's root could otherwise substitute other files.
fn staged(fs: &HiddenFs, dir: &str) -> Result<FileId> {
    let names = components(dir)?;
    let (first, rest) = names.split_at(names.len().min(1));
    let top = resolve(fs, fs.root(), first, dir)?;
    let attr = fs.attr(top)?;
    if attr.uid != 0 || attr.mode & 0o077 != 0 {
        let text = format!("other users than root can enter {dir:?}; remove it, and send the snapshot again");
        return Err(RefusalKind::Invalid.because(text).into());
    }
    resolve(fs, top, rest, dir)
}

fn check_sources(coordinator: &Coordinator, root: FileId, paths: &[String]) -> Result<()> {
    if paths.is_empty() || FileType::from_raw_mode(coordinator.fs.attr(root)?.mode) != FileType::Directory {
        return Err(RefusalKind::Invalid.because("a snapshot needs at least one path").into());
    }
    for path in paths {
        if Catalog(coordinator).contains(resolve(&coordinator.fs, root, &components(path)?, path)?)? {
            return Err(RefusalKind::Invalid
                .because(format!("{path:?} is part of a snapshot; clone it instead"))
                .into());
        }
    }
    Ok(())
}

/// Succeeds only if writes have been paused ever since `begin` returned.
pub(super) async fn release(coordinator: &Coordinator, key: &Key) -> Result<()> {
    let Some(stage) = coordinator.sharing.takings.get(key) else { return Err(coordinator_changed().into()) };
    stage.send_if_modified(|stage| advance(stage, &Stage::Paused, Stage::Cloning));
    wait(&stage, |_| true).await
}

fn advance(stage: &mut Stage, from: &Stage, to: Stage) -> bool {
    let is_at = stage == from;
    if is_at {
        *stage = to;
    }
    is_at
}

pub(super) async fn finish(coordinator: &Coordinator, key: &Key) -> Result<Snapshot> {
    if let Some(stage) = coordinator.sharing.takings.get(key) {
        wait(&stage, |stage| matches!(stage, Stage::Ended(_))).await?;
        return Ok(Catalog(coordinator).need(key)?.1);
    }
    Ok(Catalog(coordinator).find(key)?.ok_or_else(coordinator_changed)?.1)
}

struct Job {
    snapshot: Snapshot,
    root: FileId,
    paths: Vec<String>,
    hold: bool,
    stage: watch::Sender<Stage>,
}

impl Job {
    async fn run(mut self, coordinator: &Coordinator) {
        let outcome = match Capture::begin(coordinator, Purpose::Snapshot, self.root, &self.paths).await {
            Ok((mut capture, pause)) => {
                let outcome = self.complete(coordinator, &mut capture, pause).await;
                capture.discard().await;
                outcome
            }
            Err(error) => Err(error),
        };
        self.stage.send_replace(Stage::Ended(outcome.map_err(|error| match error {
            Error::Refused(refusal) => Cause::Refused(refusal),
            Error::Failed(Fail { errno, .. }) => Cause::Failed(errno),
        })));
    }

    async fn complete(
        &mut self,
        coordinator: &Coordinator,
        capture: &mut Capture<'_>,
        pause: Pause,
    ) -> Result<()> {
        self.stage.send_replace(if self.hold { Stage::Paused } else { Stage::Cloning });
        self.released(coordinator).await?;
        self.snapshot.pause_us = u64::try_from(pause.end().as_micros()).unwrap_or(u64::MAX);
        capture.complete().await?;
        for copy in capture
            .copies
            .iter()
            .filter(|copy| FileType::from_raw_mode(copy.attr.mode) == FileType::RegularFile)
        {
            self.snapshot.files += 1;
            self.snapshot.bytes = self.snapshot.bytes.saturating_add(copy.attr.size);
        }
        Catalog(coordinator).publish(&capture.place, capture.copies[0].file, &self.snapshot).await
    }

    async fn released(&self, coordinator: &Coordinator) -> Result<(), Refusal> {
        let (mut stage, mut moved) = (self.stage.subscribe(), coordinator.moved.subscribe());
        let is_over = async {
            tokio::select! {
                _ = stage.wait_for(|stage| *stage != Stage::Paused) => {}
                _ = moved.wait_for(|moved| *moved) => {}
            }
        };
        coordinator.pool.timeout(HOLD_LIMIT, is_over).await;
        let expired = RefusalKind::Interrupted
            .because("another volume of the snapshot did not pause in time; try again");
        // One step decides between this and a late release.
        let ended = Stage::Ended(Err(Cause::Refused(expired.clone())));
        if self.stage.send_if_modified(|stage| advance(stage, &Stage::Paused, ended)) {
            Err(expired)
        } else {
            Ok(())
        }
    }
}
