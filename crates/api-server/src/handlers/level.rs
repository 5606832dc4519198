//! Raising the cluster's feature level.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::Change;
use csv_cluster::db::{ClusterDb, Command, FEATURE_LEVEL};
use std::time::{Duration, Instant};

/// A node that is upgraded in place stays `Up`, but its new csvd records its level only once it has heard from the leader.
const RECORD_LIMIT: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// A warning for each node that has recorded a lower level than this csvd or another node supports.
fn older_nodes(db: &ClusterDb) -> Vec<String> {
    let highest = db.nodes.values().map(|node| node.feature_level).fold(FEATURE_LEVEL, u32::max);
    let older = db.nodes.values().filter(|node| node.feature_level < highest);
    older
        .map(|node| {
            format!(
                "warning: the feature level was not raised to {highest}, because {} last reported level {}; \
                 upgrade and start that node, then run `csvctl cluster update-level` again",
                node.name, node.feature_level
            )
        })
        .collect()
}

/// Succeeds in a partly upgraded cluster too, because scripts may call it after each node.
pub(crate) fn raise(call: &Call) -> Result<Change> {
    let (mut db, begun) = (call.node().fresh_db()?, Instant::now());
    while !older_nodes(&db).is_empty() && begun.elapsed() < RECORD_LIMIT {
        std::thread::sleep(POLL_EVERY);
        db = call.node().db()?;
    }
    let level = db.nodes.values().map(|node| node.feature_level).min().unwrap_or(db.feature_level);
    Ok(Change::from(call.node().order(Command::RaiseFeatureLevel { level })?).with_notes(older_nodes(&db)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    fn warnings(levels: [u32; 2]) -> Vec<String> {
        let mut db = Bed::nodes(2).db;
        db.nodes.values_mut().zip(levels).for_each(|(node, level)| node.feature_level = level);
        older_nodes(&db)
    }

    #[test]
    fn each_node_that_holds_the_level_back_is_named() {
        assert!(warnings([FEATURE_LEVEL; 2]).is_empty());
        let [only] = &warnings([FEATURE_LEVEL, 4])[..] else { panic!("expected one warning") };
        assert!(only.contains("n2 last reported level 4"), "{only}");
        assert_eq!(warnings([4, 4]).len(), 2, "this csvd has not recorded its own level yet");
        assert_eq!(warnings([FEATURE_LEVEL, FEATURE_LEVEL + 1]).len(), 1, "this csvd is the older one");
    }
}
