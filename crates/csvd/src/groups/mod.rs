//! Groups on this node: drives [`csv_cluster::groups::local::LocalGroup`] for every group that this node owns, and the resource
//! hosts in which their resources run.
//!
//! ```text
//!  database ──changes──> driver (one thread) ──effects──> hosts ──> csv-rhs
//!     ^                    │  ^                              │
//!     └── teller <─────────┘  └──────── answers, failures ───┘
//!  leader of a move: migrate (a task per group) ──verbs──> driver here, and that of the other node
//! ```
//!
//! Level-triggered like the rest of the engine: the driver compares what the database says with what it drives, and the
//! teller what the driver sees with what the database says. A lost answer or a crash is made up for in the next round.
//!
//! * **Lease.** Hosts keep what they have online only while this node is in contact with the majority, up to the same moment at
//!   which csvfs stops its I/O ([`crate::node::LocalNode::contact_limit`]).
//! * **A csvd that starts** finds hosts and what they have, and acts only when its database has everything that was
//!   decided until then: what an old one says would start what runs elsewhere by now.
//! * **What nobody owns here is ended**: resources that are open in a host, or that a host has left a note of, and whose
//!   group is not driven here and is not about to arrive.
//! * **Volumes.** A resource starts only when the volumes that hold its files are available here (`needs`).
//! * This node takes a new incarnation only when nothing of any group runs ([`Groups::is_quiet`]).

pub(crate) mod availability;
mod checkpoints;
pub(crate) mod clients;
mod driver;
pub(crate) mod fit;
mod guest_agents;
mod host_events;
mod hosts;
mod incoming;
mod leftovers;
mod lines;
mod migrate;
mod needs;
mod paused;
pub(crate) mod processes;
pub(crate) mod properties;
mod release;
pub(crate) mod service;
mod spec;
mod status;
#[cfg(test)]
mod tests;
mod tickle;
mod user_files;

use crate::node::{Callback, EventForwarder};
use anyhow::{Context, Result};
use availability::Sources;
use csv_cluster::failover::NodeReport;
use csv_cluster::groups::local::Input;
use csv_node_tools::groups::MoveProgress;
use csv_resource_host::api::Spec;
use csv_resource_host::client::HostEvent;
use csv_resource_host::protocol::Entry;
use driver::{Driver, Ports};
use hosts::HostId;
use migrate::Migration;
use parking_lot::Mutex;
use processes::Processes;
use serde_json::Value;
use service::GroupService;
use status::Publisher;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

/// Messages to the driver that wait.
const MESSAGES_MAX: usize = 8192;
/// For what belongs to no group that is driven here. A node that has not found its cluster cannot tell that there is nothing.
const REST_LIMIT: Duration = Duration::from_secs(30);
/// For everything to be ended at once, when good order took too long.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// Who hears the answer of something that was asked from outside the driver.
type Reply = oneshot::Sender<Result<Value, String>>;

/// What the driver hears.
enum Message {
    /// Something may have changed.
    Wake,
    /// A resource host says something.
    Host { id: HostId, event: HostEvent },
    /// A host was started, or could not be.
    HostUp { id: HostId, result: processes::Started },
    /// Something is asked of a resource.
    Ask { what: Request, reply: Reply },
    /// A group is about to arrive here, under the generation after this one.
    Expect {
        group: String,
        generation: u64,
        /// A machine of it whose guest is paused, and stays so.
        paused: Option<String>,
        reply: Reply,
    },
    /// A step of the preparation for that group, which is refused once the group is no longer expected.
    Prepare { group: String, generation: u64, what: Request, reply: Reply },
    /// It does not arrive.
    CancelExpect { group: String, generation: u64 },
    /// The database has all that was decided before it was asked.
    CaughtUp(bool),
    /// Files of a resource were put in place, or could not be.
    Restored { group: String, generation: u64, call: u64, result: Result<(), String> },
    /// Files of a resource were saved, after which this may be handed in.
    Saved { group: String, generation: u64, input: Box<Input> },
    /// A move is over, for the engine's part.
    MoveEnded { group: String, generation: u64, failed_target: Option<csv_types::NodeId> },
    /// Takes everything offline in good order, whatever the database says, and starts nothing more.
    Finish,
    /// The same, without good order.
    Stop(String),
}

