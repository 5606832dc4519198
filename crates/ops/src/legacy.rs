//! The properties with which earlier releases announce a disk move or a format. An operation that the database cannot record
//! writes them too, and every operation honours them.
//!
//! A node writes its property, and then looks for those of others. Of two that do so at once, at least one sees the other.

use crate::kinds::move_disk::MoveDisk;
use crate::runner::{self, Requester};
use crate::{Backend, Result, Running, machine};
use csv_admin::model::Role;
use csv_cluster::db::operation::Stage;
use csv_cluster::db::{Claim, ClusterDb, Command, Operation, Operations};
use csv_types::NodeId;
use csv_vm::disk_move::Plan;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The kind of the records that stand for such properties.
pub(crate) const KIND: &str = "earlier-release";
/// Followed by the ID of a move.
const MOVE_PREFIX: &str = "disk-move.";
/// Followed by the name of a node.
const FORMAT_PREFIX: &str = "formatting.";
/// mkfs is killed after so long, and the property of a node that has died no longer counts.
pub(crate) const FORMAT_LIMIT_S: u32 = 6 * 3600;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) vm: String,
    /// The node that drives it.
    pub(crate) node: String,
    pub(crate) plan: Plan,
}

pub(crate) fn move_key(plan: &Plan) -> String {
    format!("{MOVE_PREFIX}{}", plan.id)
}

pub(crate) fn format_key(node: &str) -> String {
    format!("{FORMAT_PREFIX}{node}")
}

pub(crate) fn formatting() -> Claim {
    Claim::activity("formatting")
}

pub(crate) fn moves(db: &ClusterDb) -> impl Iterator<Item = Move> {
    db.properties_with(MOVE_PREFIX).filter_map(|(_, value)| serde_json::from_str(value).ok())
}

/// An operation that has written or adopted a property claims its name.
fn is_owned(key: &str, db: &ClusterDb, local: &Operations) -> bool {
    [&db.operations, local]
        .iter()
        .any(|all| all.holder(None, |claim| *claim == Claim::activity(key)).is_some())
}

/// Records for the properties that belong to no operation which this node knows, nor to one with the claims `wanted`.
pub(crate) fn operations(
    node: &dyn Backend,
    db: &ClusterDb,
    local: &Operations,
    wanted: &[Claim],
) -> Vec<Operation> {
    let record = |id: String, title, stage| Operation {
        id,
        kind: KIND.to_owned(),
        title,
        user: String::new(),
        needs_administrator: true,
        begun_unix_ms: 0,
        request: None,
        awaits: None,
        driver: NodeId(0),
        turn: 0,
        stage,
        is_cancelled: false,
        ending: None,
        is_routine: false,
    };
    let moves = moves(db).map(|found| {
        let title = format!("Move {} of {}, on {}", found.plan.disk, found.vm, found.node);
        let (key, kind) = (move_key(&found.plan), MoveDisk::announced(node, db, found));
        let (state, claims) = (serde_json::json!(kind).to_string(), crate::kinds::Kind::claims(&kind));
        record(key, title, Stage { state, claims, ..Stage::default() })
    });
    let formats = db.properties_with(FORMAT_PREFIX).filter_map(|(key, since)| {
        let (name, since) = (&key[FORMAT_PREFIX.len()..], since.parse::<u64>().ok()?);
        let is_current = node.view().ok()?.now_unix_ms < since + u64::from(FORMAT_LIMIT_S) * 1000;
        let counts = is_current && name != node.config().node && db.node_by_name(name).is_some();
        let stage = Stage { claims: vec![formatting()], ..Stage::default() };
        counts.then(|| record(key.clone(), format!("Format a LUN, on {name}"), stage))
    });
    let is_foreign = |record: &Operation| {
        !is_owned(&record.id, db, local) && !wanted.contains(&Claim::activity(&record.id))
    };
    moves.chain(formats).filter(is_foreign).collect()
}

/// Writes the property if the database does not record the operation, and fails if another node has written a conflicting one.
pub(crate) fn announce(task: &Running, key: &str, value: &impl Serialize, claims: &[Claim]) -> Result<()> {
    if !task.is_local() {
        return Ok(());
    }
    task.node().store(key, value)?;
    let db = task.node().fresh_db()?;
    task.node().check_unclaimed(&db, |held| claims.iter().any(|claim| claim.excludes(held)))
}

/// The command that removes the property, if it exists.
pub(crate) fn withdrawal(node: &dyn Backend, key: String) -> Option<Command> {
    node.property(&key).map(|_| Command::Property { key, value: None })
}

/// Removes the properties of an operation that had these claims.
pub(crate) fn withdraw_all(node: &dyn Backend, claims: &[Claim]) -> Result<()> {
    let keys = moves(&*node.db()?).map(|found| move_key(&found.plan)).collect::<Vec<_>>();
    let mut own = keys.into_iter().filter(|key| claims.contains(&Claim::activity(key)));
    own.try_for_each(|key| node.order(Command::Property { key, value: None }).map(drop))
}

/// Resolves the moves that an earlier csvd of this node has left, and as the leader those of nodes that are not up.
pub(crate) fn adopt_moves(node: &Arc<dyn Backend>, db: &ClusterDb, leads: bool) -> Result<()> {
    for found in moves(db) {
        let is_up = db.node_by_name(&found.node).is_some_and(csv_cluster::db::Node::is_up);
        let (key, is_lost) = (move_key(&found.plan), found.node == node.config().node || leads && !is_up);
        let is_owned = is_owned(&key, db, &node.ledger().local());
        // This node's copy of the database may be behind.
        if is_lost && !is_owned && node.fresh_db()?.properties.contains_key(&key) {
            let by = Requester {
                user: "the cluster".to_owned(),
                needs: Role::Administer,
                expect: Default::default(),
            };
            let mut record = runner::new_record(&**node, &by, &MoveDisk::announced(&**node, db, found))?;
            (record.stage.step, record.stage.can_cancel) = (machine::UNDO.to_owned(), false);
            runner::begin_record::<MoveDisk>(node, &by, &record)?;
        }
    }
    Ok(())
}
