//! Verbs of a virtual machine.

use super::config::OfflineAction;
use super::machine::{Machine, Polled};
use super::running::{Phase, QUICK};
use crate::reply::{self, Freezing, GuestHardware, GuestStatus};
use crate::verb::{Verb, Verbs};
use crate::{devices, disk_move};
use csv_resource_api::api::{EventLevel, Failure};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

/// Longest that a raw command may take.
const QMP_LIMIT: Duration = Duration::from_secs(60);

pub(crate) const VERBS: Verbs = Verbs { owner: "a virtual machine", lacks: &[Verb::GiveBack], own_help: &[] };

impl Machine {
    pub(crate) fn verb(&mut self, name: &str, arguments: &Value) -> Result<Value, Failure> {
        let verb = Verb::named(name).ok_or_else(|| VERBS.unsupported(name))?;
        self.pause.check_verb(verb)?;
        self.stall.check_verb(verb)?;
        self.hang.before_verb(self.guest_qemu(), verb)?;
        if !verb.ignores_disks() {
            disk_move::settle_switch(self)?;
        }
        match verb {
            Verb::ChangeDevice => self.change_device(&devices::arguments(name, arguments)?),
            Verb::GrowDisk => self.grow_disk(devices::arguments(name, arguments)?),
            Verb::MoveDisk => disk_move::run(self, arguments),
            Verb::Status => self.tell_status().map(|status| json!(status)),
            Verb::Stats => {
                super::stats::collect(self, self.online_running()?, crate::guest_stats::is_brief(arguments))
            }
            Verb::Paths => Ok(self.tell_paths()),
            Verb::Pause => self.button("stop", "paused by an administrator"),
            Verb::Resume => {
                self.online_running()?.wake()?;
                self.unsave()?;
                let resumed = self.button("cont", "resumed by an administrator")?;
                self.kept_stopped = false;
                Ok(resumed)
            }
            Verb::Reset => self.button("system_reset", "reset by an administrator"),
            Verb::Powerdown => self.button("system_powerdown", "power button pressed by an administrator"),
            Verb::Start => {
                // It may have shut itself down since the last look.
                let _ = csv_resource_api::api::Resource::looks_alive(self);
                // Any other machine that does not run is offline, and perhaps online elsewhere.
                if !self.off {
                    return Err(Failure::new("the guest has not shut itself down; use csvctl vm start"));
                }
                csv_resource_api::api::Resource::online(self)?;
                Ok(json!({}))
            }
            Verb::Shutdown => Ok(self.offline_by(OfflineAction::Shutdown)),
            Verb::Save => {
                if self.state_path().is_none() {
                    return Err(Failure::Config(
                        "the VM has no disk to store the saved state next to; set save_dir".into(),
                    ));
                }
                Ok(self.offline_by(OfflineAction::Save))
            }
            Verb::Kill => Ok(self.offline_by(OfflineAction::Kill)),
            Verb::PingAgent => self.ping_agent(),
            Verb::Freeze if !self.config.guest_agent => {
                Ok(json!(Freezing { frozen: false, is_pending: false }))
            }
            Verb::Freeze => self.reach_agent().and_then(|socket| self.agent.freeze(&socket, arguments)),
            Verb::Thaw => self.reach_agent().and_then(|socket| self.agent.thaw(&socket, arguments)),
            Verb::DiscardSaved => Ok(json!({ "discarded": self.discard_saved()? })),
            Verb::Screendump => self.screendump(arguments),
            Verb::Qmp => self.raw(arguments),
            Verb::Incoming => self.incoming(arguments),
            Verb::Migrate => {
                disk_move::refuse_during(self, "migrate the guest")?;
                self.agent.release(&self.agent_socket(), || false);
                self.migrate(arguments)
            }
            Verb::Arrived => self.arrived(arguments),
            Verb::Hold => self.hold(),
            Verb::TakeBack => self.take_back().map(|()| json!({})),
            Verb::Migrated => self.migrated(),
            Verb::CancelIncoming => self.cancel_incoming(),
            Verb::GiveBack => Err(VERBS.unsupported(name)),
        }
    }

    fn reach_agent(&mut self) -> Result<super::agent::Socket, Failure> {
        if !self.config.guest_agent {
            return Err(Failure::Config("the VM has no guest agent; set guest_agent=true".into()));
        }
        self.online_running()?;
        self.follow_guest();
        Ok(self.agent_socket())
    }

    fn ping_agent(&mut self) -> Result<Value, Failure> {
        let socket = self.reach_agent()?;
        if self.agent.is_busy() {
            return Err(Failure::new("the guest agent is freezing or thawing the guest's file systems"));
        }
        socket.ping().map_err(|why| Failure::new(format!("cannot reach the guest agent: {why}")))
    }

