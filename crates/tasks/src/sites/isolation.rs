//! The copies of a test failover keep their addresses, so their bridge must not be one that real VMs use.

use super::map;
use crate::config::site_records::{TestVm, VmRecord};
use crate::node::names;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Backend, Result};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::{Operation, VmFilesJob};
use csv_vm::references::References;

/// The bridges that this cluster's own VMs use, and the targets of its map.
pub fn used_here(node: &dyn Backend, db: &ClusterDb) -> Result<Vec<String>> {
    let mut used = Vec::from_iter(map::of(db).bridges.into_values());
    for vm in names::machines(db).filter(|vm| TestVm::of(db, db.vm_id(vm)).is_none()) {
        let found = match vm.properties.get("definition").filter(|_| vm.kind == names::DOMAIN) {
            Some(file) => {
                let job = Operation::Vm(Box::new(VmFilesJob::References(file.into())));
                in_helper(node, "", job, SHORT_LIMIT_S)?
            }
            None => References::of_properties(&vm.properties),
        };
        used.extend(found.bridges.into_values());
    }
    Ok(used)
}

pub fn check(bridge: &str, used: impl IntoIterator<Item = String>) -> Result<()> {
    if used.into_iter().all(|other| other != bridge) {
        return Ok(());
    }
    let detail = format!("{bridge} is not isolated, because VMs use it here or would after a failover");
    Err(Problem::new(ProblemKind::Conflict, detail, "Create a bridge that is only for tests."))
}
