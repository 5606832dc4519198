//! Puts a volume together on this node and takes it apart again.
//!
//! Start: the LUN is opened (if there is a path) and its label checked, the FUSE mount is made and served, the control
//! service listens, smbd stands by. Then csvd says what this node is to be for the volume ([`crate::app::role`]).
//!
//! Whatever fails before the mount is served ends the process with an error that says what to do; csvd starts it
//! again later.

mod admin;
mod export;
mod gate;
mod health;
mod heartbeat;
mod role;
pub(crate) mod successor;
mod takeover;

#[cfg(test)]
pub(crate) use takeover::owner_check;
#[cfg(test)]
pub(crate) use takeover::wait_unmounted;
mod background;

use crate::app::gate::Gate;
use crate::app::heartbeat::Heartbeat;
use crate::app::role::{End, Role};
use crate::app::takeover::open_labelled;
use crate::client::state::modes::Modes;
use crate::client::{ClientOptions, VolumeClient};
use crate::events::{Events, LAST_EVENTS_WAIT};
use crate::fuse::device::Device;
use crate::fuse::hidden::Hidden;
use crate::fuse::watchdog::Watchdog;
use crate::redirected::RedirectServer;
use crate::wire::{self, Wires};
use crate::{fuse, panics};
use anyhow::{Context, Result, bail};
use csv_coordinator::grpc::Place;
use csv_lun::Lun;
use csv_proto as proto;
use csv_proto::call::Op;
use csv_types::admin::{Answer, RoleKind};
use csv_types::config::{Config, NodeConfig, VolumeConfig};
use csv_types::mount_point::MountPoint;
use csv_types::{Epoch, NodeId};
use parking_lot::{Condvar, Mutex, RwLock};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// So long does smbd wait for a coordinator.
const SMBD_WAIT: Duration = Duration::from_secs(10);
/// Between tries to start smbd.
const SMBD_PAUSE_MIN: Duration = Duration::from_secs(2);
const SMBD_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Control connections by SMB that the service has not taken yet.
const CONNECTIONS_QUEUE_MAX: usize = 64;
/// How long a clean stop waits for open files to be closed.
const OPEN_FILES_WAIT: Duration = Duration::from_secs(2);

/// The nodes, as this node knows them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Nodes {
    pub(crate) all: Vec<NodeConfig>,
    /// Who coordinates the volume.
    pub(crate) owner: Option<NodeId>,
}

/// How long a power cut waits for an order that is being carried out.
const CRASH_WAIT: Duration = Duration::from_secs(1);

/// For requests of programs to be answered before csvfs ends, where the kernel does not send them again.
const QUIET_LIMIT: Duration = Duration::from_secs(10);

/// For whoever has asked for the end of this process to be answered.
const ANSWER_WAIT: Duration = Duration::from_millis(50);

/// One volume on one node.
pub(crate) struct App {
    pub(crate) config: Config,
    pub(crate) volume: VolumeConfig,
    pub(crate) client: Arc<VolumeClient>,
    pub(crate) role: Mutex<Role>,
    /// What the role was when the last order had been carried out: for whoever must not wait for the present one.
    pub(crate) role_noted: Mutex<RoleKind>,
    pub(crate) gate: Gate,
    pub(crate) heartbeat: Arc<Heartbeat>,
    pub(crate) last_epoch: Mutex<Epoch>,
    /// The file system failed in the last ownership, and this node gave the volume up.
    pub(crate) broken: AtomicBool,
    pub(crate) nodes: RwLock<Nodes>,
    pub(crate) hidden: Arc<Hidden>,
    pub(crate) place: Place,
    pub(crate) device: Arc<Device>,
    watchdog: Watchdog,
    smbd: Mutex<Option<csv_smb::smbd::Smbd>>,
    /// The addresses and the path that smbd was started with. Locked while it starts.
    smbd_serves: Mutex<(Vec<IpAddr>, PathBuf)>,
    /// Addresses at which it listens.
    pub(crate) listens: Mutex<Vec<IpAddr>>,
    stopping: AtomicBool,
    /// Another csvfs is about to take the place of this one, which gets no role any more.
    pub(crate) renewed: AtomicBool,
    /// The FUSE connection is over.
    served: (Mutex<bool>, Condvar),
    taken_apart: AtomicBool,
    pub(crate) runtime: tokio::runtime::Runtime,
}

impl std::fmt::Debug for App {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("App").field("volume", &self.volume.name).finish_non_exhaustive()
    }
}

/// Network threads: on a small machine one, since a second one is woken for every message and finds nothing to do.
pub(crate) fn net_runtime() -> Result<tokio::runtime::Runtime> {
    const THREADS_MAX: usize = 4;
    let threads =
        std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() / 2).clamp(1, THREADS_MAX));
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .thread_name("csvfs-net")
        .build()
        .context("cannot start the network threads")
}

