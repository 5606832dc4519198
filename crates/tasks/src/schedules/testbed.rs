//! A leader whose volumes are lists of snapshots in memory, for tests.

use crate::config::schedule::tests::hourly;
use crate::config::schedule::{DEFINITIONS, Plan};
use crate::runner::kind::Kind;
use crate::runner::tasks;
use crate::snapshots::sets::tests::part;
use crate::{Backend, Result, runner};
use csv_api_client::model::{Change, ClusterStatus, Problem, TaskState};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{ClusterReply, ClusterRequest};
use csv_requests::testbed::Bed;
use csv_types::admin::{self, Answer};
use csv_types::config::{LocalConfig, NodeFile};
use csv_types::snapshot::{Reply, Request, Snapshot};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;

type Script = dyn Fn(&str, &Request) -> Reply + Send + Sync;

/// A leader with the schedule `h` on volume A, and with an empty volume B.
pub(crate) struct Leader {
    /// Replaces the volumes' replies.
    pub(crate) script: Option<Box<Script>>,
    config: LocalConfig,
    pub(crate) bed: Mutex<Bed>,
    /// Those of A.
    pub(crate) snapshots: Mutex<Vec<Snapshot>>,
    /// The volume whose list fails.
    pub(crate) unlisted: Mutex<&'static str>,
    pub(crate) events: Mutex<Vec<String>>,
    ledger: crate::Ledger,
}

impl Leader {
    /// The schedule has taken the snapshots `s1` to `s4`, and keeps two.
    pub(crate) fn new() -> Leader {
        let (mut bed, mut definition) = (Bed::nodes(1), hourly().definition);
        ["A", "B"].into_iter().for_each(|name| bed.volume(name, 1));
        bed.db.volumes.values_mut().for_each(|volume| volume.fs = "xfs".into());
        let config = NodeFile::parse("[local]\nnode = 'n1'").unwrap().local;
        definition.spec.paths = vec![config.mount_dir.join("A/d").display().to_string()];
        bed.db.properties.insert(DEFINITIONS.key("h").name().to_owned(), json!(definition).to_string());
        let snapshots = (1..=4u64).map(|number| {
            let mut snapshot = part("A", &format!("s{number}"), number.into()).snapshot;
            (snapshot.label.schedule, snapshot.label.created_unix_ms) = (Some("h".into()), number);
            snapshot.label.paths = vec!["d".into()];
            snapshot
        });
        let (snapshots, unlisted) = (Mutex::new(snapshots.collect()), Mutex::new(""));
        Leader {
            script: None,
            config,
            bed: Mutex::new(bed),
            snapshots,
            unlisted,
            events: Mutex::default(),
            ledger: crate::Ledger::default(),
        }
    }

    pub(crate) fn scripted(script: impl Fn(&str, &Request) -> Reply + Send + Sync + 'static) -> Leader {
        Leader { script: Some(Box::new(script)), ..Leader::new() }
    }

    /// Runs a task to its end.
    pub(crate) fn run(self: &Arc<Self>, kind: &impl Kind) -> Result<()> {
        self.outcome(runner::begin(&(self.clone() as Arc<dyn Backend>), &crate::node::testbed::root(), kind)?)
    }

    pub(crate) fn run_job(
        self: &Arc<Self>,
        job: runner::Job,
        work: impl FnOnce(&crate::Running) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        self.outcome(runner::spawn(
            &(self.clone() as Arc<dyn Backend>),
            &crate::node::testbed::root(),
            job,
            work,
        )?)
    }

    fn outcome(self: &Arc<Self>, change: Change) -> Result<()> {
        let id = change.task.unwrap().id;
        let mut states = std::iter::repeat_with(|| tasks::get(&**self, &id).unwrap())
            .inspect(|_| std::thread::yield_now());
        states.find(|task| task.state != TaskState::Running).unwrap().problem.map_or(Ok(()), Err)
    }

    pub(crate) fn plan(&self) -> Plan {
        Plan::named(&self.bed.lock().db, "h").unwrap()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.snapshots.lock().iter().map(|snapshot| snapshot.label.name.clone()).collect()
    }
}

impl Backend for Leader {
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
        Ok(self.bed.lock().status())
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        None
    }

    fn view(&self) -> Result<GroupView> {
        Ok(self.bed.lock().view())
    }

    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        let ClusterRequest::Command(ask) = request else {
            return request.reply_from(Value::Null).map_err(Problem::internal);
        };
        let mut bed = self.bed.lock();
        let envelope = ask.command.by(csv_requests::testbed::n(1), bed.view().now_unix_ms);
        bed.db.apply(&envelope).map(|applied| ClusterReply::Command(applied.into())).map_err(crate::refusal)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a schedule sends no other requests")]
    fn volume(&self, request: &admin::Request) -> Result<Answer> {
        let admin::Request::Snapshot { volume, what, .. } = request else { panic!("{request:?}") };
        if let Some(script) = &self.script {
            return Ok(Answer::Snapshot { reply: script(volume, what) });
        }
        let mut all = self.snapshots.lock();
        let reply = match what {
            Request::List { .. } if volume == *self.unlisted.lock() => {
                return Err(Problem::conflict("no reply"));
            }
            Request::List { .. } => Reply::Page {
                is_supported: true,
                snapshots: if volume == "A" { all.clone() } else { Vec::new() },
                damaged: vec!["damaged".into()],
                has_more: false,
                is_freeing: false,
                room_bytes: 0,
            },
            Request::Begin { label, .. } => {
                all.push(Snapshot { label: (**label).clone(), bytes: 1, ..Snapshot::default() });
                Reply::Done
            }
            Request::Finish(_) => Reply::Taken(Box::new(all.last().unwrap().clone())),
            Request::Delete(key) => {
                all.retain(|snapshot| snapshot.label.key() != *key);
                Reply::Done
            }
            Request::Files { .. } => Reply::Files { files: vec![("d".into(), 1)], next: None },
            Request::Compare { .. } => Reply::Changes {
                changes: vec![csv_types::snapshot::Change { offset: 0, len: 4096, is_hole: false }],
                next: None,
            },
            other => panic!("{other:?}"),
        };
        Ok(Answer::Snapshot { reply })
    }

    fn ledger(&self) -> &crate::Ledger {
        &self.ledger
    }

    fn event(&self, kind: &str, text: String) {
        self.events.lock().push(format!("{kind}: {text}"));
    }
}
