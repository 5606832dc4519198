//! Checks a resource's properties before they are proposed, because the database knows no types.
//!
//! Built-in types, systemd units and OCF agents are checked here, or on another node if this one lacks them. A library's type is checked by
//! its record in the database, because only resource hosts load libraries.

use super::service::{GroupRequest, GroupService};
use anyhow::{Context, Result, anyhow, bail};
use csv_cluster::db::{ClusterDb, Command, LibraryType, NewResource};
use csv_resource_host::api::{Form, Property, TypeInfo, check_properties};
use csv_resource_host::host::public_refusal;
use csv_resource_host::types;
use csv_tasks::config::addresses::{Candidate, InUse};
use csv_types::input;
use std::collections::BTreeMap;
use std::time::Duration;

const ASK_LIMIT: Duration = Duration::from_secs(10);

/// The default intervals of a library's type; see `include/csv_resource.h`.
const LIBRARY_LOOKS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Checked {
    Good,
    Wrong(Vec<String>),
    NotHere(String),
}

pub(super) fn check_here(kind: &str, properties: &BTreeMap<String, String>) -> Checked {
    let found = match types::find(kind, None) {
        Ok(found) => found,
        Err(why) => return Checked::NotHere(why),
    };
    if let Err(wrong) = check_properties(&found.info(), properties) {
        return Checked::Wrong(wrong);
    }
    match found.check(properties) {
        Ok(()) => Checked::Good,
        Err(wrong) => Checked::Wrong(vec![wrong]),
    }
}

fn of_library(library: &LibraryType) -> TypeInfo {
    let property = |(name, required): (&String, &bool)| Property {
        name: name.clone(),
        numbered: false,
        required: *required,
        default: None,
        form: Form::Text,
        help: "see the library's own documentation".into(),
        live: false,
    };
    TypeInfo {
        name: library.name.clone(),
        help: format!("from the shared library {}", library.library),
        properties: library.properties.iter().map(property).collect(),
        verbs: Vec::new(),
        looks_alive: LIBRARY_LOOKS.0,
        is_alive: LIBRARY_LOOKS.1,
        shared: false,
    }
}

pub(crate) fn describe(db: &ClusterDb, kind: Option<&str>) -> Result<Vec<TypeInfo>> {
    let Some(kind) = kind else {
        let builtin = types::builtin().into_iter().map(|known| known.info());
        return Ok(builtin.chain(db.types.values().map(of_library)).collect());
    };
    let kind = &type_name(db, kind);
    match db.types.get(kind) {
        Some(library) => Ok(vec![of_library(library)]),
        None => match types::find(kind, None) {
            Ok(found) => Ok(vec![found.info()]),
            Err(why) => bail!("{why}"),
        },
    }
}

/// The type and all properties that the resource would have, if the command sets any.
fn to_check(db: &ClusterDb, command: &Command) -> Option<(String, BTreeMap<String, String>)> {
    if let Command::ResourceAdd { resource } = command {
        return Some((resource.kind.clone(), resource.properties.clone()));
    }
    let Command::ResourceSet { name, change } = command else { return None };
    if change.properties.is_empty() {
        return None;
    }
    let resource = db.resources.get(name)?;
    let mut properties = resource.properties.clone();
    for (name, value) in &change.properties {
        match value {
            Some(value) => properties.insert(name.clone(), value.clone()),
            None => properties.remove(name),
        };
    }
    Some((resource.kind.clone(), properties))
}

/// Adds to an edit of a VM the properties that preserve its device addresses, UEFI variables and saved state.
pub(crate) fn complete_edit(db: &ClusterDb, mut command: Command) -> Command {
    if let Some((kind, after)) = to_check(db, &command)
        && kind == csv_api_server::names::MACHINE
        && let Command::ResourceSet { name, change } = &mut command
        && let Some(before) = db.resources.get(name)
    {
        let added = csv_vm::qemu::preserved_by_edit(name, &before.properties, &after);
        change.properties.extend(added.into_iter().map(|(key, value)| (key, Some(value))));
    }
    command
}

/// Adds to a new resource what it would be unsafe without.
pub(crate) fn complete_new(db: &ClusterDb, command: &mut Command) {
    let Command::ResourceAdd { resource: new } = command else { return };
    // A renamed VM keeps the UUID and MAC addresses of its old name.
    let identity = new.properties.get(csv_vm::qemu::IDENTITY).unwrap_or(&new.name);
    let has_it = |of: &csv_cluster::db::Resource| {
        of.kind == new.kind && of.properties.get(csv_vm::qemu::IDENTITY).unwrap_or(&of.name) == identity
    };
    if new.kind == csv_api_server::names::MACHINE
        && !db.resources.contains_key(&new.name)
        && db.resources.values().any(has_it)
    {
        new.properties.insert(csv_vm::qemu::IDENTITY.to_owned(), uuid::Uuid::new_v4().to_string());
    }
}

pub(crate) fn check_addresses(db: &ClusterDb, command: &Command) -> Result<()> {
    let (Command::ResourceAdd { resource: NewResource { name, .. } } | Command::ResourceSet { name, .. }) =
        command
    else {
        return Ok(());
    };
    let Some((kind, properties)) = to_check(db, command) else { return Ok(()) };
    let checked = InUse::of(db).check_choice(Candidate { name, kind: &kind, properties: &properties });
    checked.map_err(|problem| anyhow!("{}. {}", problem.detail, problem.next.trim_end_matches('.')))
}

