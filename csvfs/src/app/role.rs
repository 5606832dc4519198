//! What this node is for the volume: its coordinator, a data server of another node's, or (for a moment) neither.
//!
//! ```text
//!              Take                              Take
//!      ┌──────────────────► Owner ◄──────────────────────┐
//!   Nobody ◄─ HandOver, Suspend ─┘ └─ Follow (lost) ─► Follower
//!      └──────────────────── Follow ─────────────────────┘
//! ```
//!
//! The FUSE session, open files and held layouts stay whatever happens here: the client's link is swapped, and calls wait
//! meanwhile. Orders are carried out one at a time; each may come again and is then answered at once. Orders of an
//! earlier epoch than the last one are refused: they were overtaken. Two things do not wait for the order that is being
//! carried out: Suspend stops this node's direct I/O at once (its turn is for the rest), and the status is told.
//!
//! When the owner cannot let go of the file system in time (something hangs in the kernel), or a Suspend does not get its
//! turn in time, the process ends: that takes the mount with it.

use super::takeover::{RELEASE_LIMIT, RELEASE_STEP, Takeover, mount_note, wait_unmounted};
use super::{App, export};
use crate::link;
use crate::link::way::Ways;
use crate::redirected::Open;
use anyhow::{Context, Result, anyhow, bail};
use csv_coordinator::Coordinator;
use csv_types::admin::{RoleKind, RoleOrder, RoleStatus, TakeOrder};
use csv_types::config::NodeConfig;
use csv_types::{Epoch, NodeId};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Time for calls and block I/O that are under way at a hand-over.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Debug, Default)]
pub(crate) enum Role {
    #[default]
    Nobody,
    Owner(Owner),
    Follower {
        epoch: Epoch,
        owner: NodeId,
        /// Where it is reached.
        addr: IpAddr,
        task: tokio::task::JoinHandle<()>,
    },
}

/// What the owner has.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) coordinator: Arc<Coordinator>,
    open: Open,
    local: link::local::Local,
}

impl Role {
    fn kind(&self) -> RoleKind {
        match self {
            Role::Nobody => RoleKind::Nobody,
            Role::Owner(owner) => RoleKind::Owner { epoch: owner.coordinator.options().epoch },
            Role::Follower { epoch, owner, .. } => RoleKind::Follower { epoch: *epoch, owner: *owner },
        }
    }
}

/// How an ownership ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Everything is written; the next coordinator goes on.
    HandOver,
    /// Everything is written, and what was granted is back.
    Stopped,
    /// As after a power cut.
    Lost,
}

impl App {
    /// Carries an order out.
    pub(crate) fn role_order(self: &Arc<Self>, order: RoleOrder) -> Result<()> {
        if let RoleOrder::Suspend { reason } = order {
            return self.suspend(reason);
        }
        let mut role = self.role.lock();
        if self.renewed.load(Ordering::Acquire) {
            bail!("csvfs is about to be replaced");
        }
        let done = self.carry_out(&mut role, order);
        *self.role_noted.lock() = role.kind();
        done
    }

    fn carry_out(self: &Arc<Self>, role: &mut Role, order: RoleOrder) -> Result<()> {
        match order {
            RoleOrder::Take(order) => self.take(role, &order),
            RoleOrder::HandOver { epoch } => self.hand_over(role, epoch),
            RoleOrder::Follow { epoch, owner, nodes, key, unregistered, wrong_disk } => {
                self.set_key(key);
                self.client.path.set_disk(unregistered, wrong_disk);
                self.follow(role, epoch, &owner, nodes)
            }
            RoleOrder::Gone { epoch, nodes } => {
                self.coordinator(role, epoch)?.nodes_gone(&nodes);
                Ok(())
            }
            RoleOrder::Hung { epoch, nodes } => {
                self.coordinator(role, epoch)?.nodes_hang(nodes);
                Ok(())
            }
            RoleOrder::Nodes { nodes, feature_level } => {
                if let Role::Owner(owner) = role {
                    let named = nodes.iter().map(|node| (node.id, node.name.clone())).collect();
                    owner.coordinator.set_nodes(named);
                    owner.coordinator.set_feature_level(feature_level);
                }
                let followed = match role {
                    Role::Follower { epoch, owner, addr, .. } => {
                        let moved = nodes.iter().find(|node| node.id == *owner && node.addr != *addr);
                        moved.cloned().map(|owner| (*epoch, owner))
                    }
                    Role::Owner(_) | Role::Nobody => None,
                };
                if let Some((epoch, owner)) = followed {
                    return self.follow(role, epoch, &owner, nodes);
                }
                let owner = self.nodes.read().owner;
                self.set_nodes(nodes, owner);
                Ok(())
            }
            RoleOrder::Listen { at } => self.listen_anew(at),
            RoleOrder::Control { by } => {
                self.client.control.choose(by);
                Ok(())
            }
            RoleOrder::Offline { on } => {
                self.client.set_offline(on);
                Ok(())
            }
            RoleOrder::Suspend { reason } => bail!("{reason}: command out of sequence"),
        }
    }

