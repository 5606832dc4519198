//! Live migration of a group's VMs. Each migration is one task on the owner.
//!
//! ```text
//!   owner                                       target
//!   Prepare, with the hardware ──────────────>  opens the resources, starts the shared ones,
//!           <───────────────────────── address  and has a QEMU wait for each guest
//!   sends the guests, one at a time
//!   proposes GroupMigrated ══════════════════>  owns the group, and resumes the guests
//!   stops what is left
//! ```
//!
//! A guest never runs at both ends: it is paused from the end of its transfer, and one log entry moves the ownership. After a failure
//! before that entry, the guests are taken back. An unknown outcome is repeated until it is known. If the owner dies, the guests wait on
//! the target until the group is reassigned. A restarted csvd begins again, and learns from each guest's state what was done.

use super::incoming::comes;
use super::service::{GroupRequest, GroupService, PREPARE_LIMIT, QUICK, SEND_LIMIT};
use super::{Groups, Message};
use crate::node::{Failed, LocalNode};
use csv_cluster::db::{Command, Node};
use csv_requests::groups::MoveProgress;
use csv_types::NodeId;
use csv_vm::verb::Verb;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// A guest that was sent counts as lost after a minute without a `hold`.
const HOLD_EVERY: Duration = Duration::from_secs(10);
/// A libvirt guest has to migrate all the way back.
const BACK_LIMIT: Duration = SEND_LIMIT;
/// Between attempts to record the outcome.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) group: String,
    pub(super) generation: u64,
    pub(super) to: NodeId,
    pub(super) machines: Vec<String>,
}

pub(super) struct Migration {
    node: LocalNode,
    groups: Arc<Groups>,
    service: Arc<GroupService>,
    order: Order,
}

impl Migration {
    pub(super) fn new(service: Arc<GroupService>, order: Order) -> Migration {
        Migration { node: service.node.clone(), groups: service.groups.clone(), service, order }
    }

    fn target_name(&self) -> String {
        self.node.db.read().node_name(self.order.to)
    }

    async fn ask_target(&self, request: GroupRequest, limit: Duration) -> Result<Value, String> {
        self.service.ask(self.order.to, request, limit).await
    }

    pub(super) async fn run(self) {
        // Such a cancellation was meant for an earlier migration.
        self.groups.cancelled_moves.send_if_modified(|groups| groups.remove(&self.order.group));
        let failed_target = self.migrate().await.is_err().then_some(self.order.to);
        let (group, generation) = (self.order.group.clone(), self.order.generation);
        let _full = self.groups.messages.try_send(Message::MoveEnded { group, generation, failed_target });
    }

    async fn migrate(&self) -> Result<(), ()> {
        let sent = Mutex::new(Vec::new());
        let moved = async {
            let moved = self.send_all(&sent).await;
            match moved {
                Ok(()) => self.hand_over().await,
                Err(why) => self.stay(&why).await,
            }
        };
        tokio::select! {
            moved = moved => moved,
            never = self.hold(&sent) => match never {},
        }
    }

    /// Keeps the guests that were sent paused while the others are in transfer.
    async fn hold(&self, sent: &Mutex<Vec<String>>) -> Infallible {
        loop {
            tokio::time::sleep(HOLD_EVERY).await;
            let machines = sent.lock().clone();
            for machine in machines {
                // A guest that was taken back meanwhile refuses it.
                let _held = self.groups.control(&machine, Verb::Hold.name(), json!({}), HOLD_EVERY).await;
            }
        }
    }

    /// Afterwards every guest is paused here, and complete on the target.
    async fn send_all(&self, sent: &Mutex<Vec<String>>) -> Result<(), String> {
        for machine in &self.order.machines {
            let progress = MoveProgress {
                resource: machine.clone(),
                text: format!("{} is preparing to receive {machine}", self.target_name()),
                percent: None,
            };
            self.groups.moving.lock().insert(self.order.group.clone(), progress);
            let sent_one = tokio::select! {
                biased;
                why = self.cancellation() => {
                    // Dropping the transfer cancels it. A connection to a host without power would last long.
                    Err(why)
                }
                sent_one = self.send_one(machine) => sent_one,
            };
            self.groups.wake();
            sent_one.map_err(|why| format!("{machine} could not be moved: {why}"))?;
            sent.lock().push(machine.clone());
        }
        Ok(())
    }

