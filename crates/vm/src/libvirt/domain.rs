//! A domain on this node: what is known of it, and the entry points. See [`super`] for what they promise.
//!
//! ```text
//!            online                    guest shuts itself down, and stays off
//!  nothing ─────────> Starting ──> Running ──────────────────────────────────> Off
//!     │                              │  ^
//!     │ incoming                     │  │ failed, taken back
//!     └─────────> Incoming           └──┴─> Sending ──> Migrated
//!                    └── arrived ──> Running
//! ```
//!
//! Every state is kept before what it stands for begins, so that the next host finds what this one has left. A domain
//! without a state is none of the cluster's, and nothing is ended then.

use super::definition::{self, Definition};
use super::live::{self, Disks, Sources, Superseded};
use super::tpm::{self, TpmState};
use super::virsh::DomainCpus;
use super::virsh::{self, Place, Revision, State, Virsh};
use super::{Settings, moves::Sent};
use crate::agent::GuestAgent;
use crate::disk_move::{self, Job};
use crate::hang::{self, Hang};
use crate::lost_writes;
use crate::pause::Pause;
pub(super) use crate::reply::Phase;
use crate::stall::StallGuard;
use csv_resource_api::api::{Context, EventLevel, Failure, Resource};
use csv_resource_api::keep;
use csv_resource_api::mounts::Volumes;
use csv_resource_api::run::Bounded;
use csv_sys::proc;
use csv_sys::proc::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::{Duration, Instant};

/// For a volume to take a definition.
const WRITE_LIMIT: Duration = Duration::from_secs(10);
/// For libvirt to start a guest.
const START_LIMIT: Duration = Duration::from_secs(120);
/// For libvirt to end a guest: it waits up to 15 s itself before it kills.
const DESTROY_LIMIT: Duration = Duration::from_secs(30);
/// For libvirt to let go of a domain that has ended: it gives files back to their owner.
const LET_GO_LIMIT: Duration = Duration::from_secs(30);
/// How often a guest that does not shut down is asked again: some miss the power button while they boot.
const PRESS_AGAIN: Duration = Duration::from_secs(15);
/// How often somebody is told that it is still waited for.
const TELL: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(250);
/// How long a guest may be nowhere after it was sent away, before that counts as failed.
const MIGRATED_LIMIT: Duration = Duration::from_secs(60);
/// From the word that libvirt gets the guest back until it is taken offline.
const GIVE_BACK_LIMIT: Duration = Duration::from_secs(60);

const STORAGE_LOST: &str = "storage lost; the guest is paused until it is back";

/// What there is of the domain on this node. Kept for the next host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Here {
    pub(super) uuid: String,
    /// libvirt's name for it.
    pub(super) domain: String,
    pub(super) phase: Phase,
    pub(super) qemu: Option<Identity>,
    pub(super) volumes: Volumes,
    /// What libvirt's log says before is of an earlier life.
    pub(super) log_from: u64,
    pub(super) sent: Option<Sent>,
    /// The live disks when the definition last followed them. Empty if unknown: then the live disks override the definition's.
    #[serde(default)]
    pub(super) disks: Sources,
    /// The files that these disks have replaced since the guest started.
    #[serde(default)]
    pub(super) superseded: Superseded,
    /// The disk move in progress.
    #[serde(default)]
    pub(super) moving: Option<Job>,
    /// The definition that the guest was started from, or the path that it has been moved to since.
    #[serde(default)]
    pub(super) definition: Option<std::path::PathBuf>,
    /// The state file of its TPM.
    #[serde(default)]
    pub(super) tpm: Option<std::path::PathBuf>,
    /// See [`Definition::has_disk_timeouts`].
    #[serde(default)]
    pub(super) has_disk_timeouts: bool,
}

/// See the module's text.
#[derive(Debug)]
pub(super) struct Domain {
    pub(super) context: Context,
    pub(super) settings: Settings,
    pub(super) virsh: Virsh,
    pub(super) here: Option<Here>,
    phase_since: Instant,
    /// The next offline ends the guest at once.
    pub(super) kills_next: bool,
    pub(super) agent: GuestAgent,
    pub(super) tpm: TpmState,
    /// libvirt has it back, and the next offline leaves it alone.
    given_back: Option<Instant>,
    /// What was told last, so that it is told once.
    told: String,
    /// The revision of the live definition that was last followed.
    followed: Option<Revision>,
    /// Its disks. While they stay the same the volume is not accessed, since it may be paused.
    followed_disks: Option<Disks>,
    pub(super) hanging: Bounded,
    pub(super) pause: Pause,
    pub(super) stall: StallGuard,
    pub(super) hang: Hang,

