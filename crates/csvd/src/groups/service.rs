//! What is asked of groups from outside the driver: by csvctl, and by a csvd that begins a new life.

use super::migrate::{self, GroupRequest};
use super::properties;
use crate::engine::Engine;
use crate::node::clock::unix_ms;
use anyhow::{Context, Result, anyhow};
use csv_cluster::groups::balance::{Trigger, balance};
use csv_cluster::groups::manager::GroupView;
use csv_node_tools::groups::{LineStep, MoveProgress};
use csv_resource_host::api::TypeInfo;
use csv_types::NodeId;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// For what a resource does on request; csvctl waits a little longer.
const CONTROL_LIMIT: Duration = Duration::from_secs(150);
const ASK_LIMIT: Duration = Duration::from_secs(5);

/// What the manager of groups sees.
pub(crate) fn group_view(engine: &Engine) -> GroupView {
    let offset_s = jiff::Zoned::now().offset().seconds();
    GroupView {
        now_unix_ms: engine.proposer.cluster_ms(),
        wall_unix_ms: unix_ms(),
        utc_offset_min: offset_s / 60,
        me: engine.me(),
        reports: engine.reports.all(engine.incarnation()),
        quorum_age_ms: Some(engine.quorum.quorum_age_ms()),
        alone_ms: engine.disk_witness.alone_ms(),
        led_ms: None,
    }
}

/// See `request::ResourceTypes`.
pub(crate) fn resource_types(engine: &Engine, kind: Option<&str>) -> Result<Vec<TypeInfo>> {
    let db = engine.db.read().clone();
    properties::describe(&db, kind)
}

/// See `request::BalanceDryRun`.
pub(crate) fn balance_dry_run(engine: &Engine) -> csv_cluster::groups::balance::Balance {
    balance(&engine.db.read(), &group_view(engine), Trigger::DryRun)
}

/// See `request::Control`.
pub(crate) async fn control_resource(
    engine: &Arc<Engine>,
    resource: &str,
    verb: String,
    arguments: Value,
) -> Result<Value> {
    let owner = {
        let db = engine.db.read();
        let of = db.resources.get(resource);
        let of =
            of.with_context(|| format!("there is no resource \"{resource}\"; see `csvctl resource list`"))?;
        let group = db.groups.get(&of.group).context("its group no longer exists")?;
        group.owner.with_context(|| {
            format!("group {} is not on any node; start it with `csvctl group online {}`", of.group, of.group)
        })?
    };
    let request = GroupRequest::Control { resource: resource.to_owned(), verb, arguments };
    migrate::ask_about_groups(engine, owner, request, CONTROL_LIMIT)
        .await
        .map_err(|why| anyhow!("{resource}: {why}"))
}

/// See `request::GiveUpMove`.
pub(crate) async fn cancel_move(engine: &Arc<Engine>, name: String) -> Result<()> {
    let owner = engine.db.read().groups.get(&name).and_then(|group| group.owner);
    let Some(owner) = owner else { return Ok(()) };
    migrate::ask_about_groups(engine, owner, GroupRequest::GiveUp { name }, ASK_LIMIT)
        .await
        .map(drop)
        .map_err(|why| anyhow!(why))
}

/// See `request::Line`.
pub(crate) async fn use_line(engine: &Arc<Engine>, node: NodeId, step: LineStep) -> Result<String> {
    let answer = migrate::ask_about_groups(
        engine,
        node,
        GroupRequest::Line { step },
        2 * super::lines::STEP_LIMIT + ASK_LIMIT,
    )
    .await;
    Ok(serde_json::from_value(answer.map_err(|why| anyhow!(why))?)?)
}

/// See `request::MoveProgress`.
pub(crate) async fn move_progress(engine: &Arc<Engine>, group: &str) -> Result<Option<MoveProgress>> {
    let owner = engine.db.read().groups.get(group).and_then(|group| group.owner);
    let Some(owner) = owner else { return Ok(None) };
    let answer = migrate::ask_about_groups(
        engine,
        owner,
        GroupRequest::Progress { name: group.to_owned() },
        ASK_LIMIT,
    )
    .await;
    Ok(serde_json::from_value(answer.map_err(|why| anyhow!(why))?)?)
}
