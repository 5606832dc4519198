//! What the audit trail says of root on a node, and of his orders on csvd's admin socket.
//!
//! Readers see that trail. So an order is told in the words of csvctl with the names of what it concerns, and never with a
//! value that may be a secret: a token, a property, the arguments of a verb.

use crate::names::node_names;
use crate::request::{ClusterRequest, Control};
use csv_cluster::db::{ClusterDb, Command, GroupPolicy, ResourceChange};
use csv_types::NodeId;
use csv_types::admin::Request;
use serde_json::json;

/// Where root is, in the place of an address.
pub const HERE: &str = "the node itself";

/// Root, with the user as whom process `pid` has logged in. sudo(8) and Cockpit leave that as it was (proc(5), `loginuid`).
#[must_use]
pub fn root(pid: u32) -> String {
    let login = std::fs::read_to_string(format!("/proc/{pid}/loginuid")).ok();
    login
        .and_then(|uid| uid.parse::<u32>().ok())
        .filter(|uid| ![0, u32::MAX].contains(uid))
        .map_or_else(|| "root".to_owned(), |uid| format!("root (logged in as user {uid})"))
}

/// The order that a request about a volume gives. Questions have none, nor has what csvfs and labs ask for.
#[must_use]
pub fn of_volume(request: &Request) -> Option<String> {
    Some(match request {
        Request::Redirect { volume, on, node } => {
            let only = node.as_ref().map(|node| format!(" --node {node}")).unwrap_or_default();
            format!("volume redirect {} --volume {volume}{only}", on_off(*on))
        }
        Request::Maintenance { volume, on } => {
            format!("volume maintenance {} --volume {volume}", on_off(*on))
        }
        Request::Renew { volume } => format!("volume renew {volume}"),
        Request::Trim { volume, from: 0 } => format!("volume trim {volume}"),
        Request::Stop => "node stop".to_owned(),
        Request::Trim { .. }
        | Request::State { .. }
        | Request::Map { .. }
        | Request::Locks { .. }
        | Request::Events { .. }
        | Request::Fault { .. }
        | Request::Crash { .. }
        | Request::Role { .. }
        | Request::RoleStatus { .. }
        | Request::Fence { .. }
        | Request::News { .. } => return None,
    })
}

/// The order that a request about the cluster gives; questions have none. `db` has the names of the nodes, if there is a cluster.
#[must_use]
pub fn of_cluster(request: &ClusterRequest, db: Option<&ClusterDb>) -> Option<String> {
    use ClusterRequest as Is;
    Some(match request {
        Is::Create(ask) => format!("cluster create {}", ask.name),
        Is::Join(_) => "cluster join".to_owned(),
        Is::Leave(_) => "cluster leave".to_owned(),
        Is::Destroy(_) => "cluster destroy".to_owned(),
        Is::Rejoin(_) => "cluster rejoin".to_owned(),
        Is::Token(ask) => format!("cluster token --uses {}", ask.uses),
        Is::ForceStart(_) => "cluster start --force".to_owned(),
        Is::Backup(ask) => format!("cluster backup {}", ask.path.display()),
        Is::Restore(ask) => format!("cluster restore {}", ask.path.display()),
        Is::StopGroups(_) => "node stop --groups-only".to_owned(),
        Is::AddVolume(ask) => format!("volume add {}", ask.name),
        Is::RemoveVolume(ask) => format!("volume remove {}", ask.name),
        Is::MakeDiskWitness(ask) => format!("quorum set --disk {}", ask.device.display()),
        Is::SetWitnessNode(ask) => format!("quorum set --node {}", ask.addr),
        Is::Control(ask) if is_query(ask, db) => return None,
        Is::Control(ask) => format!("resource control {} {}", ask.resource, ask.verb),
        Is::GiveUpMove(ask) => format!("abort the move of {}", ask.group),
        Is::Command(ask) => of_command(&ask.command, db?),
        Is::Status(_)
        | Is::CatchUp(_)
        | Is::Networks(_)
        | Is::Db(_)
        | Is::Check(_)
        | Is::ResourceTypes(_)
        | Is::GroupsWaiting(_)
        | Is::Candidates(_)
        | Is::BalanceDryRun(_)
        | Is::Line(_)
        | Is::MoveProgress(_) => return None,
    })
}

