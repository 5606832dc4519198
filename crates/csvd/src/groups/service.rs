//! Requests about groups from administrators and other nodes, and the target's part of a live migration.

use super::checkpoints::Checkpoints;
use super::incoming::comes;
use super::lines::Lines;
use super::spec::{is_shared, resources_of, spec_of};
use super::{Groups, Message, Request};
use crate::network::routes::Routes;
use crate::node::{AskNode, LocalNode, Proposer};
use anyhow::{Context, Result, anyhow};
use csv_net::Peers;
use csv_requests::check::NodeRequest;
use csv_requests::groups::{LineStep, MoveProgress};
use csv_resource_host::api::Spec;
use csv_resource_host::protocol::Entry;
use csv_types::NodeId;
use csv_vm::reply::GuestStatus;
use csv_vm::verb::Verb;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// For verbs that only query or switch.
pub(super) const QUICK: Duration = Duration::from_secs(30);
pub(super) const PREPARE_LIMIT: Duration = Duration::from_secs(120);
/// For the transfer of a guest's memory. The VM itself aborts one that stalls.
pub(super) const SEND_LIMIT: Duration = Duration::from_secs(7200);

/// For a verb. csvctl waits a little longer.
const CONTROL_LIMIT: Duration = Duration::from_secs(150);
const ASK_LIMIT: Duration = Duration::from_secs(5);

/// For this node's database to show the migration.
const SEE_LIMIT: Duration = Duration::from_secs(5);

/// A request to the owner of a group, or to the target of its migration. A `generation` is the owner's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "group", rename_all = "kebab-case")]
pub(crate) enum GroupRequest {
    /// Prepares for a group, and waits for one of its guests. The reply has the `uri`.
    Prepare {
        name: String,
        generation: u64,
        machine: String,
        hardware: Value,
        paused: bool,
    },
    /// The reply is true or false.
    HasArrived {
        machine: String,
    },
    /// The migration was cancelled.
    Cancel {
        name: String,
        generation: u64,
    },
    /// The entry point `control` of a resource.
    Control {
        resource: String,
        verb: String,
        arguments: Value,
        /// The request or task that it is for, for the log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        span: Option<uuid::Uuid>,
    },
    Progress {
        name: String,
    },
    /// Cancels a migration, unless its last guest has been sent.
    GiveUp {
        name: String,
    },
    Line {
        step: LineStep,
    },
    /// For a type that the caller lacks.
    CheckProperties {
        kind: String,
        properties: std::collections::BTreeMap<String, String>,
    },
}

pub(crate) struct GroupService {
    pub(super) node: LocalNode,
    pub(super) proposer: Proposer,
    pub(super) groups: Arc<Groups>,
    pub(super) checkpoints: Arc<Checkpoints>,
    peers: Peers,
    routes: Arc<Routes>,
    lines: Arc<Lines>,
}

impl GroupService {
    pub(crate) fn new(
        node: LocalNode,
        proposer: Proposer,
        groups: Arc<Groups>,
        peers: Peers,
        routes: Arc<Routes>,
    ) -> Self {
        let checkpoints = Arc::new(Checkpoints::new(node.clone(), proposer.clone(), groups.clone()));
        GroupService { node, proposer, groups, checkpoints, peers, routes, lines: Arc::default() }
    }

    /// `node` may be this one.
    pub(crate) async fn ask(
        &self,
        node: NodeId,
        request: GroupRequest,
        limit: Duration,
    ) -> Result<Value, String> {
        if node == self.node.me() {
            return self.answer(request).await;
        }
        let request = serde_json::to_value(request).map_err(|error| error.to_string())?;
        self.peers.ask::<Result<Value, String>>(node, NodeRequest::Group { request }, limit).await?
    }

    pub(crate) async fn answer(&self, request: GroupRequest) -> Result<Value, String> {
        match request {
            GroupRequest::Prepare { name, generation, machine, hardware, paused } => {
                self.expect_group(&name, generation, paused.then(|| machine.clone())).await?;
                self.prepare(&name, generation, &machine, hardware).await
            }
            GroupRequest::HasArrived { machine } => {
                let status = self.guest_status(&machine).await?;
                Ok(Value::Bool(status.has_arrived()))
            }
            GroupRequest::Cancel { name, generation } => {
                self.groups.send(Message::CancelExpect { group: name, generation })?;
                Ok(Value::Null)
            }
            GroupRequest::Control { resource, verb, arguments, span } => {
                let reply = self.groups.control_for(span, &resource, &verb, arguments, SEND_LIMIT).await?;
                self.checkpoints.save_passwords(&resource, &verb).await.map(|()| reply)
            }
            GroupRequest::Progress { name } => {
                serde_json::to_value(self.groups.progress(&name)).map_err(|error| error.to_string())
            }
            GroupRequest::GiveUp { name } => {
                let moves = self.groups.progress(&name).is_some();
                Ok(self.groups.cancelled_moves.send_if_modified(|groups| moves && groups.insert(name)).into())
            }
            GroupRequest::Line { step } => self
                .lines
                .execute(&self.groups, step)
                .await
                .map(Value::String)
                .map_err(|error| format!("{error:#}")),
            GroupRequest::CheckProperties { kind, properties } => {
                let checked =
                    tokio::task::spawn_blocking(move || super::properties::check_here(&kind, &properties));
                let checked = checked.await.map_err(|error| error.to_string())?;
                serde_json::to_value(checked).map_err(|error| error.to_string())
            }
        }
    }

