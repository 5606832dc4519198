//! The lab's cluster: made by the first node, joined by the others, as an administrator would, over their csvds.

use super::node;
use super::spec::{Lab, LabNode, WITNESS};
use super::sys::wait_until;
use anyhow::{Context, bail};
use csv_api_client::model::{JoinToken, NewDiskWitness, NewJoinToken, VolumeAdd, VolumeMove};
use csv_api_client::rest::{Client, segment};
use csv_cluster::db::{ClusterDb, NodeState, VolumeState};
use csv_requests::request;
use std::time::Duration;

const SOCKET_LIMIT: Duration = Duration::from_secs(20);
const ASK_LIMIT: Duration = Duration::from_secs(60);
/// A token for all nodes of the lab.
const TOKEN_VALID_S: u64 = 600;

/// Asks a node's csvd about the cluster.
pub(crate) fn ask<R: request::Ask>(lab: &Lab, name: &str, what: R) -> anyhow::Result<R::Answer> {
    let socket = node::path_of(lab, lab.node(name)?, "/run/csv/csvd.sock")?;
    csv_node_tools::node::ask_socket(&socket, what, ASK_LIMIT)
}

/// The database as a node has it.
pub(crate) fn database(lab: &Lab, name: &str) -> anyhow::Result<ClusterDb> {
    ask(lab, name, request::Db {})
}

fn api(lab: &Lab, name: &str) -> anyhow::Result<Client> {
    Ok(Client::local(&node::path_of(lab, lab.node(name)?, "/run/csv")?))
}

fn wait_socket(lab: &Lab, member: &LabNode) -> anyhow::Result<()> {
    let socket = node::path_of(lab, member, "/run/csv/csvd.sock")?;
    if !wait_until(SOCKET_LIMIT, || std::os::unix::net::UnixStream::connect(&socket).is_ok()) {
        bail!(
            "csvd of {} did not come up; see {}/log/csvd.log",
            member.name,
            lab.node_dir(&member.name).display()
        );
    }
    Ok(())
}

/// The lab's settings, where they differ from the product's own.
fn settings(lab: &Lab) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    if let Some(lease_ms) = lab.lease_ms {
        settings.push(("recall_ms".to_owned(), (lease_ms / 2).to_string()));
        settings.push(("lease_ms".to_owned(), lease_ms.to_string()));
    }
    if let Some(ms) = lab.op_timeout_ms {
        settings.push(("op_timeout_ms".to_owned(), ms.to_string()));
    }
    if lab.smb_encrypt {
        settings.push(("smb_encrypt".to_owned(), "true".to_owned()));
    }
    settings.extend(lab.settings.iter().cloned());
    settings
}

/// Makes the cluster of nodes that run.
pub(crate) fn create(lab: &Lab, tell: &dyn Fn(String)) -> anyhow::Result<()> {
    let [first, others @ ..] = lab.nodes.as_slice() else { bail!("a lab needs at least one node") };
    wait_socket(lab, first)?;
    tell(format!("creating the cluster on {}", first.name));
    let (name, id) = (lab.name.clone(), Some(lab.cluster_id));
    ask(lab, &first.name, request::Create { name, id, settings: settings(lab) })
        .context("cannot create the cluster")?;
    if others.is_empty() {
        return Ok(());
    }
    let uses = u32::try_from(others.len()).unwrap_or(u32::MAX);
    let new = NewJoinToken { valid_s: Some(TOKEN_VALID_S), uses: Some(uses) };
    let JoinToken { join_token: token } = api(lab, &first.name)?.call("POST", "/v1/join-tokens", &new)?;
    for other in others {
        wait_socket(lab, other)?;
        tell(format!("joining {}", other.name));
        ask(lab, &other.name, request::Join { token: token.clone() })
            .with_context(|| format!("{} cannot join", other.name))?;
    }
    tell("waiting for the nodes to be up".to_owned());
    // By the account of each: whoever is asked next has to know the others.
    let knows_all = |member: &LabNode| {
        database(lab, &member.name).is_ok_and(|db| {
            db.nodes.len() == lab.nodes.len() && db.nodes.values().all(|n| n.state == NodeState::Up)
        })
    };
    let all_up = || lab.nodes.iter().all(knows_all);
    if !wait_until(SOCKET_LIMIT, all_up) {
        bail!("not every node came up; see the csvd.log of each in {}", lab.dir.display());
    }
    Ok(())
}

/// Makes the lab's disk witness and waits until a node runs it and, where it is of use, it votes.
pub(crate) fn add_witness(lab: &Lab, limit: Duration) -> anyhow::Result<()> {
    let [first, ..] = lab.nodes.as_slice() else { bail!("a lab needs at least one node") };
    let device = first.witness_lun.clone().context("the first node has no path to the witness LUN")?;
    let new = NewDiskWitness {
        lun_node: None,
        device: device.display().to_string(),
        name: Some(WITNESS.to_owned()),
        force: false,
    };
    let warnings = api(lab, &first.name)?
        .apply("POST", "/v1/quorum/disk-witness", &new)
        .context("cannot create the disk witness")?
        .notes;
    if !warnings.is_empty() {
        bail!("not every node sees the disk witness: {}", warnings.join("; "));
    }
    let runs = || {
        let Ok(status) = ask(lab, &first.name, request::Status {}) else { return false };
        let held = status.quorum.witness_at.is_some_and(|node| lab.nodes.iter().any(|n| n.name == node));
        held && (!lab.nodes.len().is_multiple_of(2) || status.quorum.voters.len() == lab.nodes.len() + 1)
    };
    if !wait_until(limit, runs) {
        bail!("no node runs the disk witness; see the csvd.log of each in {}", lab.dir.display());
    }
    Ok(())
}

/// Adds the lab's volume and waits until its coordinator has it.
pub(crate) fn add_volume(lab: &Lab, limit: Duration) -> anyhow::Result<()> {
    let (name, owner) = (lab.volume.clone(), lab.coordinator.clone());
    let (api, path) = (api(lab, &owner)?, format!("/v1/volumes/{}", segment(&name)));
    api.apply("POST", &format!("{path}/add"), &VolumeAdd { preferred: vec![owner.clone()], lun: None })?;
    let mut moved = false;
    let online = || {
        let Ok(db) = database(lab, &owner) else { return false };
        let Some(volume) = db.volumes.get(&name).filter(|volume| volume.state == VolumeState::Online) else {
            return false;
        };
        let Some(wanted) = db.node_by_name(&owner).map(|node| node.id) else { return false };
        if volume.owner == Some(wanted) {
            return true;
        }
        // Whoever was ready first has it.
        if !moved {
            moved = api
                .apply("POST", &format!("{path}/move?watch=false"), &VolumeMove { to: owner.clone() })
                .is_ok();
        }
        false
    };
    if wait_until(limit, online) {
        return Ok(());
    }
    let state =
        database(lab, &owner).ok().and_then(|db| db.volumes.get(&name).map(|v| format!("{:?}", v.state)));
    bail!("volume {name} is not online on {owner}: {}", state.unwrap_or_default())
}
