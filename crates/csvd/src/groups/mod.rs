//! The groups on this node: drives a [`csv_cluster::groups::local::LocalGroup`] for each one that it owns, and their resource hosts.
//!
//! ```text
//!  database ──changes──> driver (one thread) ──effects──> hosts ──> csv-rhs
//!     ^                    │  ^                              │
//!     └── status <─────────┘  └──────── replies, failures ───┘
//! ```
//!
//! * **Lease.** Hosts keep resources online only while this node has quorum, and stop them when csvfs stops its I/O.
//! * **A new csvd** adopts the hosts, and acts only when its database is current. A stale one could start what runs elsewhere.
//! * **Leftovers**, which belong to no group that is here or about to arrive, are stopped.
//! * **Volumes.** A resource starts only when the volumes with its files are available here (`needs`).
//! * This node takes a new incarnation only when no resource runs ([`Groups::is_quiet`]).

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
use csv_requests::groups::MoveProgress;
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

const MESSAGES_MAX: usize = 8192;
/// For leftovers to stop. A node that has not found its cluster cannot tell that there are none.
const REST_LIMIT: Duration = Duration::from_secs(30);
/// For all resources to be terminated, after a graceful stop has timed out.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// For the result of a request from outside the driver.
type Reply = oneshot::Sender<Result<Value, String>>;

enum Message {
    Wake,
    Host {
        id: HostId,
        event: HostEvent,
    },
    HostUp {
        id: HostId,
        result: processes::Started,
    },
    Ask {
        what: Request,
        reply: Reply,
    },
    /// A group is about to arrive here, under the generation after this one.
    Expect {
        group: String,
        generation: u64,
        /// A VM whose guest is paused, and stays so.
        paused: Option<String>,
        reply: Reply,
    },
    /// A step of the preparation for that group, which is refused once the group is no longer expected.
    Prepare {
        group: String,
        generation: u64,
        what: Request,
        reply: Reply,
    },
    CancelExpect {
        group: String,
        generation: u64,
    },
    /// Whether the database has been confirmed to be current.
    CaughtUp(bool),
    /// The checkpoints of a resource were installed, or could not be.
    Restored {
        group: String,
        generation: u64,
        call: u64,
        result: Result<(), String>,
    },
    /// The checkpoints of a resource were saved, so the group may have this input.
    Saved {
        group: String,
        generation: u64,
        input: Box<Input>,
    },
    MoveEnded {
        group: String,
        generation: u64,
        failed_target: Option<csv_types::NodeId>,
    },
    /// Takes everything offline gracefully, regardless of the database, and starts nothing more.
    Finish,
    /// Terminates everything.
    Stop(String),
}

#[derive(Debug)]
enum Request {
    Open { spec: Box<Spec>, own_host: bool },
    Call { resource: String, entry: Entry },
}

/// A call of a group's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupCall {
    group: String,
    generation: u64,
    call: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Open,
    Adopt,
    Online,
    Offline,
    Terminate,
    Close,
}

/// Who gets the reply to a call.
#[derive(Debug)]
enum Caller {
    Group(GroupCall, CallKind),
    /// A group that has migrated here: its VM is opened, awaited and then resumed.
    Arrival(GroupCall, incoming::Step),
    Leftover(csv_cluster::groups::leftovers::Step),
    /// The driver, which pauses a guest.
    Pause,
    External(Reply),
    Nobody,
}

/// What the driver sees of a group, for [`status`] to publish.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Observed {
    generation: u64,
    state: csv_cluster::db::GroupState,
    resources: BTreeMap<String, csv_cluster::db::ResourceStatus>,
    /// It was to be released, and nothing of it is left here.
    released: bool,
}

pub(crate) struct Groups {
    messages: SyncSender<Message>,
    inbox: Mutex<Option<Receiver<Message>>>,
    observed: Mutex<BTreeMap<String, Observed>>,
    observed_changed: Notify,
    /// Nothing of any group is left here.
    quiet: watch::Sender<bool>,
    /// Nothing is left here but paused guests.
    halted: AtomicBool,
    finishing: AtomicBool,
    /// The groups of paused guests, for this node's report.
    paused: Mutex<BTreeMap<String, u64>>,
    /// Groups whose guest agents respond, with their generations, for this node's report.
    ready: Mutex<BTreeMap<String, u64>>,
    /// Some group is driven here.
    driving: watch::Sender<bool>,
    /// Groups that wait for a volume, for this node's report.
    waiting: Mutex<BTreeSet<String>>,
    /// The live migrations in progress, by group.
    moving: Mutex<BTreeMap<String, MoveProgress>>,
    /// The groups whose live migration is to be cancelled.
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

    /// Starts a round of the driver. With a full queue it runs one anyway.
    pub(crate) fn wake(&self) {
        let _full = self.messages.try_send(Message::Wake);
    }

    fn send(&self, message: Message) -> Result<(), String> {
        self.messages
            .try_send(message)
            .map_err(|_| "csvd is too busy with resource operations; try again".to_owned())
    }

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
        self.control_for(None, resource, verb, arguments, limit).await
    }

    /// `span` is the request or task that it is for.
    async fn control_for(
        &self,
        span: Option<uuid::Uuid>,
        resource: &str,
        verb: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, String> {
        if verb == csv_resource_host::protocol::PAUSE_VERB {
            return Err(format!("the verb \"{verb}\" is reserved for the cluster; use \"pause\""));
        }
        let entry = Entry::Control { verb: verb.to_owned(), arguments, span };
        let what = Request::Call { resource: resource.to_owned(), entry };
        self.ask(|reply| Message::Ask { what, reply }, limit).await
    }

    /// Whether nothing of any group is left on this node, apart from paused guests.
    pub(crate) fn is_quiet(&self) -> bool {
        self.halted.load(Ordering::Acquire)
    }

    /// Whether a resource may be on this node, even a paused one.
    pub(crate) fn has_resources(&self) -> bool {
        !*self.quiet.borrow()
    }

    pub(crate) fn is_finishing(&self) -> bool {
        self.finishing.load(Ordering::Acquire)
    }

    pub(crate) fn progress(&self, group: &str) -> Option<MoveProgress> {
        self.moving.lock().get(group).cloned()
    }

    /// Takes everything offline, gracefully within the limit and by force after it. Nothing is started any more.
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