/// See [`Message::Ask`].
#[derive(Debug)]
enum Request {
    /// Opens it.
    Open { spec: Box<Spec>, own_host: bool },
    /// Calls an entry point.
    Call { resource: String, entry: Entry },
}

/// A call of the owner's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupCall {
    group: String,
    generation: u64,
    call: u64,
}

/// What a call is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Open,
    Adopt,
    Online,
    Offline,
    Terminate,
    Close,
}

/// Who asked something of a host.
#[derive(Debug)]
enum Caller {
    /// A group.
    Group(GroupCall, CallKind),
    /// A group that has arrived here running: its resource is opened, then waited for, then looked after.
    Arrival(GroupCall, incoming::Step),
    /// Nobody: it is ended.
    Leftover(csv_cluster::groups::leftovers::Step),
    /// The driver, for a guest that it holds.
    Pause,
    /// Somebody outside.
    External(Reply),
    /// Nobody waits.
    Nobody,
}

/// What the teller brings into the database.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Observed {
    generation: u64,
    state: csv_cluster::db::GroupState,
    resources: BTreeMap<String, csv_cluster::db::ResourceStatus>,
    /// Nothing of it is here any more, as it was asked.
    released: bool,
}

/// See the module.
pub(crate) struct Groups {
    messages: SyncSender<Message>,
    /// Until the driver has it.
    inbox: Mutex<Option<Receiver<Message>>>,
    observed: Mutex<BTreeMap<String, Observed>>,
    observed_changed: Notify,
    /// Nothing of any group is left here.
    quiet: watch::Sender<bool>,
    /// Nothing is left here but paused guests.
    halted: AtomicBool,
    /// [`Groups::stop_all`] was called.
    finishing: AtomicBool,
    /// The groups of paused guests, for this node's report.
    paused: Mutex<BTreeMap<String, u64>>,
    /// Groups whose guest agents respond, with their generations, for this node's report.
    ready: Mutex<BTreeMap<String, u64>>,
    /// Some group is driven here.
    driving: watch::Sender<bool>,
    /// Groups that wait for a volume, for this node's report.
    waiting: Mutex<BTreeSet<String>>,
    /// What moves while it runs, by group.
    moving: Mutex<BTreeMap<String, MoveProgress>>,
    /// Groups among those whose move an administrator has cancelled.
    cancelled_moves: watch::Sender<BTreeSet<String>>,
}

impl Groups {
    pub(crate) fn new() -> Groups {
        let (messages, inbox) = sync_channel(MESSAGES_MAX);
        Groups {
            messages,
            inbox: Mutex::new(Some(inbox)),
            observed: Mutex::default(),
            observed_changed: Notify::new(),
            quiet: watch::Sender::new(false),
            halted: AtomicBool::new(false),
            finishing: AtomicBool::new(false),
            paused: Mutex::default(),
            ready: Mutex::default(),
            driving: watch::Sender::new(false),
            waiting: Mutex::default(),
            moving: Mutex::default(),
            cancelled_moves: watch::Sender::default(),
        }
    }

    /// This node's report, with only the fields about groups.
    pub(crate) fn report(&self) -> NodeReport {
        let waiting_groups = self.waiting.lock().clone();
        let (paused_groups, ready_groups) = (self.paused.lock().clone(), self.ready.lock().clone());
        NodeReport { waiting_groups, paused_groups, ready_groups, ..NodeReport::default() }
    }

    /// The driver looks again. When its queue is full it does so anyhow.
    pub(crate) fn wake(&self) {
        let _full = self.messages.try_send(Message::Wake);
    }

    fn send(&self, message: Message) -> Result<(), String> {
        self.messages
            .try_send(message)
            .map_err(|_| "csvd is too busy with resource operations; try again".to_owned())
    }

    /// Sends a request to the driver, and waits for its reply.
    async fn ask(&self, request: impl FnOnce(Reply) -> Message, limit: Duration) -> Result<Value, String> {
        let (reply, answer) = oneshot::channel();
        self.send(request(reply))?;
        answered(answer, limit).await
    }