    async fn send_one(&self, machine: &str) -> Result<(), String> {
        let status = self.service.guest_status(machine).await?;
        if status.has_left() {
            // An earlier csvd has sent it.
            let arrived = GroupRequest::HasArrived { machine: machine.to_owned() };
            if self.ask_target(arrived, QUICK).await == Ok(Value::Bool(true)) {
                return Ok(());
            }
            self.groups.control(machine, Verb::TakeBack.name(), json!({}), BACK_LIMIT).await?;
        }
        let prepare = GroupRequest::Prepare {
            name: self.order.group.clone(),
            generation: self.order.generation,
            machine: machine.to_owned(),
            hardware: json!(status.hardware),
            paused: status.is_paused(),
        };
        let there = self
            .ask_target(prepare, PREPARE_LIMIT)
            .await
            .map_err(|why| format!("{} cannot accept it: {why}", self.target_name()))?;
        let arguments =
            json!({ "uri": there["uri"], "key": there["key"], "tls_hostname": self.target_name() });
        let account = self.groups.control(machine, Verb::Migrate.name(), arguments, SEND_LIMIT).await?;
        tracing::info!(machine, %account, "sent");
        Ok(())
    }

    /// Waits until the migration is cancelled, or its target is down or stopping. Returns the reason.
    async fn cancellation(&self) -> String {
        let (mut cancelled_moves, mut changes) =
            (self.groups.cancelled_moves.subscribe(), self.node.db.changes());
        let is_lost = async {
            while self.node.db.read().nodes.get(&self.order.to).is_some_and(Node::receives_guests) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            _ = cancelled_moves.wait_for(|groups| groups.contains(&self.order.group)) => {
                let is_own_doing = self.groups.is_finishing() || self.node.quorum.cut_off().is_some() || !self.node.is_up();
                if is_own_doing { "its node is stopping, or has lost contact with the cluster" } else { "an administrator cancelled the move" }.to_owned()
            }
            () = is_lost => format!("{} is no longer up, or is stopping", self.target_name()),
        }
    }

    fn releases(&self) -> bool {
        let (Order { group, generation, to, .. }, db) = (&self.order, self.node.db.read());
        self.node.owns_group(group, *generation) && comes(&db, group, *generation, *to)
    }

    /// Checks that every guest is still paused here, and complete on the target.
    async fn all_sent(&self) -> Result<(), String> {
        for machine in &self.order.machines {
            let status = self.service.guest_status(machine).await?;
            if !status.has_left() {
                return Err(format!(
                    "{machine} was restarted on this node while other VMs in its group moved"
                ));
            }
            let arrived = GroupRequest::HasArrived { machine: machine.clone() };
            if self.ask_target(arrived, QUICK).await? != Value::Bool(true) {
                let shown = self.target_name();
                return Err(format!("{machine} is no longer on {shown}"));
            }
        }
        Ok(())
    }

    /// Proposes the change of owner until its outcome is known.
    async fn hand_over(&self) -> Result<(), ()> {
        if let Err(why) = self.all_sent().await {
            return self.stay(&why).await;
        }
        let (name, generation, node) = (self.order.group.clone(), self.order.generation, self.node.me());
        let command = Command::GroupMigrated { name: name.clone(), generation, node };
        loop {
            match self.service.proposer.propose(command.clone(), PROPOSE_LIMIT).await {
                Ok(_) => return Ok(()),
                // The refusal may mean that an earlier attempt was applied, which this node may not know yet.
                Err(Failed::Refused(_)) if !self.service.proposer.catch_up().await => {
                    if self.node.is_stopping() {
                        return Err(());
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(Failed::Refused(refused)) if !self.node.owns_group(&name, generation) => {
                    // The group has moved, or was reassigned, so there is nothing to take back.
                    tracing::debug!(group = self.order.group, %refused, "the move was told already, or is void");
                    return Ok(());
                }
                Err(Failed::Refused(refused)) => return self.stay(&refused.to_string()).await,
                Err(Failed::Unknown(_) | Failed::NoLeader(_)) if self.node.is_stopping() => return Err(()),
                Err(Failed::Unknown(_) | Failed::NoLeader(_)) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// The migration has failed: resumes the guests here, and informs the target and the database.
    async fn stay(&self, why: &str) -> Result<(), ()> {
        for machine in &self.order.machines {
            let status = self.service.guest_status(machine).await;
            if status.is_ok_and(|status| status.has_left()) {
                let back = self.groups.control(machine, Verb::TakeBack.name(), json!({}), BACK_LIMIT).await;
                if let Err(why) = back {
                    let text = format!("{machine} cannot resume on this node: {why}");
                    self.node.event(machine, "resource-warning", text);
                }
            }
        }
        let cancel =
            GroupRequest::Cancel { name: self.order.group.clone(), generation: self.order.generation };
        // A target that misses this learns it from the database.
        let _heard = self.ask_target(cancel, QUICK).await;
        let (name, generation, node) = (self.order.group.clone(), self.order.generation, self.node.me());
        let command = Command::GroupReleaseCancelled { name, generation, node, reason: why.to_owned() };
        while self.releases() && !self.node.is_stopping() {
            if let Ok(_) | Err(Failed::Refused(_)) =
                self.service.proposer.propose(command.clone(), PROPOSE_LIMIT).await
            {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(())
    }
}
