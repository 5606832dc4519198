//! Decides which scheduled work a node starts now. Nothing here does I/O.
//!
//! Work waits only for other work with the same volumes or the same target, so that one that hangs delays nothing else.

use super::{replicate, take_snapshot};
use crate::backups::back_up_vm;
use crate::config::backup_state;
use crate::config::schedule::Plan;
use crate::node::names;
use crate::runner::kind::Kind;
use crate::vms::move_disk::MoveDisk;
use csv_cluster::db::{Claim, ClusterDb, NodeState, Operations};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Of snapshots of the same volumes, and of transfers to one destination. For a directory of backups, the nodes share this.
const LANE_MAX: usize = 4;
const BACKUPS_PER_NODE_MIN: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Snapshot,
    Replication,
    Backup,
}

pub(super) struct Situation<'a> {
    pub(crate) db: &'a ClusterDb,
    pub(crate) running: &'a Operations,
    pub(crate) mount_dir: &'a Path,
    pub(crate) me: NodeId,
    pub(crate) leads: bool,
    pub(crate) now_unix_ms: u64,
}

/// The work to start, and whether more is waiting for a place.
#[derive(Debug, Default)]
pub(super) struct Due<'a> {
    pub(crate) start: Vec<(Work, &'a Plan)>,
    pub(super) has_queue: bool,
}

impl Work {
    fn claim(self, plan: &Plan) -> Option<Claim> {
        match self {
            Work::Snapshot => Some(plan.reference().claim(take_snapshot::WORK)),
            Work::Replication => {
                plan.definition.spec.replicate_to.as_ref().map(|_| plan.reference().claim(replicate::WORK))
            }
            Work::Backup => plan.backups.as_ref().map(|own| back_up_vm::claim(own.vm, &own.directory)),
        }
    }

    /// Identifies one piece of this work, if one is due. An attempt with the same value is a retry.
    pub(super) fn occasion(self, plan: &Plan, now_unix_ms: u64) -> Option<u64> {
        match self {
            Work::Snapshot => plan.due_slot(now_unix_ms),
            Work::Replication => plan.progress.taken_unix_ms.filter(|_| plan.needs_replication()),
            Work::Backup => {
                // The first snapshot shows whether a new VM has its files yet.
                let is_ready = plan.progress.first_unix_ms.is_some() && !plan.progress.lacks_files;
                let failures = plan.backups.as_ref()?.failures as u64;
                (is_ready && plan.needs_backup(now_unix_ms)).then(|| plan.slot(now_unix_ms) + failures)
            }
        }
    }
}

