//! Starts and stops a csvfs and an agent for each volume in the database, and writes csvfs's configuration file.

use super::adapters::{Device, LocalCsvfs};
use super::agent::ports::Lun;
use super::agent::{Agent, AgentLinks};
use super::arrivals::{self, Arrivals};
use super::{LocalVolume, Volumes, removal};
use crate::node::proposer::mark_key;
use crate::node::{LocalNode, boot_ms};
use crate::supervisor::unresponsive::MustStop;
use crate::supervisor::{Order, Supervisor, VolumePaths};
use anyhow::{Context, Result};
use csv_cluster::db::{ClusterDb, MemberState, NodeState};
use csv_types::config::{ClusterConfig, Config, LocalConfig, VolumeConfig};
use csv_types::mount_point::MountPoint;
use csv_types::{NodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// For this long after a boot, a volume waits for its LUN if this node has had one before.
const BOOT_MS: u64 = 120_000;

pub(crate) struct Reconciler {
    pub(super) node: LocalNode,
    pub(super) links: AgentLinks,
    pub(super) volumes: Arc<Volumes>,
    pub(super) arrivals: Arrivals,
}

impl Reconciler {
    /// Reconciles at each change of the database. That can block for long, so it has a task that nothing waits for.
    pub(crate) async fn run(volumes: Arc<Volumes>, links: AgentLinks) {
        let (node, arrivals) = (links.node.clone(), Arrivals::default());
        let mut changes = node.db.changes();
        let reconciler = Arc::new(Reconciler { node: node.clone(), links, volumes, arrivals });
        loop {
            let reconciler = reconciler.clone();
            if tokio::task::spawn_blocking(move || reconciler.reconcile()).await.is_err() {
                tracing::error!("internal error in csvd (see above); will retry at the next change");
            }
            if node.is_stopping() {
                return;
            }
            // A LUN that appears changes nothing in the database.
            let _due = tokio::time::timeout(arrivals::CHECK_EVERY, changes.changed()).await;
        }
    }

    fn config_path(&self) -> PathBuf {
        self.node.config.run_dir.join("csv.toml")
    }

    /// Starts the new volumes and stops the removed ones. Blocks.
    fn reconcile(&self) {
        self.volumes.directories.follow_database(&self.node);
        let (wanted, config, generation_floor) = {
            let db = self.node.db.read();
            if !db.initialised() || !db.nodes.contains_key(&self.node.me()) {
                (BTreeMap::new(), None, None)
            } else {
                let wanted: BTreeMap<String, VolumeId> =
                    db.volumes.values().map(|volume| (volume.name.clone(), volume.id)).collect();
                (wanted, Some(self.render(&db)), Some(db.generation_floor))
            }
        };
        let gone: Vec<(Arc<LocalVolume>, Arc<str>)> = {
            let mut running = self.volumes.running.lock();
            let names: Vec<String> =
                running.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
            names
                .iter()
                .filter_map(|name| Some((running.remove(name)?, self.volumes.mark_leaving(name))))
                .collect()
        };
        for (local, leaving) in gone {
            local.agent.end();
            local.csvfs.order(Order::Remove);
            // A node that is not in the cluster any more knows nothing of the others' keys.
            if let Some(generation_max) = generation_floor {
                removal::leave(&self.node, &self.links.proposer, local, leaving, generation_max);
            }
        }
        if let Some(mut config) = config {
            let arrived = self.find_arrived(&wanted);
            self.start_new(&wanted, &arrived, &mut config);
        }
        self.volumes.wake_all();
    }

    /// Starts what does not run, and the agents of those volumes whose LUN has `arrived`.
    fn start_new(
        &self,
        wanted: &BTreeMap<String, VolumeId>,
        arrived: &BTreeSet<String>,
        config: &mut Config,
    ) {
        let mut running = self.volumes.running.lock().clone();
        running.retain(|name, _| !arrived.contains(name));
        let news: Vec<(String, VolumeId)> = wanted
            .iter()
            .filter(|(name, _)| !running.contains_key(*name))
            .map(|(name, id)| (name.clone(), *id))
            .collect();
        let mut devices = self.volumes.scanner.find(&self.node.config, &news);
        let news: Vec<_> = news
            .into_iter()
            .filter(|(name, _)| devices.contains_key(name) || arrived.contains(name) || !self.is_early())
            .collect();
        for local in running.values() {
            if let Some(device) = &local.device {
                devices.insert(local.name.clone(), device.clone());
            }
        }
        for volume in &mut config.volumes {
            volume.lun = devices.get(&volume.name).cloned();
        }
        {
            let _writing = self.volumes.writing.lock();
            // The scan may have taken so long that the node is in another cluster, or has another number.
            if self.volumes.closed.load(Ordering::Acquire) {
                return;
            }
            if let Err(error) = write_config(&self.config_path(), config) {
                self.node.event("", "config-failed", format!("{error:#}; no volume is started"));
                return;
            }
        }
        for (name, _) in &news {
            // Under the lock that `stop_all` takes first. A later start would adopt and stop the csvfs of this host's next node.
            let mut running = self.volumes.running.lock();
            if self.volumes.closed.load(Ordering::Acquire) {
                return;
            }
            let before = running.get(name).map(|local| local.csvfs.clone());
            match self.start(name, devices.get(name).cloned(), before) {
                Ok(local) => {
                    running.insert(name.clone(), local);
                }
                Err(error) => {
                    drop(running);
                    self.node.event(name, "start-failed", format!("{name} cannot be started: {error:#}"));
                }
            }
        }
    }

    fn start(
        &self,
        name: &str,
        device: Option<PathBuf>,
        before: Option<Arc<Supervisor>>,
    ) -> Result<Arc<LocalVolume>> {
        let volume = match before {
            Some(volume) => volume,
            None => self.supervise(name)?,
        };
        let (node, directories) = (self.node.clone(), self.volumes.directories.clone());
        let csvfs = Box::new(LocalCsvfs { node: node.clone(), supervisor: volume.clone(), directories });
        let open =
            |path| Box::new(Device { node, path, scanner: self.volumes.scanner.clone() }) as Box<dyn Lun>;
        let agent = Arc::new(Agent::new(name, csvfs, device.clone().map(open), self.node.clock.clone()));
        let waker = Arc::downgrade(&agent);
        volume.on_change(Box::new(move || waker.upgrade().iter().for_each(|agent| agent.wake())));
        agent.start(self.links.clone())?;
        Ok(Arc::new(LocalVolume { name: name.to_owned(), csvfs: volume, device, agent }))
    }

    fn supervise(&self, name: &str) -> Result<Arc<Supervisor>> {
        let program = std::env::current_exe().context("cannot find csvd's own path")?.with_file_name("csvfs");
        let paths = VolumePaths {
            program,
            config: self.config_path(),
            run_dir: self.node.config.run_dir.clone(),
            mount_point: MountPoint::new(&self.node.config.mount_dir, name),
        };
        let volume = Arc::new(Supervisor::new(name.to_owned(), paths, self.must_stop(name))?);
        let (supervised, events) = (volume.clone(), self.node.events.clone());
        std::thread::Builder::new()
            .name(format!("csvfs-{name}"))
            .spawn(move || supervised.supervise(&events))
            .context("cannot start a thread")?;
        Ok(volume)
    }

    /// Whether LUNs may still appear. Replacing a csvfs that was started without its LUN would make applications wait.
    fn is_early(&self) -> bool {
        // The key itself is removed at a graceful stop.
        let had_a_path = || self.node.db.read().properties.contains_key(&mark_key(self.node.me()));
        self.node.config.scan_luns && boot_ms() < BOOT_MS && had_a_path()
    }

    /// Why this node must do no I/O on a volume, if so: it may be presumed dead, or was fenced.
    fn must_stop(&self, name: &str) -> MustStop {
        let (volumes, name) = (Arc::downgrade(&self.volumes), name.to_owned());
        Box::new(move || {
            let volumes = volumes.upgrade()?;
            let node = &volumes.node;
            if node.quorum.is_starting() || node.is_stopping() {
                return None;
            }
            node.quorum.cut_off().or_else(|| {
                let path = volumes.find(&name).is_some_and(|local| local.device.is_some());
                dispossessed(&node.db.read(), node.me(), node.incarnation(), &name, path)
            })
        })
    }

    fn render(&self, db: &ClusterDb) -> Config {
        let settings = &db.settings;
        Config {
            listen: self.node.own_addresses(db),
            cluster: ClusterConfig {
                name: db.name.clone(),
                id: db.id,
                control_port: settings.control_port,
                smb_port: settings.smb_port,
                lease_ms: settings.lease_ms,
                recall_ms: settings.recall_ms,
                op_timeout_ms: settings.op_timeout_ms,
                smb_encrypt: settings.smb_encrypt,
                smb_workers: usize::try_from(settings.smb_workers).unwrap_or(8),
            },
            local: LocalConfig::clone(&self.node.config),
            nodes: self.links.routes.node_configs(db),
            volumes: db
                .volumes
                .values()
                .map(|volume| VolumeConfig { name: volume.name.clone(), index: volume.index, lun: None })
                .collect(),
        }
    }
}

fn dispossessed(db: &ClusterDb, me: NodeId, incarnation: u64, name: &str, path: bool) -> Option<String> {
    let Some(node) = db.nodes.get(&me) else {
        return Some("this node is not in the cluster any more".to_owned());
    };
    if !matches!(node.state, NodeState::Up | NodeState::Isolated) || node.incarnation != incarnation {
        return Some("the cluster has declared this node down".to_owned());
    }
    let member = db.volumes.get(name).filter(|_| path)?.members.get(&me)?;
    let fenced = member.state != MemberState::Admitted || member.incarnation != incarnation;
    fenced.then(|| format!("the cluster has fenced this node (generation {})", member.generation))
}

fn write_config(path: &Path, config: &Config) -> Result<()> {
    let text = format!("# Written by csvd; changes are lost.\n{}", toml::to_string(config)?);
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    csv_sys::replace::atomically(path, text, csv_sys::replace::PUBLIC)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_unknown_must_do_no_io() {
        let why = dispossessed(&ClusterDb::default(), NodeId(1), 1, "Volume1", true);
        assert!(why.unwrap().contains("not in the cluster"));
    }
}
