//! Which volumes the resources of this node can use now.
//!
//! A volume is available when the cluster knows of no outage ([`csv_cluster::groups::outage`]) and its mount has answered once
//! under the present coordinator and the present csvfs. A new coordinator or csvfs is therefore always seen as an outage, however
//! short. Probes run in threads of their own, at most one for each volume, and a healthy volume is not probed again.

use crate::node::{Callback, LocalNode, Reports};
use crate::volumes::Volumes;
use csv_cluster::groups::local::Wait;
use csv_cluster::groups::outage::{Outage, Seen};
use csv_types::Epoch;
use csv_vm::files::probe_volume;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

const PROBE_AGAIN: Duration = Duration::from_millis(250);
/// A group waits this long for a volume that only its node lacks; then it fails over. csvfs restarts in less.
const STRANDED_AFTER: Duration = Duration::from_secs(20);

/// This node's volumes, as resources need them.
pub(crate) trait Mounts: Send + Sync {
    /// The process of each volume's csvfs.
    fn csvfs_pids(&self) -> BTreeMap<String, Option<i32>>;
    /// Creates the links of renamed volumes and subvolumes. May block.
    fn update_links(&self, node: &LocalNode);
    /// The names that the last update could not create.
    fn missing_links(&self) -> Vec<String>;
}

impl Mounts for Volumes {
    fn csvfs_pids(&self) -> BTreeMap<String, Option<i32>> {
        self.all().iter().map(|local| (local.name.clone(), local.csvfs.pid())).collect()
    }

    fn update_links(&self, node: &LocalNode) {
        self.directories().follow_database(node);
    }

    fn missing_links(&self) -> Vec<String> {
        self.directories().missing()
    }
}

/// Where the state of the volumes comes from.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) node: LocalNode,
    pub(crate) mounts: Arc<dyn Mounts>,
    pub(crate) reports: Arc<Reports>,
    /// Called when a probe or a lookup has ended.
    pub(crate) wake: Callback,
}

/// The coordinator's epoch, and the process of this node's csvfs.
type Instance = (Epoch, Option<i32>);

#[derive(Debug, Default)]
pub(super) struct Availability(BTreeMap<String, Watched>);

#[derive(Debug, Default)]
struct Watched {
    /// What a resource on the volume has to wait for; `None` while the volume is available.
    wait: Option<Wait>,
    probe: Option<(Instance, Receiver<Result<(), String>>)>,
    /// The result of the last probe, and when it came. Forgotten at an outage.
    probed: Option<(Instance, Result<(), String>, Instant)>,
    /// Since when only this node lacks the volume.
    lacked_here: Option<Instant>,
}

impl Availability {
    /// Never blocks.
    pub(super) fn refresh(&mut self, sources: &Sources) {
        let reports = sources.reports.all(sources.node.incarnation());
        let pids = sources.mounts.csvfs_pids();
        let db = sources.node.db.read();
        self.0.retain(|name, _| db.volumes.contains_key(name));
        for (name, volume) in &db.volumes {
            let watched = self.0.entry(name.clone()).or_default();
            let seen = Seen { db: &db, volume, me: sources.node.me(), reports: &reports };
            let instance = (volume.epoch, pids.get(name).copied().flatten());
            watched.collect();
            let outage = match seen.outage() {
                Some(outage) => {
                    watched.probed = None;
                    Some(outage)
                }
                None => watched.by_probe(sources, &seen, instance),
            };
            watched.note(name, outage, !volume.want_online);
        }
    }

    pub(super) fn all(&self) -> BTreeMap<String, bool> {
        self.0.iter().map(|(name, watched)| (name.clone(), watched.wait.is_none())).collect()
    }

    pub(super) fn wait_for(&self, volume: &str) -> Option<&Wait> {
        self.0.get(volume)?.wait.as_ref()
    }
}

impl Watched {
    fn collect(&mut self) {
        let Some((instance, answer)) = &self.probe else { return };
        let result = match answer.try_recv() {
            Ok(result) => result,
            Err(TryRecvError::Empty) => return,
            Err(TryRecvError::Disconnected) => Err("csvd cannot start a thread to check it".to_owned()),
        };
        self.probed = Some((*instance, result, Instant::now()));
        self.probe = None;
    }

    fn by_probe(&mut self, sources: &Sources, seen: &Seen<'_>, instance: Instance) -> Option<Outage> {
        let (outage, is_due) = match self.probed.as_ref().filter(|(of, ..)| *of == instance) {
            Some((_, Ok(()), _)) => return None,
            Some((_, Err(error), at)) => (
                seen.on_this_node(format!("cannot be read on this node ({error})")),
                at.elapsed() >= PROBE_AGAIN,
            ),
            // A volume that is paused or in its grace period is as slow on the other nodes.
            None => (Outage::Everywhere("has not responded yet".into()), true),
        };
        if is_due && self.probe.is_none() {
            let (sources, name, (tell, answer)) = (sources.clone(), seen.volume.name.clone(), channel());
            // A thread that cannot be started drops the sender, which counts as a failed probe.
            let _started = std::thread::Builder::new().name("volume-probe".into()).spawn(move || {
                let result = probe_volume(&sources.node.config.mount_dir, &name);
                let _unwanted = tell.send(result.map_err(|error| error.to_string()));
                (sources.wake)();
            });
            self.probe = Some((instance, answer));
        }
        Some(outage)
    }

    fn note(&mut self, name: &str, outage: Option<Outage>, is_taken_offline: bool) {
        let is_local = matches!(outage, Some(Outage::Here(_)));
        self.lacked_here = is_local.then(|| self.lacked_here.unwrap_or_else(Instant::now));
        let stranded = self.lacked_here.is_some_and(|since| since.elapsed() >= STRANDED_AFTER);
        self.wait = outage.map(|(Outage::Everywhere(why) | Outage::Here(why))| Wait::Volume {
            name: name.to_owned(),
            why,
            stranded,
            is_taken_offline,
        });
    }
}
