//! When a cluster must query its second site before it starts or backs up a replicated VM.
//!
//! The leader renews a [`Watch`] for as long as the cluster operates, whether that site responds or not. A watch that has lapsed
//! therefore shows that this cluster was down, and may have been failed over. The loss of a node, or of the link, delays no start.

use super::manager::GroupView;
use crate::db::record::{Key, Table};
use crate::db::{ClusterDb, Node, Resource};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// By a VM's ID: the hosts that have its replicas.
pub const GUARDS: Table<Vec<String>> = Table::new("site-guard.");
pub const WATCHES: Table<Watch> = Table::new("site-watch.");
pub const RENEW_EVERY_MS: u64 = 15_000;
/// Exists if a cluster that has returned waits only for [`ANSWER_LIMIT_MS`].
pub const START_UNANSWERED: Key<bool> = Key::new("site-start-unanswered");
pub const ANSWER_LIMIT_MS: u64 = 60_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub host: String,
    /// When it was renewed.
    pub unix_ms: u64,
    /// The cluster has returned, and has tried in vain to reach that site since.
    pub is_unanswered: bool,
    /// The VMs that have replicas there wait for its response.
    #[serde(default)]
    pub is_holding: bool,
    /// The last report to it has failed.
    #[serde(default)]
    pub has_failed: bool,
}

#[must_use]
pub fn watch_key(db: &ClusterDb, host: &str) -> Key<Watch> {
    WATCHES.key(db.adopted_id(host))
}

impl Watch {
    #[must_use]
    pub fn of(db: &ClusterDb, host: &str) -> Option<Watch> {
        watch_key(db, host).get(db)
    }

    /// As `is_holding`, also before the leader has looked at it.
    #[must_use]
    pub fn holds(&self, db: &ClusterDb, view: &GroupView) -> bool {
        self.is_holding || has_just_returned(view) && !self.is_current(db, view)
    }

    /// What the leader stores after the reply to a report from `sent_unix_ms`. A late reply confirms nothing, since that site may have
    /// found this one silent meanwhile.
    #[must_use]
    pub fn answered(
        &self,
        db: &ClusterDb,
        view: &GroupView,
        sent_unix_ms: u64,
        is_taking_over: bool,
    ) -> Option<Watch> {
        let new = Watch { host: self.host.clone(), unix_ms: sent_unix_ms, ..Watch::default() };
        (new.is_current(db, view) && !(is_taking_over && self.holds(db, view))).then_some(new)
    }

