//! The VMs that a failover here wants from a site that responds. The replies to that site's reports carry the request, since only
//! it knows how to reach this one. A request lapses with its task. Nothing here does I/O.

use crate::config::site_records::VmRecord;
use csv_api_client::model::{BatchOutcome, RequestedVm, SiteRequest};
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use uuid::Uuid;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub task: String,
    /// The one that has the VM.
    pub cluster: Uuid,
    pub trust: bool,
    pub vm: RequestedVm,
    pub outcome: Option<BatchOutcome>,
}

impl VmRecord for Request {
    const TABLE: Table<Self> = Table::new("site-request.");
}

impl Request {
    fn has_task(&self, db: &ClusterDb) -> bool {
        db.operations.running.get(&self.task).is_some_and(|task| !task.is_cancelled)
    }

    /// The request for the VM, if it still waits for an outcome.
    #[must_use]
    pub fn open(db: &ClusterDb, vm: Uuid) -> Option<Request> {
        Request::of(db, vm).filter(|request| request.outcome.is_none() && request.has_task(db))
    }
}

/// For the reply to a report of `cluster`.
#[must_use]
pub fn pending(db: &ClusterDb, cluster: Uuid) -> Vec<SiteRequest> {
    let mut by_task = BTreeMap::<String, SiteRequest>::new();
    for (id, Request { task, trust, vm, .. }) in Request::all(db)
        .into_iter()
        .filter(|(id, of)| of.cluster == cluster && Request::open(db, *id).is_some())
    {
        let request = by_task.entry(task.clone()).or_insert_with(|| SiteRequest {
            id: task,
            trust,
            vms: BTreeMap::new(),
        });
        request.vms.insert(id.to_string(), vm);
    }
    by_task.into_values().collect()
}

/// The command that ends a VM's request, if it is open.
#[must_use]
pub fn resolving(db: &ClusterDb, vm: Uuid, outcome: BatchOutcome) -> Option<Command> {
    Some(Request { outcome: Some(outcome), ..Request::open(db, vm)? }.stored(vm))
}

/// The commands that remove the requests of `task`, and those that have lapsed.
#[must_use]
pub fn withdrawing(db: &ClusterDb, task: &str) -> Vec<Command> {
    Request::all(db)
        .into_iter()
        .filter(|(_, of)| of.task == task || !of.has_task(db))
        .map(|(id, _)| Request::removed(id))
        .collect()
}
