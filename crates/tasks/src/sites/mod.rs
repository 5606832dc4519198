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
use csv_cluster::groups::site_watch;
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
    let (db, view) = (node.fresh_db()?, node.view()?);
    let active = db.vm_by_id(id).filter(|vm| edits::is_active(&db, vm));
    // After an outage, the database still has the state from before it for a VM that waits for this news.
    let has_diverged = active.is_some_and(|vm| site_watch::wait_reason(&db, &view, vm).is_none());
    let commands = custody::surrender(&db, id, &Lost { has_diverged, ..lost.clone() });
    if let Some(vm) = active.filter(|_| !commands.is_empty()) {
        let _stopped_by_the_commands = node.control(&vm.name, "kill");
    }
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