    fn coordinator<'a>(&self, role: &'a Role, epoch: Epoch) -> Result<&'a Coordinator> {
        match role {
            Role::Owner(owner) if owner.coordinator.options().epoch == epoch => Ok(&owner.coordinator),
            Role::Owner(_) | Role::Nobody | Role::Follower { .. } => {
                bail!("this node does not coordinate {} in epoch {epoch}", self.volume.name)
            }
        }
    }

    /// Another node may write soon: this node's I/O stops before anything else is waited for.
    fn suspend(&self, reason: String) -> Result<()> {
        let text = format!("stopping direct I/O and any coordinator on this node: {reason}");
        let before = self.client.lease.is_suspended();
        let _stop = self.gate.close(|| self.client.suspend(reason));
        if !before {
            self.client.events.report("suspended", text);
        }
        let Some(mut role) = self.role.try_lock_for(RELEASE_LIMIT) else {
            let text = "a command is hung and I/O must stop; csvfs is exiting".into();
            self.client.events.report("order-stuck", text);
            self.end_now();
            bail!("csvfs is exiting");
        };
        let left = self.leave(&mut role, End::Lost);
        if left.is_ok() {
            self.wait_quiet();
        }
        *self.role_noted.lock() = role.kind();
        left
    }

    /// Direct I/O may go on; not so when it was stopped since the order came.
    fn resume(&self) -> Result<()> {
        if !self.gate.open(|| self.client.resume()) {
            bail!("I/O must stop on this node");
        }
        Ok(())
    }

    fn take(self: &Arc<Self>, role: &mut Role, order: &TakeOrder) -> Result<()> {
        if let Role::Owner(owner) = &*role {
            let epoch = owner.coordinator.options().epoch;
            if epoch == order.epoch {
                owner.coordinator.nodes_gone(&order.gone);
                return Ok(());
            }
        }
        self.not_late(order.epoch)?;
        self.client.set_offline(false);
        self.broken.store(false, Ordering::Release);
        self.set_key(order.key);
        self.client.modes.unregistered(false, None);
        let lun = self.client.modes.lun().context("this node has no path to the volume's LUN")?;
        self.leave(role, End::Lost)?;
        self.set_nodes(order.nodes.clone(), Some(self.client.node));
        let takeover = Takeover {
            config: &self.config,
            volume: &self.volume,
            client: &self.client,
            lun: &lun,
            heartbeat: &self.heartbeat,
        };
        let coordinator = takeover.run(order)?;
        self.seen(order.epoch);
        let lost = !self.heartbeat.mounted(&coordinator);
        let resumed =
            if lost { Err(anyhow!("another node has taken over the volume")) } else { self.resume() };
        if let Err(error) = resumed {
            self.forget_mount();
            self.heartbeat.lose(order.epoch);
            coordinator.crash();
            self.unmount(coordinator);
            return Err(error);
        }
        self.client.path.use_files(&coordinator);
        self.client.path.set_coordinator(true);
        let open = self.hidden.server.open(coordinator.clone(), lun);
        let local = match link::local::connect(&self.client, &coordinator, self.client.hello()) {
            Ok(local) => local,
            Err(error) => {
                self.client.path.set_coordinator(false);
                self.hidden.server.close(&open, RELEASE_LIMIT);
                if coordinator.stop().is_err() {
                    self.forget_mount();
                }
                self.client.path.suspend_io();
                self.unmount(coordinator);
                return Err(error);
            }
        };
        self.place.set(&coordinator);
        *role = Role::Owner(Owner { coordinator, open, local });
        let text = format!("this node now coordinates {} in epoch {}", self.volume.name, order.epoch);
        self.client.events.report("coordinator-here", text);
        Ok(())
    }

    fn hand_over(&self, role: &mut Role, epoch: Epoch) -> Result<()> {
        match &*role {
            Role::Owner(owner) if owner.coordinator.options().epoch == epoch => {
                self.leave(role, End::HandOver)
            }
            Role::Owner(owner) => {
                bail!(
                    "{} is coordinated here in epoch {}",
                    self.volume.name,
                    owner.coordinator.options().epoch
                )
            }
            // Done before, or never begun: the file system is not mounted here.
            Role::Nobody | Role::Follower { .. } => Ok(()),
        }
    }

    fn follow(
        self: &Arc<Self>,
        role: &mut Role,
        epoch: Epoch,
        owner: &NodeConfig,
        nodes: Vec<NodeConfig>,
    ) -> Result<()> {
        if let Role::Follower { epoch: now, owner: whom, addr, .. } = &*role
            && (*now, *whom, *addr) == (epoch, owner.id, owner.addr)
        {
            self.resume()?;
            self.set_nodes(nodes, Some(owner.id));
            return Ok(());
        }
        if owner.id == self.client.node {
            bail!("a node cannot be its own data server");
        }
        self.not_late(epoch)?;
        self.client.set_offline(false);
        self.leave(role, End::Lost)?;
        self.seen(epoch);
        self.resume()?;
        self.set_nodes(nodes, Some(owner.id));
        self.reach_smb(owner)?;
        let target = link::remote::Target { name: owner.name.clone(), hello: self.client.hello() };
        let port = self.config.control_addr(owner, &self.volume);
        let smb = export::control_pool(&self.config, owner, &self.volume)?;
        let ways = Ways::new(&self.client.control, (owner.id, port), smb, &self.config.local.secrets_dir)?;
        let task = self.runtime.spawn(link::remote::keep(self.client.clone(), target, ways));
        *role = Role::Follower { epoch, owner: owner.id, addr: owner.addr, task };
        Ok(())
    }

    /// By the key the LUN's layer tells a fence from a path that failed.
    fn set_key(&self, key: Option<u64>) {
        if let Some(lun) = self.client.modes.lun() {
            lun.set_reservation_key(key);
        }
    }

    fn reach_smb(&self, owner: &NodeConfig) -> Result<()> {
        let mut smb = self.client.redirector.workers.write();
        match &*smb {
            Some(pool) => {
                let addr = self.config.smb_addr(owner, &self.volume);
                pool.retarget(addr.ip(), addr.port());
            }
            None => *smb = Some(export::pool(&self.config, owner, &self.volume)?),
        }
        Ok(())
    }

    /// The volume is another node's by now.
    pub(crate) fn lose(&self, role: &mut Role) {
        if let Err(error) = self.leave(role, End::Lost) {
            tracing::error!(%error, "leaving the volume");
        }
        *self.role_noted.lock() = role.kind();
    }

    /// Ends what the node is now.
    pub(crate) fn leave(&self, role: &mut Role, how: End) -> Result<()> {
        match std::mem::take(role) {
            Role::Nobody => Ok(()),
            Role::Follower { task, .. } => {
                task.abort();
                self.client.disconnected();
                Ok(())
            }
            Role::Owner(owner) => self.let_go(owner, how),
        }
    }

    fn let_go(&self, owner: Owner, how: End) -> Result<()> {
        let Owner { coordinator, open, local } = owner;
        let epoch = coordinator.options().epoch;
        let began = Instant::now();
        self.place.clear();
        // Block I/O of other nodes first: what they repeat elsewhere must not happen here any more.
        if how == End::Lost {
            self.forget_mount();
            self.heartbeat.lose(epoch);
            self.client.path.suspend_io();
            coordinator.crash();
        }
        if !self.hidden.server.close(&open, DRAIN_LIMIT) {
            self.client.events.report("hand-over", "I/O from other nodes did not complete in time".into());
        }
        let synced = match how {
            End::HandOver => {
                let went = coordinator.hand_over(DRAIN_LIMIT);
                if went.unfinished > 0 {
                    let text = format!(
                        "{} calls did not complete in time; their outcome will be queried later",
                        went.unfinished
                    );
                    self.client.events.report("hand-over", text);
                }
                if let Some(file) = went.missing_sizes.first() {
                    let text = format!(
                        "the node that extends file {file} did not return its size in time; if the size was lost, \
                         that node reports a data-lost event"
                    );
                    self.client.events.report("hand-over", text);
                }
                Some(went.synced)
            }
            End::Stopped => Some(coordinator.stop()),
            End::Lost => None,
        };
        if let Some(Err(errno)) = synced {
            self.forget_mount();
            self.client.events.report("hand-over", format!("the last sync failed: {errno}"));
        }
        self.client.path.suspend_io();
        self.client.path.set_coordinator(false);
        local.end();
        self.client.disconnected();
        if synced == Some(Ok(())) {
            self.client.syncer.written_back(epoch);
        } else {
            // The next Welcome may speak of a later ownership, which ended cleanly.
            self.client.syncer.unsynced_lost(Epoch(epoch.0 + 1));
        }
        self.unmount(coordinator);
        let marked = match self.client.modes.lun().filter(|_| synced == Some(Ok(()))) {
            Some(lun) => csv_lun::label::mark_unused(&lun, epoch),
            None => Ok(()),
        };
        if marked.is_err() || matches!(synced, Some(Err(_))) {
            // csvd has to know of a failed path before it tells the cluster that nobody needs to be fenced.
            self.client.path.check_path();
        }
        marked?;
        let text = match how {
            End::HandOver | End::Stopped => {
                format!("handed over after {} ms, epoch {epoch}", began.elapsed().as_millis())
            }
            End::Lost => format!("this node no longer coordinates {}, epoch {epoch}", self.volume.name),
        };
        self.client.events.report("coordinator-left", text);
        Ok(())
    }

    /// The file system was shut down with data that is not on the LUN. After a power cut the boot is another one, which the
    /// next owner sees by the note; here it is not.
    pub(crate) fn forget_mount(&self) {
        let _ = std::fs::remove_file(mount_note(&self.config, &self.volume.name));
    }

    /// Waits until nothing is under way on the LUN. What never ends there ends with the process.
    pub(crate) fn wait_quiet(&self) {
        let deadline = Instant::now() + RELEASE_LIMIT;
        while !self.client.is_quiet() {
            if Instant::now() >= deadline {
                let text = "I/O on the LUN does not complete; csvfs is exiting, and the kernel will wait for the I/O".into();
                self.client.events.report("io-stuck", text);
                self.end_now();
            }
            std::thread::sleep(RELEASE_STEP);
        }
    }

    /// What this node is now, for csvd, without waiting. While an order is carried out: what it was before, and not suspended,
    /// because there may be a file system that is being mounted or unmounted.
    pub(crate) fn role_status(&self) -> RoleStatus {
        let (mode, _) = self.client.modes.current();
        let role = self.role.try_lock();
        RoleStatus {
            role: role.as_ref().map_or_else(|| *self.role_noted.lock(), |role| role.kind()),
            suspended: role.is_some() && self.client.lease.is_suspended(),
            refused_by_lun: self.client.lease.is_refused_by_lun(),
            path_failed: self.client.modes.has_path_failed(),
            path_stalled: self.client.modes.is_path_stalled(!self.client.files.handles.lock().is_empty()),
            unregistered: self.client.modes.is_unregistered(),
            broken: self.broken.load(Ordering::Acquire),
            life_sign: self.heartbeat.written(),
            grown: self.heartbeat.grown(),
            has_claim: self.client.path.claim.is_held(),
            offline: self.client.chan.is_offline(),
            listens: self.listens.lock().clone(),
            mode,
            control: self.client.control.choice(),
            outlives: self.device.outlives(),
            link_broken_ms: self.client.chan.broken_for_ms(),
            health: self.heartbeat.health.status(&self.client.events),
        }
    }

    /// Gives the last reference up. The heartbeat ends when the file system is unmounted, and this node's
    /// data goes to the device.
    fn unmount(&self, coordinator: Arc<Coordinator>) {
        let weak = Arc::downgrade(coordinator.fs());
        drop(coordinator);
        self.wait_unmounted(&weak);
        self.heartbeat.end();
        self.client.path.use_device();
    }

    fn wait_unmounted(&self, fs: &Weak<csv_coordinator::backing::BackingFs>) {
        let Some(device) = &self.volume.lun else { return };
        if !wait_unmounted(device, || fs.strong_count() > 0) {
            let text = "cannot unmount the file system in time; csvfs is exiting, which unmounts it".into();
            self.client.events.report("unmount-stuck", text);
            self.end_now();
        }
    }

    fn not_late(&self, epoch: Epoch) -> Result<()> {
        let last = *self.last_epoch.lock();
        if epoch < last {
            bail!("a command for epoch {epoch} arrived too late; the volume is in epoch {last}");
        }
        Ok(())
    }

    fn seen(&self, epoch: Epoch) {
        *self.last_epoch.lock() = epoch;
    }
}
