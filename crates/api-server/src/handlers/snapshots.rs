//! Snapshots and clones of files, directories and VMs.

use crate::call::Call;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    Change, DiffPage, DiffPageQuery, DiffQuery, FileDiff, NewClone, NewSnapshot, NewVmSnapshot, Problem,
    Remedy, Role, Snapshot, SnapshotFilter, SnapshotHold, SnapshotQuery, SnapshotRestore, Snapshots,
    UsagePage, UsagePageQuery, VmClone, VmRestore,
};
use csv_tasks::node::paths::by_volume;
use csv_tasks::sites::replicas;
use csv_tasks::snapshots;
use csv_tasks::snapshots::diff::Diff;
use csv_tasks::snapshots::sets;
use csv_tasks::snapshots::sets::{Inventory, Part, Wanted};
use csv_tasks::snapshots::stamp;
use csv_tasks::snapshots::store::{Outcome, Store};
use csv_tasks::vms::clone_vm::CloneVm;
use csv_tasks::vms::restore_files::RestoreFiles;
use csv_tasks::vms::restore_vm::RestoreVm;
use csv_tasks::vms::vm_snapshots;
use csv_tasks::volumes;
use csv_tasks::volumes::new_file::{Contents, NewFile};
use csv_types::snapshot::{Request, check_name};

fn inventory(call: &Call, volume: Option<&str>, prefix: &str, with_usage: bool) -> Result<Inventory> {
    let db = call.node().db()?;
    let volume = volume.map(|volume| volumes::named(&db, volume)).transpose()?;
    Ok(Inventory::read(call.node(), &db, volume.map(|volume| volume.name.as_str()), prefix, with_usage))
}

fn views(node: &dyn Backend, parts: &[Part], role: Role) -> Vec<Snapshot> {
    parts.iter().map(|part| part.view(node, role)).collect()
}

pub(crate) fn list(call: &Call) -> Result<Snapshots> {
    let SnapshotFilter { volume, vm, prefix, usage } = call.query()?;
    let prefix = prefix.unwrap_or_default();
    let Inventory { mut parts, capable, unavailable, damaged } =
        inventory(call, volume.as_deref(), &prefix, usage == Some(true))?;
    parts.retain(|part| part.label().name.starts_with(&prefix));
    let db = call.node().db()?;
    parts.retain(|part| vm.as_ref().is_none_or(|name| vm_snapshots::is_of(&db, part, name)));
    let (mut snapshots, names) =
        (views(call.node(), &parts, call.session.role), crate::names::vms_by_id(&db));
    for snapshot in &mut snapshots {
        snapshot.current_vm = snapshot.origin.vm.as_ref().and_then(|vm| match &vm.id {
            Some(id) => names.get(id).cloned(),
            // Before VMs had IDs, they could not be renamed.
            None => db.resources.contains_key(&vm.name).then(|| vm.name.clone()),
        });
    }
    Ok(Snapshots {
        snapshots,
        capable_volumes: capable,
        unavailable_volumes: unavailable,
        damaged_snapshots: damaged,
    })
}

pub(crate) fn usage(call: &Call) -> Result<UsagePage> {
    let db = call.node().db()?;
    let store = Store { node: call.node(), volume: &volumes::named(&db, call.name())?.name };
    Ok(store.usage_page(call.query::<UsagePageQuery>()?.cursor.as_deref())?)
}

/// The parts that the request selects. Without a volume, these are all that can be found.
fn selected(call: &Call) -> Result<Vec<Part>> {
    inventory(call, call.query::<SnapshotQuery>()?.volume.as_deref(), call.name(), false)?.find(call.name())
}

/// A change must not fall to a replica because its original is deleted or offline.
fn check_meant(call: &Call, parts: &[Part]) -> Result<()> {
    if call.query::<SnapshotQuery>()?.volume.is_some() || !parts[0].label().is_received {
        return Ok(());
    }
    let detail =
        format!("only a received copy of snapshot {} was found, on {}", call.name(), parts[0].volume);
    Err(Problem::new(ProblemKind::Conflict, detail, "If you mean that copy, {}.")
        .with_remedy(Remedy::ChooseVolume))
}

pub(crate) fn create(call: &Call, NewSnapshot { name, paths }: NewSnapshot) -> Result<Change> {
    let db = call.node().fresh_db()?;
    check_name(&name).map_err(Problem::invalid)?;
    if paths.is_empty() {
        return Err(Problem::invalid("a snapshot needs at least one path"));
    }
    let paths = by_volume(call.node(), &db, &paths)?;
    call.task(format!("Take snapshot {name}"), move |api, task| {
        let parts = sets::take(task, &Wanted::manual(task, name), &paths, &mut (), &task.report())?;
        task.set_result(views(&*api.node, &parts, Role::Read));
        Ok(())
    })
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let volume = call.query::<SnapshotQuery>()?.volume;
    let inventory = inventory(call, volume.as_deref(), call.name(), false)?;
    if let Some(volume) = inventory.find_damaged(call.name())? {
        let (volume, name) = (volume.to_owned(), call.name().to_owned());
        return call.task(format!("Delete snapshot {name}"), move |_, task| {
            Ok(Store { node: task, volume: &volume }.ask(Request::DeleteDamaged { name }).map(drop)?)
        });
    }
    let parts = match inventory.find(call.name()) {
        Err(problem) if problem.kind == ProblemKind::NotFound => return Ok(false.into()),
        other => other?,
    };
    check_meant(call, &parts)?;
    let unreached =
        parts[0].label().volumes.iter().filter(|volume| inventory.unavailable.contains_key(*volume));
    let notes: Vec<String> = unreached
        .map(|volume| format!("its part on {volume} remains; delete it when that is online"))
        .collect();
    let task = call.task(format!("Delete snapshot {}", call.name()), move |api, task| {
        sets::delete(task, &parts)?;
        let db = api.node.db()?;
        let unscheduled =
            Some(parts[0].label()).filter(|label| label.schedule.is_none() && !label.is_received);
        api.node
            .order_all(
                &db,
                unscheduled.map(|label| replicas::forget_differences(&db, &label.name)).unwrap_or_default(),
            )
            .map(drop)
    });
    Ok(task?.with_notes(notes))
}

