//! Moves the virtual machines of a group to another node while they run. One task per move, on the owner.
//!
//! ```text
//!   owner                                             target
//!   what is the hardware?
//!   Prepare ───────────────────────────────────────>  opens everything, brings online what several nodes may have,
//!           <─────────────────────────────── where    and has a QEMU wait for each guest
//!   sends guest after guest
//!   tells the database: the group has moved ═══════>  sees that it owns the group: the guests go on
//!   sees that it does not own the group any more:
//!   ends what is left
//! ```
//!
//! At most one end runs a guest at any moment: the target lets it go on only as owner, and the owner gives it up by the
//! same log entry. The guest stands still from the end of its transfer until then.
//!
//! Failure. Whatever fails before the log entry: guests that were sent are taken back, the target is told, the database hears
//! that the group stays. The log entry's outcome is not known: asked for until it is. The owner dies: the target's
//! guests wait until the group is assigned anew. csvd starts anew in between: this begins from the start, and finds by the
//! guest's state what was done already.

use super::incoming::comes;
use super::spec::{is_shared, resources_of, spec_of};
use super::{Message, Request};
use crate::engine::Engine;
use crate::node::proposer::Failed;
use crate::node::rpc::AskNode;
use csv_cluster::db::{Command, GroupState, Node};
use csv_node_tools::check::NodeRequest;
use csv_node_tools::groups::{LineStep, MoveProgress};
use csv_resource_host::api::Spec;
use csv_resource_host::protocol::Entry;
use csv_types::NodeId;
use csv_vm::reply::GuestStatus;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// Between two words for guests that were sent; several times in the minute after which they would count as lost.
const HOLD_EVERY: Duration = Duration::from_secs(10);
/// For verbs that only look or switch.
const QUICK: Duration = Duration::from_secs(30);
/// For the other node to have everything ready.
const PREPARE_LIMIT: Duration = Duration::from_secs(120);
/// For a guest's memory to go over; the machine itself gives up earlier when nothing moves.
const SEND_LIMIT: Duration = Duration::from_secs(7200);
/// For a guest to be back that was sent: libvirt's has to come all the way.
const BACK_LIMIT: Duration = SEND_LIMIT;
/// For the database here to have what its asker has seen.
const SEE_LIMIT: Duration = Duration::from_secs(5);
/// Between two tries to tell what became of the move.
const TELL_AGAIN: Duration = Duration::from_millis(500);

/// What is to be moved.
#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) group: String,
    pub(super) generation: u64,
    pub(super) to: NodeId,
    pub(super) machines: Vec<String>,
}

/// What the owner asks the target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "group", rename_all = "kebab-case")]
pub(crate) enum GroupRequest {
    /// Get ready for a group and wait for one of its guests. Answered with where (`uri`).
    Prepare {
        /// The group.
        name: String,
        /// Under which its owner has it.
        generation: u64,
        /// The virtual machine.
        machine: String,
        /// What it is made of.
        hardware: Value,
        /// The guest is paused, and stays so.
        paused: bool,
    },
    /// Has the guest arrived whole? Answered with true or false.
    HasArrived {
        /// The virtual machine.
        machine: String,
    },
    /// The group does not come.
    Cancel {
        /// The group.
        name: String,
        /// Under which its owner has it.
        generation: u64,
    },
    /// The entry point `control` of a resource.
    Control {
        /// The resource.
        resource: String,
        /// What to do.
        verb: String,
        /// With what.
        arguments: Value,
    },
    /// How far is the move of a group?
    Progress {
        /// The group.
        name: String,
    },
    /// End the move of a group, unless its last guest has been sent.
    GiveUp { name: String },
    /// Use the screen or the serial line of a guest.
    Line {
        /// What to do.
        step: LineStep,
    },
    /// Check properties of a resource type that the asker does not have.
    CheckProperties {
        /// The type.
        kind: String,
        /// Name to value.
        properties: std::collections::BTreeMap<String, String>,
    },
}

/// The task.
pub(super) async fn run(engine: Arc<Engine>, order: Order) {
    // That was meant for a move before this one.
    engine.groups.cancelled_moves.send_if_modified(|groups| groups.remove(&order.group));
    let failed_target = migrate(&engine, &order).await.is_err().then_some(order.to);
    let (group, generation) = (order.group, order.generation);
    let _full = engine.groups.news.try_send(Message::MoveEnded { group, generation, failed_target });
}