#[expect(clippy::wildcard_enum_match_arm, reason = "csvctl gives none of the others")]
fn of_command(command: &Command, db: &ClusterDb) -> String {
    let of_node = |verb: &str, node: &NodeId| format!("{verb} {}", db.node_name(*node));
    let to = |node: &Option<NodeId>| node.map(|node| of_node(" --to", &node)).unwrap_or_default();
    match command {
        Command::NodePause { node, drain: false } => of_node("node pause", node),
        Command::NodePause { node, drain: true } => of_node("node drain", node),
        Command::NodeResume { node } => of_node("node resume", node),
        Command::NodeClearQuarantine { node } => of_node("node clear-quarantine", node),
        Command::NodeEvict { node } => of_node("cluster evict", node),
        Command::NodeVote { node, vote } => {
            format!("{}={}", of_node("quorum set --vote", node), on_off(*vote))
        }
        Command::QuorumSet { config } => format!("quorum set{}", changed_fields(Some(&db.quorum), config)),
        Command::Setting { key, value } => format!("cluster settings {key} {value}"),
        Command::RaiseFeatureLevel { .. } => "cluster update-level".to_owned(),
        Command::Property { key, value }
            if ["volume.", "network."].iter().any(|public| key.starts_with(public)) =>
        {
            format!("change the property {key} to {}", value.as_deref().unwrap_or("its default"))
        }
        Command::Property { key, .. } => format!("change the property {key}"),
        Command::VolumeRelease { name, to: node, .. } => format!("volume move {name}{}", to(node)),
        Command::VolumeOffline { name, .. } => format!("volume offline {name}"),
        Command::VolumeBringOnline { name } => format!("volume online {name}"),
        Command::VolumePreferred { name, preferred } => {
            format!("volume preferred {name} {}", node_names(db, preferred))
        }
        Command::GroupAdd { name, policy } => {
            format!("group add {name}{}", of_group_policy(db, name, policy))
        }
        Command::GroupPolicy { name, policy } => {
            format!("group set {name}{}", of_group_policy(db, name, policy))
        }
        Command::GroupRemove { name } => format!("group remove {name}"),
        Command::GroupOnline { name } => format!("group online {name}"),
        Command::GroupOffline { name, .. } => format!("group offline {name}"),
        Command::GroupMaintenance { name, on } => format!("group maintenance {name} {}", on_off(*on)),
        Command::GroupRelease { name, to: node, .. } => format!("group move {name}{}", to(node)),
        Command::ResourceAdd { resource } => {
            let properties: String =
                resource.properties.keys().map(|key| format!(" --set {}", property_name(key))).collect();
            format!(
                "resource add {} --type {} --group {}{properties}",
                resource.name, resource.kind, resource.group
            )
        }
        Command::ResourceSet { name, change } => {
            format!("resource set {name}{}", of_resource_change(db, name, change))
        }
        Command::ResourceRemove { name } => format!("resource remove {name}"),
        Command::ResourceOnline { name } => format!("resource online {name}"),
        Command::ResourceOffline { name } => format!("resource offline {name}"),
        Command::TypePut { resource_type } => format!("resource type-add {}", resource_type.name),
        Command::TypeRemove { name } => format!("resource type-remove {name}"),
        _ => "a database command".to_owned(),
    }
}

/// Whether a verb only reads. Except for `status`, that is unknown for the types of libraries.
fn is_query(ask: &Control, db: Option<&ClusterDb>) -> bool {
    const QUERIES: [&str; 6] = ["paths", "holders", "lookup", "pid", "show", "users"];
    let is_own_type =
        |db: &ClusterDb| db.resources.get(&ask.resource).is_some_and(|of| !db.types.contains_key(&of.kind));
    ask.verb == crate::guest::STATUS || QUERIES.contains(&ask.verb.as_str()) && db.is_some_and(is_own_type)
}

fn of_group_policy(db: &ClusterDb, name: &str, policy: &GroupPolicy) -> String {
    let with_names = |policy: &GroupPolicy| {
        let mut fields = json!(policy);
        fields["preferred"] = node_names(db, &policy.preferred).into();
        fields
    };
    let before = db.groups.get(name).map(|group| group.policy.clone()).unwrap_or_default();
    changed_fields(Some(&with_names(&before)), &with_names(policy))
}