    /// Another node may have started the guest, so this one must store nothing about it on the volume.
    is_paused: bool,
}

impl Domain {
    pub(super) fn open(name: &str, context: Context, mut settings: Settings, place: Place) -> Domain {
        let here: Option<Here> = context.saved().map(serde_json::from_value).and_then(|here| {
            let senseless = |error: &serde_json::Error| {
                let text =
                    format!("the domain state saved by the previous resource host is invalid: {error}");
                context.event(EventLevel::Error, &text);
            };
            here.inspect_err(senseless).ok()
        });
        if let Some(path) =
            here.iter().filter(|here| here.phase != Phase::Off).find_map(|here| here.definition.clone())
        {
            settings.definition = path;
        }
        Domain {
            tpm: TpmState::new(context.clone(), place.tpms.clone()),
            virsh: Virsh::new(&context, name, place),
            stall: StallGuard::open(&context, name),
            hang: Hang::new(&context),
            agent: GuestAgent::open(&context.node().run_dir, name),
            context,
            settings,
            here,
            phase_since: Instant::now(),
            kills_next: false,
            given_back: None,
            told: String::new(),
            followed: None,
            followed_disks: None,
            hanging: Bounded::default(),
            pause: Pause::default(),
            is_paused: false,
        }
    }

    pub(super) fn phase(&self) -> Option<Phase> {
        self.here.as_ref().map(|here| here.phase)
    }

    pub(super) fn here(&self) -> Result<&Here, Failure> {
        self.here.as_ref().ok_or_else(|| Failure::new("the domain does not run here"))
    }

    /// Keeps a new state, for the next host too.
    pub(super) fn enter(&mut self, here: Here) -> Result<(), Failure> {
        keep(&self.context, &here)?;
        self.here = Some(here);
        self.phase_since = Instant::now();
        Ok(())
    }

    pub(super) fn enter_phase(&mut self, phase: Phase) -> Result<(), Failure> {
        let here = Here { phase, ..self.here()?.clone() };
        self.enter(here)
    }

    pub(super) fn forget(&mut self) {
        self.here = None;
        (self.kills_next, self.given_back) = (false, None);
        self.agent.forget();
        self.stall.forget();
        self.hang.forget();
        (self.pause, self.is_paused) = (Pause::default(), false);
        self.tpm.release();
        self.context.forget();
    }

    /// Tells people, unless it was the last that they were told.
    fn tell(&mut self, level: EventLevel, text: String) {
        if self.told != text {
            self.context.event(level, &text);
            self.told = text;
        }
    }

    /// Reads the definition from its volume.
    pub(super) fn definition(&mut self) -> Result<Definition, Failure> {
        let path = self.settings.definition.clone();
        let mount_dir = self.context.node().mount_dir.clone();
        let shown = path.display().to_string();
        let read = move || Ok((disk_move::moved_to(&path), std::fs::read_to_string(path)));
        let (moved, text) = self.hanging.long(&self.context, "reading the domain's definition", read)?;
        self.settings.definition = moved.unwrap_or_else(|| self.settings.definition.clone());
        let text = text.map_err(|error| {
            Failure::NotHere(format!("the domain's definition {shown} cannot be read on this node: {error}"))
        })?;
        Definition::read(&text, &mount_dir).map_err(|wrong| {
            Failure::Config(format!(
                "the domain's definition {shown} prevents it from running on every node: {wrong}"
            ))
        })
    }

    /// The domain is about to be here, or runs already.
    pub(super) fn expect(&mut self, of: &Definition, phase: Phase) -> Result<(), Failure> {
        (self.followed, self.followed_disks) = (None, None);
        self.enter(Here {
            uuid: of.uuid.clone(),
            domain: of.name.clone(),
            phase,
            qemu: (phase == Phase::Running).then(|| virsh::qemu_of(&of.uuid)).flatten(),
            volumes: Volumes::below(&of.disks)?,
            log_from: self.virsh.log_end(&of.name),
            sent: None,
            disks: Sources::new(),
            superseded: Superseded::default(),
            moving: None,
            definition: Some(self.settings.definition.clone()),
            tpm: of.tpm.file(&self.settings.definition),
            has_disk_timeouts: of.has_disk_timeouts,
        })
    }

