//! Nodes in one process, for tests of the parts. They share one database and a clock that moves only when told to.

use super::db::Applier;
use super::{Clock, Db, Events, Failed, Identity, LocalNode, NodeControl, Proposer, ReplicatedLog};
use csv_cluster::db::{Applied, Command, decode_answer};
use csv_net::async_trait;
use csv_raft::StateMachine;
use csv_requests::testbed::Bed;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[derive(Debug)]
pub(crate) struct FakeClock {
    start: Instant,
    start_unix_ms: u64,
    elapsed: Mutex<Duration>,
}

impl Clock for FakeClock {
    fn now(&self) -> Instant {
        self.start + *self.elapsed.lock()
    }

    fn boot_ms(&self) -> u64 {
        self.elapsed.lock().as_millis().try_into().unwrap()
    }

    fn unix_ms(&self) -> u64 {
        self.start_unix_ms + self.boot_ms()
    }

    fn sleep(&self, time: Duration) {
        *self.elapsed.lock() += time;
    }
}

/// Applies each command immediately.
#[derive(Debug)]
struct DirectLog {
    node: NodeId,
    db: Db,
    clock: Arc<FakeClock>,
    has_leader: AtomicBool,
}

#[async_trait]
impl ReplicatedLog for DirectLog {
    async fn propose(&self, command: Command, _limit: Duration) -> Result<Applied, Failed> {
        if !self.has_leader.load(Ordering::Acquire) {
            return Err(Failed::NoLeader("no leader".into()));
        }
        let answer = Applier(self.db.clone()).apply(0, &command.by(self.node, self.cluster_ms()).encode());
        decode_answer(&answer).unwrap().map_err(Failed::Refused)
    }

    fn cluster_ms(&self) -> u64 {
        self.clock.unix_ms()
    }
}

pub(crate) struct TestCluster {
    pub(crate) db: Db,
    pub(crate) clock: Arc<FakeClock>,
    /// Runs spawned tasks only inside its `block_on`.
    pub(crate) runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

impl TestCluster {
    pub(crate) fn new(bed: &Bed) -> TestCluster {
        let db = Db::new();
        Applier(db.clone()).restore(&bed.db.encode_snapshot()).unwrap();
        let clock = FakeClock { start: Instant::now(), start_unix_ms: bed.now, elapsed: Mutex::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        TestCluster { db, clock: Arc::new(clock), runtime, dir: tempfile::tempdir().unwrap() }
    }

    /// Starts csvd on a node that is up and has quorum. It finds the files of an earlier start.
    pub(crate) fn start(&self, id: NodeId) -> TestNode {
        let (db, dir) = (self.db.read(), self.dir.path().join(id.0.to_string()));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("incarnation"), db.nodes[&id].incarnation.to_string()).unwrap();
        let config = serde_json::json!({ "run_dir": dir, "state_dir": dir, "mount_dir": dir.join("mounts") });
        let (cluster_name, name) = (db.name.clone(), db.node_name(id));
        let identity = Identity { cluster_id: db.id, cluster_name, node: id, name, members: Vec::new() };
        let (config, clock) = (serde_json::from_value(config).unwrap(), self.clock.clone());
        let _in_runtime = self.runtime.enter();
        let (node, control) =
            LocalNode::new(config, identity, self.db.clone(), Events::open(&dir), clock.clone()).unwrap();
        let log = Arc::new(DirectLog { node: id, db: self.db.clone(), clock, has_leader: true.into() });
        let started = TestNode { proposer: Proposer::new(node.clone(), log.clone()), node, control, log };
        started.set_quorum(true);
        started
    }

    /// Applies a command of the manager or of an administrator.
    pub(crate) fn apply(&self, command: Command) {
        let envelope = command.by(NodeId(1), self.clock.unix_ms());
        decode_answer(&Applier(self.db.clone()).apply(0, &envelope.encode())).unwrap().unwrap();
    }
}

pub(crate) struct TestNode {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
    control: NodeControl,
    log: Arc<DirectLog>,
}

impl TestNode {
    pub(crate) fn set_quorum(&self, has_quorum: bool) {
        self.control.quorum.set_cut_off((!has_quorum).then(|| "no quorum".to_owned()));
        self.set_leader(has_quorum);
    }

    pub(crate) fn set_leader(&self, has_leader: bool) {
        self.log.has_leader.store(has_leader, Ordering::Release);
    }

    pub(crate) fn has_event(&self, kind: &str) -> bool {
        self.node.events.after(0).iter().any(|event| event.kind == kind)
    }
}
