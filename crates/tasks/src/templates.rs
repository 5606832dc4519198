//! What the operations on templates share, and the settings of each VM in a deployment.

use crate::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Result, Running, names};
use csv_api_client::model::{Deployment, Problem, ProblemKind, Remedy};
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::files::{Operation, VmFilesJob};
use csv_resource_host::api::address_with_prefix;
use csv_types::groups::TEMPLATE;
use csv_types::input;
use csv_types::snapshot::VmLabel;
use csv_vm::qemu::cloud_init::{
    ADDRESS, DNS, ENABLED, GATEWAY, HOSTNAME, NETWORK_CONFIG, PREFIX, SSH_KEYS, USER, USER_DATA,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

/// Of one deployment.
pub const VMS_MAX: usize = 500;

/// The cloud-init properties of one VM.
pub type Settings = BTreeMap<String, String>;

#[must_use]
pub fn is_template(label: &VmLabel) -> bool {
    label.properties.get(TEMPLATE).is_some_and(|value| value == "true")
}

/// The files that a template protects: all except a libvirt guest's definition and the backing files.
pub(crate) fn disks(label: &VmLabel) -> Vec<&String> {
    let definition = label.properties.get("definition").filter(|_| label.kind == names::DOMAIN);
    label
        .files
        .iter()
        .filter(|(configured, _)| Some(*configured) != definition)
        .map(|(_, real)| real)
        .collect()
}

pub(crate) fn protect(task: &Running, files: Vec<PathBuf>, is_on: bool) -> Result<()> {
    in_helper(task, "", Operation::Vm(Box::new(VmFilesJob::Protect { files, is_on })), SHORT_LIMIT_S)
}

/// `what` completes "cannot be".
pub fn check_not_template(vm: &Resource, what: &str) -> Result<()> {
    if !vm.is_template() {
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("{} is a template, which cannot be {what}", vm.name),
        "To create VMs from it, {}. To make it a VM, {}.",
    )
    .with_remedy(Remedy::Deploy { template: vm.name.clone() })
    .with_remedy(Remedy::Convert { vm: vm.name.clone(), to_template: false }))
}

/// Refuses to replace a template's disks with those of a VM.
pub(crate) fn check_restorable(db: &ClusterDb, name: &str, copy: &VmLabel) -> Result<()> {
    let replaced = db.resources.get(name).filter(|_| !is_template(copy));
    replaced.map_or(Ok(()), |vm| check_not_template(vm, "restored to a time when it was a VM"))
}

fn names_of(order: &Deployment) -> Result<Vec<String>> {
    let count = order.vms.len().saturating_mul(order.count.unwrap_or(1) as usize);
    if !(1..=VMS_MAX).contains(&count) {
        return Err(Problem::invalid(format!("one deployment creates 1 to {VMS_MAX} VMs, not {count}")));
    }
    let numbers = order
        .count
        .map_or(vec![String::new()], |count| (1..=count).map(|number| number.to_string()).collect());
    let all = Vec::from_iter(
        order
            .vms
            .iter()
            .flat_map(|name| numbers.iter().map(move |number| format!("{}{number}", input::trim(name)))),
    );
    let mut seen = BTreeSet::new();
    for name in &all {
        input::check_name(name, input::NAME_BYTES_MAX)
            .map_err(|why| Problem::invalid(format!("{name:?} cannot be a VM's name: {why}")))?;
        if name.contains('/') || name.starts_with('.') || !seen.insert(name.to_lowercase()) {
            return Err(Problem::invalid(format!(
                "{name:?} is given twice, or cannot be the name of a directory"
            )));
        }
    }
    Ok(all)
}

/// `count` addresses from `first` on, with its prefix, and without the gateway's.
fn addresses(first: &str, gateways: &[IpAddr], count: usize) -> Result<Vec<String>> {
    let (address, prefix) = address_with_prefix(first).ok_or_else(|| {
        Problem::invalid(format!("{first:?} is not an address with a prefix, such as 10.0.0.11/24"))
    })?;
    let (number, bits) = match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    };
    let hosts = u128::MAX.checked_shr(128 - bits + u32::from(prefix)).unwrap_or(0);
    // The last address of an IPv4 network is its broadcast address.
    let last = (number | hosts) - u128::from(bits == 32 && hosts > 1);
    let numbered = |number: u128| match u32::try_from(number) {
        Ok(number) if bits == 32 => IpAddr::V4(number.into()),
        Ok(_) | Err(_) => IpAddr::V6(number.into()),
    };
    let free = (number..=last).map(numbered).filter(|address| !gateways.contains(address));
    let found = Vec::from_iter(free.take(count).map(|address| format!("{address}/{prefix}")));
    if found.len() < count {
        return Err(Problem::invalid(format!(
            "the network of {first} has {} addresses from there on, but {count} are needed",
            found.len()
        )));
    }
    Ok(found)
}