fn of_resource_change(db: &ClusterDb, name: &str, change: &ResourceChange) -> String {
    let ResourceChange { properties, depends, possible, policy, checkpoints, group } = change;
    let before = db.resources.get(name).map(|resource| &resource.policy);
    let others = [
        depends.as_ref().map(|depends| format!(" --depends {depends:?}")),
        possible.as_ref().map(|nodes| format!(" --possible {}", node_names(db, nodes))),
        checkpoints.as_ref().map(|paths| format!(" --checkpoint {paths:?}")),
        group.as_ref().map(|group| format!(" --group {group}")),
        policy.as_ref().map(|policy| changed_fields(before, policy)),
    ];
    let properties = properties.iter().map(|(key, value)| {
        format!(" --{} {}", if value.is_some() { "set" } else { "unset" }, property_name(key))
    });
    properties.chain(others.into_iter().flatten()).collect()
}

/// The request is not validated yet, and a mistyped `--set secret:VALUE=` has the secret in its key.
fn property_name(key: &str) -> &str {
    key.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c)).next().unwrap_or_default()
}

/// ` field=value` for each field that differs.
fn changed_fields<T: serde::Serialize>(before: Option<&T>, after: &T) -> String {
    let (before, after) = (json!(before), json!(after));
    let changed = after.as_object().into_iter().flatten().filter(|(field, value)| before[field] != **value);
    changed.map(|(field, value)| format!(" {field}={value}")).collect()
}

fn on_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request;
    use crate::testbed::{Bed, n};

    fn told(request: impl Into<ClusterRequest>) -> Option<String> {
        of_cluster(&request.into(), Some(&Bed::nodes(2).db))
    }

    fn given(command: Command) -> Option<String> {
        told(request::Command { command: Box::new(command) })
    }

    #[test]
    fn orders_name_nodes_and_questions_are_left_out() {
        assert_eq!(given(Command::NodeEvict { node: n(2) }).unwrap(), "cluster evict n2");
        assert_eq!(told(request::Db {}), None);
        let trim = |from| of_volume(&Request::Trim { volume: "V".into(), from });
        assert_eq!((trim(0).as_deref(), trim(1 << 30)), (Some("volume trim V"), None));
    }

    #[test]
    fn no_secret_is_told() {
        let secret = || "XX".to_owned();
        let properties =
            [("vnc_password".to_owned(), Some(secret())), ("tsig_secret:XX".to_owned(), Some("=".into()))]
                .into();
        let change = ResourceChange { properties, ..ResourceChange::default() };
        for order in [
            told(request::Join { token: secret() }),
            told(request::Rejoin { token: secret(), discard: false }),
            told(request::Control { resource: "vm".into(), verb: "qmp".into(), arguments: secret().into() }),
            given(Command::Property { key: "secret.web".into(), value: Some(secret()) }),
            given(Command::ResourceSet { name: "vm".into(), change }),
        ] {
            assert!(!order.as_ref().unwrap().contains("XX"), "{order:?}");
        }
    }

    #[test]
    fn changes_name_what_changed_and_queries_are_left_out() {
        let properties = [("memory_mib".to_owned(), Some("64".to_owned())), ("nic".to_owned(), None)].into();
        let change = ResourceChange { properties, possible: Some(vec![n(2)]), ..Default::default() };
        assert_eq!(
            given(Command::ResourceSet { name: "web".into(), change }).unwrap(),
            "resource set web --set memory_mib --unset nic --possible n2"
        );
        let policy = GroupPolicy { preferred: vec![n(2)], ..Default::default() };
        assert_eq!(
            given(Command::GroupPolicy { name: "g".into(), policy }).unwrap(),
            "group set g preferred=\"n2\""
        );
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        let is_audited = |verb: &str| {
            let ask = Control { resource: "web".into(), verb: verb.into(), arguments: json!({}) };
            of_cluster(&ask.into(), Some(&bed.db)).is_some()
        };
        assert_eq!(["status", "paths", "reset"].map(is_audited), [false, false, true]);
    }
}
