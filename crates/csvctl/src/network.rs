//! `csvctl network`: which networks the nodes have in common, and what goes by which.

use crate::api::Api;
use csv_api_client::model::{NetworkMember, NetworkStatus, NetworksSpec};

/// See the module's text.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NetworkCommand {
    /// List the networks that the nodes share, as seen by this node.
    List,
    /// Choose the network for volume data or for VM migration. While it is down, another network is used.
    Use {
        /// Type of traffic.
        what: What,
        /// Network as shown by `csvctl network list`, or "any" to use the nodes' cluster addresses.
        network: String,
    },
    /// Exclude a network from all cluster traffic, including heartbeats.
    Exclude {
        /// Network as shown by `csvctl network list`.
        network: String,
    },
    /// Use an excluded network again.
    Include {
        /// Network as shown by `csvctl network list`.
        network: String,
    },
}

/// What a network is chosen for.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum What {
    /// The volume control protocol and redirected I/O.
    Data,
    /// Memory and disks of migrating virtual machines.
    Migration,
}

pub(crate) fn run(command: NetworkCommand, api: &Api) -> anyhow::Result<()> {
    let mut spec = NetworksSpec::default();
    match command {
        NetworkCommand::List => {
            return api.print(
                api.get("/v1/networks")?,
                ["NETWORK", "USED FOR", "NODES"],
                |of: NetworkStatus| {
                    let nodes: Vec<String> = of.nodes.iter().map(|member| shown(member, of.unused)).collect();
                    [of.network.clone(), purpose(&of), nodes.join(", ")]
                },
            );
        }
        NetworkCommand::Use { what: What::Data, network } => spec.data = Some(network),
        NetworkCommand::Use { what: What::Migration, network } => spec.migration = Some(network),
        NetworkCommand::Exclude { network } => spec.excluded = [(network, true)].into(),
        NetworkCommand::Include { network } => spec.excluded = [(network, false)].into(),
    }
    api.order("PUT", "/v1/networks", &spec).map(drop)
}

fn purpose(network: &NetworkStatus) -> String {
    if network.unused {
        return "nothing".to_owned();
    }
    let chosen = [(network.data, "data"), (network.migration, "migration")];
    let chosen = chosen.into_iter().filter_map(|(is, what)| is.then_some(what));
    std::iter::once("heartbeats").chain(chosen).collect::<Vec<_>>().join(", ")
}

fn shown(member: &NetworkMember, unused: bool) -> String {
    let how = match (member.heard, member.in_use) {
        _ if unused => "",
        (false, _) => " (no heartbeats)",
        (true, true) => " (in use)",
        (true, false) => "",
    };
    format!("{} {}{how}", member.node, member.addr)
}
