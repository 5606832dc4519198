//! A csvfs and a LUN that do what they are told, and record it.

use crate::node::Clock;
use crate::san::fencing::Fencing;
use crate::volumes::agent::ports::{Csvfs, Lun};
use crate::volumes::copies::WrongDisk;
use anyhow::{Context, Result, ensure};
use csv_cluster::agent::Outcome;
use csv_cluster::db::Volume;
use csv_types::admin::{ControlChoice, RoleKind, RoleOrder, RoleStatus};
use csv_types::{Epoch, LifeSign, Mode, VolumeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Register(u64),
    Preempt(u64),
    Start,
    Take { certain: bool },
    Follow(u32),
    HandOver,
    Gone(u32),
    Suspend,
}

#[derive(Default)]
pub(super) struct World {
    /// When, on which node, and what.
    pub(super) journal: Vec<(u64, u32, Action)>,
    /// The csvfs processes that run, by node.
    pub(super) csvfs: BTreeMap<u32, RoleStatus>,
    pub(super) keys: BTreeSet<u64>,
    pub(super) has_no_reservations: bool,
    pub(super) cannot_abort: bool,
    pub(super) refuses_preempt: bool,
    pub(super) refuses_register: bool,
}

/// One node's view of the world.
#[derive(Clone)]
pub(super) struct Fake {
    pub(super) node: u32,
    pub(super) world: Arc<Mutex<World>>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Fake {
    fn record(&self, action: Action) {
        self.world.lock().journal.push((self.clock.boot_ms(), self.node, action));
    }
}

impl Csvfs for Fake {
    fn status(&self) -> Option<RoleStatus> {
        self.world.lock().csvfs.get(&self.node).cloned()
    }

    fn command(&self, order: RoleOrder) -> Result<()> {
        let (role, action) = match order {
            RoleOrder::Take(take) => {
                (RoleKind::Owner { epoch: take.epoch }, Action::Take { certain: take.certain })
            }
            RoleOrder::Follow { epoch, owner, .. } => {
                (RoleKind::Follower { epoch, owner: owner.id }, Action::Follow(owner.id.0))
            }
            RoleOrder::HandOver { .. } => (RoleKind::Nobody, Action::HandOver),
            RoleOrder::Suspend { .. } => (RoleKind::Nobody, Action::Suspend),
            RoleOrder::Gone { nodes, .. } => {
                nodes.iter().for_each(|node| self.record(Action::Gone(node.0)));
                return Ok(());
            }
            RoleOrder::Hung { .. }
            | RoleOrder::Nodes { .. }
            | RoleOrder::Listen { .. }
            | RoleOrder::Control { .. }
            | RoleOrder::Offline { .. } => return Ok(()),
        };
        self.record(action.clone());
        let mut world = self.world.lock();
        let status = world.csvfs.get_mut(&self.node).context("csvfs does not run")?;
        (status.role, status.suspended) = (role, action == Action::Suspend);
        Ok(())
    }

    fn pid(&self) -> Option<i32> {
        self.status().map(|_| 1)
    }

    fn is_absent(&self) -> bool {
        self.status().is_none()
    }

    fn has_successor(&self) -> bool {
        false
    }

    fn permit_start(&self) {
        self.record(Action::Start);
        let status = RoleStatus {
            role: RoleKind::Nobody,
            suspended: true,
            refused_by_lun: false,
            path_failed: false,
            path_stalled: false,
            unregistered: false,
            broken: false,
            life_sign: None,
            grown: None,
            has_claim: false,
            offline: false,
            listens: Vec::new(),
            mode: Mode::DIRECT,
            control: ControlChoice::Auto,
            outlives: true,
            link_broken_ms: None,
            health: None,
        };
        self.world.lock().csvfs.insert(self.node, status);
    }
}

impl Lun for Fake {
    fn path(&self) -> &Path {
        Path::new("fake-lun")
    }

    fn user(&self) -> std::io::Result<Option<String>> {
        let is_mounted = self.status().is_some_and(|status| matches!(status.role, RoleKind::Owner { .. }));
        Ok(is_mounted.then(|| "csvfs".to_owned()))
    }

    fn fencing(&self) -> Result<Box<dyn Fencing>> {
        Ok(Box::new(self.clone()))
    }

    fn registered(&self, _volume: &str, _key: u64) {}

    fn forget_key(&self) {}

    fn disk_heartbeat(&self) -> Option<LifeSign> {
        None
    }

    fn wrong_disk(&self, _volume: &Volume, _known: Option<LifeSign>) -> Option<WrongDisk> {
        None
    }

    fn is_readable(&self, _id: VolumeId, _limit: Duration) -> bool {
        true
    }

    fn mark_unused(&self, _epoch: Epoch) -> Result<()> {
        Ok(())
    }
}

impl Fencing for Fake {
    fn has_reservations(&self) -> bool {
        !self.world.lock().has_no_reservations
    }

    fn reopen(&mut self, _device: &Path) {}

    fn keep_reserved(&self, _key: u64) -> Result<Option<u64>> {
        Ok(None)
    }

    fn register(&mut self, key: u64, older: &dyn Fn(u64) -> bool) -> Result<Option<String>> {
        self.record(Action::Register(key));
        ensure!(!self.world.lock().refuses_register, "the array refuses");
        let keys = &mut self.world.lock().keys;
        keys.retain(|key| !older(*key));
        keys.insert(key);
        Ok(None)
    }

    fn unregister(&self, key: u64) -> Result<()> {
        self.world.lock().keys.remove(&key);
        Ok(())
    }

    fn has_key(&self, key: u64) -> Option<bool> {
        self.has_reservations().then(|| self.world.lock().keys.contains(&key))
    }

    fn read_keys(&self) -> Result<Outcome> {
        let keys = self.world.lock().keys.iter().copied().collect();
        Ok(if self.has_reservations() { Outcome::Keys(keys) } else { Outcome::NoReservations })
    }

    fn preempt(&self, own: u64, victims: &[u64]) -> Result<Outcome> {
        ensure!(!self.world.lock().refuses_preempt, "the array refuses");
        if self.has_key(own) != Some(true) {
            return Ok(Outcome::Out("this node is not registered".into()));
        }
        victims.iter().for_each(|key| self.record(Action::Preempt(*key)));
        let mut world = self.world.lock();
        world.keys.retain(|key| !victims.contains(key));
        Ok(Outcome::Preempted { landed: !world.cannot_abort })
    }
}
