//! The part of [`crate::vm_copy`] that knows the properties of a built-in VM.

use super::cloud_init;
use super::config::{Config, Firmware, Serial};
use super::disk::{Disk, split_commas};
use super::edit::EARLIER_PATHS;
use super::nic::Link;
use super::screen::PRIVATE_SOCKET;
use crate::images::Format;
use csv_resource_api::settings::Properties;
use std::path::{Path, PathBuf};

/// The writable disks, and the places of the UEFI variables in the order in which a start tries them.
pub(crate) fn state_files(properties: &Properties) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    let config = Config::read(properties)?;
    let disks = config.disks.iter().filter(|disk| !disk.readonly).map(|disk| disk.path.clone()).collect();
    let variables = config.nvram_path().into_iter().chain(config.previous_nvram.iter().cloned());
    Ok((disks, variables.filter(|_| config.firmware != Firmware::Bios).collect()))
}

pub(crate) fn read_only_disks(properties: &Properties) -> Vec<PathBuf> {
    let disks = Config::read(properties).map(|config| config.disks).unwrap_or_default();
    disks.into_iter().filter(|disk| disk.readonly).map(|disk| disk.path).collect()
}

pub(super) fn join_commas(parts: impl Iterator<Item = String>) -> String {
    parts.map(|part| part.replace(',', ",,")).collect::<Vec<_>>().join(",")
}

fn with_new_generation(original: &Properties) -> Properties {
    let mut copy = original.clone();
    copy.entry(super::GENERATION_ID.to_owned()).and_modify(|id| *id = uuid::Uuid::new_v4().to_string());
    copy
}

pub(crate) fn clone_properties(original: &Properties, renames: &Properties) -> Properties {
    let mut clone = with_new_generation(original);
    let (Ok(config), Ok((_, variables))) = (Config::read(original), state_files(original)) else {
        return clone;
    };
    clone.retain(|key, _| {
        !["nvram", super::IDENTITY, cloud_init::COPY].contains(&key.as_str())
            && !EARLIER_PATHS.contains(&key.as_str())
    });
    for (key, value) in &mut clone {
        let parts = split_commas(value.trim()).into_iter();
        if config.disk_names.contains(key) {
            *value = join_commas(parts.map(|part| renames.get(&part).cloned().unwrap_or(part)));
        } else if config.nic_names.contains(key) {
            *value = join_commas(parts.filter(|part| !part.starts_with("mac=")));
        }
    }
    let nvram = variables.iter().find_map(|path| renames.get(path.to_str()?));
    clone.extend(nvram.map(|path| ("nvram".to_owned(), path.clone())));
    // Two VMs cannot have the same port, socket or log.
    clone.extend(config.vnc.map(|_| ("vnc".to_owned(), PRIVATE_SOCKET.to_owned())));
    if matches!(config.serial, Serial::File(_)) {
        clone.remove("serial");
    }
    clone
}

/// The UEFI variables are named explicitly unless they are at their default path, because a start would prefer a file there.
pub(crate) fn restored_properties(original: &Properties, renames: &Properties) -> Properties {
    let mut restored = with_new_generation(original);
    let (Ok(config), Ok((_, variables))) = (Config::read(original), state_files(original)) else {
        return restored;
    };
    for (_, value) in restored.iter_mut().filter(|(key, _)| config.disk_names.contains(key)) {
        let mut parts = split_commas(value.trim());
        if let Some(path) = renames.get(&parts[0]).filter(|path| **path != parts[0]) {
            parts[0].clone_from(path);
            *value = join_commas(parts.into_iter());
        }
    }
    let default = Config::read(&restored).ok().and_then(|config| config.nvram_path());
    let nvram = variables.iter().find_map(|path| renames.get(path.to_str()?));
    let explicit = nvram.filter(|path| default != Some(PathBuf::from(path)));
    restored.extend(explicit.map(|path| ("nvram".to_owned(), path.clone())));
    restored
}

