//! Admin socket of csvd: answers csvctl and csvfs, passing what concerns a volume on to its csvfs.
//!
//! One thread per connection, a bounded number of them; a connection beyond the bound is closed at once. A csvfs
//! that does not answer makes that request fail, not the daemon.

mod audit;
mod renewal;

use crate::admin::open_files;
use crate::daemon::Daemon;
use crate::engine::Engine;
use crate::requests;
use crate::supervisor::{Order, Supervisor};
use crate::volumes::LocalVolume;
use crate::volumes::fence_request::fence_node;
use anyhow::{Context, anyhow, bail};
use csv_api_client::client::{ClientError, read_line};
use csv_api_server::audit::{HERE, root};
use csv_cluster::db::Witness;
use csv_node_tools::node::refusal_line;
use csv_node_tools::request::{Answered, Asked};
use csv_types::admin::{Answer, ControlWay, IoCounts, LINE_BYTES_MAX, PathFault, Request, VolumeState};
use csv_types::{Epoch, Mode, ModeKind, Reason};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use serde_json::Value;
use std::io::{BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

/// Connections at one time.
const CONNECTIONS_MAX: usize = 32;
/// A connection idle for longer is closed.
const IDLE_LIMIT: Duration = Duration::from_secs(300);
/// Time for csvfs to tell its state.
const STATE_LIMIT: Duration = Duration::from_secs(10);

/// Time for a volume request besides what csvfs may take for it.
const PASS_LIMIT: Duration = Duration::from_secs(65);
/// A request waits this long for a csvfs that is being replaced.
const RESTART_LIMIT: Duration = Duration::from_secs(2);
/// How long csvfs waits for a node to be fenced.
const FENCE_LIMIT: Duration = Duration::from_secs(9);

/// What all connections share.
pub(crate) struct Server {
    daemon: Arc<Daemon>,
    connections: AtomicUsize,
    /// Read-locked from the arrival of a `Stop` until its reply is written.
    stops: RwLock<()>,
}

/// Puts the socket there, for root only. A stale one is replaced; the caller holds the daemon's lock.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
        .with_context(|| format!("cannot restrict access to {}", path.display()))?;
    Ok(listener)
}

impl Server {
    pub(crate) fn new(daemon: Arc<Daemon>) -> Server {
        Server { daemon, connections: AtomicUsize::new(0), stops: RwLock::default() }
    }

    /// Waits until every `Stop` has its reply. A shutdown of the cluster can end csvd while one is under way.
    pub(crate) fn finish(&self) {
        drop(self.stops.write());
    }

