//! Checks that the keys on the LUN are as the database says, and that the device is the LUN and not a copy.

use super::{VERIFY_EVERY, Worker};
use crate::volumes::copies::{self, WrongDisk};
use anyhow::Result;
use csv_cluster::agent::Outcome;
use csv_types::LifeSign;
use csv_types::admin::{RoleKind, RoleStatus};
use std::time::Duration;

/// Between checks for fenced keys that have reappeared.
const KEYS_EVERY: Duration = Duration::from_secs(5);

impl Worker {
    /// Checks that the coordinator's key is still registered.
    pub(super) fn verify(&mut self, status: Option<&RoleStatus>) {
        let owns = matches!(status.map(|status| status.role), Some(RoleKind::Owner { .. }));
        if !owns
            || self.executor.registered().is_none()
            || self.node.clock.since(self.verified) < VERIFY_EVERY
        {
            return;
        }
        self.verified = self.node.clock.now();
        let key = self.own_key(&self.node.db.read());
        let (Some(key), Some(fencing), Some(lun)) = (key, &mut self.fencing, &self.agent.lun) else {
            return;
        };
        let has_key = fencing.has_key(key);
        if has_key.is_none() {
            fencing.reopen(lun.path());
        } else if has_key == Some(false) {
            self.executor.lose_key();
        } else if self.node.clock.since(self.seen_keys) >= KEYS_EVERY {
            self.seen_keys = self.node.clock.now();
            let checked = fencing.keep_reserved(key).and_then(|holder| self.fence_leftovers(key, holder));
            if let Err(error) = checked {
                tracing::warn!(volume = self.name, "cannot check the keys on the LUN: {error:#}");
            }
        }
    }

    /// Removes the keys that have outlived a fence or their session. `holder` is the key that holds the reservation.
    fn fence_leftovers(&self, own: u64, holder: Option<u64>) -> Result<()> {
        let Some(fencing) = &self.fencing else { return Ok(()) };
        let Outcome::Keys(keys) = fencing.read_keys()? else { return Ok(()) };
        let name = &self.name;
        let (mut victims, superseded) = {
            let db = self.node.db.read();
            let Some(volume) = db.volumes.get(name) else { return Ok(()) };
            (db.returned_keys(volume, &keys), holder.filter(|&key| db.is_superseded(volume, key, &keys)))
        };
        if !victims.is_empty() {
            let text = format!("{} fenced keys have reappeared on the LUN; removing them", victims.len());
            self.node.event(name, "fence", text);
        }
        // Linux's target refuses a node's writes and preempts while an earlier session of that node holds the reservation.
        if let Some(key) = superseded.filter(|key| !victims.contains(key)) {
            let text = format!("a node's earlier key {key:#x} still holds the reservation; taking it over");
            self.node.event(name, "fence", text);
            victims.push(key);
        }
        if victims.is_empty() {
            return Ok(());
        }
        fencing.preempt(own, &victims).map(drop)
    }

    /// Returns whether the device is a copy or another volume's LUN. It is then neither registered on nor used.
    pub(super) fn refuse_wrong_disk(&self) -> bool {
        let volume = self.node.db.read().volumes.get(&self.name).cloned();
        let (Some(lun), Some(volume)) = (&self.agent.lun, volume) else { return false };
        let known = copies::known_sign(&self.node, &self.reports, &volume);
        let Some(WrongDisk { what, to_do, stands_at }) = lun.wrong_disk(&volume, known) else { return false };
        let text = format!("{what}: {to_do}. Until then, this node's I/O is redirected through the owner");
        self.node.event(&self.name, "wrong-disk", text);
        self.agent.state.lock().wrong_disk = Some(what);
        if let Some(sign) = stands_at {
            // So that the copy is also recognized when the volume has no owner.
            self.record_sign(LifeSign { beat: sign.beat + 1, ..sign });
        }
        true
    }

    /// A copy that was made just before the registration matched the owner's last report. Only on the LUN does the heartbeat advance.
    pub(super) fn watch_disk(&mut self, status: Option<&RoleStatus>) {
        let follows = matches!(status.map(|status| status.role), Some(RoleKind::Follower { .. }));
        let (Some(before), Some(lun), true) = (self.stood_at, &self.agent.lun, follows) else { return };
        if lun.disk_heartbeat().is_some_and(|now| now > before) || self.refuse_wrong_disk() {
            self.stood_at = None;
        }
    }
}
