//! The list of all kinds of operations, by which a stored one is adopted.

#[cfg(test)]
mod tests;

use crate::backups::back_up_vm;
use crate::removed::remove_vm;
use crate::runner::kind::Kind;
use crate::runner::steps::Rule;
use crate::schedules::{prune_snapshots, replicate, take_snapshot};
use crate::sites::recover_vm;
use crate::vms::{
    clone_vm, evacuate, export_vm, import_vm, make_template, move_disk, reboot, rename_vm, restore_files,
    restore_vm,
};
use crate::volumes::{format, grow, new_file};
use crate::watch::rolling_update;
use crate::{Running, runner};

/// One kind, without its type.
#[derive(Debug)]
pub struct Entry {
    pub name: &'static str,
    pub rules: fn() -> Vec<Rule>,
    pub(crate) resume: fn(&Running),
}

const fn entry<K: Kind>() -> Entry {
    Entry {
        name: K::NAME,
        rules: || K::STEPS.iter().map(|step| step.rule).collect(),
        resume: |task| runner::drive::<K>(task, true),
    }
}

/// Every kind. The tests require a row for each.
pub const ALL: &[Entry] = &[
    entry::<back_up_vm::BackUpVm>(),
    entry::<clone_vm::CloneVm>(),
    entry::<evacuate::Evacuate>(),
    entry::<export_vm::ExportVm>(),
    entry::<format::Format>(),
    entry::<grow::Grow>(),
    entry::<import_vm::ImportVm>(),
    entry::<make_template::MakeTemplate>(),
    entry::<move_disk::MoveDisk>(),
    entry::<new_file::NewFile>(),
    entry::<prune_snapshots::PruneSnapshots>(),
    entry::<reboot::Reboot>(),
    entry::<recover_vm::RecoverVm>(),
    entry::<remove_vm::RemoveVm>(),
    entry::<rename_vm::RenameVm>(),
    entry::<replicate::Replicate>(),
    entry::<restore_files::RestoreFiles>(),
    entry::<restore_vm::RestoreVm>(),
    entry::<rolling_update::RollingUpdate>(),
    entry::<take_snapshot::TakeSnapshot>(),
];