    /// The guest is here, and everybody may know.
    pub(super) fn runs(&mut self) -> Result<(), Failure> {
        let here = self.here()?.clone();
        let (qemu, log_from) = (virsh::qemu_of(&here.uuid), self.virsh.log_end(&here.domain));
        let here = Here { phase: Phase::Running, qemu, log_from, sent: None, ..here };
        if let Err(failure) = self.enter(here.clone()) {
            // That something is here is kept already: no reason to end the guest.
            self.context.event(EventLevel::Error, &failure.to_string());
            self.here = Some(here);
        }
        self.follow_tpm();
        Ok(())
    }

    /// Stores the TPM's changes from now on, if QEMU's image locks prove that no other node has started the guest.
    fn follow_tpm(&mut self) {
        if let Some(Here { uuid, tpm: Some(file), volumes, .. }) = &self.here
            && self.qemu_is_there()
            && volumes.check().is_ok()
            && let Err(why) = self.tpm.follow(uuid, file)
        {
            self.tell(EventLevel::Warning, why);
        }
    }

    fn complete_start(&mut self, of: &Definition) -> Result<(), Failure> {
        self.tpm.store_new(of, &self.settings.definition)?;
        self.runs()
    }

    /// A definition that libvirt has although the domain does not run is of another time: it is kept beside the
    /// cluster's, and does not mix with it.
    pub(super) fn put_aside(&mut self, of: &Definition) -> Result<(), Failure> {
        if !self.virsh.is_persistent(&of.uuid)? {
            return Ok(());
        }
        let text = self.virsh.definition(&of.uuid)?;
        let mut aside = self.settings.definition.as_os_str().to_owned();
        aside.push(format!(".{}", self.context.node().node));
        definition::write(aside.as_ref(), &text)
            .map_err(|error| Failure::new(format!("{} cannot be written: {error}", aside.display())))?;
        self.virsh.undefine(&of.uuid)?;
        let text = format!(
            "libvirt had its own definition of {}, which was saved to {}; the cluster's definition is used instead",
            of.name,
            aside.display()
        );
        self.context.event(EventLevel::Warning, &text);
        Ok(())
    }

    fn start(&mut self) -> Result<(), Failure> {
        let path = self.settings.definition.clone();
        let settle = move || super::mirror::settle_moves(&path);
        self.settings.definition = self.hanging.long(&self.context, "checking the domain's disks", settle)?;
        let definition = self.definition()?;
        self.check_links(&definition.tagged_links)?;
        let (path, disks) = (self.settings.definition.clone(), definition.disks.clone());
        let mount_dir = self.context.node().mount_dir.clone();
        let check = move || {
            Ok(super::inodes::check_on_volumes(&mount_dir, &disks)
                .and_then(|()| live::check_current(&path, &disks)))
        };
        self.hanging.long(&self.context, "checking the domain's disks", check)?.map_err(Failure::Config)?;
        if definition.has_io_thread {
            self.remove_io_threads()?;
        }
        let tpm_state = self.tpm.load(&definition, &self.settings.definition)?;
        self.put_aside(&definition)?;
        self.tpm.install(&definition.uuid, tpm_state)?;
        self.expect(&definition, Phase::Starting)?;
        let created = self.create();
        if let Err(failure) = created.and_then(|_| self.complete_start(&definition)) {
            self.end()?;
            return Err(explain(failure));
        }
        self.follow_disks_or_warn();
        Ok(())
    }

    /// A refusal would keep the guest down after a failover.
    fn remove_io_threads(&mut self) -> Result<(), Failure> {
        let (path, mount_dir) = (self.settings.definition.clone(), self.context.node().mount_dir.clone());
        let remove = move || definition::edit(&path, &mount_dir, true, super::xml::without_io_threads);
        self.hanging.long(&self.context, "removing `iothread` from the domain's definition", remove)?;
        let text = "`iothread` was removed from the definition, because a pause can hang a disk that has an I/O thread";
        self.context.event(EventLevel::Warning, text);
        Ok(())
    }

    fn create(&mut self) -> Result<String, Failure> {
        let (path, mount_dir) = (self.settings.definition.clone(), self.context.node().mount_dir.clone());
        let allow = move || definition::edit(&path, &mount_dir, true, super::xml::with_optional_cds);
        // A full volume must not keep a guest down that has all its CDs.
        if let Err(failure) = self.hanging.long(&self.context, "updating the domain's definition", allow) {
            tracing::warn!(%failure, "the guest will not start without its CDs");
        }
        self.virsh.order(&["create", &self.settings.definition.to_string_lossy()], START_LIMIT)
    }

