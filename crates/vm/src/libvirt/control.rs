//! Verbs of a domain. Those of moves are called by the owner of its group.

use super::agent::DomainAgent;
use super::domain::{Domain, Phase};
use crate::reply::{Freezing, GuestHardware, GuestStatus};
use crate::{agent, devices, disk_move};
use csv_resource_api::api::{Failure, Resource};
use serde_json::{Value, json};

/// Verbs, with what they do.
pub(super) const VERBS: [(&str, &str); 23] = [
    ("paths", "show the addresses of the display and serial console: {}"),
    ("status", "show the state of the domain: {}"),
    crate::guest_stats::VERB,
    ("pause", "pause the guest's CPUs; the resource stays online: {}"),
    ("resume", "resume a paused guest: {}"),
    ("reset", "reset the guest: {}"),
    ("powerdown", "press the power button once: {}"),
    ("start", "restart a guest that shut itself down (on_guest_shutdown=stay): {}"),
    crate::PING_AGENT,
    agent::FREEZE,
    agent::THAW,
    devices::CHANGE,
    devices::GROW,
    disk_move::VERB,
    ("kill", "make the next offline power off the guest immediately: {}"),
    (
        "give-back",
        "return the domain to libvirt; the next offline, if within a minute, leaves the guest running: {}",
    ),
    ("incoming", "live migration target: wait for the guest: {listen}"),
    ("migrate", "source: send the guest: {uri}"),
    ("arrived", "target: wait for the guest to arrive, then resume it: {wait_ms, paused}"),
    ("hold", "source: confirm that the migration of the sent guest is still in progress: {}"),
    ("take-back", "source: migrate back a guest that was not resumed on any node: {}"),
    ("migrated", "source: forget a guest that now runs on another node: {}"),
    ("cancel-incoming", "target: stop waiting for the guest: {}"),
];

/// Verbs that are virsh's, under its name for them.
const BUTTONS: [(&str, &str); 4] =
    [("pause", "suspend"), ("resume", "resume"), ("reset", "reset"), ("powerdown", "shutdown")];

impl Domain {
    pub(super) fn verb(&mut self, verb: &str, arguments: &Value) -> Result<Value, Failure> {
        if !["status", "stats", "paths", "kill", "ping-agent"].contains(&verb) {
            disk_move::settle_switch(self)?;
        }
        if let Some((_, button)) = BUTTONS.iter().find(|(name, _)| *name == verb) {
            if self.phase() != Some(Phase::Running) {
                return Err(Failure::new("the guest does not run on this node now"));
            }
            let uuid = &self.here()?.uuid;
            // libvirt refuses to resume a guest that runs, as one does whose process was just continued.
            let runs = || {
                self.virsh.state(uuid).is_ok_and(|state| state.is_some_and(|state| state.word == "running"))
            };
            if verb != "resume" || !(self.wake(uuid)? || runs()) {
                self.virsh.ask(&[*button, uuid])?;
            }
            if verb == "resume" {
                self.agent.note_pause();
            }
            return Ok(json!({}));
        }
        match verb {
            "status" => return self.status().map(|status| json!(status)),
            "stats" => return super::stats::collect(self, crate::guest_stats::is_brief(arguments)),
            "start" if self.phase() == Some(Phase::Off) => self.online()?,
            "start" => {
                return Err(Failure::new("the guest has not shut itself down; use `csvctl vm start`"));
            }
            "paths" => {
                let uuid = self.here()?.uuid.clone();
                let told = |what| self.virsh.ask(&[what, &uuid]).ok().map(|said| said.trim().to_owned());
                return Ok(json!({ "screen": told("vncdisplay"), "serial": told("ttyconsole") }));
            }
            "change-device" => return self.change_device(devices::arguments(verb, arguments)?),
            "grow-disk" => return self.grow_disk(devices::arguments(verb, arguments)?),
            "move-disk" => return disk_move::run(self, arguments),
            "kill" => self.kills_next = true,
            "give-back" => self.give_back()?,
            "incoming" => return self.incoming(arguments),
            // Unlike `qemu-agent-command`, this query does not mark the domain as tainted.
            "ping-agent" => drop(self.virsh.ask(&["domtime", &self.here()?.uuid])?),
            "freeze" if !self.has_agent()? => {
                return Ok(json!(Freezing { frozen: false, is_pending: false }));
            }
            "freeze" => return self.agent.freeze(&self.agent_channel()?, arguments),
            "thaw" => return self.agent.thaw(&self.agent_channel()?, arguments),
            "migrate" => {
                disk_move::refuse_during(self, "migrate the guest")?;
                self.agent.release(&self.agent_channel()?, || false);
                return self.migrate(arguments);
            }
            "arrived" => return self.arrived(arguments).inspect(|_| self.agent.note_arrival()),
            "hold" if self.phase() == Some(Phase::Migrated) => self.enter_phase(Phase::Migrated)?,
            "hold" => return Err(Failure::new("the guest has not been migrated from this node")),
            "take-back" => self.take_back()?,
            "migrated" => return self.leave(Phase::Migrated),
            "cancel-incoming" => return self.leave(Phase::Incoming),
            other => {
                let known: Vec<&str> = VERBS.iter().map(|(verb, _)| *verb).collect();
                return Err(Failure::Unsupported(format!(
                    "a libvirt guest does not support \"{other}\"; supported verbs: {}",
                    known.join(", ")
                )));
            }
        }
        Ok(json!({}))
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
