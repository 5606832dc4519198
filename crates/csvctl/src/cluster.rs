//! `csvctl cluster`, `csvctl node`, `csvctl quorum`, `csvctl db`: the cluster as an administrator sees and changes it.

use crate::admin::{self, Target};
use crate::api::Api;
use crate::args::{key_value, secret};
use crate::balance;
use crate::drain;
use crate::open_files;
use crate::output::{self, rfc3339, table, tick};
use crate::witness;
use anyhow::{Context, bail};
use clap::Subcommand;
use csv_admin::client;
use csv_admin::model::NodeUse;
use csv_admin::names::node_id;
use csv_admin::request::{self, Ask};
use csv_admin::status::ClusterStatus;
use csv_cluster::db::{Command, Settings, Witness, redact};
use csv_types::admin::Request;
use csv_types::config::LocalConfig;
use csv_types::input::{self, Unit};
use indicatif::ProgressBar;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// A stop in good order: more than csvd allows itself, and less than `TimeoutStopSec` of its units.
const STOP_LIMIT: Duration = Duration::from_secs(840);

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster with this node as its first member.
    Create {
        /// Cluster name, 1 to 15 characters.
        name: String,
        /// Override the default of a cluster setting; may be repeated.
        #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
        settings: Vec<(String, String)>,
        /// Cluster ID, for volumes that were created before the cluster.
        #[arg(long, value_name = "UUID")]
        id: Option<uuid::Uuid>,
    },
    /// Print a token that lets hosts join the cluster.
    Token {
        /// Lifetime of the token, in minutes.
        #[arg(long, default_value_t = 60, value_parser = Unit::Minutes.parser_within(1, 525_600))]
        minutes: u64,
        /// Number of hosts that can join with the token.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
        uses: u32,
    },
    /// Join this host to a cluster.
    Join {
        /// Token from `csvctl cluster token` on a cluster node; `-` reads it from standard input.
        token: String,
    },
    /// Remove this node from its cluster, after moving its volumes to other nodes.
    Leave(open_files::Args),
    /// Remove a node that is permanently down. Its node ID is never reused.
    Evict {
        /// Name of the node.
        node: String,
    },
    /// Rejoin the cluster after this node's database was lost or damaged. The existing database is moved
    /// aside.
    Rejoin {
        /// Token from `csvctl cluster token` on another node; `-` reads it from standard input.
        token: String,
        /// Rejoin even if this node's database is intact. Use this if the cluster was restored or
        /// force-started elsewhere and this node still runs separately.
        #[arg(long)]
        discard: bool,
    },
    /// Force-start this node alone after the cluster has permanently lost quorum.
    Start(witness::StartArgs),
    /// Destroy a cluster that has one node left. Volumes keep their data.
    Destroy,
    /// Show the status of the cluster, its nodes and its quorum.
    Status,
    /// Show or change cluster settings.
    Settings {
        /// Name of the setting [default: all settings].
        key: Option<String>,
        /// New value.
        #[arg(requires = "key")]
        value: Option<String>,
    },
    /// Back up the cluster database, including secrets, to a new file.
    Backup {
        /// Backup file to create.
        path: PathBuf,
    },
    /// Restore a cluster on this node from a backup, after all nodes were lost. Volumes, settings and secrets
    /// come from the backup; the other nodes must join again.
    Restore {
        /// Backup file to restore.
        path: PathBuf,
        /// Confirm that every other node of that cluster is down and stays down. Two clusters on the same
        /// LUNs destroy the volumes.
        #[arg(long)]
        others_are_down: bool,
    },
    /// Move virtual machines off overloaded nodes now. The `balance` setting does this periodically.
    Balance(balance::BalanceArgs),
    /// Validate this host, its LUNs and, if the host is a member, the cluster.
    Validate(crate::validate::ValidateArgs),
    /// Raise the cluster feature level to the highest that all nodes support. Nodes with older software can
    /// no longer join.
    UpdateLevel,
}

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
        open_files: open_files::Args,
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

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum QuorumCommand {
    /// Show the voters and how many of them can fail.
    Show,
    /// Change the witness or the votes.
    Set(QuorumSet),
}

