//! Importing libvirt guests into the cluster and exporting them again, while they run.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, VmImport};
use csv_tasks::vms::export_vm::ExportVm;
use csv_tasks::vms::import_vm::ImportVm;

pub(crate) fn import(call: &Call, VmImport { group }: VmImport) -> Result<Change> {
    call.begin(&ImportVm::new(call.node(), &*call.fresh_db()?, call.name(), group)?)
}

pub(crate) fn export(call: &Call) -> Result<Change> {
    call.begin(&ExportVm::new(&*call.fresh_db()?, call.name())?)
}
