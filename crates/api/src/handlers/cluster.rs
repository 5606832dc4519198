//! The cluster as a whole: making and joining it, quorum, settings, validation.

use crate::call::Call;
use crate::tasks::Cancel;
use crate::{Result, programs, unix_ms};
use csv_admin::model::{
    Change, Cluster, ClusterSpec, JoinToken, Problem, Quorum, QuorumSpec, Setting, SettingSpec, Tally,
    Validation,
};
use csv_admin::status::QuorumStatus;
use csv_admin::{names, request};
use csv_cluster::db::{Command, ResourceState, SettingEntry, Settings, VolumeState, Witness};

const JOIN_TOKEN_VALID_S: u64 = 3600;
const VALIDATION_LIMIT_S: u32 = 900;

fn tally(working: impl Iterator<Item = bool>) -> Tally {
    working.fold(Tally { working: 0, all: 0 }, |sum, works| Tally {
        working: sum.working + usize::from(works),
        all: sum.all + 1,
    })
}

fn shown(QuorumStatus { voters, live, tolerates, witness, dynamic, .. }: QuorumStatus) -> Quorum {
    Quorum { voters, live, tolerates, witness, dynamic }
}

pub(crate) fn get(call: &Call) -> Result<Cluster> {
    let facts = call.api.facts()?;
    Ok(Cluster {
        alerts: facts.alerts(),
        nodes: tally(facts.db.nodes.values().map(csv_cluster::db::Node::is_up)),
        volumes: tally(facts.db.volumes.values().map(|volume| volume.state == VolumeState::Online)),
        vms: tally(names::machines(&facts.db).map(|machine| machine.status.state == ResourceState::Online)),
        name: facts.status.name,
        node: facts.status.node,
        stale_since_unix_ms: facts.status.stale_since_unix_ms,
        quorum: shown(facts.status.quorum),
    })
}

pub(crate) fn put(call: &Call, ClusterSpec { name, join_token }: ClusterSpec) -> Result<Change> {
    if call.node().db().is_ok_and(|db| db.name == name) {
        return Ok(false.into());
    }
    if let Some(token) = &join_token {
        let of = csv_net::Token::parse(token).map_err(Problem::invalid)?.cluster_name;
        if of != name {
            return Err(Problem::invalid(format!("the token belongs to cluster {of}, not {name}")));
        }
    }
    match join_token {
        Some(token) => call.node().ask(request::Join { token })?,
        None => call.node().ask(request::Create { name, id: None, settings: Vec::new() })?,
    }
    Ok(true.into())
}

pub(crate) fn join_token(call: &Call) -> Result<JoinToken> {
    call.node().fresh_db()?;
    Ok(JoinToken { join_token: call.node().ask(request::Token { valid_s: JOIN_TOKEN_VALID_S, uses: 1 })? })
}

pub(crate) fn quorum(call: &Call) -> Result<Quorum> {
    Ok(shown(call.node().status()?.quorum))
}

pub(crate) fn put_quorum(call: &Call, spec: QuorumSpec) -> Result<Change> {
    let before = call.node().fresh_db()?.quorum.clone();
    let is_witness = |disk: &str| matches!(&before.witness, Witness::Disk { device, .. } if device == disk);
    if let Some(disk) = spec.witness_disk.as_ref().filter(|disk| !disk.is_empty() && !is_witness(disk)) {
        let (device, name) = (super::disks::device(disk)?, "witness".to_owned());
        for warning in call.node().ask(request::MakeDiskWitness { device, name, force: false })? {
            call.node().event("witness-failed", warning);
        }
    }
    let now = call.node().db()?.quorum.clone();
    let mut config = now.clone();
    config.dynamic = spec.dynamic.unwrap_or(config.dynamic);
    if spec.witness_disk.as_deref() == Some("") {
        config.witness = Witness::None;
    }
    let changed = config != before;
    if config != now {
        call.node().order(Command::QuorumSet { config })?;
    }
    Ok(changed.into())
}

pub(crate) fn settings(call: &Call) -> Result<Vec<Setting>> {
    let shown = |SettingEntry { key, value, default, unit, takes, help }| Setting {
        name: key,
        value,
        default,
        unit,
        takes,
        help,
    };
    Ok(call.node().db()?.settings.entries().into_iter().map(shown).collect())
}

pub(crate) fn put_setting(call: &Call, SettingSpec { value }: SettingSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let mut wanted = db.settings.clone();
    let (key, value) = Settings::canonical(call.name(), &value).map_err(Problem::invalid)?;
    wanted.set(&key, &value).map_err(Problem::invalid)?;
    Ok((wanted != db.settings && call.node().order(Command::Setting { key, value })?).into())
}

pub(crate) fn validation(call: &Call) -> Result<Validation> {
    Ok(call.api.validation.lock().clone())
}

pub(crate) fn validate(call: &Call) -> Result<Change> {
    const TITLE: &str = "Validate the cluster";
    if let Some(task) = call.api.tasks.running(TITLE) {
        return Ok(Change { changed: false, task: Some(task) });
    }
    call.task(TITLE.to_owned(), Cancel::Impossible, |api, task| {
        task.show("querying all nodes and testing the LUNs".to_owned(), None);
        // It ends with a failure when a check has failed, and that is a report too.
        let output = programs::csvctl(&*api.node, VALIDATION_LIMIT_S)
            .args(["cluster", "validate"])
            .output()
            .map_err(Problem::internal)?;
        let checks = serde_json::from_slice(&output.stdout).map_err(|_| programs::complaint(&output))?;
        *api.validation.lock() = Validation { at_unix_ms: Some(unix_ms()), checks };
        Ok(())
    })
}
