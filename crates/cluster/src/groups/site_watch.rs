//! When a cluster must query its second site before it starts or backs up a replicated VM.
//!
//! The leader renews a [`Watch`] for as long as the cluster operates, whether that site responds or not. A watch that has lapsed
//! therefore shows that this cluster was down, and may have been failed over. The loss of a node, or of the link, delays no start.

use super::manager::GroupView;
use crate::db::{ClusterDb, Node, Resource};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// With a VM's ID: the hosts that have its replicas, as a JSON list.
pub const GUARD_KEY: &str = "site-guard.";
pub const WATCH_KEY: &str = "site-watch.";
pub const RENEW_EVERY_MS: u64 = 15_000;
/// How long a cluster that has returned waits for a response.
pub const ANSWER_LIMIT_MS: u64 = 60_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub host: String,
    /// When it was renewed.
    pub unix_ms: u64,
    /// The cluster has returned, and that site has not responded since.
    pub is_unanswered: bool,
    /// Set while the cluster operates without responses from that site: the time of the last one.
    #[serde(default)]
    pub silent_since_unix_ms: Option<u64>,
}

#[must_use]
pub fn guard_key(vm: Uuid) -> String {
    format!("{GUARD_KEY}{vm}")
}

#[must_use]
pub fn watch_key(db: &ClusterDb, host: &str) -> String {
    format!("{WATCH_KEY}{}", db.adopted_id(host))
}

impl Watch {
    #[must_use]
    pub fn of(db: &ClusterDb, host: &str) -> Option<Watch> {
        serde_json::from_str(db.properties.get(&watch_key(db, host))?).ok()
    }

    /// False after a start of all nodes, however quick, and after a loss of quorum.
    #[must_use]
    pub fn is_current(&self, db: &ClusterDb, view: &GroupView) -> bool {
        let is_heard = |node: &&Node| {
            view.reports.get(&node.id).is_some_and(|report| report.incarnation == node.incarnation)
        };
        let first_up = db
            .nodes
            .values()
            .filter(|node| node.is_up())
            .filter(is_heard)
            .map(|node| node.since_unix_ms)
            .min();
        view.now_unix_ms.abs_diff(self.unix_ms) < 2 * RENEW_EVERY_MS
            && first_up.is_some_and(|first| first <= self.unix_ms)
    }
}

#[must_use]
pub fn has_just_returned(view: &GroupView) -> bool {
    view.quorum_age_ms.is_some_and(|age_ms| age_ms < ANSWER_LIMIT_MS)
}

/// Why the VM must wait.
#[must_use]
pub fn wait_reason(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Option<String> {
    let guard = (has_just_returned(view) && vm.is_machine())
        .then(|| db.properties.get(&guard_key(db.vm_id(vm))))??;
    let hosts: Vec<String> = serde_json::from_str(guard).ok()?;
    let host =
        hosts.iter().find(|host| Watch::of(db, host).is_none_or(|watch| !watch.is_current(db, view)))?;
    Some(format!(
        "it waits up to {} s for {host} to confirm that it has not failed over",
        ANSWER_LIMIT_MS / 1000
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::Bed;
    use crate::failover::NodeReport;
    use csv_types::NodeId;

    #[test]
    fn only_a_cluster_that_was_down_waits_and_only_for_a_minute() {
        let mut db = Bed::nodes(1).db;
        let vm = Resource {
            kind: csv_types::groups::MACHINE.into(),
            id: Some(Uuid::from_u128(1)),
            ..Resource::default()
        };
        let report = NodeReport { incarnation: db.nodes[&NodeId(1)].incarnation, ..NodeReport::default() };
        let up = db.nodes[&NodeId(1)].since_unix_ms;
        let mut waits = |is_replicated: bool, renewed, now_unix_ms, quorum_age_ms| {
            let watch = Watch { unix_ms: renewed, ..Watch::default() };
            db.properties = [(watch_key(&db, "b"), serde_json::json!(watch).to_string())].into();
            db.properties
                .extend(is_replicated.then(|| (guard_key(Uuid::from_u128(1)), r#"["b"]"#.to_owned())));
            let view = GroupView {
                now_unix_ms,
                wall_unix_ms: 0,
                utc_offset_min: 0,
                me: NodeId(1),
                reports: [(NodeId(1), report.clone())].into(),
                quorum_age_ms: Some(quorum_age_ms),
                alone_ms: None,
                led_ms: None,
            };
            wait_reason(&db, &view, &vm).is_some()
        };
        assert!(waits(true, up - 1, up + 1, 1), "all nodes were restarted");
        assert!(waits(true, up, up + 30_000, 1), "it had no quorum");
        assert!(!waits(true, up, up + 29_999, 1), "a node has failed");
        assert!(waits(true, up - 1, up + 59_999, 59_999) && !waits(true, up - 1, up + 60_000, 60_000));
        assert!(!waits(false, up - 1, up + 1, 1));
    }
}
