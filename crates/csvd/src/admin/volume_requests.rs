//! Serves requests about a volume, mostly by passing them to its csvfs. A csvfs that does not respond fails only that request.

use super::view::ClusterView;
use crate::node::{LocalNode, Proposer, unix_ms};
use crate::supervisor::{Order, Supervisor};
use crate::volumes::fence_request::fence_node;
use crate::volumes::{LocalVolume, Volumes};
use anyhow::{Context, anyhow, bail};
use csv_api_client::client::ClientError;
use csv_cluster::db::Witness;
use csv_types::admin::{Answer, ControlWay, IoCounts, PathFault, Request, VolumeState};
use csv_types::{Epoch, Mode, ModeKind, Reason};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub(super) const STATE_LIMIT: Duration = Duration::from_secs(10);
/// For a request that is passed on, unless it has a limit of its own.
const PASS_LIMIT: Duration = Duration::from_secs(65);
/// A request waits this long for a csvfs that is being replaced.
const RESTART_LIMIT: Duration = Duration::from_secs(2);
/// How long csvfs waits for a node to be fenced.
const FENCE_LIMIT: Duration = Duration::from_secs(9);

pub(crate) struct VolumeRequests {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) volumes: Arc<Volumes>,
    /// The configured name, which may differ from the node's.
    pub(crate) host_name: String,
}

impl VolumeRequests {
    pub(crate) fn execute(&self, request: &Request) -> anyhow::Result<Answer> {
        match request {
            Request::State { volume } => self.state(volume.as_deref()),
            Request::Events { .. } | Request::Stop => bail!("the request is not about a volume"),
            Request::Fence { volume, node, reason, .. } => {
                let fenced = fence_node(&self.node, &self.proposer, volume, *node, reason, FENCE_LIMIT);
                self.node.runtime.block_on(fenced)?;
                Ok(Answer::Ok)
            }
            Request::News { volume } => {
                let local = self.find(volume)?;
                local.csvfs.note_new_events();
                local.agent.wake();
                Ok(Answer::Ok)
            }
            Request::Task { volume, id, query } => {
                self.node.runtime.block_on(self.view.see_all_briefly()).map_err(anyhow::Error::msg)?;
                Ok(Answer::Task {
                    is_so: self.node.db.read().answer_about_task(volume, &id.to_string(), *query),
                })
            }
            Request::Crash { volume } => self.crash(volume, request),
            Request::Locks { volume } => {
                self.find(volume)?;
                let (rows, silent) = self.node.runtime.block_on(self.locks(volume));
                Ok(Answer::Locks { rows, silent })
            }
            Request::Fault { volume, fault } if self.is_disk_witness(volume) => {
                let failed = match fault {
                    PathFault::Heal => false,
                    PathFault::Fail => true,
                    PathFault::DelayMs(_)
                    | PathFault::ErrorAfter(_)
                    | PathFault::Damaged { .. }
                    | PathFault::LoseCache
                    | PathFault::Hang { .. } => {
                        bail!("the path to a disk witness can only be failed or healed")
                    }
                };
                self.view.witness.set_failed(failed);
                Ok(Answer::Ok)
            }
            Request::Fault { volume, .. }
            | Request::Redirect { volume, .. }
            | Request::Maintenance { volume, .. }
            | Request::Role { volume, .. }
            | Request::RoleStatus { volume }
            | Request::Map { volume, .. }
            | Request::Snapshot { volume, .. }
            | Request::Trim { volume, .. } => self.pass_on(volume, request),
            Request::Renew { volume } => self.renew(volume, request),
        }
    }

    fn is_disk_witness(&self, name: &str) -> bool {
        matches!(&self.node.db.read().quorum.witness, Witness::Disk { name: witness, .. } if witness == name)
    }

