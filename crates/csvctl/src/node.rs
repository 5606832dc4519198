//! `csvctl node`.

use crate::api::path;
use crate::membership::{self, OpenFiles, STOP_LIMIT};
use crate::output::{columns, dash, during, either, since};
use crate::target::Target;
use clap::Subcommand;
use csv_admin::model::{Change, ClusterStatus, NodeSpec, NodeStatus, NodeUse, PlannedMove};
use csv_host::request;
use csv_types::admin::Request;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes.
    List,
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
        NodeCommand::Stop { groups_only: true, .. } => {
            membership::ask(&target.enter()?, "moving groups to other nodes", request::StopGroups {})
        }
        NodeCommand::Stop { open_files, .. } => {
            let config = target.enter()?;
            open_files.wait(&config)?;
            let stop = || {
                csv_admin::client::ask_socket(&csv_host::node::socket(&config), &Request::Stop, STOP_LIMIT)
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
