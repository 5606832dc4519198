//! The graceful stop of this node; drives [`csv_cluster::stop`].

use super::{Engine, VOTE_LIMIT};
use crate::node::proposer::Failed;
use crate::volumes::keys::Reservation;
use csv_cluster::db::{ClusterDb, Command, Node, StopStage};
use csv_cluster::stop::{Local, Next, Stop, group_limit_ms};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_EVERY: Duration = Duration::from_millis(200);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);
/// For the other nodes of a shutdown to unmount their volumes.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(60);
/// For the other nodes, and clients that follow the shutdown, to learn that it is complete. A browser polls once a second.
const LINGER: Duration = Duration::from_secs(3);

/// Whether the database wants this node to stop: by a shutdown, or because an earlier csvd did not finish its stop.
pub(crate) fn is_ordered(engine: &Engine) -> bool {
    let is_due = |node: &Node| node.stops_with_all || node.stop_stage != StopStage::Working;
    let db = engine.db.read();
    db.nodes.get(&engine.me()).is_some_and(|node| node.stands_as(engine.incarnation()) && is_due(node))
}

/// Returns false if the stop has given up waiting.
async fn drive(engine: &Engine, half: fn(&mut Stop, &ClusterDb, Local) -> Next) -> bool {
    let (mut stop, mut changes) = (Stop::default(), engine.db.changes());
    loop {
        let local = Local {
            me: engine.me(),
            incarnation: engine.incarnation(),
            has_quorum: engine.quorum.cut_off().is_none(),
            has_resources: engine.groups.has_resources(),
            now_ms: engine.quorum.now_ms(),
        };
        let next = half(&mut stop, &engine.db.read(), local);
        match next {
            Next::Done => return true,
            Next::GiveUp => return false,
            Next::Propose(command) => drop(engine.proposer.propose(*command, PROPOSE_LIMIT).await),
            Next::Wait => {}
        }
        let _changed = timeout(CHECK_EVERY, changes.changed()).await;
    }
}

/// Moves this node's groups away, and takes the rest offline. No group runs here afterwards.
pub(crate) async fn end_groups(engine: &Engine) {
    if !engine.groups.is_finishing() && !drive(engine, Stop::groups).await {
        let text = "its groups have not left in time, so this node takes them offline itself";
        engine.event("", "stop-impatient", text.to_owned());
    }
    let limit = Duration::from_millis(group_limit_ms(&engine.db.read()));
    engine.groups.stop_all(limit).await;
}

/// Waits until no other node needs this one's volumes, vote or leadership.
pub(crate) async fn release_roles(engine: &Engine) {
    let is_released = drive(engine, Stop::release).await;
    let has_quorum = engine.quorum.cut_off().is_none();
    if !has_quorum {
        tracing::warn!("stopping without a handover, because this node has no quorum");
    }
    let has_heir = has_quorum
        && engine.is_up()
        && engine.db.read().nodes.values().any(|node| node.stands() && !node.leaving);
    if !is_released {
        let text = "this node is stopping although the other nodes still need its vote or one of its volumes";
        engine.event("", "vote-kept", text.to_owned());
    }
    if has_heir
        && engine.consensus.raft().metrics().role == csv_raft::Role::Leader
        && engine.consensus.raft().step_down(VOTE_LIMIT).await.is_err()
    {
        tracing::warn!("no other node has become leader yet");
    }
}

/// When csvfs has ended: gives this node's keys back, so that nobody has to fence it, and reports it as stopped. What fails here, the
/// other nodes find out by its silence.
pub(crate) async fn say_goodbye(engine: &Engine, to_fence: &[String]) {
    if !engine.is_up() {
        return;
    }
    let (node, incarnation) = (engine.me(), engine.incarnation());
    let withdrawals = engine.volumes.return_keys(to_fence, Reservation::Stays).into_iter();
    let commands = withdrawals
        .map(|(name, generation)| Command::VolumeWithdraw { name, node, incarnation, generation })
        .chain([Command::NodeDown {
            node,
            incarnation,
            reason: "csvd was stopped".to_owned(),
            planned: true,
        }]);
    for command in commands {
        if let Err(error @ (Failed::Unknown(_) | Failed::NoLeader(_))) =
            engine.proposer.insist(command, PROPOSE_LIMIT).await
        {
            return tracing::info!(%error, "the other nodes will detect this stop only by missed heartbeats");
        }
    }
    if engine.db.read().nodes.get(&node).is_some_and(|node| node.stops_with_all) {
        // The others need this node's vote to record their own stops.
        let are_stopping =
            || engine.db.read().nodes.values().any(|node| node.stops_with_all && node.stands());
        let all_down = async {
            while are_stopping() && engine.consensus.raft().metrics().has_quorum() {
                sleep(CHECK_EVERY).await;
            }
        };
        let _late = timeout(UNMOUNT_LIMIT, all_down).await;
        sleep(LINGER).await;
    }
}