pub(crate) fn hold(call: &Call, SnapshotHold { held }: SnapshotHold) -> Result<Change> {
    let mut parts = selected(call)?;
    check_meant(call, &parts)?;
    parts.retain(|part| part.snapshot.is_held != held);
    parts
        .iter()
        .try_for_each(|part| part.ask(call.node(), Request::Hold { key: part.key(), is_held: held }))?;
    Ok((!parts.is_empty()).into())
}

pub(crate) fn restore(call: &Call, SnapshotRestore { paths, merge }: SnapshotRestore) -> Result<Change> {
    let (parts, paths) = (selected(call)?, by_volume(call.node(), &*call.node().fresh_db()?, &paths)?);
    check_meant(call, &parts)?;
    if paths.is_empty() && call.query::<SnapshotQuery>()?.volume.is_none() {
        sets::check_complete(&parts)?;
    }
    if paths.is_empty() {
        parts.iter().try_for_each(|part| part.check_whole(call.node()))?;
    }
    let is_replica = paths.is_empty() && parts[0].label().is_received && parts[0].label().schedule.is_some();
    is_replica.then(|| replicas::keep_restored(call.node(), parts[0].label().id)).transpose()?;
    let note = is_replica.then(|| "this replica is no longer pruned, because the way back begins with it; delete it when you are done".to_owned());
    Ok(call.begin(&RestoreFiles::new(&parts, paths, merge == Some(true))?)?.with_notes(note))
}

pub(crate) fn diff(call: &Call) -> Result<Vec<FileDiff>> {
    compare(call, |diff| diff.whole())
}

pub(crate) fn changes(call: &Call) -> Result<DiffPage> {
    let cursor = call.query::<DiffPageQuery>()?.cursor;
    compare(call, |diff| diff.page(cursor.as_deref()))
}

/// The selected snapshot, for a request that concerns one volume.
pub(super) fn one_part(call: &Call) -> Result<Part> {
    let [only] = &selected(call)?[..] else {
        return Err(Problem::refusal(
            ProblemKind::Invalid,
            format!("snapshot {} spans several volumes", call.name()),
            "To select one, {}.",
        )
        .with_remedy(Remedy::ChooseVolume));
    };
    Ok(only.clone())
}

fn compare<T>(call: &Call, read: impl FnOnce(Diff<'_>) -> Outcome<T>) -> Result<T> {
    let new = one_part(call)?;
    let old = call
        .query::<DiffQuery>()?
        .from
        .map(|name| inventory(call, Some(&new.volume), &name, false)?.find(&name));
    let old = old.transpose()?.map(|parts| parts[0].key());
    Ok(read(Diff {
        store: Store { node: call.node(), volume: &new.volume },
        old,
        new: new.key(),
        sources: Default::default(),
    })?)
}

pub(crate) fn clone(call: &Call, NewClone { source, target }: NewClone) -> Result<Change> {
    call.begin(&NewFile::new(call.node(), &*call.fresh_db()?, target, Contents::Clone { source })?)
}

pub(crate) fn of_vm(call: &Call, NewVmSnapshot { name, freeze }: NewVmSnapshot) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let machine = super::vms::named(&db, call)?.name.clone();
    let (prefix, now_unix_ms) = (snapshots::prefix(&machine), call.node().view()?.now_unix_ms);
    let short = name.unwrap_or_else(|| stamp(now_unix_ms));
    let short = short.strip_prefix(&prefix).unwrap_or(&short);
    let name = format!("{prefix}{short}");
    check_name(short).and(check_name(&name)).map_err(Problem::invalid)?;
    call.task(format!("Take snapshot {name}"), move |api, task| {
        let (parts, note) = vm_snapshots::take(
            task,
            &machine,
            Wanted::manual(task, name),
            freeze != Some(false),
            &task.report(),
        )?;
        task.note(note);
        task.set_result(views(&*api.node, &parts, Role::Read));
        Ok(())
    })
}

pub(crate) fn restore_vm(call: &Call, VmRestore { snapshot }: VmRestore) -> Result<Change> {
    call.begin(&RestoreVm::new(call.node(), &*call.fresh_db()?, call.name(), snapshot)?)
}

pub(crate) fn clone_vm(call: &Call, VmClone { name, snapshot, template }: VmClone) -> Result<Change> {
    let is_template = template == Some(true);
    call.begin(
        &CloneVm::new(call.node(), &*call.fresh_db()?, call.name(), name, snapshot)?.as_template(is_template),
    )
}
