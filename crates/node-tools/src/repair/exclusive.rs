//! Exclusive use of a LUN for a repair.
//!
//! | who could write | what prevents it |
//! | --- | --- |
//! | a new owner | the claim in the database, which makes `volume online` fail |
//! | another repair on this node | a file lock |
//! | a repair on another node | each writes its claim and then looks for others, so at least one backs off |
//! | a node that is down, with a mount or a repair | its reservation key is preempted |
//! | such a repair when its node returns | csvd registers no new key while the repair runs, and its tool is killed |
//! | a node that still holds layouts | its lease is waited out, after which it drops them |
//!
//! If the process dies, the claim stays and keeps the half-repaired volume offline until a repair is run again.

use super::{OFFLINE_LIMIT, POLL, Target, is_offline};
use anyhow::{Context, Result, bail, ensure};
use csv_cluster::agent::NO_ABORT_WAIT_MS;
use csv_cluster::db::volume::health::{repair_key, repairers};
use csv_cluster::db::{ClusterDb, NodeState, Volume, parse_own_key, reservation_key};
use csv_cluster::timers::Timers;
use csv_lun::fsck::Supervisor;
use csv_lun::reservation::Reservations;
use csv_types::NodeId;
use std::cell::Cell;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// See the module.
pub(super) struct Exclusive<'a> {
    target: &'a Target<'a>,
    me: NodeId,
    /// The database just after the claim.
    pub(super) db: ClusterDb,
    lock: File,
    /// When the claim was last seen in a current database.
    confirmed: Cell<Instant>,
    leases_end: Instant,
    /// A key that was registered only for this repair.
    borrowed_key: Option<(Reservations, u64)>,
}

/// Runs `work` with exclusive use of the device.
pub(super) fn with_exclusive<T>(
    target: &Target<'_>,
    device: &Path,
    work: impl FnOnce(&Exclusive<'_>) -> Result<T>,
) -> Result<T> {
    let (name, node) = (target.volume, &target.config.node);
    let run_dir = &target.config.run_dir;
    let lock = csv_lun::repair_lock::take(run_dir, name)
        .with_context(|| format!("cannot create the repair lock in {}", run_dir.display()))?
        .with_context(|| format!("another repair of {name} is running on {node}; wait for it"))?;
    let db = wait_offline(target, device)?;
    let me = db.node_by_name(node).with_context(|| format!("{node} is not in the cluster"))?.id;
    let was_interrupted = repairers(&db, name).contains(&me);
    let now = Instant::now();
    let mut exclusive =
        Exclusive { target, me, db, lock, confirmed: Cell::new(now), leases_end: now, borrowed_key: None };
    let acquired = target
        .cluster
        .set_property(repair_key(name, me), Some(node.clone()))
        .and_then(|()| exclusive.acquire(device));
    let keeps_claim = was_interrupted && acquired.is_err();
    let done = acquired.and_then(|()| work(&exclusive));
    // A killed tool leaves dirty pages, which must not be written after this node has a new key.
    if let Err(error) = File::open(device).and_then(|device| device.sync_all()) {
        tracing::warn!(%error, "cannot flush the LUN after the repair");
    }
    if let Some((lun, key)) =
        exclusive.borrowed_key.as_ref().filter(|(_, key)| !exclusive.is_admitted_with(*key))
        && let Err(error) = lun.unregister(*key)
    {
        tracing::warn!(%error, "the key of the repair stays on the LUN until this node registers again");
    }
    let released = if keeps_claim { Ok(()) } else { target.cluster.set_property(repair_key(name, me), None) };
    let done = done?;
    released.with_context(|| format!("{name} is still marked as being repaired; run the repair again"))?;
    Ok(done)
}

fn wait_offline(target: &Target<'_>, device: &Path) -> Result<ClusterDb> {
    let (name, deadline) = (target.volume, Instant::now() + OFFLINE_LIMIT);
    loop {
        let db = target.cluster.fresh_db()?;
        let volume = target.volume_in(&db)?;
        ensure!(
            !volume.want_online,
            "{name} is not offline; stop its VMs, then run `csvctl volume offline {name}`"
        );
        let user =
            csv_lun::is_mounted(device).with_context(|| format!("cannot open {}", device.display()))?;
        let why = match user {
            _ if volume.state.owned() => format!("it is still {}", volume.state),
            Some(user) => format!("{} is in use: {user}", device.display()),
            None => return Ok(db),
        };
        ensure!(Instant::now() < deadline, "cannot repair {name}: {why}; try again when that is resolved");
        (target.progress)("waiting for the volume to go offline");
        std::thread::sleep(POLL);
    }
}

/// The repairers whose claims are void once they are fenced. Fails if the claim of `me` does not give it the volume.
fn dead_rivals(db: &ClusterDb, volume: &Volume, me: NodeId) -> Result<Vec<NodeId>> {
    let name = &volume.name;
    let (mine, rivals): (Vec<_>, Vec<_>) = repairers(db, name).into_iter().partition(|node| *node == me);
    ensure!(!mine.is_empty(), "another node has taken over the repair of {name}");
    ensure!(is_offline(volume), "{name} was brought online meanwhile; take it offline and try again");
    let is_dead = |node: &NodeId| db.nodes.get(node).is_none_or(|node| node.state == NodeState::Down);
    if let Some(rival) = rivals.iter().find(|node| !is_dead(node)) {
        let rival = db.node_name(*rival);
        bail!(
            "{rival} is repairing {name}; wait for it, or run the repair again on {rival} if it was interrupted"
        );
    }
    Ok(rivals)
}

/// The time after which no other node uses its layouts, and no node that is down does any I/O.
fn lease_wait_ms(db: &ClusterDb, volume: &Volume) -> u64 {
    let down = volume.to_fence().into_iter().filter_map(|(node, _)| db.nodes.get(&node));
    down.map(|node| Timers::assumed_of(db, node).fence_wait_ms).fold(Timers::of(db).fence_wait_ms, u64::max)
}

impl Supervisor for Exclusive<'_> {
    fn lock(&self) -> &File {
        &self.lock
    }

    /// An election or a restart of csvd does not interrupt the tool; a loss of quorum that fences the node does.
    fn reason_to_stop(&self) -> Option<String> {
        let limit = Duration::from_millis(Timers::of(&self.db).self_fence_ms);
        match self.target.cluster.fresh_db() {
            Ok(db) => self.confirm_in(&db).err().map(|error| error.to_string()),
            Err(error) => (self.confirmed.get().elapsed() > limit)
                .then(|| format!("this node has lost contact with the cluster: {error:#}")),
        }
    }
}

