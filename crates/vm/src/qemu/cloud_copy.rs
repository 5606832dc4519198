//! Keeps a guest from repeating its first boot when a failover changes its cloud-init settings.
//!
//! cloud-init applies a new address only to a new instance, for which it would also run the user data again and replace the host keys.
//! So such an instance runs only the modules of every boot. The copy of a test keeps its instance, although it may lose its cards.

use super::cloud_init::{ADDRESS, COPY, DNS, GATEWAY, HOSTNAME, NETWORK_CONFIG, PREFIX, host_name_of};
use super::config::Config;
use crate::stable;
use csv_resource_api::settings::Properties;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::net::IpAddr;

/// The value of [`COPY`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// The fingerprint of the settings that it applies to.
    settings: String,
    /// That of the settings before their addresses were first mapped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unmapped: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) instance: Option<String>,
}

fn fingerprint(properties: &Properties) -> String {
    let settings = properties
        .iter()
        .filter(|(name, _)| name.starts_with(PREFIX) && ![COPY, HOSTNAME].contains(&name.as_str()));
    format!(
        "{:016x}",
        stable::hash(&Vec::from_iter(settings.flat_map(|(name, value)| [name.as_str(), value])))
    )
}

impl Mark {
    pub(super) fn of(properties: &Properties) -> Mark {
        let mark = properties.get(COPY).and_then(|text| serde_json::from_str::<Mark>(text).ok());
        mark.filter(|mark| mark.settings == fingerprint(properties)).unwrap_or_default()
    }

    fn store(self, properties: &mut Properties) {
        let mark = Mark { settings: fingerprint(properties), ..self };
        properties.insert(COPY.to_owned(), json!(mark).to_string());
    }

    pub(super) fn vendor_data(&self) -> Map<String, Value> {
        let first =
            ["bootcmd", "growpart", "resizefs", "set_hostname", "update_hostname", "update_etc_hosts", "ssh"];
        let limits = [
            ("cloud_init_modules", json!(first)),
            ("cloud_config_modules", json!([])),
            ("cloud_final_modules", json!(["scripts_per_boot", "final_message"])),
            ("ssh_deletekeys", json!(false)),
        ];
        limits
            .into_iter()
            .filter(|_| self.unmapped.is_some())
            .map(|(key, value)| (key.to_owned(), value))
            .collect()
    }
}

/// Passes each IP address in the network settings through `map`.
pub fn readdress(properties: &mut Properties, mut map: impl FnMut(IpAddr) -> IpAddr) {
    let (before, mark) = (fingerprint(properties), Mark::of(properties));
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !".:-_".contains(c);
    let mut mapped = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        let new = word.parse().ok().map(|old| (old, map(old))).filter(|(old, new)| old != new);
        new.map_or(piece.to_owned(), |(_, new)| format!("{new}{}", &piece[word.len()..]))
    };
    for name in [ADDRESS, GATEWAY, DNS, NETWORK_CONFIG] {
        properties
            .entry(name.to_owned())
            .and_modify(|text| *text = text.split_inclusive(is_separator).map(&mut mapped).collect());
    }
    match fingerprint(properties) {
        after if after == before => {}
        after if mark.unmapped.as_ref() == Some(&after) => drop(properties.remove(COPY)),
        _ => Mark { unmapped: mark.unmapped.or(Some(before)), ..Mark::default() }.store(properties),
    }
}

/// The setting with which the guest of the VM `name` keeps its host name when the VM is renamed, if it needs one.
#[must_use]
pub fn kept_host_name(name: &str, properties: &Properties) -> Option<(String, String)> {
    let follows_name =
        Config::read(properties).ok()?.cloud_init.is_some() && !properties.contains_key(HOSTNAME);
    follows_name.then(|| (HOSTNAME.to_owned(), host_name_of(name)))
}

/// Makes the guest of `copy` see the host name and the instance of `original`, which is the VM `name` of `cluster`.
pub fn keep_instance(copy: &mut Properties, (cluster, name): (&str, &str), original: &Properties) {
    let Ok(config) = Config::read(original) else { return };
    let Some(settings) = &config.cloud_init else { return };
    let (uuid, macs) =
        (stable::uuid(cluster, config.identity(name)), super::mac_addresses(cluster, name, original));
    let instance = Some(settings.instance_id(&uuid, macs.first().map(String::as_str)));
    copy.entry(HOSTNAME.to_owned()).or_insert_with(|| host_name_of(name));
    Mark { instance, ..Mark::of(original) }.store(copy);
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    fn vm(more: &[(&str, &str)]) -> Properties {
        properties(&[&[("disk", "/a"), ("nic", "user"), ("cloud_init", "true")], more].concat())
    }

    fn instance(properties: &Properties, name: &str) -> String {
        let (config, macs) =
            (Config::read(properties).unwrap(), super::super::mac_addresses("c", name, properties));
        config.cloud_init.unwrap().instance_id(&stable::uuid("c", name), macs.first().map(String::as_str))
    }

    fn shifted(properties: &Properties, from: u8, to: u8) -> Properties {
        let mut copy = properties.clone();
        readdress(&mut copy, |address| match address {
            IpAddr::V4(old) if old.octets()[1] == from => [10, to, 0, old.octets()[3]].into(),
            IpAddr::V4(_) | IpAddr::V6(_) => address,
        });
        copy
    }

    #[test]
    fn a_mapped_address_is_applied_without_a_first_boot_until_an_edit() {
        let home = vm(&[(ADDRESS, "10.0.0.5/24, FD00::5/64"), (DNS, "10.0.0.2,10.0.0.2.example.org")]);
        let mut away = shifted(&home, 0, 1);
        assert_eq!(
            [&away[ADDRESS], &away[DNS]],
            ["10.1.0.5/24, FD00::5/64", "10.1.0.2,10.0.0.2.example.org"]
        );
        assert_ne!(instance(&away, "web"), instance(&home, "web"));
        assert_eq!(Mark::of(&away).vendor_data()["cloud_config_modules"], json!([]));
        assert_eq!((shifted(&away, 1, 0), shifted(&home, 7, 8)), (home.clone(), home));
        away.insert("cloud_user".into(), "new".into());
        assert!(Mark::of(&away).vendor_data().is_empty());
        assert!(!Mark::of(&shifted(&away, 1, 0)).vendor_data().is_empty(), "the edit was applied there");
    }

    #[test]
    fn the_copy_of_a_test_is_the_same_instance_without_its_cards() {
        let original = vm(&[(ADDRESS, "10.0.0.5/24")]);
        let mut copy = original.clone();
        super::super::without_network(&mut copy);
        keep_instance(&mut copy, ("c", "web"), &original);
        assert_eq!(
            (instance(&copy, "web-test"), copy[HOSTNAME].as_str()),
            (instance(&original, "web"), "web")
        );
        assert!(!super::super::clone_properties(&copy, &Properties::new()).contains_key(COPY));
    }
}
