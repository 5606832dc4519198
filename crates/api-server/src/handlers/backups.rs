//! Backups of VMs in a directory, and what protects each VM.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    BackupFilter, BackupHold, BackupPruning, BackupVerification, Change, NewBackup, Problem, Protection,
    Remedy, VmBackup, VmRecovery,
};
use csv_file_helper::backup::Listed;
use csv_tasks::backups;
use csv_tasks::backups::back_up_vm::BackUpVm;
use csv_tasks::backups::backup_retention::Pruner;
use csv_tasks::backups::protection;
use csv_tasks::config::backup_state;
use csv_tasks::runner::Job;
use csv_tasks::sites::recover_vm::{Mode, RecoverVm};
use csv_tasks::snapshots::retention;
use csv_tasks::snapshots::sets::Inventory;
use csv_types::snapshot::Owner;

/// Keeps the result within the record of a task.
const REPORTED_MAX: usize = 200;

pub(crate) fn create(call: &Call, order: NewBackup) -> Result<Change> {
    call.begin(&BackUpVm::new(
        &*call.fresh_db()?,
        call.name(),
        order,
        Owner::Person { user: call.session.user.clone() },
    )?)
}

pub(crate) fn targets(call: &Call) -> Result<Vec<String>> {
    Ok(backup_state::targets(&*call.node().db()?))
}

pub(crate) fn list(call: &Call) -> Result<Vec<VmBackup>> {
    let (BackupFilter { directory, vm }, db) = (call.query()?, call.node().db()?);
    let directory = backups::directory(&directory)?;
    let shelves = backups::list(call.node(), &db, &directory, vm.as_deref())?;
    let is_lost = |id: uuid::Uuid| {
        backup_state::states(&db, id).get(&directory).is_some_and(|state| state.last_unix_ms.is_some())
            && !shelves.iter().flatten().any(|listed| listed.shelf.vm == id)
    };
    let mut selected =
        crate::names::machines(&db).filter(|of| vm.as_ref().is_none_or(|name| *name == of.name));
    if selected.any(|of| is_lost(db.vm_id(of))) {
        let _the_list_needs_no_quorum = backups::record_missing(call.node(), &directory);
    }
    let names = crate::names::vms_by_id(&db);
    let named = |backup: VmBackup| VmBackup { current_vm: names.get(&backup.vm_id).cloned(), ..backup };
    Ok(shelves.iter().flatten().map(backups::view).map(named).collect())
}

/// The directory in its one spelling, and the backups of each selected VM, of which there is at least one.
fn select(
    call: &Call,
    typed: &str,
    vm: Option<&str>,
    backup: Option<&String>,
) -> Result<(String, Vec<Vec<Listed>>)> {
    let db = call.node().fresh_db()?;
    let directory = backups::directory(typed)?;
    let mut shelves = backups::list(call.node(), &db, &directory, vm)?;
    shelves.retain(|shelf| backup.is_none_or(|name| shelf.iter().any(|listed| listed.name == *name)));
    // Another VM may have taken the name of the one that was backed up.
    if let (true, Some(vm), Some(name)) = (shelves.is_empty(), vm, backup) {
        shelves = backups::list(call.node(), &db, &directory, None)?;
        shelves.retain(|shelf| shelf.iter().map(backups::view).any(|of| of.name == *name && of.vm == vm));
    }
    if shelves.is_empty() {
        let (name, of) = (backup.map(|name| format!(" {name:?}")), vm.map(|vm| format!(" of {vm}")));
        return Err(Problem::not_found(format!(
            "{directory} has no backup{}{}; see `csvctl backup list`",
            name.unwrap_or_default(),
            of.unwrap_or_default()
        )));
    }
    Ok((directory, shelves))
}

pub(crate) fn verify(
    call: &Call,
    BackupVerification { directory, vm, backup, mibps }: BackupVerification,
) -> Result<Change> {
    let mut missing = backups::record_missing(call.node(), &backups::directory(&directory)?)?;
    missing.retain(|_| vm.is_none() && backup.is_none());
    let (directory, shelves) = select(call, &directory, vm.as_deref(), backup.as_ref())?;
    call.job(
        Job { title: format!("Verify backups in {directory}"), can_cancel: true, ..Job::default() },
        move |_, task| {
            let mut damaged =
                Vec::from_iter(missing.iter().map(|vm| format!("all of {vm}: they have disappeared")));
            let mut verified = damaged.len();
            for shelf in &shelves {
                let names = backup.as_ref().map_or_else(
                    || shelf.iter().map(|listed| listed.name.clone()).collect(),
                    |name| backups::chain(shelf, name),
                );
                let found = backups::verify(task, &directory, &shelf[0], names, mibps)?;
                verified += found.len();
                damaged.extend(
                    found
                        .iter()
                        .map(backups::view)
                        .filter_map(|of| Some(format!("{} of {}: {}", of.name, of.vm, of.damage?))),
                );
            }
            let count = damaged.len();
            damaged.truncate(REPORTED_MAX);
            task.set_result(serde_json::json!({ "verified": verified, "damaged": damaged }));
            let detail = format!("{count} of {verified} backups are damaged:\n{}", damaged.join("\n"));
            if count == 0 {
                Ok(())
            } else {
                Err(Problem::new(ProblemKind::Conflict, detail, "Check that storage, and make new backups."))
            }
        },
    )
}

