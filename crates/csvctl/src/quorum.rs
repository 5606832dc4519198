//! `csvctl quorum`: votes and the witness.

use crate::api::Api;
use crate::args::key_value;
use crate::output::either;
use clap::Subcommand;
use csv_api_client::model::{ClusterStatus, JoinToken, NewDiskWitness, NewWitnessNode, QuorumSpec};
use csv_types::input;
use serde_json::json;
use std::path::PathBuf;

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

pub(crate) fn run(command: QuorumCommand, api: &Api) -> anyhow::Result<()> {
    let QuorumCommand::Set(QuorumSet { disk, witness_node, name, force, dynamic, vote, no_witness }) =
        command
    else {
        let status: ClusterStatus = api.get("/v1/status")?;
        return api.show(&status.quorum, || text(&status));
    };
    let votes = vote.into_iter().map(|(node, vote)| input::switch(&vote).map(|vote| (node, vote)));
    let votes = votes.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?;
    api.order(
        "PUT",
        "/v1/quorum",
        &QuorumSpec { dynamic, witness_disk: no_witness.then(String::new), votes },
    )?;
    if let Some(device) = disk {
        let new = NewDiskWitness {
            lun_node: None,
            device: api.device_to_write(&device)?,
            name: Some(name.clone()),
            force,
        };
        api.order("POST", "/v1/quorum/disk-witness", &new)?;
        api.show(&json!({ "name": name, "device": new.device }), || {
            format!("{} is now the disk witness {name}", new.device)
        })?;
    }
    let Some(address) = witness_node else { return Ok(()) };
    let JoinToken { join_token } =
        api.call("POST", "/v1/quorum/witness-node", &NewWitnessNode { address, name: Some(name.clone()) })?;
    api.show(&json!({ "name": name, "address": address, "join_token": join_token }), || {
        format!(
            "the witness node is {name} ({address}). On that host, set node = \"{name}\" and addr = \"{address}\" \
             in /etc/csv/csv.toml, then run:\n  csvd --witness\n  csvctl cluster join {join_token}"
        )
    })
}

pub(crate) fn text(status: &ClusterStatus) -> String {
    let ClusterStatus { quorum, node, .. } = status;
    let (voters, live, dynamic) =
        (quorum.voters.join(", "), quorum.live.join(", "), either(quorum.dynamic, "on", "off"));
    let mut text = format!(
        "voters {voters} (reachable: {live}), witness {}, dynamic quorum {dynamic}\n",
        quorum.witness
    );
    text.extend(quorum.witness_at.iter().map(|holder| format!("the disk witness is held by {holder}\n")));
    text.extend(
        quorum.witness_problem.iter().map(|problem| format!("disk witness problem on {node}: {problem}\n")),
    );
    text + &match quorum.tolerates {
        None => {
            let advice = status.cut_off.as_deref().and_then(ClusterStatus::database_advice);
            let advice = advice.map_or_else(|| status.quorum_advice(), str::to_owned);
            format!("NO QUORUM as seen by {node}. {advice}")
        }
        Some(0) => "the cluster has quorum but cannot currently tolerate the failure of a voter".to_owned(),
        Some(count) => {
            format!("the cluster has quorum and can tolerate {count} more simultaneous voter failure(s)")
        }
    }
}
