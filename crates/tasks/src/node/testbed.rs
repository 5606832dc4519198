//! A node whose commands are applied to a database in memory, for tests.

use crate::runner::Requester;
use crate::runner::tasks;
use crate::{Backend, Ledger, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{ClusterStatus, Problem, Role, Task, TaskState};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{ClusterReply, ClusterRequest};
use csv_requests::testbed::{Bed, n};
use csv_types::admin::{Answer, Request};
use csv_types::config::{LocalConfig, NodeFile};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) struct Node {
    number: u32,
    config: LocalConfig,
    ledger: Ledger,
    pub(crate) bed: Arc<Mutex<Bed>>,
    /// The next commands get no reply. Each value tells whether the command is applied.
    pub(crate) lost_replies: Mutex<VecDeque<bool>>,
}

impl Node {
    /// Node 1 is the leader.
    pub(crate) fn new(bed: &Arc<Mutex<Bed>>, number: u32) -> Arc<Node> {
        let config = NodeFile::parse(format!("[local]\nnode = 'n{number}'")).unwrap().local;
        Arc::new(Node {
            number,
            config,
            ledger: Ledger::default(),
            bed: bed.clone(),
            lost_replies: Mutex::default(),
        })
    }

    pub(crate) fn backend(self: &Arc<Self>) -> Arc<dyn Backend> {
        self.clone()
    }

    /// Waits until the task is no longer shown as running.
    pub(crate) fn ended(&self, id: &str) -> Task {
        let look = || tasks::get(self, id).unwrap();
        std::iter::repeat_with(look)
            .inspect(|_| std::thread::yield_now())
            .find(|task| task.state != TaskState::Running)
            .unwrap()
    }
}

pub(crate) fn root() -> Requester {
    Requester { user: "root".into(), needs: Role::Administer, expect: Default::default(), has_effects: false }
}

impl Backend for Node {
    fn config(&self) -> &LocalConfig {
        &self.config
    }

    fn config_path(&self) -> &std::path::Path {
        std::path::Path::new("csv.toml")
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        Ok(Arc::new(self.bed.lock().db.clone()))
    }

    fn property(&self, key: &str) -> Option<String> {
        self.bed.lock().db.properties.get(key).cloned()
    }

    fn status(&self) -> Result<ClusterStatus> {
        Ok(ClusterStatus {
            node: self.config.node.clone(),
            leader: Some("n1".into()),
            ..self.bed.lock().status()
        })
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        None
    }

    fn view(&self) -> Result<GroupView> {
        Ok(GroupView { me: n(self.number), ..self.bed.lock().view() })
    }

    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        let ClusterRequest::Command(ask) = request else {
            return request.reply_from(Value::Null).map_err(Problem::internal);
        };
        let (lost, mut bed) = (self.lost_replies.lock().pop_front(), self.bed.lock());
        let envelope = ask.command.by(n(self.number), bed.now);
        match ((lost != Some(false)).then(|| bed.db.apply(&envelope)), lost) {
            (Some(answer), None) => Ok(ClusterReply::Command(answer.map_err(crate::refusal)?.into())),
            _ => Err(Problem::new(ProblemKind::OutcomeUnknown, "no reply", "")),
        }
    }

    fn volume(&self, _: &Request) -> Result<Answer> {
        Err(Problem::conflict("there are no volumes"))
    }

    fn event(&self, _: &str, _: String) {}

    fn ledger(&self) -> &Ledger {
        &self.ledger
    }
}