pub(crate) fn prune(
    call: &Call,
    BackupPruning { directory, vm, schedule, retention }: BackupPruning,
) -> Result<Change> {
    retention::time_zone(retention.time_zone.as_deref())?;
    if retention.total() == 0 {
        return Err(Problem::invalid("say how many backups to keep"));
    }
    let (directory, shelves) = select(call, &directory, vm.as_deref(), None)?;
    call.job(
        Job { title: format!("Prune backups in {directory}"), can_cancel: true, ..Job::default() },
        move |_, task| {
            let (mut deleted, own) = (0, task.node().db()?.id);
            let clusters =
                shelves.iter().flatten().filter_map(|listed| match backups::view(listed).owner? {
                    Owner::Schedule { name, cluster, .. } => (Some(name) == schedule).then_some(cluster),
                    Owner::Person { .. } | Owner::Undo { .. } => None,
                });
            let clusters = std::collections::BTreeSet::from_iter(clusters);
            // Another cluster's schedule is meant only if the name leaves no doubt, as after the loss of that cluster.
            let meant = clusters.first().copied().filter(|_| clusters.len() == 1).unwrap_or(own);
            for mut shelf in shelves {
                let mut owners = Vec::from_iter(schedule.is_none().then(|| task.person()));
                for owner in shelf.iter().filter_map(|listed| backups::view(listed).owner) {
                    let Owner::Schedule { name, cluster, .. } = &owner else { continue };
                    if schedule.as_ref() != Some(name) {
                        let remedy = Remedy::ChooseSchedule { schedule: name.clone() };
                        task.note([format!(
                            "the backups of schedule {name} were left alone; to prune them, {remedy}"
                        )]);
                        task.offer(&[remedy.into()]);
                    } else if *cluster != meant {
                        task.note([format!(
                            "the backups of another cluster's schedule {name} were left alone"
                        )]);
                    } else if !owners.iter().any(|other| other.is(&owner)) {
                        owners.push(owner);
                    }
                }
                for owner in owners {
                    let names = backups::prune(
                        task,
                        &directory,
                        shelf.clone(),
                        &Pruner { owner, rules: retention.clone() },
                    )?;
                    shelf.retain(|listed| !names.contains(&listed.name));
                    deleted += names.len();
                }
            }
            task.set_result(serde_json::json!({ "deleted": deleted }));
            Ok(())
        },
    )
}

pub(crate) fn hold(call: &Call, BackupHold { directory, vm, backup, held }: BackupHold) -> Result<Change> {
    let (directory, shelves) = select(call, &directory, vm.as_deref(), Some(&backup))?;
    let [listed] = Vec::from_iter(shelves.iter().flatten().filter(|listed| listed.name == backup))[..] else {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("several VMs have a backup {backup} in {directory}"),
            "Select one with --vm.",
        ));
    };
    backups::hold(call.node(), listed, held).map(Change::from)
}

pub(crate) fn recover(
    call: &Call,
    VmRecovery { directory, backup, name, volume, trust }: VmRecovery,
) -> Result<Change> {
    let (db, (directory, shelves)) =
        (call.fresh_db()?, select(call, &directory, Some(call.name()), backup.as_ref())?);
    let [shelf] = &shelves[..] else {
        let detail =
            format!("{directory} has backups of {} VMs that were named {}", shelves.len(), call.name());
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Name the backup; `csvctl backup list` shows them.",
        ));
    };
    // A manifest that cannot be read may be the newest.
    let named = backup.as_ref().map_or_else(
        || shelf.iter().find(|listed| listed.manifest.is_none()),
        |name| shelf.iter().find(|listed| listed.name == *name),
    );
    let listed = named.unwrap_or(&shelf[shelf.len() - 1]);
    let target = name
        .filter(|name| name != call.name())
        .map_or((call.name().to_owned(), Mode::Original), |name| (name, Mode::Copy));
    let recovery = RecoverVm::from_backup(
        call.node(),
        &db,
        target,
        directory,
        (listed.clone(), backups::chain(shelf, &listed.name)),
        volume.as_deref(),
    )?;
    call.begin(&recovery.checked(call.node(), &db, trust == Some(true))?)
}

pub(crate) fn protection(call: &Call) -> Result<Vec<Protection>> {
    let db = call.node().db()?;
    Ok(protection::of_all(&db, Some(&Inventory::read(call.node(), &db, None, "", false).parts)))
}
