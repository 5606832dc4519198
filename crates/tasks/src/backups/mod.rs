//! The selection, verification and pruning of VM backups (decision 074).

pub mod back_up_vm;
pub mod backup_retention;
pub mod protection;

use crate::backups::backup_retention::{Pruner, expired};
use crate::config::backup_state::{BackupState, recording, states};
use crate::node::worker::{COPY_LIMIT_S, SHORT_LIMIT_S, follow_helper, in_helper};
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, VmBackup};
use csv_cluster::db::{Access, Claim, ClusterDb};
use csv_file_helper::backup::{BackupJob, Listed, SavedFile, Shelf};
use csv_file_helper::files::Operation;
use serde::de::DeserializeOwned;
use std::path::{Component, Path, PathBuf};

const PATH_BYTES_MAX: usize = 512;
/// Backups of one VM that are deleted at a time, so that their claims fit into the record of a task.
const DELETED_MAX: usize = 1000;
/// The damage that the next backup ends.
const DISAPPEARED: &str = "all its backups have disappeared";

/// The claims on backups of one VM. They do not name the directory, which may have several paths.
pub(crate) fn claims(shelf: &Shelf, names: &[String], access: Access) -> Vec<Claim> {
    names.iter().map(|name| Claim::path(&format!("the backups of VM {}", shelf.vm), name, access)).collect()
}

/// The one spelling of a directory that a request names.
pub fn directory(typed: &str) -> Result<String> {
    let path = Path::new(typed);
    if !path.is_absolute()
        || path.components().any(|part| part == Component::ParentDir)
        || typed.contains(char::is_control)
        || typed.len() > PATH_BYTES_MAX
    {
        return Err(Problem::invalid(format!(
            "{typed:?} cannot hold backups; give an absolute path without \"..\", of at most {PATH_BYTES_MAX} bytes"
        )));
    }
    Ok(PathBuf::from_iter(path.components()).display().to_string())
}

pub(crate) fn briefly<T: DeserializeOwned>(node: &dyn Backend, job: BackupJob) -> Result<T> {
    within(node, job, SHORT_LIMIT_S)
}

pub(crate) fn within<T: DeserializeOwned>(node: &dyn Backend, job: BackupJob, limit_s: u32) -> Result<T> {
    in_helper(node, "", Operation::Backup(Box::new(job)), limit_s)
}

pub(crate) fn at_length<T: DeserializeOwned>(task: &Running, doing: &str, job: BackupJob) -> Result<T> {
    task.show(doing.to_owned(), None);
    follow_helper(task, "", Operation::Backup(Box::new(job)), COPY_LIMIT_S, &|_, percent| {
        task.show(doing.to_owned(), percent)
    })
}

fn vm_name(listed: &Listed) -> String {
    let of_directory =
        || listed.shelf.directory.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    listed.manifest.as_ref().map_or_else(of_directory, |manifest| manifest.vm.name.clone())
}

/// The backups of each VM, oldest first. `vm` selects the VM that has this name, or all that had it if that one has no backups.
pub fn list(
    node: &dyn Backend,
    db: &ClusterDb,
    directory: &str,
    vm: Option<&str>,
) -> Result<Vec<Vec<Listed>>> {
    let read = |vm| briefly::<Vec<Listed>>(node, BackupJob::List { directory: directory.into(), vm });
    let own = vm
        .and_then(|name| db.resources.get(name))
        .filter(|vm| vm.is_machine())
        .map(|vm| read(Some(db.vm_id(vm))))
        .transpose()?;
    if let Some(own) = own.filter(|own| !own.is_empty()) {
        return Ok(vec![own]);
    }
    let all = read(None)?;
    let shelves = all
        .chunk_by(|a, b| a.shelf == b.shelf)
        .filter(|shelf| vm.is_none_or(|name| shelf.iter().any(|listed| vm_name(listed) == name)));
    Ok(shelves.map(<[Listed]>::to_vec).collect())
}

#[must_use]
pub fn view(listed: &Listed) -> VmBackup {
    let manifest = listed.manifest.as_ref();
    let sum = |of: fn(&SavedFile) -> u64| {
        manifest.iter().flat_map(|manifest| &manifest.files).map(of).fold(0, u64::saturating_add)
    };
    VmBackup {
        name: listed.name.clone(),
        vm: vm_name(listed),
        vm_id: listed.shelf.vm.to_string(),
        current_vm: None,
        directory: listed.shelf.directory.display().to_string(),
        created_unix_ms: manifest.map_or(0, |manifest| manifest.created_unix_ms),
        base: manifest.and_then(|manifest| manifest.base.clone()),
        size_bytes: sum(|file| file.size_bytes),
        stored_bytes: sum(|file| file.file_bytes),
        read_bytes: sum(|file| file.read_bytes),
        quiesced: manifest.is_some_and(|manifest| manifest.vm.is_quiesced),
        damage: listed.damage.clone(),
        owner: manifest.and_then(|manifest| manifest.owner.clone()),
        held: listed.is_held,
    }
}

/// The backup `name` of one VM, and those that it needs, newest first.
#[must_use]
pub fn chain(shelf: &[Listed], name: &str) -> Vec<String> {
    let (mut chain, mut next) = (Vec::new(), Some(name));
    for listed in shelf.iter().rev() {
        if next == Some(&listed.name) {
            chain.push(listed.name.clone());
            next = listed.manifest.as_ref().and_then(|manifest| manifest.base.as_deref());
        }
    }
    chain
}

