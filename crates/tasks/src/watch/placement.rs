//! What groups are waiting for, and how far their moves have come.

use crate::{Backend, Result};
use csv_api_client::model::Movement;
use csv_cluster::db::{ClusterDb, Group, GroupState};
use csv_requests::groups::MoveProgress;
use csv_requests::request;
use std::collections::BTreeMap;

/// What the start of each group without an owner is waiting for.
pub type Waiting = BTreeMap<String, String>;

/// Placement is evaluated only if one of `groups` needs it.
pub fn waiting<'a>(
    node: &dyn Backend,
    db: &ClusterDb,
    groups: impl IntoIterator<Item = &'a Group>,
) -> Result<Waiting> {
    let any_waits = groups.into_iter().any(|group| group.want_online && !db.group_owner_stands(group));
    Ok(if any_waits { csv_cluster::groups::manager::waiting(db, &node.view()?) } else { Waiting::new() })
}

/// Asks the owner of a moving group. Lists do without it, since they would wait for each owner.
pub fn progress(node: &dyn Backend, db: &ClusterDb, group: &Group) -> Option<MoveProgress> {
    let is_moving =
        matches!(group.state, GroupState::Releasing { to: Some(_), .. }) && db.group_owner_stands(group);
    is_moving.then(|| node.ask(request::MoveProgress { group: group.name.clone() }))?.ok()?
}

pub fn movement(node: Option<&dyn Backend>, db: &ClusterDb, group: &Group) -> Option<Movement> {
    let GroupState::Releasing { to: Some(to), .. } = group.state else { return None };
    let told = node.and_then(|node| progress(node, db, group)).unwrap_or_default();
    Some(Movement { to: db.node_name(to), progress: told.text, percent: told.percent })
}
