//! The volumes of the database on this node: for each a supervisor of its csvfs, a collector of its events, and an agent.
//! Also csvfs's configuration file, which is written from the database, and where a volume's LUN is.
//!
//! The list of what runs is asked from everywhere, also from network threads: its lock is never held over I/O, nor while an
//! agent is waited for. [`Volumes::reconcile`], which does both, runs in one thread at a time.

use super::arrivals::Arrivals;
use super::{Engine, removal};
use crate::node::clock::boot_ms;
use crate::node::db::Db;
use crate::node::proposer::mark_key;
use crate::san::VolumeDevices;
use crate::san::scanner::LunScanner;
use crate::supervisor::unresponsive::MustStop;
use crate::supervisor::{Order, Supervisor, VolumePaths};
use crate::volumes::LocalVolume;
use crate::volumes::adapters::{Device, LocalCsvfs};
use crate::volumes::agent::Agent;
use crate::volumes::agent::ports::Lun;
use crate::volumes::directories::Directories;
use anyhow::{Context, Result};
use csv_cluster::db::{ClusterDb, MemberState, NodeState};
use csv_types::config::{ClusterConfig, Config, LocalConfig, VolumeConfig};
use csv_types::mount_point::MountPoint;
use csv_types::{NodeId, VolumeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// For so long after the machine's start LUNs are waited for that were there before.
const BOOT_MS: u64 = 120_000;

/// See the module.
pub(crate) struct Volumes {
    config_path: PathBuf,
    /// Held while the configuration is written.
    writing: Mutex<()>,
    running: Mutex<BTreeMap<String, Arc<LocalVolume>>>,
    /// Removed volumes whose LUN this node still uses. A name enters with the lock of `running` held.
    leaving: Mutex<Vec<Weak<str>>>,
    /// Everything was stopped: nothing is started any more. Changed with the lock of `running` held.
    closed: AtomicBool,
    pub(crate) scanner: Arc<LunScanner>,
    pub(super) arrivals: Arrivals,
    pub(crate) directories: Arc<Directories>,
}

impl Volumes {
    pub(crate) fn new(config: &LocalConfig) -> Volumes {
        Volumes {
            config_path: config.run_dir.join("csv.toml"),
            writing: Mutex::default(),
            running: Mutex::default(),
            leaving: Mutex::default(),
            closed: AtomicBool::new(false),
            scanner: Arc::default(),
            arrivals: Arrivals::default(),
            directories: Arc::default(),
        }
    }

    /// All agents.
    pub(crate) fn all(&self) -> Vec<Arc<LocalVolume>> {
        self.running.lock().values().cloned().collect()
    }

    /// The agent of a volume.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<LocalVolume>> {
        self.running.lock().get(name).cloned()
    }

    /// Whether this node runs the volume, or has not finished with its LUN since the removal.
    pub(super) fn uses(&self, name: &str) -> bool {
        let running = self.running.lock();
        running.contains_key(name)
            || self.leaving.lock().iter().filter_map(Weak::upgrade).any(|leaving| *leaving == *name)
    }

    /// Lists a volume as leaving until the returned name is dropped.
    fn mark_leaving(&self, name: &str) -> Arc<str> {
        let (name, mut leaving) = (Arc::from(name), self.leaving.lock());
        leaving.retain(|name| name.strong_count() > 0);
        leaving.push(Arc::downgrade(&name));
        name
    }

    /// Something has changed that agents look at.
    pub(crate) fn wake_all(&self) {
        for local in self.all() {
            local.agent.wake();
        }
    }

    /// Starts what is new in the database and ends what is gone. Blocks for as long as LUNs and agents need.
    pub(crate) fn reconcile(&self, engine: &Arc<Engine>) {
        self.directories.follow_database(engine);
        let (wanted, config, generation_floor) = {
            let db = engine.db.read();
            if !db.initialised() || !db.nodes.contains_key(&engine.me()) {
                (BTreeMap::new(), None, None)
            } else {
                let wanted: BTreeMap<String, VolumeId> =
                    db.volumes.values().map(|volume| (volume.name.clone(), volume.id)).collect();
                (wanted, Some(render(&db, engine)), Some(db.generation_floor))
            }
        };
        let gone: Vec<(Arc<LocalVolume>, Arc<str>)> = {
            let mut running = self.running.lock();
            let names: Vec<String> =
                running.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
            names.iter().filter_map(|name| Some((running.remove(name)?, self.mark_leaving(name)))).collect()
        };
        for (local, leaving) in gone {
            local.agent.end();
            local.csvfs.order(Order::Remove);
            // A node that is not in the cluster any more knows nothing of the others' keys.
            if let Some(generation_max) = generation_floor {
                removal::leave(engine, local, leaving, generation_max);
            }
        }
        if let Some(mut config) = config {
            let arrived = self.look_again(engine, &wanted);
            self.start_new(engine, &wanted, &arrived, &mut config);
        }
        self.wake_all();
    }

    /// Starts what does not run, and the agents of those volumes whose LUN has `arrived`.
    fn start_new(
        &self,
        engine: &Arc<Engine>,
        wanted: &BTreeMap<String, VolumeId>,
        arrived: &BTreeSet<String>,
        config: &mut Config,
    ) {
        let mut running = self.running.lock().clone();
        running.retain(|name, _| !arrived.contains(name));
        let news: Vec<(String, VolumeId)> = wanted
            .iter()
            .filter(|(name, _)| !running.contains_key(*name))
            .map(|(name, id)| (name.clone(), *id))
            .collect();
        let mut devices = self.scanner.find(&engine.config, &news);
        let news: Vec<_> = news
            .into_iter()
            .filter(|(name, _)| devices.contains_key(name) || arrived.contains(name) || !is_early(engine))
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
            let _writing = self.writing.lock();
            // To find the LUNs may have taken long. The node may be in another cluster by now, or have another number.
            if self.closed.load(Ordering::Acquire) {
                return;
            }
            if let Err(error) = write_config(&self.config_path, config) {
                engine.event("", "config-failed", format!("{error:#}; no volume is started"));
                return;
            }
        }
        for (name, _) in &news {
            // Under the lock that `stop_all` takes first: what is started later would find the csvfs of a next engine, and
            // stop that.
            let mut running = self.running.lock();
            if self.closed.load(Ordering::Acquire) {
                return;
            }
            let before = running.get(name).map(|local| local.csvfs.clone());
            match self.start(engine, name, devices.get(name).cloned(), before) {
                Ok(local) => {
                    running.insert(name.clone(), local);
                }
                Err(error) => {
                    drop(running);
                    engine.event(name, "start-failed", format!("{name} cannot be started: {error:#}"));
                }
            }
        }
    }

    /// Starts the agent of a volume. `before`: what supervises its csvfs already.
    fn start(
        &self,
        engine: &Arc<Engine>,
        name: &str,
        device: Option<PathBuf>,
        before: Option<Arc<Supervisor>>,
    ) -> Result<Arc<LocalVolume>> {
        let volume = match before {
            Some(volume) => volume,
            None => self.supervise(engine, name)?,
        };
        let (node, directories) = (engine.node.clone(), self.directories.clone());
        let csvfs = Box::new(LocalCsvfs { node: node.clone(), supervisor: volume.clone(), directories });
        let open = |path| Box::new(Device { node, path, scanner: self.scanner.clone() }) as Box<dyn Lun>;
        let agent = Arc::new(Agent::new(name, csvfs, device.clone().map(open), engine.clock.clone()));
        let waker = Arc::downgrade(&agent);
        volume.on_change(Box::new(move || waker.upgrade().iter().for_each(|agent| agent.wake())));
        agent.start(engine.agent_links())?;
        Ok(Arc::new(LocalVolume { name: name.to_owned(), csvfs: volume, device, agent }))
    }

    fn supervise(&self, engine: &Arc<Engine>, name: &str) -> Result<Arc<Supervisor>> {
        let program = std::env::current_exe().context("cannot find csvd's own path")?.with_file_name("csvfs");
        let paths = VolumePaths {
            program,
            config: self.config_path.clone(),
            run_dir: engine.config.run_dir.clone(),
            mount_point: MountPoint::new(&engine.config.mount_dir, name),
        };
        let volume = Arc::new(Supervisor::new(name.to_owned(), paths, must_stop(engine, name))?);
        let (supervised, events) = (volume.clone(), engine.events.clone());
        std::thread::Builder::new()
            .name(format!("csvfs-{name}"))
            .spawn(move || supervised.supervise(&events))
            .context("cannot start a thread")?;
        Ok(volume)
    }

    /// Ends every csvfs, all at the same time, for good.
    pub(crate) fn stop_all(&self) {
        let volumes: Vec<Arc<LocalVolume>> = {
            let running = self.running.lock();
            self.closed.store(true, Ordering::Release);
            running.values().cloned().collect()
        };
        drop(self.writing.lock());
        // Nobody is to begin anything anew.
        for local in &volumes {
            local.agent.end();
        }
        for local in &volumes {
            local.csvfs.order(Order::Stop);
        }
        for local in &volumes {
            local.csvfs.wait_ended();
        }
        self.running.lock().clear();
    }

    /// Whether the volume's LUN responds on this node.
    pub(crate) async fn reads_lun(&self, db: &Db, volume: &str) -> bool {
        let id = db.read().volumes.get(volume).map(|volume| volume.id);
        let (Some(id), Some(device)) = (id, self.devices().remove(volume)) else { return false };
        let scanner = self.scanner.clone();
        tokio::task::spawn_blocking(move || scanner.carries(&device, id)).await.unwrap_or(false)
    }
}

