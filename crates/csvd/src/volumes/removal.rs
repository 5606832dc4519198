//! Frees the LUN of a removed volume of this cluster's keys, and so of its reservation.
//!
//! Every node with a path does that when its csvfs has exited, and removes the keys of all nodes, because some may be down. Keys above
//! `generation_floor` stay, because the volume may have been added again.

use super::{LocalVolume, Volumes};
use crate::node::{AskNode, LocalNode, Proposer, Reports, new_event};
use crate::san::{fencing, multipath};
use anyhow::{Context, Result, bail};
use csv_cluster::agent::Outcome;
use csv_cluster::db::{ClusterDb, Command, Event, EventKind, Volume, parse_own_key, reservation_key};
use csv_cluster::failover::PathState;
use csv_lun::witness;
use csv_net::Peers;
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The database may need an election before it takes the removal.
const PROPOSE_LIMIT: Duration = Duration::from_secs(20);
/// For the LUN to be freed. The csvfs of a dead LUN may take longer to exit.
const FREE_LIMIT: Duration = Duration::from_secs(60);
/// How much longer a removal waits for all nodes to release the device.
const RELEASE_LIMIT: Duration = Duration::from_secs(10);
const RELEASE_POLL: Duration = Duration::from_millis(50);
/// All nodes clean up at the same time, and may take each other's keys away in between.
const ROUNDS_MAX: u32 = 10;
const ROUND_PAUSE: Duration = Duration::from_millis(300);

/// Serves `csvctl volume remove`.
#[derive(Clone)]
pub(crate) struct Removal {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Peers,
    pub(crate) reports: Arc<Reports>,
    pub(crate) volumes: Arc<Volumes>,
}

impl Removal {
    /// Removes a volume and waits until its LUN is free. Returns warnings about what is left.
    pub(crate) async fn remove_volume(&self, name: &str) -> Result<Vec<String>> {
        let (before, after) = {
            let db = self.node.db.read();
            (db.volumes.get(name).cloned(), db.events.next.saturating_sub(1))
        };
        let reaching = self.nodes_with_path(name);
        self.proposer.propose(Command::VolumeRemove { name: name.to_owned() }, PROPOSE_LIMIT).await?;
        let Some(volume) = before else { return Ok(Vec::new()) };
        if reaching.is_empty() {
            let text = self.unreached(&volume);
            report_outcome(&self.node, &self.proposer, name, EventKind::LunNotFree, text.clone()).await;
            return Ok(vec![text]);
        }
        let mut left = self.await_keys(name, after, &reaching).await;
        // One node clears all keys, while another's csvfs may still have the device open exclusively.
        let releases: JoinSet<Option<String>> =
            reaching.into_iter().map(|node| self.clone().await_release(node, name.to_owned())).collect();
        left.extend(releases.join_all().await.into_iter().flatten().collect::<BTreeSet<String>>());
        Ok(left)
    }

    /// Waits until one node has cleared the keys or all have failed, by the events after number `after`. Returns the failures.
    async fn await_keys(&self, name: &str, after: u64, reaching: &BTreeSet<NodeId>) -> Vec<String> {
        let left = |db: &ClusterDb| left_undone(&lun_events(db, name, after));
        let is_over =
            |db: &ClusterDb| left(db).is_none_or(|left| reaching.iter().all(|node| left.contains_key(node)));
        let is_known = self.node.db.wait_until(FREE_LIMIT, is_over).await;
        let Some(left) = left(&self.node.db.read()) else { return Vec::new() };
        let unknown = format!(
            "it is not known yet whether the LUN of {name} is free; check `csvctl events` for the result"
        );
        left.into_values().chain((!is_known).then_some(unknown)).collect()
    }

    /// Waits until a node has released the LUN of a removed volume. Returns a warning if it does not confirm that in time.
    async fn await_release(self, node: NodeId, volume: String) -> Option<String> {
        let released = async {
            while !self.confirms_release(node, &volume).await {
                tokio::time::sleep(RELEASE_POLL).await;
            }
        };
        tokio::time::timeout(RELEASE_LIMIT, released).await.err()?;
        let (node, limit_s) = (self.node.db.read().node_name(node), RELEASE_LIMIT.as_secs());
        Some(format!(
            "{node} has not confirmed within {limit_s} s that it released the LUN of {volume}; check that node and its paths \
             before you reuse the LUN"
        ))
    }

