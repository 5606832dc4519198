//! Takes a snapshot, which the three requests of [`csv_types::snapshot`] start, release and publish.
//!
//! The next coordinator knows the snapshot only if it was published, and then by its ID.

use super::capture::{Purpose, coordinator_changed};
use super::jobs::{Captured, Job, Stage};
use super::runner::{Caller, Plan};
use super::tree::{components, resolve};
use super::{Catalog, Reservations, Result, Snapshots};
use crate::backing::BackingFs;
use csv_types::FileId;
use csv_types::snapshot::{Key, Label, RefusalKind, Reply, Snapshot};
use rustix::fs::FileType;
use std::sync::Arc;

fn job_of(service: &Snapshots, key: &Key) -> Option<Arc<Job>> {
    service.jobs.get(key.id).filter(|job| job.label.as_ref().is_some_and(|label| label.name == key.name))
}

/// Returns when the instant is fixed.
pub(super) async fn begin(
    caller: Caller<'_>,
    mut label: Label,
    from: Option<String>,
    hold: bool,
    is_successor: bool,
) -> Result<()> {
    let (service, fs) = (caller.service, &caller.service.fs);
    let catalog = Catalog(service);
    if catalog.find(&label.key())?.is_some() {
        return Ok(());
    }
    let (root, mut paths) = match &from {
        Some(dir) => (staged(fs, dir)?, vec![String::new()]),
        None => (fs.root(), label.paths.clone()),
    };
    let mut sources = Vec::new();
    match caller.task.filter(|_| label.is_undo()) {
        Some(task) => {
            let [existing, absent] = Reservations(service).targets(task.id);
            // The files of a merge may be too many for the record, so its label has the selected paths instead.
            if label.is_partial {
                paths.clear();
                label
                    .paths
                    .retain(|top| existing.iter().any(|path| super::restore_plan::is_below(path, top)));
            } else {
                let text = |path: &Vec<u8>| String::from_utf8_lossy(path).into_owned();
                label.absent = absent.iter().map(text).collect();
                label.paths.extend(existing.iter().map(text).filter(|path| !paths.contains(path)));
            }
            sources = existing;
        }
        None if paths.is_empty() => {
            return Err(RefusalKind::Invalid.because("a snapshot needs at least one path").into());
        }
        None => {}
    }
    check_sources(service, root, &paths)?;
    sources.extend(paths.into_iter().map(String::into_bytes));
    let snapshot = Snapshot { label, ..Snapshot::default() };
    catalog.check_new(&snapshot, is_successor).await?;
    let job = service.jobs.add(snapshot.label.id, Some(snapshot.label))?;
    let plan = Plan { purpose: Purpose::Snapshot, root, paths: sources, hold, confirm: Box::new(|_| Ok(())) };
    plan.start(service, Arc::clone(&job));
    job.wait(|stage| !matches!(stage, Stage::Pausing)).await.map(drop)
}

/// Resolves the directory of a received snapshot. Its top directory must be private to root, because a user who may rename
/// entries of the volume's root could otherwise substitute other files.
fn staged(fs: &BackingFs, dir: &str) -> Result<FileId> {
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

fn check_sources(service: &Snapshots, root: FileId, paths: &[String]) -> Result<()> {
    if FileType::from_raw_mode(service.fs.attr(root)?.mode) != FileType::Directory {
        return Err(RefusalKind::Invalid.because("a snapshot can be received only from a directory").into());
    }
    for path in paths {
        if Catalog(service).contains(resolve(&service.fs, root, &components(path)?, path)?)? {
            return Err(RefusalKind::Invalid
                .because(format!("{path:?} is part of a snapshot; clone it instead"))
                .into());
        }
    }
    Ok(())
}

/// Succeeds only if writes have been paused ever since `begin` returned.
pub(super) async fn release(service: &Snapshots, key: &Key) -> Result<()> {
    let job = job_of(service, key).ok_or_else(coordinator_changed)?;
    job.switch(|stage| matches!(stage, Stage::Paused), Stage::Cloning);
    job.wait(|_| true).await.map(drop)
}

pub(super) async fn finish(caller: Caller<'_>, key: &Key) -> Result<Reply> {
    let catalog = Catalog(caller.service);
    let Some(job) = job_of(caller.service, key) else {
        return Ok(Reply::Taken(Box::new(catalog.find(key)?.ok_or_else(coordinator_changed)?.1)));
    };
    let reply = caller
        .poll(&job, |captured| publish(caller, job.label.clone().unwrap_or_default(), captured))
        .await?;
    Ok(if reply == Reply::Done { Reply::Taken(Box::new(catalog.need(key)?.1)) } else { reply })
}

async fn publish(caller: Caller<'_>, label: Label, captured: Arc<Captured>) -> Result<()> {
    let pause_us = u64::try_from(captured.pause.as_micros()).unwrap_or(u64::MAX);
    let mut snapshot = Snapshot { label, pause_us, ..Snapshot::default() };
    for copy in
        captured.copies.iter().filter(|copy| FileType::from_raw_mode(copy.attr.mode) == FileType::RegularFile)
    {
        snapshot.files += 1;
        snapshot.bytes = snapshot.bytes.saturating_add(copy.attr.size);
    }
    Catalog(caller.service).publish(caller, &captured.place, captured.copies[0].file, &snapshot).await
}

/// Deletes a snapshot, also one that is still being taken.
pub(super) async fn delete(service: &Snapshots, key: &Key) -> Result<()> {
    if let Some(job) = job_of(service, key) {
        job.fail(RefusalKind::NotFound.because(format!("snapshot {} was deleted", key.name)));
        let _published_or_not = job.wait(|_| false).await;
    }
    Catalog(service).delete(key).await
}
