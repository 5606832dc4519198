//! The resource: entry points of a virtual machine. See [`super`] for what they promise.

use super::attach::{Choice, attach};
use super::command::{self, Hardware, Place, Start};
use super::config::{Config, OfflineAction};
use super::disk::Layer;
use super::drives::Drives;
use super::inodes;
use super::monitor::Monitor;
use super::nic::{self, Link, Tap};
use super::pending;
use super::preflight;
use super::process::{Process, User, leftovers, log_tail};
use super::running::{Halted, Phase, Running, tidy};
use super::watch::Watch;
use crate::agent::GuestAgent;
use crate::disk_move::{self, Job};
use crate::hang::{self, Hang};
use crate::lost_writes;
use crate::pause::Pause;
use crate::stable;
use crate::stall::StallGuard;
use csv_resource_api::api::{Context, EventLevel, Failure, Resource, Spec};
use csv_resource_api::keep;
use csv_resource_api::mounts::Volumes;
use csv_resource_api::run::Bounded;
use csv_sys::proc::Identity;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fs::Permissions;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// For QEMU to open its images and its monitor.
const START_LIMIT: Duration = Duration::from_secs(90);
/// For a QEMU that gives up its start to be gone.
const END_LIMIT: Duration = Duration::from_secs(1);
/// For a monitor that an earlier host had, to be free.
const ADOPT_LIMIT: Duration = Duration::from_secs(30);
/// How often a guest that does not shut down is asked again: some miss the power button while they boot.
const PRESS_AGAIN: Duration = Duration::from_secs(15);
/// How often somebody is told that it is still waited for.
const TELL: Duration = Duration::from_secs(5);
/// How long a guest may be nowhere after it was sent away, before that counts as failed.
const MIGRATED_LIMIT: Duration = Duration::from_secs(60);
/// For an image to answer a read.
const READ_LIMIT: Duration = Duration::from_secs(2);
/// For how long a guest waits for a csvfs that has ended to be back, before it is started on another node.
const DEAD_LIMIT: Duration = Duration::from_secs(15);

/// What a next host needs to find a machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    pid: i32,
    start_ticks: u64,
    hardware: Hardware,
    phase: Phase,
    /// As in [`Running`]; absent in what early releases kept.
    #[serde(default)]
    volumes: Volumes,
    #[serde(default)]
    last_failure: Option<String>,
    /// Absent in what earlier releases kept, whose guests have the drives of their command line.
    #[serde(default)]
    drives: Option<Drives>,
    #[serde(default)]
    moving: Option<Job>,
    #[serde(default)]
    is_target_attached: bool,
}

/// The outcome of asking QEMU for the state of its guest.
#[derive(Debug)]
pub(super) enum Polled {
    Status(String),
    /// With the reason.
    Hung(String),
    WaitsForStorage,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) context: Context,
    pub(crate) name: String,
    /// The configuration in effect: that of the guest while there is one, else `configured`.
    pub(crate) config: Config,
    /// The configuration for the next cold start.
    pub(crate) configured: Config,
    /// The disks that the last QEMU had attached, by position.
    pub(crate) attached: std::collections::BTreeSet<usize>,
    pub(crate) place: Place,
    pub(crate) running: Option<Running>,
    /// How the next offline ends the guest, if it was told.
    pub(crate) next_offline: Option<OfflineAction>,
    pub(super) agent: GuestAgent,
    /// The guest shut itself down and stays off.
    pub(crate) off: bool,
    /// Its state was saved, and cannot be removed: the guest stands still until that is mended.
    pub(crate) kept_stopped: bool,
    /// The guest was paused when it was sent away, and is so again if it is taken back.
    pub(crate) sent_paused: bool,
    /// Why it was started again.
    pub(crate) last_failure: Option<String>,
    /// Since when nothing serves the volume of its images.
    dead_since: Option<Instant>,

    pub(crate) hanging: Bounded,
    pub(super) pause: Pause,
    pub(super) hang: Hang,
    pub(super) stall: StallGuard,
}

impl Machine {
    pub(crate) fn open(spec: Spec, context: Context, config: Config) -> Result<Machine, Failure> {
        Ok(Machine {
            place: Place::of(context.node(), &spec.name)?,
            stall: StallGuard::open(&context, &spec.name),
            hang: Hang::new(&context),
            agent: GuestAgent::open(&context.node().run_dir, &spec.name),
            context,
            name: spec.name,
            configured: config.clone(),
            config,
            attached: [].into(),
            running: None,
            next_offline: None,
            off: false,
            kept_stopped: false,
            sent_paused: false,
            last_failure: None,
            dead_since: None,

            hanging: Bounded::default(),
            pause: Pause::default(),
        })
    }