    pub(crate) async fn control_resource(
        &self,
        resource: &str,
        verb: String,
        arguments: Value,
    ) -> Result<Value> {
        let owner = {
            let db = self.node.db.read();
            let of = db.resources.get(resource);
            let of = of.with_context(|| {
                format!("there is no resource \"{resource}\"; see `csvctl resource list`")
            })?;
            let group = db.groups.get(&of.group).context("its group no longer exists")?;
            group.owner.with_context(|| {
                format!(
                    "group {} is not on any node; start it with `csvctl group online {}`",
                    of.group, of.group
                )
            })?
        };
        // The thread of the request or task blocks on this future.
        let span = csv_sys::log::current();
        let request = GroupRequest::Control { resource: resource.to_owned(), verb, arguments, span };
        self.ask(owner, request, CONTROL_LIMIT).await.map_err(|why| anyhow!("{resource}: {why}"))
    }

    pub(crate) async fn cancel_move(&self, name: String) -> Result<()> {
        let owner = self.node.db.read().groups.get(&name).and_then(|group| group.owner);
        let Some(owner) = owner else { return Ok(()) };
        self.ask(owner, GroupRequest::GiveUp { name }, ASK_LIMIT).await.map(drop).map_err(|why| anyhow!(why))
    }

    pub(crate) async fn use_line(&self, node: NodeId, step: LineStep) -> Result<String> {
        let answer =
            self.ask(node, GroupRequest::Line { step }, 2 * super::lines::STEP_LIMIT + ASK_LIMIT).await;
        Ok(serde_json::from_value(answer.map_err(|why| anyhow!(why))?)?)
    }

    pub(crate) async fn move_progress(&self, group: &str) -> Result<Option<MoveProgress>> {
        let owner = self.node.db.read().groups.get(group).and_then(|group| group.owner);
        let Some(owner) = owner else { return Ok(None) };
        let answer = self.ask(owner, GroupRequest::Progress { name: group.to_owned() }, ASK_LIMIT).await;
        Ok(serde_json::from_value(answer.map_err(|why| anyhow!(why))?)?)
    }

    pub(super) async fn guest_status(&self, machine: &str) -> Result<GuestStatus, String> {
        let reply = self.groups.control(machine, Verb::Status.name(), json!({}), QUICK).await?;
        serde_json::from_value(reply).map_err(|error| format!("cannot read the status of {machine}: {error}"))
    }

    /// Keeps the driver from stopping the incoming resources as leftovers.
    async fn expect_group(&self, name: &str, generation: u64, paused: Option<String>) -> Result<(), String> {
        if !self.node.db.wait_until(SEE_LIMIT, |db| comes(db, name, generation, self.node.me())).await {
            return Err(format!("this node has no record of an incoming move of group {name}"));
        }
        let request = |reply| Message::Expect { group: name.to_owned(), generation, paused, reply };
        self.groups.ask(request, QUICK).await.map(drop)
    }

    /// The target's part: opens the resources, and has the VM wait for its guest.
    async fn prepare(
        &self,
        name: &str,
        generation: u64,
        machine: &str,
        hardware: Value,
    ) -> Result<Value, String> {
        let step = async |what: Request, limit: Duration| {
            self.groups
                .ask(|reply| Message::Prepare { group: name.to_owned(), generation, what, reply }, limit)
                .await
        };
        for (spec, own_host) in self.to_prepare(name, generation, machine)? {
            let resource = spec.name.clone();
            let shared = is_shared(&spec.kind);
            step(Request::Open { spec: Box::new(spec), own_host }, QUICK).await?;
            if shared {
                let online = Request::Call { resource: resource.clone(), entry: Entry::Online };
                step(online, PREPARE_LIMIT).await.map_err(|why| format!("{resource}: {why}"))?;
            }
        }
        let from = self.node.db.read().groups.get(name).and_then(|group| group.owner);
        let listen = self.routes.migration_addr(from).ok_or("this node has no address")?.to_string();
        let arguments = json!({ "listen": listen, "hardware": hardware });
        let entry = Entry::control(Verb::Incoming.name(), arguments);
        step(Request::Call { resource: machine.to_owned(), entry }, PREPARE_LIMIT).await
    }

    /// The shared resources, and then the VM.
    fn to_prepare(&self, name: &str, generation: u64, machine: &str) -> Result<Vec<(Spec, bool)>, String> {
        let db = self.node.db.read();
        let group = db.groups.get(name).ok_or_else(|| format!("there is no group {name}"))?;
        let resources = resources_of(&db, name);
        let spec = |of: &csv_cluster::db::Resource| {
            (spec_of(group, generation, &resources, &db.types, of), of.policy.separate_monitor)
        };
        let machine =
            resources.get(machine).ok_or_else(|| format!("group {name} has no resource {machine}"))?;
        let shared = resources.values().filter(|of| of.want_online && is_shared(&of.kind));
        Ok(shared.chain([machine]).map(spec).collect())
    }
}
