//! Starts, adopts and kills the processes of resource hosts. No call waits: each start has a thread, and each host one that writes to it.
//! A host starts only when the killed ones have exited, so that two never manage the same resource.

use super::Message;
use super::hosts::HostId;
use anyhow::Result;
use csv_resource_host::api::NodeInfo;
use csv_resource_host::client::{ClientError, Host, HostEvent, OnEvent};
use csv_resource_host::protocol::{FromHost, Snapshot, ToHost};
use parking_lot::Mutex;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

/// A host that leaves this many messages unread is killed.
const QUEUE: usize = 8192;
/// For a process to exit.
const GONE_LIMIT: Duration = Duration::from_secs(5);

/// A host's events and the result of its start arrive as [`Message`]s under its `id`.
pub(super) trait Launcher: Send {
    /// The names of the hosts that an earlier csvd has started.
    fn list(&self) -> Vec<String>;
    fn adopt(&self, id: HostId, name: &str, node: &NodeInfo) -> Result<Option<Adopted>, ClientError>;
    fn start(&self, id: HostId, name: String, node: NodeInfo) -> std::io::Result<()>;
}

pub(super) trait HostProcess: Send {
    /// Kills a host that does not read its messages. `HostEvent::Gone` follows.
    fn send(&self, message: ToHost);
    fn kill(self: Box<Self>);
}

pub(super) type Started = Result<Box<dyn HostProcess>, String>;

pub(super) struct Adopted {
    pub(super) process: Started,
    pub(super) resources: Vec<Snapshot>,
    /// An upgrade has replaced its program.
    pub(super) is_outdated: bool,
}

/// Runs csv-rhs.
#[derive(Clone)]
pub(super) struct Processes {
    program: PathBuf,
    run_dir: PathBuf,
    messages: SyncSender<Message>,
    /// Killed processes that may not have exited yet.
    killed: Arc<Mutex<Vec<Arc<Host>>>>,
}

impl Processes {
    pub(super) fn new(run_dir: PathBuf, messages: SyncSender<Message>) -> Processes {
        let program = std::env::current_exe().unwrap_or_default().with_file_name("csv-rhs");
        Processes { program, run_dir, messages, killed: Arc::default() }
    }

    /// Blocks the host while the driver's queue is full.
    fn on_event(&self, id: HostId) -> OnEvent {
        let messages = self.messages.clone();
        Box::new(move |event| drop(messages.send(Message::Host { id, event })))
    }

    fn connect(&self, host: Host) -> Started {
        let (host, (queue, queued)) = (Arc::new(host), sync_channel(QUEUE));
        let process = Box::new(Process { host: host.clone(), queue, killed: self.killed.clone() });
        let thread = std::thread::Builder::new().name(format!("to-{}", host.name()));
        if let Err(error) = thread.spawn(move || queued.iter().try_for_each(|message| host.say(&message))) {
            process.kill();
            return Err(format!("cannot start a thread: {error}"));
        }
        Ok(process)
    }
}

impl Launcher for Processes {
    fn list(&self) -> Vec<String> {
        Host::list(&self.run_dir)
    }

    fn adopt(&self, id: HostId, name: &str, node: &NodeInfo) -> Result<Option<Adopted>, ClientError> {
        let Some(host) = Host::adopt(&self.run_dir, name, node.clone(), self.on_event(id))? else {
            return Ok(None);
        };
        let identity = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino())).ok();
        let running = identity(format!("/proc/{}/exe", host.pid()).as_ref());
        let is_outdated = running.zip(identity(&self.program)).is_some_and(|(old, new)| old != new);
        Ok(Some(Adopted { resources: host.welcome().to_vec(), is_outdated, process: self.connect(host) }))
    }

    fn start(&self, id: HostId, name: String, node: NodeInfo) -> std::io::Result<()> {
        let (this, killed) = (self.clone(), std::mem::take(&mut *self.killed.lock()));
        let start = move || {
            for host in &killed {
                host.kill();
                if !host.wait_for_end(GONE_LIMIT) {
                    tracing::warn!(host = host.name(), "a killed resource host has not exited");
                }
            }
            let started = Host::start(&this.program, &this.run_dir, &name, node, this.on_event(id));
            let result = started.map_err(|error| error.to_string()).and_then(|host| this.connect(host));
            drop(this.messages.send(Message::HostUp { id, result }));
        };
        std::thread::Builder::new().name("rhs-start".to_owned()).spawn(start).map(drop)
    }
}

struct Process {
    host: Arc<Host>,
    queue: SyncSender<ToHost>,
    killed: Arc<Mutex<Vec<Arc<Host>>>>,
}

impl HostProcess for Process {
    fn send(&self, message: ToHost) {
        if self.queue.try_send(message).is_err() {
            self.host.kill();
        }
    }

    fn kill(self: Box<Self>) {
        self.host.kill();
        let mut killed = self.killed.lock();
        killed.retain(|host| host.is_running());
        killed.push(self.host);
    }
}

/// For a host to stop its resources.
const END_LIMIT: Duration = Duration::from_secs(15);
/// Stops all hosts and their resources, before this host becomes another node or none. No csvd would manage their leases.
pub(crate) fn stop_previous_hosts(run_dir: &Path) {
    let nobody = NodeInfo {
        cluster: String::new(),
        cluster_id: String::new(),
        node: String::new(),
        node_id: 0,
        addr: String::new(),
        run_dir: run_dir.to_owned(),
        state_dir: run_dir.to_owned(),
        mount_dir: run_dir.to_owned(),
        secrets_dir: run_dir.to_owned(),
        luns: Default::default(),
    };
    for name in Host::list(run_dir) {
        let (tell, heard) = sync_channel(64);
        let hears = Box::new(move |event| drop(tell.try_send(event)));
        let Ok(Some(host)) = Host::adopt(run_dir, &name, nobody.clone(), hears) else { continue };
        let _told = host.say(&ToHost::Lease { for_ms: 0, at_boot_ms: None, pause: [].into() });
        let deadline = std::time::Instant::now() + END_LIMIT;
        loop {
            let left = deadline.saturating_duration_since(std::time::Instant::now());
            match heard.recv_timeout(left) {
                Ok(HostEvent::Said(FromHost::LeaseOver { left })) => {
                    for (resource, why) in left {
                        tracing::error!(resource, "could not be stopped: {why}");
                    }
                    break;
                }
                Ok(HostEvent::Said(_)) => {}
                Ok(HostEvent::Gone { .. }) | Err(_) => break,
            }
        }
        let _told = host.say(&ToHost::End);
        if !host.wait_for_end(GONE_LIMIT) {
            host.kill();
        }
    }
}
