//! The first site's clean-up after a failback.

use super::give_back::{delete_all_but, snapshots};
use super::records::{Returned, VmRecord};
use crate::snapshots::schedule::Plan;
use crate::{Result, Running};
use uuid::Uuid;

/// Deletes the replicas that a failback has sent, except the last if a schedule's next transfer can build on it.
pub fn delete_passes(task: &Running, vm: Uuid) -> Result<()> {
    let db = task.node().fresh_db()?;
    let replicating = Plan::all(&db).into_iter().filter(|plan| plan.definition.spec.replicate_to.is_some());
    let mut members = replicating.flat_map(|plan| plan.members(&db, Some(vm)));
    match Returned::of(&db, vm) {
        Some(Returned { set, .. }) if members.any(|member| member.definition.vm_id == Some(vm)) => {
            delete_all_but(task, snapshots(task, &db, vm, true)?, Some(set))
        }
        Some(_) | None => delete_replicas(task, vm),
    }
}

/// Deletes all of them, once the VM has been replicated again.
pub(crate) fn delete_replicas(task: &Running, vm: Uuid) -> Result<()> {
    let db = task.node().db()?;
    let Some(returned) = Returned::of(&db, vm).filter(|returned| returned.has_replicas) else {
        return Ok(());
    };
    delete_all_but(task, snapshots(task, &db, vm, true)?, None)?;
    task.node().order(Returned { has_replicas: false, ..returned }.stored(vm)).map(drop)
}