    /// The QEMU that should be there.
    pub(crate) fn running(&self) -> Result<&Running, Failure> {
        let running = self.running.as_ref();
        running
            .ok_or_else(|| Failure::new(format!("the virtual machine \"{}\" does not run here", self.name)))
    }

    /// Keeps what a next host needs.
    pub(crate) fn remember(&self) -> Result<(), Failure> {
        let saved = self.running.as_ref().map(|running| Saved {
            pid: running.process.pid(),
            start_ticks: running.process.start_ticks(),
            hardware: running.hardware.clone(),
            phase: running.phase,
            volumes: running.volumes.clone(),
            last_failure: self.last_failure.clone(),
            drives: Some(running.drives.clone()),
            moving: running.moving.clone(),
            is_target_attached: running.is_target_attached,
        });
        saved.map_or_else(|| self.context.save(None), |saved| keep(&self.context, &saved))
    }

    /// Keeps a new phase. That its QEMU is here is kept already, so a failure is only told.
    pub(super) fn remember_phase(&self) {
        if let Err(failure) = self.remember() {
            self.context.event(EventLevel::Error, &failure.to_string());
        }
    }

    pub(crate) fn enter(&mut self, phase: Phase) {
        if let Some(running) = &mut self.running {
            running.enter(phase);
            running.watch.quiet(phase != Phase::Running);
        }
        self.remember_phase();
    }

    fn new_watch(&self) -> Arc<Watch> {
        let watch = Watch::new(Arc::clone(&self.context), self.place.log(), self.config.stays_shut_down);
        Arc::new(watch)
    }

    fn connect(&self, process: &Arc<Process>, limit: Duration) -> Result<(Monitor, Arc<Watch>), String> {
        let watch = self.new_watch();
        let hears = Arc::clone(&watch);
        let monitor =
            Monitor::connect(&self.place.qmp(), process, limit, move |happening| hears.tell(happening))?;
        Ok((monitor, watch))
    }

    /// Starts a QEMU whose guest does not run yet. On failure nothing of it is left.
    pub(crate) fn launch(&mut self, hardware: Option<Hardware>, start: Start) -> Result<(), Failure> {
        self.launch_or_litter(hardware, start).inspect_err(|_| {
            self.tidy();
            self.config = self.configured.clone();
        })
    }

    /// The configuration with which a guest of that hardware continues.
    pub(crate) fn config_of(&self, hardware: &Hardware) -> Result<Config, Failure> {
        let Some(started) = &hardware.properties else { return Ok(self.configured.clone()) };
        Config::read(&pending::effective(started, &self.configured.properties)).map_err(|wrong| {
            Failure::NotHere(format!(
                "this node cannot use the configuration that the guest was started with: {wrong}"
            ))
        })
    }

    /// Switches to the guest's configuration, and completes the record of it.
    fn configure(&mut self, hardware: &mut Hardware) -> Result<(), Failure> {
        self.config = self.config_of(hardware)?;
        hardware.properties = Some(pending::fixed(&self.config.properties));
        if hardware.boot_id.is_none() {
            hardware.boot_id = Some(super::migrate::new_key());
        }
        Ok(())
    }

    /// The hardware of a guest that is about to start. The target of a migration leaves disk moves to its source.
    fn prepare(&mut self, hardware: Option<Hardware>, start: Start) -> Result<Hardware, Failure> {
        let mut hardware = hardware.unwrap_or_else(|| command::hardware(&self.configured));
        if start != Start::Incoming {
            hardware.properties = Some(self.settle_moves(self.config_of(&hardware)?)?);
        }
        self.configure(&mut hardware).map(|()| hardware)
    }

