//! `csvctl cluster validate`: can this machine be a node, can these LUNs carry volumes, and does the cluster, if there is
//! one, hold together?
//!
//! It changes nothing but on a LUN that nobody uses, where reservations are tried with keys that are gone afterwards, and
//! with consent a block is written and restored. Each
//! result says in plain words what was found and what to do next. Exit status 1 when a check failed.

mod cluster;
mod compare;
mod fencing;
mod host;
mod html;
mod nvme;
mod proxmox;
mod report;
mod setup;
mod storage;

use crate::facts::Asker;
use crate::node;
use crate::node::NotStarted;
use anyhow::{Context, bail};
use csv_api_client::text::rfc3339;
use csv_cluster::db::{ClusterDb, Settings};
use csv_requests::check::ClusterFacts;
use csv_requests::request;
use csv_types::config::{LocalConfig, NodeFile};
pub use report::Check;
use report::{Outcome, Run, failed, passed, warning};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// How a node lets go of its LUNs and finds them again. The restart alone would not wait for guests, and a start would find
/// the former csvd still there.
const RESTART: &str = "move the node's guests away and run `csvctl node stop && systemctl restart csvd`";

/// The node's configuration, or what stands in for it.
#[derive(Debug)]
pub(crate) struct Configuration {
    path: PathBuf,
    local: LocalConfig,
    problem: Option<String>,
    missing: bool,
}

impl Configuration {
    fn load(path: &Path) -> Configuration {
        let read = fs::read(path);
        let missing = read.is_err();
        let parsed = read
            .with_context(|| format!("cannot read {}", path.display()))
            .and_then(|text| NodeFile::parse(&text).with_context(|| format!("in {}", path.display())));
        match parsed {
            Ok(file) => Configuration { path: path.into(), local: file.local, problem: None, missing },
            Err(error) => {
                let problem = Some(format!("{error:#}"));
                Configuration { path: path.into(), local: LocalConfig::default(), problem, missing }
            }
        }
    }
}

/// The checks that a node has run.
#[derive(Debug)]
pub struct Report {
    pub node: String,
    pub cluster: String,
    pub checks: Vec<Check>,
}

impl Report {
    pub fn text(&self) -> String {
        report::text(&self.checks)
    }

    pub fn html(&self) -> String {
        let now = UNIX_EPOCH.elapsed().map_or(0, |age| age.as_secs()) * 1000;
        html::page(
            &[("Node", self.node.clone()), ("Cluster", self.cluster.clone()), ("Checked", rfc3339(now))],
            &self.checks,
        )
    }

    pub fn has_failed(&self) -> bool {
        self.checks.iter().any(|check| check.outcome == Outcome::Failed)
    }
}

/// Checks this host, these LUNs and its cluster. `config` need not exist. `test_fencing` allows writes to empty LUNs.
pub fn run(config: &Path, named: &[PathBuf], test_fencing: bool) -> anyhow::Result<Report> {
    if !rustix::process::geteuid().is_root() {
        bail!(
            "validation requires root to open devices and query csvd; run `sudo csvctl cluster validate ...`"
        );
    }

    let configuration = Configuration::load(config);
    let mut run = Run::new(host::COUNT + setup::COUNT);
    host::run(&mut run, &configuration);
    run.begin("storage of this host");
    let facts = crate::facts::facts();
    setup::run(&mut run, host::AREA, &facts, true);
    let database = || node::database(&configuration.local).ok();
    let db = join_in(&mut run, &configuration);
    if let Some(facts) = &facts.proxmox {
        proxmox::cluster(&mut run, &Asker::default(), facts, &configuration.local, db.as_ref());
    }
    let mut luns: BTreeSet<PathBuf> = named.iter().cloned().collect();
    if let Some(db) = &db {
        check_cluster(&mut run, &configuration, db, &mut luns);
    }
    run.more(storage::COUNT * u64::try_from(luns.len()).unwrap_or(0));
    for device in &luns {
        let has_consent = test_fencing && named.contains(device);
        let fencing = fencing::Fencing { config: &configuration.local, db: db.as_ref(), has_consent };
        storage::run(&mut run, device, fencing, &database, &|| ask_nodes(&configuration).ok());
    }
    let cluster = db.map_or_else(|| "none".to_owned(), |db| db.name);
    Ok(Report { node: configuration.local.node, cluster, checks: run.finish() })
}

/// Is this machine in a cluster? Its database, if so; else its ports must be free.
fn join_in(run: &mut Run, configuration: &Configuration) -> Option<ClusterDb> {
    const AREA: &str = "cluster";
    let defaults = Settings::default();
    let ports = [
        (configuration.local.cluster_port, "the cluster service"),
        (defaults.control_port, "the control protocol"),
        (defaults.smb_port, "SMB"),
    ];
    run.begin("cluster");
    match node::database(&configuration.local) {
        Ok(db) => {
            run.add(AREA, "membership", passed(format!("this node is in cluster {}", db.name)));
            return Some(db);
        }
        Err(error) => {
            let text = format!("{error:#}");
            let verdict = if error.is::<NotStarted>() {
                failed(
                    text,
                    "fix the problem as described, or run `csvctl cluster rejoin` with a token from another node",
                )
            } else {
                warning(
                    text,
                    "no action is needed if this host has yet to join a cluster; use --lun to check LUNs",
                )
            };
            run.add(AREA, "membership", verdict);
        }
    }
    run.more(3);
    host::ports_free(run, configuration, &ports);
    None
}

fn ask_nodes(configuration: &Configuration) -> anyhow::Result<ClusterFacts> {
    node::ask(&configuration.local, request::Check {})
}

fn check_cluster(run: &mut Run, configuration: &Configuration, db: &ClusterDb, luns: &mut BTreeSet<PathBuf>) {
    let nodes = u64::try_from(db.nodes.len()).unwrap_or(0);
    run.more(nodes * (nodes + 4));
    run.begin("querying every node");
    match ask_nodes(configuration) {
        Ok(facts) => {
            cluster::run(run, db, &facts);
            luns.extend(
                facts.asked.volumes.iter().filter_map(|volume| volume.device.clone()).map(PathBuf::from),
            );
        }
        Err(error) => {
            let next = "csvctl and csvd must be the same version";
            run.add("nodes", "all", failed(format!("cannot query the nodes: {error:#}"), next));
        }
    }
    run.begin("ports");
    cluster::ports(run, db, configuration.local.cluster_port);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_configuration_can_be_checked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("csv.toml");
        let configuration = Configuration::load(&path);
        assert!(configuration.missing && configuration.problem.is_some());
        assert_eq!(configuration.local.cluster_port, 7440);
        fs::write(&path, "[local]\nnode = \"n1\"\nwhat = 1\n").unwrap();
        let configuration = Configuration::load(&path);
        assert!(!configuration.missing && configuration.problem.unwrap().contains("what"));
    }
}
