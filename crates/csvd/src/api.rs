//! This node as the REST API sees it.

use crate::admin::commands::BadProperties;
use crate::daemon::Daemon;
use crate::engine::Engine;
use crate::node::proposer::Failed;
use crate::requests;
use crate::server::Server;
use csv_api_client::model::{ClusterStatus, Problem, ProblemKind};
use csv_api_server::{Backend, Result};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::manager::GroupView;
use csv_node_tools::request::ClusterRequest;
use csv_tasks::Ledger;
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};

/// The operations of this process. The engine shows their progress to other nodes.
pub(crate) static LEDGER: LazyLock<Ledger> = LazyLock::new(Ledger::default);

/// Volumes and guests do without the API, so csvd goes on when it cannot be served.
pub(crate) fn start(
    daemon: &Arc<Daemon>,
    server: &Arc<Server>,
    config_path: &Path,
    sockets: anyhow::Result<csv_api_server::Sockets>,
) {
    let node = Node {
        daemon: daemon.clone(),
        server: server.clone(),
        config_path: config_path.to_owned(),
        snapshot: Mutex::default(),
    };
    if let Err(error) = sockets.and_then(|sockets| csv_api_server::start(Arc::new(node), sockets)) {
        daemon.event("web-failed", format!("the API is unavailable until csvd is restarted: {error:#}"));
    }
}

struct Node {
    daemon: Arc<Daemon>,
    server: Arc<Server>,
    config_path: PathBuf,
    snapshot: Mutex<Option<Snapshot>>,
}

/// Requests share a copy of the database until it changes, so that none of them holds the engine's lock.
struct Snapshot {
    of: Weak<Engine>,
    version: u64,
    db: Arc<ClusterDb>,
}

impl Node {
    fn engine(&self) -> Result<Arc<Engine>> {
        self.daemon.engine().map_err(Problem::conflict)
    }
}

impl Backend for Node {
    fn config(&self) -> &LocalConfig {
        &self.daemon.config
    }

    fn config_path(&self) -> &Path {
        &self.config_path
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        let (engine, mut snapshot) = (self.engine()?, self.snapshot.lock());
        let (of, version) = (Arc::downgrade(&engine), *engine.db.changes().borrow());
        snapshot.take_if(|kept| kept.version != version || !kept.of.ptr_eq(&of));
        Ok(snapshot
            .get_or_insert_with(|| Snapshot { of, version, db: Arc::new(engine.db.read().clone()) })
            .db
            .clone())
    }

    fn property(&self, key: &str) -> Option<String> {
        self.daemon.engine().ok()?.db.read().properties.get(key).cloned()
    }

    fn status(&self) -> Result<ClusterStatus> {
        Ok(self.engine()?.view.status(None))
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        self.daemon.engine().ok()?.view.stale_since_unix_ms()
    }

    fn view(&self) -> Result<GroupView> {
        Ok(self.engine()?.view.group_view())
    }

    fn cluster(&self, request: ClusterRequest) -> Result<serde_json::Value> {
        requests::answer(&self.daemon, request).map_err(problem)
    }

    fn volume(&self, request: &Request) -> Result<Answer> {
        self.server.carry_out(request).map_err(problem)
    }

    fn ledger(&self) -> &Ledger {
        &LEDGER
    }

    fn event(&self, kind: &str, text: String) {
        self.daemon.event(kind, text);
    }
}

fn problem(error: anyhow::Error) -> Problem {
    match error.downcast::<Failed>() {
        Ok(Failed::Refused(refused)) => csv_api_server::refusal(refused),
        Ok(Failed::NoLeader(why)) => Problem::no_majority(why),
        Ok(Failed::Unknown(why)) => Problem::new(
            ProblemKind::OutcomeUnknown,
            format!("it is not known whether the request was applied: {why}"),
            "Check the current state and retry if necessary.",
        ),
        Err(error) if error.is::<BadProperties>() => Problem::invalid(error),
        Err(error) => Problem::conflict(error),
    }
}
