//! When a `Failed` volume is tried again.
//!
//! A failed start does not tell a storage outage from a damaged file system. So the first retries come soon, which ends a
//! short outage without a command, and later ones only after `failed_retry_ms`, so that a damaged file system is not mounted
//! over and over. A long outage shows in the reports of the nodes: the volume then waits as `Offline` and uses no retries.

use super::candidates::Planner;
use crate::db::{ClusterDb, Command, Volume, VolumeState, times_failed_key};

/// Wait before a quick retry, in milliseconds. Leaves time to mount the volume and start its VMs within a minute.
pub(super) const QUICK_RETRY_MS: u64 = 20_000;
/// Quick retries until the volume has been online again.
pub(super) const QUICK_RETRIES: u64 = 30;

/// How often the volume has become `Failed` since it was last online or taken offline.
#[must_use]
pub fn times_failed(db: &ClusterDb, volume: &Volume) -> u64 {
    db.properties.get(&times_failed_key(&volume.name)).and_then(|times| times.parse().ok()).unwrap_or(0)
}

impl Planner<'_> {
    /// Failed starts on each possible owner after which the volume is `Failed`. A retry is one attempt on each.
    pub(super) fn attempts_max(&self, volume: &Volume) -> usize {
        if times_failed(self.db, volume) > 0 {
            return 1;
        }
        usize::try_from(self.db.settings.start_failures_max).unwrap_or(usize::MAX)
    }

    /// Makes the volume `Failed`, and counts that.
    pub(super) fn fail(&mut self, volume: &Volume, reason: String) {
        let (name, from_epoch) = (volume.name.clone(), volume.epoch);
        self.commands.push(Command::VolumeFail { name, from_epoch, reason });
        let value = Some(times_failed(self.db, volume).saturating_add(1).to_string());
        self.commands.push(Command::Property { key: times_failed_key(&volume.name), value });
    }

    /// Resets the count of a volume that is online or was taken offline.
    pub(super) fn reset_retries(&mut self, volume: &Volume) {
        let key = times_failed_key(&volume.name);
        let is_over = volume.state == VolumeState::Online || !volume.want_online;
        if is_over && self.db.properties.contains_key(&key) {
            self.commands.push(Command::Property { key, value: None });
        }
    }

    /// True if a `Failed` volume has waited long enough.
    pub(super) fn is_retry_due(&self, volume: &Volume) -> bool {
        let retry_ms = self.db.settings.failed_retry_ms;
        // False if no node can own it now, or if one can that has not tried it.
        let is_unchanged = self.best(volume, None).is_ok_and(|node| volume.failures_on(node) > 0);
        let is_slow = is_unchanged && times_failed(self.db, volume) > QUICK_RETRIES;
        let wait_ms = if is_slow { retry_ms } else { retry_ms.min(QUICK_RETRY_MS) };
        retry_ms > 0 && self.age_ms(volume.since_unix_ms) >= wait_ms
    }
}
