//! A network configuration in version 1 or 2 of cloud-init's format.
//!
//! A guest with netplan gets version 2 unparsed, so the checks accept what either netplan or cloud-init's own renderers apply.

use super::Fault;
use super::yaml::{self, Node};
use std::net::IpAddr;
use std::rc::Rc;

/// The types of version 1, and the keys without which cloud-init skips an entry.
const ENTRIES: [(&str, &[&str]); 8] = [
    ("physical", &["name"]),
    ("loopback", &["name"]),
    ("infiniband", &["name"]),
    ("bond", &["name", "bond_interfaces", "params"]),
    ("bridge", &["name", "bridge_interfaces"]),
    ("vlan", &["name", "vlan_id", "vlan_link"]),
    ("nameserver", &["address"]),
    ("route", &["destination"]),
];
const SUBNETS: [&str; 10] = [
    "static",
    "static6",
    "dhcp",
    "dhcp4",
    "dhcp6",
    "ipv6_slaac",
    "ipv6_dhcpv6-stateful",
    "ipv6_dhcpv6-stateless",
    "manual",
    "loopback",
];
/// The keys of version 2 that hold devices.
const DEVICES: [&str; 11] = [
    "ethernets",
    "bonds",
    "bridges",
    "vlans",
    "wifis",
    "tunnels",
    "vrfs",
    "modems",
    "dummy-devices",
    "virtual-ethernets",
    "nm-devices",
];
/// Its other keys.
const GLOBALS: [&str; 3] = ["version", "renderer", "openvswitch"];

/// The text for the guest. A block that was cut from a larger document loses its indentation.
pub(super) fn unindented(typed: &str) -> String {
    let text = super::unix_text(typed);
    let mut content = text.lines().filter(|line| !line.trim().is_empty() && !line.trim().starts_with('#'));
    let first = content.next().unwrap_or_default();
    let indent = &first[..first.len() - first.trim_start().len()];
    let indent = if content.all(|line| line.starts_with(indent)) { indent } else { "" };
    let lines = Vec::from_iter(text.lines().map(|line| line.strip_prefix(indent).unwrap_or(line)));
    format!("{}\n", lines.join("\n").trim())
}

/// The settings, which may be below the key `network`.
fn load(typed: &str) -> Result<Rc<Node>, Fault> {
    // Line numbers count the empty lines at the start.
    let skipped = typed.chars().take_while(|c| c.is_whitespace()).filter(|c| *c == '\n');
    let root = yaml::load(&(String::from_iter(skipped) + &unindented(typed)))?;
    let root = root.ok_or_else(|| Fault::new("it has no settings"))?;
    Ok(root.map().and_then(|keys| keys.get("network").cloned()).unwrap_or(root))
}

fn is_disabled(settings: &Node) -> bool {
    settings.text_of("config") == Some("disabled")
}

fn items<'a>(parent: &'a Node, key: &str) -> impl Iterator<Item = &'a Node> + use<'a> {
    parent.get(key).and_then(Node::list).unwrap_or_default().iter().map(Rc::as_ref)
}

/// The length of a prefix, or a netmask.
fn is_mask(text: &str, address: IpAddr) -> bool {
    match (text.parse(), text.parse::<IpAddr>()) {
        (Ok(length), _) => ipnet::IpNet::new(address, length).is_ok(),
        (_, Ok(mask)) => mask.is_ipv4() == address.is_ipv4() && ipnet::ip_mask_to_prefix(mask).is_ok(),
        _ => false,
    }
}

/// An address with or without a mask.
fn address(text: &str) -> Option<IpAddr> {
    let (host, mask) = text.split_once('/').unwrap_or((text, "0"));
    host.split('%').next()?.parse().ok().filter(|address| is_mask(mask, *address))
}

/// The address of a static subnet of version 1.
fn subnet_address(subnet: &Node) -> Option<&Node> {
    subnet.get("address").or_else(|| subnet.get("ip_address"))
}

