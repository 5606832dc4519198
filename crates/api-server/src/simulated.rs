//! The real API on a database without an engine, for tests and measurements. Nothing carries out the commands that it accepts.

use crate::{Backend, Result, Sockets};
use csv_api_client::model::{ClusterStatus, Problem};
pub use csv_cluster::db;
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{ClusterReply, ClusterRequest};
pub use csv_requests::testbed::Bed;
use csv_types::admin::{Answer, Request};
use csv_types::config::{LocalConfig, NodeFile};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug)]
pub struct Simulated {
    config: LocalConfig,
    config_path: PathBuf,
    /// With the copy of the database that requests share, as in csvd.
    state: Mutex<(Bed, Option<Arc<db::ClusterDb>>)>,
    /// Answers the requests that need an engine.
    engine: fn(&ClusterRequest) -> Option<Value>,
    /// The node's log.
    pub events: Mutex<Vec<String>>,
    ledger: csv_tasks::Ledger,
}

impl Simulated {
    /// Serves as node n1 until the process ends, with its sockets and its `csv.toml` in `dir`.
    pub fn start(
        dir: &Path,
        bed: Bed,
        engine: fn(&ClusterRequest) -> Option<Value>,
    ) -> anyhow::Result<Arc<Simulated>> {
        let (config_path, text) = (
            dir.join("csv.toml"),
            format!(
                "[local]\nnode = 'n1'\nscan_luns = false\nrun_dir = '{0}'\nstate_dir = '{0}'",
                dir.display()
            ),
        );
        std::fs::write(&config_path, &text)?;
        let config = NodeFile::parse(text)?.local;
        let node = Arc::new(Simulated {
            config,
            config_path,
            state: (bed, None).into(),
            engine,
            events: Mutex::default(),
            ledger: Default::default(),
        });
        crate::start(node.clone(), Sockets::bind(dir)?)?;
        Ok(node)
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut Bed) -> T) -> T {
        let (bed, copy) = &mut *self.state.lock();
        *copy = None;
        change(bed)
    }
}

impl Backend for Simulated {
    fn config(&self) -> &LocalConfig {
        &self.config
    }

    fn config_path(&self) -> &Path {
        &self.config_path
    }

    fn db(&self) -> Result<Arc<db::ClusterDb>> {
        let (bed, copy) = &mut *self.state.lock();
        Ok(copy.get_or_insert_with(|| Arc::new(bed.db.clone())).clone())
    }

    fn property(&self, key: &str) -> Option<String> {
        self.state.lock().0.db.properties.get(key).cloned()
    }

    fn status(&self) -> Result<ClusterStatus> {
        Ok(self.state.lock().0.status())
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        None
    }

    fn view(&self) -> Result<GroupView> {
        Ok(self.state.lock().0.view())
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other requests need an engine")]
    fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        let answer = match request.clone() {
            ClusterRequest::CatchUp(_) | ClusterRequest::CatchUpBriefly(_) => Ok(Value::Null),
            ClusterRequest::Status(_) => Ok(json!(self.status()?)),
            ClusterRequest::Command(ask) => {
                let applied = self.change(|bed| bed.db.apply(&ask.command.by(csv_types::NodeId(1), bed.now)));
                Ok(json!(applied.map_err(crate::refusal)?))
            }
            ClusterRequest::Rehearse(ask) => {
                csv_tasks::config::edits::rehearse(&*self.db()?, &[*ask.command]).map(|()| Value::Null)
            }
            ClusterRequest::ResourceTypes(ask) => {
                let all = csv_resource_host::types::builtin().into_iter().map(|known| known.info());
                Ok(all
                    .filter(|of| ask.kind.as_ref().is_none_or(|kind| *kind == of.name))
                    .map(|of| json!(of))
                    .collect())
            }
            other => (self.engine)(&other).ok_or_else(|| Problem::conflict("this request is not simulated")),
        };
        request.reply_from(answer?).map_err(Problem::internal)
    }

    /// The rows are written and read as JSON, as between csvfs and csvd.
    fn volume(&self, request: &Request) -> Result<Answer> {
        let Request::State { volume: Some(volume) } = request else { return Ok(Answer::Ok) };
        let mut rows: Vec<_> =
            self.db()?.nodes.keys().map(|node| csv_requests::testbed::row(node.0, volume)).collect();
        rows.iter_mut().for_each(|row| row.load.at_ms = 1);
        serde_json::to_string(&Answer::State { rows })
            .and_then(|line| serde_json::from_str(&line))
            .map_err(Problem::internal)
    }

    fn ledger(&self) -> &csv_tasks::Ledger {
        &self.ledger
    }

    fn event(&self, kind: &str, text: String) {
        self.events.lock().push(format!("{kind}: {text}"));
    }
}
