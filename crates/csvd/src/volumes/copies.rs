//! Tells a volume's LUN from a snapshot or clone of it, which has the same label. A node that used a copy would read old data and lose its
//! writes. The owner's disk heartbeat advances only on the LUN, so before a registration it is compared with:
//!
//! * the owner's last report, which is a few seconds old;
//! * a record in the database (`volume.<name>.sign`). The owner renews it every minute with the value of a minute ago, which has left
//!   any volatile cache.
//!
//! A copy may be younger than the report, so the disk is then watched until its heartbeat advances.

use crate::node::{LocalNode, Reports};
use csv_cluster::db::volume::health::{noted_sign, sign_key};
use csv_cluster::db::{ClusterDb, Command, NodeState, Volume};
use csv_lun::{Lun, LunOptions};
use csv_types::LifeSign;
use std::path::Path;
use std::time::{Duration, Instant};

const NOTE_EVERY: Duration = Duration::from_secs(60);

/// A disk that is not the volume's LUN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WrongDisk {
    pub(crate) what: String,
    /// How that is known, and what the administrator can do.
    pub(crate) to_do: String,
    /// The disk heartbeat of a copy.
    pub(crate) stands_at: Option<LifeSign>,
}

/// Decides when to record the owner's disk heartbeat, and which value.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// The last sample, and its time.
    last: Option<(Instant, LifeSign)>,
}

impl Notes {
    pub(crate) fn due(&mut self, sign: LifeSign, now: Instant) -> Option<LifeSign> {
        match self.last {
            Some((_, before)) if before.epoch == sign.epoch => {}
            // The label has had the epoch since before the mount.
            Some(_) | None => {
                self.last = Some((now, sign));
                return Some(LifeSign { beat: 0, ..sign });
            }
        }
        let (at, before) = self.last?;
        (now.duration_since(at) >= NOTE_EVERY).then(|| {
            self.last = Some((now, sign));
            before
        })
    }
}

/// The note never decreases: a lower one would let an older copy pass for the LUN.
pub(super) fn sign_note(db: &ClusterDb, volume: &str, sign: LifeSign) -> Option<Command> {
    let is_higher = noted_sign(db, volume).is_none_or(|noted| noted < sign);
    is_higher.then(|| db.replace_property(&sign_key(volume), Some(sign.to_string())))
}

/// The name of an owner that is up, and whose report has not arrived yet.
pub(crate) fn unreported_owner(local: &LocalNode, reports: &Reports, volume: &str) -> Option<String> {
    let (owner, name) = {
        let db = local.db.read();
        let owner = db.volumes.get(volume)?.owner.filter(|owner| *owner != local.me())?;
        let node = db.nodes.get(&owner).filter(|node| node.state == NodeState::Up)?;
        (owner, node.name.clone())
    };
    (!reports.has(owner)).then_some(name)
}

/// A disk heartbeat that the LUN has certainly reached, if one is known.
pub(super) fn known_sign(local: &LocalNode, reports: &Reports, volume: &Volume) -> Option<LifeSign> {
    let noted = noted_sign(&local.db.read(), &volume.name);
    let owner = volume.owner.filter(|owner| *owner != local.me());
    let told = owner.and_then(|owner| reports.volume(owner, &volume.name)?.life_sign);
    noted.max(told.filter(|sign| sign.epoch == volume.epoch))
}

pub(crate) fn is_lun(local: &LocalNode, reports: &Reports, volume: &str, device: &Path) -> bool {
    let volume = local.db.read().volumes.get(volume).cloned();
    volume.is_some_and(|volume| wrong_disk(&volume, device, known_sign(local, reports, &volume)).is_none())
}

/// `None` if nothing shows that the device is not the volume's LUN. May block.
pub(crate) fn wrong_disk(volume: &Volume, device: &Path, known: Option<LifeSign>) -> Option<WrongDisk> {
    let lun = Lun::open(device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
    // A storage may show nothing to a node that is not registered.
    csv_lun::label::label_area_at(lun.capacity_bytes())?;
    // csvfs reports an unreadable label.
    let (disk, name) = (device.display(), &volume.name);
    let Some((label, sign)) = csv_lun::label::read_sign(&lun).ok()? else {
        let what = format!("{disk} has no volume label");
        let to_do = format!(
            "if the LUN of {name} has grown, this node has not detected the new size yet and will rescan \
                 automatically; if the label was lost, run `csvctl volume offline {name}` and `csvctl volume \
                 repair {name}`; otherwise correct [local.luns] on this node"
        );
        return Some(WrongDisk { what, to_do, stands_at: None });
    };
    if label.volume_id != volume.id {
        let what = format!("{disk} is another volume (\"{}\", {})", label.name, label.volume_id);
        let to_do = "correct [local.luns] on this node".to_owned();
        return Some(WrongDisk { what, to_do, stands_at: None });
    }
    let known = known.filter(|known| sign < *known)?;
    let to_do = format!(
        "it has the label of {name} but is at {sign}, whereas the volume was previously at {known}. Remove \
             it from this node or correct [local.luns]; to use it as a separate volume, run `csvctl volume \
             create --keep-data`"
    );
    let what = format!("{disk} is a copy of the LUN (snapshot or clone)");
    Some(WrongDisk { what, to_do, stands_at: Some(sign) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n};
    use csv_types::Epoch;

    #[test]
    fn a_late_note_does_not_lower_the_sign() {
        let mut bed = Bed::nodes(1);
        let sign = |epoch, beat| LifeSign { epoch: Epoch(epoch), beat };
        let late = sign_note(&bed.db, "V", sign(3, 7)).unwrap();
        bed.ok(sign_note(&bed.db, "V", sign(4, 0)).unwrap());
        bed.db.apply(&late.by(n(1), bed.now)).unwrap_err();
        assert_eq!(noted_sign(&bed.db, "V"), Some(sign(4, 0)));
        assert_eq!(sign_note(&bed.db, "V", sign(3, 7)), None);
    }

    #[test]
    fn the_sign_of_a_minute_ago_is_noted_and_a_new_epoch_at_once() {
        let (mut notes, start) = (Notes::default(), Instant::now());
        let sign = |epoch, beat| LifeSign { epoch: Epoch(epoch), beat };
        assert_eq!(notes.due(sign(3, 7), start), Some(sign(3, 0)));
        assert_eq!(notes.due(sign(3, 50), start + NOTE_EVERY / 2), None);
        assert_eq!(notes.due(sign(3, 67), start + NOTE_EVERY), Some(sign(3, 7)));
        assert_eq!(notes.due(sign(3, 127), start + 2 * NOTE_EVERY), Some(sign(3, 67)));
        assert_eq!(notes.due(sign(5, 1), start + 2 * NOTE_EVERY), Some(sign(5, 0)));
    }
}