/// May LUNs still come? At boot paths appear one after the other, and a csvfs that was started without its LUN has to be replaced when
/// that comes, for which programs would wait.
fn is_early(engine: &Engine) -> bool {
    // The key itself is given back when a node stops in good order.
    let had_a_path = || engine.db.read().properties.contains_key(&mark_key(engine.me()));
    engine.config.scan_luns && boot_ms() < BOOT_MS && had_a_path()
}

/// Why this node must do no I/O on a volume, if so: it may be presumed dead, or was fenced.
fn must_stop(engine: &Arc<Engine>, name: &str) -> MustStop {
    let (engine, name) = (Arc::downgrade(engine), name.to_owned());
    MustStop::new(move || {
        let engine = engine.upgrade()?;
        if engine.quorum.is_starting() || engine.is_stopping() {
            return None;
        }
        if let Some(why) = engine.quorum.cut_off() {
            return Some(why);
        }
        let path = engine.volumes.find(&name).is_some_and(|local| local.device.is_some());
        dispossessed(&engine.db.read(), engine.me(), engine.incarnation(), &name, path)
    })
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

/// csvfs's configuration as the database has it.
fn render(db: &ClusterDb, engine: &Engine) -> Config {
    let settings = &db.settings;
    Config {
        listen: engine.own_addresses(db),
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
        local: LocalConfig::clone(&engine.config),
        nodes: engine.routes.node_configs(db),
        volumes: db
            .volumes
            .values()
            .map(|volume| VolumeConfig { name: volume.name.clone(), index: volume.index, lun: None })
            .collect(),
    }
}

fn write_config(path: &Path, config: &Config) -> Result<()> {
    let text = format!("# Written by csvd; changes are lost.\n{}", toml::to_string(config)?);
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    csv_sys::replace::atomically(path, text, csv_sys::replace::PUBLIC)
        .with_context(|| format!("cannot write {}", path.display()))
}

impl VolumeDevices for Volumes {
    fn devices(&self) -> BTreeMap<String, PathBuf> {
        let running = self.running.lock();
        running.iter().filter_map(|(name, local)| Some((name.clone(), local.device.clone()?))).collect()
    }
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
