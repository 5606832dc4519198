//! Gathers what the cluster knows about the users of files, and asks the helper who uses some (decision 073).

use crate::paths::{self, readable};
use crate::snapshots::schedule::Plan;
use crate::snapshots::sets::Inventory;
use crate::worker::in_helper;
use crate::{Backend, Result, names};
use csv_admin::model::Problem;
use csv_cluster::db::{Access, Claim, ClusterDb, Resource, Volume};
use csv_host::files::{EarlierSnapshot, Intent, Known, Operation, Subject, Usage, User};
use csv_host::request;
use csv_vm::files::may_have_backing_files;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const HELPER_LIMIT_S: u32 = 120;
/// How long to wait for the open files of a node.
const SCAN_LIMIT: Duration = Duration::from_secs(15);
/// A volume that hangs must not keep the VMs of other volumes from starting.
const START_LIMIT: Duration = Duration::from_secs(5);

/// What may bar `intent`. `scanned` are the volumes whose open files count.
pub fn gather(node: &dyn Backend, intent: Intent, scanned: &[&str]) -> Result<Known> {
    let mut known = Known::default();
    for volume in scanned {
        known.open.insert(
            (*volume).to_owned(),
            node.ask(request::OpenFiles { volume: (*volume).to_owned(), limit: SCAN_LIMIT })?,
        );
    }
    // The scan can be slow, so the configuration is read after it.
    let mut db = ClusterDb::clone(&*node.fresh_db()?);
    if intent == Intent::Start {
        db.resources.retain(|_, of| may_have_backing_files(&of.kind, &of.properties));
    }
    crate::proxmox::add_users(node, &db, &mut known);
    (known.resources, known.volumes) = (db.resources.values().cloned().collect(), readable(&db));
    add_snapshots(node, &db, &mut known);
    let mount_dir = node.config().mount_dir.to_string_lossy();
    for plan in Plan::all(&db) {
        let paths =
            plan.definition.spec.paths.iter().map(|path| db.respell(&mount_dir, path, Volume::directory));
        known.references.extend(paths.map(|path| (path.into(), User::Schedule(plan.name.clone()))));
    }
    for other in
        node.operations(&db).running.values().filter(|other| Some(other.id.as_str()) != node.task_id())
    {
        for claim in &other.stage.claims {
            if let Claim::Path { volume, path, access } = claim
                && (*access != Access::Read || intent != Intent::Start)
            {
                known.references.push((paths::absolute(node, volume, path), User::Task(other.title.clone())));
            }
        }
    }
    known.references.retain(|(_, user)| intent.is_barred_by(user));
    Ok(known)
}

fn add_snapshots(node: &dyn Backend, db: &ClusterDb, known: &mut Known) {
    let (parts, mount_dir) =
        (Inventory::read(node, db, None, "", false).parts, node.config().mount_dir.to_string_lossy());
    for set in parts.chunk_by(|a, b| a.label().id == b.label().id) {
        let Some(label) = set.iter().map(|part| part.label()).find(|label| !label.is_received) else {
            continue;
        };
        let (Some(vm), name) = (&label.vm, &label.name) else { continue };
        if vm.backing.is_some() {
            let files = vm
                .backing_files()
                .map(|file| PathBuf::from(db.respell(&mount_dir, file, Volume::mount_name)));
            known.references.extend(files.map(|file| (file, User::Snapshot(name.clone()))));
        } else if may_have_backing_files(&vm.kind, &vm.properties) {
            let vm = crate::snapshots::vm::after_renames(node, db, vm.clone());
            let copies = crate::snapshots::vm::copies(node, db, &vm, name);
            known.earlier_snapshots.push(EarlierSnapshot {
                name: name.clone(),
                kind: vm.kind,
                properties: vm.properties,
                copies,
            });
        }
    }
}