async fn guest_status(engine: &Engine, machine: &str) -> Result<GuestStatus, String> {
    let reply = engine.groups.control(machine, "status", json!({}), QUICK).await?;
    serde_json::from_value(reply).map_err(|error| format!("cannot read the status of {machine}: {error}"))
}

async fn migrate(engine: &Arc<Engine>, order: &Order) -> Result<(), ()> {
    let sent = Mutex::new(Vec::new());
    let moved = async {
        let moved = send_all(engine, order, &sent).await;
        match moved {
            Ok(()) => hand_over(engine, order).await,
            Err(why) => stay(engine, order, &why).await,
        }
    };
    tokio::select! {
        moved = moved => moved,
        never = hold(engine, &sent) => match never {},
    }
}

/// Guests that were sent stand still for as long as others of the group are under way, and nobody takes them for lost.
async fn hold(engine: &Engine, sent: &Mutex<Vec<String>>) -> Infallible {
    loop {
        tokio::time::sleep(HOLD_EVERY).await;
        let machines = sent.lock().clone();
        for machine in machines {
            // Refused by one that has been taken back meanwhile.
            let _held = engine.groups.control(&machine, "hold", json!({}), HOLD_EVERY).await;
        }
    }
}

/// After this every guest stands still here, and is whole at the other end.
async fn send_all(engine: &Arc<Engine>, order: &Order, sent: &Mutex<Vec<String>>) -> Result<(), String> {
    for machine in &order.machines {
        let progress = MoveProgress {
            resource: machine.clone(),
            text: format!("{} is preparing to receive {machine}", node_name(engine, order.to)),
            percent: None,
        };
        engine.groups.moving.lock().insert(order.group.clone(), progress);
        let sent_one = tokio::select! {
            biased;
            why = cancellation(engine, order) => {
                // Nobody waits for the transfer any more, which ends it; a connection to a machine without power lasts for long.
                Err(why)
            }
            sent_one = send_one(engine, order, machine) => sent_one,
        };
        engine.groups.wake();
        sent_one.map_err(|why| format!("{machine} could not be moved: {why}"))?;
        sent.lock().push(machine.clone());
    }
    Ok(())
}

async fn send_one(engine: &Arc<Engine>, order: &Order, machine: &str) -> Result<(), String> {
    let status = guest_status(engine, machine).await?;
    if status.has_left() {
        // A csvd before this one has sent it.
        let arrived = GroupRequest::HasArrived { machine: machine.to_owned() };
        if ask_about_groups(engine, order.to, arrived, QUICK).await == Ok(Value::Bool(true)) {
            return Ok(());
        }
        engine.groups.control(machine, "take-back", json!({}), BACK_LIMIT).await?;
    }
    let prepare = GroupRequest::Prepare {
        name: order.group.clone(),
        generation: order.generation,
        machine: machine.to_owned(),
        hardware: json!(status.hardware),
        paused: status.is_paused(),
    };
    let there = ask_about_groups(engine, order.to, prepare, PREPARE_LIMIT)
        .await
        .map_err(|why| format!("{} cannot accept it: {why}", node_name(engine, order.to)))?;
    let arguments =
        json!({ "uri": there["uri"], "key": there["key"], "tls_hostname": node_name(engine, order.to) });
    let account = engine.groups.control(machine, "migrate", arguments, SEND_LIMIT).await?;
    tracing::info!(machine, %account, "sent");
    Ok(())
}

/// Waits until the move is cancelled, or its target is down or stopping, and says which.
async fn cancellation(engine: &Engine, order: &Order) -> String {
    let (mut cancelled_moves, mut changes) = (engine.groups.cancelled_moves.subscribe(), engine.db.changes());
    let is_lost = async {
        while engine.db.read().nodes.get(&order.to).is_some_and(Node::receives_guests) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        _ = cancelled_moves.wait_for(|groups| groups.contains(&order.group)) => {
            let is_own_doing = engine.groups.is_finishing() || engine.quorum.cut_off().is_some() || !engine.is_up();
            if is_own_doing { "its node is stopping, or has lost contact with the cluster" } else { "an administrator cancelled the move" }.to_owned()
        }
        () = is_lost => format!("{} is no longer up, or is stopping", node_name(engine, order.to)),
    }
}

fn releases(engine: &Engine, order: &Order) -> bool {
    let db = engine.db.read();
    db.groups.get(&order.group).is_some_and(|group| {
        group.owner == Some(engine.me())
            && group.generation == order.generation
            && matches!(&group.state, GroupState::Releasing { to, .. } if *to == Some(order.to))
    })
}