    fn launch_or_litter(&mut self, hardware: Option<Hardware>, start: Start) -> Result<(), Failure> {
        let mut hardware = self.prepare(hardware, start)?;
        self.attached.clear();
        let user = self.user(&hardware);
        self.make_place(user)
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", self.place.dir.display())))?;
        let mut opened =
            preflight::check(&self.config, &hardware, start, user, &self.context, &mut self.hanging)?;
        opened.disks = self.attach_disks(std::mem::take(&mut opened.disks), &mut hardware, start)?;
        opened.taps = self
            .taps_of(&self.config)
            .iter()
            .map(|tap| nic::open_tap(&tap.name))
            .collect::<Result<_, _>>()?;
        let volumes = Volumes::below(opened.disks.iter().flatten().map(|layer| &layer.path))?;
        let node = self.context.node();
        let mut line =
            command::arguments(&self.config, node, &self.name, &self.place, &hardware, start, opened)?;
        let mut saved = Saved {
            pid: 0,
            start_ticks: 0,
            hardware,
            phase: Phase::Starting,
            volumes,
            last_failure: self.last_failure.clone(),
            drives: None,
            moving: None,
            is_target_attached: false,
        };
        // Before there is a process: from here on a next host looks for one, by its command line.
        keep(&self.context, &saved)?;
        let process = Process::spawn(&self.config.qemu, &mut line, &self.place, user);
        let process = Arc::new(process.inspect_err(|_| self.context.forget())?);
        (saved.pid, saved.start_ticks) = (process.pid(), process.start_ticks());
        if let Err(failure) = keep(&self.context, &saved) {
            process.kill()?;
            self.context.forget();
            return Err(failure);
        }
        let connected = self.connect(&process, START_LIMIT);
        let (monitor, watch) = connected.map_err(|error| {
            // It closes its monitor just before it ends.
            let ended = process.wait(END_LIMIT);
            let how = if ended { process.outcome() } else { error };
            match process.kill() {
                Ok(()) => {
                    self.context.forget();
                    let said = log_tail(&self.place.log()).into_iter().map(|said| line.in_names(said));
                    preflight::explain(&said.collect::<Vec<_>>(), &how)
                }
                Err(failure) => failure,
            }
        })?;
        let mut running = self.as_running(monitor, process, watch, saved);
        // The alias "q35" means another machine in another version of QEMU.
        let kind = running.ask("qom-get", json!({ "path": "/machine", "property": "type" }));
        if let Some(kind) = kind.ok().as_ref().and_then(|kind| kind.as_str()) {
            kind.trim_end_matches("-machine").clone_into(&mut running.hardware.machine);
        }
        self.running = Some(running);
        self.remember_phase();
        let ready = self.lock_screen().and_then(|()| self.attach_cards());
        ready.and_then(|()| self.running()?.limit_all(&self.config)).inspect_err(|_| drop(self.end()))
    }

    fn as_running(
        &self,
        monitor: Monitor,
        process: Arc<Process>,
        watch: Arc<Watch>,
        saved: Saved,
    ) -> Running {
        Running {
            monitor,
            process,
            watch,
            hardware: saved.hardware,
            volumes: saved.volumes,
            phase: saved.phase,
            phase_since: Instant::now(),
            block_devices: OnceLock::new(),
            drives: saved.drives.unwrap_or_else(|| Drives::of(&self.config)),
            moving: saved.moving,
            is_target_attached: saved.is_target_attached,
        }
    }

    /// Puts block devices in the place of images, and notes in `hardware` of which, and which files the images are.
    fn attach_disks(
        &mut self,
        mut opened: Vec<Vec<Layer>>,
        hardware: &mut Hardware,
        start: Start,
    ) -> Result<Vec<Vec<Layer>>, Failure> {
        let choice =
            if start == Start::Incoming { Choice::Same(hardware.attached.clone()) } else { Choice::Fitting };
        let (mount_dir, disks) = (self.context.node().mount_dir.clone(), self.config.disks.clone());
        let source = if start == Start::Incoming { hardware.inodes.clone() } else { inodes::Inodes::new() };
        let work = move || {
            let found = inodes::of(&mount_dir, &opened);
            let attached = inodes::check_same(&source, &found)
                .and_then(|()| attach(&mount_dir, &disks, &mut opened, &choice));
            Ok(attached.map(|attached| (attached, found, opened)))
        };
        let (attached, found, opened) =
            self.hanging.long(&self.context, "attaching the VM's disks", work)??;
        attached.warnings.iter().for_each(|text| self.context.event(EventLevel::Warning, text));
        self.attached.clone_from(&attached.disks);
        (hardware.attached, hardware.inodes) = (attached.disks, found);
        Ok(opened)
    }

    /// Whom QEMU runs as, if not as this process.
    fn user(&self, hardware: &Hardware) -> Option<User> {
        if self.config.is_root || !rustix::process::geteuid().is_root() {
            return None;
        }
        let own = stable::user(&self.context.node().cluster_id, &self.name);
        let kvm = (hardware.accelerator == "kvm").then(|| std::fs::metadata("/dev/kvm").ok()).flatten();
        Some(User { uid: own, gid: kvm.map_or(own, |device| device.gid()) })
    }

