//! Puts a writable copy of a file or directory under a new name.

use super::capture::Purpose;
use super::jobs::Captured;
use super::runner::{Caller, Plan};
use super::tree::{components, resolve};
use super::{Catalog, Result};
use crate::coordinator::Coordinator;
use crate::hidden::{Slot, State};
use crate::lending::block_io::NOBODY;
use crate::lending::metadata_leases::Change;
use crate::operations::once::Once;
use csv_types::FileId;
use csv_types::snapshot::{RefusalKind, Reply};
use rustix::fs::FileType;
use std::sync::Arc;

pub(super) async fn clone(caller: Caller<'_>, source: &str, target: &str) -> Result<Reply> {
    let job = caller.join(async { plan_clone(caller.coordinator, source.to_owned(), target) }).await?;
    caller.poll(&job, |captured| publish_clone(caller, target, captured)).await
}

fn plan_clone(coordinator: &Coordinator, source: String, target: &str) -> Result<Plan> {
    let fs = &coordinator.fs;
    let root = resolve(fs, fs.root(), &components(&source)?, &source)?;
    let purpose = Purpose::Clone(fs.projects().of(free_name(coordinator, target)?.0)?.unwrap_or(0));
    let confirm = Box::new(move |Coordinator { fs, .. }: &Coordinator| {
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
fn free_name<'a>(coordinator: &Coordinator, target: &'a str) -> Result<(FileId, &'a [u8])> {
    let fs = &coordinator.fs;
    let names = components(target)?;
    let exists = || RefusalKind::Conflict.because(format!("{target:?} already exists; choose another name"));
    let (name, parents) = names.split_last().ok_or_else(exists)?;
    let dir = resolve(
        fs,
        fs.root(),
        parents,
        target.trim_end_matches('/').rsplit_once('/').map_or("", |(dir, _)| dir),
    )?;
    if Catalog(coordinator).contains(dir)?
        || FileType::from_raw_mode(fs.attr(dir)?.mode) != FileType::Directory
    {
        return Err(RefusalKind::Invalid
            .because(format!("{target:?} is not in a writable directory"))
            .into());
    }
    if coordinator.existing(dir, name)?.is_some() {
        return Err(exists().into());
    }
    Ok((dir, name))
}

async fn publish_clone(caller: Caller<'_>, target: &str, captured: Arc<Captured>) -> Result<()> {
    let (coordinator, fs, place) = (caller.coordinator, &caller.coordinator.fs, &captured.place);
    let (dir, name) = free_name(coordinator, target)?;
    let names = coordinator.exclusive(dir).await;
    caller.check_wanted()?;
    check_same(free_name(coordinator, target)?.0, dir, target)?;
    let once = Once::new(coordinator, caller.call, Some(State::ChangingName(Slot::new(dir, name, 0))));
    once.run_plain(|| fs.rename(place.dir, &place.name, dir, name, libc::RENAME_NOREPLACE))?;
    let committed = fs.commit();
    drop(names);
    coordinator.changed(NOBODY, &[Change::directory(dir)]).await;
    Ok(committed?)
}
