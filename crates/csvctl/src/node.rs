//! `csvctl node`.

use crate::api::{Api, path};
use crate::membership::{self, OpenFiles, STOP_LIMIT};
use crate::output::{columns, dash, during, either, facts, merged, since};
use crate::target::Target;
use clap::Subcommand;
use csv_api_client::model::{Change, ClusterStatus, Group, Node, NodeSpec, NodeStatus, NodeUse, PlannedMove};
use csv_requests::request;
use csv_types::admin::Request;
use serde_json::json;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes.
    List,
    /// Show a node's state, version and load, and the volumes and groups that it owns.
    Show {
        /// Name of the node.
        node: String,
    },
    /// Stop placing volumes and groups on a node. Those that it already owns stay.
    Pause {
        /// Name of the node.
        node: String,
    },
    /// Allow volumes and groups to be placed on a node again.
    Resume {
        /// Name of the node.
        node: String,
    },
    /// Move all volumes and groups off a node, and place no new ones on it.
    Drain {
        /// Name of the node.
        node: String,
        /// Do not wait for the drain to finish.
        #[arg(long)]
        no_wait: bool,
        /// Only show what would move, and where.
        #[arg(long)]
        dry_run: bool,
    },
    /// Stop this node's csvd gracefully: move its groups and volumes to other nodes, then stop its csvfs
    /// processes. The node remains a member and rejoins when csvd starts again. Refused while processes that
    /// the cluster does not manage have files open on volumes.
    Stop {
        #[command(flatten)]
        open_files: OpenFiles,
        /// Only move groups away or take them offline; volumes stay mounted. A host shutdown does this before
        /// libvirt stops. The node runs no groups until csvd is restarted.
        #[arg(long)]
        groups_only: bool,
    },
    /// Release a node that was quarantined after repeated failures.
    ClearQuarantine {
        /// Name of the node.
        node: String,
    },
}

pub(crate) fn run(command: NodeCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let api = target.api(json)?;
    let set_use =
        |node: &str, state| api.order("PUT", &path("nodes", node, ""), &NodeSpec { state }).map(drop);
    match command {
        NodeCommand::List => {
            let ClusterStatus { nodes, .. } = api.get("/v1/status")?;
            api.show(&nodes, || table(&nodes))
        }
        NodeCommand::Show { node } => show(&api, &node),
        NodeCommand::Stop { groups_only: true, .. } => {
            membership::ask(&target.enter()?, "moving groups to other nodes", request::StopGroups {})
        }
        NodeCommand::Stop { open_files, .. } => {
            let config = target.enter()?;
            open_files.wait(&config)?;
            let stop = || {
                csv_api_client::client::ask_socket(
                    &csv_node_tools::node::socket(&config),
                    &Request::Stop,
                    STOP_LIMIT,
                )
            };
            during("moving groups and volumes to other nodes", stop).map(drop)
        }
        NodeCommand::Pause { node } => set_use(&node, NodeUse::Paused),
        NodeCommand::Resume { node } => set_use(&node, NodeUse::Active),
        NodeCommand::ClearQuarantine { node } => {
            api.order("DELETE", &path("nodes", &node, "/quarantine"), &()).map(drop)
        }
        NodeCommand::Drain { node, dry_run: true, .. } => {
            let moves: Vec<PlannedMove> = api.get(&path("nodes", &node, "/drain-plan"))?;
            api.print(moves, ["KIND", "NAME", "TO", "NOTE"], |one| {
                [one.kind, one.name, one.to.join(","), one.note]
            })
        }
        // Its task is kept, for `csvctl task follow`.
        NodeCommand::Drain { node, no_wait: true, .. } => api
            .call::<Change>("PUT", &path("nodes", &node, ""), &NodeSpec { state: NodeUse::Drained })
            .map(drop),
        NodeCommand::Drain { node, .. } => set_use(&node, NodeUse::Drained),
    }
}

fn show(api: &Api, name: &str) -> anyhow::Result<()> {
    let (node, groups): (Node, Vec<Group>) = (api.get(&path("nodes", name, ""))?, api.get("/v1/groups")?);
    let owned = groups.into_iter().filter(|group| group.node.as_ref() == Some(&node.name));
    let groups: Vec<String> = owned.map(|group| group.name).collect();
    api.show(&merged(json!(node), json!({ "group_names": groups })), || {
        facts([
            ("node", node.name),
            ("address", node.address),
            ("state", format!("{} since {}", node.state, since(node.since_unix_ms))),
            ("reason", node.reason),
            ("version", node.version),
            ("may vote", either(node.may_vote, "yes", "no")),
            ("CPU load", node.cpu_percent.map(|percent| format!("{percent} %")).unwrap_or_default()),
            ("memory used", node.memory_used_mib.map(|mib| format!("{mib} MiB")).unwrap_or_default()),
            ("volumes", dash(node.volumes.join(", "))),
            ("groups", dash(groups.join(", "))),
        ])
    })
}

pub(crate) fn table(nodes: &[NodeStatus]) -> String {
    let cells = |of: NodeStatus| {
        let (votes, volumes) = (either(of.votes, "yes", "no"), dash(of.volumes.join(",")));
        [
            of.name,
            of.id.0.to_string(),
            of.addr,
            of.state,
            since(of.since_unix_ms),
            votes,
            volumes,
            dash(of.reason),
        ]
    };
    columns(
        ["NODE", "ID", "ADDRESS", "STATE", "SINCE", "VOTES", "VOLUMES", "REASON"],
        nodes.iter().cloned().map(cells),
    )
}
