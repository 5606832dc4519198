//! Two clusters as the first and the second site of the same VMs (decision 094). They share no state and cannot fence each other.
//!
//! Each takeover raises a count that belongs to the VM, and the cluster with the higher count has the VM.

pub mod give;
pub mod isolation;
pub mod map;
#[cfg(test)]
mod model;
pub mod passes;
pub mod plan;
pub mod recover_vm;
pub(crate) mod relatives;
pub mod replicas;
pub mod reporter;
pub mod requests;
pub mod roster;
pub mod state;
pub mod transfer;

use crate::config::custody;
use crate::config::edits;
use crate::config::site_records::Lost;
use crate::node::worker::in_helper;
use crate::{Backend, Result};
use csv_file_helper::files::Operation;
use csv_file_helper::replication::LinkJob;
use csv_vm::verb::Verb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

/// Turns a VM off and keeps it off, because another site has it. A shutdown could leave it on the network for minutes.
pub fn give_up(node: &dyn Backend, id: Uuid, lost: &Lost) -> Result<()> {
    if custody::surrender(&*node.db()?, id, lost).is_empty() {
        return Ok(());
    }
    let db = node.fresh_db()?;
    let commands = custody::surrender(&db, id, lost);
    if let Some(vm) = db.vm_by_id(id).filter(|vm| edits::is_active(&db, vm) && !commands.is_empty()) {
        let _stopped_by_the_commands = node.control(&vm.name, Verb::Kill);
    }
    // A takeover may be completing.
    node.order_unless_changed(&db, &[custody::FAILOVER_COUNTS.key(id).name()], commands).map(drop)
}

/// Calls the API of the cluster that `ssh HOST csvctl` administers.
pub fn post<T: DeserializeOwned>(
    node: &dyn Backend,
    (host, path): (&str, &str),
    body: &impl Serialize,
    limit_s: u32,
) -> Result<T> {
    let job = LinkJob::Post { host: host.to_owned(), path: path.to_owned(), body: serde_json::json!(body) };
    in_helper(node, "", Operation::Replication(Box::new(job)), limit_s)
}
