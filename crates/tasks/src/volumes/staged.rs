//! The steps that all kinds share which create files under temporary names.

use crate::node::paths;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::snapshots::store::Store;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::{Access, Claim};
use csv_file_helper::files::{Operation, Staged, StagingStep, VmFilesJob};
use csv_vm::attributes::Attributes;
use serde::de::DeserializeOwned;

fn run<T: DeserializeOwned>(task: &Running, file: &Staged, step: StagingStep) -> Result<T> {
    in_helper(task, &file.volume, Operation::Staging(file.clone(), step), SHORT_LIMIT_S)
}

pub(crate) fn claim(file: &Staged) -> Claim {
    Claim::path(&file.volume, &file.path, if file.replaces { Access::Replace } else { Access::Create })
}

pub(crate) fn temporary_path(task: &Running, file: &Staged) -> std::path::PathBuf {
    paths::absolute(task, &file.volume, &file.temporary)
}

/// Users know only the real name.
pub(crate) fn explain(file: &Staged, problem: Problem) -> Problem {
    let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    Problem { detail: problem.detail.replace(&name(&file.temporary), &name(&file.path)), ..problem }
}

pub(crate) fn check(task: &Running, file: &Staged) -> Result<()> {
    run(task, file, StagingStep::Check)
}

/// Returns true if the file shares its blocks with the source.
pub(crate) fn fill_from(task: &Running, (volume, source): (&str, &str), file: &Staged) -> Result<bool> {
    let cloned =
        Store { node: task, volume }.clone_to(source, (&file.volume, &file.temporary), &task.report());
    cloned.map_err(|problem| explain(file, problem))
}

/// The attributes of the directories above a file, up to the root of its volume or snapshot.
pub(crate) fn directories(task: &Running, (volume, path): (&str, &str)) -> Result<Vec<Attributes>> {
    let job = VmFilesJob::Directories(paths::absolute(task, volume, path));
    let mut all: Vec<Attributes> = in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)?;
    let skipped = if std::path::Path::new(path).starts_with(csv_types::snapshot::DIRECTORY) { 2 } else { 0 };
    all.truncate((path.matches('/').count() + 1).saturating_sub(skipped));
    Ok(all)
}

/// Marks a copy as its VM's, and keeps it as private as its original was in `directories`.
pub(crate) fn adopt(
    task: &Running,
    file: &Staged,
    directories: Vec<Attributes>,
    mark: Option<uuid::Uuid>,
    is_backing: bool,
) -> Result<()> {
    let job = VmFilesJob::Adopt { file: temporary_path(task, file), directories, mark, is_backing };
    in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S).map_err(|problem| explain(file, problem))
}

pub(crate) fn seal(task: &Running, file: &mut Staged) -> Result<()> {
    file.inode = Some(run(task, file, StagingStep::Seal)?);
    Ok(())
}

/// The inner error is certain: another program has taken the name or removed the file, and nothing was renamed.
pub(super) fn try_publish(task: &Running, file: &Staged) -> Result<Result<()>> {
    run(task, file, StagingStep::Publish)
}

pub(crate) fn publish(task: &Running, file: &Staged) -> Result<()> {
    try_publish(task, file)?
}

pub(crate) fn discard(task: &Running, file: &Staged) -> Result<()> {
    run(task, file, StagingStep::Discard)
}