    fn screendump(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let path = arguments["path"].as_str().filter(|path| path.starts_with('/'));
        let path = path.ok_or_else(|| Failure::Config("screendump needs an absolute path".into()))?;
        self.picture(Path::new(path))?;
        Ok(json!({ "path": path }))
    }

    /// Writes a picture of the screen.
    fn picture(&self, path: &Path) -> Result<(), Failure> {
        let running = self.online_running()?;
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        let file = file.map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
        let set = running.monitor.add(&file, QUICK).map_err(Failure::new)?;
        let written = running.ask("screendump", json!({ "filename": format!("/dev/fdset/{set}") }));
        // Whether it was written or not, QEMU needs the file no more.
        let _ = running.ask("remove-fd", json!({ "fdset-id": set }));
        written.map(drop)
    }

    fn offline_by(&mut self, action: OfflineAction) -> Value {
        self.next_offline = Some(action);
        json!({})
    }

    /// A QEMU whose guest is here, not one that waits for a guest or has sent it away.
    pub(super) fn online_running(&self) -> Result<&super::running::Running, Failure> {
        let running = self.running()?;
        match running.phase {
            Phase::Running => Ok(running),
            Phase::Starting | Phase::Incoming | Phase::Migrated | Phase::Off => {
                Err(Failure::new("the guest is not on this node now: it is being moved"))
            }
        }
    }

    fn button(&self, command: &str, event: &str) -> Result<Value, Failure> {
        self.online_running()?.ask_within(command, json!({}), super::running::SLOW)?;
        self.context.event(EventLevel::Info, event);
        Ok(json!({}))
    }

    fn raw(&self, arguments: &Value) -> Result<Value, Failure> {
        let command = arguments["execute"].as_str();
        let command = command.ok_or_else(|| Failure::Config("qmp needs \"execute\"".into()))?;
        let given = arguments.get("arguments").cloned().unwrap_or_else(|| json!({}));
        self.running()?.ask_within(command, given, QMP_LIMIT)
    }

    fn tell_status(&mut self) -> Result<GuestStatus, Failure> {
        // Starting consumes the saved state. The status of a running guest must not wait for a volume, since a `Terminate` would
        // wait behind it.
        let saved = self.running.is_none() && self.find_state().is_some();
        let Some(running) = &self.running else {
            return Ok(GuestStatus { saved_state: saved, ..GuestStatus::of("off") });
        };
        if let Some(why) = running.watch.end() {
            return Ok(GuestStatus { why: Some(why), saved_state: saved, ..GuestStatus::of("ended") });
        }
        let phase = match running.phase {
            Phase::Starting => reply::Phase::Starting,
            Phase::Running => reply::Phase::Running,
            Phase::Incoming => reply::Phase::Incoming,
            Phase::Migrated => reply::Phase::Migrated,
            Phase::Off => reply::Phase::Off,
        };
        let is_held = self.stall.is_holding();
        let polled = (!is_held && phase == reply::Phase::Running).then(|| self.poll()).transpose()?;
        let running = self.running()?;
        let status = match polled {
            Some(Polled::Status(status)) => GuestStatus::of(&status),
            Some(Polled::Hung(why)) => {
                let was_paused =
                    running.watch.is_paused(|| Err(())) == Ok(true) && !running.watch.is_io_stopped();
                GuestStatus::of(if was_paused { "paused" } else { "running" }).hung(why)
            }
            None if is_held => GuestStatus::of("paused"),
            Some(Polled::WaitsForStorage) | None => GuestStatus::of(&running.status()?),
        };
        let why = running.watch.is_io_stopped().then(|| running.watch.io_stopped());
        Ok(GuestStatus {
            phase: Some(phase),
            pid: Some(running.process.pid()),
            hardware: Some(GuestHardware::of(&running.hardware)?),
            properties: Some(super::pending::public(&self.config.properties)),
            why: status.why.clone().or(why).or(is_held.then(|| crate::stall::REASON.to_owned())),
            last_failure: self.last_failure.clone(),
            is_frozen: self.agent.may_be_frozen(),
            saved_state: saved,
            ..status
        })
    }

    fn tell_paths(&self) -> Value {
        let place = &self.place;
        let socket = self.config.screen_socket().map(|_| place.screen_socket().display().to_string());
        json!({
            "screen": socket.or_else(|| self.config.vnc.clone()),
            "serial": place.serial(), "monitor": place.admin(), "agent": place.agent(), "log": place.log(),
            "saved_state": self.state_path(),
        })
    }
}