impl Situation<'_> {
    /// The node that backs up each plan's VM. The VMs are dealt out in turn, and each failure moves one on.
    fn backup_nodes(&self) -> (impl Fn(&Plan) -> bool, usize) {
        let is_able = |node: &&csv_cluster::db::Node| node.state == NodeState::Up;
        let nodes = Vec::from_iter(self.db.nodes.values().filter(is_able).map(|node| node.id));
        let order = BTreeMap::from_iter(names::machines(self.db).map(|vm| self.db.vm_id(vm)).zip(0..));
        let (known, count) = (backup_state::targets(self.db), nodes.len().max(1));
        let is_mine = move |plan: &Plan| {
            // Only one node may give a directory its marker, or another that lacks the mount would mark its empty mount point.
            let own = plan.backups.as_ref().filter(|own| known.contains(&own.directory));
            let node = own.and_then(|own| nodes.get((order.get(&own.vm)? + own.failures) % count));
            node.map_or(self.leads, |node| *node == self.me)
        };
        (is_mine, count)
    }

    /// The directories of the volumes that the plan's configuration names.
    fn volumes(&self, plan: &Plan) -> BTreeSet<String> {
        let spec = &plan.definition.spec;
        let vm = spec.vm.as_ref().and_then(|name| self.db.resources.get(name));
        let paths =
            vm.iter().flat_map(|vm| csv_vm::files::named_paths(&vm.kind, &vm.properties, self.mount_dir));
        let first = |path: std::path::PathBuf| {
            Some(path.strip_prefix(self.mount_dir).ok()?.iter().next()?.to_string_lossy().into_owned())
        };
        paths.chain(spec.paths.iter().map(Into::into)).filter_map(first).collect()
    }

    /// `plans` are in the order in which they are served. `is_resting` is true for work that has just been attempted.
    pub(crate) fn due<'p>(
        &self,
        plans: &[&'p Plan],
        is_resting: impl Fn(Work, &Plan, u64) -> bool,
    ) -> Due<'p> {
        let (mut due, (is_mine, nodes)) = (Due::default(), self.backup_nodes());
        let tasks = || self.running.running.values();
        let holders = BTreeMap::from_iter(
            tasks().flat_map(|task| task.stage.claims.iter().map(move |claim| (claim.to_string(), task))),
        );
        // A restore or a clone has a VM only briefly. A move may have it for hours, and the alert then tells why it has no snapshot.
        let busy = BTreeSet::from_iter(
            tasks()
                .filter(|task| task.kind != MoveDisk::NAME)
                .flat_map(|task| &task.stage.claims)
                .filter_map(Claim::vm),
        );
        for work in [Work::Snapshot, Work::Replication, Work::Backup]
            .into_iter()
            .filter(|work| self.leads || *work == Work::Backup)
        {
            let limit = if work == Work::Backup {
                LANE_MAX.div_ceil(nodes).max(BACKUPS_PER_NODE_MIN)
            } else {
                LANE_MAX
            };
            let target = |plan: &Plan| match work {
                Work::Snapshot => None,
                Work::Replication => plan.definition.spec.replicate_to.clone(),
                Work::Backup => plan.definition.spec.backup_to.clone(),
            };
            // The first replicas of VMs are sent one at a time, so that each can share the blocks of an earlier one.
            let is_first = |plan: &Plan| {
                work == Work::Replication && plan.definition.vm_id.is_some() && plan.replica.base.is_none()
            };
            // The target, the volumes, whether it has stalled, and that, of each task of this node.
            let (mut lanes, mut waiting) = (Vec::new(), Vec::new());
            for (plan, claim) in plans.iter().filter_map(|plan| Some((*plan, work.claim(plan)?.to_string())))
            {
                match holders.get(&claim) {
                    Some(task) if task.driver == self.me => {
                        lanes.push((target(plan), self.volumes(plan), task.stage.is_stalled, is_first(plan)))
                    }
                    Some(_) => {}
                    None => waiting.push((plan, claim)),
                }
            }
            let mut started = BTreeSet::new();
            for (plan, claim) in waiting {
                let is_wanted = work
                    .occasion(plan, self.now_unix_ms)
                    .is_some_and(|occasion| !is_resting(work, plan, occasion));
                let is_busy = work != Work::Replication
                    && plan.definition.spec.vm.as_deref().is_some_and(|vm| busy.contains(vm));
                if !is_wanted || is_busy || work == Work::Backup && !is_mine(plan) {
                    continue;
                }
                let (to, from) = (target(plan), self.volumes(plan));
                // A stall may be the volume's, so it keeps only that volume's work from the target.
                let ahead = lanes.iter().filter(|(other, volumes, is_stalled, _)| {
                    *other == to && (*volumes == from || to.is_some() && !is_stalled)
                });
                let awaits_relative = is_first(plan)
                    && ahead.clone().any(|(_, volumes, is_stalled, is_first)| {
                        *is_first && *volumes == from && !is_stalled
                    });
                if !awaits_relative && ahead.count() < limit && started.insert(claim) {
                    lanes.push((to, from, false, is_first(plan)));
                    due.start.push((work, plan));
                } else {
                    due.has_queue = true;
                }
            }
        }
        due
    }
}
