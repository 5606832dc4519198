//! The API formats one LUN at a time in the whole cluster. A LUN looks empty until mkfs has nearly ended, so a request that is
//! repeated on another node would format it again, below the volume that the first has made.
//!
//! A node writes its claim into the database, and then looks for those of others. Of two that do so at once, one at least sees the other.

use crate::{Backend, Result};
use csv_admin::model::Problem;
use csv_cluster::db::{ClusterDb, Command};
use parking_lot::Mutex;

/// mkfs is killed after so long, and the claim of a node that has died ends. ext4 writes all of its inode tables at once.
/// A claim outlasts the fencing of its node: that covers only the LUNs of volumes, so a partitioned node's mkfs still writes.
pub(crate) const LIMIT_S: u32 = 6 * 3600;

/// Requests to one node wait for each other.
#[derive(Debug, Default)]
pub(crate) struct Formatting(Mutex<()>);

impl Formatting {
    /// Runs `work` after this node's other formats, unless another node formats.
    pub(crate) fn in_turn(&self, node: &dyn Backend, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let _turn = self.0.lock();
        claimed(node, 409, work)
    }

    /// Runs `work` now, or fails with 429. The client waits instead, so that an abandoned request overwrites nothing later.
    pub(crate) fn at_once(&self, node: &dyn Backend, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let busy = || {
            Problem::new(
                429,
                "this node is formatting a LUN, possibly this one",
                "Try again when it has finished.",
            )
        };
        let _turn = self.0.try_lock().ok_or_else(busy)?;
        claimed(node, 429, work)
    }
}

fn claimed(node: &dyn Backend, busy_status: u16, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let (me, now_unix_ms) = (&node.config().node, node.view()?.now_unix_ms);
    let busy = |problem: Problem| Problem::new(busy_status, problem.detail, &problem.next);
    let outcome = node
        .store(&key(me), &now_unix_ms)
        .and_then(|_| check(&*node.fresh_db()?, me, now_unix_ms).map_err(busy))
        .and_then(|()| work());
    if let Err(problem) = node.order(Command::Property { key: key(me), value: None }) {
        tracing::warn!(%problem, "the formatting lock stays until it expires or this node formats again");
    }
    outcome
}

fn key(node: &str) -> String {
    format!("formatting.{node}")
}

fn check(db: &ClusterDb, me: &str, now_unix_ms: u64) -> Result<()> {
    let since = |node: &str| db.properties.get(&key(node))?.parse::<u64>().ok();
    let claims = |node: &&str| {
        *node != me && since(node).is_some_and(|since| now_unix_ms < since + u64::from(LIMIT_S) * 1000)
    };
    let next = "Try again when it has finished, or send the request to that node. If that node has failed, use `csvctl volume create --cluster-id ID`, which takes no lock.";
    let rival = db.nodes.values().map(|node| node.name.as_str()).find(claims);
    rival.map_or(Ok(()), |node| {
        Err(Problem::new(409, format!("{node} is formatting a LUN, possibly this one"), next))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_keeps_others_out_also_when_its_node_is_not_heard() {
        let mut bed = csv_host::testbed::Bed::nodes(3);
        bed.ok(Command::Property { key: key("n2"), value: Some(bed.now.to_string()) });
        bed.down(2);
        assert_eq!(check(&bed.db, "n1", bed.now).unwrap_err().status, 409);
        check(&bed.db, "n2", bed.now).unwrap();
        check(&bed.db, "n1", bed.now + u64::from(LIMIT_S) * 1000).unwrap();
    }
}