/// Runs the volume until it is stopped.
///
/// # Errors
/// In words for the administrator.
pub(crate) fn run(config: Config, volume: &str) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("csvfs must run as root: it mounts file systems and opens the LUN");
    }
    let volume = config.volume(volume).cloned().with_context(|| {
        let known: Vec<_> = config.volumes.iter().map(|volume| volume.name.as_str()).collect();
        format!("csv.toml has no volume \"{volume}\"; it has: {}", known.join(", "))
    })?;
    for dir in [&config.local.run_dir, &config.local.state_dir] {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let app = start(config, volume)?;
    app.watch_signals()?;
    app.start_heartbeat()?;
    let serving = app.clone();
    let serve = move || {
        let served = serving.serve();
        *serving.served.0.lock() = true;
        serving.served.1.notify_all();
        serving.client.events.end_waiting();
        served
    };
    let serving =
        std::thread::Builder::new().name("fuse-pump".into()).spawn(serve).context("cannot start a thread")?;
    background::run(&app);
    app.take_apart();
    serving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn start(config: Config, volume: VolumeConfig) -> Result<Arc<App>> {
    let me = config.me().id;
    let events = Arc::new(Events::new(me, &volume.name, &config.local.state_dir));
    panics::end_process(events.clone());
    let lun = open_lun(&config, &volume, &events)?;
    let mount_point = MountPoint::new(&config.local.mount_dir, &volume.name);
    let socket = config.local.run_dir.join(format!("{}.sock", volume.name));
    if std::os::unix::net::UnixStream::connect(&socket).is_ok() {
        bail!("another csvfs already serves volume {} here ({} responds)", volume.name, socket.display());
    }
    let device = Arc::new(Device::open(&volume.name, &mount_point, &config.local, &events)?);
    let client = Arc::new(VolumeClient::new(ClientOptions {
        volume: volume.name.clone(),
        mount_point: mount_point.clone(),
        node_name: config.local.node.clone(),
        node: me,
        op_timeout: Duration::from_millis(config.cluster.op_timeout_ms),
        maps: crate::client::layouts::maps::LayoutMaps::configured(&config.local),
        modes: Modes::new(lun, events.clone()),
        events,
        restart_file: device.restart_file.clone(),
    }));
    client.lease.follow(csv_sys::standing::Standing::of(&config.local.run_dir));
    client.meta.expose_to(Box::new(Arc::downgrade(&device)), &client.inodes.all());
    crate::disks::inherit(&client)?;
    let runtime = net_runtime()?;
    let (by_smb, smb) = tokio::sync::mpsc::channel(CONNECTIONS_QUEUE_MAX);
    let wires = Arc::new(Wires::new(runtime.handle().clone(), by_smb, wire::SILENT_MAX));
    let app = Arc::new(App {
        role: Mutex::default(),
        role_noted: Mutex::new(RoleKind::Nobody),
        gate: Gate::default(),
        heartbeat: Arc::default(),
        last_epoch: Mutex::new(Epoch(0)),
        broken: AtomicBool::new(false),
        nodes: RwLock::default(),
        hidden: Arc::new(Hidden::new(
            RedirectServer::new(client.clone()),
            wires,
            client.session.first_number(),
        )),
        place: Place::default(),
        config,
        volume,
        client,
        device,
        watchdog: Watchdog::default(),
        smbd: Mutex::new(None),
        smbd_serves: Mutex::default(),
        listens: Mutex::default(),
        stopping: AtomicBool::new(false),
        renewed: AtomicBool::new(false),
        served: (Mutex::new(false), Condvar::new()),
        taken_apart: AtomicBool::new(false),
        runtime,
    });
    app.set_nodes(app.config.nodes.clone(), None);
    let first = export::control(&app, smb)?;
    app.listens.lock().push(first);
    app.listen_at(app.config.listen.clone());
    admin::serve(&app, &socket)?;
    Ok(app)
}

fn open_lun(config: &Config, volume: &VolumeConfig, events: &Events) -> Result<Option<Arc<Lun>>> {
    let Some(path) = &volume.lun else { return Ok(None) };
    match open_labelled(config, volume, path) {
        Ok(lun) => Ok(Some(lun)),
        // A data server works without a path, by redirection, and says why.
        Err(error) => {
            events.report(
                "no-lun",
                format!("the LUN cannot be used on this node, so I/O is redirected: {error:#}"),
            );
            Ok(None)
        }
    }
}

impl App {
    /// Who is in the cluster now.
    pub(crate) fn set_nodes(&self, all: Vec<NodeConfig>, owner: Option<NodeId>) {
        self.place.set_nodes(all.iter().map(|node| node.addr).collect());
        *self.nodes.write() = Nodes { all, owner };
    }

    fn serve(self: &Arc<Self>) -> Result<()> {
        // smbd looks at its share when it starts, so the mount has to be served by then. On a node that does not
        // coordinate the volume it stands by, so that a take-over need not wait for it.
        self.start_smbd_when(|app| {
            // First the coordinator, for which programs may be waiting: on a busy machine smbd would take its time from that.
            let op = Op::Statfs(proto::StatFs::default());
            let _answered = app.client.chan.call_with(Default::default(), op, None, SMBD_WAIT);
        })?;
        fuse::serve(self.device.clone(), self.client.clone(), self.hidden.clone(), &self.watchdog)
    }

    /// Other nodes reach this one at these addresses too. One that is not there yet is tried again by the next order.
    fn listen_at(&self, addrs: Vec<IpAddr>) -> bool {
        let mut listens = self.listens.lock();
        let before = listens.clone();
        for addr in addrs {
            if listens.contains(&addr) {
                continue;
            }
            match export::control_at(self, addr) {
                Ok(()) => listens.push(addr),
                Err(error) => tracing::warn!("{error:#}"),
            }
        }
        *listens != before
    }

    /// As `listen_at`, while csvfs serves: smbd learns of an address only when it starts.
    pub(crate) fn listen_anew(self: &Arc<Self>, addrs: Vec<IpAddr>) -> Result<()> {
        if self.listen_at(addrs) { self.start_smbd_when(|_| {}) } else { Ok(()) }
    }

    /// Starts smbd in a thread of its own, when `wait` returns.
    fn start_smbd_when(self: &Arc<Self>, wait: fn(&App)) -> Result<()> {
        let app = self.clone();
        let start = move || {
            wait(&app);
            app.start_smbd();
        };
        let thread = std::thread::Builder::new().name("smbd-start".into());
        thread.spawn(start).context("cannot start a thread")?;
        Ok(())
    }

    /// Starts smbd, or another one where it does not serve all addresses yet. What keeps it from starting may pass.
    fn start_smbd(&self) {
        // Two that start at the same time would end each other.
        let mut served = self.smbd_serves.lock();
        let mut pause = SMBD_PAUSE_MIN;
        while !self.stopping.load(Ordering::Acquire) {
            let wanted = (self.listens.lock().clone(), self.client.mount_point.path());
            if served.0 == wanted.0 && (served.1 == wanted.1 || wanted.0.is_empty()) {
                return;
            }
            let before = self.smbd.lock().take();
            drop(before);
            match export::smbd(&self.config, &self.volume, wanted.clone(), &self.client.events) {
                Ok(smbd) => {
                    *served = wanted;
                    *self.smbd.lock() = Some(smbd);
                }
                Err(error) => {
                    // What goes on for long has been told often enough.
                    if pause < SMBD_PAUSE_MAX {
                        let text = format!(
                            "no SMB export, so redirected I/O from other nodes fails; retrying in {} s, then \
                             every {} s: {error:#}",
                            pause.as_secs(),
                            SMBD_PAUSE_MAX.as_secs()
                        );
                        self.client.events.report("smbd-failed", text);
                    }
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(SMBD_PAUSE_MAX);
                }
            }
        }
        // Whoever takes the volume apart may have looked for it before it was there.
        let late = self.smbd.lock().take();
        drop(late);
    }

    /// smbd keeps the real path of its share, so it is replaced when the mount point has moved.
    fn follow_mount_point(self: &Arc<Self>) {
        let path = self.client.mount_point.path();
        let has_moved =
            self.smbd_serves.try_lock().is_some_and(|served| !served.0.is_empty() && served.1 != path);
        if has_moved && let Err(error) = self.start_smbd_when(|_| {}) {
            tracing::warn!("cannot restart smbd: {error:#}");
        }
    }

    fn watch_signals(self: &Arc<Self>) -> Result<()> {
        let app = self.clone();
        let mut terminate = {
            let _inside = self.runtime.enter();
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?
        };
        let mut interrupt = {
            let _inside = self.runtime.enter();
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?
        };
        self.runtime.spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            app.stop_soon();
        });
        Ok(())
    }

    /// Begins a clean stop; returns at once.
    pub(crate) fn stop_soon(self: &Arc<Self>) {
        if self.stopping.swap(true, Ordering::AcqRel) {
            return;
        }
        let app = self.clone();
        std::thread::spawn(move || {
            app.client.gatherer.stop();
            app.client.directories.set_stopped(true);
            app.client.syncer.commit_all();
            app.device.unmount();
            // Open files keep the connection alive; they must not keep the volume from being handed over.
            let mut served = app.served.0.lock();
            if !*served {
                app.served.1.wait_for(&mut served, OPEN_FILES_WAIT);
            }
            drop(served);
            app.take_apart();
            app.client.events.flush(LAST_EVENTS_WAIT);
            app.device.abort();
            std::process::exit(0);
        });
    }

    fn take_apart(&self) {
        self.stopping.store(true, Ordering::Release);
        if self.taken_apart.swap(true, Ordering::AcqRel) {
            // The other thread ends the process when it is done.
            std::thread::park_timeout(OPEN_FILES_WAIT * 10);
            return;
        }
        self.client.path.release_for_mount(OPEN_FILES_WAIT);
        self.client.chan.close();
        if let Some(smbd) = self.smbd.lock().take() {
            drop(smbd);
        }
        self.device.unmount();
        let mut role = self.role.lock();
        if !matches!(&*role, Role::Owner(_)) {
            self.client.lease.stop_using_layouts();
            self.wait_quiet();
        } else if let Err(error) = self.leave(&mut role, End::Stopped) {
            tracing::error!(%error, "leaving the volume");
        }
        drop(role);
        // csvd gives this node's key back only when the socket is gone. A write that has failed may still land, unless a fence aborts it.
        if !self.client.modes.has_path_failed() {
            let _ =
                std::fs::remove_file(self.config.local.run_dir.join(format!("{}.sock", self.volume.name)));
        }
    }

    /// Ends this process in good order. csvd starts the csvfs that is installed now, which goes on with what programs have open.
    pub(crate) fn renew(self: &Arc<Self>) -> Result<()> {
        if !self.client.restart_file.is_kept() {
            bail!(
                "no other csvfs can take over the open files because this one was not started by csvd; drain \
                 the node, then run `csvctl node stop` and `systemctl start csvd`"
            );
        }
        // Only the watchdog frees a thread that waits in the kernel. With one, the exit would lose the open files.
        if let Some(hang) = self.client.modes.hang() {
            bail!(
                "csvfs of {} is hung ({}) and recovers automatically within a minute; follow it with `csvctl volume state`",
                self.volume.name,
                hang.what
            );
        }
        // What is not committed is in the restart state file. There may be no coordinator now: the volume waits for the next csvfs.
        let mut role = self.role.lock();
        let is_owner = matches!(&*role, Role::Owner(_));
        if self.device.outlives() {
            if is_owner {
                self.leave(&mut role, End::HandOver)?;
            }
            self.drain_writes()?;
        } else if is_owner {
            bail!(
                "with a kernel before Linux 6.9 the volume has to be moved to another node first: csvctl volume move"
            );
        } else if !self.device.quiet(QUIET_LIMIT) {
            bail!(
                "an application is blocked, possibly on a lock, and this kernel is older than Linux 6.9; try again later"
            );
        }
        self.renewed.store(true, Ordering::Release);
        let app = self.clone();
        std::thread::spawn(move || {
            std::thread::sleep(ANSWER_WAIT);
            // Nodes that find the control port closed would turn to this smbd, and wait there when the next csvfs answers already.
            if let Some(smbd) = &*app.smbd.lock() {
                smbd.kill();
            }
            app.end_now();
        });
        Ok(())
    }

    /// Starts no more writes to the LUN and waits for those in flight. The next csvfs gets the rest from the kernel.
    fn drain_writes(&self) -> Result<()> {
        let Some(lun) = self.client.modes.lun() else { return Ok(()) };
        self.client.path.suspend_io();
        if lun.withhold_writes(QUIET_LIMIT).is_err() {
            self.client.path.use_device();
            bail!(
                "csvfs of {} was not restarted: writes to {} have not completed after {} s. Check the paths to the LUN, then try again",
                self.volume.name,
                lun.path().display(),
                QUIET_LIMIT.as_secs()
            );
        }
        Ok(())
    }

    /// As a power cut: nothing that is dirty here reaches the LUN any more.
    pub(crate) fn crash(&self) -> Result<Answer> {
        // Whoever holds it may hang in the kernel, which a power cut does not wait for.
        if let Some(role) = self.role.try_lock_for(CRASH_WAIT)
            && let Role::Owner(owner) = &*role
        {
            self.forget_mount();
            self.heartbeat.lose(owner.coordinator.options().epoch);
            self.client.path.suspend_io();
            owner.coordinator.crash();
        }
        self.end_now();
        Ok(Answer::Ok)
    }

    /// Ends the process without anything else.
    pub(crate) fn end_now(&self) {
        // A process can always signal itself.
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}