    /// One that runs already, and that the cluster has not started, becomes the cluster's as it is.
    fn take_over(&mut self) -> Result<(), Failure> {
        let definition = self.definition()?;
        match self.virsh.state(&definition.uuid)? {
            Some(state) if state.is_active() && !state.is_between() => {}
            Some(_) | None => return Err(Failure::new("the domain does not run here")),
        }
        self.tpm.take_over(&definition, &self.settings.definition)?;
        self.expect(&definition, Phase::Running)?;
        self.follow_tpm();
        let text = format!("{} is already running on this node; the cluster now manages it", definition.name);
        self.context.event(EventLevel::Info, &text);
        self.follow_changes();
        self.follow_disks_or_warn();
        Ok(())
    }

    /// Durably stores the disks that the running guest uses in the definition; see [`live`].
    pub(super) fn follow_disks(&mut self) -> Result<(), Failure> {
        // The definition must not name the target of a move that could still be revoked.
        disk_move::settle_switch(self)?;
        self.follow_settled_disks()
    }

    pub(super) fn follow_settled_disks(&mut self) -> Result<(), Failure> {
        let here = self.here()?.clone();
        let revision = self.virsh.revision(&here.domain);
        let mut disks = Disks::read(&self.virsh.live_definition(&here.uuid)?).map_err(Failure::Failed)?;
        if let Some(job) = &here.moving {
            disks = disks.without_mirror_to(&job.plan.target);
        }
        if self.followed_disks.as_ref().is_some_and(|followed| followed.same_files(&disks)) {
            self.followed = revision;
            return Ok(());
        }
        let (path, known, sources) = (self.settings.definition.clone(), here.disks.clone(), disks.sources());
        let live = disks.clone();
        let store = move || live::store(&path, &known, &live);
        let changes = self.hanging.call(WRITE_LIMIT, "updating the domain's definition", store)?;
        if sources != here.disks {
            // The first record keeps the volumes, so that a remount since the start is still noticed.
            let volumes =
                if here.disks.is_empty() { here.volumes.clone() } else { Volumes::below(sources.values())? };
            let superseded = here.superseded.after(&here.disks, &sources);
            self.enter(Here { disks: sources, superseded, volumes, ..here })?;
        }
        (self.followed, self.followed_disks) = (revision, Some(disks));
        if !changes.is_empty() {
            let text = format!("the definition now follows the running guest: {}", changes.join(", "));
            self.context.event(EventLevel::Info, &text);
            // A disk outside the volumes is stored too: no start is better than one from stale data.
            if let Err(Failure::Config(wrong)) = self.definition() {
                self.context.event(EventLevel::Error, &format!("the next start will be refused: {wrong}"));
            }
        }
        Ok(())
    }

    fn follow_disks_or_warn(&mut self) {
        if self.phase() != Some(Phase::Running) || self.is_given_back() {
            return;
        }
        // A guest that has just ended has no live definition.
        if let Err(failure) = self.follow_disks()
            && self.qemu_is_there()
        {
            let text = format!(
                "the disks of the running guest cannot be recorded; do not take snapshots or copy its disks until this is \
                 fixed: {failure}"
            );
            self.tell(EventLevel::Warning, text);
        }
    }

    /// Follows the disks if libvirt has changed the live definition.
    fn follow_new_revision(&mut self) {
        if self.here.as_ref().is_some_and(|here| self.virsh.revision(&here.domain) != self.followed) {
            self.follow_disks_or_warn();
        }
    }

    /// Ends it at once; nothing of it is left.
    fn end(&mut self) -> Result<(), Failure> {
        let Some(here) = self.here.clone() else { return Ok(()) };
        if matches!(here.phase, Phase::Migrated | Phase::Off) {
            self.forget();
            return Ok(());
        }
        let unknown = here.phase == Phase::Starting;
        let qemu = here.qemu.or_else(|| unknown.then(|| virsh::qemu_of(&here.uuid)).flatten());
        if let Some(qemu) = qemu {
            // Not by libvirt, which may hang, and lets a QEMU whose storage is lost go on for 15 s.
            virsh::kill(qemu)?;
        } else {
            // Refused when there is nothing to end, which is seen next.
            let _ = self.virsh.order(&["destroy", &here.uuid], DESTROY_LIMIT);
        }
        let released = self.wait_until_let_go(&here.uuid);
        if released.is_ok() || qemu.is_some() {
            self.tpm.finish(&here.uuid);
        }
        match released {
            Ok(()) => self.follow_changes(),
            Err(failure) if qemu.is_none() => return Err(failure),
            Err(failure) => {
                self.context.event(EventLevel::Warning, &format!("the guest has stopped, but {failure}"));
            }
        }
        self.forget();
        Ok(())
    }