/// An item of `addresses` in version 2. netplan also takes a mapping from the address to its options.
fn listed_address(item: &Node) -> Option<IpAddr> {
    address(item.text().or_else(|| Some(item.map()?.iter().find(|(_, options)| options.map().is_some())?.0))?)
}

fn is_static(subnet: &Node) -> bool {
    matches!(subnet.text_of("type"), Some("static" | "static6"))
}

/// The addresses that it assigns to devices other than the loopback device. There are none if the guest cannot read it.
pub(in crate::qemu) fn static_addresses(typed: &str) -> Vec<IpAddr> {
    let Some(settings) = load(typed).ok().filter(|settings| !is_disabled(settings)) else {
        return Vec::new();
    };
    match settings.get("version").and_then(Node::plain) {
        Some("1") => items(&settings, "config")
            .filter(|entry| entry.text_of("type") != Some("loopback") && entry.text_of("name") != Some("lo"))
            .flat_map(|entry| items(entry, "subnets").filter(|subnet| is_static(subnet)))
            .filter_map(|subnet| address(subnet_address(subnet)?.text()?))
            .collect(),
        Some("2") => DEVICES
            .iter()
            .filter_map(|kind| settings.get(kind)?.map())
            .flatten()
            .filter(|(name, _)| *name != "lo")
            .flat_map(|(_, device)| items(device, "addresses").filter_map(listed_address))
            .collect(),
        _ => Vec::new(),
    }
}

fn require(is_met: bool, node: &Node, what: impl Into<String>) -> Result<(), Fault> {
    if is_met { Ok(()) } else { Err(node.fault(what)) }
}

/// The items of a list that may be absent.
fn list<'a>(parent: &'a Node, key: &str) -> Result<impl Iterator<Item = &'a Node> + use<'a>, Fault> {
    if let Some(value) = parent.get(key) {
        require(value.list().is_some(), value, format!("{key} takes a list; put its items in brackets"))?;
    }
    Ok(items(parent, key))
}

/// Checks each of `keys` that has a value, which is one address or several.
fn check_addresses(parent: &Node, keys: &[&str]) -> Result<(), Fault> {
    for (key, value) in keys.iter().filter_map(|key| Some((key, parent.get(key)?))) {
        for item in value.list().map_or(vec![value], |all| all.iter().map(Rc::as_ref).collect()) {
            let is_valid = |text: &str| text.split_whitespace().all(|word| address(word).is_some());
            require(item.text().is_some_and(is_valid), item, format!("{key} has an invalid IP address"))?;
        }
    }
    Ok(())
}

/// Checks an address, and the mask that version 1 may have next to it.
fn check_network(parent: &Node, value: Option<&Node>, key: &str) -> Result<(), Fault> {
    let value = value.ok_or_else(|| parent.fault(format!("{key} is missing")))?;
    let text = value.text().unwrap_or_default();
    let host =
        address(text).ok_or_else(|| value.fault(format!("{key} has an invalid IP address or prefix")))?;
    let mask = ["prefix", "netmask"].into_iter().find_map(|key| Some((key, parent.get(key)?)));
    mask.filter(|_| !text.contains('/')).map_or(Ok(()), |(key, mask)| {
        require(mask.text().is_some_and(|mask| is_mask(mask, host)), mask, format!("{key} is invalid"))
    })
}

fn check_route(route: &Node, to: &str, via: &str) -> Result<(), Fault> {
    let target = route.get(to).or_else(|| route.get("network").filter(|_| to == "destination"));
    if target.and_then(Node::text) != Some("default") {
        check_network(route, target, to)?;
    }
    if let Some(metric) = route.get("metric") {
        require(
            metric.text().is_some_and(|text| text.parse::<u32>().is_ok()),
            metric,
            "metric takes a number",
        )?;
    }
    check_addresses(route, &[via])
}

fn check_mac(mac: Option<&Node>) -> Result<(), Fault> {
    mac.map_or(Ok(()), |mac| {
        require(!mac.is_base_60(), mac, "YAML reads this MAC address as a number; put it in quotes")
    })
}

