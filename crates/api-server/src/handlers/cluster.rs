//! The cluster as a whole: making and joining it, settings, backup, validation.

use super::JOIN_TOKEN_VALID_S;
use crate::call::Call;
use crate::{Result, ports, programs, unix_ms};
use csv_api_client::model::{
    Backup, Change, Cluster, ClusterSpec, ClusterStatus, JoinToken, NewJoinToken, Output, Problem, Role,
    Setting, SettingSpec, Validation,
};
use csv_cluster::db::Claim;
use csv_cluster::db::{Command, SettingEntry, Settings, redact};
use csv_requests::request;
use csv_tasks::runner::Job;

const JOIN_TOKEN_VALID_S_MAX: u64 = 365 * 86_400;
const JOIN_TOKEN_USES_MAX: u32 = 64;
const VALIDATION_LIMIT_S: u32 = 900;

pub(crate) fn get(call: &Call) -> Result<Cluster> {
    let facts = call.api.facts()?;
    let alerts = facts.alerts();
    let [nodes, volumes, vms] = facts.tallies(&alerts);
    Ok(Cluster {
        alerts,
        nodes,
        volumes,
        vms,
        name: facts.status.name,
        node: facts.status.node,
        stale_since_unix_ms: facts.status.stale_since_unix_ms,
        quorum: super::quorum::shown(facts.status.quorum),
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

/// May be null, which Ansible sends for a request without a body.
#[derive(serde::Deserialize, utoipa::ToSchema)]
pub(crate) struct JoinTokenBody(Option<NewJoinToken>);

pub(crate) fn join_token(call: &Call, JoinTokenBody(new): JoinTokenBody) -> Result<JoinToken> {
    let new = new.unwrap_or_default();
    let (valid_s, uses) = (new.valid_s.unwrap_or(JOIN_TOKEN_VALID_S), new.uses.unwrap_or(1));
    if !(1..=JOIN_TOKEN_VALID_S_MAX).contains(&valid_s) || !(1..=JOIN_TOKEN_USES_MAX).contains(&uses) {
        return Err(Problem::invalid(format!(
            "a join token lasts from a second to a year, for 1 to {JOIN_TOKEN_USES_MAX} hosts"
        )));
    }
    call.node().fresh_db()?;
    Ok(JoinToken { join_token: call.node().ask(request::Token { valid_s, uses })? })
}

pub(crate) fn status(call: &Call) -> Result<ClusterStatus> {
    // Finding the holder of a disk witness sends a command to its LUN.
    if call.session.role == Role::Administer {
        call.node().ask(request::Status {})
    } else {
        call.node().status()
    }
}

pub(crate) fn database(call: &Call) -> Result<Output> {
    let mut db = call.node().db()?.without_secrets();
    redact::hide_free_text(&mut db);
    Ok(Output { output: serde_json::to_value(db).map_err(Problem::internal)? })
}

pub(crate) fn backup(call: &Call) -> Result<Backup> {
    Ok(Backup { text: call.node().ask(request::Backup {})? })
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
    let web = crate::web::Settings::of(call.node());
    ports::check(&key, &db, &wanted, call.node().config().cluster_port, web.enabled.then_some(web.port))?;
    Ok((wanted != db.settings && call.node().order(Command::Setting { key, value })?).into())
}

pub(crate) fn validation(call: &Call) -> Result<Validation> {
    Ok(call.api.validation.lock().clone())
}

pub(crate) fn validate(call: &Call) -> Result<Change> {
    // The report stays on the node that has made it.
    let claims = vec![Claim::activity(&format!("the validation on {}", call.node().config().node))];
    call.job(
        Job { title: "Validate the cluster".to_owned(), claims, joins: true, ..Job::default() },
        |api, task| {
            task.show("querying all nodes and testing the LUNs".to_owned(), None);
            let checks = programs::report(
                programs::csvctl(&*api.node).args(["cluster", "validate"]),
                VALIDATION_LIMIT_S,
            )?;
            *api.validation.lock() = Validation { at_unix_ms: Some(unix_ms()), checks };
            Ok(())
        },
    )
}