/// Is every guest still as it was sent: standing still here, and whole there?
async fn all_sent(engine: &Arc<Engine>, order: &Order) -> Result<(), String> {
    for machine in &order.machines {
        let status = guest_status(engine, machine).await?;
        if !status.has_left() {
            return Err(format!("{machine} was restarted on this node while other VMs in its group moved"));
        }
        let arrived = GroupRequest::HasArrived { machine: machine.clone() };
        if ask_about_groups(engine, order.to, arrived, QUICK).await? != Value::Bool(true) {
            let shown = node_name(engine, order.to);
            return Err(format!("{machine} is no longer on {shown}"));
        }
    }
    Ok(())
}

/// The database is told that the group has moved, until it is known whether it has.
async fn hand_over(engine: &Arc<Engine>, order: &Order) -> Result<(), ()> {
    if let Err(why) = all_sent(engine, order).await {
        return stay(engine, order, &why).await;
    }
    let (name, generation, node) = (order.group.clone(), order.generation, engine.me());
    let command = Command::GroupMigrated { name, generation, node };
    loop {
        match engine.proposer.propose(command.clone(), PROPOSE_LIMIT).await {
            Ok(_) => return Ok(()),
            // The leader may have refused since it had been done, which this node may have yet to hear.
            Err(Failed::Refused(_)) if !engine.proposer.catch_up().await => {
                if engine.is_stopping() {
                    return Err(());
                }
                tokio::time::sleep(TELL_AGAIN).await;
            }
            Err(Failed::Refused(refused)) if !owns(engine, order) => {
                // It had been done, or somebody else has the group: there is nothing to take back here.
                tracing::debug!(group = order.group, %refused, "the move was told already, or is void");
                return Ok(());
            }
            Err(Failed::Refused(refused)) => return stay(engine, order, &refused.to_string()).await,
            Err(Failed::Unknown(_) | Failed::NoLeader(_)) if engine.is_stopping() => return Err(()),
            Err(Failed::Unknown(_) | Failed::NoLeader(_)) => tokio::time::sleep(TELL_AGAIN).await,
        }
    }
}

fn owns(engine: &Engine, order: &Order) -> bool {
    let db = engine.db.read();
    let group = db.groups.get(&order.group);
    group.is_some_and(|group| group.owner == Some(engine.me()) && group.generation == order.generation)
}

/// The move failed: guests go on here, and everybody hears of it.
async fn stay(engine: &Arc<Engine>, order: &Order, why: &str) -> Result<(), ()> {
    for machine in &order.machines {
        let status = guest_status(engine, machine).await;
        if status.is_ok_and(|status| status.has_left()) {
            let back = engine.groups.control(machine, "take-back", json!({}), BACK_LIMIT).await;
            if let Err(why) = back {
                engine.event(
                    machine,
                    "resource-warning",
                    format!("{machine} cannot resume on this node: {why}"),
                );
            }
        }
    }
    let cancel = GroupRequest::Cancel { name: order.group.clone(), generation: order.generation };
    // Where it is not heard the database tells the same.
    let _heard = ask_about_groups(engine, order.to, cancel, QUICK).await;
    let (name, generation, node) = (order.group.clone(), order.generation, engine.me());
    let command = Command::GroupReleaseCancelled { name, generation, node, reason: why.to_owned() };
    while releases(engine, order) && !engine.is_stopping() {
        if let Ok(_) | Err(Failed::Refused(_)) = engine.proposer.propose(command.clone(), PROPOSE_LIMIT).await
        {
            break;
        }
        tokio::time::sleep(TELL_AGAIN).await;
    }
    Err(())
}

pub(super) fn node_name(engine: &Engine, node: NodeId) -> String {
    engine.db.read().node_name(node)
}

/// Asks another node, or this one.
pub(crate) async fn ask_about_groups(
    engine: &Arc<Engine>,
    node: NodeId,
    request: GroupRequest,
    limit: Duration,
) -> Result<Value, String> {
    if node == engine.me() {
        return answer_about_groups(engine, request).await;
    }
    let request = serde_json::to_value(request).map_err(|error| error.to_string())?;
    engine.peers.ask::<Result<Value, String>>(node, NodeRequest::Group { request }, limit).await?
}