    /// The entry point `control` of a resource that is open here.
    pub(crate) async fn control(
        &self,
        resource: &str,
        verb: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, String> {
        if verb == csv_resource_host::protocol::PAUSE_VERB {
            return Err(format!("the verb \"{verb}\" is reserved for the cluster; use \"pause\""));
        }
        let entry = Entry::Control { verb: verb.to_owned(), arguments };
        let what = Request::Call { resource: resource.to_owned(), entry };
        self.ask(|reply| Message::Ask { what, reply }, limit).await
    }

    /// Is nothing of any group left on this node, apart from paused guests?
    pub(crate) fn is_quiet(&self) -> bool {
        self.halted.load(Ordering::Acquire)
    }

    /// Whether a resource may be on this node, even a paused one.
    pub(crate) fn has_resources(&self) -> bool {
        !*self.quiet.borrow()
    }

    /// Whether [`Groups::stop_all`] was called.
    pub(crate) fn is_finishing(&self) -> bool {
        self.finishing.load(Ordering::Acquire)
    }

    /// How far the move of a group has come, if it moves while it runs.
    pub(crate) fn progress(&self, group: &str) -> Option<MoveProgress> {
        self.moving.lock().get(group).cloned()
    }

    /// Takes everything offline: in good order within the limit, at once after that. Nothing is started any more.
    pub(crate) async fn stop_all(&self, limit: Duration) {
        let (mut quiet, mut driving) = (self.quiet.subscribe(), self.driving.subscribe());
        self.finishing.store(true, Ordering::Release);
        if self.send(Message::Finish).is_err() {
            return;
        }
        let released = tokio::time::timeout(limit, driving.wait_for(|driving| !*driving)).await.is_ok();
        let orderly =
            released && tokio::time::timeout(REST_LIMIT, quiet.wait_for(|quiet| *quiet)).await.is_ok();
        if !orderly {
            let _sent = self
                .send(Message::Stop("csvd is stopping, and taking resources offline timed out".to_owned()));
            let _in_time = tokio::time::timeout(STOP_LIMIT, quiet.wait_for(|quiet| *quiet)).await;
        }
    }
}

async fn answered(
    answer: oneshot::Receiver<Result<Value, String>>,
    limit: Duration,
) -> Result<Value, String> {
    match tokio::time::timeout(limit, answer).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => Err("its resource host exited during the operation; the outcome is unknown".to_owned()),
        Err(_) => Err(format!("no response after {} s; the operation may still complete", limit.as_secs())),
    }
}

/// Starts the driver and its tasks.
pub(crate) fn start(
    service: Arc<GroupService>,
    volumes: Sources,
    forwarder: Arc<EventForwarder>,
    report_changed: Callback,
) -> Result<()> {
    let (node, proposer, groups) = (service.node.clone(), service.proposer.clone(), service.groups.clone());
    let inbox = groups.inbox.lock().take().context("groups are started once")?;
    let (checkpoints, runtime) = (service.checkpoints.clone(), node.runtime.clone());
    let ports = Ports {
        launcher: Box::new(Processes::new(node.config.run_dir.clone(), groups.messages.clone())),
        volumes,
        checkpoints: checkpoints.clone(),
        migrate: Box::new(move |order| drop(runtime.spawn(Migration::new(service.clone(), order).run()))),
    };
    let driver = Driver::new(proposer.clone(), groups.clone(), inbox, ports, report_changed.clone());
    let thread = std::thread::Builder::new().name("groups".to_owned());
    thread.spawn(move || driver.run()).context("cannot start a thread")?;
    tokio::spawn(checkpoints.run());
    tokio::spawn(guest_agents::watch(node.clone(), proposer.clone(), groups.clone(), report_changed));
    let woken = groups.clone();
    tokio::spawn(node.clone().on_each_change(move |_| {
        woken.wake();
        woken.observed_changed.notify_one();
    }));
    tokio::spawn(Publisher { node, proposer, groups, forwarder, sent: BTreeMap::new() }.run());
    Ok(())
}
