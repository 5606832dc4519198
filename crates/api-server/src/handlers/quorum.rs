//! Votes and the witness.

use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    Change, JoinToken, NewDiskWitness, NewWitnessNode, Problem, Quorum, QuorumSpec, QuorumStatus, Remedy,
};
use csv_cluster::db::{Command, Witness};
use csv_requests::request;

const WITNESS_NAME: &str = "witness";

pub(super) fn shown(QuorumStatus { voters, live, tolerates, witness, dynamic, .. }: QuorumStatus) -> Quorum {
    Quorum { voters, live, tolerates, witness, dynamic }
}

pub(crate) fn get(call: &Call) -> Result<Quorum> {
    Ok(shown(call.node().status()?.quorum))
}

pub(crate) fn put(call: &Call, spec: QuorumSpec) -> Result<Change> {
    let (mut db, mut change, mut commands) = (call.node().fresh_db()?, Change::from(false), Vec::new());
    // Votes are added first, since the last one cannot be removed.
    for wanted in [true, false] {
        for (name, _) in spec.votes.iter().filter(|(_, vote)| **vote == wanted) {
            commands.push(Command::NodeVote {
                node: names::node_id(&db, name).map_err(Problem::invalid)?,
                vote: wanted,
            });
        }
    }
    let is_witness =
        |disk: &str| matches!(&db.quorum.witness, Witness::Disk { device, .. } if device == disk);
    if let Some(device) = spec.witness_disk.clone().filter(|disk| !disk.is_empty() && !is_witness(disk)) {
        super::disks::device(&device)?;
        change = disk_witness(call, NewDiskWitness { lun_node: None, device, name: None, force: false })?;
        db = call.node().fresh_db()?;
    }
    let mut config = db.quorum.clone();
    config.dynamic = spec.dynamic.unwrap_or(config.dynamic);
    if spec.witness_disk.as_deref() == Some("") {
        config.witness = Witness::None;
    }
    commands.extend((config != db.quorum).then_some(Command::QuorumSet { config }));
    Ok(change.then(call.node().order_all(&db, commands)?.into()))
}

pub(crate) fn disk_witness(call: &Call, new: NewDiskWitness) -> Result<Change> {
    super::disks::check_node(call, &new.device, new.lun_node.as_deref())?;
    let (device, name) =
        (super::disks::absolute(&new.device)?, new.name.unwrap_or_else(|| WITNESS_NAME.to_owned()));
    let unseen = call
        .node()
        .ask(request::MakeDiskWitness { device, name: name.clone(), force: new.force })
        .map_err(|problem| problem.recognizing([Remedy::Overwrite]))?;
    unseen.iter().for_each(|why| call.node().event("witness-failed", why.clone()));
    let advice = (!unseen.is_empty()).then(|| {
        format!(
            "a node that cannot see the witness LUN cannot use it to keep quorum: give the node a path to the LUN, or set its \
             device as \"{name}\" in [local.luns] of its /etc/csv/csv.toml and restart its csvd"
        )
    });
    Ok(Change::from(true).with_notes(unseen.iter().map(|why| format!("warning: {why}")).chain(advice)))
}

pub(crate) fn witness_node(call: &Call, new: NewWitnessNode) -> Result<JoinToken> {
    let (name, valid_s) = (new.name.unwrap_or_else(|| WITNESS_NAME.to_owned()), super::JOIN_TOKEN_VALID_S);
    Ok(JoinToken {
        join_token: call.node().ask(request::SetWitnessNode { name, addr: new.address, valid_s })?,
    })
}
