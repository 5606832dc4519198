//! The copies of removed VMs.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, RemovedVm, ReplicaRemoval, VmPurge};
use csv_tasks::removed;
use csv_tasks::removed::purge::Purge;
use csv_tasks::removed::remote;
use csv_tasks::runner::Job;

pub(crate) fn list(call: &Call) -> Result<Vec<RemovedVm>> {
    removed::list(call.node())
}

pub(crate) fn purge(call: &Call, VmPurge { force }: VmPurge) -> Result<Change> {
    match Purge::new(call.node(), call.name(), force == Some(true))? {
        Some(purge) => call.job(purge.job(), move |_, task| purge.run(task)),
        None => Ok(false.into()),
    }
}

pub(crate) fn delete_replicas(call: &Call, removal: ReplicaRemoval) -> Result<Change> {
    let request = remote::Request::new(removal)?;
    let job = Job { title: "Delete replicas of removed VMs".to_owned(), is_routine: true, ..Job::default() };
    call.job(job, move |_, task| request.serve(task))
}
