//! What moving cannot mend does not move a volume. When the owner has trouble, and the one before had the
//! same as soon as it had the volume, the volume stays where it is, and the next move waits, for a time that
//! doubles. Why is said in an event and in a property of the volume, which `csvctl volume list` shows; both
//! go when the trouble does.
//!
//! Without this rule a cause that goes along with the volume (a kernel that refuses what every node does, a
//! damaged file system) has it go round the cluster, and every round fences a healthy node.

use super::candidates::Planner;
use crate::db::volume::lost_in_vain;
use crate::db::{Command, EventKind, NewEvent, Volume, VolumeState, stays_key, well_key};

/// First and longest wait before a move that will hardly help, in milliseconds.
const WAIT_MS_MIN: u64 = 5_000;
const WAIT_MS_MAX: u64 = 600_000;

/// How long a volume waits that so many owners in a row have lost at once, in milliseconds.
fn wait_ms(in_vain: u32) -> u64 {
    let doubled = in_vain.saturating_sub(1).min(16);
    WAIT_MS_MIN.saturating_mul(1 << doubled).min(WAIT_MS_MAX)
}

impl Planner<'_> {
    /// Does the volume stay with its owner for now, although that has trouble? `why` may name the owner.
    pub(super) fn stays(&mut self, volume: &Volume, why: &str) -> bool {
        let Some(owner) = volume.owner.filter(|_| volume.state == VolumeState::Online) else { return false };
        let shown = self.db.node_name(owner);
        let said = self.db.properties.get(&stays_key(&volume.name));
        let age_ms = self.age_ms(volume.since_unix_ms);
        let well_ms = self.db.well_ms(volume, self.view.now_unix_ms);
        let in_vain = lost_in_vain(&volume.losses, &crate::db::same_for_all(why, &shown), well_ms);
        let wait_ms = wait_ms(in_vain);
        if in_vain == 0 || age_ms >= wait_ms {
            return false;
        }
        let text = format!(
            "{why}, as did the previous owner: moving {} does not fix that, so it stays on {shown}, and \
             the next move is tried {} s after it arrived there",
            volume.name,
            wait_ms / 1000
        );
        if said != Some(&text) {
            self.say(volume, Some(text));
        }
        true
    }

    /// Nothing is wrong with the owner of a volume.
    pub(super) fn is_well(&mut self, volume: &Volume) {
        if self.db.properties.contains_key(&stays_key(&volume.name)) {
            self.say(volume, None);
            let value = Some(self.view.now_unix_ms.to_string());
            self.commands.push(Command::Property { key: well_key(&volume.name), value });
        }
    }

    /// Does a volume without an owner wait, because its file system failed on the last owners as soon as they
    /// had it?
    pub(super) fn waits_to_recover(&mut self, volume: &Volume) -> bool {
        // Whatever else happened since the last loss is another matter.
        let Some((last, before)) = volume.losses.split_last().filter(|(last, _)| last.epoch == volume.epoch)
        else {
            return false;
        };
        let in_vain = lost_in_vain(before, &last.why, last.well_ms);
        let wait_ms = wait_ms(in_vain);
        if in_vain == 0 || self.age_ms(volume.since_unix_ms) >= wait_ms {
            return false;
        }
        if !self.db.properties.contains_key(&stays_key(&volume.name)) {
            let text = format!(
                "{}, as on the previous owner: another node does not fix that, so the next one tries to recover {} {} s later",
                volume.state.reason(),
                volume.name,
                wait_ms / 1000
            );
            self.say(volume, Some(text));
        }
        true
    }

    fn say(&mut self, volume: &Volume, text: Option<String>) {
        let kind = EventKind::VolumeStays;
        if let Some(message) = text.clone() {
            let event = NewEvent {
                id: kind.id(),
                at_unix_ms: self.view.now_unix_ms,
                node: volume.owner,
                subject: volume.name.clone(),
                level: kind.level(),
                message,
            };
            self.commands.push(Command::EventAdd { events: vec![event] });
        }
        self.commands.push(Command::Property { key: stays_key(&volume.name), value: text });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_doubles_and_is_bounded() {
        assert_eq!([1, 2, 3, 8, 99].map(wait_ms), [5_000, 10_000, 20_000, 600_000, 600_000]);
    }
}