/// Arguments of `csvctl quorum set`.
#[derive(Debug, clap::Args)]
pub(crate) struct QuorumSet {
    /// Use this device as the disk witness. Every node must see it. Its contents are lost.
    #[arg(long, value_name = "DEVICE", conflicts_with_all = ["no_witness", "witness_node"])]
    disk: Option<PathBuf>,
    /// Use the host with this address as the witness node, and print its join token.
    #[arg(long = "node", id = "witness_node", value_name = "ADDRESS", conflicts_with = "no_witness")]
    witness_node: Option<std::net::IpAddr>,
    /// Name of the witness: the key of its device in the node configuration, or the name of the witness node.
    #[arg(long, default_value = "witness")]
    name: String,
    /// Overwrite existing data on the device.
    #[arg(long, requires = "disk")]
    force: bool,
    /// Dynamic quorum: reassign votes to the nodes that are up. Three voters remain unless the setting
    /// last_man_standing is true.
    #[arg(long, value_name = "on|off", value_parser = input::switch)]
    dynamic: Option<bool>,
    /// Assign or remove a node's vote: NODE=on or NODE=off.
    #[arg(long, value_name = "NODE=on|off", value_parser = key_value)]
    vote: Vec<(String, String)>,
    /// Remove the witness.
    #[arg(long)]
    no_witness: bool,
}

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum DbCommand {
    /// Print the database as JSON, without secrets, command lines and environment values.
    Dump,
}

/// Shows that something takes its time.
pub(crate) fn waiting(text: &'static str) -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    bar.set_message(text);
    tick(&bar);
    bar
}

/// Carries a command about the cluster out.
#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub(crate) fn run(command: ClusterCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        ClusterCommand::Create { name, settings, id } => {
            let bar = waiting("creating the cluster");
            let made = admin::ask_cluster(&config, request::Create { name: name.clone(), id, settings });
            bar.finish_and_clear();
            made?;
            output::result(
                json,
                &json!({ "name": name }),
                &format!(
                    "cluster {name} created; run `csvctl cluster token` to get a join token for the next node"
                ),
            );
        }
        ClusterCommand::Token { minutes, uses } => {
            let token = admin::ask_cluster(&config, request::Token { valid_s: minutes * 60, uses })?;
            output::result(json, &json!({ "join_token": token }), &token);
        }
        ClusterCommand::Join { token } => {
            let token = secret(token)?;
            let bar = waiting("joining");
            let joined = admin::ask_cluster(&config, request::Join { token });
            bar.finish_and_clear();
            joined?;
            output::result(json, &json!({ "node": config.node }), "this node has joined the cluster");
        }
        ClusterCommand::Leave(args) => {
            open_files::wait(&config, &args)?;
            let bar = waiting("moving volumes to other nodes");
            let left = admin::ask_cluster(&config, request::Leave {});
            bar.finish_and_clear();
            left?;
            output::result(json, &json!({ "node": config.node }), "this node has left the cluster");
        }
        ClusterCommand::Evict { node } => {
            let db = admin::database(&config)?;
            let id = node_id(&db, &node)?;
            csv_admin::names::check_exact(&node, &db.node_name(id))?;
            admin::command(&config, &Command::NodeEvict { node: id })?;
        }
        ClusterCommand::Rejoin { token, discard } => {
            let token = secret(token)?;
            let bar = waiting("rejoining");
            let joined = ask_to_end(&config, request::Rejoin { token, discard });
            bar.finish_and_clear();
            joined?;
            output::result(json, &json!({ "node": config.node }), "this node has rejoined the cluster");
        }
        ClusterCommand::Restore { path, others_are_down } => {
            let path = std::path::absolute(path)?;
            let bar = waiting("restoring");
            let restored = admin::ask_cluster(&config, request::Restore { path, others_are_down });
            bar.finish_and_clear();
            restored?;
            output::result(
                json,
                &json!({ "node": config.node }),
                "cluster restored on this node; join the other nodes with a token from `csvctl cluster token`",
            );
        }
        ClusterCommand::Balance(args) => balance::run(&config, args, json)?,
        ClusterCommand::Validate(_) => bail!("internal error: `cluster validate` is dispatched separately"),
        ClusterCommand::Start(args) => witness::start(&config, &args, json)?,
        ClusterCommand::Destroy => ask_to_end(&config, request::Destroy {})?,
        ClusterCommand::Status => print_status(&status(&config)?, json)?,
        ClusterCommand::Settings { key: Some(key), value: Some(value) } => {
            admin::command(&config, &Command::Setting { key, value })?;
        }
        ClusterCommand::Settings { key, .. } => {
            print_settings(&admin::database(&config)?.settings, key.as_deref(), json)?;
        }
        ClusterCommand::Backup { path } => {
            // csvd writes it, and has another directory.
            let path = std::path::absolute(path)?;
            admin::ask_cluster(&config, request::Backup { path: path.clone() })?;
            output::result(
                json,
                &json!({ "path": path.to_string_lossy() }),
                &format!("{} contains the cluster's secrets; store it securely", path.display()),
            );
        }
        ClusterCommand::UpdateLevel => {
            let level = admin::database(&config)?.nodes.values().map(|node| node.feature_level).min();
            let level = level.context("the cluster has no nodes")?;
            admin::command(&config, &Command::RaiseFeatureLevel { level })?;
        }
    }
    Ok(())
}