    /// Makes the machine's directory, in which nothing is left of an earlier QEMU. Root alone writes there: a file that QEMU could
    /// put in the place of another would be followed by what runs as root.
    fn make_place(&self, user: Option<User>) -> std::io::Result<()> {
        let dir = &self.place.dir;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        if let Some(user) = user {
            // To look for a name that it knows is all that QEMU may do.
            chown(dir, None, Some(user.gid))?;
            std::fs::set_permissions(dir, Permissions::from_mode(0o710))?;
        }
        self.tidy();
        if self.config.screen_socket().is_none() {
            return Ok(());
        }
        std::fs::DirBuilder::new().mode(0o700).create(self.place.screen())?;
        if let Some(user) = user {
            chown(self.place.screen(), Some(user.uid), None)?;
        }
        let Some(link) = self.config.screen_link() else { return Ok(()) };
        // Of another life of the node.
        if std::fs::symlink_metadata(link).is_ok_and(|meta| !meta.is_file() && !meta.is_dir()) {
            std::fs::remove_file(link)?;
        }
        std::os::unix::fs::symlink(self.place.screen_socket(), link)
    }

    /// Removes what is left of a QEMU that has ended.
    fn tidy(&self) {
        tidy(&self.place);
        if let Some(link) = self.config.screen_socket()
            && std::fs::read_link(link).is_ok_and(|to| to == self.place.screen_socket())
        {
            let _ = std::fs::remove_file(link);
        }
    }

    pub(super) fn taps_of(&self, config: &Config) -> Vec<Tap> {
        let node = self.context.node();
        let tap = |(index, (card, property)): (usize, (&nic::Nic, &String))| {
            let Link::Bridge(bridge) = &card.link else { return None };
            let name = nic::tap_name(&node.cluster_id, &self.name, &node.run_dir.to_string_lossy(), index);
            Some(Tap { name, property: property.clone(), bridge: bridge.clone(), vlan: card.vlan })
        };
        config.nics.iter().zip(&config.nic_names).enumerate().filter_map(tap).collect()
    }

    fn lock_screen(&self) -> Result<(), Failure> {
        if !self.config.locks_screen() {
            return Ok(());
        }
        let Some(password) = &self.config.vnc_password else {
            let text = "the VNC display refuses all connections until a password is set; set vnc_password, or use \
                unix:PATH, which only root can open";
            self.context.event(EventLevel::Warning, text);
            return Ok(());
        };
        let arguments = json!({ "protocol": "vnc", "password": password });
        self.running()?.ask("set_password", arguments).map(drop).map_err(|error| {
            Failure::new(format!("the VNC password (vnc_password) could not be set: {error}"))
        })
    }

    fn attach_cards(&self) -> Result<(), Failure> {
        self.taps_of(&self.config).iter().try_for_each(|tap| nic::attach(&self.context, tap))
    }

    /// Lets the guest of a started QEMU run; from here on the machine is online.
    pub(crate) fn go(&mut self) -> Result<(), Halted> {
        self.running().map_err(|failure| Halted { failure, surely: true })?.resume()?;
        self.agent.note_arrival();
        (self.next_offline, self.kept_stopped, self.sent_paused) = (None, false, false);
        self.enter(Phase::Running);
        Ok(())
    }

    /// Ends QEMU at once; nothing of it is left.
    pub(crate) fn end(&mut self) -> Result<(), Failure> {
        if let Some(running) = &self.running {
            running.kill()?;
        }
        self.forget();
        Ok(())
    }

    /// QEMU has ended.
    pub(crate) fn forget(&mut self) {
        self.running = None;
        (self.off, self.next_offline, self.kept_stopped) = (false, None, false);
        self.agent.forget();
        self.pause = Pause::default();
        self.stall.forget();
        self.hang.forget();
        self.sent_paused = false;
        self.tidy();
        self.config = self.configured.clone();
        self.context.forget();
    }

    /// Ends what hosts have left that died before they could keep what they started.
    fn end_leftovers(&self) -> Result<(), Failure> {
        let own = self.running.as_ref().map(|running| running.process.pid());
        for process in leftovers(&self.place, own) {
            let text = format!(
                "killing QEMU (process {}), left over from an earlier start of this VM",
                process.pid()
            );
            self.context.event(EventLevel::Warning, &text);
            process.kill()?;
        }
        Ok(())
    }