    fn wait_until_let_go(&self, uuid: &str) -> Result<(), Failure> {
        let until = Instant::now() + LET_GO_LIMIT;
        while self.virsh.state(uuid)?.is_some_and(|state| state.is_active()) {
            if Instant::now() >= until {
                let limit = LET_GO_LIMIT.as_secs();
                return Err(Failure::new(format!("the domain is still active in libvirt after {limit} s")));
            }
            std::thread::sleep(LOOK);
        }
        Ok(())
    }

    /// Moves what somebody has changed in libvirt to the definition on the volume, so that it counts on every node.
    pub(super) fn follow_changes(&mut self) {
        // A definition that is being moved is followed afterwards.
        if self.is_paused || self.is_given_back() || disk_move::is_switching(self) {
            return;
        }
        match self.take_definition() {
            Ok(None) => {}
            Ok(Some(text)) => self.context.event(EventLevel::Info, &text),
            Err(failure) => self.tell(EventLevel::Warning, failure.to_string()),
        }
    }

    fn take_definition(&mut self) -> Result<Option<String>, Failure> {
        let uuid = self.here()?.uuid.clone();
        if !self.virsh.is_persistent(&uuid)? {
            return Ok(None);
        }
        let text = self.virsh.definition(&uuid)?;
        let path = self.settings.definition.clone();
        let shown = path.display().to_string();
        let changed = Definition::read(&text, &self.context.node().mount_dir).map_err(|wrong| {
            Failure::Config(format!(
                "the domain was changed in libvirt so that it cannot run on every node, and will start \
                 with its previous definition: {wrong}; correct it with virsh edit"
            ))
        })?;
        let (superseded, mount_dir) =
            (self.here()?.superseded.clone(), self.context.node().mount_dir.clone());
        let write = move || {
            let failed = |error: std::io::Error| format!("{}: {error}", path.display());
            let (text, kept) =
                superseded.correct(&mount_dir, &text, || std::fs::read_to_string(&path).map_err(failed))?;
            let text = match std::fs::read_to_string(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => text,
                stored => tpm::xml::keep_state(&text, &stored.map_err(failed)?)?,
            };
            definition::write(&path, &text).map(|()| kept).map_err(failed)
        };
        // Also when the domain is ended because the volume is out of reach.
        let kept = self.hanging.call(WRITE_LIMIT, "writing the domain's definition", write)?;
        if !kept.is_empty() {
            let text = format!(
                "libvirt's definition names files that the guest has stopped writing, so its changes to these disks were ignored: \
                 {}; to return to an older file, stop the guest and edit {shown}",
                kept.join(", ")
            );
            self.context.event(EventLevel::Warning, &text);
        }
        self.virsh.undefine(&uuid)?;
        let Settings { memory_mib, cpus, .. } = self.settings;
        let mut text =
            format!("libvirt's definition of {} was saved to {shown} for the next start", changed.name);
        if (changed.memory_mib, changed.cpus) != (memory_mib, cpus) {
            text += &format!(
                "; the cluster accounts for {memory_mib} MiB and {cpus} CPUs, not {} MiB and {}: change \
                 memory_mib and cpus with `csvctl resource set`",
                changed.memory_mib, changed.cpus
            );
        }
        Ok(Some(text))
    }

    fn is_given_back(&self) -> bool {
        self.given_back.is_some_and(|at| at.elapsed() < GIVE_BACK_LIMIT)
    }

    /// libvirt has the domain for itself again, as soon as it is offline.
    pub(super) fn give_back(&mut self) -> Result<(), Failure> {
        if self.phase() != Some(Phase::Running) {
            return Err(Failure::new("the domain does not run here"));
        }
        disk_move::refuse_during(self, "return the guest to libvirt")?;
        // What somebody has changed goes back with it.
        self.follow_changes();
        self.follow_disks()?;
        let path = self.settings.definition.to_string_lossy().into_owned();
        self.virsh.ask(&["define", &path])?;
        self.given_back = Some(Instant::now());
        Ok(())
    }

    /// Wakes a guest that has suspended itself, and returns true if it had. libvirt neither resumes nor migrates one.
    pub(super) fn wake(&self, uuid: &str) -> Result<bool, Failure> {
        let sleeps =
            self.virsh.state(uuid).is_ok_and(|state| state.is_some_and(|state| state.word == "pmsuspended"));
        if sleeps { self.virsh.ask(&["dompmwakeup", uuid]).map(|_| true) } else { Ok(false) }
    }

