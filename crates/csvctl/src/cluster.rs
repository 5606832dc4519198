//! `csvctl cluster` and `csvctl db`.

mod rolling_update;
mod shutdown;

use crate::api::{Api, path};
use crate::args::{key_value, secret};
use crate::output::{self, columns};
use crate::target::Target;
use crate::{balance, membership, node, quorum};
use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use csv_api_client::model::{Backup, ClusterStatus, JoinToken, NewJoinToken, Output, Setting, SettingSpec};
use csv_requests::request;
use csv_types::input::{self, Unit};
use serde_json::{Value, json};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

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
    Leave(membership::OpenFiles),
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
    /// Contact the other nodes at their new addresses, if these have changed while the cluster had no quorum.
    Reconnect {
        /// The new addresses, in any order.
        #[arg(required = true, value_name = "ADDRESS", value_delimiter = ',')]
        addrs: Vec<std::net::IpAddr>,
    },
    /// Force-start this node alone after the cluster has permanently lost quorum.
    Start(membership::StartArgs),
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
    /// Update one node at a time: check that the cluster can spare it, drain it, run a command on this host,
    /// wait until the node is up and can use its volumes, and resume it. Stops at the first failure.
    RollingUpdate(rolling_update::RollingUpdateArgs),
    /// Shut down the whole cluster: guests in the reverse of their start order, then services, volumes and nodes. The hosts keep
    /// running. What ran before starts again with csvd.
    Shutdown(shutdown::Args),
    /// Raise the cluster feature level to the highest that all nodes support. Nodes with older software can
    /// no longer join.
    UpdateLevel,
}

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum DbCommand {
    /// Print the database as JSON, without secrets, command lines and environment values.
    Dump,
    /// Delete a record that the alert `record-damaged` names. The cluster then acts as if it had never existed.
    Discard {
        /// Name of the record.
        record: String,
    },
}

pub(crate) fn run(command: ClusterCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let api = target.api(json)?;
    match command {
        ClusterCommand::Create { name, settings, id } => {
            membership::ask(
                &target.enter()?,
                "creating the cluster",
                request::Create { name: name.clone(), id, settings },
            )?;
            let text = || {
                format!(
                    "cluster {name} created; run `csvctl cluster token` to get a join token for the next node"
                )
            };
            api.show(&json!({ "name": name }), text)
        }
        ClusterCommand::Join { token } => {
            let texts = ["joining", "this node has joined the cluster"];
            membership::change(target, json, texts, |_| Ok(request::Join { token: secret(token)? }))
        }
        ClusterCommand::Leave(files) => {
            let texts = ["moving volumes to other nodes", "this node has left the cluster"];
            membership::change(target, json, texts, |config| files.wait(config).map(|()| request::Leave {}))
        }
        ClusterCommand::Rejoin { token, discard } => {
            let texts = ["rejoining", "this node has rejoined the cluster"];
            membership::change(target, json, texts, |_| {
                Ok(request::Rejoin { token: secret(token)?, discard })
            })
        }
        ClusterCommand::Restore { path, others_are_down } => {
            let done = "cluster restored on this node; join the other nodes with a token from `csvctl cluster token`";
            let request = request::Restore { path: std::path::absolute(path)?, others_are_down };
            membership::change(target, json, ["restoring", done], |_| Ok(request))
        }
        ClusterCommand::Reconnect { addrs } => membership::reconnect(&target.enter()?, &addrs, json),
        ClusterCommand::Start(args) => membership::start(&target.enter()?, &args, json),
        ClusterCommand::Destroy => {
            membership::ask(&target.enter()?, "destroying the cluster", request::Destroy {})
        }
        ClusterCommand::Token { minutes, uses } => {
            let new = NewJoinToken { valid_s: Some(minutes * 60), uses: Some(uses) };
            let token: JoinToken = api.call("POST", "/v1/join-tokens", &new)?;
            api.show(&token, || token.join_token.clone())
        }
        ClusterCommand::Evict { node } => api.remove("nodes", &node),
        ClusterCommand::Balance(args) => balance::run(&api, args),
        ClusterCommand::RollingUpdate(args) => rolling_update::run(&api, &args),
        ClusterCommand::Validate(_) => bail!("internal error: `cluster validate` is dispatched separately"),
        ClusterCommand::Status => status(&api),
        ClusterCommand::Settings { key: Some(key), value: Some(value) } => {
            api.order("PUT", &path("settings", &key, ""), &SettingSpec { value }).map(drop)
        }
        ClusterCommand::Shutdown(args) => shutdown::run(&args, &api),
        ClusterCommand::Settings { key, .. } => settings(&api, key.as_deref()),
        ClusterCommand::Backup { path } => backup(&api, &std::path::absolute(path)?),
        ClusterCommand::UpdateLevel => api.order("POST", "/v1/feature-level", &()).map(drop),
    }
}

pub(crate) fn run_db(command: &DbCommand, api: &Api) -> anyhow::Result<()> {
    match command {
        DbCommand::Dump => output::json(&api.get::<Output>("/v1/database")?.output),
        DbCommand::Discard { record } => {
            api.order("DELETE", &crate::api::path("database", record, ""), &())?;
            api.show(&serde_json::json!({ "record": record }), || format!("Discarded {record}."))
        }
    }
}

fn status(api: &Api) -> anyhow::Result<()> {
    let status: ClusterStatus = api.get("/v1/status")?;
    let ClusterStatus { name, id, node, term, applied, .. } = &status;
    let mut text = format!("cluster {name} ({id}), as seen by {node}\n");
    text.extend(status.cut_off.iter().map(|why| match ClusterStatus::database_advice(why) {
        Some(_) => format!("{node} HAS STOPPED ITS I/O: {why}\n"),
        None => format!("{node} IS PARTITIONED: {why}\n"),
    }));
    text += &format!(
        "leader {}, term {term}, database index {applied}\n",
        status.leader.as_deref().unwrap_or("none")
    );
    api.show(&status, || format!("{text}\n{}\n{}", node::table(&status.nodes), quorum::text(&status)))
}

fn settings(api: &Api, key: Option<&str>) -> anyhow::Result<()> {
    let mut all: Vec<Setting> = api.get("/v1/settings")?;
    if let Some(key) = key {
        all.retain(|setting| setting.name == input::keyword(key));
        ensure!(!all.is_empty(), "unknown setting \"{key}\"; `csvctl cluster settings` lists all settings");
    }
    let rows: Value = all.iter().map(|of| output::merged(json!(of), json!({ "key": of.name }))).collect();
    let cells = all.into_iter().map(|of| [of.name, of.value, of.default, of.takes, of.unit, of.help]);
    api.show(&rows, || columns(["SETTING", "VALUE", "DEFAULT", "VALUES", "UNIT", "DESCRIPTION"], cells))
}

fn backup(api: &Api, path: &Path) -> anyhow::Result<()> {
    let Backup { text } = api.call("POST", "/v1/backup", &())?;
    let created = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file = created.with_context(|| {
        format!("cannot create {}; an existing file is never overwritten", path.display())
    })?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written
        .inspect_err(|_| drop(std::fs::remove_file(path)))
        .with_context(|| format!("cannot write {}", path.display()))?;
    api.show(&json!({ "path": path.to_string_lossy() }), || {
        format!("{} contains the cluster's secrets; store it securely", path.display())
    })
}