    /// The guest runs on from what is here already, if anything is; has it been so?
    fn take_what_is_here(&mut self) -> Result<bool, Failure> {
        let Some(running) = &self.running else { return Ok(false) };
        let not_arrived = || {
            let text = "an incoming migration did not complete; booting the VM from its disks";
            self.context.event(EventLevel::Warning, text);
        };
        if running.process.has_ended() {
            if running.phase == Phase::Incoming {
                not_arrived();
            }
            self.forget();
            return Ok(false);
        }
        let status = running.status();
        match (running.phase, status.as_deref()) {
            (Phase::Running, Ok(_)) => return Ok(true),
            (Phase::Incoming, Ok("paused" | "running")) => {
                self.go()?;
                return Ok(true);
            }
            (Phase::Incoming, _) => not_arrived(),
            (Phase::Migrated, Ok("postmigrate" | "paused")) => {
                self.take_back()?;
                return Ok(true);
            }
            (Phase::Starting | Phase::Migrated | Phase::Off | Phase::Running, _) => {}
        }
        self.end()?;
        Ok(false)
    }

    /// The guest is asked to shut itself down, until it has or its time is over.
    fn shut_down(&mut self) -> Result<(), Failure> {
        let limit = self.config.shutdown_timeout;
        let running = self.running()?;
        running.watch.quiet(true);
        running.wake()?;
        if matches!(running.status()?.as_str(), "paused" | "io-error" | "postmigrate") {
            // A guest that does not run hears no button. Storage that is still lost stops it again.
            self.unsave()?;
            running.resume()?;
        }
        if self.config.guest_agent && self.agent.is_responsive() {
            self.agent_socket().shut_down();
        }
        let began = Instant::now();
        let (mut pressed, mut told) = (None::<Instant>, Instant::now());
        while began.elapsed() < limit {
            if self.context.cancelled() {
                running.watch.quiet(false);
                return Err(Failure::Cancelled);
            }
            if self.context.is_hurried() {
                self.context.event(EventLevel::Warning, crate::HURRIED);
                return Ok(());
            }
            if pressed.is_none_or(|at| at.elapsed() >= PRESS_AGAIN) {
                pressed = Some(Instant::now());
                if running.ask("system_powerdown", json!({})).is_err() && running.process.has_ended() {
                    break;
                }
            }
            if running.process.wait(Duration::from_millis(500).min(limit)) {
                return Ok(());
            }
            if told.elapsed() >= TELL {
                told = Instant::now();
                let text = format!(
                    "waiting for the guest to shut down, {} s of {}",
                    began.elapsed().as_secs(),
                    limit.as_secs()
                );
                self.context.progress(&text);
            }
        }
        if !running.process.has_ended() {
            let text = format!(
                "the guest did not shut down within {} s (shutdown_timeout_s); powering it off",
                limit.as_secs()
            );
            self.context.event(EventLevel::Warning, &text);
        }
        Ok(())
    }

    /// Judges a guest by QEMU's word for its state.
    pub(crate) fn judge(&mut self, status: &str) -> Result<(), Failure> {
        if status == "postmigrate" && self.running()?.phase == Phase::Running && !self.kept_stopped {
            // A host died while it sent the guest; QEMU has sent it to its end.
            self.enter(Phase::Migrated);
        }
        let running = self.running.as_ref().ok_or_else(|| Failure::new("QEMU has exited"))?;
        match (running.phase, status) {
            (_, "internal-error") => {
                Err(Failure::new("QEMU stopped the guest because of an internal error; see its log"))
            }
            (_, "guest-panicked") => {
                Err(Failure::new("the guest's kernel panicked; see its console for details"))
            }
            (_, "watchdog") => Err(Failure::new("the guest hangs and was stopped by its watchdog")),
            (_, "shutdown") => Err(Failure::new("the guest shut itself down")),
            (Phase::Starting, _) => Err(Failure::new("the guest was never started")),
            (Phase::Incoming, _) => Err(Failure::new("the guest has not arrived here")),
            (Phase::Migrated, _) if running.phase_since.elapsed() > MIGRATED_LIMIT => {
                Err(Failure::new("the guest was migrated to another node but was not resumed there"))
            }
            (_, "running") => {
                running.watch.io_runs();
                self.hear_agent()
            }
            (_, "io-error") => {
                let what = running.watch.io_stopped();
                self.retry_storage(&what)
            }
            _ => {
                self.agent.note_absence();
                Ok(())
            }
        }
    }