/// Asks csvd for something that waits until this node's groups are offline.
fn ask_to_end<R: Ask>(config: &LocalConfig, what: R) -> anyhow::Result<R::Answer> {
    Ok(client::ask_cluster(&config.run_dir.join("csvd.sock"), what, STOP_LIMIT)?.data)
}

/// Carries a command about a node out.
pub(crate) fn run_node(command: NodeCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    let api = Api::of(&config, json);
    match command {
        NodeCommand::List => print_nodes(&status(&config)?, json),
        NodeCommand::Stop { open_files, groups_only } => {
            if !groups_only {
                open_files::wait(&config, &open_files)?;
            }
            let (bar, socket) =
                (waiting("moving groups and volumes to other nodes"), config.run_dir.join("csvd.sock"));
            let stopped = match groups_only {
                true => ask_to_end(&config, request::StopGroups {}).map(drop),
                false => client::ask_socket(&socket, &Request::Stop, STOP_LIMIT).map(drop),
            };
            bar.finish_and_clear();
            stopped
        }
        NodeCommand::Pause { node } => drain::set_use(&api, &node, NodeUse::Paused, true),
        NodeCommand::Resume { node } => drain::set_use(&api, &node, NodeUse::Active, true),
        NodeCommand::ClearQuarantine { node } => {
            let node = node_id(&admin::database(&config)?, &node)?;
            admin::command(&config, &Command::NodeClearQuarantine { node })
        }
        NodeCommand::Drain { node, dry_run: true, .. } => drain::plan(&api, &node),
        NodeCommand::Drain { node, no_wait, .. } => drain::set_use(&api, &node, NodeUse::Drained, !no_wait),
    }
}

/// Carries a command about quorum out.
pub(crate) fn run_quorum(command: QuorumCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        QuorumCommand::Show => print_quorum(&status(&config)?, json),
        QuorumCommand::Set(set) => {
            let db = admin::database(&config)?;
            for (node, vote) in set.vote {
                let vote = input::switch(&vote).map_err(anyhow::Error::msg)?;
                admin::command(&config, &Command::NodeVote { node: node_id(&db, &node)?, vote })?;
            }
            let mut quorum = db.quorum.clone();
            quorum.dynamic = set.dynamic.unwrap_or(quorum.dynamic);
            if set.no_witness {
                quorum.witness = Witness::None;
            }
            if quorum != db.quorum {
                admin::command(&config, &Command::QuorumSet { config: quorum })?;
            }
            if let Some(device) = set.disk {
                witness::set_disk(&config, &device, &set.name, set.force, json)?;
            }
            if let Some(addr) = set.witness_node {
                witness::set_node(&config, addr, &set.name, json)?;
            }
            Ok(())
        }
    }
}