    /// The guest is asked to shut itself down, until it has or its time is over.
    fn shut_down(&mut self) -> Result<(), Failure> {
        let here = self.here()?.clone();
        let limit = self.settings.shutdown_timeout;
        self.wake(&here.uuid)?;
        if self.virsh.state(&here.uuid).is_ok_and(|state| state.is_some_and(|state| state.is_paused())) {
            // A guest that does not run hears no button.
            self.virsh.ask(&["resume", &here.uuid])?;
        }
        let began = Instant::now();
        let (mut pressed, mut told) = (None::<Instant>, Instant::now());
        while began.elapsed() < limit {
            if self.context.cancelled() {
                return Err(Failure::Cancelled);
            }
            if self.context.is_hurried() {
                self.context.event(EventLevel::Warning, crate::HURRIED);
                return Ok(());
            }
            if pressed.is_none_or(|at| at.elapsed() >= PRESS_AGAIN) {
                pressed = Some(Instant::now());
                // Refused by a guest that is about to end.
                let _ = self.virsh.ask(&["shutdown", &here.uuid]);
            }
            self.follow_new_revision();
            if self.has_ended_within(&here, LOOK)? {
                return Ok(());
            }
            if told.elapsed() >= TELL {
                told = Instant::now();
                let (waited, limit) = (began.elapsed().as_secs(), limit.as_secs());
                self.context.progress(&format!("waiting for the guest to shut down, {waited} s of {limit}"));
            }
        }
        let text = format!(
            "the guest did not shut down within {} s (shutdown_timeout_s); powering it off",
            limit.as_secs()
        );
        self.context.event(EventLevel::Warning, &text);
        Ok(())
    }

    fn has_ended_within(&self, here: &Here, limit: Duration) -> Result<bool, Failure> {
        let Some(qemu) = here.qemu else {
            std::thread::sleep(limit);
            return Ok(!self.virsh.state(&here.uuid)?.is_some_and(|state| state.is_active()));
        };
        Ok(qemu.hold().is_none_or(|pidfd| proc::wait_for_end(&pidfd, Some(limit), || false)))
    }

    /// Looks at what costs nothing; true when that is all there is to see.
    fn look(&self) -> Result<bool, Failure> {
        let here = self.here()?;
        match here.phase {
            Phase::Off => Ok(true),
            Phase::Incoming => Err(Failure::new("the guest has not arrived here")),
            Phase::Migrated if self.phase_since.elapsed() > MIGRATED_LIMIT => {
                Err(Failure::new("the guest was migrated to another node but was not resumed there"))
            }
            Phase::Migrated => Ok(true),
            Phase::Starting | Phase::Sending | Phase::Running => {
                here.volumes.check()?;
                Ok(false)
            }
        }
    }

    /// The UUID and the process of the guest to pause or resume, unless it has shut itself down.
    fn guest(&self) -> Result<Option<(String, std::os::fd::OwnedFd)>, Failure> {
        let here = self.here()?;
        match (here.phase, here.qemu.and_then(Identity::hold)) {
            (Phase::Off, _) => Ok(None),
            (Phase::Running, Some(qemu)) => Ok(Some((here.uuid.clone(), qemu))),
            _ => Err(Failure::new("the guest is not running on this node")),
        }
    }

    fn guard_against_stall(&mut self) {
        let Some(here) =
            self.here.as_ref().filter(|here| here.phase == Phase::Running && here.has_disk_timeouts)
        else {
            return;
        };
        self.stall.check(
            &DomainCpus(&self.virsh, &here.uuid),
            here.disks.values().map(Into::into),
            Instant::now(),
        );
        if self.stall.is_holding() {
            self.agent.note_pause();
        }
    }

    /// The QEMU of a guest that is on this node.
    pub(super) fn guest_qemu(&self) -> Option<Identity> {
        self.here.as_ref().filter(|here| here.phase == Phase::Running)?.qemu
    }

    /// libvirt reports the guest of a stopped process as running.
    fn hangs(&mut self) -> Result<bool, Failure> {
        let Some(why) = self.guest_qemu().and_then(hang::stopped) else {
            self.hang.forget();
            return Ok(false);
        };
        self.hang.note(&why, 0, Instant::now()).map(|()| true)
    }

