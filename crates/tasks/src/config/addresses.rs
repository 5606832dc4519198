//! The IP addresses that the cluster knows to be in use: those of nodes and services, and the static ones that guests get from cloud-init.
//!
//! Two VMs can have one address if no bridge and VLAN connects them. A template has none, since it never runs.

use crate::Result;
use crate::node::names;
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::record::Table;
use csv_cluster::db::{Claim, ClusterDb, Command, Resource, Witness};
use csv_resource_api::api::address_with_prefix;
use csv_types::groups::TEMPLATE;
use csv_vm::qemu::cloud_init::{ADDRESS, DNS, GATEWAY, HOSTNAME, NETWORK_CONFIG};
use csv_vm::qemu::guest_addresses::static_addresses;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

type Properties = BTreeMap<String, String>;
/// A bridge, or none for user networking, and a VLAN.
type Segment = (Option<String>, Option<u16>);

const SERVICE: &str = "IPAddress";
/// By a VM's ID: its latest addresses before edits. The guest has one until its next cold start, which only its node knows of.
pub const FORMER: Table<Vec<IpAddr>> = Table::new("vm-former-addresses.1.");
const FORMER_MAX: usize = 256;
/// By the last byte of an address: counts the edits that have chosen one, so that two cannot choose it from the same database.
pub const CHOICES: Table<u32> = Table::new("address-choices.1.");

/// A resource as it is, or as it would be.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    pub name: &'a str,
    pub kind: &'a str,
    pub properties: &'a Properties,
}

impl<'a> From<&'a Resource> for Candidate<'a> {
    fn from(of: &'a Resource) -> Candidate<'a> {
        Candidate { name: &of.name, kind: &of.kind, properties: &of.properties }
    }
}

/// The IP addresses in a list that is separated by commas, with or without their prefixes.
pub(crate) fn listed(properties: &Properties, key: &str) -> Vec<IpAddr> {
    let items = properties.get(key).into_iter().flat_map(|list| list.split(','));
    items.filter_map(|item| item.split('/').next()?.trim().parse().ok()).collect()
}

impl Candidate<'_> {
    fn is_vm(self) -> bool {
        self.kind == names::MACHINE && self.properties.get(TEMPLATE).is_none_or(|value| value != "true")
    }

    fn addresses(self) -> Vec<IpAddr> {
        match self.kind {
            SERVICE => listed(self.properties, "address"),
            _ if self.is_vm() => static_addresses(self.properties),
            _ => Vec::new(),
        }
    }

    fn segments(self) -> Vec<Segment> {
        let cards = csv_vm::qemu::devices(self.properties).unwrap_or_default().nics;
        cards.into_iter().map(|card| (card.bridge, card.vlan)).collect()
    }

    /// The network of a service is not known, so it meets every other.
    fn meets(self, other: Candidate<'_>) -> bool {
        if self.kind == SERVICE || other.kind == SERVICE {
            return true;
        }
        let own = self.segments();
        other.segments().iter().any(|segment| own.contains(segment))
    }

    /// Keeps operations that run at the same time from giving out one address twice.
    pub(crate) fn claims(self) -> Vec<Claim> {
        let on = |address: IpAddr| {
            self.segments().into_iter().map(move |(bridge, vlan)| {
                let vlan = vlan.map(|id| format!(", VLAN {id}")).unwrap_or_default();
                format!("the address {address} on {}{vlan}", bridge.as_deref().unwrap_or("user networking"))
            })
        };
        BTreeSet::from_iter(self.addresses().into_iter().flat_map(on))
            .iter()
            .map(|name| Claim::activity(name))
            .collect()
    }
}

/// An address, and who else has it.
type Conflict = (IpAddr, String);

fn refusal(name: &str, (address, holder): &Conflict) -> Problem {
    Problem::new(
        ProblemKind::Invalid,
        format!("{holder} has the address {address} already, so {name} cannot have it"),
        "Give one of the two another address.",
    )
}

/// Who has each address.
#[derive(Debug)]
pub struct InUse<'a> {
    db: &'a ClusterDb,
    resources: BTreeMap<IpAddr, Vec<Candidate<'a>>>,
}

