//! The node's csv-web: runs while the cluster's settings say so, and is started anew when they change or it ends.

use crate::{Backend, programs};
use csv_api_client::model::{Certificate, Oidc, Problem, Role};
use csv_api_client::web::{Job, Serve};
use csv_cluster::db::record::Key;
use csv_sys::{child::Running, proc::Process};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

pub(crate) const SETTINGS: Key<Settings> = Key::new("secret.web");
/// The name of csv-web's socket in the node's `run_dir`.
pub(crate) const SOCKET: &str = "web.http";
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A csv-web that keeps ending is started so often.
const START_EVERY: Duration = Duration::from_secs(10);

/// What the database keeps of [`csv_api_client::model::WebSpec`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) enabled: bool,
    pub(crate) port: u16,
    pub(crate) roles: BTreeMap<String, Role>,
    pub(crate) session_s: u32,
    pub(crate) session_key: String,
    pub(crate) certificate: Certificate,
    /// The names that the administrator wants in the cluster's certificate; `None` when he has brought his own.
    pub(crate) names: Option<Vec<String>>,
    /// All names that the cluster's certificate has.
    pub(crate) made_for: Vec<String>,
    pub(crate) oidc: Option<Oidc>,
}

impl Default for Settings {
    fn default() -> Settings {
        let roles =
            [("csv-admins", Role::Administer), ("csv-operators", Role::Operate), ("csv-readers", Role::Read)];
        Settings {
            enabled: false,
            port: 7443,
            roles: roles.into_iter().map(|(group, role)| (group.to_owned(), role)).collect(),
            session_s: 8 * 3600,
            session_key: String::new(),
            certificate: Certificate::default(),
            names: Some(Vec::new()),
            made_for: Vec::new(),
            oidc: None,
        }
    }
}

impl Settings {
    pub(crate) fn of(node: &dyn Backend) -> Settings {
        node.load(&SETTINGS).unwrap_or_default()
    }

    pub(crate) fn stored(db: &csv_cluster::db::ClusterDb) -> Settings {
        SETTINGS.get(db).unwrap_or_default()
    }
}

fn wanted(node: &dyn Backend) -> Option<Serve> {
    let Settings { enabled, port, certificate, oidc, .. } = Settings::of(node);
    enabled.then(|| Serve { port, socket: node.config().run_dir.join(SOCKET), certificate, oidc })
}

#[derive(Debug, Default)]
pub(crate) struct WebServer {
    /// 0 while none runs.
    pid: AtomicU32,
}

impl WebServer {
    /// Is this csv-web? Its user may be `nobody`, whom others share.
    pub(crate) fn is(&self, pid: u32) -> bool {
        pid != 0 && self.pid.load(Ordering::Acquire) == pid
    }

    pub(crate) fn supervise(&self, node: &dyn Backend) -> ! {
        let mut told = None;
        loop {
            let (begun, serve) = (Instant::now(), wanted(node));
            let Some(outcome) = serve.as_ref().map(|serve| self.run(node, serve)) else {
                std::thread::sleep(LOOK_EVERY);
                continue;
            };
            let why = outcome.err().map(|problem| problem.detail);
            if let Some(why) = why.as_ref().filter(|_| why != told || begun.elapsed() > START_EVERY) {
                node.event("web-failed", format!("csv-web exited and is being restarted: {why}"));
            }
            told = why;
            while begun.elapsed() < START_EVERY && wanted(node) == serve {
                std::thread::sleep(LOOK_EVERY);
            }
        }
    }

    /// Runs one until something else is wanted.
    fn run(&self, node: &dyn Backend, serve: &Serve) -> crate::Result<()> {
        let uid = csv_api_client::web::account().map_err(Problem::internal)?.uid.as_raw();
        std::os::unix::fs::chown(&serve.socket, Some(uid), None).map_err(Problem::internal)?;
        let job = Job::Serve(Box::new(serve.clone()));
        let (reader, mut lifeline) = std::io::pipe().map_err(Problem::internal)?;
        let mut command = csv_sys::scope::Scope::Helper("web").command(programs::beside("csv-web"));
        command.env_remove("NOTIFY_SOCKET").stdin(reader).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut server = Running::with_stdio(&mut command).map_err(Problem::internal)?;
        drop(command);
        // It serves until its input closes. One that exits without reading reports why.
        let _exited = writeln!(lifeline, "{}", serde_json::to_string(&job).map_err(Problem::internal)?);
        self.pid.store(Process::from(server.pid()).0, Ordering::Release);
        let mut is_wanted = true;
        while is_wanted && !server.poll(Duration::ZERO) {
            is_wanted = wanted(node).as_ref() == Some(serve);
            // After a change this lets the answer out that tells of it.
            std::thread::sleep(LOOK_EVERY);
        }
        self.pid.store(0, Ordering::Release);
        if !is_wanted {
            return Ok(());
        }
        let output = server.finish(None, || false).map_err(Problem::internal)?;
        if output.success() { Ok(()) } else { Err(programs::complaint(&output)) }
    }
}