    /// What the leader stores for a watch that no response has renewed, if anything.
    #[must_use]
    pub fn renewed(&self, db: &ClusterDb, view: &GroupView, has_failed: bool) -> Option<Watch> {
        let has_lapsed = !self.is_current(db, view);
        let waits = self.holds(db, view) && self.unix_ms > 0;
        let is_holding = waits && (has_just_returned(view) || !START_UNANSWERED.exists(db));
        let is_unanswered = self.is_unanswered || waits && (has_failed || !is_holding);
        let new = Watch { is_holding, is_unanswered, has_failed, ..self.clone() };
        let is_due =
            has_lapsed || view.now_unix_ms.abs_diff(self.unix_ms) > RENEW_EVERY_MS + RENEW_EVERY_MS / 5;
        (is_due || new != *self).then_some(Watch { unix_ms: view.now_unix_ms, ..new })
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

fn has_just_returned(view: &GroupView) -> bool {
    view.quorum_age_ms.is_some_and(|age_ms| age_ms < ANSWER_LIMIT_MS)
}

/// The hosts that have replicas of the VM.
#[must_use]
pub fn guards(db: &ClusterDb, vm: Uuid) -> Vec<String> {
    GUARDS.key(vm).get(db).unwrap_or_default()
}

/// The host that the VM must wait for. A damaged record may have named one.
#[must_use]
pub fn awaited(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Option<String> {
    let Ok(hosts) = GUARDS.key(vm.is_machine().then(|| db.vm_id(vm))?).read(db) else {
        return Some("the other site".to_owned());
    };
    let holds = |watch: Option<Watch>| watch.unwrap_or_default().holds(db, view);
    hosts?.into_iter().find(|host| watch_key(db, host).read(db).map_or(true, holds))
}

/// Why the VM must wait.
#[must_use]
pub fn wait_reason(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Option<String> {
    let host = awaited(db, view, vm)?;
    Some(format!("it waits for {host} to confirm that it has not failed over, or for `csvctl site start`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::Bed;
    use crate::failover::NodeReport;
    use csv_types::NodeId;

    fn vm_and_view(db: &ClusterDb, now_unix_ms: u64, quorum_age_ms: u64) -> (Resource, GroupView) {
        let vm = Resource {
            kind: csv_types::groups::MACHINE.into(),
            id: Some(Uuid::from_u128(1)),
            ..Resource::default()
        };
        let report = NodeReport { incarnation: db.nodes[&NodeId(1)].incarnation, ..NodeReport::default() };
        let view = GroupView {
            now_unix_ms,
            wall_unix_ms: 0,
            utc_offset_min: 0,
            me: NodeId(1),
            reports: [(NodeId(1), report)].into(),
            quorum_age_ms: Some(quorum_age_ms),
            alone_ms: None,
            led_ms: None,
        };
        (vm, view)
    }

    /// Whether a VM waits before and after the leader has looked at its watch, and the watch then.
    fn look(db: &mut ClusterDb, now_unix_ms: u64, quorum_age_ms: u64) -> (bool, bool, Watch) {
        let (vm, view) = vm_and_view(db, now_unix_ms, quorum_age_ms);
        let (before, old) = (wait_reason(db, &view, &vm).is_some(), Watch::of(db, "b").unwrap());
        let new = old.renewed(db, &view, true).unwrap_or(old);
        db.properties.insert(watch_key(db, "b").name().into(), serde_json::json!(new).to_string());
        (before, wait_reason(db, &view, &vm).is_some(), new)
    }

    /// A cluster whose node came up at 1,000,000.
    fn replicating(renewed_unix_ms: u64) -> ClusterDb {
        let mut db = Bed::nodes(1).db;
        db.nodes.values_mut().for_each(|node| node.since_unix_ms = 1_000_000);
        let level_11 = format!(
            r#"{{"host":"b","unix_ms":{renewed_unix_ms},"is_unanswered":false,"silent_since_unix_ms":1}}"#
        );
        db.properties = [
            (watch_key(&db, "b").name().into(), level_11),
            (GUARDS.key(Uuid::from_u128(1)).name().into(), r#"["b"]"#.to_owned()),
        ]
        .into();
        db
    }

    #[test]
    fn a_vm_waits_while_its_guard_or_watch_is_damaged() {
        let intact = replicating(1_000_000);
        let (vm, view) = vm_and_view(&intact, 1_000_001, ANSWER_LIMIT_MS);
        assert_eq!(awaited(&intact, &view, &vm), None);
        for key in intact.properties.keys() {
            let mut db = intact.clone();
            db.properties.insert(key.clone(), "{".into());
            assert!(awaited(&db, &view, &vm).is_some(), "{key}");
        }
    }

    #[test]
    fn only_a_cluster_that_was_down_waits() {
        let waits = |renewed, now_unix_ms| {
            let (before, after, watch) = look(&mut replicating(renewed), now_unix_ms, 1);
            assert_eq!([after, watch.is_unanswered], [before; 2]);
            before
        };
        assert!(waits(999_999, 1_000_001), "all nodes were restarted");
        assert!(waits(1_000_000, 1_030_000), "it had no quorum");
        assert!(!waits(1_000_000, 1_029_999), "a node has failed");
    }

    #[test]
    fn it_waits_without_a_limit_unless_it_is_set_to_start() {
        let mut db = replicating(999_999);
        assert!([1, 59_999, 60_000, 9_000_000].into_iter().all(|age| look(&mut db, 1_000_000 + age, age).1));
        let mut db = replicating(999_999);
        db.properties.insert(START_UNANSWERED.name().to_owned(), "true".to_owned());
        assert_eq!([1, 59_999, 60_000].map(|age| look(&mut db, 1_000_000 + age, age).1), [true, true, false]);
        assert!(Watch::of(&db, "b").unwrap().is_unanswered);
    }
}
