//! Asking csvd, with errors that tell what to do next.

use crate::output::rfc3339;
use anyhow::{Context, anyhow, bail};
use csv_admin::client::{self, ask_socket};
use csv_admin::request::{Answered, Ask};
use csv_admin::{images, request};
use csv_cluster::db::{Applied, ClusterDb, Command};
use csv_types::admin::{Answer, Request};
use csv_types::config::{LocalConfig, NodeFile};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

/// Longer than anything that csvd waits for, except for groups that go offline when it stops.
const ASK_LIMIT: Duration = Duration::from_secs(180);

/// For finding out where the disks of a VM are.
const DISK_CHECK_LIMIT: Duration = Duration::from_secs(2);

/// Which node's csvd is meant.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) config: PathBuf,
    /// Lab named on the command line.
    pub(crate) lab: Option<String>,
    /// Node of the lab.
    pub(crate) on: String,
}

impl Target {
    /// Goes where the command is to act: into a lab's node if one is named, or if this host is no cluster node and
    /// one lab runs. Then reads the configuration there.
    pub(crate) fn enter(&self) -> anyhow::Result<LocalConfig> {
        let implied = || -> Option<String> {
            let here = std::env::var_os("CSV_NODE").is_some() || self.config.exists();
            match csv_lab::names().ok()?.as_slice() {
                [only] if !here => Some(only.clone()),
                _ => None,
            }
        };
        if let Some(name) = self.lab.clone().or_else(implied) {
            self.go_to(&name)?;
        }
        load_config(&self.config)
    }

    /// Goes into a lab's node only if a lab is named: for what concerns a machine that is no cluster node yet.
    pub(crate) fn enter_named(&self) -> anyhow::Result<()> {
        match &self.lab {
            Some(name) => self.go_to(name),
            None => Ok(()),
        }
    }

    /// Runs this command anew as a process of the node, and ends with it: one that only enters the node's namespaces can start no
    /// thread any more. Returns when this is that process.
    fn go_to(&self, lab: &str) -> anyhow::Result<()> {
        if let (Ok(here), Ok(node)) = (std::env::var("CSV_LAB"), std::env::var("CSV_NODE")) {
            if (here.as_str(), node.as_str()) != (lab, self.on.as_str()) {
                bail!(
                    "already running on node {node} of lab {here}; exit it to act on {} of lab {lab}",
                    self.on
                );
            }
            return Ok(());
        }
        let args: Vec<OsString> = std::env::args_os().skip(1).collect();
        let status = csv_lab::exec_csvctl(&csv_lab::Lab::load(lab)?, &self.on, &args)?;
        std::process::exit(status.into());
    }
}

fn load_config(path: &Path) -> anyhow::Result<LocalConfig> {
    let text = fs::read(path).map_err(|e| {
        if e.kind() != ErrorKind::NotFound {
            return anyhow!("cannot read {}: {e}; run csvctl as root", path.display());
        }
        let labs = csv_lab::names().unwrap_or_default();
        let labs = match labs.as_slice() {
            [] => "or create a lab with `csvctl lab up`".to_owned(),
            names => format!("or select one of the labs ({}) with --lab", names.join(", ")),
        };
        let path = path.display();
        anyhow!("{path} does not exist, so this host is not a cluster node; specify the file with --config, {labs}")
    })?;
    Ok(NodeFile::parse(&text).with_context(|| format!("in {}", path.display()))?.local)
}

/// Asks the csvd of this configuration.
pub(crate) fn ask(config: &LocalConfig, request: &Request) -> anyhow::Result<Answer> {
    ask_socket(&config.run_dir.join("csvd.sock"), request, ASK_LIMIT)
}

/// Asks the csvd of this configuration about the cluster.
pub(crate) fn ask_cluster<R: Ask>(config: &LocalConfig, what: R) -> anyhow::Result<R::Answer> {
    let Answered { data, stale_since_unix_ms } =
        client::ask_cluster(&config.run_dir.join("csvd.sock"), what, ASK_LIMIT)?;
    if let Some(since_unix_ms) = stale_since_unix_ms {
        warn_stale(&config.node, since_unix_ms);
    }
    Ok(data)
}

/// Says once that the node is cut off, where it does not disturb what programs read.
fn warn_stale(node: &str, since_unix_ms: u64) {
    static IS_SAID: AtomicBool = AtomicBool::new(false);
    if !IS_SAID.swap(true, Ordering::Relaxed) {
        eprintln!(
            "csvctl: {node} has no quorum; showing the cluster state as it was at {}",
            rfc3339(since_unix_ms / 1000 * 1000)
        );
    }
}

/// The cluster's database, without its secrets.
pub(crate) fn database(config: &LocalConfig) -> anyhow::Result<ClusterDb> {
    ask_cluster(config, request::Db {})
}

/// Gives the cluster a command; the answer says whether it changed anything.
pub(crate) fn give(config: &LocalConfig, command: &Command) -> anyhow::Result<Applied> {
    let applied = ask_cluster(config, request::Command { command: Box::new(command.clone()) })?;
    warn_of_local_disks(config, command);
    Ok(applied)
}

/// Warns when a command has given a VM a disk that is on no cluster volume. The command has succeeded either way.
fn warn_of_local_disks(config: &LocalConfig, command: &Command) {
    let Some(db) = images::may_change_disks(command).then(|| database(config).ok()).flatten() else { return };
    let (mount_dir, command, (tell, told)) = (config.mount_dir.clone(), command.clone(), mpsc::channel());
    // A volume without a coordinator blocks; the alert covers what is not found in time.
    let _started = std::thread::Builder::new()
        .spawn(move || tell.send(images::warning(&db, &mount_dir, &command)).is_ok());
    if let Ok(Some(finding)) = told.recv_timeout(DISK_CHECK_LIMIT) {
        eprintln!("csvctl: warning: {}. {}", finding.text(), finding.next());
    }
}

/// Gives the cluster a command.
pub(crate) fn command(config: &LocalConfig, command: &Command) -> anyhow::Result<()> {
    give(config, command).map(drop)
}
