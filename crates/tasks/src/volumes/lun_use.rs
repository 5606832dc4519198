//! What the cluster uses a LUN for. The kernel knows only what this node holds at the moment, which leaves out an offline volume, the
//! disk witness and a disk resource of another node.

use csv_cluster::db::volume::health::noted_sign;
use csv_cluster::db::{ClusterDb, Witness};
use csv_lun::reservation::Reservations;
use csv_lun::witness;
use csv_types::config::LocalConfig;
use csv_types::{LifeSign, VolumeId};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

const RELEASE_LIMIT: Duration = Duration::from_secs(10);
const RELEASE_POLL: Duration = Duration::from_millis(50);

/// A use that forbids overwriting a LUN, even with `--force`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LunUse {
    /// The volume of this name.
    Volume(String),
    /// The disk witness.
    Witness,
    /// The `PhysicalDisk` resource of this name.
    Resource(String),
}

impl LunUse {
    /// Reads the device. One that cannot be read is recognised only by a resource's `device` property. For a witness that
    /// has just been removed, it waits until the holder has released it.
    #[must_use]
    pub fn of(config: &LocalConfig, db: &ClusterDb, device: &Path) -> Option<LunUse> {
        if let Some(resource) = resource_on(config, db, device) {
            return Some(LunUse::Resource(resource));
        }
        let lun = witness::open_for_reading(device).ok()?;
        if let Ok(header) = witness::read_header(&lun) {
            if matches!(db.quorum.witness, Witness::Disk { lun_id, .. } if lun_id == header.witness_id) {
                return Some(LunUse::Witness);
            }
            if header.cluster_id == db.id {
                await_release(device);
            }
        }
        let (label, sign) = csv_lun::label::read_sign(&lun).ok()??;
        volume_with(db, label.volume_id, sign).map(LunUse::Volume)
    }

    /// The error for a command that would overwrite the device.
    #[must_use]
    pub fn refusal(&self, device: &Path) -> String {
        let (what, next) = match self {
            LunUse::Volume(name) => (
                format!("it has the label of volume {name}, which is in the cluster"),
                format!(
                    "To give up that volume, take it offline and run `csvctl volume remove {name}`. If this LUN is a copy, \
                     relabel it first with `csvctl volume create --keep-data`"
                ),
            ),
            LunUse::Witness => (
                "it is the cluster's disk witness".to_owned(),
                "Choose another LUN, or run `csvctl quorum set --no-witness` first".to_owned(),
            ),
            LunUse::Resource(name) => (
                format!("it is the disk of resource {name}"),
                format!("Choose another LUN, or run `csvctl resource remove {name}` first"),
            ),
        };
        format!("{} is in use: {what}; nothing was changed. {next}", device.display())
    }
}

/// The holder of a removed witness writes until it learns of the removal, and then releases its reservation. A holder that has
/// crashed never does; that reservation is left to the caller.
fn await_release(device: &Path) {
    let Ok(lun) = Reservations::open(device) else { return };
    let deadline = Instant::now() + RELEASE_LIMIT;
    while lun.read_reservation().is_ok_and(|holder| holder.is_some()) && Instant::now() < deadline {
        std::thread::sleep(RELEASE_POLL);
    }
}

/// A disk heartbeat before the recorded one proves that the LUN is only a copy.
fn volume_with(db: &ClusterDb, id: VolumeId, sign: LifeSign) -> Option<String> {
    let volume = db.volumes.values().find(|volume| volume.id == id)?;
    noted_sign(db, &volume.name).is_none_or(|noted| sign >= noted).then(|| volume.name.clone())
}

fn resource_on(config: &LocalConfig, db: &ClusterDb, device: &Path) -> Option<String> {
    let number = |path: &Path| {
        path.metadata().ok().filter(|stat| stat.file_type().is_block_device()).map(|stat| stat.rdev())
    };
    let wanted = number(device)?;
    let is_wanted = |given: &String| {
        let path = if given.starts_with('/') {
            Some(Path::new(given))
        } else {
            config.luns.get(given).map(AsRef::as_ref)
        };
        path.and_then(number) == Some(wanted)
    };
    let mut disks = db.resources.values().filter(|resource| resource.kind == "PhysicalDisk");
    disks.find(|disk| disk.properties.get("device").is_some_and(is_wanted)).map(|disk| disk.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::volume::health::sign_key;
    use csv_requests::testbed::Bed;
    use csv_types::Epoch;

    #[test]
    fn only_a_proven_copy_of_a_listed_volume_may_be_overwritten() {
        let mut bed = Bed::nodes(1);
        bed.volume("V", 1);
        let (id, sign) = (bed.db.volumes["V"].id, |beat| LifeSign { epoch: Epoch(3), beat });
        assert_eq!(volume_with(&bed.db, id, sign(0)).as_deref(), Some("V"));
        bed.ok(bed.db.replace_property(&sign_key("V"), Some(sign(7).to_string())));
        assert_eq!(volume_with(&bed.db, id, sign(7)).as_deref(), Some("V"));
        assert_eq!(volume_with(&bed.db, id, sign(6)), None);
        assert_eq!(volume_with(&bed.db, VolumeId(uuid::Uuid::new_v4()), sign(7)), None);
    }
}
