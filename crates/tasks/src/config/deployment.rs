//! Plans a deployment from a template: the names and the settings of its VMs, and which of them an earlier one has created.

use super::addresses::{Candidate, InUse, listed};
use super::site_records::VmRecord;
use crate::Result;
use crate::node::names;
use csv_api_client::model::{Deployment, Problem, ProblemKind};
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Resource};
use csv_resource_api::api::address_with_prefix;
use csv_types::input;
use csv_vm::devices::Change;
use csv_vm::qemu::cloud_init::{
    ADDRESS, DNS, ENABLED, GATEWAY, HOSTNAME, NETWORK_CONFIG, PREFIX, SSH_KEYS, USER, USER_DATA,
};
use csv_vm::qemu::guest_addresses::static_addresses;
use csv_vm::{qemu, vm_copy};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use uuid::Uuid;

/// Of one deployment.
pub const VMS_MAX: usize = 500;
/// The empty disks that one VM can be given.
const DISKS_MAX: usize = 16;

/// The properties that one VM gets instead of the template's.
pub type Settings = BTreeMap<String, String>;

/// Tells a VM that a deployment has created from another with its name. This is a stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    template: Uuid,
    /// The hash of what the request has said about this VM.
    request: String,
}

impl VmRecord for Lineage {
    const TABLE: Table<Self> = Table::new("vm-lineage.1.");
}

/// A VM that is to be created.
#[derive(Debug)]
pub struct NewVm {
    pub name: String,
    pub settings: Settings,
    pub lineage: Lineage,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// All that the request names.
    pub names: Vec<String>,
    pub new: Vec<NewVm>,
    /// Those that exist, each with whether it was deployed as this request says.
    pub existing: BTreeMap<String, bool>,
}

fn names_of(order: &Deployment) -> Result<Vec<String>> {
    let count = order.vms.len().saturating_mul(order.count.unwrap_or(1) as usize);
    if !(1..=VMS_MAX).contains(&count) {
        return Err(Problem::invalid(format!("one deployment creates 1 to {VMS_MAX} VMs, not {count}")));
    }
    let first = u64::from(order.first.unwrap_or(1));
    let numbers = order.count.or(order.first.and(Some(1))).map_or(vec![String::new()], |count| {
        (first..first + u64::from(count)).map(|number| number.to_string()).collect()
    });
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

/// `count` addresses from `first` on, with its prefix, and without those of `servers`.
fn addresses(first: &str, servers: &[IpAddr], count: usize) -> Result<Vec<String>> {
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
    let free = (number..=last).map(numbered).filter(|address| !servers.contains(address));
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
        NETWORK_CONFIG => !has(ADDRESS) && !has(DNS) && static_addresses(&template.properties).is_empty(),
        ENABLED => given.is_empty(),
        key => key.starts_with(PREFIX),
    });
    settings.entry(ENABLED.to_owned()).or_insert_with(|| "true".to_owned());
    settings.extend(given);
    Ok(settings)
}

/// The properties for the memory, the CPUs and the VLAN of the first network card.
fn hardware(template: &Resource, order: &Deployment) -> Result<Settings> {
    if order.disks_mib.len() > DISKS_MAX || order.disks_mib.contains(&0) {
        return Err(Problem::invalid(format!(
            "a deployed VM takes up to {DISKS_MAX} further disks, of at least 1 MiB"
        )));
    }
    if order.memory_mib.or(order.cpus).is_none() && order.vlan.is_none() && order.disks_mib.is_empty() {
        return Ok(Settings::new());
    }
    if template.kind != names::MACHINE {
        let detail = format!("{} is a libvirt guest, whose copies get its hardware", template.name);
        return Err(Problem::new(
            ProblemKind::Invalid,
            detail,
            "Deploy the VMs without those settings, and then edit them.",
        ));
    }
    let before = vm_copy::clone_properties(&template.kind, &template.properties, &BTreeMap::new());
    let size = Change::Size { memory_mib: order.memory_mib.map(u64::from), cpus: order.cpus.map(u64::from) };
    let mut after = qemu::changed(&before, &size).map_err(Problem::invalid)?;
    if order.vlan.is_some() {
        let first = qemu::devices(&before).map_err(Problem::invalid)?.nics.into_iter().next();
        let card = first.filter(|card| card.bridge.is_some()).ok_or_else(|| {
            Problem::invalid(format!(
                "a VLAN needs a network card on a bridge; give {} one as its first",
                template.name
            ))
        })?;
        let tag = Change::Nic { nic: card.name, vlan: order.vlan, model: None };
        after = qemu::changed(&after, &tag).map_err(Problem::invalid)?;
    }
    after.retain(|key, value| before.get(key) != Some(value));
    Ok(after)
}