    /// Lets a guest go on that was stopped at a failed request, once its images answer; the request is tried again, and stops it
    /// again if it fails. Fails when a volume's csvfs has ended and does not come back, or when the guest's data may be lost.
    fn retry_storage(&mut self, what: &str) -> Result<(), Failure> {
        let paths: Vec<_> = self.config.disks.iter().map(|disk| disk.path.clone()).collect();
        let blocks = self.running()?.ask("query-block", serde_json::json!({})).unwrap_or_default();
        let drives = &self.running()?.drives;
        let devices = self.config.disk_names.iter().zip(&paths);
        let images =
            devices.filter_map(|(name, path)| Some((drives.device(name).ok()?, path.clone()))).collect();
        let failed = lost_writes::failed_in_qemu(&blocks, &images).unwrap_or_else(|| paths.clone());
        lost_writes::check_nothing_lost(&mut self.hanging, failed)?;
        let served = self.hanging.call(READ_LIMIT, "reading the VM's images", move || {
            // QEMU still has an image that was deleted, such as a CD, or never had it.
            let mut reads = paths.iter().map(|path| read_first_block(path));
            let read = reads
                .find(|read| read.as_ref().is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound))
                .unwrap_or(Ok(()));
            match read {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTCONN) => Ok(false),
                other => other.map(|()| true).map_err(|error| error.to_string()),
            }
        });
        if served != Ok(false) {
            self.dead_since = None;
        }
        match served {
            Ok(true) => {
                if let Ok(running) = self.running()
                    && let Err(error) = running.resume()
                {
                    let text = format!("the guest ({what}) could not be resumed yet: {error}");
                    self.context.event(EventLevel::Warning, &text);
                }
            }
            Ok(false) if self.dead_since.get_or_insert_with(Instant::now).elapsed() >= DEAD_LIMIT => {
                return Err(Failure::new(format!(
                    "the csvfs of its volume exited and has not restarted after {} s ({what})",
                    DEAD_LIMIT.as_secs()
                )));
            }
            Ok(false) | Err(_) => {}
        }
        Ok(())
    }

    /// Looks at what costs nothing.
    fn look(&mut self) -> Result<(), Failure> {
        if self.off {
            return Ok(());
        }
        let running = self.running()?;
        let Some(why) = running.watch.end() else {
            if running.process.has_ended() {
                return Err(Failure::new("QEMU has exited"));
            }
            return running.volumes.check();
        };
        if self.config.stays_shut_down && running.watch.shut_itself_down() {
            self.off = true;
            if let Some(running) = &mut self.running {
                running.phase = Phase::Off;
            }
            self.remember_phase();
            self.running = None;
            return Ok(());
        }
        Err(Failure::Failed(why))
    }

    fn look_closely(&mut self) -> Result<(), Failure> {
        if self.off {
            return Ok(());
        }
        self.guard_against_stall();
        if self.stall.is_holding() {
            return self.look();
        }
        // The guest stays paused until the volumes show which file is its disk.
        if let Err(failure) = disk_move::settle_switch(self) {
            return if self.running.is_some() { Ok(()) } else { Err(failure) };
        }
        match self.poll()? {
            Polled::Status(status) => self.judge(&status),
            Polled::Hung(why) => {
                self.agent.excuse_silence();
                let replies = self.running()?.monitor.received();
                self.hang.note(&why, replies, Instant::now())
            }
            Polled::WaitsForStorage => {
                self.agent.excuse_silence();
                self.look()
            }
        }
    }

    pub(super) fn poll(&mut self) -> Result<Polled, Failure> {
        let (running, context) = (self.running()?, &self.context);
        let qemu = running.identity();
        if let Some(why) = hang::stopped(qemu) {
            return Ok(Polled::Hung(why));
        }
        let polled = match running.poll_status(&|| context.cancelled() || hang::stopped(qemu).is_some()) {
            Ok(status) => Polled::Status(status),
            Err(_) if context.cancelled() => return Err(Failure::Cancelled),
            Err(failure) if running.process.has_ended() => return Err(failure),
            Err(_) => match hang::stopped(qemu) {
                Some(why) => return Ok(Polled::Hung(why)),
                None if self.is_storage_blocked() => Polled::WaitsForStorage,
                // The storage may have returned just before it was probed.
                None => match self.running()?.status_within(READ_LIMIT) {
                    Ok(status) => Polled::Status(status),
                    Err(_) => {
                        let why = format!("its QEMU process ({}) does not respond", qemu.pid);
                        return Ok(Polled::Hung(why));
                    }
                },
            },
        };
        self.hang.forget();
        Ok(polled)
    }

    /// The QEMU of a guest that is on this node.
    pub(super) fn guest_qemu(&self) -> Option<Identity> {
        self.running.as_ref().filter(|running| running.phase == Phase::Running).map(Running::identity)
    }

    fn guard_against_stall(&mut self) {
        let Some(running) = self.running.as_ref().filter(|running| running.phase == Phase::Running) else {
            return;
        };
        // A CD that nobody reads is no reason to pause a guest.
        let disks = self.config.disks.iter().filter(|disk| !disk.is_cd());
        if self.stall.is_holding()
            || self.config.is_windows
            || disks.clone().any(|disk| disk.bus != super::disk::Bus::Virtio)
        {
            self.stall.check(running, disks.map(|disk| disk.path.clone()), Instant::now());
        }
    }

    /// A guest or a QEMU that waits for its images is silent, but has not failed.
    pub(super) fn is_storage_blocked(&mut self) -> bool {
        let paths: Vec<_> = self.config.disks.iter().map(|disk| disk.path.clone()).collect();
        let probe = |path: &std::path::PathBuf| {
            read_first_block(path).and_then(|()| std::fs::File::open(path)?.sync_data())
        };
        let fails = move || {
            Ok(paths
                .iter()
                .filter_map(|path| probe(path).err())
                .any(|error| Errno::from_io_error(&error) == Some(Errno::IO)))
        };
        self.hanging.call(READ_LIMIT, "probing the VM's images", fails).unwrap_or(true)
    }

    /// Notes why the machine is going to be started again.
    fn noted(&mut self, look: Result<(), Failure>) -> Result<(), Failure> {
        look.inspect_err(|failure| self.last_failure = Some(failure.to_string()))
    }
}