/// The users of files that bar `intent`.
pub fn users_of(node: &dyn Backend, subject: Subject, intent: Intent, scanned: &[&str]) -> Result<Usage> {
    let known = gather(node, intent, scanned)?;
    if known.resources.is_empty()
        && known.references.is_empty()
        && known.earlier_snapshots.is_empty()
        && known.unlisted.is_empty()
        && known.open.is_empty()
    {
        return Ok(Usage::default());
    }
    in_helper(node, "", Operation::Users { subject, intent, known }, HELPER_LIMIT_S)
}

/// As [`users_of`], leaving out the configuration of the VM `vm`.
pub fn others_of(
    node: &dyn Backend,
    vm: &str,
    files: Vec<PathBuf>,
    intent: Intent,
    scanned: &[&str],
) -> Result<Usage> {
    Ok(users_of(node, Subject::Paths(files), intent, scanned)?
        .without(|user| *user == User::Vm(vm.to_owned())))
}

/// Gives up after `START_LIMIT`. An unknown answer is returned as such.
pub fn briefly(node: &Arc<dyn Backend>, vm: &Resource, intent: Intent) -> Usage {
    let (sender, receiver) = std::sync::mpsc::channel();
    let (own, subject) = (node.clone(), Subject::FilesOf(Box::new(vm.clone())));
    let ask = move || sender.send(users_of(&*own, subject, intent, &[])).is_ok();
    let _unanswered = std::thread::Builder::new().name("api-usage".into()).spawn(ask);
    let reply = receiver.recv_timeout(START_LIMIT).unwrap_or_else(|_| {
        Err(Problem::conflict("a volume, or the configuration of Proxmox VE, did not respond in time"))
    });
    let usage =
        reply.unwrap_or_else(|problem| Usage { unknown: [problem.detail].into(), ..Usage::default() });
    usage.without(|user| *user == User::Vm(vm.name.clone()))
}

/// Refuses to start VMs that would write a backing file. `only` selects one resource of the group. Returns warnings.
pub fn check_start(
    node: &Arc<dyn Backend>,
    db: &ClusterDb,
    group: &str,
    only: Option<&str>,
) -> Result<Vec<String>> {
    let is_started = |vm: &&Resource| {
        vm.is_machine()
            && only.map_or(vm.want_online, |name| name == vm.name)
            && !crate::edits::is_active(db, vm)
    };
    let mut warnings = Vec::new();
    for vm in names::resources_of(db, group).filter(is_started) {
        node.check_unclaimed(db, |claim| claim.vm() == Some(&vm.name) && !crate::edits::is_wanted(db, vm))?;
        warnings.extend(check_writes(node, vm)?);
    }
    Ok(warnings)
}

/// Refuses a VM whose disk is a backing file, or belongs to a guest of Proxmox VE. An unknown answer is only a warning, so that one lost
/// volume does not keep every VM down.
pub fn check_writes(node: &Arc<dyn Backend>, vm: &Resource) -> Result<Vec<String>> {
    let usage = briefly(node, vm, Intent::Start);
    if let Some(why) = usage.describe() {
        let next = if usage.users.values().flatten().all(|user| matches!(user, User::Task(_))) {
            "Wait for that task, or cancel it; `csvctl task list` shows it.".to_owned()
        } else if usage.users.values().flatten().any(|user| matches!(user, User::Proxmox(_))) {
            "Proxmox VE ignores image locks, so both guests could write to it. Give the VM a copy of the disk, for example from `csvctl clone`.".to_owned()
        } else {
            format!(
                "A write to it would damage them. Start a copy from `csvctl vm clone {}`, or remove what depends on the file.",
                vm.name
            )
        };
        return Err(Problem::new(409, format!("cannot start {}: {why}", vm.name), &next));
    }
    let unchecked = |why| {
        format!(
            "warning: {} starts although it is not known that nothing else depends on its disks: {why}",
            vm.name
        )
    };
    Ok(Vec::from_iter(usage.unknown.first().map(unchecked)))
}
