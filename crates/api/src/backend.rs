//! What the API needs of the node, and the ways in which it asks.

use crate::Result;
use csv_admin::model::ClusterStatus;
use csv_admin::model::Problem;
use csv_cluster::db::{Applied, ClusterDb, Command, Refused};
use csv_cluster::groups::manager::GroupView;
use csv_host::request::{self, Ask, ClusterRequest};
use csv_types::NodeId;
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for an election, including the takeover of a disk witness.
const ELECTION_MAX: Duration = Duration::from_secs(20);
const ELECTION_LOOK: Duration = Duration::from_millis(200);

/// A node. Everything may block, and fails when the node is in no cluster.
pub trait Backend: Send + Sync + 'static {
    fn config(&self) -> &LocalConfig;
    /// The file that the configuration was read from.
    fn config_path(&self) -> &std::path::Path;
    /// The database with its secrets.
    fn db(&self) -> Result<Arc<ClusterDb>>;
    /// One property, which costs no copy of the database.
    fn property(&self, key: &str) -> Option<String>;
    /// As [`request::Status`], without waiting for the witness's LUN.
    fn status(&self) -> Result<ClusterStatus>;
    /// Set while the node has no quorum.
    fn stale_since_unix_ms(&self) -> Option<u64>;
    /// The cluster's time and the nodes' reports.
    fn view(&self) -> Result<GroupView>;
    /// Answers with the JSON of [`Ask::Answer`].
    fn cluster(&self, request: ClusterRequest) -> Result<serde_json::Value>;
    fn volume(&self, request: &Request) -> Result<Answer>;
    /// Adds to the node's log, from which the cluster's gets it.
    fn event(&self, kind: &str, text: String);
}

impl dyn Backend {
    pub(crate) fn ask<R: Ask>(&self, request: R) -> Result<R::Answer> {
        serde_json::from_value(self.cluster(request.into())?).map_err(Problem::internal)
    }

    /// The database with all that was decided until now, so that "it is so already" is true.
    pub(crate) fn fresh_db(&self) -> Result<Arc<ClusterDb>> {
        let begun = Instant::now();
        loop {
            let status = self.status()?;
            // A csvd that has just started counts as cut off until it has heard the leader.
            let why = match status.cut_off {
                Some(why) => {
                    format!("{} has no quorum: {}", status.node, why.trim_start_matches("no quorum: "))
                }
                None => match self.ask(request::CatchUp {}) {
                    Ok(()) => return self.db(),
                    Err(problem) => problem.detail,
                },
            };
            if begun.elapsed() > ELECTION_MAX {
                return Err(Problem::no_majority(why));
            }
            std::thread::sleep(ELECTION_LOOK);
        }
    }

    /// Gives a command, and tells whether it changed anything.
    pub(crate) fn order(&self, command: Command) -> Result<bool> {
        Ok(self.ask(request::Command { command: Box::new(command) })? != Applied::Unchanged)
    }

    /// Gives commands that belong together. They are tried on a copy of `db` first, so that a refusal leaves nothing half done.
    /// What only a resource's type refuses takes a new group away again.
    pub(crate) fn order_all(&self, db: &ClusterDb, commands: Vec<Command>) -> Result<bool> {
        let (mut copy, now_unix_ms) = (db.clone(), self.view()?.now_unix_ms);
        for command in &commands {
            copy.apply(&command.clone().by(NodeId(0), now_unix_ms)).map_err(refusal)?;
        }
        let (mut changed, mut undo) = (false, None);
        for command in commands {
            let made = if let Command::GroupAdd { name, .. } = &command { Some(name.clone()) } else { None };
            let is_maintenance = matches!(command, Command::GroupMaintenance { .. });
            changed |= self.order(command).inspect_err(|_| {
                if let Some(Err(problem)) = undo.take().map(|name| self.order(Command::GroupRemove { name }))
                {
                    tracing::warn!(%problem, "an empty group was left behind");
                }
            })?;
            undo = made.or(undo.filter(|_| is_maintenance));
        }
        Ok(changed)
    }

    /// Runs a verb without arguments on the node that owns the resource.
    pub(crate) fn control(&self, resource: &str, verb: &str) -> Result<serde_json::Value> {
        self.ask(request::Control {
            resource: resource.to_owned(),
            verb: verb.to_owned(),
            arguments: serde_json::json!({}),
        })
    }

    /// The reply of a VM to the verb `status`.
    pub(crate) fn guest_status(&self, name: &str) -> Option<serde_json::Value> {
        self.control(name, crate::guest::STATUS).ok()
    }

    /// A property that holds JSON.
    pub(crate) fn load<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(&self.property(key)?).ok()
    }

    /// The command that makes a property hold `value`, unless it does.
    pub(crate) fn to_store(&self, key: &str, value: &impl Serialize) -> Option<Command> {
        let value = serde_json::to_string(value).ok();
        (self.property(key) != value).then(|| Command::Property { key: key.to_owned(), value })
    }

    pub(crate) fn store(&self, key: &str, value: &impl Serialize) -> Result<bool> {
        self.to_store(key, value).map_or(Ok(false), |command| self.order(command))
    }
}

/// The problem that a refusal of the database stands for.
pub fn refusal(refused: Refused) -> Problem {
    let is_invalid = matches!(
        refused,
        Refused::BadName { .. } | Refused::Invalid(_) | Refused::Setting(_) | Refused::NotFound { .. }
    );
    if is_invalid { Problem::invalid(refused) } else { Problem::conflict(refused) }
}