/// Reads past what the page cache has, as far as the file system lets it.
fn read_first_block(path: &std::path::Path) -> std::io::Result<()> {
    use std::io::Read;
    let mut file = std::fs::File::open(path)?;
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file.read(&mut [0; 512]).map(drop)
}

impl Resource for Machine {
    fn adopt(&mut self) -> Result<(), Failure> {
        if let Some(running) = &self.running {
            // csvd is another one, the host is the same: it has the monitor, which takes one connection only.
            if running.process.has_ended() {
                return Err(Failure::new(
                    running.watch.end().unwrap_or_else(|| "QEMU has exited".to_owned()),
                ));
            }
            return self.look_closely();
        }
        let gone = || Failure::new("the previous resource host left no virtual machine to take over");
        let saved = self.context.saved().ok_or_else(gone)?;
        let mut saved: Saved = serde_json::from_value(saved).map_err(|error| {
            Failure::new(format!("the VM state saved by the previous resource host is invalid: {error}"))
        })?;
        if saved.phase == Phase::Off {
            self.off = true;
            return Ok(());
        }
        let process = Process::find(saved.pid, saved.start_ticks);
        let process = Arc::new(
            process
                .ok_or_else(|| Failure::new("QEMU has exited while no resource host was monitoring it"))?,
        );
        self.configure(&mut saved.hardware)?;
        let connected = self.connect(&process, ADOPT_LIMIT);
        let (monitor, watch) =
            connected.map_err(|error| Failure::new(format!("QEMU (process {}): {error}", process.pid())))?;
        self.last_failure = saved.last_failure.take();
        let mut running = self.as_running(monitor, process, watch, saved);
        let status = running.status()?;
        if running.phase == Phase::Starting && status == "running" {
            // The host died between letting it go on and keeping that it does.
            running.enter(Phase::Running);
        }
        running.watch.quiet(running.phase != Phase::Running);
        self.running = Some(running);
        self.remember_phase();
        self.look_closely()
    }

    fn online(&mut self) -> Result<(), Failure> {
        if self.take_what_is_here()? {
            return Ok(());
        }
        crate::template::check_startable(&self.configured.properties)?;
        self.off = false;
        self.config = self.configured.clone();
        self.end_leftovers()?;
        // A guest that was saved just after a disk move has its state next to the new file.
        self.config = Config::read(&self.settle_moves(self.configured.clone())?).map_err(Failure::Config)?;
        if self.resume_saved()? {
            return Ok(());
        }
        self.launch(None, Start::Cold)?;
        if self.context.cancelled() {
            self.end()?;
            return Err(Failure::Cancelled);
        }
        let gone = self.go();
        if gone.is_err() {
            self.end()?;
        }
        // The start of a guest that boots is no pause.
        self.follow_guest();
        self.agent.forget();
        gone?;
        self.remove_unusable_states();
        Ok(())
    }

