//! Two clusters as the first and the second site of the same VMs (decision 094). They share no state and cannot fence each other.
//!
//! Each failover and failback raises a count that belongs to the VM, and the cluster with the higher count has the VM.

pub mod custody;
pub mod give_back;
pub mod isolation;
pub mod map;
pub mod plan;
pub mod records;
pub mod reporter;
pub mod roster;
pub mod take_back;

use crate::worker::in_helper;
use crate::{Backend, Result, edits};
use csv_file_helper::files::Operation;
use csv_file_helper::replication::LinkJob;
use records::Lost;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

/// Turns a VM off and keeps it off, because another site has it. A shutdown could leave it on the network for minutes.
pub fn give_up(node: &dyn Backend, id: Uuid, lost: &Lost) -> Result<()> {
    if custody::surrender(&*node.db()?, id, lost).is_empty() {
        return Ok(());
    }
    let db = node.fresh_db()?;
    let vm = db
        .vm_by_id(id)
        .filter(|vm| edits::is_active(&db, vm) && !custody::surrender(&db, id, lost).is_empty());
    // This selects how the commands stop it, and fails unless a node has the VM.
    let has_diverged = vm.is_some_and(|vm| node.control(&vm.name, "kill").is_ok());
    let commands = custody::surrender(&db, id, &Lost { has_diverged, ..lost.clone() });
    // A failback may be completing.
    node.order_unless_changed(&db, &[&custody::count_key(id)], commands).map(drop)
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