    async fn confirms_release(&self, node: NodeId, volume: &str) -> bool {
        if node == self.node.me() {
            return !self.volumes.uses(volume);
        }
        let request = NodeRequest::HasReleased { volume: volume.to_owned() };
        self.peers.ask(node, request, RELEASE_LIMIT).await.unwrap_or(false)
    }

    /// The nodes that are up and have reported a device for the volume.
    fn nodes_with_path(&self, name: &str) -> BTreeSet<NodeId> {
        let up: Vec<NodeId> = {
            let db = self.node.db.read();
            db.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect()
        };
        let own = self.volumes.find(name).map(|local| local.agent.report());
        let has_path = |node: &NodeId| {
            let report = if *node == self.node.me() { own.clone() } else { self.reports.volume(*node, name) };
            report.is_some_and(|report| report.path != PathState::None)
        };
        up.into_iter().filter(has_path).collect()
    }

    fn unreached(&self, volume: &Volume) -> String {
        let db = self.node.db.read();
        let members: Vec<String> = volume.members.keys().map(|node| db.node_name(*node)).collect();
        let keys = if members.is_empty() {
            String::new()
        } else {
            format!("the keys of {} and ", members.join(", "))
        };
        format!("no node can reach the LUN of {}: {keys}its label will remain on it", volume.name)
    }
}

/// The kind, node and text of the volume's events after that number.
fn lun_events(db: &ClusterDb, name: &str, after: u64) -> Vec<(u32, NodeId, String)> {
    let of_lun = db.events.after(after).filter(|event| event.subject == name);
    of_lun.filter_map(|event| Some((event.id, event.node?, event.message.clone()))).collect()
}

/// The number of the event of the volume's last removal.
fn removal_of(db: &ClusterDb, name: &str) -> u64 {
    let is_removal = |event: &&Event| event.id == EventKind::VolumeRemoved.id() && event.subject == name;
    db.events.ring.iter().rfind(is_removal).map_or(0, |event| event.number)
}

async fn report_outcome(this: &LocalNode, proposer: &Proposer, name: &str, kind: EventKind, message: String) {
    let event = new_event(kind, proposer.cluster_ms(), Some(this.me()), name, message);
    if let Err(error) = proposer.propose(Command::EventAdd { events: vec![event] }, PROPOSE_LIMIT).await {
        tracing::warn!(%error, name, "cannot report to the cluster whether the LUN is free");
    }
}

/// What the nodes could not do; `None` when one of them has done everything.
fn left_undone(events: &[(u32, NodeId, String)]) -> Option<BTreeMap<NodeId, String>> {
    if events.iter().any(|(id, ..)| *id == EventKind::LunFree.id()) {
        return None;
    }
    let failed = events.iter().filter(|(id, ..)| *id == EventKind::LunNotFree.id());
    Some(failed.map(|(_, node, text)| (*node, text.clone())).collect())
}

/// Removes the keys up to that generation when csvfs has exited, in a thread, because the LUN may hang. Holds `leaving` until then.
pub(super) fn leave(
    this: &LocalNode,
    proposer: &Proposer,
    local: Arc<LocalVolume>,
    leaving: Arc<str>,
    generation_max: u32,
) {
    if local.agent.wrong_disk().is_some() {
        return;
    }
    let Some(device) = local.device.clone() else { return };
    let (this, proposer) = (this.clone(), proposer.clone());
    let name = local.name.clone();
    let thread = move || {
        local.csvfs.wait_ended();
        let (kind, text) = match free(&this, &device, generation_max) {
            Ok(()) => {
                (EventKind::LunFree, format!("the LUN of {name} is free: no key of this cluster is on it"))
            }
            Err(error) => {
                let (node, device) = (&this.identity.name, device.display());
                let text = format!(
                    "{node} cannot free the LUN of {name} ({device}), and keys may remain on it: {error:#}"
                );
                (EventKind::LunNotFree, text)
            }
        };
        drop(leaving);
        // One report of success is enough.
        let removal = removal_of(&this.db.read(), &name);
        if left_undone(&lun_events(&this.db.read(), &name, removal)).is_some() {
            this.runtime.block_on(report_outcome(&this, &proposer, &name, kind, text));
        }
    };
    if let Err(error) = std::thread::Builder::new().name("free-lun".into()).spawn(thread) {
        tracing::error!(%error, "leaving the keys on a removed volume's LUN for other nodes to remove");
    }
}

