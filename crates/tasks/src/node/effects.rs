//! Whether a request or a task has changed anything yet. Every problem passes through [`Effects::settle`] on its way to the user,
//! so a check that fails late cannot claim that nothing was changed.

use crate::{Backend, Ledger, Result};
use csv_api_client::model::{ClusterStatus, Problem};
use csv_cluster::db::{Applied, ClusterDb, Command};
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{ClusterReply, ClusterRequest};
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use csv_types::{snapshot, subvolume};
use csv_vm::verb::Verb;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub struct Effects(AtomicBool);

impl Effects {
    /// Something has changed, or may have.
    pub fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn exist(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn settle(&self, problem: Problem) -> Problem {
        if self.exist() { problem.after_effect() } else { problem }
    }

    /// Records the outcome of a call that can change something.
    pub(crate) fn record_unless_refused<T>(&self, outcome: &Result<T>) {
        if !outcome.as_ref().is_err_and(|problem| problem.unchanged) {
            self.record();
        }
    }

    pub(crate) fn cluster(&self, node: &dyn Backend, request: ClusterRequest) -> Result<ClusterReply> {
        let is_query = is_query(&request);
        let reply = node.cluster(request);
        let is_unchanged = matches!(&reply, Ok(ClusterReply::Command(applied) | ClusterReply::AddVolume(applied)) if **applied == Applied::Unchanged);
        if !is_query && !is_unchanged {
            self.record_unless_refused(&reply);
        }
        reply
    }

    pub(crate) fn volume(&self, node: &dyn Backend, request: &Request) -> Result<Answer> {
        use snapshot::Request::{Compare, Files, List, Space, Subvolumes, Usage};
        let is_query = matches!(
            request,
            Request::State { .. }
                | Request::Map { .. }
                | Request::Locks { .. }
                | Request::Snapshot {
                    what: List { .. }
                        | Usage(_)
                        | Space { .. }
                        | Files { .. }
                        | Compare { .. }
                        | Subvolumes { request: subvolume::Request::List },
                    ..
                }
        );
        if !is_query {
            self.record();
        }
        node.volume(request)
    }
}

/// Whatever is not listed here counts as a change.
fn is_query(request: &ClusterRequest) -> bool {
    use ClusterRequest as Is;
    matches!(request, Is::Command(ask) if is_bookkeeping(&ask.command))
        || matches!(request, Is::Control(ask) if ask.verb == Verb::Status.name())
        || matches!(
            request,
            Is::CatchUp(_)
                | Is::CatchUpBriefly(_)
                | Is::Status(_)
                | Is::Networks(_)
                | Is::ResourceTypes(_)
                | Is::Rehearse(_)
                | Is::OpenFiles(_)
                | Is::TaskProgress(_)
                | Is::History(_)
                | Is::MoveProgress(_)
                | Is::BalanceDryRun(_)
        )
}

fn is_bookkeeping(command: &Command) -> bool {
    if let Command::Batch(batch) = command {
        return batch.commands.iter().all(is_bookkeeping);
    }
    matches!(command, Command::Operation(_))
}

/// The node as one request sees it.
pub struct Tracked {
    node: Arc<dyn Backend>,
    pub effects: Effects,
}

impl std::fmt::Debug for Tracked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.effects.fmt(f)
    }
}

impl Tracked {
    #[must_use]
    pub fn new(node: Arc<dyn Backend>) -> Tracked {
        Tracked { node, effects: Effects::default() }
    }
}

impl Backend for Tracked {
    fn config(&self) -> &LocalConfig {
        self.node.config()
    }

    fn config_path(&self) -> &std::path::Path {
        self.node.config_path()
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        self.node.db()
    }

    fn property(&self, key: &str) -> Option<String> {
        self.node.property(key)
    }

    fn status(&self) -> Result<ClusterStatus> {
        self.node.status()
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        self.node.stale_since_unix_ms()
    }

    fn view(&self) -> Result<GroupView> {
        self.node.view()
    }

    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        self.effects.cluster(&*self.node, request)
    }

    fn volume(&self, request: &Request) -> Result<Answer> {
        self.effects.volume(&*self.node, request)
    }

    fn event(&self, kind: &str, text: String) {
        self.node.event(kind, text);
    }

    fn ledger(&self) -> &Ledger {
        self.node.ledger()
    }

    fn effects(&self) -> Option<&Effects> {
        Some(&self.effects)
    }
}
