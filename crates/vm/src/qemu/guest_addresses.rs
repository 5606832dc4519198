//! The IP addresses that a VM's settings give its guest.

use super::cloud_init::{ADDRESS, ENABLED, NETWORK_CONFIG, network};
use csv_resource_api::api::address_with_prefix;
use csv_resource_api::settings::{Properties, flag, list};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The static addresses that cloud-init assigns, in ascending order: those of `cloud_address`, or else of the network configuration.
///
/// Only the cloud-init properties are read. Gateways, name servers and the addresses of the loopback device are not included.
#[must_use]
pub fn static_addresses(properties: &Properties) -> Vec<IpAddr> {
    if !flag(properties, ENABLED, false) {
        return Vec::new();
    }
    let listed = list(properties, ADDRESS);
    let mut all = BTreeSet::from_iter(listed.iter().filter_map(|item| Some(address_with_prefix(item)?.0)));
    if let Some(config) = properties.get(NETWORK_CONFIG).filter(|_| listed.is_empty()) {
        all.extend(network::static_addresses(config));
    }
    all.into_iter().filter(|address| !address.is_loopback() && !address.is_unspecified()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    fn of(name: &str, value: &str) -> String {
        let all = static_addresses(&properties(&[(ENABLED, "true"), (name, value)]));
        Vec::from_iter(all.iter().map(IpAddr::to_string)).join(" ")
    }

    #[test]
    fn only_the_addresses_of_devices_count() {
        assert_eq!(of(ADDRESS, "FD00::5/64, 10.0.0.5/24"), "10.0.0.5 fd00::5");
        let first = "
            version: 1
            config:
            - {type: nameserver, address: 10.0.0.2}
            - {type: loopback, name: lo, subnets: [{type: static, address: 10.9.9.9/32}]}
            - type: physical
              name: eth0
              subnets:
              - {type: static, address: 10.0.0.5, netmask: 255.255.255.0, gateway: 10.0.0.1}
              - {type: static6, ip_address: 'fd00::5/64'}
              - {type: dhcp, address: 10.0.0.6}";
        assert_eq!(of(NETWORK_CONFIG, first), "10.0.0.5 fd00::5");
        let second = "
            network:
              version: 2
              ethernets:
                eth0: &card {addresses: [10.0.0.5/24], nameservers: {addresses: [10.0.0.2]}}
                eth1: {<<: *card, addresses: [{10.0.1.5/24: {label: a}}]} # 10.0.0.7/24
              vlans: {v7: {<<: *card, id: 7, link: eth0}, v8: {addresses: [10.0.8.5/24]}}";
        assert_eq!(of(NETWORK_CONFIG, second), "10.0.0.5 10.0.1.5 10.0.8.5");
    }

    #[test]
    fn settings_without_effect_have_no_addresses() {
        assert_eq!(of(NETWORK_CONFIG, "ethernets: {eth0: {addresses: [10.0.0.5/24]}}"), "");
        assert_eq!(of(NETWORK_CONFIG, "network: {config: disabled}"), "");
        assert!(static_addresses(&properties(&[(ENABLED, "false"), (ADDRESS, "10.0.0.5/24")])).is_empty());
    }
}
