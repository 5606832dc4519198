//! Verbs of a domain. Those of moves are called by the owner of its group.

use super::domain::{Domain, Phase};
use crate::api::{Failure, Resource};
use serde_json::{Value, json};

/// Verbs, with what they do.
pub(super) const VERBS: [(&str, &str); 16] = [
    ("paths", "where its screen and its serial line are: {}"),
    ("status", "what the domain does: {}"),
    ("pause", "stops the guest's processors; the resource stays online: {}"),
    ("resume", "lets a paused guest go on: {}"),
    ("reset", "the reset button: {}"),
    ("powerdown", "the power button, pressed once: {}"),
    ("start", "starts a guest again that shut itself down (on_guest_shutdown=stay): {}"),
    ("kill", "the next offline ends the guest at once: {}"),
    (
        "give-back",
        "libvirt gets the domain back: the next offline, within a minute, leaves the guest running: {}",
    ),
    ("incoming", "target of a live migration: waits for the guest: {listen}"),
    ("migrate", "source: sends the guest: {uri}"),
    ("arrived", "target: waits until the guest is there, and lets it go on: {wait_ms, paused}"),
    ("hold", "source: the guest that was sent away is not lost, its move goes on: {}"),
    ("take-back", "source: has a guest sent back that goes on nowhere: {}"),
    ("migrated", "source: forgets a guest that goes on elsewhere: {}"),
    ("cancel-incoming", "target: no longer waits: {}"),
];

/// Verbs that are virsh's, under its name for them.
const BUTTONS: [(&str, &str); 4] =
    [("pause", "suspend"), ("resume", "resume"), ("reset", "reset"), ("powerdown", "shutdown")];

impl Domain {
    pub(super) fn verb(&mut self, verb: &str, arguments: &Value) -> Result<Value, Failure> {
        if let Some((_, button)) = BUTTONS.iter().find(|(name, _)| *name == verb) {
            if self.phase() != Some(Phase::Running) {
                return Err(Failure::new("the guest does not run on this node now"));
            }
            self.virsh.ask(&[*button, &self.here()?.uuid])?;
            return Ok(json!({}));
        }
        match verb {
            "status" => return self.status(),
            "start" if self.phase() == Some(Phase::Off) => self.online()?,
            "start" => {
                return Err(Failure::new("the guest has not shut itself down; use `csvctl vm start`"));
            }
            "paths" => {
                let uuid = self.here()?.uuid.clone();
                let told = |what| self.virsh.ask(&[what, &uuid]).ok().map(|said| said.trim().to_owned());
                return Ok(json!({ "screen": told("vncdisplay"), "serial": told("ttyconsole") }));
            }
            "kill" => self.kills_next = true,
            "give-back" => self.give_back()?,
            "incoming" => return self.incoming(arguments),
            "migrate" => return self.migrate(arguments),
            "arrived" => return self.arrived(arguments),
            "hold" if self.phase() == Some(Phase::Migrated) => self.enter_phase(Phase::Migrated)?,
            "hold" => return Err(Failure::new("the guest has not been sent away from this node")),
            "take-back" => self.take_back()?,
            "migrated" => return self.leave(Phase::Migrated),
            "cancel-incoming" => return self.leave(Phase::Incoming),
            other => {
                let known: Vec<&str> = VERBS.iter().map(|(verb, _)| *verb).collect();
                return Err(Failure::Unsupported(format!(
                    "a guest of libvirt cannot \"{other}\"; it can {}",
                    known.join(", ")
                )));
            }
        }
        Ok(json!({}))
    }

    fn status(&self) -> Result<Value, Failure> {
        let Some(here) = &self.here else { return Ok(json!({ "status": "off" })) };
        let state = self.virsh.state(&here.uuid)?;
        // The owner of a group takes a paused guest for one that is whole.
        let word = match &state {
            Some(state) if state.is_between() => "inmigrate",
            Some(state) => state.word.as_str(),
            None => "off",
        };
        Ok(json!({
            "status": word,
            "why": state.as_ref().filter(|state| state.is_paused()).map(|state| &state.reason),
            "phase": here.phase,
            "pid": here.qemu.map(|qemu| qemu.pid),
            "domain": here.domain,
            "uuid": here.uuid,
            "hardware": { "disks": here.disks },
        }))
    }
}