    pub(super) fn find(&self, name: &str) -> anyhow::Result<Arc<LocalVolume>> {
        self.volumes.find(name).with_context(|| {
            let names: Vec<String> = self.volumes.all().iter().map(|local| local.name.clone()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            format!("there is no volume \"{name}\"; volumes here: {names}")
        })
    }

    pub(super) fn pass_on(&self, name: &str, request: &Request) -> anyhow::Result<Answer> {
        let local = self.find(name)?;
        let limit = if let Request::Snapshot { limit: Some(limit), .. } = request {
            *limit * 5 / 4
        } else {
            PASS_LIMIT
        };
        let is_of_user =
            matches!(request, Request::Snapshot { .. } | Request::Map { .. } | Request::Trim { .. });
        let began = Instant::now();
        loop {
            let may_wait = is_of_user && began.elapsed() < RESTART_LIMIT;
            // The present csvfs is about to exit, which would leave the outcome unknown.
            if !(may_wait && local.csvfs.has_successor()) {
                match local.csvfs.ask(request, limit) {
                    // Nothing was sent, and the next csvfs may be about to listen.
                    Err(ClientError::Connect { .. }) if may_wait => {}
                    Err(ClientError::Unknown { .. })
                        if may_wait && matches!(request, Request::Map { .. }) => {}
                    answer => return answer.map_err(|e| anyhow!(self.explain(&local.csvfs, &e))),
                }
            }
            thread::sleep(RESTART_LIMIT / 100);
        }
    }

    fn explain(&self, volume: &Supervisor, error: &ClientError) -> String {
        match error {
            ClientError::Refused(message) => message.clone(),
            ClientError::Connect { .. } => match volume.pid() {
                None if !self.node.is_up() => format!(
                    "csvfs of {} is not running on {node}; csvd starts it when {node} is up in the cluster; see csvctl node list",
                    volume.name,
                    node = self.host_name
                ),
                None => format!(
                    "csvfs of {} is not running on {}; csvd will restart it; see csvctl events for the reason",
                    volume.name, self.host_name
                ),
                Some(pid) => format!(
                    "csvfs of {} (process {pid}) is not listening yet; try again in a moment",
                    volume.name
                ),
            },
            ClientError::Unknown { .. } | ClientError::Protocol { .. } => {
                format!("{error}; the request may have been applied; check with csvctl volume state")
            }
        }
    }

    /// Simulates a power cut: csvfs is meant to die without a reply, and csvd must not restart it.
    fn crash(&self, name: &str, request: &Request) -> anyhow::Result<Answer> {
        let local = self.find(name)?;
        local.csvfs.order(Order::StayDead);
        match local.csvfs.ask(request, STATE_LIMIT) {
            Ok(_) | Err(ClientError::Unknown { .. }) => Ok(Answer::Ok),
            Err(
                e @ (ClientError::Refused(_) | ClientError::Connect { .. } | ClientError::Protocol { .. }),
            ) => {
                local.csvfs.order(Order::Run);
                bail!("{}", self.explain(&local.csvfs, &e))
            }
        }
    }

    fn state(&self, name: Option<&str>) -> anyhow::Result<Answer> {
        let volumes = match name {
            Some(name) => vec![self.find(name)?],
            None => self.volumes.all(),
        };
        let mut rows: Vec<VolumeState> = Vec::new();
        for local in volumes {
            let volume = &local.csvfs;
            let request = Request::State { volume: Some(volume.name.clone()) };
            match volume.ask(&request, STATE_LIMIT) {
                Ok(Answer::State { rows: more }) => rows.extend(more),
                Ok(other) => rows.push(self.unavailable(volume, format!("unexpected reply {other:?}"))),
                Err(e) => rows.push(self.unavailable(volume, self.explain(volume, &e))),
            }
        }
        let db = self.node.db.read();
        let has_owner = |name: &str| db.volumes.get(name).is_some_and(|volume| volume.owner.is_some());
        // csvfs knows the last coordinator, but not that there is none now.
        for row in rows.iter_mut().filter(|row| !has_owner(&row.volume)) {
            "data-server".clone_into(&mut row.role);
        }
        drop(db);
        Ok(Answer::State { rows })
    }

    /// The row of a volume whose csvfs does not respond.
    fn unavailable(&self, volume: &Supervisor, why: String) -> VolumeState {
        let owner = self.node.db.read().volumes.get(&volume.name).and_then(|volume| volume.owner);
        let role = if owner == Some(self.node.me()) { "coordinator" } else { "data-server" };
        VolumeState {
            node: self.host_name.clone(),
            volume: volume.name.clone(),
            role: role.to_owned(),
            mode: Mode { kind: ModeKind::Unavailable, reason: Reason::CoordinatorUnreachable(why) },
            since_unix_s: unix_ms() / 1000,
            epoch: Epoch(0),
            control: ControlWay::None,
            control_reason: String::new(),
            io: IoCounts::default(),
            load: Default::default(),
        }
    }
}
