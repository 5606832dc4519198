//! Makes sure that a device is the volume's LUN, and builds the label for one that has lost it.

use super::fs_of;
use anyhow::{Context, Result, bail, ensure};
use csv_cluster::db::volume::health::noted_sign;
use csv_cluster::db::{ClusterDb, Volume};
use csv_lun::label::read_sign;
use csv_lun::probe::{FsInfo, probe_fs};
use csv_lun::{LabelIoError, Lun, LunOptions};
use csv_ondisk::{Label, LabelError};
use csv_types::{LifeSign, NodeId};
use std::path::Path;
use uuid::Uuid;

/// What is on the volume's LUN.
#[derive(Debug)]
pub(super) enum Found {
    Labeled(Label),
    /// The label is missing or damaged.
    Unlabeled(FsInfo),
}

pub(super) fn open_read_only(device: &Path) -> Result<Lun> {
    Ok(Lun::open(device, LunOptions { read_only: true, ..LunOptions::default() })?)
}

/// Fails if the LUN holds another volume, an outdated copy of this one, or nothing recognizable.
pub(super) fn identify(db: &ClusterDb, volume: &Volume, lun: &Lun) -> Result<Found> {
    let (device, name) = (lun.path().display(), &volume.name);
    let (label, sign) = match read_sign(lun) {
        Ok(Some(found)) => found,
        Ok(None) | Err(LabelIoError::Label(LabelError::Damaged)) => {
            let kind = fs_of(volume)?;
            let fs = probe_fs(lun)?.filter(|fs| fs.kind == kind).with_context(|| {
                format!("{device} has neither a label nor an {kind} superblock; check that it is the LUN of {name}")
            })?;
            return Ok(Found::Unlabeled(fs));
        }
        Err(error) => return Err(error.into()),
    };
    ensure!(
        label.volume_id == volume.id,
        "{device} holds volume {} ({}), not {name} ({}); name the right device with --lun",
        label.name,
        label.volume_id,
        volume.id
    );
    if let Some(known) = noted_sign(db, name).filter(|known| is_copy(sign, *known)) {
        bail!(
            "{device} is an outdated copy of {name}: it is at {sign}, and the volume was at {known}. Name the LUN itself \
             with --lun, or turn the copy into a volume with `csvctl volume create --keep-data`"
        );
    }
    Ok(Found::Labeled(label))
}

/// Beat 0 in the right epoch means that the block with the disk heartbeat is damaged, which a repair has to get past.
fn is_copy(sign: LifeSign, known: LifeSign) -> bool {
    sign < known && (sign.epoch < known.epoch || sign.beat > 0)
}

/// The label for an unlabeled file system. Its UUID is the volume's id, unless the volume was created from a copy; then
/// the administrator has to confirm it.
pub(super) fn rebuild_label(
    db: &ClusterDb,
    volume: &Volume,
    fs: &FsInfo,
    confirmed: Option<Uuid>,
) -> Result<Label> {
    ensure!(
        fs.uuid == volume.id.0 || confirmed == Some(fs.uuid),
        "the file system on the LUN has UUID {0}, and {1} has id {2}. That is expected only if {1} was created with \
         --keep-data; if so, and this is its LUN, repeat with --fs-uuid {0}",
        fs.uuid,
        volume.name,
        volume.id
    );
    Ok(Label {
        seq: 0,
        volume_id: volume.id,
        cluster_id: db.id,
        name: volume.name.clone(),
        fs: fs.kind,
        fs_bytes: fs.fs_bytes,
        created_unix_s: 0,
        epoch: volume.epoch,
        owner: NodeId(0),
        // Whether the last owner unmounted cleanly was lost with the label.
        in_use: true,
        alive_at: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::Epoch;

    #[test]
    fn a_copy_is_told_from_a_damaged_heartbeat() {
        let at = |epoch, beat| LifeSign { epoch: Epoch(epoch), beat };
        for (sign, expected) in [(at(4, 0), true), (at(5, 9), true), (at(5, 0), false), (at(5, 60), false)] {
            assert_eq!(is_copy(sign, at(5, 60)), expected, "{sign}");
        }
    }

    #[test]
    fn a_foreign_file_system_is_labeled_only_when_confirmed() {
        let mut bed = csv_requests::testbed::Bed::nodes(1);
        bed.volume("V", 1);
        let volume = &bed.db.volumes["V"];
        let uuid = Uuid::from_u128(1);
        let fs = FsInfo { kind: csv_ondisk::FsKind::Ext4, fs_bytes: 1 << 30, block_bytes: 4096, uuid };
        assert!(rebuild_label(&bed.db, volume, &fs, None).is_err());
        assert!(rebuild_label(&bed.db, volume, &fs, Some(volume.id.0)).is_err());
        let label = rebuild_label(&bed.db, volume, &fs, Some(uuid)).unwrap();
        assert_eq!((label.volume_id, label.epoch), (volume.id, volume.epoch));
    }
}
