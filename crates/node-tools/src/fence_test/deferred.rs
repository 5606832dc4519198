//! The fence test of a volume that was formatted before a second node saw its LUN.
//!
//! A node that has not registered yet is to the array what a fenced node is. So while another node holds the reservation, it rewrites an
//! unused block of the label area through each of its paths, and each write must get a reservation conflict. No key is changed.

use anyhow::{Context, Result};
use csv_lun::reservation::Reservations;
use csv_lun::{AlignedBuf, Lun, LunOptions, array, label};
use csv_types::{LunOffset, VolumeId};
use std::path::{Path, PathBuf};

/// In the label area, past both slots.
const BLOCK_IN_AREA: u64 = 256 << 10;
const BLOCK_BYTES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The array rejected the writes on this many paths, and accepted none.
    Passed(usize),
    /// It accepted the write through this path.
    Failed(PathBuf),
    /// Nothing was shown, as when no other node has reserved the LUN.
    Open,
}

/// Runs the test before this node registers `key`. `is_peer` tells the keys of the cluster's other nodes. Blocks with the storage.
///
/// # Errors
/// The LUN or its reservations cannot be read.
pub fn run(device: &Path, volume: VolumeId, key: u64, is_peer: impl Fn(u64) -> bool) -> Result<Verdict> {
    let reservations = Reservations::open(device)?;
    let keys = reservations.read_keys()?;
    let is_reserved =
        || anyhow::Ok(reservations.read_reservation()?.is_some_and(|held| held.kind.is_shared()));
    // Any other key may be this node's.
    if !keys.keys.iter().all(|key| is_peer(*key)) || !is_reserved()? {
        return Ok(Verdict::Open);
    }
    let lun = Lun::open(device, LunOptions { read_only: true, ..LunOptions::default() })?;
    // A node that sees an outdated size finds no label, and would write into the file system.
    label::read_label(&lun)?
        .filter(|label| label.volume_id == volume)
        .context("the volume's label is missing")?;
    let area = label::label_area_at(lun.capacity_bytes()).context("the LUN has no label area")?;
    let (at, mut block) = (LunOffset(area.0 + BLOCK_IN_AREA), AlignedBuf::new(BLOCK_BYTES));
    lun.read_at(&mut block, BLOCK_BYTES, at)?;
    let write = |path: PathBuf| {
        let written = Lun::open(&path, LunOptions::default()).and_then(|lun| {
            lun.set_reservation_key(Some(key));
            lun.write_at(&block, BLOCK_BYTES, at)
        });
        match written {
            Ok(()) => Some((path, true)),
            Err(error) => Lun::is_conflict(&error).then_some((path, false)),
        }
    };
    let writes = Vec::from_iter(array::paths(device).into_iter().filter_map(write));
    Ok(verdict(&writes, reservations.read_keys()? == keys && is_reserved()?))
}

/// `writes` has each path that replied, and whether it accepted. If the keys have changed, the reservation may have lapsed meanwhile.
fn verdict(writes: &[(PathBuf, bool)], are_keys_unchanged: bool) -> Verdict {
    match writes.iter().find(|(_, is_accepted)| *is_accepted) {
        Some((path, _)) if are_keys_unchanged => Verdict::Failed(path.clone()),
        None if !writes.is_empty() => Verdict::Passed(writes.len()),
        Some(_) | None => Verdict::Open,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_passes_only_while_a_peer_reserves_it_and_it_rejects_the_write() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let (device, volume_id) = (dir.path().join("lun"), VolumeId(uuid::Uuid::new_v4()));
        std::fs::write(&device, vec![0; 4 << 20]).unwrap();
        let label = csv_ondisk::Label {
            seq: 0,
            volume_id,
            cluster_id: uuid::Uuid::new_v4(),
            name: "V".into(),
            fs: csv_ondisk::FsKind::Ext4,
            fs_bytes: 1 << 20,
            created_unix_s: 0,
            epoch: csv_types::Epoch(0),
            owner: csv_types::NodeId(0),
            in_use: false,
            alive_at: None,
        };
        label::write_label(&Lun::open(&device, LunOptions::default()).unwrap(), &label).unwrap();
        let test = |key, peer| run(&device, volume_id, key, |found| found == peer).unwrap();
        assert_eq!(test(2, 1), Verdict::Open);
        let reservations = Reservations::open(&device).unwrap();
        reservations.ensure_registered(1).and_then(|_| reservations.ensure_reserved(1)).unwrap();
        assert_eq!([test(2, 1), test(2, 3)], [Verdict::Passed(1), Verdict::Open]);
        assert_eq!(test(1, 1), Verdict::Failed(device.clone()), "the array takes the node for its peer");
    }

    #[test]
    fn one_accepted_write_fails_the_lun_unless_its_keys_have_changed() {
        let (rejected, accepted) = ((PathBuf::from("sda"), false), (PathBuf::from("sdb"), true));
        let both = [rejected.clone(), accepted];
        assert_eq!(verdict(&both, true), Verdict::Failed("sdb".into()));
        assert_eq!(verdict(&[rejected], true), Verdict::Passed(1));
        assert_eq!([verdict(&both, false), verdict(&[], true)], [Verdict::Open, Verdict::Open]);
    }
}