impl Exclusive<'_> {
    fn acquire(&mut self, device: &Path) -> Result<()> {
        let target = self.target;
        self.db = target.cluster.fresh_db()?;
        let volume = target.volume_in(&self.db)?.clone();
        let rivals = dead_rivals(&self.db, &volume, self.me)?;
        self.leases_end = Instant::now() + Duration::from_millis(lease_wait_ms(&self.db, &volume));
        let opened = Reservations::open(device).and_then(|lun| Ok((lun.read_keys()?.keys, lun)));
        match opened {
            Ok((keys, lun)) if !keys.is_empty() => self.fence(&volume, lun, &keys, &rivals)?,
            Err(error) if !error.is_unsupported() => return Err(error.into()),
            // A LUN without keys is not reserved, so every node can write to it.
            Ok(_) | Err(_) => {
                if let Some(rival) = rivals.iter().find_map(|rival| self.db.nodes.get(rival)) {
                    bail!(
                        "{0} went down while repairing {1}, and the LUN has no reservations to fence it with; repeat the \
                         repair on {0}, or power it off and evict it",
                        rival.name,
                        volume.name
                    );
                }
                if !volume.to_fence().is_empty() {
                    self.wait_for_leases();
                }
            }
        }
        rivals
            .into_iter()
            .try_for_each(|rival| target.cluster.set_property(repair_key(&volume.name, rival), None))
    }

    /// Makes sure that this node can write, and that nodes which the cluster has given up cannot.
    fn fence(&mut self, volume: &Volume, lun: Reservations, keys: &[u64], rivals: &[NodeId]) -> Result<()> {
        let is_mine = |key: &u64| parse_own_key(self.db.id, *key).is_some_and(|(node, _)| node == self.me);
        // The database does not know a key that a rival registered only for its repair.
        let is_rivals =
            |key: &u64| parse_own_key(self.db.id, *key).is_some_and(|(node, _)| rivals.contains(&node));
        let stale = self.db.stale_keys(volume, keys);
        let victims: Vec<u64> = keys
            .iter()
            .copied()
            .filter(|key| !is_mine(key) && (stale.contains(key) || is_rivals(key)))
            .collect();
        let registered = keys.iter().copied().filter(is_mine).find(|key| lun.verify(*key).unwrap_or(false));
        let (lun, own) = match registered {
            Some(key) => (&lun, key),
            None => {
                // csvd does not register on a LUN without a label.
                let first = self.db.generation_floor + 1;
                let generation = volume.members.get(&self.me).map_or(first, |member| member.generation);
                let key = reservation_key(self.db.id, self.me, generation);
                lun.ensure_registered(key).context("cannot register on the LUN")?;
                (&self.borrowed_key.insert((lun, key)).0, key)
            }
        };
        if victims.is_empty() {
            return Ok(());
        }
        (self.target.progress)("fencing nodes that are down");
        lun.fence(own, &victims).context("cannot fence the nodes that are down")?;
        // A repair can afford to wait on every array, also for the abort of a fence that another node has just begun.
        std::thread::sleep(Duration::from_millis(NO_ABORT_WAIT_MS));
        Ok(())
    }

    /// csvd may have registered the same key meanwhile, once the label was back.
    fn is_admitted_with(&self, key: u64) -> bool {
        self.target.cluster.fresh_db().is_ok_and(|db| {
            db.volumes.get(self.target.volume).and_then(|volume| db.key_of(volume, self.me)) == Some(key)
        })
    }

    /// A repair can move or free blocks. A node whose lease has expired does not use its layouts again.
    pub(super) fn wait_for_leases(&self) {
        (self.target.progress)("waiting for the nodes' leases to expire");
        std::thread::sleep(self.leases_end.saturating_duration_since(Instant::now()));
    }

    /// Checks that the claim still holds; call it before writing to the LUN.
    pub(super) fn confirm(&self) -> Result<()> {
        self.confirm_in(&self.target.cluster.fresh_db()?)
    }

    fn confirm_in(&self, db: &ClusterDb) -> Result<()> {
        let name = self.target.volume;
        ensure!(repairers(db, name).contains(&self.me), "another node has taken over the repair of {name}");
        self.confirmed.set(Instant::now());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::Command;
    use csv_requests::testbed::{Bed, n};

    #[test]
    fn the_wait_covers_self_fencing_that_is_longer_than_a_lease() {
        let mut bed = Bed::nodes(3);
        bed.volume("V", 1);
        assert_eq!(lease_wait_ms(&bed.db, &bed.db.volumes["V"]), bed.db.settings.lease_over_ms());
        bed.db.settings.heartbeat_ms = 10_000;
        let self_fence_ms = Timers::of(&bed.db).self_fence_ms;
        assert!(self_fence_ms > bed.db.settings.lease_over_ms());
        assert_eq!(lease_wait_ms(&bed.db, &bed.db.volumes["V"]), self_fence_ms);
    }

    #[test]
    fn only_one_claim_gives_the_volume_and_only_while_it_is_offline() {
        let mut bed = Bed::nodes(3);
        bed.volume("V", 1);
        let claim = |node| Command::Property { key: repair_key("V", n(node)), value: Some(String::new()) };
        let rivals = |bed: &Bed, me| dead_rivals(&bed.db, &bed.db.volumes["V"], n(me)).ok();
        bed.ok(claim(1));
        assert_eq!(rivals(&bed, 1), None, "it is online");
        bed.ok(Command::VolumeOffline { name: "V".into(), reason: "test".into() });
        assert_eq!(rivals(&bed, 1), None, "it is still mounted");
        bed.ok(Command::VolumeReleased { name: "V".into(), epoch: bed.db.volumes["V"].epoch, node: n(1) });
        assert_eq!((rivals(&bed, 1), rivals(&bed, 3)), (Some(vec![]), None));
        bed.ok(claim(3));
        assert_eq!((rivals(&bed, 1), rivals(&bed, 3)), (None, None));
        bed.down(3);
        assert_eq!(rivals(&bed, 1), Some(vec![n(3)]));
    }
}