/// Carries a command about the database out.
pub(crate) fn run_db(command: &DbCommand, target: &Target) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        DbCommand::Dump => {
            let mut db = admin::database(&config)?;
            redact::hide_free_text(&mut db);
            println!("{}", serde_json::to_string_pretty(&db)?);
            Ok(())
        }
    }
}

fn status(config: &LocalConfig) -> anyhow::Result<ClusterStatus> {
    admin::ask_cluster(config, request::Status {})
}

fn print_status(status: &ClusterStatus, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(status)?);
        return Ok(());
    }
    println!("cluster {} ({}), as seen by {}", status.name, status.id, status.node);
    if let Some(why) = &status.cut_off {
        println!("{} IS PARTITIONED: {why}", status.node);
    }
    let leader = status.leader.as_deref().unwrap_or("none");
    println!("leader {leader}, term {}, database index {}\n", status.term, status.applied);
    print_nodes(status, false)?;
    println!();
    print_quorum(status, false)
}

fn print_nodes(status: &ClusterStatus, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(&status.nodes)?);
        return Ok(());
    }
    let head = ["NODE", "ID", "ADDRESS", "STATE", "SINCE", "VOTES", "VOLUMES", "REASON"];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    for node in &status.nodes {
        let dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        cells.push(vec![
            node.name.clone(),
            node.id.0.to_string(),
            node.addr.clone(),
            node.state.clone(),
            rfc3339(node.since_unix_ms / 1000 * 1000),
            if node.votes { "yes" } else { "no" }.to_owned(),
            dash(node.volumes.join(",")),
            dash(node.reason.clone()),
        ]);
    }
    print!("{}", table(&cells));
    Ok(())
}

fn print_quorum(status: &ClusterStatus, json: bool) -> anyhow::Result<()> {
    let quorum = &status.quorum;
    if json {
        println!("{}", serde_json::to_string_pretty(quorum)?);
        return Ok(());
    }
    let dynamic = if quorum.dynamic { "on" } else { "off" };
    println!(
        "voters {} (reachable: {}), witness {}, dynamic quorum {dynamic}",
        quorum.voters.join(", "),
        quorum.live.join(", "),
        quorum.witness
    );
    if let Some(node) = &quorum.witness_at {
        println!("the disk witness is held by {node}");
    }
    if let Some(problem) = &quorum.witness_problem {
        println!("disk witness problem on {}: {problem}", status.node);
    }
    match quorum.tolerates {
        None => println!("NO QUORUM as seen by {}. {}", status.node, status.quorum_advice()),
        Some(0) => println!("the cluster has quorum but cannot currently tolerate the failure of a voter"),
        Some(count) => {
            println!("the cluster has quorum and can tolerate {count} more simultaneous voter failure(s)")
        }
    }
    Ok(())
}

fn print_settings(settings: &Settings, key: Option<&str>, json: bool) -> anyhow::Result<()> {
    let mut entries = settings.entries();
    if let Some(key) = key {
        entries.retain(|entry| entry.key == input::keyword(key));
        if entries.is_empty() {
            bail!("unknown setting \"{key}\"; `csvctl cluster settings` lists all settings");
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&entries)?);
        return Ok(());
    }
    let mut cells =
        vec![["SETTING", "VALUE", "DEFAULT", "VALUES", "UNIT", "DESCRIPTION"].map(str::to_owned).to_vec()];
    for entry in entries {
        cells.push(vec![entry.key, entry.value, entry.default, entry.takes, entry.unit, entry.help]);
    }
    print!("{}", table(&cells));
    Ok(())
}