    fn offline(&mut self) -> Result<(), Failure> {
        let Some(running) = &self.running else {
            self.forget();
            return Ok(());
        };
        if running.process.has_ended() {
            self.forget();
            return Ok(());
        }
        match running.phase {
            Phase::Migrated => {
                running.quit()?;
                self.forget();
                return Ok(());
            }
            Phase::Starting | Phase::Incoming | Phase::Off => return self.end(),
            Phase::Running => {}
        }
        self.hang.wake(self.guest_qemu())?;
        let until = Instant::now() + self.config.shutdown_timeout;
        while self.next_offline != Some(OfflineAction::Kill)
            && !self.context.is_hurried()
            && self.stall.waits_until(until)
        {
            self.guard_against_stall();
        }
        // It can neither write what it has nor be saved.
        if let Err(lost) = self.running()?.volumes.check().and_then(|()| disk_move::settle(self)) {
            self.context.event(EventLevel::Warning, &format!("powering off the guest immediately: {lost}"));
            self.last_failure = Some(lost.to_string());
            return self.end();
        }
        self.last_failure = None;
        match self.next_offline.unwrap_or(self.config.offline_action) {
            OfflineAction::Kill => {}
            OfflineAction::Shutdown => {
                self.thaw_for_offline();
                self.shut_down()?;
            }
            OfflineAction::Save => {
                self.agent.release(&self.agent_socket(), || false);
                return self.save();
            }
        }
        self.end()
    }

    fn terminate(&mut self) -> Result<(), Failure> {
        if self.running.is_none()
            && let Some(saved) = self.context.saved()
            && let Ok(saved) = serde_json::from_value::<Saved>(saved)
            && let Some(process) = Process::find(saved.pid, saved.start_ticks)
        {
            process.kill()?;
        }
        self.end()?;
        self.end_leftovers()
    }

    fn pause(&mut self) -> Result<(), Failure> {
        match &self.running {
            Some(running) if running.phase == Phase::Running => {
                self.pause.begin(running, running.process.fd())
            }
            // A guest that was sent stands still already.
            Some(running) if running.phase == Phase::Migrated => Ok(()),
            None if self.off => Ok(()),
            _ => Err(Failure::new("the guest is starting or arriving")),
        }
    }

    fn guest_process(&self) -> Option<std::os::fd::OwnedFd> {
        let running = self.running.as_ref().filter(|running| running.phase == Phase::Running)?;
        running.process.fd().try_clone().ok()
    }

    fn is_resuming(&self) -> bool {
        self.running.is_some() && !self.pause.is_complete()
    }

    fn resume(&mut self) -> Result<(), Failure> {
        self.hang.forget();
        self.agent.note_pause();
        let Some(running) = &self.running else { return Ok(()) };
        self.pause.end(running, running.process.fd())?;
        // The group has kept its generation, so the target never ran the guest.
        if running.phase == Phase::Migrated { self.take_back() } else { Ok(()) }
    }

    fn looks_alive(&mut self) -> Result<(), Failure> {
        self.guard_against_stall();
        let mut look = self.look();
        // A guest that waits for its storage is not to wait for the next thorough look.
        let is_io_stopped = self.running.as_ref().is_some_and(|running| running.watch.is_io_stopped());
        if look.is_ok() && is_io_stopped {
            look = self.look_closely();
        }
        self.noted(look)
    }

    fn is_alive(&mut self) -> Result<(), Failure> {
        let look = self.look().and_then(|()| self.look_closely());
        self.noted(look)
    }

    fn last_failure(&self) -> Option<String> {
        self.last_failure.clone()
    }

    fn follows_failure(&mut self, why: String) {
        self.last_failure = Some(why);
    }

    fn before_verb(&mut self, verb: &str, spec: &Spec) -> Result<(), Failure> {
        if verb == crate::verb::Verb::Start.name() {
            self.configured = Config::read(&spec.properties).map_err(Failure::Config)?;
        }
        Ok(())
    }

    fn has_arrived(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.phase == Phase::Running && !running.process.has_ended())
    }

    fn control(&mut self, verb: &str, arguments: &serde_json::Value) -> Result<serde_json::Value, Failure> {
        self.verb(verb, arguments)
    }
}
