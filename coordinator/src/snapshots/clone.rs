//! Puts a writable copy of a file or directory under a new name.

use super::capture::Purpose;
use super::jobs::Captured;
use super::runner::{Caller, Plan};
use super::tree::{components, resolve};
use super::{Catalog, Result, Snapshots};
use crate::backing::{Slot, State};
use crate::state::{Change, NOBODY};
use csv_types::FileId;
use csv_types::snapshot::{RefusalKind, Reply};
use rustix::fs::FileType;
use std::sync::Arc;

pub(super) async fn clone(caller: Caller<'_>, source: &str, target: &str) -> Result<Reply> {
    let job = caller.join(async { plan_clone(caller.service, source.to_owned(), target) }).await?;
    caller.poll(&job, |captured| publish_clone(caller, target, captured)).await
}

fn plan_clone(service: &Snapshots, source: String, target: &str) -> Result<Plan> {
    let fs = &service.fs;
    let root = resolve(fs, fs.root(), &components(&source)?, &source)?;
    let purpose = Purpose::Clone(fs.projects().of(free_name(service, target)?.0)?.unwrap_or(0));
    let confirm = Box::new(move |Snapshots { fs, .. }: &Snapshots| {
        check_same(resolve(fs, fs.root(), &components(&source)?, &source)?, root, &source)
    });
    Ok(Plan { purpose, root, paths: vec![Vec::new()], hold: false, confirm })
}

pub(super) fn check_same(found: FileId, expected: FileId, name: &str) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(RefusalKind::Interrupted.because(format!("{name:?} was replaced meanwhile; try again")).into())
}

/// The directory and name of a path that can be created.
fn free_name<'a>(service: &Snapshots, target: &'a str) -> Result<(FileId, &'a [u8])> {
    let fs = &service.fs;
    let names = components(target)?;
    let exists = || RefusalKind::Conflict.because(format!("{target:?} already exists; choose another name"));
    let (name, parents) = names.split_last().ok_or_else(exists)?;
    let dir = resolve(
        fs,
        fs.root(),
        parents,
        target.trim_end_matches('/').rsplit_once('/').map_or("", |(dir, _)| dir),
    )?;
    if Catalog(service).contains(dir)? || FileType::from_raw_mode(fs.attr(dir)?.mode) != FileType::Directory {
        return Err(RefusalKind::Invalid
            .because(format!("{target:?} is not in a writable directory"))
            .into());
    }
    if service.fs.names().existing(dir, name)?.is_some() {
        return Err(exists().into());
    }
    Ok((dir, name))
}

async fn publish_clone(caller: Caller<'_>, target: &str, captured: Arc<Captured>) -> Result<()> {
    let (service, fs, place) = (caller.service, &caller.service.fs, &captured.place);
    let (dir, name) = free_name(service, target)?;
    let names = service.state.locks.exclusive(dir).await;
    caller.check_wanted()?;
    check_same(free_name(service, target)?.0, dir, target)?;
    let once = service.durability.once(caller.call, Some(State::ChangingName(Slot::new(dir, name, 0))));
    once.run_plain(|| fs.names().rename(place.dir, &place.name, dir, name, libc::RENAME_NOREPLACE))?;
    let committed = fs.commit();
    drop(names);
    service.holders.changed(NOBODY, &[Change::directory(dir)]).await;
    Ok(committed?)
}
