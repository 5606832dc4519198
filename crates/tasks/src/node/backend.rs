//! What the API needs of the node, and the ways in which it asks.

use super::effects::Effects;
use crate::Result;
use crate::{Ledger, Running};
use csv_api_client::model::ClusterStatus;
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::record::{Damaged, Key};
use csv_cluster::db::{Applied, ClusterDb, Command, Refused};
use csv_cluster::db::{Batch, Claim, Operations};
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{self, Ask, ClusterReply, ClusterRequest};
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use csv_vm::reply::GuestStatus;
use csv_vm::verb::Verb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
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
    /// Use `ask`, which returns the answer with its type.
    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply>;
    fn volume(&self, request: &Request) -> Result<Answer>;
    /// Adds to the node's log, from which the cluster's gets it.
    fn event(&self, kind: &str, text: String);
    /// What this csvd knows of operations besides the database.
    fn ledger(&self) -> &Ledger;
    /// The operation for which the requests are made.
    fn running(&self) -> Option<&Running> {
        None
    }
    /// What the request or operation has changed so far.
    fn effects(&self) -> Option<&Effects> {
        None
    }
}

impl dyn Backend {
    pub fn ask<R: Ask>(&self, request: R) -> Result<R::Answer> {
        R::answer(self.cluster(request.into())?)
            .ok_or_else(|| Problem::internal("the reply is to another request"))
    }