fn check_subnet(subnet: &Node) -> Result<(), Fault> {
    let is_known = subnet.text_of("type").is_some_and(|kind| SUBNETS.contains(&kind));
    require(is_known, subnet, format!("a subnet needs a type, one of {}", SUBNETS.join(", ")))?;
    if is_static(subnet) {
        check_network(subnet, subnet_address(subnet), "address")?;
    }
    list(subnet, "routes")?.try_for_each(|route| check_route(route, "destination", "gateway"))?;
    check_addresses(subnet, &["gateway", "dns_nameservers"])
}

fn check_version_1(settings: &Node) -> Result<(), Fault> {
    require(settings.get("config").is_some(), settings, "version 1 needs the list config")?;
    for entry in list(settings, "config")? {
        let Some((kind, keys)) = ENTRIES.iter().find(|(kind, _)| entry.text_of("type") == Some(kind)) else {
            let kinds = ENTRIES.map(|(kind, _)| kind).join(", ");
            return Err(entry.fault(format!("an item of config needs a type, one of {kinds}")));
        };
        for key in *keys {
            let has_it = entry.map().is_some_and(|map| map.contains_key(*key));
            require(has_it, entry, format!("the type {kind} needs the key {key}"))?;
        }
        match *kind {
            "route" => check_route(entry, "destination", "gateway")?,
            "nameserver" => check_addresses(entry, &["address"])?,
            _ => list(entry, "subnets")?.try_for_each(check_subnet)?,
        }
        check_mac(entry.get("mac_address"))?;
    }
    Ok(())
}

fn check_device(device: &Node) -> Result<(), Fault> {
    require(device.map().is_some(), device, "a device takes a mapping of settings; check the indentation")?;
    for key in ["addresses", "routes", "match", "nameservers"] {
        let value = device.map().and_then(|settings| settings.get(key));
        value.map_or(Ok(()), |of| {
            require(!of.is_null(), of, format!("{key} has no value; check the indentation"))
        })?;
    }
    for item in list(device, "addresses")? {
        require(listed_address(item).is_some(), item, "addresses has an invalid IP address or prefix")?;
    }
    for key in ["match", "nameservers"] {
        device
            .get(key)
            .map_or(Ok(()), |of| require(of.map().is_some(), of, format!("{key} takes a mapping")))?;
    }
    device.get("nameservers").map_or(Ok(()), |servers| check_addresses(servers, &["addresses"]))?;
    for (key, value) in device.get("nameservers").and_then(Node::map).into_iter().flatten() {
        require(key == "addresses" || key == "search", value, "nameservers takes only addresses and search")?;
    }
    list(device, "routes")?.try_for_each(|route| check_route(route, "to", "via"))?;
    check_mac(device.get("macaddress"))?;
    check_mac(device.get("match").and_then(|of| of.get("macaddress")))?;
    check_addresses(device, &["gateway4", "gateway6"])
}

fn check_version_2(settings: &Node) -> Result<(), Fault> {
    for (key, value) in
        settings.map().into_iter().flatten().filter(|(key, _)| !GLOBALS.contains(&key.as_str()))
    {
        let unknown = "version 2 has no such key; devices belong below ethernets, bonds, bridges or vlans";
        require(DEVICES.contains(&key.as_str()), value, unknown)?;
        let devices = value.map().ok_or_else(|| value.fault(format!("{key} takes a mapping of devices")))?;
        devices.values().try_for_each(|device| check_device(device))?;
    }
    Ok(())
}

pub(super) fn check(typed: &str) -> Result<(), Fault> {
    let settings = load(typed)?;
    match settings.get("version") {
        _ if is_disabled(&settings) => Ok(()),
        Some(version) => match version.plain() {
            Some("1") => check_version_1(&settings),
            Some("2") => check_version_2(&settings),
            _ => Err(version.fault("version takes 1 or 2, without quotes")),
        },
        None => Err(Fault::new("it needs \"version: 1\" or \"version: 2\"; is it a network configuration?")),
    }
}