/// What another node asks.
pub(crate) async fn answer_about_groups(
    engine: &Arc<Engine>,
    request: GroupRequest,
) -> Result<Value, String> {
    match request {
        GroupRequest::Prepare { name, generation, machine, hardware, paused } => {
            expect_group(engine, &name, generation, paused.then(|| machine.clone())).await?;
            prepare(engine, &name, generation, &machine, hardware).await
        }
        GroupRequest::HasArrived { machine } => {
            let status = guest_status(engine, &machine).await?;
            Ok(Value::Bool(status.has_arrived()))
        }
        GroupRequest::Cancel { name, generation } => {
            engine.groups.send(Message::CancelExpect { group: name, generation })?;
            Ok(Value::Null)
        }
        GroupRequest::Control { resource, verb, arguments } => {
            let reply = engine.groups.control(&resource, &verb, arguments, SEND_LIMIT).await?;
            super::checkpoints::save_passwords(engine, &resource, &verb).await.map(|()| reply)
        }
        GroupRequest::Progress { name } => {
            serde_json::to_value(engine.groups.progress(&name)).map_err(|error| error.to_string())
        }
        GroupRequest::GiveUp { name } => {
            let moves = engine.groups.progress(&name).is_some();
            Ok(engine.groups.cancelled_moves.send_if_modified(|groups| moves && groups.insert(name)).into())
        }
        GroupRequest::Line { step } => {
            engine.groups.use_line(step).await.map(Value::String).map_err(|error| format!("{error:#}"))
        }
        GroupRequest::CheckProperties { kind, properties } => {
            let checked =
                tokio::task::spawn_blocking(move || super::properties::check_here(&kind, &properties));
            let checked = checked.await.map_err(|error| error.to_string())?;
            serde_json::to_value(checked).map_err(|error| error.to_string())
        }
    }
}

/// The driver does not take what comes for a leftover.
async fn expect_group(
    engine: &Engine,
    name: &str,
    generation: u64,
    paused: Option<String>,
) -> Result<(), String> {
    see(engine, |db| comes(db, name, generation, engine.me()))
        .await
        .map_err(|()| format!("this node has no record of an incoming move of group {name}"))?;
    let request = |reply| Message::Expect { group: name.to_owned(), generation, paused, reply };
    engine.groups.ask(request, QUICK).await.map(drop)
}

/// The target's part: everything is open here, and the guest is waited for.
async fn prepare(
    engine: &Arc<Engine>,
    name: &str,
    generation: u64,
    machine: &str,
    hardware: Value,
) -> Result<Value, String> {
    let step = async |what: Request, limit: Duration| {
        engine
            .groups
            .ask(|reply| Message::Prepare { group: name.to_owned(), generation, what, reply }, limit)
            .await
    };
    for (spec, own_host) in to_prepare(engine, name, generation, machine)? {
        let resource = spec.name.clone();
        let shared = is_shared(&spec.kind);
        step(Request::Open { spec: Box::new(spec), own_host }, QUICK).await?;
        if shared {
            let online = Request::Call { resource: resource.clone(), entry: Entry::Online };
            step(online, PREPARE_LIMIT).await.map_err(|why| format!("{resource}: {why}"))?;
        }
    }
    let from = engine.db.read().groups.get(name).and_then(|group| group.owner);
    let listen = engine.routes.migration_addr(from).ok_or("this node has no address")?.to_string();
    let arguments = json!({ "listen": listen, "hardware": hardware });
    let entry = Entry::Control { verb: "incoming".to_owned(), arguments };
    step(Request::Call { resource: machine.to_owned(), entry }, PREPARE_LIMIT).await
}

/// What several nodes may have, then the machine.
fn to_prepare(
    engine: &Engine,
    name: &str,
    generation: u64,
    machine: &str,
) -> Result<Vec<(Spec, bool)>, String> {
    let db = engine.db.read();
    let group = db.groups.get(name).ok_or_else(|| format!("there is no group {name}"))?;
    let resources = resources_of(&db, name);
    let spec = |of: &csv_cluster::db::Resource| {
        (spec_of(group, generation, &resources, &db.types, of), of.policy.separate_monitor)
    };
    let machine = resources.get(machine).ok_or_else(|| format!("group {name} has no resource {machine}"))?;
    let shared = resources.values().filter(|of| of.want_online && is_shared(&of.kind));
    Ok(shared.chain([machine]).map(spec).collect())
}

/// Waits until the database here is so. Not long.
async fn see(engine: &Engine, holds: impl Fn(&csv_cluster::db::ClusterDb) -> bool) -> Result<(), ()> {
    let mut changes = engine.db.changes();
    let deadline = tokio::time::Instant::now() + SEE_LIMIT;
    while !holds(&engine.db.read()) {
        match tokio::time::timeout_at(deadline, changes.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return Err(()),
        }
    }
    Ok(())
}