fn free(this: &LocalNode, device: &Path, generation_max: u32) -> Result<()> {
    multipath::forget_key(device);
    let (id, me) = (this.db.read().id, this.me());
    let mut why = String::new();
    for round in 0..ROUNDS_MAX {
        if round > 0 {
            std::thread::sleep(ROUND_PAUSE);
        }
        // The kernel unmounts some time after csvfs has ended.
        if let Some(user) = csv_lun::is_mounted(device)? {
            why = format!("it is still in use here: {user}");
            continue;
        }
        // Reopened each time, because a path may have failed.
        let mut fencing = fencing::open(device)?;
        let Outcome::Keys(keys) = fencing.read_keys()? else { return Ok(()) };
        "keys of this cluster keep reappearing".clone_into(&mut why);
        let old = old_keys(id, &keys, generation_max);
        // The LUN may have been reused while this node was away. The keys of a witness look like old ones of a volume.
        if old.is_empty() || is_witness(device) {
            return Ok(());
        }
        let is_own = |key: &&u64| {
            parse_own_key(id, **key).is_some_and(|(node, _)| node == me)
                && fencing.has_key(**key) == Some(true)
        };
        let own = match old.iter().find(is_own).copied() {
            Some(own) => own,
            // A node that has just removed this one's key removes its own last.
            None if round == 0 => continue,
            None => {
                let key = reservation_key(id, me, generation_max);
                fencing.register(key, &|_| false)?;
                key
            }
        };
        let others: Vec<u64> = old.into_iter().filter(|key| *key != own).collect();
        if !others.is_empty() && matches!(fencing.preempt(own, &others)?, Outcome::Out(_)) {
            continue;
        }
        fencing.unregister(own).context("unregistering this node's key")?;
    }
    bail!(why)
}

fn is_witness(device: &Path) -> bool {
    witness::open_for_reading(device).is_ok_and(|lun| witness::read_header(&lun).is_ok())
}

/// Keys of this cluster up to that generation, each once.
fn old_keys(cluster: uuid::Uuid, keys: &[u64], generation_max: u32) -> BTreeSet<u64> {
    let is_old =
        |key: &u64| parse_own_key(cluster, *key).is_some_and(|(_, generation)| generation <= generation_max);
    keys.iter().copied().filter(is_old).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_other_clusters_and_newer_ones_stay() {
        let (ours, theirs) = (uuid::Uuid::from_u128(1), uuid::Uuid::from_u128(2));
        let key = |cluster, node, generation| reservation_key(cluster, NodeId(node), generation);
        let keys = [key(ours, 1, 3), key(ours, 2, 1), key(ours, 1, 4), key(theirs, 1, 1), key(ours, 2, 1)];
        assert_eq!(old_keys(ours, &keys, 3), BTreeSet::from([key(ours, 1, 3), key(ours, 2, 1)]));
    }

    #[test]
    fn one_node_that_has_done_it_is_enough() {
        let events = |kind: EventKind, node| (kind.id(), NodeId(node), format!("n{node}"));
        let failed = events(EventKind::LunNotFree, 1);
        assert_eq!(left_undone(&[]), Some(BTreeMap::new()));
        let mut all = vec![failed];
        assert_eq!(left_undone(&all), Some(BTreeMap::from([(NodeId(1), "n1".into())])));
        all.push(events(EventKind::LunFree, 2));
        assert_eq!(left_undone(&all), None);
    }
}
