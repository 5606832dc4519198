//! What this node knows about the file system of its latest ownership, for csvd. It outlasts the mount, because
//! corruption can be what ends the ownership.

use crate::events::Events;
use csv_coordinator::backing::Damage;
use csv_types::Epoch;
use csv_types::admin::FsHealth;
use parking_lot::Mutex;
use std::sync::Arc;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Health(Mutex<Option<Mount>>);

#[derive(Debug)]
struct Mount {
    epoch: Epoch,
    damage: Arc<Damage>,
    was_checked: bool,
    is_label_lost: bool,
    is_reported: bool,
}

impl Health {
    /// The file system is mounted. `was_checked`: a complete check just before left no errors.
    pub(crate) fn watch(&self, epoch: Epoch, damage: Arc<Damage>, was_checked: bool) {
        *self.0.lock() = Some(Mount { epoch, damage, was_checked, is_label_lost: false, is_reported: false });
    }

    /// The label is missing or damaged. The mount continues to work, but no node could take the volume over.
    pub(crate) fn note_lost_label(&self, epoch: Epoch) {
        if let Some(mount) = self.0.lock().as_mut().filter(|mount| mount.epoch == epoch) {
            mount.is_label_lost = true;
        }
    }

    /// The present state. Damage is logged as an event once per mount.
    pub(crate) fn status(&self, events: &Events) -> Option<FsHealth> {
        let mut mount = self.0.lock();
        let mount = mount.as_mut()?;
        let label = mount
            .is_label_lost
            .then(|| "the label at the end of the LUN was found missing or damaged".to_owned());
        let Some(what) = mount.damage.found().or(label) else {
            return mount.was_checked.then_some(FsHealth::Checked { epoch: mount.epoch });
        };
        if !std::mem::replace(&mut mount.is_reported, true) {
            let text = format!("the file system is damaged: {what}; see this node's kernel log");
            events.report("file-system-damaged", text);
        }
        Some(FsHealth::Damaged { epoch: mount.epoch, what })
    }
}
