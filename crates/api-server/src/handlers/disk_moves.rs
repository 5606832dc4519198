//! Moves one file of a VM, or those of all VMs on a volume.

use super::vm_devices;
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, DiskMove};
use csv_tasks::vms::evacuate::Evacuate;
use csv_tasks::vms::move_disk::MoveDisk;
use csv_tasks::vms::vm_disks::Guest;

pub(crate) fn move_disk(call: &Call, DiskMove { to, mibps }: DiskMove) -> Result<Change> {
    let guest = Guest::of(call.node(), call.fresh_db()?, call.name())?;
    let wanted = MoveDisk::new(&guest, &vm_devices::device(call), &to, mibps.unwrap_or(0).into())?;
    wanted.map_or(Ok(false.into()), |kind| call.begin(&kind))
}

pub(crate) fn evacuate(call: &Call, order: DiskMove) -> Result<Change> {
    call.begin(&Evacuate::new(call.node(), &*call.fresh_db()?, call.name(), order)?)
}
