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
            let value = if csv_types::input::keyword(&network) == "any" {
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
                "no shared network has been detected yet; `csvctl network list` shows the networks once \
                 csvd has scanned them"
            )
        }
        None => bail!("no two nodes share the network {network}; known networks: {}", names.join(", ")),
    }
}

fn exclude(config: &LocalConfig, network: &str, unused: bool) -> anyhow::Result<()> {
    let all = networks(config)?;
    let known = known(&all, network)?;
    if unused && (known.data || known.migration) {
        bail!(
            "cannot exclude {network}: it is selected for data or migration; first select another network, or \
         any, with `csvctl network use`"
        );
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
        (false, _) => " (no heartbeats)",
        (true, true) => " (in use)",
        (true, false) => "",
    };
    format!("{} {}{how}", member.node, member.addr)
}
