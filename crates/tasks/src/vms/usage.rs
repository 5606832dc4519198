//! Gathers what the cluster knows about the users of files, and asks the helper who uses some (decision 073).

use super::backing;
use crate::config::schedule::Plan;
use crate::node::names;
use crate::node::paths;
use crate::node::paths::readable;
use crate::node::worker::in_helper;
use crate::snapshots::sets::Inventory;
use crate::snapshots::store::Filter;
use crate::{Backend, Result};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{Access, Claim, ClusterDb, Resource, Volume};
use csv_file_helper::files::{EarlierSnapshot, Intent, Known, Operation, Recorded, Subject, Usage, User};
use csv_requests::request;
use csv_vm::files::may_have_backing_files;
use std::path::PathBuf;

use std::time::Duration;

const HELPER_LIMIT_S: u32 = 120;
/// How long to wait for the open files of a node.
const SCAN_LIMIT: Duration = Duration::from_secs(15);
/// The helper itself gives up on a volume that hangs. This is for when it cannot even do that.
const START_LIMIT_S: u32 = 30;

/// What may bar `intent`, except snapshots. `scanned` are the volumes whose open files count, and `is_read` selects the resources.
fn gather_configured(
    node: &dyn Backend,
    intent: Intent,
    scanned: &[&str],
    is_read: impl Fn(&Resource) -> bool,
) -> Result<Known> {
    let mut known = Known::default();
    for volume in scanned {
        known.open.insert(
            (*volume).to_owned(),
            node.ask(request::OpenFiles { volume: (*volume).to_owned(), limit: SCAN_LIMIT })?,
        );
    }
    // The scan can be slow, so the configuration is read after it.
    let db = node.fresh_db()?;
    super::proxmox::add_users(node, &db, &mut known);
    (known.resources, known.volumes) =
        (db.resources.values().filter(|of| is_read(of)).cloned().collect(), readable(&db));
    known.recorded = backing::recorded(node, &db).into_values().collect();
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
                && !std::path::Path::new(path).starts_with(csv_types::snapshot::DIRECTORY)
            {
                known.references.push((paths::absolute(node, volume, path), User::Task(other.title.clone())));
            }
        }
    }
    known.references.retain(|(_, user)| intent.is_barred_by(user));
    Ok(known)
}

/// Everything that may bar `intent`, for a helper that checks and acts in one go.
pub fn gather(node: &dyn Backend, intent: Intent, scanned: &[&str]) -> Result<Known> {
    let mut known = gather_configured(node, intent, scanned, |_| true)?;
    add_snapshots(node, &*node.db()?, &mut known, |_| true);
    Ok(known)
}

/// Returns the volumes that were listed.
fn add_snapshots(
    node: &dyn Backend,
    db: &ClusterDb,
    known: &mut Known,
    is_selected: impl Fn(&str) -> bool,
) -> Vec<String> {
    let Inventory { parts, unavailable, .. } =
        Inventory::query(node, db, &is_selected, Filter::default(), &[]);
    let mount_dir = node.config().mount_dir.to_string_lossy();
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
            let vm = super::vm_snapshots::after_renames(node, db, vm.clone());
            let copies = super::vm_snapshots::copies(node, db, &vm, name);
            known.earlier_snapshots.push(EarlierSnapshot {
                name: name.clone(),
                kind: vm.kind,
                properties: vm.properties,
                copies,
            });
        }
    }
    known.unlisted_snapshots = unavailable
        .iter()
        .map(|(volume, why)| format!("the snapshots of {volume} cannot be listed: {why}"))
        .collect();
    db.volumes
        .keys()
        .filter(|volume| is_selected(volume) && !unavailable.contains_key(*volume))
        .cloned()
        .collect()
}

/// One query, and what it teaches the cluster.
struct Question<'a> {
    node: &'a dyn Backend,
    subject: Subject,
    intent: Intent,
    known: Known,
}

impl Question<'_> {
    fn resolve(&self, known: Known) -> Result<Usage> {
        let Known { resources, references, earlier_snapshots, unlisted, open, recorded, .. } = &known;
        if resources.len()
            + references.len()
            + earlier_snapshots.len()
            + unlisted.len()
            + open.len()
            + recorded.len()
            == 0
        {
            return Ok(Usage::default());
        }
        let limit_s =
            if matches!(self.subject, Subject::FilesOf(_)) { START_LIMIT_S } else { HELPER_LIMIT_S };
        in_helper(
            self.node,
            "",
            Operation::Users { subject: self.subject.clone(), intent: self.intent, known },
            limit_s,
        )
    }

    /// Leaves out the snapshots of the volumes whose backing files are recorded.
    fn ask_briefly(&self) -> Result<Usage> {
        let (db, mut known) = (self.node.db()?, self.known.clone());
        let open = backing::unsearched(&db);
        let listed = add_snapshots(self.node, &db, &mut known, |volume| open.contains(volume));
        let has_earlier = !known.earlier_snapshots.is_empty();
        let usage = self.resolve(Known { unlisted_snapshots: Vec::new(), ..known })?;
        backing::record(self.node, &db, &usage.seen)?;
        if usage.unread.is_none() || !has_earlier {
            backing::note_searched(self.node, &db, &listed)?;
        }
        Ok(usage)
    }

    /// `known` must have every resource that may have backing files.
    fn ask(self) -> Result<Usage> {
        let usage = self.ask_briefly()?;
        if usage.former_backing.is_empty()
            || self.intent == Intent::Start && !(usage.users.is_empty() && usage.unknown.is_empty())
        {
            return Ok(usage);
        }
        let (db, mut known) = (self.node.db()?, self.known.clone());
        add_snapshots(self.node, &db, &mut known, |_| true);
        let usage = self.resolve(known)?;
        let is_over = |file: &Recorded| {
            file.resource.is_none() && usage.former_backing.contains(&file.path) && !usage.seen.contains(file)
        };
        if usage.unread.is_none() && usage.unknown.is_empty() {
            backing::forget(self.node, &db, is_over)?;
        }
        Ok(usage)
    }
}

