//! One edit of a VM's properties, size and network card. All of it is checked before the first part takes effect.

use super::{resources, vm_devices};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, Problem, ResourceSpec, VmEdit, VmNicSpec, VmSizeSpec};
use csv_tasks::config::edits;
use csv_tasks::vms::vm_disks::Guest;
use csv_vm::{devices, qemu};
use std::collections::BTreeMap;

type Properties = BTreeMap<String, Option<String>>;

pub(crate) fn patch(call: &Call, edit: VmEdit) -> Result<Change> {
    let VmEdit { mut properties, memory_mib, cpus, nic, vlan, nic_model } = edit;
    let guest = Guest::of(call.node(), call.fresh_db()?, call.name())?;
    let nic = nic.map_or("nic".to_owned(), |nic| nic.to_lowercase());
    let card = (vlan.is_some() || nic_model.is_some()).then_some(VmNicSpec { vlan, model: nic_model });
    let mut size = memory_mib.or(cpus).map(|_| VmSizeSpec { memory_mib, cpus });
    if guest.is_built_in() {
        properties.extend(size.take().iter().flat_map(vm_devices::size_properties));
    }
    size.iter().try_for_each(vm_devices::check_size)?;
    card.iter().try_for_each(|card| check_card(&guest, &properties, &nic, card))?;
    if size.is_some() || card.is_some() {
        guest.is_running()?;
    }
    if size.is_some() {
        call.node().check_unclaimed(&guest.db, |claim| claim.vm() == Some(&guest.vm.name))?;
    }
    let spec = ResourceSpec { properties, ..Default::default() };
    let commands = edits::resource_difference(&guest.db, &guest.vm.name, spec, Some(true))?;
    let mut change = resources::edit(call, &guest.db, commands)?;
    // The first part has used up `If-Match`.
    let call = if change.changed { call.about(call.name()) } else { call.clone() };
    if let Some(size) = size {
        change = change.then(vm_devices::put_size(&call, size)?);
    }
    let Some(card) = card else { return Ok(change) };
    let call = if change.changed { call.about(call.name()) } else { call };
    Ok(change.then(vm_devices::set_nic(&call, nic, card)?))
}

fn check_card(guest: &Guest<'_>, edited: &Properties, nic: &str, card: &VmNicSpec) -> Result<()> {
    vm_devices::check_nic(card)?;
    if !guest.is_built_in() {
        return vm_devices::nic_of(guest, nic).map(drop);
    }
    let mut properties = guest.vm.properties.clone();
    for (key, value) in edited {
        properties.retain(|old, _| !old.eq_ignore_ascii_case(key));
        properties.extend(value.clone().map(|value| (key.to_lowercase(), value)));
    }
    if !properties.contains_key(nic) {
        return Err(Problem::not_found(format!("{} has no network card {nic:?}", guest.vm.name)));
    }
    let change = devices::Change::Nic { nic: nic.to_owned(), vlan: card.vlan, model: card.model.clone() };
    let checked = qemu::changed(&properties, &change).and_then(|after| qemu::devices(&after));
    checked.map(drop).map_err(|why| Problem::invalid(format!("cannot change {}: {why}", guest.vm.name)))
}