/// What all VMs of a deployment get. The template's host name and addresses are not inherited, because they must be unique.
fn common_settings(template: &Resource, order: &Deployment) -> Result<Settings> {
    let given = [
        (ADDRESS, &order.address),
        (GATEWAY, &order.gateway),
        (DNS, &order.dns),
        (NETWORK_CONFIG, &order.network_config),
        (USER, &order.user),
        (SSH_KEYS, &order.ssh_keys),
        (USER_DATA, &order.user_data),
    ];
    let given = given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value.clone()?)));
    let given = Settings::from_iter(given.filter(|(_, value)| !value.trim().is_empty()));
    if template.kind != names::MACHINE {
        let detail =
            format!("{} is a libvirt guest, and only built-in VMs get cloud-init settings", template.name);
        return if given.is_empty() { Ok(given) } else { Err(Problem::invalid(detail)) };
    }
    let has = |key| given.contains_key(key);
    let mut settings = template.properties.clone();
    settings.retain(|key, _| match key.as_str() {
        HOSTNAME | ADDRESS => false,
        GATEWAY => has(ADDRESS),
        DNS => !has(NETWORK_CONFIG),
        NETWORK_CONFIG => !has(ADDRESS) && !has(DNS),
        ENABLED => given.is_empty(),
        key => key.starts_with(PREFIX),
    });
    settings.entry(ENABLED.to_owned()).or_insert_with(|| "true".to_owned());
    settings.extend(given);
    Ok(settings)
}

/// The name and the settings of each VM.
pub fn deployment(
    db: &ClusterDb,
    template: &Resource,
    order: &Deployment,
) -> Result<Vec<(String, Settings)>> {
    let (names, common) = (names_of(order)?, common_settings(template, order)?);
    let gateways = common.get(GATEWAY).into_iter().flat_map(|list| list.split(','));
    let gateways = Vec::from_iter(gateways.filter_map(|gateway| gateway.trim().parse().ok()));
    let own = common
        .get(ADDRESS)
        .map(|first| addresses(first, &gateways, names.len()))
        .transpose()?
        .unwrap_or_default();
    let host = |address: &str| Some(address_with_prefix(address.trim())?.0);
    let planned = BTreeMap::from_iter(own.iter().filter_map(|address| host(address)).zip(&names));
    for vm in names::machines(db).filter(|vm| !vm.is_template()) {
        let mut used =
            vm.properties.get(ADDRESS).into_iter().flat_map(|list| list.split(',')).filter_map(host);
        if let Some(address) = used.find(|address| planned.get(address).is_some_and(|name| **name != vm.name))
        {
            return Err(Problem::invalid(format!(
                "{} has the address {address} already; choose another first address",
                vm.name
            )));
        }
    }
    let settings = |at: usize| {
        common
            .clone()
            .into_iter()
            .chain(own.get(at).map(|address| (ADDRESS.to_owned(), address.clone())))
            .collect()
    };
    Ok(names.into_iter().enumerate().map(|(at, name)| (name, settings(at))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_stay_in_their_network_and_skip_the_gateway() {
        let from =
            |first, count| addresses(first, &[[10, 0, 0, 253].into()], count).map(|all| all.join(" ")).ok();
        assert_eq!(from("10.0.0.252/24", 2).unwrap(), "10.0.0.252/24 10.0.0.254/24");
        assert_eq!(from("10.0.0.255/16", 2).unwrap(), "10.0.0.255/16 10.0.1.0/16");
        assert_eq!(from("fd00::ffff/0", 2).unwrap(), "fd00::ffff/0 fd00::1:0/0");
        assert_eq!(
            [from("10.0.0.252/24", 3), from("10.0.0.1/32", 2), from("10.0.0.1", 1)],
            [None, None, None]
        );
    }

    #[test]
    fn each_vm_gets_its_own_name_and_address_and_the_rest_from_the_template() {
        let mut bed = csv_node_tools::testbed::Bed::nodes(1);
        bed.machine("old", 1);
        let settings = [(HOSTNAME, "old"), (ADDRESS, "10.0.0.9/24"), (GATEWAY, "10.0.0.1"), (USER, "ops")];
        let old = bed.db.resources.get_mut("old").unwrap();
        old.properties.extend(settings.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let plan = |count, address: Option<&str>| {
            let order = Deployment {
                vms: vec!["web".into()],
                count: Some(count),
                address: address.map(str::to_owned),
                ..Deployment::default()
            };
            let (name, last) = deployment(&bed.db, &bed.db.resources["old"], &order).ok()?.pop()?;
            Some(format!("{name} {}", Vec::from_iter(last.into_values()).join(" ")))
        };
        assert_eq!(plan(2, Some("10.0.0.7/24")).unwrap(), "web2 10.0.0.8/24 10.0.0.1 true ops");
        assert_eq!(plan(500, None).unwrap(), "web500 true ops");
        assert_eq!([plan(3, Some("10.0.0.7/24")), plan(501, None), plan(0, None)], [None, None, None]);
    }
}