/// The users of files that bar `intent`.
pub fn users_of(node: &dyn Backend, subject: Subject, intent: Intent, scanned: &[&str]) -> Result<Usage> {
    let is_read = |of: &Resource| intent != Intent::Start || may_have_backing_files(&of.kind, &of.properties);
    let usage = Question { node, subject, intent, known: gather_configured(node, intent, scanned, is_read)? }
        .ask()?;
    if usage.unread.is_none() && intent != Intent::Start {
        backing::forget(node, &*node.db()?, |file| file.resource.is_some() && !usage.seen.contains(file))?;
    }
    Ok(usage)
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

/// The VMs and resources that name these files, or `None` if one of the files exists. The time does not grow with the cluster.
pub fn namers_of_missing(node: &dyn Backend, files: &[PathBuf]) -> Result<Option<Usage>> {
    let paths = Vec::from_iter(files.iter().map(|file| file.to_string_lossy().into_owned()));
    let known = gather_configured(node, Intent::Overwrite, &[], |of| has_file_name(of, &paths))?;
    let operation =
        Operation::Users { subject: Subject::Paths(files.to_vec()), intent: Intent::Overwrite, known };
    let usage: Usage = in_helper(node, "", operation, HELPER_LIMIT_S)?;
    Ok((usage.missing.len() == files.len()).then_some(usage))
}

/// True if the resource names a file with the last component of one of these paths.
fn has_file_name(resource: &Resource, paths: &[String]) -> bool {
    let mut names = paths.iter().filter_map(|file| file.rsplit('/').next()).map(|name| format!("/{name}"));
    names.any(|name| resource.properties.values().any(|value| value.contains(&name)))
}

/// Records the backing files of these VMs, and of snapshots that have not been searched yet. Returns false if an image could not
/// be read.
pub fn review(node: &dyn Backend, resources: Vec<Resource>) -> Result<bool> {
    let known = Known { resources, volumes: readable(&*node.db()?), ..Known::default() };
    Question { node, subject: Subject::Paths(Vec::new()), intent: Intent::Overwrite, known }
        .ask_briefly()
        .map(|usage| usage.unread.is_none())
}

/// Records the backing files of a VM that gets the files `added`, and returns a warning if one of them has another user. Only the
/// resources that name a file with the same name are read, so that the time does not grow with the cluster.
pub fn warn_of_sharing(node: &dyn Backend, vm: &Resource, added: &[String]) -> Option<String> {
    let is_read = |of: &Resource| of.name != vm.name && has_file_name(of, added);
    let mut known = gather_configured(node, Intent::Overwrite, &[], is_read).ok()?;
    known.resources.push(vm.clone());
    let question =
        Question { node, subject: Subject::FilesOf(Box::new(vm.clone())), intent: Intent::Overwrite, known };
    let mut usage = question.ask_briefly().ok()?;
    if !usage.former_backing.is_empty() {
        usage = users_of(node, question.subject, Intent::Overwrite, &[]).ok()?;
    }
    let why = usage.without(|user| *user == User::Vm(vm.name.clone())).describe()?;
    Some(format!("warning: {why}, and {} would write to it", vm.name))
}

/// Refuses to start VMs that would write a backing file. `only` selects one resource of the group. Returns warnings.
pub fn check_start(
    node: &dyn Backend,
    db: &ClusterDb,
    group: &str,
    only: Option<&str>,
) -> Result<Vec<String>> {
    let is_started = |vm: &&Resource| {
        vm.is_machine()
            && only.map_or(vm.want_online, |name| name == vm.name)
            && !crate::config::edits::is_active(db, vm)
    };
    let mut warnings = Vec::new();
    for vm in names::resources_of(db, group).filter(is_started) {
        node.check_unclaimed(db, |claim| {
            claim.vm() == Some(&vm.name) && !crate::config::edits::is_wanted(db, vm)
        })?;
        warnings.extend(check_writes(node, vm)?);
        crate::config::addresses::check_start(db, vm, |name| node.guest_status(name)?.properties)?;
        crate::config::custody::check_answered(db, vm)?;
    }
    Ok(warnings)
}

/// Refuses a template, a VM that another site has, and one whose disk is a backing file or belongs to a guest of Proxmox VE. An unknown answer refuses only a file that
/// has been a backing file, so that one lost volume does not keep every VM down.
pub fn check_writes(node: &dyn Backend, vm: &Resource) -> Result<Vec<String>> {
    crate::config::templates::check_not_template(vm, "started")?;
    crate::config::custody::check_held(&*node.db()?, vm)?;
    let usage = users_of(node, Subject::FilesOf(Box::new(vm.clone())), Intent::Start, &[])?;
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
        return Err(Problem::new(ProblemKind::Conflict, format!("cannot start {}: {why}", vm.name), &next));
    }
    if let Some(why) = usage.unknown.first().filter(|_| !usage.former_backing.is_empty()) {
        let advice = "bring that volume online, or remove it and its VMs if it is lost for good";
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("cannot start {}: {why}; {advice}", vm.name),
            "",
        ));
    }
    let unchecked = |why| {
        format!(
            "warning: {} starts although it is not known that nothing else depends on its disks: {why}",
            vm.name
        )
    };
    Ok(Vec::from_iter(usage.unknown.first().map(unchecked)))
}