/// Makes the cluster's record match these backups of one VM.
fn record_listing(
    task: &Running,
    directory: &str,
    shelf: &[Listed],
    verified_unix_ms: Option<u64>,
) -> Result<()> {
    let Some(vm) = shelf.first().map(|listed| listed.shelf.vm) else { return Ok(()) };
    let change = |state: &mut BackupState| {
        state.damage =
            shelf.iter().find_map(|listed| Some(format!("{}: {}", listed.name, listed.damage.as_ref()?)));
        state.last_unix_ms =
            shelf.iter().rfind(|listed| listed.damage.is_none()).map(|listed| view(listed).created_unix_ms);
        state.verified_unix_ms = verified_unix_ms.or(state.verified_unix_ms);
    };
    recording(task, vm, directory, change)?.map_or(Ok(()), |command| task.node().order(command).map(drop))
}

/// Records which VMs no longer have any of the backups that the cluster knows of in a directory, and returns their names.
pub fn record_missing(node: &dyn Backend, directory: &str) -> Result<Vec<String>> {
    let db = node.fresh_db()?;
    let present = std::collections::BTreeSet::from_iter(
        list(node, &db, directory, None)?.iter().flatten().map(|listed| listed.shelf.vm),
    );
    let mut missing = Vec::new();
    for (vm, id) in
        crate::node::names::machines(&db).map(|vm| (vm, db.vm_id(vm))).filter(|(_, id)| !present.contains(id))
    {
        let Some(known) = states(&db, id).remove(directory).filter(|state| state.last_unix_ms.is_some())
        else {
            continue;
        };
        // A backup may have ended since the listing.
        let change = |state: &mut BackupState| {
            if state.last_unix_ms == known.last_unix_ms {
                (state.last_unix_ms, state.damage) = (None, Some(DISAPPEARED.to_owned()));
            }
        };
        recording(node, id, directory, change)?.map(|command| node.order(command)).transpose()?;
        missing.push(vm.name.clone());
    }
    Ok(missing)
}

/// Returns the names of the deleted backups. Those that another operation reads are left for the next time.
pub fn prune(
    task: &Running,
    directory: &str,
    mut shelf: Vec<Listed>,
    pruner: &Pruner,
) -> Result<Vec<String>> {
    let Some(vm) = shelf.first().map(|listed| listed.shelf.vm) else { return Ok(Vec::new()) };
    let covering = Pruner::covering(&*task.node().fresh_db()?, vm, directory);
    let names = delete(task, &mut shelf, |shelf, is_read| expired(shelf, pruner, &covering, is_read))?;
    record_listing(task, directory, &shelf, None).map(|()| names)
}

/// Deletes the first backups of one VM that `select` names, and returns those names. It is told which are being read.
pub(crate) fn delete(
    task: &Running,
    shelf: &mut Vec<Listed>,
    select: impl FnOnce(&[Listed], &dyn Fn(&String) -> bool) -> Result<Vec<String>>,
) -> Result<Vec<String>> {
    let Some(own) = shelf.first().map(|listed| listed.shelf.clone()) else { return Ok(Vec::new()) };
    let db = task.node().fresh_db()?;
    let is_read = |name: &String| {
        let removal = claims(&own, std::slice::from_ref(name), Access::Remove);
        task.node().check_unclaimed(&db, |held| removal[0].excludes(held)).is_err()
    };
    let mut names = select(shelf, &is_read)?;
    names.truncate(DELETED_MAX);
    if !names.is_empty() {
        let job = BackupJob::Delete { shelf: own.clone(), names: names.clone() };
        task.claim(claims(&own, &names, Access::Remove))?;
        let deleted = at_length::<()>(task, "deleting backups", job);
        let removals = claims(&own, &names, Access::Remove);
        deleted.and(task.amend(|stage| stage.claims.retain(|claim| !removals.contains(claim))))?;
    }
    shelf.retain(|listed| !names.contains(&listed.name));
    Ok(names)
}

/// Returns false if it was so already.
pub fn hold(node: &dyn Backend, of: &Listed, is_held: bool) -> Result<bool> {
    briefly(node, BackupJob::Hold { shelf: of.shelf.clone(), name: of.name.clone(), is_held })
}

/// Reads these backups of one VM, and returns them with what was found.
pub fn verify(
    task: &Running,
    directory: &str,
    of: &Listed,
    names: Vec<String>,
    mibps: Option<u32>,
) -> Result<Vec<Listed>> {
    let job = BackupJob::Verify { shelf: of.shelf.clone(), names: names.clone(), mibps };
    // The claim on all of them is short enough for any number.
    let claimed = if names.len() > DELETED_MAX { &[String::new()][..] } else { &names };
    let doing = format!("verifying the backups of {}", vm_name(of));
    let mut shelf: Vec<Listed> =
        task.with_claims(&claims(&of.shelf, claimed, Access::Read), || at_length(task, &doing, job))?;
    let covers_newest = shelf.last().is_some_and(|last| names.contains(&last.name));
    record_listing(task, directory, &shelf, covers_newest.then_some(task.view()?.now_unix_ms))?;
    shelf.retain(|listed| names.contains(&listed.name));
    Ok(shelf)
}
