//! What takes the space of a volume: the blocks of each VM, shared blocks, and snapshots.

use crate::removed::Owners;
use crate::snapshots::sets::Inventory;
use crate::snapshots::store::{Store, unexpected};
use crate::volumes::blocks::{Shared, users};
use crate::{Backend, Result};
use csv_api_client::model::{Problem, VmSpace, VmStanding, VolumeSpace};
use csv_cluster::db::{ClusterDb, Volume};
use csv_types::admin::{self, Answer};
use csv_types::snapshot::DIRECTORY;
use std::collections::BTreeMap;

/// The directories of snapshots, by their VM. A block that the snapshots of several have counts for the first.
type ByOwner = BTreeMap<Option<(VmStanding, String)>, Vec<String>>;

fn snapshots_by_owner(node: &dyn Backend, db: &ClusterDb, volume: &str) -> Result<ByOwner> {
    let (inventory, owners) = (Inventory::read(node, db, Some(volume), "", false), Owners::new(db));
    inventory.check_listed(&[volume.to_owned()])?;
    let mut all = ByOwner::new();
    for label in inventory.parts.iter().map(|part| part.label()) {
        let owner = owners.of(label).map(|(name, standing)| (standing, name));
        all.entry(owner).or_default().push(format!("{DIRECTORY}/{}", label.name));
    }
    Ok(all)
}

/// Reads every extent of the VMs and snapshots, so the figures are not of one instant.
pub fn of_volume(node: &dyn Backend, db: &ClusterDb, volume: &Volume) -> Result<VolumeSpace> {
    let store = Store { node, volume: &volume.name };
    let Answer::State { rows } = node.volume(&admin::Request::State { volume: Some(volume.name.clone()) })?
    else {
        return Ok(unexpected()?);
    };
    let space = rows.iter().find_map(|row| row.load.space);
    let space = space.ok_or_else(|| {
        Problem::conflict(format!("{} has no coordinator; see `csvctl volume list`", volume.directory()))
    })?;
    let (users, mut shared, mut vms) =
        (users(node, db, &volume.name)?, Shared::default(), BTreeMap::<(VmStanding, String), VmSpace>::new());
    let mut common_bytes = 0;
    for (names, blocks) in users.values().zip(shared.measure(store, &Vec::from_iter(users.keys().cloned()))?)
    {
        // A backing file is shared without sharing blocks.
        let common = if names.len() > 1 { blocks.own_bytes } else { 0 };
        common_bytes += common;
        for name in names {
            let own = vms.entry((VmStanding::Present, name.clone())).or_default();
            own.own_bytes += blocks.own_bytes - common;
            own.shared_bytes += blocks.shared_bytes + common;
        }
    }
    let of_vms = shared.bytes;
    let mut by_owner = snapshots_by_owner(node, db, &volume.name)?;
    // The shared blocks of other snapshots may belong to present files, which are not measured.
    let others = Shared::default().measure(store, &by_owner.remove(&None).unwrap_or_default())?;
    let mut snapshot_bytes = others.iter().map(|blocks| blocks.own_bytes).sum::<u64>();
    for (owner, paths) in by_owner.into_iter().filter_map(|(owner, paths)| Some((owner?, paths))) {
        let own = vms.entry(owner).or_default();
        own.snapshot_bytes = shared.more(store, &paths)?;
        snapshot_bytes += own.snapshot_bytes;
    }
    let mut vms =
        Vec::from_iter(vms.into_iter().map(|((standing, vm), own)| VmSpace { vm, standing, ..own }));
    vms.sort_by_key(|vm| std::cmp::Reverse((vm.own_bytes + vm.snapshot_bytes, vm.shared_bytes)));
    let (own_bytes, shared_bytes) = (vms.iter().map(|vm| vm.own_bytes).sum::<u64>(), of_vms + common_bytes);
    let known = own_bytes + shared_bytes + snapshot_bytes;
    let used_bytes = space.size_bytes.saturating_sub(space.free_bytes).max(known);
    let (volume, size_bytes) = (volume.directory().clone(), space.size_bytes);
    Ok(VolumeSpace {
        volume,
        size_bytes,
        used_bytes,
        own_bytes,
        shared_bytes,
        snapshot_bytes,
        other_bytes: used_bytes - known,
        vms,
    })
}