    /// The database with all that was decided until now, so that "it is so already" is true.
    pub fn fresh_db(&self) -> Result<Arc<ClusterDb>> {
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

    /// The ID of the operation for which the requests are made.
    pub fn task_id(&self) -> Option<&str> {
        self.running().map(Running::id)
    }

    /// Fails if that operation was cancelled, or has passed to another driver.
    pub fn check_wanted(&self) -> Result<()> {
        self.running().map_or(Ok(()), Running::check_wanted)
    }

    /// The running jobs that the database does not record, and therefore cannot protect.
    pub(crate) fn unrecorded(&self) -> Operations {
        Operations { running: self.ledger().local().running.clone(), ..Operations::default() }
    }

    /// All running operations that this node knows of.
    pub fn operations(&self, db: &ClusterDb) -> Operations {
        let mut all = self.unrecorded();
        all.running.extend(db.operations.running.clone());
        all
    }

    /// Fails if another operation has a claim that `matches`.
    pub fn check_unclaimed(&self, db: &ClusterDb, matches: impl Fn(&Claim) -> bool) -> Result<()> {
        let both = [&db.operations, &self.unrecorded()];
        both.iter().try_for_each(|of| of.check_free(self.task_id(), &matches)).map_err(refusal)
    }

    /// Gives a command, and tells whether it changed anything.
    pub fn order(&self, command: Command) -> Result<bool> {
        let db = self.db()?;
        db.check_claims(&self.unrecorded(), self.task_id(), &command).map_err(refusal)?;
        db.yield_to_stop(&mut self.ledger().local(), self.task_id(), &command);
        Ok(self.ask(request::Command { command: Box::new(command) })? != Applied::Unchanged)
    }

    /// Gives commands that were computed from `db`: all or none. It fails with 412 if a resource that they edit has changed since.
    pub fn order_all(&self, db: &ClusterDb, commands: Vec<Command>) -> Result<bool> {
        self.order_unless_changed(db, &[], commands)
    }

    /// As `order_all`. It also fails with 412 if a record that the commands write has changed.
    pub fn order_if_current(&self, db: &ClusterDb, commands: Vec<Command>) -> Result<bool> {
        let key = |command: &Command| {
            if let Command::Property { key, .. } = command { Some(key.clone()) } else { None }
        };
        let keys = Vec::from_iter(commands.iter().filter_map(key));
        self.order_unless_changed(db, &Vec::from_iter(keys.iter().map(String::as_str)), commands)
    }

    /// As `order_all`. It also fails with 412 if one of these properties has changed.
    pub fn order_unless_changed(
        &self,
        db: &ClusterDb,
        keys: &[&str],
        commands: Vec<Command>,
    ) -> Result<bool> {
        if commands.is_empty() {
            return Ok(false);
        }
        let expect_properties =
            keys.iter().map(|&key| (key.to_owned(), db.properties.get(key).cloned())).collect();
        self.order(Command::Batch(Batch {
            expect: revisions(db, &commands),
            expect_properties,
            commands,
            ..Batch::default()
        }))
    }

    /// Runs a verb on the node that owns the resource, and reads its reply.
    pub fn call<T: DeserializeOwned>(
        &self,
        resource: &str,
        verb: Verb,
        arguments: impl serde::Serialize,
    ) -> Result<T> {
        let (resource, verb, arguments) =
            (resource.to_owned(), verb.name().to_owned(), serde_json::json!(arguments));
        crate::decode(self.ask(request::Control { resource, verb, arguments })?)
    }

    /// Runs a verb without arguments.
    pub fn verb<T: DeserializeOwned>(&self, resource: &str, verb: Verb) -> Result<T> {
        self.call(resource, verb, serde_json::Map::new())
    }

    /// Runs a verb without arguments, for its effect.
    pub fn control(&self, resource: &str, verb: Verb) -> Result<()> {
        self.verb::<serde::de::IgnoredAny>(resource, verb).map(drop)
    }

    /// The reply of a VM to the verb `status`.
    pub fn guest_status(&self, name: &str) -> Option<GuestStatus> {
        self.verb(name, Verb::Status).ok()
    }

    /// Marks the present in the history of a VM or volume.
    pub fn mark(&self, id: uuid::Uuid, kind: csv_api_client::model::MarkKind) {
        let Ok(view) = self.view() else { return };
        let record = csv_history::Record::at(view.now_unix_ms).marked(kind);
        let _reported_with_the_samples = self.ledger().history.add(id, record);
    }

    pub fn damaged_records(&self, db: &ClusterDb) -> Vec<Damaged> {
        self.ledger().records.lock().damaged(db)
    }

    /// Precedes whatever is decided from records, because a damaged one reads as absent.
    pub fn check_records(&self, db: &ClusterDb) -> Result<()> {
        self.damaged_records(db).first().map_or(Ok(()), |damaged| {
            Err(Problem::refusal(ProblemKind::Conflict, damaged, &damage_advice(damaged)))
        })
    }

    /// As [`Key::get`], without a copy of the database.
    pub fn load<T: Serialize + DeserializeOwned>(&self, key: &Key<T>) -> Option<T> {
        serde_json::from_str(&self.property(key.name())?).ok()
    }

    /// The command that makes a record hold `value`, unless it does.
    pub fn to_store<T: Serialize + DeserializeOwned>(&self, key: &Key<T>, value: &T) -> Option<Command> {
        (self.property(key.name()) != serde_json::to_string(value).ok()).then(|| key.set(value))
    }

    /// Stores a value that was computed from `db`. It fails with 412 if the record has changed since.
    pub fn replace<T: Serialize + DeserializeOwned>(
        &self,
        db: &ClusterDb,
        key: &Key<T>,
        value: &T,
    ) -> Result<bool> {
        key.update(db, Some(value))
            .map_or(Ok(false), |command| self.order(db.unless_changed(&[key.name()], command)))
    }

    pub fn store<T: Serialize + DeserializeOwned>(&self, key: &Key<T>, value: &T) -> Result<bool> {
        self.to_store(key, value).map_or(Ok(false), |command| self.order(command))
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other commands do not depend on a resource's configuration"
)]
fn revisions(db: &ClusterDb, commands: &[Command]) -> BTreeMap<String, u64> {
    let edits = |command: &Command, of: &csv_cluster::db::Resource| match command {
        Command::ResourceSet { name, .. } | Command::ResourceRemove { name } => *name == of.name,
        Command::GroupPolicy { name, .. } => *name == of.group,
        _ => false,
    };
    let edited = db.resources.values().filter(|of| commands.iter().any(|command| edits(command, of)));
    edited.map(|of| (of.name.clone(), of.revision)).collect()
}

#[must_use]
pub fn damage_advice(Damaged { key }: &Damaged) -> String {
    format!(
        "If this node was downgraded, upgrade it again. Otherwise save the output of `csvctl db dump`, and run `csvctl db discard {key}`."
    )
}

/// The revision of settings that are stored in one property: a hash that a JavaScript number can hold.
#[must_use]
pub fn property_revision(db: &ClusterDb, key: &str) -> u64 {
    let hash = blake3::hash(db.properties.get(key).map_or(&[], String::as_bytes));
    hash.as_bytes()[..6].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The problem that a refusal of the database stands for.
pub fn refusal(refused: Refused) -> Problem {
    if let Refused::Claimed { id, .. } = &refused {
        let remedy = Remedy::FollowTask { id: id.clone() };
        return Problem::refusal(ProblemKind::Conflict, refused, "Cancel it, or {} and wait for it.")
            .with_remedy(remedy);
    }
    if let Refused::Changed { .. } = &refused {
        return Problem::refusal(ProblemKind::Outdated, refused, "Read it again, and repeat the request.");
    }
    let is_invalid = matches!(
        refused,
        Refused::BadName { .. } | Refused::Invalid(_) | Refused::Setting(_) | Refused::NotFound { .. }
    );
    if is_invalid {
        Problem::invalid(refused)
    } else {
        Problem { unchanged: true, ..Problem::conflict(refused) }
    }
}