    fn qemu_is_there(&self) -> bool {
        self.here.as_ref().and_then(|here| here.qemu).is_some_and(Identity::is_there)
    }

    /// Asks libvirt how the guest is, which a look at its process does not tell.
    pub(super) fn look_closely(&mut self) -> Result<(), Failure> {
        if self.look()? {
            return Ok(());
        }
        self.follow_tpm();
        if self.phase() == Some(Phase::Sending) {
            return self.settle(false).map(drop);
        }
        let uuid = self.here()?.uuid.clone();
        match self.virsh.state(&uuid) {
            Ok(Some(state)) if state.is_active() => {
                // Also for a guest that has failed, since it is about to be started again.
                let judged = self.judge(&uuid, &state);
                if judged.is_ok() {
                    self.follow_changes();
                }
                self.follow_disks_or_warn();
                judged
            }
            Ok(_) => self.ended(),
            Err(Failure::Cancelled) => Err(Failure::Cancelled),
            // It may be on its way back: guests go on while libvirt is updated.
            Err(failure) if self.qemu_is_there() => {
                let text = format!("libvirt does not answer; the guest keeps running: {failure}");
                self.tell(EventLevel::Warning, text);
                Ok(())
            }
            Err(_) => self.ended(),
        }
    }

    /// Judges a guest by libvirt's word for its state. One that somebody has paused is all right.
    fn judge(&mut self, uuid: &str, state: &State) -> Result<(), Failure> {
        if state.is_paused() {
            self.agent.note_pause();
        }
        match (state.word.as_str(), state.reason.as_str()) {
            ("crashed", _) | ("paused", "crashed") => {
                Err(Failure::new("the guest's kernel panicked; see its console for details"))
            }
            ("paused", "watchdog") => Err(Failure::new("the guest hangs and was stopped by its watchdog")),
            ("paused", "I/O error") if !disk_move::is_switching(self) => {
                let live = self.virsh.live_definition(uuid).ok().and_then(|text| Disks::read(&text).ok());
                let sources = live.map_or(self.here()?.disks.clone(), |live| live.sources());
                let errors = self.virsh.ask(&["domblkerror", uuid]).unwrap_or_default();
                let images = lost_writes::failed_in_libvirt(&errors, &sources)
                    .unwrap_or_else(|| sources.values().map(Into::into).collect());
                lost_writes::check_nothing_lost(&mut self.hanging, images)?;
                self.tell(EventLevel::Warning, STORAGE_LOST.to_owned());
                // The request is tried again, and stops the guest again if it fails.
                let _ = self.virsh.ask(&["resume", uuid]);
                Ok(())
            }
            ("running", _) if self.told == STORAGE_LOST => {
                self.tell(EventLevel::Info, "storage is available again; the guest has resumed".to_owned());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The domain is not here any more: that is a failure, unless its guest shut itself down and may.
    fn ended(&mut self) -> Result<(), Failure> {
        let here = self.here()?.clone();
        let reason = self.virsh.end(&here.domain, here.log_from);
        let why = match reason.as_deref() {
            Some("shutdown") if self.settings.stays_shut_down => {
self.tpm.finish(&here.uuid);
                self.follow_changes();
                self.context.event(EventLevel::Info, "the guest shut itself down and stays off");
                // A disk move ends with the guest.
                return self.enter(Here { phase: Phase::Off, moving: None, ..self.here()?.clone() });
            }
            Some("shutdown") => "the guest shut itself down".to_owned(),
            Some("destroyed") => {
                "the guest was stopped with virsh, outside the cluster; use `csvctl vm stop` to keep it off".to_owned()
            }
            Some("migrated") => {
                "the guest was migrated with virsh, outside the cluster; use `csvctl vm move` so that the cluster tracks it".to_owned()
            }
            Some("saved") => {
                "the guest was saved with virsh, outside the cluster; that saved state is invalid once the guest is restarted"
                    .to_owned()
            }
            Some("crashed") => {
                "QEMU has crashed or was killed; see libvirt's domain log for details".to_owned()
            }
            Some(other) => format!("the guest has stopped (reason in libvirt's log: {other})"),
            None => "the guest has stopped; libvirt reported no reason".to_owned(),
        };
        Err(Failure::Failed(why))
    }
}

/// What to do about a start that failed: QEMU names an image that another one has locked, on whatever node.
fn explain(failure: Failure) -> Failure {
    let why = failure.to_string();
    let image = why.split_once("using the image [").and_then(|(_, rest)| rest.split_once(']'));
    image.map_or(failure, |(image, _)| {
        Failure::new(format!(
            "the image {image} is in use; run `csvctl volume locks {image}` to see the process and node: {why}"
        ))
    })
}

impl Resource for Domain {
    fn adopt(&mut self) -> Result<(), Failure> {
        self.virsh.end_strays()?;
        match self.phase() {
            None => self.take_over(),
            Some(Phase::Sending) => self.settle(false).map(drop),
            Some(Phase::Starting) => {
                let uuid = &self.here()?.uuid;
                if self.virsh.state(uuid)?.is_none_or(|state| !state.is_active() || state.is_between()) {
                    return Err(Failure::new("the guest was never started"));
                }
                if self.here()?.tpm.is_none() {
                    return self.runs();
                }
                let definition = self.definition()?;
                self.complete_start(&definition)
            }
            Some(Phase::Running | Phase::Migrated | Phase::Incoming | Phase::Off) => self.look_closely(),
        }
    }

    fn online(&mut self) -> Result<(), Failure> {
        let is_there = !matches!(self.phase(), Some(Phase::Incoming | Phase::Off)) && self.adopt().is_ok();
        if self.phase() == Some(Phase::Migrated) {
            return self.take_back();
        }
        // A guest that has shut itself down meanwhile is started.
        if is_there && self.phase() == Some(Phase::Running) {
            return Ok(());
        }
        self.settings.startable.clone()?;
        self.terminate()?;
        self.start()
    }

    fn offline(&mut self) -> Result<(), Failure> {
        if self.is_given_back() {
            self.forget();
            return Ok(());
        }
        if self.phase() != Some(Phase::Running) {
            return self.end();
        }
        self.hang.wake(self.guest_qemu())?;
        let until = Instant::now() + self.settings.shutdown_timeout;
        while !self.kills_next && self.stall.waits_until(until) {
            self.guard_against_stall();
        }
        // It can neither write what it has nor be waited for.
        if let Err(lost) = self.look().and_then(|_| disk_move::settle(self)) {
            self.context.event(EventLevel::Warning, &format!("powering off the guest immediately: {lost}"));
        } else {
            self.follow_tpm();
            self.follow_disks_or_warn();
            if !self.kills_next {
                let (channel, until) =
                    (self.agent_channel()?, Instant::now() + self.settings.shutdown_timeout);
                self.agent.release(&channel, || {
                    self.context.progress("waiting for the guest to thaw");
                    Instant::now() < until && !self.context.cancelled()
                });
                self.shut_down()?;
            }
        }
        self.end()
    }

    fn terminate(&mut self) -> Result<(), Failure> {
        self.virsh.end_strays()?;
        self.end()
    }

    fn pause(&mut self) -> Result<(), Failure> {
        self.is_paused = true;
        self.tpm.release();
        self.guest()?.map_or(Ok(()), |(uuid, qemu)| self.pause.begin(&DomainCpus(&self.virsh, &uuid), &qemu))
    }

    fn guest_process(&self) -> Option<std::os::fd::OwnedFd> {
        self.guest().ok().flatten().map(|(_, qemu)| qemu)
    }

    fn is_resuming(&self) -> bool {
        !self.pause.is_complete()
    }

    fn resume(&mut self) -> Result<(), Failure> {
        self.is_paused = false;
        self.hang.forget();
        self.agent.note_pause();
        self.follow_tpm();
        self.guest()?.map_or(Ok(()), |(uuid, qemu)| self.pause.end(&DomainCpus(&self.virsh, &uuid), &qemu))
    }

    fn looks_alive(&mut self) -> Result<(), Failure> {
        if self.hangs()? {
            return Ok(());
        }
        self.guard_against_stall();
        if self.look()? {
            return Ok(());
        }
        if self.qemu_is_there() {
            self.follow_new_revision();
            if self.agent.is_urgent() {
                self.tend_agent();
            }
            return Ok(());
        }
        self.look_closely()
    }

    fn is_alive(&mut self) -> Result<(), Failure> {
        if self.hangs()? {
            return Ok(());
        }
        self.guard_against_stall();
        if self.stall.is_holding() && self.qemu_is_there() {
            return self.look().map(drop);
        }
        self.tend_agent();
        self.look_closely()
    }

    fn has_arrived(&self) -> bool {
        self.phase() == Some(Phase::Running) && self.qemu_is_there()
    }

    fn control(&mut self, verb: &str, arguments: &Value) -> Result<Value, Failure> {
        self.verb(verb, arguments)
    }
}
