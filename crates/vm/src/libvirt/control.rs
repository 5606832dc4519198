//! Verbs of a domain. Those of moves are called by the owner of its group.

use super::agent::DomainAgent;
use super::domain::{Domain, Phase};
use crate::reply::{Freezing, GuestHardware, GuestStatus};
use crate::verb::{Verb, Verbs};
use crate::{devices, disk_move};
use csv_resource_api::api::{Failure, Resource};
use serde_json::{Value, json};

pub(super) const VERBS: Verbs = Verbs {
    owner: "a libvirt guest",
    lacks: &[Verb::Shutdown, Verb::Save, Verb::DiscardSaved, Verb::Screendump, Verb::Qmp],
    own_help: &[
        (Verb::Paths, "show the addresses of the display and serial console: {}"),
        (Verb::Status, "show the state of the domain: {}"),
        (Verb::Incoming, "live migration target: wait for the guest: {listen}"),
        (Verb::Migrate, "source: send the guest: {uri}"),
        (Verb::TakeBack, "source: migrate back a guest that was not resumed on any node: {}"),
        (Verb::Migrated, "source: forget a guest that now runs on another node: {}"),
    ],
};

impl Domain {
    pub(super) fn verb(&mut self, name: &str, arguments: &Value) -> Result<Value, Failure> {
        let verb = Verb::named(name).ok_or_else(|| VERBS.unsupported(name))?;
        self.pause.check_verb(verb)?;
        self.stall.check_verb(verb)?;
        self.hang.before_verb(self.guest_qemu(), verb)?;
        if !verb.ignores_disks() {
            disk_move::settle_switch(self)?;
        }
        match verb {
            Verb::Pause => self.press("suspend")?,
            Verb::Resume => self.press("resume").inspect(|()| self.agent.note_pause())?,
            Verb::Reset => self.press("reset")?,
            Verb::Powerdown => self.press("shutdown")?,
            Verb::Status => return self.status().map(|status| json!(status)),
            Verb::Stats => return super::stats::collect(self, crate::guest_stats::is_brief(arguments)),
            Verb::Start if self.phase() == Some(Phase::Off) => self.online()?,
            Verb::Start => {
                return Err(Failure::new("the guest has not shut itself down; use `csvctl vm start`"));
            }
            Verb::Paths => {
                let uuid = self.here()?.uuid.clone();
                let told = |what| self.virsh.ask(&[what, &uuid]).ok().map(|said| said.trim().to_owned());
                return Ok(json!({ "screen": told("vncdisplay"), "serial": told("ttyconsole") }));
            }
            Verb::ChangeDevice => return self.change_device(devices::arguments(name, arguments)?),
            Verb::GrowDisk => return self.grow_disk(devices::arguments(name, arguments)?),
            Verb::MoveDisk => return disk_move::run(self, arguments),
            Verb::Kill => self.kills_next = true,
            Verb::GiveBack => self.give_back()?,
            Verb::Incoming => return self.incoming(arguments),
            // Unlike `qemu-agent-command`, this query does not mark the domain as tainted.
            Verb::PingAgent => drop(self.virsh.ask(&["domtime", &self.here()?.uuid])?),
            Verb::Freeze if !self.has_agent()? => {
                return Ok(json!(Freezing { frozen: false, is_pending: false }));
            }
            Verb::Freeze => return self.agent.freeze(&self.agent_channel()?, arguments),
            Verb::Thaw => return self.agent.thaw(&self.agent_channel()?, arguments),
            Verb::Migrate => {
                disk_move::refuse_during(self, "migrate the guest")?;
                self.agent.release(&self.agent_channel()?, || false);
                return self.migrate(arguments);
            }
            Verb::Arrived => return self.arrived(arguments).inspect(|_| self.agent.note_arrival()),
            Verb::Hold if self.phase() == Some(Phase::Migrated) => self.enter_phase(Phase::Migrated)?,
            Verb::Hold => return Err(Failure::new("the guest has not been migrated from this node")),
            Verb::TakeBack => self.take_back()?,
            Verb::Migrated => return self.leave(Phase::Migrated),
            Verb::CancelIncoming => return self.leave(Phase::Incoming),
            Verb::Shutdown | Verb::Save | Verb::DiscardSaved | Verb::Screendump | Verb::Qmp => {
                return Err(VERBS.unsupported(name));
            }
        }
        Ok(json!({}))
    }

    /// Runs a command of virsh on the guest.
    fn press(&self, button: &str) -> Result<(), Failure> {
        if self.phase() != Some(Phase::Running) {
            return Err(Failure::new("the guest does not run on this node now"));
        }
        let uuid = &self.here()?.uuid;
        // libvirt refuses to resume a guest that runs, as one does whose process was just continued.
        let runs =
            || self.virsh.state(uuid).is_ok_and(|state| state.is_some_and(|state| state.word == "running"));
        if button != "resume" || !(self.wake(uuid)? || runs()) {
            self.virsh.ask(&[button, uuid])?;
        }
        Ok(())
    }

    fn has_agent(&self) -> Result<bool, Failure> {
        Ok(self.virsh.ask(&["dumpxml", &self.here()?.uuid])?.contains("org.qemu.guest_agent.0"))
    }

    pub(super) fn agent_channel(&self) -> Result<DomainAgent, Failure> {
        Ok(DomainAgent { virsh: self.virsh.steadfast(), uuid: self.here()?.uuid.clone() })
    }

    pub(super) fn tend_agent(&mut self) {
        if let Some(channel) = self.agent_channel().ok().filter(|_| self.phase() == Some(Phase::Running)) {
            self.agent.tend(&channel, std::time::Instant::now());
        }
    }

    fn status(&self) -> Result<GuestStatus, Failure> {
        let Some(here) = &self.here else { return Ok(GuestStatus::of("off")) };
        let state = if self.stall.is_holding() {
            Some(super::virsh::State { word: "paused".to_owned(), reason: crate::stall::REASON.to_owned() })
        } else {
            self.virsh.state(&here.uuid)?
        };
        // The owner of a group takes a paused guest for one that is whole.
        let word = match &state {
            Some(state) if state.is_between() => "inmigrate",
            Some(state) => state.word.as_str(),
            None => "off",
        };
        let inodes = here.qemu.map(|qemu| super::inodes::open_in(qemu.pid, here.disks.values()));
        let hardware = json!({ "disks": here.disks, "superseded": here.superseded, "inodes": inodes });
        let status = GuestStatus {
            why: state.as_ref().filter(|state| state.is_paused()).map(|state| state.reason.clone()),
            phase: Some(here.phase),
            is_frozen: self.agent.may_be_frozen(),
            pid: here.qemu.map(|qemu| qemu.pid),
            domain: Some(here.domain.clone()),
            uuid: Some(here.uuid.clone()),
            hardware: Some(GuestHardware::of(&hardware)?),
            ..GuestStatus::of(word)
        };
        Ok(match self.guest_qemu().and_then(crate::hang::stopped) {
            Some(why) => status.hung(why),
            None => status,
        })
    }
}