    /// Accepts connections until the process ends. `stopped` is told after a `Stop` has been carried out.
    pub(crate) fn serve(self: &Arc<Server>, listener: &UnixListener, stopped: &SyncSender<()>) {
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                Err(e) => {
                    // Out of file descriptors, most likely; do not spin on it.
                    tracing::warn!(error = %e, "cannot accept on the admin socket");
                    thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            if self.connections.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX {
                self.connections.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            let (node, stopped) = (Arc::clone(self), stopped.clone());
            thread::spawn(move || {
                if let Err(e) = node.converse(stream, &stopped) {
                    tracing::debug!(error = %e, "admin connection ended");
                }
                node.connections.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }

    fn converse(&self, stream: UnixStream, stopped: &SyncSender<()>) -> std::io::Result<()> {
        stream.set_read_timeout(Some(IDLE_LIMIT))?;
        stream.set_write_timeout(Some(STATE_LIMIT))?;
        let pid = getsockopt(&stream, PeerCredentials)?.pid().cast_unsigned();
        let mut stream = BufReader::new(stream);
        while let Some(line) = read_line(&mut stream, LINE_BYTES_MAX)? {
            let request = serde_json::from_str(&line);
            let stop = matches!(request, Ok(Request::Stop)).then(|| self.stops.read());
            let mut line = match request {
                Ok(request) => serde_json::to_vec(&self.answer(pid, &request)),
                Err(error) => match self.about_cluster(pid, &line, error) {
                    Ok(answered) => serde_json::to_vec(&answered),
                    Err(error) => refusal_line(&error),
                },
            }?;
            line.push(b'\n');
            let sent = stream.get_mut().write_all(&line);
            if stop.is_some() {
                let _ = stopped.try_send(());
            }
            sent?;
        }
        Ok(())
    }

    /// Answers a line that is no request about a volume, for the reason `not_a_volume`.
    fn about_cluster(
        &self,
        pid: u32,
        line: &str,
        not_a_volume: serde_json::Error,
    ) -> anyhow::Result<Answered<Value>> {
        let asked = serde_json::from_str::<Value>(line).ok().filter(|asked| asked["request"] == "cluster");
        let Asked { what } =
            asked.ok_or(not_a_volume).and_then(serde_json::from_value).context("cannot parse the request")?;
        self.note_order(pid, audit::admit(&what)?);
        Ok(Answered { data: requests::answer(&self.daemon, what)? })
    }

    /// Writes an order of process `pid` into the audit trail. That is done first, since some orders end csvd or its cluster.
    fn note_order(&self, pid: u32, order: Option<String>) {
        if let Some(order) = order {
            self.daemon.event("ordered", format!("{} from {}: {order}", root(pid), HERE));
        }
    }

    fn answer(&self, pid: u32, request: &Request) -> Answer {
        let admitted = audit::admit_volume(request).map(|order| self.note_order(pid, order));
        let done = admitted.and_then(|()| self.carry_out(request));
        done.unwrap_or_else(|error| Answer::Error { message: format!("{error:#}") })
    }

    pub(crate) fn carry_out(&self, request: &Request) -> anyhow::Result<Answer> {
        match request {
            Request::State { volume } => self.state(volume.as_deref()),
            Request::Events { after } => {
                if let Ok(engine) = self.daemon.engine() {
                    for local in engine.volumes.all() {
                        local.csvfs.collect_events(&self.daemon.events);
                    }
                }
                Ok(Answer::Events { events: self.daemon.events.after(*after) })
            }
            Request::Stop => {
                self.daemon.stop();
                Ok(Answer::Ok)
            }
            Request::Fence { volume, node, reason, .. } => {
                let engine = self.daemon.engine()?;
                self.daemon.block_on(fence_node(
                    &engine,
                    &engine.proposer,
                    volume,
                    *node,
                    reason,
                    FENCE_LIMIT,
                ))?;
                Ok(Answer::Ok)
            }
            Request::News { volume } => {
                let local = self.find(volume)?;
                local.csvfs.hear_news();
                local.agent.wake();
                Ok(Answer::Ok)
            }
            Request::Task { volume, id, query } => {
                let engine = self.daemon.engine()?;
                self.daemon.block_on(engine.view.see_all_briefly()).map_err(anyhow::Error::msg)?;
                Ok(Answer::Task {
                    is_so: engine.db.read().answer_about_task(volume, &id.to_string(), *query),
                })
            }
            Request::Crash { volume } => self.crash(volume, request),
            Request::Locks { volume } => {
                self.find(volume)?;
                let engine = self.daemon.engine()?;
                let (rows, silent) =
                    self.daemon.block_on(open_files::locks(&engine, &engine.peers, &engine.volumes, volume));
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
                self.daemon.engine()?.disk_witness.set_failed(failed);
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
        self.daemon.engine().is_ok_and(|engine| {
            matches!(&engine.db.read().quorum.witness, Witness::Disk { name: witness, .. } if witness == name)
        })
    }

    fn find(&self, name: &str) -> anyhow::Result<Arc<LocalVolume>> {
        let engine = self.daemon.engine()?;
        engine.volumes.find(name).with_context(|| {
            let names: Vec<String> = engine.volumes.all().iter().map(|local| local.name.clone()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            format!("there is no volume \"{name}\"; volumes here: {names}")
        })
    }

    fn pass_on(&self, name: &str, request: &Request) -> anyhow::Result<Answer> {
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
                None if self.daemon.engine().is_ok_and(|engine| !engine.is_up()) => format!(
                    "csvfs of {} is not running on {node}; csvd starts it when {node} is up in the cluster; see csvctl node list",
                    volume.name,
                    node = self.daemon.config.node
                ),
                None => format!(
                    "csvfs of {} is not running on {}; csvd will restart it; see csvctl events for the reason",
                    volume.name, self.daemon.config.node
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

    /// After a power cut csvd must not bring the volume back by itself. That csvfs dies instead of answering is
    /// what is wanted.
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
        let engine = self.daemon.engine()?;
        let volumes = match name {
            Some(name) => vec![self.find(name)?],
            None => engine.volumes.all(),
        };
        let mut rows: Vec<VolumeState> = Vec::new();
        for local in volumes {
            let volume = &local.csvfs;
            let request = Request::State { volume: Some(volume.name.clone()) };
            match volume.ask(&request, STATE_LIMIT) {
                Ok(Answer::State { rows: more }) => rows.extend(more),
                Ok(other) => {
                    rows.push(self.unavailable(&engine, volume, format!("unexpected reply {other:?}")))
                }
                Err(e) => rows.push(self.unavailable(&engine, volume, self.explain(volume, &e))),
            }
        }
        let db = engine.db.read();
        let has_owner = |name: &str| db.volumes.get(name).is_some_and(|volume| volume.owner.is_some());
        // csvfs knows who was the coordinator last, and not that there is none.
        for row in rows.iter_mut().filter(|row| !has_owner(&row.volume)) {
            "data-server".clone_into(&mut row.role);
        }
        drop(db);
        Ok(Answer::State { rows })
    }

    /// The row of a volume whose csvfs cannot speak for itself.
    fn unavailable(&self, engine: &Engine, volume: &Supervisor, why: String) -> VolumeState {
        let owner = engine.db.read().volumes.get(&volume.name).and_then(|volume| volume.owner);
        let role = if owner == Some(engine.me()) { "coordinator" } else { "data-server" };
        VolumeState {
            node: self.daemon.config.node.clone(),
            volume: volume.name.clone(),
            role: role.to_owned(),
            mode: Mode { kind: ModeKind::Unavailable, reason: Reason::CoordinatorUnreachable(why) },
            since_unix_s: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs()),
            epoch: Epoch(0),
            control: ControlWay::None,
            control_reason: String::new(),
            io: IoCounts::default(),
            load: Default::default(),
        }
    }
}
