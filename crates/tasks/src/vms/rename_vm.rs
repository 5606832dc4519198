//! Renames a stopped VM. Its ID, its files, and the hardware and host name that its guest sees stay the same.

use super::vm_disks::Guest;
use crate::config::edits;
use crate::config::edits::check_stopped;
use crate::config::site_records::{TestVm, VmRecord};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::{Claim, ClusterDb, Command, ResourceChange};
use csv_file_helper::files::DiskStep;
use csv_vm::qemu::{IDENTITY, cloud_copy};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct RenameVm {
    from: String,
    to: String,
}

impl RenameVm {
    pub fn new(db: &ClusterDb, from: &str, to: String) -> Result<RenameVm> {
        let rename = RenameVm { from: from.to_owned(), to };
        edits::rehearse(db, &rename.commands(db)?).map(|()| rename)
    }

    fn commands(&self, db: &ClusterDb) -> Result<Vec<Command>> {
        let (vm, RenameVm { from, to }) = (edits::named_vm(db, &self.from)?, self);
        check_stopped(db, vm)?;
        let needs_identity = vm.kind == crate::node::names::MACHINE && !vm.properties.contains_key(IDENTITY);
        let host_name = cloud_copy::kept_host_name(from, &vm.properties);
        let kept = needs_identity.then(|| (IDENTITY.to_owned(), from.clone())).into_iter().chain(host_name);
        let change = ResourceChange {
            properties: kept.map(|(key, value)| (key, Some(value))).collect(),
            ..Default::default()
        };
        let identity =
            (!change.properties.is_empty()).then(|| Command::ResourceSet { name: from.clone(), change });
        // The copy of a test is an ordinary VM from now on.
        let kept = TestVm::of(db, db.vm_id(vm)).map(|_| TestVm::removed(db.vm_id(vm)));
        Ok(identity
            .into_iter()
            .chain(kept)
            .chain([Command::VmRename { from: from.clone(), to: to.clone() }])
            .collect())
    }

    fn rename(&mut self, task: &Running) -> Result<Flow> {
        let guest = Guest::fresh(task, &self.from)?;
        // This reads the definition of a libvirt guest, which the next step must edit.
        guest.devices()?;
        if guest.is_built_in() && guest.on_volumes(DiskStep::IsSaved)? {
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("{} has a saved state, which records its name", self.from),
                "Start it and shut it down, or {}.",
            )
            .with_remedy(Remedy::DiscardSaved { vm: self.from.clone() }));
        }
        task.commit_with(self.commands(&guest.db)?);
        Ok(Flow::Next)
    }

    fn edit_definition(&mut self, task: &Running) -> Result<Flow> {
        let guest = Guest::fresh(task, &self.to)?;
        if guest.is_built_in() {
            Ok(Flow::Next)
        } else {
            guest.on_volumes(DiskStep::Rename).map(|()| Flow::Next)
        }
    }
}

impl Kind for RenameVm {
    const NAME: &'static str = "rename-vm";
    const STEPS: &'static [Step<Self>] =
        &[Step::undoable("rename", Self::rename), Step::required("edit-definition", Self::edit_definition)];

    fn title(&self) -> String {
        format!("Rename {} to {}", self.from, self.to)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::Vm(self.from.clone()), Claim::Vm(self.to.clone())]
    }
}
