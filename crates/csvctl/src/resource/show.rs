//! `csvctl resource list` and `show`.

use super::policy;
use crate::api::{Api, path};
use crate::output::{columns, dash, either, facts, merged, or_dash, place, rfc3339, section, since};
use csv_api_client::model::{Checkpoint, Group, Resource, ResourceType, Role, Session};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The resources of one group, or of all.
pub(crate) fn fetch(api: &Api, group: Option<&str>) -> anyhow::Result<Vec<Resource>> {
    let query = group.map(|group| format!("?group={}", csv_api_client::rest::segment(group)));
    api.get(&format!("/v1/resources{}", query.unwrap_or_default()))
}

pub(super) fn list(api: &Api, group: Option<&str>) -> anyhow::Result<()> {
    group.map(|group| api.get::<Group>(&path("groups", group, ""))).transpose()?;
    let resources = fetch(api, group)?;
    api.show(&resources.iter().map(row).collect::<Value>(), || table(&resources))
}

pub(crate) fn table(resources: &[Resource]) -> String {
    let cells = |of: Resource| {
        let reason = either(of.reason.is_empty() && !of.online, "requested to stay offline", &of.reason);
        [
            of.name,
            of.kind,
            of.group,
            or_dash(of.node.as_ref()),
            of.state,
            since(of.since_unix_ms),
            dash(reason),
        ]
    };
    columns(
        ["RESOURCE", "TYPE", "GROUP", "NODE", "STATE", "SINCE", "REASON"],
        resources.iter().cloned().map(cells),
    )
}

/// The properties that are set, with placeholders for secrets.
pub(crate) fn set_properties(of: &Resource) -> BTreeMap<&String, String> {
    let shown = |name: &str, value: &str| {
        either(name.ends_with("secret") || name.ends_with("password"), "(secret)", value)
    };
    of.properties.iter().chain(&of.secrets).map(|(name, value)| (name, shown(name, value))).collect()
}

/// A row of `csvctl resource list --json`.
pub(crate) fn row(of: &Resource) -> Value {
    json!({
        "name": of.name,
        "type": of.kind,
        "group": of.group,
        "node": of.node,
        "state": of.state.replace(' ', "-"),
        "since": rfc3339(of.since_unix_ms),
        "reason": of.reason,
        "want_online": of.online,
        "depends": of.depends,
        "properties": set_properties(of),
    })
}

/// A property of a resource, for people and programs.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Shown {
    name: String,
    /// What it is; `None`: not set, and without default.
    value: Option<String>,
    /// It is set, not the type's default.
    set: bool,
    what: String,
}

/// The properties that are set, and the type's defaults of the others.
pub(crate) fn properties(
    api: &Api,
    of: &Resource,
    kind: Option<&ResourceType>,
) -> anyhow::Result<Vec<Shown>> {
    let (mut rest, mut rows) = (set_properties(of), Vec::new());
    // Other roles get no properties, which must not be shown as if all had their defaults.
    if rest.is_empty() && api.get::<Session>("/v1/session")?.role < Role::Administer {
        return Ok(rows);
    }
    let set = |(name, value): (&String, String), what: &str| Shown {
        name: name.clone(),
        value: Some(value),
        set: true,
        what: what.to_owned(),
    };
    for property in kind.iter().flat_map(|kind| kind.properties.clone()) {
        let own: BTreeMap<_, _>;
        (own, rest) = rest.into_iter().partition(|(name, _)| property.names(name));
        if own.is_empty() {
            rows.push(Shown {
                name: property.name,
                value: property.default,
                set: false,
                what: property.help,
            });
        } else {
            rows.extend(own.into_iter().map(|entry| set(entry, &property.help)));
        }
    }
    rows.extend(rest.into_iter().map(|entry| set(entry, "")));
    Ok(rows)
}

pub(crate) fn properties_table(rows: &[Shown], kind: &str) -> String {
    let cells = rows
        .iter()
        .map(|row| [row.name.clone(), or_dash(row.value.as_ref()), either(row.set, "set", "default")]);
    let table = columns(["PROPERTY", "VALUE", "SOURCE"], cells);
    either(
        rows.is_empty(),
        "",
        &format!("\n{table}`csvctl resource types {kind}` describes the properties\n"),
    )
}

pub(super) fn show(api: &Api, name: &str) -> anyhow::Result<()> {
    let of: Resource = api.get(&path("resources", name, ""))?;
    let group: Group = api.get(&path("groups", &of.group, ""))?;
    let known = api.get::<ResourceType>(&path("types", &of.kind, ""));
    let kind = known
        .inspect_err(|error| eprintln!("note: the resource type is not known on this node: {error:#}"))
        .ok();
    let dependents = fetch(api, Some(&of.group))?
        .into_iter()
        .filter(|other| other.needs.iter().any(|need| need.names(name)));
    let (dependents, rows) =
        (Vec::from_iter(dependents.map(|other| other.name)), properties(api, &of, kind.as_ref())?);
    let more = json!({
        "possible": of.possible,
        "policy": of.policy,
        "checkpoints": Vec::from_iter(of.checkpoints.iter().map(|file| &file.path)),
        "checkpoints_kept": Vec::from_iter(of.checkpoints.iter().map(|file| &file.saved)),
        "dependents": dependents,
        "properties_with_defaults": rows,
        "group_waits_for": group.waits_for,
    });
    let head = facts([
        ("resource", of.name.clone()),
        (
            "type",
            kind.as_ref().map_or_else(|| of.kind.clone(), |kind| format!("{} ({})", of.kind, kind.help)),
        ),
        ("group", of.group.clone()),
        ("node", or_dash(of.node.as_ref())),
        ("state", format!("{} since {}", of.state, since(of.since_unix_ms))),
        ("reason", of.reason.clone()),
        ("wanted", either(of.online, "online", "offline")),
        ("group state", place(&group.state, group.node.as_ref())),
        ("group reason", group.reason),
        ("depends on", dash(of.depends.clone())),
        ("needed by", dash(dependents.join(","))),
        ("possible owners", either(of.possible.is_empty(), "any", &of.possible.join(","))),
        (
            "checkpointed files and settings",
            dash(Vec::from_iter(of.checkpoints.iter().map(checkpoint)).join(", ")),
        ),
    ]);
    let policy = section("policy", &policy::text(&of.policy, kind.as_ref()));
    api.show(&merged(row(&of), more), || head + &properties_table(&rows, &of.kind) + &policy)
}

fn checkpoint(Checkpoint { path, saved_by, saved }: &Checkpoint) -> String {
    match (saved_by, saved["modified_unix_ns"].as_u64().unwrap_or(0)) {
        (None, _) => format!("{path} (not saved yet)"),
        (Some(node), 0) => format!("{path} (saved by {node})"),
        (Some(node), ns) => {
            format!("{path} ({} bytes, written {}, saved by {node})", saved["bytes"], rfc3339(ns / 1_000_000))
        }
    }
}
