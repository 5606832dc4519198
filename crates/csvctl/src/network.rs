//! `csvctl network`: which networks the nodes have in common, and what goes by which.

use crate::admin::{self, Target};
use crate::output::table;
use anyhow::bail;
use csv_admin::request;
use csv_admin::status::{NetworkMember, NetworkStatus};
use csv_cluster::db::Command;
use csv_cluster::networks::{Traffic, UNUSED_KEY};
use csv_types::config::LocalConfig;

/// See the module's text.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NetworkCommand {
    /// List the networks that nodes have in common, as one node sees them.
    List,
    /// Choose the network for the data of volumes, or for virtual machines that move. While it is down, another one serves.
    Use {
        /// What for.
        what: What,
        /// The network, as `csvctl network list` shows it, or "any": by the addresses by which the cluster knows its nodes.
        network: String,
    },
    /// Let nothing go by a network, not even heartbeats.
    Exclude {
        /// The network, as `csvctl network list` shows it.
        network: String,
    },
    /// Undo `exclude`.
    Include {
        /// The network, as `csvctl network list` shows it.
        network: String,
    },
}

/// What a network is chosen for.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum What {
    /// The control protocol of volumes, and redirected I/O.
    Data,
    /// Memory and disks of virtual machines that move.
    Migration,
}

/// Carries a command out.
pub(crate) fn run(command: NetworkCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        NetworkCommand::List => list(&config, json),
        NetworkCommand::Use { what, network } => {
            let traffic = match what {
                What::Data => Traffic::Data,
                What::Migration => Traffic::Migration,
            };
            let value = if network == "any" {
                None
            } else {
                Some(known(&networks(&config)?, &network)?.network.clone())
            };
            admin::command(&config, &Command::Property { key: traffic.key().to_owned(), value })
        }
        NetworkCommand::Exclude { network } => exclude(&config, &network, true),
        NetworkCommand::Include { network } => exclude(&config, &network, false),
    }
}

fn networks(config: &LocalConfig) -> anyhow::Result<Vec<NetworkStatus>> {
    admin::ask_cluster(config, request::Networks {})
}

/// One that nodes have in common.
fn known<'a>(all: &'a [NetworkStatus], network: &str) -> anyhow::Result<&'a NetworkStatus> {
    let names: Vec<String> = all.iter().map(|known| known.network.clone()).collect();
    match all.iter().find(|known| known.network == network) {
        Some(known) => Ok(known),
        None if names.is_empty() => {
            bail!(
                "the nodes have no network in common yet; `csvctl network list` shows them when csvd has looked"
            )
        }
        None => bail!("no two nodes are in a network {network}; there is {}", names.join(", ")),
    }
}

fn exclude(config: &LocalConfig, network: &str, unused: bool) -> anyhow::Result<()> {
    let all = networks(config)?;
    let known = known(&all, network)?;
    if unused && (known.data || known.migration) {
        bail!("{network} was chosen for data or migration; choose another one first, or any");
    }
    let others = all.iter().filter(|other| other.unused && other.network != network);
    let mut names: Vec<String> = others.map(|other| other.network.clone()).collect();
    names.extend(unused.then(|| network.to_owned()));
    let value = Some(names.join(",")).filter(|names| !names.is_empty());
    admin::command(config, &Command::Property { key: UNUSED_KEY.to_owned(), value })
}

fn list(config: &LocalConfig, json: bool) -> anyhow::Result<()> {
    let networks = networks(config)?;
    if json {
        println!("{}", serde_json::to_string_pretty(&networks)?);
        return Ok(());
    }
    let mut cells = vec![["NETWORK", "USED FOR", "NODES"].map(str::to_owned).to_vec()];
    for network in &networks {
        let nodes: Vec<String> = network.nodes.iter().map(|member| shown(member, network.unused)).collect();
        cells.push(vec![network.network.clone(), purpose(network), nodes.join(", ")]);
    }
    print!("{}", table(&cells));
    Ok(())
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
        (false, _) => " (silent)",
        (true, true) => " (in use)",
        (true, false) => "",
    };
    format!("{} {}{how}", member.node, member.addr)
}
