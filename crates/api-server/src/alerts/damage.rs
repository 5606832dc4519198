//! The alert for a damaged file system. It lasts until a check or repair clears the record, also while the volume is
//! offline.

use super::alert;
use csv_api_client::model::{Alert, AlertKind};
use csv_cluster::db::ClusterDb;
use csv_cluster::db::volume::health::{damage, repair_advice};

pub(super) fn alerts(db: &ClusterDb) -> Vec<Alert> {
    let damaged = db.volumes.keys().filter_map(|name| Some((name, damage(db, name)?)));
    damaged
        .map(|(name, what)| {
            let text = format!("The file system of {} is damaged: {what}", db.volumes[name].directory());
            let next = format!(
                "The volume cannot be moved, and a failover may fail. As soon as possible, {}.",
                repair_advice(name)
            );
            alert(AlertKind::VolumeDamaged, name, text, &next)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::model::Severity;
    use csv_cluster::db::Command;
    use csv_cluster::db::volume::health::damage_key;

    #[test]
    fn damage_is_an_error_also_while_the_volume_is_offline() {
        let mut bed = csv_requests::testbed::Bed::nodes(3);
        bed.volume("A", 1);
        assert!(alerts(&bed.db).is_empty());
        bed.ok(Command::Property { key: damage_key("A"), value: Some("bad inode".into()) });
        bed.ok(Command::VolumeOffline { name: "A".into(), reason: "test".into() });
        let found: Vec<_> = alerts(&bed.db).into_iter().map(|alert| (alert.kind, alert.severity)).collect();
        assert_eq!(found, [(AlertKind::VolumeDamaged, Severity::Error)]);
    }
}
