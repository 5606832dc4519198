//! The volumes on this node. [`Volumes`] lists them, [`reconcile`] keeps that list equal to the database, and each has an [`agent`].

mod adapters;
pub(crate) mod agent;
mod arrivals;
mod copies;
pub(crate) mod directories;
pub(crate) mod fence_request;
pub(crate) mod hung_paths;
pub(crate) mod keys;
pub(crate) mod reconcile;
pub(crate) mod removal;
pub(crate) mod trim;

use crate::node::LocalNode;
use crate::san::VolumeDevices;
use crate::san::scanner::LunScanner;
use crate::supervisor::{Order, Supervisor};
use agent::Agent;
use directories::Directories;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

pub(crate) struct LocalVolume {
    pub(crate) name: String,
    pub(crate) csvfs: Arc<Supervisor>,
    /// Where the LUN is, if this node has a path.
    pub(crate) device: Option<PathBuf>,
    pub(crate) agent: Arc<Agent>,
}

/// The volumes that run. Network threads use it too, so the lock of `running` is never held during I/O or a wait for an agent.
pub(crate) struct Volumes {
    node: LocalNode,
    pub(crate) scanner: Arc<LunScanner>,
    directories: Arc<Directories>,
    /// Held while csvfs's configuration is written.
    writing: Mutex<()>,
    running: Mutex<BTreeMap<String, Arc<LocalVolume>>>,
    /// Removed volumes whose LUN this node still uses. A name enters with the lock of `running` held.
    leaving: Mutex<Vec<Weak<str>>>,
    /// Nothing is started any more. Changed with the lock of `running` held.
    closed: AtomicBool,
}

impl Volumes {
    pub(crate) fn new(node: LocalNode) -> Volumes {
        let (scanner, directories, writing, running, leaving, closed) = Default::default();
        Volumes { node, scanner, directories, writing, running, leaving, closed }
    }

    pub(crate) fn directories(&self) -> &Directories {
        &self.directories
    }

    pub(crate) fn all(&self) -> Vec<Arc<LocalVolume>> {
        self.running.lock().values().cloned().collect()
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<LocalVolume>> {
        self.running.lock().get(name).cloned()
    }

    /// Whether this node runs the volume, or has not finished with its LUN since the removal.
    pub(crate) fn uses(&self, name: &str) -> bool {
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

    pub(crate) fn wake_all(&self) {
        for local in self.all() {
            local.agent.wake();
        }
    }

    /// Stops every csvfs, concurrently and for good.
    pub(crate) fn stop_all(&self) {
        let volumes: Vec<Arc<LocalVolume>> = {
            let running = self.running.lock();
            self.closed.store(true, Ordering::Release);
            running.values().cloned().collect()
        };
        drop(self.writing.lock());
        // First, so that no agent starts anything.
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
    pub(crate) async fn reads_lun(&self, volume: &str) -> bool {
        let id = self.node.db.read().volumes.get(volume).map(|volume| volume.id);
        let (Some(id), Some(device)) = (id, self.devices().remove(volume)) else { return false };
        let scanner = self.scanner.clone();
        tokio::task::spawn_blocking(move || scanner.carries(&device, id)).await.unwrap_or(false)
    }

    /// Copies the new events of each csvfs to the node's log.
    pub(crate) fn collect_events(&self) {
        self.all().iter().for_each(|local| local.csvfs.collect_events(&self.node.events));
    }

    /// As [`Volumes::stop_all`]. Returns the volumes on which a write of this node may still land.
    pub(crate) fn stop_for_exit(&self) -> Vec<String> {
        let volumes = self.all();
        self.collect_events();
        self.stop_all();
        let in_doubt =
            volumes.iter().filter(|local| local.agent.may_write_late() || !local.csvfs.has_exited_cleanly());
        let mut to_fence: Vec<String> = in_doubt.map(|local| local.name.clone()).collect();
        // It is not known whether the last writes of their unmount have failed.
        to_fence.extend(self.node.db.read().volumes_of(self.node.me()).into_iter().map(str::to_owned));
        to_fence
    }
}

impl VolumeDevices for Volumes {
    fn devices(&self) -> BTreeMap<String, PathBuf> {
        let running = self.running.lock();
        running.iter().filter_map(|(name, local)| Some((name.clone(), local.device.clone()?))).collect()
    }
}