/// Refuses properties that the resource's type does not accept.
pub(crate) async fn check_resource(service: &GroupService, command: &Command) -> Result<()> {
    let (kind, properties, library) = {
        let db = service.node.db.read();
        let Some((kind, properties)) = to_check(&db, command) else { return Ok(()) };
        let library = db.types.get(&kind).map(of_library);
        (kind, properties, library)
    };
    let told = |checked| told(&kind, &properties, checked);
    if let Some(info) = library {
        return told(check_properties(&info, &properties).map_or_else(Checked::Wrong, |()| Checked::Good));
    }
    let (kind_here, here) = (kind.clone(), properties.clone());
    let checked = tokio::task::spawn_blocking(move || check_here(&kind_here, &here)).await;
    let why = match checked.context("internal error in csvd while validating the properties")? {
        Checked::NotHere(why) => why,
        checked @ (Checked::Good | Checked::Wrong(_)) => return told(checked),
    };
    let others: Vec<_> = {
        let db = service.node.db.read();
        db.nodes
            .values()
            .filter(|node| node.is_up() && node.id != service.node.me())
            .map(|node| node.id)
            .collect()
    };
    for node in others {
        let request = GroupRequest::CheckProperties { kind: kind.clone(), properties: properties.clone() };
        let answer = service.ask(node, request, ASK_LIMIT).await;
        match answer.ok().and_then(|answer| serde_json::from_value(answer).ok()) {
            None | Some(Checked::NotHere(_)) => {}
            Some(checked) => return told(checked),
        }
    }
    bail!("{why}")
}

fn told(kind: &str, properties: &BTreeMap<String, String>, checked: Checked) -> Result<()> {
    match checked {
        Checked::Good => Ok(()),
        Checked::Wrong(wrong) => bail!("{}", public_refusal(kind, properties, &wrong.join("; "))),
        Checked::NotHere(why) => bail!("{why}"),
    }
}

/// The name of the resource type that `typed` refers to.
pub(crate) fn type_name(db: &ClusterDb, typed: &str) -> String {
    input::find(&type_names(db), typed).unwrap_or(typed).to_owned()
}

pub(crate) fn type_names(db: &ClusterDb) -> Vec<String> {
    types::builtin().iter().map(|known| known.info().name).chain(db.types.keys().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn unknown_types_and_properties_and_values_out_of_range_are_named() {
        let wrong = |kind: &str, pairs: &[(&str, &str)]| match check_here(kind, &properties(pairs)) {
            Checked::Good => panic!("{kind} {pairs:?} is good"),
            Checked::Wrong(wrong) => wrong.join("; "),
            Checked::NotHere(why) => why,
        };
        assert!(wrong("Nonsense", &[]).contains("no resource type \"Nonsense\""));
        assert!(wrong("IPAddress", &[("adress", "10.0.0.1/8")]).contains("adress"));
        assert!(wrong("IPAddress", &[("address", "10.0.0.300/8")]).contains("10.0.0.300/8"));
        assert!(wrong("VirtualMachine", &[("disk", "/x"), ("memory_mib", "0")]).contains("memory_mib"));
        assert_eq!(check_here("IPAddress", &properties(&[("address", "10.0.0.3/8")])), Checked::Good);
    }

    #[test]
    fn an_edit_of_a_vm_records_its_addresses() {
        let resource = csv_cluster::db::Resource {
            kind: "VirtualMachine".into(),
            properties: properties(&[("disk", "/a"), ("nic", "user")]),
            ..Default::default()
        };
        let mut db = ClusterDb::default();
        db.resources.insert("vm".into(), resource);
        let mut change = csv_cluster::db::ResourceChange::default();
        change.properties.insert("disk1".into(), Some("/b".into()));
        let command = complete_edit(&db, Command::ResourceSet { name: "vm".into(), change });
        let (kind, after) = to_check(&db, &command).unwrap();
        assert!(after["addresses"].contains("pci.nic=3"));
        assert_eq!(check_here(&kind, &after), Checked::Good);
    }

    #[test]
    fn a_change_is_checked_with_what_stays() {
        let resource = csv_cluster::db::Resource {
            name: "ip".into(),
            kind: "IPAddress".into(),
            properties: properties(&[("address", "10.0.0.3/8"), ("interface", "eth0")]),
            ..Default::default()
        };
        let mut db = ClusterDb::default();
        db.resources.insert("ip".into(), resource);
        let mut change = csv_cluster::db::ResourceChange::default();
        let set = |change: &csv_cluster::db::ResourceChange| Command::ResourceSet {
            name: "ip".into(),
            change: change.clone(),
        };
        assert_eq!(to_check(&db, &set(&change)), None);
        change.properties.insert("interface".into(), None);
        let expected = ("IPAddress".to_owned(), properties(&[("address", "10.0.0.3/8")]));
        assert_eq!(to_check(&db, &set(&change)), Some(expected));
    }
}
