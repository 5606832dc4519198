//! Keeps the database's record of file system damage in step with what the owner's csvfs reports.

use crate::node::new_event;
use csv_cluster::db::volume::health::{damage, damage_key, move_refusal, repair_advice};
use csv_cluster::db::{ClusterDb, Command, EventKind, VolumeState};
use csv_types::NodeId;
use csv_types::admin::{FsHealth, RoleKind, RoleStatus};

/// Commands that record or clear damage. A report from an earlier ownership is ignored: a repair may have followed it.
pub(super) fn record(
    db: &ClusterDb,
    name: &str,
    health: &FsHealth,
    me: NodeId,
    now_unix_ms: u64,
) -> Vec<Command> {
    let owns =
        |epoch| db.volumes.get(name).is_some_and(|volume| (volume.owner, volume.epoch) == (Some(me), epoch));
    let property = |value| db.replace_property(&damage_key(name), value);
    match (health, damage(db, name)) {
        (FsHealth::Checked { epoch }, Some(_)) if owns(*epoch) => vec![property(None)],
        (FsHealth::Damaged { epoch, what }, None) if owns(*epoch) => {
            let what = format!("{what} on {}", db.node_name(me));
            let message = format!("the file system of {name} is damaged: {what}; {}", repair_advice(name));
            let event = new_event(EventKind::VolumeDamaged, now_unix_ms, Some(me), name, message);
            vec![property(Some(what)), Command::EventAdd { events: vec![event] }]
        }
        (FsHealth::Checked { .. } | FsHealth::Damaged { .. }, _) => Vec::new(),
    }
}

/// Cancels a move that was ordered before the damage was recorded.
pub(super) fn cancel_move(db: &ClusterDb, name: &str, status: &RoleStatus, me: NodeId) -> Option<Command> {
    let volume = db.volumes.get(name)?;
    let is_moving = volume.want_online && matches!(volume.state, VolumeState::Releasing { to: Some(_), .. });
    let is_mounted = volume.owner == Some(me) && status.role == RoleKind::Owner { epoch: volume.epoch };
    // An owner that was declared down has to stop instead, and the database would refuse the command.
    let reason = move_refusal(db, volume).filter(|_| is_moving && is_mounted && db.owner_stands(volume))?;
    Some(Command::VolumeReleaseCancelled { name: name.to_owned(), epoch: volume.epoch, node: me, reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n};

    #[test]
    fn a_late_report_neither_replaces_nor_clears_other_damage() {
        let mut bed = Bed::nodes(1);
        bed.volume("V", 1);
        let epoch = bed.db.volumes["V"].epoch;
        let report = |bed: &Bed, health| record(&bed.db, "V", &health, n(1), 0).remove(0);
        let damaged = |what: &str| FsHealth::Damaged { epoch, what: what.into() };

        let first = report(&bed, damaged("bad inode"));
        bed.ok(first.clone());
        let checked = report(&bed, FsHealth::Checked { epoch });
        bed.ok(checked.clone());
        assert_eq!(damage(&bed.db, "V"), None);
        bed.ok(report(&bed, damaged("bad directory")));

        for late in [first, checked] {
            bed.db.apply(&late.by(n(1), bed.now)).unwrap_err();
            assert_eq!(damage(&bed.db, "V"), Some("bad directory on n1"));
        }
    }
}