/// The properties that can run a program on a node, or reach files other than `files` and ISO images below `mount_dir`.
pub(crate) fn privileged(properties: &Properties, files: &Properties, mount_dir: &Path) -> Vec<String> {
    const HARMLESS: [&str; 22] = [
        csv_types::groups::TEMPLATE,
        super::TABLET,
        super::GENERATION_ID,
        super::VHOST_NET,
        super::HOTPLUG,
        super::IDENTITY,
        super::addresses::ADDRESSES,
        "accelerator",
        "agent_timeout_s",
        "cmdline",
        "cpu",
        "cpus",
        "guest_agent",
        "machine",
        "memory_mib",
        "migration_bandwidth_mib",
        "migration_downtime_ms",
        "migration_ports",
        "offline_action",
        "on_guest_shutdown",
        "os",
        "shutdown_timeout_s",
    ];
    let Ok(config) = Config::read(properties) else { return properties.keys().cloned().collect() };
    let is_iso = |disk: &Disk| {
        let is_inside = disk.path.starts_with(mount_dir) && !disk.path.iter().any(|part| part == "..");
        disk.readonly
            && disk.format == Format::Raw
            && is_inside
            && disk.path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("iso"))
    };
    let is_harmless = |key: &String, value: &String| match key.as_str() {
        _ if config.disk_names.contains(key) => {
            let path = split_commas(value.trim()).swap_remove(0);
            files.contains_key(&path)
                || config.disks.iter().filter(|disk| disk.path == Path::new(&path)).all(is_iso)
                    && path.starts_with('/')
        }
        _ if config.empty_drives.iter().any(|(name, _)| name == key) => true,
        key if key.starts_with(cloud_init::PREFIX) => true,
        "firmware" => ["bios", "uefi"].contains(&value.as_str()),
        "serial" => ["socket", "none"].contains(&value.as_str()),
        "vnc" => ["none", PRIVATE_SOCKET].contains(&value.as_str()),
        "nvram" => files.contains_key(value),
        key => HARMLESS.contains(&key) || EARLIER_PATHS.contains(&key) || is_nic(key),
    };
    properties.iter().filter(|(key, value)| !is_harmless(key, value)).map(|(key, _)| key.clone()).collect()
}

fn is_nic(key: &str) -> bool {
    key.trim_end_matches(|c: char| c.is_ascii_digit()) == "nic"
}

pub(crate) fn without_network(properties: &mut Properties) {
    let settings = [cloud_init::ADDRESS, cloud_init::GATEWAY, cloud_init::DNS, cloud_init::NETWORK_CONFIG];
    properties.retain(|key, _| !is_nic(key) && !settings.contains(&key.as_str()));
}

/// The bridge of each network card that has one, by the card's property.
pub(crate) fn bridges(properties: &Properties) -> Properties {
    let Ok(config) = Config::read(properties) else { return Properties::new() };
    let cards = config.nic_names.into_iter().zip(config.nics);
    cards
        .filter_map(
            |(name, nic)| if let Link::Bridge(bridge) = nic.link { Some((name, bridge)) } else { None },
        )
        .collect()
}

/// The VLAN of each network card that has one, by the card's property.
pub(crate) fn vlans(properties: &Properties) -> Properties {
    let Ok(config) = Config::read(properties) else { return Properties::new() };
    let cards = config.nic_names.into_iter().zip(config.nics);
    cards.filter_map(|(name, nic)| Some((name, nic.vlan?.to_string()))).collect()
}

/// Gives an option of each of these cards another value.
pub(crate) fn with_option(properties: &mut Properties, option: &str, values: &Properties) {
    for (card, new) in values {
        let edited = |part: String| match part.split_once('=') {
            Some((name, _)) if name == option => format!("{option}={new}"),
            Some(_) | None => part,
        };
        properties
            .entry(card.clone())
            .and_modify(|value| *value = join_commas(split_commas(value).into_iter().map(edited)));
    }
}

/// Connects all cards to one bridge, without VLAN tags. `macs` has their addresses, in order.
pub(crate) fn on_bridge(properties: &mut Properties, bridge: &str, macs: &[String]) {
    let Ok(config) = Config::read(properties) else { return };
    for ((card, nic), mac) in config.nic_names.into_iter().zip(config.nics).zip(macs) {
        let parts = [
            "tap".to_owned(),
            format!("bridge={bridge}"),
            format!("mac={mac}"),
            format!("model={}", nic.model),
        ];
        properties.insert(card, join_commas(parts.into_iter()));
    }
}