/// All properties of a VM with these settings, except that it still has the template's files.
#[must_use]
pub fn properties(template: &Resource, settings: &Settings) -> Settings {
    let mut all = template.properties.clone();
    all.retain(|key, _| key != csv_types::groups::TEMPLATE && !key.starts_with(PREFIX));
    all.into_iter().chain(settings.clone()).collect()
}

fn lineage(db: &ClusterDb, template: &Resource, order: &Deployment, address: Option<&String>) -> Lineage {
    let address = address.cloned();
    let own = Deployment { vms: Vec::new(), count: None, first: None, start: None, address, ..order.clone() };
    // A field that a later release adds must not change it.
    let mut fields: BTreeMap<String, serde_json::Value> =
        crate::decode(serde_json::json!(own)).unwrap_or_default();
    fields.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty()));
    let request = blake3::hash(serde_json::json!(fields).to_string().as_bytes()).to_hex()[..16].to_owned();
    Lineage { template: db.vm_id(template), request }
}

/// Refuses the whole request if one of its names or addresses is taken.
pub fn plan(db: &ClusterDb, template: &Resource, order: &Deployment) -> Result<Plan> {
    let (names, mut common) = (names_of(order)?, common_settings(template, order)?);
    if let Some(address) =
        common.get(NETWORK_CONFIG).and(static_addresses(&common).first()).filter(|_| names.len() > 1)
    {
        return Err(Problem::new(
            ProblemKind::Invalid,
            format!("the network configuration would give the address {address} to all {} VMs", names.len()),
            "Deploy them one at a time, or give a first address instead.",
        ));
    }
    common.extend(hardware(template, order)?);
    // A first address that is a name server's is refused below, or is meant to be that server's.
    let mut skipped = listed(&common, DNS);
    skipped.retain(|server| !listed(&common, ADDRESS).contains(server));
    skipped.extend(listed(&common, GATEWAY));
    let own = common
        .get(ADDRESS)
        .map(|first| addresses(first, &skipped, names.len()))
        .transpose()?
        .unwrap_or_default();
    let (mut plan, in_use) = (Plan::default(), InUse::of(db));
    let taken = |name: &str, why: &str| {
        let next = "Choose another name, or another first number to continue a series.";
        Problem::new(ProblemKind::Conflict, format!("{name} already exists, and {why}"), next)
    };
    for (at, name) in names.iter().enumerate() {
        let lineage = lineage(db, template, order, own.get(at));
        if let Some(existing) = input::find(db.resources.keys(), name).map(|found| &db.resources[found]) {
            let earlier = Lineage::of(db, db.vm_id(existing));
            let earlier =
                earlier.filter(|earlier| earlier.template == lineage.template && existing.name == *name);
            let earlier = earlier.ok_or_else(|| {
                taken(&existing.name, &format!("is not known to be from {}", template.name))
            })?;
            plan.existing.insert(name.clone(), earlier == lineage);
            continue;
        }
        let mut settings = common.clone();
        settings.extend(own.get(at).map(|address| (ADDRESS.to_owned(), address.clone())));
        in_use.check_choice(Candidate {
            name,
            kind: &template.kind,
            properties: &properties(template, &settings),
        })?;
        plan.new.push(NewVm { name: name.clone(), settings, lineage });
    }
    match plan.existing.iter().find(|(_, is_same)| !**is_same && plan.new.is_empty()) {
        Some((name, _)) => Err(taken(name, "was deployed with other settings")),
        None => Ok(Plan { names, ..plan }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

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

    fn bed() -> Bed {
        let mut bed = Bed::nodes(1);
        bed.machine("old", 1);
        let settings = [
            ("disk", "/a"),
            ("nic", "tap,bridge=br0,mac=52:54:00:00:00:01"),
            (ENABLED, "true"),
            (HOSTNAME, "old"),
            (ADDRESS, "10.7.0.9/24"),
            (GATEWAY, "10.7.0.1"),
            (USER, "ops"),
        ];
        let old = bed.db.resources.get_mut("old").unwrap();
        old.properties.extend(settings.map(|(key, value)| (key.to_owned(), value.to_owned())));
        bed
    }

    fn series(count: u32, address: Option<&str>) -> Deployment {
        let address = address.map(str::to_owned);
        Deployment { vms: vec!["web".into()], count: Some(count), address, ..Deployment::default() }
    }

    /// The last new VM, or the refusal.
    fn last(bed: &Bed, order: &Deployment) -> String {
        let shown =
            |vm: NewVm| format!("{} {}", vm.name, Vec::from_iter(vm.settings.into_values()).join(" "));
        plan(&bed.db, &bed.db.resources["old"], order)
            .map_or_else(|problem| problem.detail, |mut plan| plan.new.pop().map(shown).unwrap_or_default())
    }

    #[test]
    fn each_vm_gets_its_own_name_and_address_and_the_rest_from_the_template() {
        let bed = bed();
        assert_eq!(last(&bed, &series(2, Some("10.7.0.7/24"))), "web2 10.7.0.8/24 10.7.0.1 true ops");
        assert_eq!(last(&bed, &series(500, None)), "web500 true ops");
        assert_eq!(last(&bed, &Deployment { first: Some(7), ..series(2, None) }), "web8 true ops");
        let with_dns = Deployment { dns: Some("10.7.0.3".into()), ..series(2, Some("10.7.0.2/24")) };
        assert_eq!(last(&bed, &with_dns), "web2 10.7.0.4/24 10.7.0.3 10.7.0.1 true ops");
        let hardware = Deployment { memory_mib: Some(64), cpus: Some(2), vlan: Some(7), ..series(1, None) };
        assert_eq!(last(&bed, &hardware), "web1 true ops 2 64 tap,bridge=br0,vlan=7");
        let config = Some("version: 2\nethernets: {eth0: {addresses: [10.7.0.50/24]}}".to_owned());
        for (order, expected) in [
            (series(3, Some("10.7.0.7/24")), "VM old has the address 10.7.0.9"),
            (series(501, None), "1 to 500"),
            (series(0, None), "1 to 500"),
            (Deployment { disks_mib: vec![1; DISKS_MAX + 1], ..series(1, None) }, "up to 16"),
            (Deployment { network_config: config, ..series(2, None) }, "to all 2 VMs"),
        ] {
            assert!(last(&bed, &order).contains(expected), "{}", last(&bed, &order));
        }
    }

    #[test]
    fn a_deployment_can_be_repeated_and_continued_but_takes_no_other_vm() {
        let mut bed = bed();
        let from = Some("10.7.0.20/24");
        for NewVm { name, lineage, .. } in
            plan(&bed.db, &bed.db.resources["old"], &series(2, from)).unwrap().new
        {
            bed.machine(&name, 1);
            bed.ok(lineage.stored(bed.db.vm_id(&bed.db.resources[&name])));
        }
        assert_eq!(last(&bed, &Deployment { start: Some(true), ..series(2, from) }), "");
        assert_eq!(last(&bed, &series(3, from)), "web3 10.7.0.22/24 10.7.0.1 true ops");
        assert!(last(&bed, &series(2, None)).contains("with other settings"));
        bed.machine("web3", 1);
        assert!(
            last(&bed, &series(4, from)).contains("web3 already exists, and is not known to be from old")
        );
    }
}
