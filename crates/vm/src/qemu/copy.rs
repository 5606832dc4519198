//! The part of [`crate::vm_copy`] that knows the properties of a built-in VM.

use super::config::{Config, Firmware, Serial};
use super::disk::split_commas;
use super::edit::EARLIER_PATHS;
use super::screen::PRIVATE_SOCKET;
use csv_resource_base::settings::Properties;
use std::path::PathBuf;

/// The writable disks, and the places of the UEFI variables in the order in which a start tries them.
pub(crate) fn state_files(properties: &Properties) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    let config = Config::read(properties)?;
    let disks = config.disks.iter().filter(|disk| !disk.readonly).map(|disk| disk.path.clone()).collect();
    let variables = config.nvram_path().into_iter().chain(config.previous_nvram.iter().cloned());
    Ok((disks, variables.filter(|_| config.firmware != Firmware::Bios).collect()))
}

pub(super) fn join_commas(parts: impl Iterator<Item = String>) -> String {
    parts.map(|part| part.replace(',', ",,")).collect::<Vec<_>>().join(",")
}

pub(crate) fn clone_properties(original: &Properties, renames: &Properties) -> Properties {
    let mut clone = original.clone();
    let (Ok(config), Ok((_, variables))) = (Config::read(original), state_files(original)) else {
        return clone;
    };
    clone.retain(|key, _| key != "nvram" && key != super::IDENTITY && !EARLIER_PATHS.contains(&key.as_str()));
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
    let mut restored = original.clone();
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
