//! Deletes the replicas of removed VMs at another site. Only the cluster that has sent them knows their schedules, so it asks.

use super::copies::{Copies, count};
use super::expiry::expired;
use crate::node::names;
use crate::snapshots::replica_set::set_of;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Filter;
use crate::{Result, Running, sites};
use csv_api_client::model::{Change, Problem, ReplicaRemoval, ReplicasLeft, ScheduleRetention};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Keeps a request, and the result of its task, within their limits.
const VMS_PER_REQUEST: usize = 32;
const LIMIT_S: u32 = 600;

/// For each VM, `vms` has what its schedules still keep, or `None` to delete all its replicas.
pub(super) fn request(
    task: &Running,
    host: &str,
    vms: Vec<(Uuid, Option<Vec<ScheduleRetention>>)>,
) -> Result<BTreeMap<Uuid, ReplicasLeft>> {
    let (cluster, mut all) = (task.node().db()?.id.to_string(), BTreeMap::new());
    for some in vms.chunks(VMS_PER_REQUEST) {
        let vms = some.iter().map(|(id, kept)| (id.to_string(), kept.clone())).collect();
        let body = ReplicaRemoval { cluster: cluster.clone(), vms };
        let change: Change = sites::post(task, (host, "/v1/replica-removals"), &body, LIMIT_S)?;
        change.task.as_ref().and_then(|task| task.problem.clone()).map_or(Ok(()), Err)?;
        all.append(&mut crate::decode(change.result())?);
    }
    Ok(all)
}

/// A request whose IDs are valid.
#[derive(Debug)]
pub struct Request {
    cluster: Uuid,
    vms: Vec<(Uuid, Option<Vec<ScheduleRetention>>)>,
}

impl Request {
    pub fn new(ReplicaRemoval { cluster, vms }: ReplicaRemoval) -> Result<Request> {
        if vms.len() > VMS_PER_REQUEST {
            return Err(Problem::invalid(format!("one request can name at most {VMS_PER_REQUEST} VMs")));
        }
        let vms = vms.into_iter().map(|(id, kept)| Ok((names::uuid(&id)?, kept))).collect::<Result<_>>()?;
        Ok(Request { cluster: names::uuid(&cluster)?, vms })
    }

    /// The replicas of a VM that has failed over to this cluster are this cluster's now. They stay, and are not reported.
    pub fn serve(self, task: &Running) -> Result<()> {
        let (db, mut outcomes) = (task.node().fresh_db()?, BTreeMap::new());
        let inventory =
            Inventory::query(task, &db, |_| true, Filter { with_check: true, ..Filter::default() }, &[]);
        for (id, kept) in self.vms {
            let is_sent = |part: &&Part| {
                let label = part.label();
                label.is_received
                    && label.vm.as_ref().is_some_and(|vm| {
                        (vm.id, vm.cluster) == (Some(id), Some(self.cluster))
                            && !crate::config::custody::is_stale(&db, vm)
                    })
            };
            let parts = inventory.parts.iter().filter(|_| db.vm_by_id(id).is_none()).filter(is_sent);
            let (mut copies, mut gone) =
                (Copies { parts: parts.cloned().collect(), ..Copies::default() }, BTreeSet::new());
            for ScheduleRetention { owner, retention } in kept.iter().flatten() {
                let is_in = |part: &&Part| part.label().owner.as_ref().is_some_and(|own| own.is(owner));
                gone.append(&mut expired(copies.parts.iter().filter(is_in), retention)?);
            }
            let deleted = copies
                .delete_parts(task, id, |part| kept.is_none() || gone.contains(&set_of(part.label())))?;
            let schedules = copies.parts.iter().filter_map(|part| part.label().schedule.clone()).collect();
            let (deleted, remaining) = (count(deleted.iter()), count(copies.parts.iter()));
            outcomes.insert(id, ReplicasLeft { deleted, remaining, schedules });
        }
        task.set_result(outcomes);
        // The sender must not conclude that none is left.
        inventory.check_listed(&Vec::from_iter(db.volumes.keys().cloned()))
    }
}
