//! This node as the REST API sees it.

use crate::admin::commands::BadProperties;
use crate::admin::socket::Server;
use crate::admin::view::ClusterView;
use crate::admin::{Current, Dispatch};
use crate::node::{Events, Failed};
use crate::parts::LEDGER;
use csv_api_client::model::{ClusterStatus, Problem, ProblemKind};
use csv_api_server::{Backend, Result};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{ClusterReply, ClusterRequest};
use csv_tasks::Ledger;
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Volumes and guests do not need the API, so csvd continues without it.
pub(crate) fn start(node: Node, sockets: anyhow::Result<csv_api_server::Sockets>) {
    let events = node.events.clone();
    if let Err(error) = sockets.and_then(|sockets| csv_api_server::start(Arc::new(node), sockets)) {
        events.add("", "web-failed", format!("the API is unavailable until csvd is restarted: {error:#}"));
    }
}

pub(crate) struct Node {
    pub(crate) config: LocalConfig,
    pub(crate) config_path: PathBuf,
    pub(crate) events: Events,
    pub(crate) view: Current<Arc<ClusterView>>,
    pub(crate) dispatch: Dispatch,
    pub(crate) server: Arc<Server>,
    pub(crate) snapshot: Mutex<Option<Snapshot>>,
}

/// Requests share a copy of the database until it changes, so that none of them holds its lock.
pub(crate) struct Snapshot {
    of: Weak<ClusterView>,
    version: u64,
    db: Arc<ClusterDb>,
}

impl Backend for Node {
    fn config(&self) -> &LocalConfig {
        &self.config
    }

    fn config_path(&self) -> &Path {
        &self.config_path
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        let (view, mut snapshot) = ((self.view)().map_err(Problem::conflict)?, self.snapshot.lock());
        let (of, version) = (Arc::downgrade(&view), *view.node.db.changes().borrow());
        snapshot.take_if(|kept| kept.version != version || !kept.of.ptr_eq(&of));
        Ok(snapshot
            .get_or_insert_with(|| Snapshot { of, version, db: Arc::new(view.node.db.read().clone()) })
            .db
            .clone())
    }

    fn property(&self, key: &str) -> Option<String> {
        (self.view)().ok()?.node.db.read().properties.get(key).cloned()
    }

    fn status(&self) -> Result<ClusterStatus> {
        Ok((self.view)().map_err(Problem::conflict)?.status(None))
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        (self.view)().ok()?.stale_since_unix_ms()
    }

    fn view(&self) -> Result<GroupView> {
        Ok((self.view)().map_err(Problem::conflict)?.group_view())
    }

    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        (self.dispatch)(request).map_err(problem)
    }

    fn volume(&self, request: &Request) -> Result<Answer> {
        self.server.execute(request).map_err(problem)
    }

    fn ledger(&self) -> &Ledger {
        &LEDGER
    }

    fn event(&self, kind: &str, text: String) {
        self.events.add("", kind, text);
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
