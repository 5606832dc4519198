//! Converts an administrator's command to its canonical form before it is proposed, for csvctl and the API alike.
//!
//! The database cannot do this itself: nodes of different releases would then apply one command differently.

use crate::groups::properties::{type_name, type_names};
use anyhow::{Error, Result, ensure};
use csv_cluster::db::{ClusterDb, Command, Settings};
use csv_resource_host::api::TypeInfo;
use csv_resource_host::{canonical, types};
use csv_types::input;
use std::collections::BTreeMap;

/// Resolves the names of existing objects, and refuses a new name that is taken in another case.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other commands carry no name that ignores case")]
pub(crate) fn names(db: &ClusterDb, command: &mut Command) -> Result<()> {
    let checked = match command {
        Command::GroupAdd { name, .. } => input::check_not_taken("group", db.groups.keys(), name),
        Command::ResourceAdd { resource } => {
            resource.kind = type_name(db, &resource.kind);
            volume_property(db, &resource.kind, resource.properties.get_mut("volume"));
            input::check_not_taken("resource", db.resources.keys(), &resource.name)
        }
        Command::ResourceSet { name, change } => {
            let kind = db.resources.get(name).map_or("", |resource| &resource.kind);
            volume_property(db, kind, change.properties.get_mut("volume").and_then(Option::as_mut));
            Ok(())
        }
        Command::VmRename { from, to } => {
            let others = db.resources.keys().chain(db.groups.keys()).filter(|name| *name != from);
            input::check_not_taken("resource or group", others, to)
        }
        Command::TypePut { resource_type } => {
            input::check_not_taken("type", &type_names(db), &resource_type.name)
        }
        _ => Ok(()),
    };
    checked.map_err(Error::msg)
}

fn volume_property(db: &ClusterDb, kind: &str, volume: Option<&mut String>) {
    if let Some(volume) = volume.filter(|_| kind == "ClusterSharedVolume") {
        *volume = csv_api_server::names::volume_name(db, volume);
    }
}

/// Converts settings and properties. `kind_of` returns the type of an existing resource. May run an OCF agent.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other commands carry no typed values")]
pub(crate) fn values(
    command: &mut Command,
    cluster_port: u16,
    kind_of: impl Fn(&str) -> Option<String>,
) -> Result<()> {
    let info = |kind: &str| types::find(kind, None).ok().map(|found| found.info());
    match command {
        Command::Setting { key, value } => (*key, *value) = setting(key, value, cluster_port)?,
        Command::ResourceAdd { resource } => {
            properties(info(&resource.kind), &mut resource.properties, |value| Some(value))?;
        }
        Command::ResourceSet { name, change } if !change.properties.is_empty() => {
            properties(kind_of(name).and_then(|kind| info(&kind)), &mut change.properties, Option::as_mut)?;
        }
        _ => {}
    }
    Ok(())
}

/// Converts a setting, and refuses the port that csvd itself listens on.
pub(crate) fn setting(key: &str, value: &str, cluster_port: u16) -> Result<(String, String)> {
    let (key, value) = Settings::canonical(key, value)?;
    ensure!(
        !key.ends_with("_port") || value.parse() != Ok(cluster_port),
        "{key} cannot be {value}: the cluster service uses that port; choose another one"
    );
    Ok((key, value))
}

fn properties<V>(
    info: Option<TypeInfo>,
    all: &mut BTreeMap<String, V>,
    text: fn(&mut V) -> Option<&mut String>,
) -> Result<()> {
    let Some(info) = info else { return Ok(()) };
    for (name, mut value) in std::mem::take(all) {
        let name = canonical::name(&info, &name);
        if let Some(text) = text(&mut value) {
            *text = match dns_duration(&info, &name, text) {
                Some(number) => number.to_string(),
                None => canonical::value(&info, &name, text).map_err(Error::msg)?,
            };
        }
        ensure!(all.insert(name.clone(), value).is_none(), "{name} is given twice; give it once");
    }
    Ok(())
}

/// Converts the durations of `NetworkName`, whose names do not end in one of the usual units.
fn dns_duration(info: &TypeInfo, name: &str, typed: &str) -> Option<u64> {
    let unit_ms = match (info.name.as_str(), name) {
        ("NetworkName", "ttl") => 1_000,
        ("NetworkName", "reregister_hours") => 3_600_000,
        _ => return None,
    };
    input::duration_ms(typed).ok().filter(|ms| ms.is_multiple_of(unit_ms)).map(|ms| ms / unit_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::ResourceChange;

    fn edit(pairs: &[(&str, Option<&str>)]) -> Command {
        let properties =
            pairs.iter().map(|(key, value)| (key.to_string(), value.map(String::from))).collect();
        Command::ResourceSet {
            name: "web".into(),
            change: ResourceChange { properties, ..Default::default() },
        }
    }

    #[test]
    fn an_edit_is_converted_unless_two_spellings_conflict() {
        let convert =
            |mut command| values(&mut command, 7440, |_| Some("VirtualMachine".into())).map(|()| command);
        let converted = convert(edit(&[("Memory_MiB", Some("2G")), ("NIC", None)])).unwrap();
        assert_eq!(converted, edit(&[("memory_mib", Some("2048")), ("nic", None)]));
        assert!(
            convert(edit(&[("cpus", Some("1")), ("CPUs", Some("2"))]))
                .unwrap_err()
                .to_string()
                .contains("twice")
        );
    }

    #[test]
    fn a_setting_cannot_take_the_port_of_csvd() {
        assert!(setting("smb_port", "7440", 7440).is_err());
        assert!(setting("smb_port", "7446", 7440).is_ok() && setting("settle_ms", "7440", 7440).is_ok());
    }

    #[test]
    fn the_durations_of_a_network_name_take_units() {
        for (key, typed, stored) in [
            ("ttl", "5min", "300"),
            ("ttl", "60", "60"),
            ("reregister_hours", "2 days", "48"),
            ("reregister_hours", "90min", "90min"),
        ] {
            let mut command = edit(&[(key, Some(typed))]);
            values(&mut command, 7440, |_| Some("NetworkName".into())).unwrap();
            assert_eq!(command, edit(&[(key, Some(stored))]));
        }
    }

    #[test]
    fn a_new_type_must_differ_in_more_than_case() {
        let register = |name: &str| {
            let (name, library) = (name.to_owned(), "/t.so".to_owned());
            let resource_type = csv_cluster::db::LibraryType { name, library, properties: BTreeMap::new() };
            names(&ClusterDb::default(), &mut Command::TypePut { resource_type })
        };
        assert!(register("ipaddress").unwrap_err().to_string().contains("type IPAddress"));
        assert!(register("Other").is_ok());
    }
}