impl<'a> InUse<'a> {
    #[must_use]
    pub fn of(db: &'a ClusterDb) -> InUse<'a> {
        InUse::among(db, |_| true)
    }

    fn among(db: &'a ClusterDb, counts: impl Fn(&Resource) -> bool) -> InUse<'a> {
        let mut resources = BTreeMap::<_, Vec<_>>::new();
        for of in db.resources.values().filter(|of| counts(of)).map(Candidate::from) {
            of.addresses().into_iter().for_each(|address| resources.entry(address).or_default().push(of));
        }
        InUse { db, resources }
    }

    fn conflicts(&self, own: Candidate<'_>) -> Vec<Conflict> {
        let mut found = Vec::new();
        for address in own.addresses() {
            let nodes = self.db.nodes.values().filter(|node| node.addr == address);
            found.extend(nodes.map(|node| (address, format!("node {}", node.name))));
            if matches!(self.db.quorum.witness, Witness::Node { addr, .. } if addr == address) {
                found.push((address, "the witness".to_owned()));
            }
            let others = self.resources.get(&address).into_iter().flatten();
            found.extend(others.filter(|other| other.name != own.name && other.meets(own)).map(|other| {
                (address, format!("{} {}", if other.kind == SERVICE { "resource" } else { "VM" }, other.name))
            }));
        }
        found
    }

    /// Refuses an address that another has, unless both have it already.
    pub fn check(&self, own: Candidate<'_>) -> Result<()> {
        let before =
            self.db.resources.get(own.name).map(|old| self.conflicts(old.into())).unwrap_or_default();
        let new = self.conflicts(own).into_iter().find(|conflict| !before.contains(conflict));
        new.map_or(Ok(()), |conflict| Err(refusal(own.name, &conflict)))
    }

    /// As [`InUse::check`], for an address that a user has just chosen. It must not be a gateway's or a name server's either, or be
    /// reserved. A restored VM is not checked for that, because it may be that server.
    pub fn check_choice(&self, own: Candidate<'_>) -> Result<()> {
        self.check(own)?;
        let before =
            self.db.resources.get(own.name).map(|old| Candidate::from(old).addresses()).unwrap_or_default();
        let is_name_server = listed(own.properties, DNS).iter().any(IpAddr::is_loopback)
            || own.properties.get(NETWORK_CONFIG).is_some_and(|text| text.contains("127.0.0.1"));
        for address in own.addresses().into_iter().filter(|address| own.is_vm() && !before.contains(address))
        {
            let refused = |what: String, next: &str| {
                Err(Problem::new(
                    ProblemKind::Invalid,
                    format!("{} cannot have {address}, which is {what}", own.name),
                    next,
                ))
            };
            let user = |key: &str| {
                let others = self
                    .db
                    .resources
                    .values()
                    .map(Candidate::from)
                    .filter(|of| of.is_vm() && of.name != own.name);
                [own]
                    .into_iter()
                    .chain(others)
                    .find(|of| listed(of.properties, key).contains(&address) && of.meets(own))
            };
            if is_reserved(own.properties, address) {
                return refused("no host's address in its network".to_owned(), "Choose another address.");
            }
            if let Some(of) = user(GATEWAY).filter(|of| of.name == own.name || own.segments().len() < 2) {
                let next = "Choose another address. If the VM is that router, give it its second network card first.";
                return refused(format!("the gateway of {}", of.name), next);
            }
            if let Some(of) = user(DNS).filter(|_| !is_name_server) {
                let next = "Choose another address. If the VM is that server, add 127.0.0.1 to its own name servers.";
                return refused(format!("a name server of {}", of.name), next);
            }
        }
        Ok(())
    }
}

/// True for the address of a network itself, for its broadcast address, and for those that are no unicast address.
fn is_reserved(properties: &Properties, address: IpAddr) -> bool {
    let items = properties.get(ADDRESS).into_iter().flat_map(|list| list.split(','));
    let prefixes =
        items.filter_map(|item| address_with_prefix(item.trim())).filter(|(own, _)| *own == address);
    let is_edge = |network: IpNet| {
        // Both addresses of a point-to-point link are hosts' (RFC 3021, RFC 6164).
        network.max_prefix_len() - network.prefix_len() > 1
            && (address == network.network() || address.is_ipv4() && address == network.broadcast())
    };
    address.is_multicast()
        || address.is_loopback()
        || address.is_unspecified()
        || prefixes.filter_map(|(_, prefix)| IpNet::new(address, prefix).ok()).any(is_edge)
}

/// The commands that accompany an edit of a resource, which becomes `new`.
#[must_use]
pub fn recording(db: &ClusterDb, new: &Resource) -> Vec<Command> {
    let old = db.resources.get(&new.name);
    let (before, after) = (
        old.map(|old| Candidate::from(old).addresses()).unwrap_or_default(),
        Candidate::from(new).addresses(),
    );
    let last_byte = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    };
    let chosen = BTreeSet::from_iter(after.iter().filter(|address| !before.contains(address)).map(last_byte));
    let counts = chosen.into_iter().map(|byte| CHOICES.key(byte));
    let mut commands = Vec::from_iter(counts.map(|key| key.set(&key.get(db).unwrap_or(0).wrapping_add(1))));
    if let Some(vm) =
        old.filter(|old| old.is_machine() && before.iter().any(|address| !after.contains(address)))
    {
        let key = FORMER.key(db.vm_id(vm));
        let earlier = key.get(db).into_iter().flatten().filter(|address| !before.contains(address));
        commands.push(key.set(&before.iter().copied().chain(earlier).take(FORMER_MAX).collect()));
    }
    commands
}

/// Refuses to start a VM beside one that has its address, or has had it and still runs with it. `running_with` returns the
/// properties of a running guest.
pub fn check_start(
    db: &ClusterDb,
    vm: &Resource,
    running_with: impl Fn(&str) -> Option<Properties>,
) -> Result<()> {
    let own = Candidate::from(vm);
    let wanted = own.addresses();
    if wanted.is_empty() {
        return Ok(());
    }
    let has_had = |other: &&Resource| {
        other.name != vm.name
            && super::edits::is_active(db, other)
            && FORMER.key(db.vm_id(other)).get(db).iter().flatten().any(|address| wanted.contains(address))
    };
    for other in names::machines(db).filter(has_had) {
        let Some(properties) = &running_with(&other.name) else { continue };
        let present = Candidate { properties, ..other.into() };
        if let Some(address) =
            present.addresses().into_iter().find(|at| wanted.contains(at) && present.meets(own))
        {
            let detail = format!(
                "VM {} runs with the address {address} until its reboot, so {} cannot start",
                other.name, vm.name
            );
            return Err(Problem::new(ProblemKind::Conflict, detail, "Reboot that VM first."));
        }
    }
    let running = InUse::among(db, |of| super::edits::is_wanted(db, of) || super::edits::is_active(db, of));
    running.conflicts(own).first().map_or(Ok(()), |conflict| Err(refusal(&vm.name, conflict)))
}

/// Gives the copy `name` of a built-in VM its own host name, and makes it use DHCP if its addresses are taken. Returns a note then.
pub(crate) fn make_unique(db: &ClusterDb, name: &str, properties: &mut Properties) -> Option<String> {
    properties.remove(HOSTNAME);
    let own = Candidate { name, kind: names::MACHINE, properties };
    let (address, holder) = InUse::of(db).conflicts(own).into_iter().next()?;
    properties.retain(|key, _| ![ADDRESS, GATEWAY, NETWORK_CONFIG].contains(&key.as_str()));
    Some(format!(
        "warning: {name} uses DHCP, because {holder} has the address {address}; for a static one, set its {ADDRESS} and {GATEWAY}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    fn vm(settings: &[(&str, &str)]) -> Properties {
        let base = [("disk", "/a"), ("nic", "tap,bridge=br0"), ("cloud_init", "true")];
        base.iter().chain(settings).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn cluster() -> ClusterDb {
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        bed.group("shop", &[("shop-ip", SERVICE, "")]);
        let mut db = bed.db;
        db.nodes.values_mut().for_each(|node| node.addr = [10, 0, 0, 3].into());
        db.resources.get_mut("shop-ip").unwrap().properties.insert("address".into(), "10.0.0.60/24".into());
        db.resources.get_mut("web").unwrap().properties =
            vm(&[(ADDRESS, "10.0.0.10/24"), (GATEWAY, "10.0.0.1"), (DNS, "10.0.0.2"), (HOSTNAME, "www")]);
        db
    }

    fn choice(db: &ClusterDb, name: &str, kind: &str, properties: &Properties) -> String {
        InUse::of(db)
            .check_choice(Candidate { name, kind, properties })
            .err()
            .map(|of| of.detail)
            .unwrap_or_default()
    }

    #[test]
    fn an_address_is_compared_with_all_that_the_cluster_knows() {
        let db = cluster();
        let config = "version: 2\nethernets: {eth0: {addresses: [10.0.0.10/24]}}";
        for (settings, expected) in [
            (vec![(ADDRESS, "10.0.0.10/16")], "VM web has"),
            (vec![(NETWORK_CONFIG, config)], "VM web has"),
            (vec![(ADDRESS, "10.0.0.11/24, 10.0.0.60/24")], "resource shop-ip has"),
            (vec![(ADDRESS, "10.0.0.3/24")], "node n1 has"),
            (vec![(ADDRESS, "10.0.0.1/24")], "gateway of web"),
            (vec![(ADDRESS, "10.0.0.2/24")], "name server of web"),
            (vec![(ADDRESS, "10.0.0.7/24"), (DNS, "10.0.0.7")], "name server of new"),
            (vec![(ADDRESS, "10.0.0.0/24")], "no host's"),
            (vec![(ADDRESS, "10.0.0.255/24")], "no host's"),
        ] {
            let said = choice(&db, "new", names::MACHINE, &vm(&settings));
            assert!(said.contains(expected), "{settings:?}: {said}");
        }
        for settings in [
            vec![(ADDRESS, "10.0.0.11/24")],
            vec![(ADDRESS, "10.0.0.0/31")],
            vec![(ADDRESS, "10.0.0.10/24"), ("nic", "tap,bridge=br0,vlan=7")],
            vec![(ADDRESS, "10.0.0.10/24"), (TEMPLATE, "true")],
            vec![(ADDRESS, "10.0.0.2/24"), (DNS, "127.0.0.1")],
            vec![(ADDRESS, "10.0.0.1/24"), ("nic1", "tap,bridge=br1")],
        ] {
            assert_eq!(choice(&db, "new", names::MACHINE, &vm(&settings)), "", "{settings:?}");
        }
        let service = Properties::from([("address".into(), "10.0.0.10/24".into())]);
        assert!(choice(&db, "shop-ip", SERVICE, &service).contains("VM web has"));
    }

    #[test]
    fn a_clone_of_an_earlier_release_can_be_edited_but_not_started_beside_its_original() {
        let mut db = cluster();
        let twin = Resource { name: "twin".into(), group: "shop".into(), ..db.resources["web"].clone() };
        db.resources.insert("twin".into(), twin.clone());
        assert_eq!(choice(&db, "twin", names::MACHINE, &vm(&[(ADDRESS, "10.0.0.10/24"), ("cpus", "2")])), "");
        assert!(check_start(&db, &twin, |_| None).is_err());
        db.resources.remove("web");
        assert!(check_start(&db, &twin, |_| None).is_ok());
    }

    #[test]
    fn an_address_is_in_use_until_the_guest_has_applied_its_edit() {
        let mut db = cluster();
        let web = db.resources["web"].clone();
        let edited = Resource { properties: vm(&[(ADDRESS, "10.0.0.12/24")]), ..web.clone() };
        for command in recording(&db, &edited) {
            db.apply(&command.by(csv_types::NodeId(1), 0)).unwrap();
        }
        assert_eq!(CHOICES.key(12).get(&db), Some(1));
        db.resources.insert("web".into(), edited.clone());
        let new = Resource { name: "new".into(), ..web.clone() };
        assert!(
            check_start(&db, &new, |_| Some(web.properties.clone()))
                .unwrap_err()
                .detail
                .contains("until its reboot")
        );
        assert!(check_start(&db, &new, |_| Some(edited.properties.clone())).is_ok());
    }

    #[test]
    fn a_copy_keeps_its_address_only_if_that_is_free() {
        let mut db = cluster();
        let original = db.resources["web"].properties.clone();
        let mut copy = original.clone();
        assert!(make_unique(&db, "copy", &mut copy).unwrap().contains("VM web has"));
        assert_eq!(copy, vm(&[(DNS, "10.0.0.2")]));
        db.resources.remove("web");
        copy = original;
        assert_eq!((make_unique(&db, "copy", &mut copy), copy.get(HOSTNAME)), (None, None));
        assert_eq!(copy[ADDRESS], "10.0.0.10/24");
    }
}
