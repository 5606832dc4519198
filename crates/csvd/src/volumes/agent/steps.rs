//! Executes a step: performs the effects that [`csv_cluster::agent::Executor`] asks for.

use super::{Worker, fence_test, last_key};
use crate::node::proposer::{mark_key, mark_of};
use crate::san::fencing::Fencing;
use crate::volumes::copies;
use anyhow::{Context, Result, bail, ensure};
use csv_api_client::client::ClientError;
use csv_cluster::agent::{Effect, Executor, NO_ABORT_WAIT_MS, Next, Order, Outcome, Seen, Step};
use csv_cluster::db::volume::health::may_register;
use csv_cluster::db::{ClusterDb, Command, Growth, VolumeSettings, check_key, parse_own_key};
use csv_types::admin::{RoleKind, RoleOrder, RoleStatus, TakeOrder};
use csv_types::{Epoch, NodeId};
use std::time::Duration;

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
const NOT_REGISTERED: &str = "this node has not registered";

impl Worker {
    /// `status` is csvfs's when the step was chosen.
    pub(super) fn act(&mut self, step: &Step, status: Option<&RoleStatus>) -> Result<()> {
        let registers = matches!(step, Step::Register { .. });
        if registers && !self.registrations.may_try(self.node.clock.now()) {
            return Ok(());
        }
        if matches!(step, Step::Suspend { .. })
            && self.is_rejected(status)
            && self.registrations.rejected(self.node.clock.now())
        {
            let text = "the LUN keeps rejecting this node right after it registers; redirecting I/O between further attempts. \
                        Check the node's sessions and the reservation on the array";
            self.node.event(&self.name, "not-registered", text.to_owned());
        }
        if registers && self.has_superseded_repair()? {
            bail!("a repair that no longer has the volume to itself is still running on this node");
        }
        if registers || matches!(step, Step::Admit { .. }) {
            if let Some(owner) = copies::unreported_owner(&self.node, &self.reports, &self.name) {
                bail!("{owner} has not reported the volume's state yet");
            }
            if self.refuse_wrong_disk() {
                return Ok(());
            }
            self.stood_at = self.agent.lun.as_ref().and_then(|lun| lun.disk_heartbeat());
        }
        if let (Step::Take { epoch, .. }, Some(why)) = (step, self.agent.wrong_disk()) {
            let (name, node, epoch) = (self.name.clone(), self.node.me(), *epoch);
            return self.propose(Command::VolumeStartFailed { name, epoch, node, why });
        }
        // Before the key is noted, so that a refusal does not use up an admission.
        let mut tested = Ok(());
        if let (Step::Register { generation }, Some(lun)) = (step, &self.agent.lun) {
            let (node, proposer) = (&self.node, &self.proposer);
            tested = fence_test::before_registration(node, proposer, &self.name, lun.path(), *generation);
        }
        let done = tested.and_then(|()| self.execute(step, status));
        // After a failed attempt, the step only requests the next key.
        if registers && (done.is_err() || self.executor.registered().is_some()) {
            self.count_registrations(&done);
        }
        done
    }

    /// The other node's claim precedes this node's admission in the log, so the local database shows it.
    fn has_superseded_repair(&self) -> Result<bool> {
        let name = &self.name;
        let is_running = csv_lun::repair_lock::is_held(&self.node.config.run_dir, name)
            .context("cannot determine whether a repair is running on this node")?;
        Ok(!may_register(&self.node.db.read(), name, self.node.me(), is_running))
    }

    /// After repeated failures the node redirects its I/O for a while.
    fn count_registrations(&mut self, registered: &Result<()>) {
        match registered {
            Ok(()) => self.registrations.succeeded(self.node.clock.now()),
            Err(error) => {
                if self.registrations.failed(self.node.clock.now()) {
                    let text = format!("continuing without the LUN until registration succeeds: {error:#}");
                    self.node.event(&self.name, "not-registered", text);
                }
            }
        }
    }

    fn execute(&mut self, step: &Step, status: Option<&RoleStatus>) -> Result<()> {
        let mut next = self.ask(status, |executor, seen| executor.begin(step, seen))?;
        loop {
            match next {
                Next::Done => return Ok(()),
                Next::Failed(why) => bail!(why),
                Next::Do(effect) => {
                    let outcome = self
                        .try_perform(effect)
                        .unwrap_or_else(|error| Outcome::Failed(format!("{error:#}")));
                    let status = self.agent.csvfs.status();
                    next = self.ask(status.as_ref(), |executor, seen| executor.answer(outcome, seen))?;
                }
            }
        }
    }

    /// Calls the executor with the present state.
    fn ask(
        &mut self,
        status: Option<&RoleStatus>,
        ask: impl FnOnce(&mut Executor, &Seen<'_>) -> Next,
    ) -> Result<Next> {
        let db = self.node.db.read();
        let seen = Seen {
            db: &db,
            volume: db.volumes.get(&self.name).context("the volume no longer exists")?,
            me: self.node.me(),
            incarnation: self.node.incarnation(),
            now_ms: self.node.quorum.now_ms(),
            noted: self.last,
            owns: status.and_then(|status| match status.role {
                RoleKind::Owner { epoch } => Some(epoch),
                RoleKind::Nobody | RoleKind::Follower { .. } => None,
            }),
            in_use: status.is_some_and(|status| !status.suspended && !status.refused_by_lun),
            path_failed: self.agent.path_failed(status),
            broken: status.is_some_and(|status| status.broken),
        };
        Ok(ask(&mut self.executor, &seen))
    }

    fn try_perform(&mut self, effect: Effect) -> Result<Outcome> {
        match effect {
            Effect::SeeNothingLeft => self.agent.nothing_left()?,
            Effect::SeeClosed { epoch } => self.see_closed(epoch)?,
            Effect::Propose(command) => self.propose(*command)?,
            Effect::Confirm => self.confirm()?,
            Effect::Order(order) => return Ok(self.command_csvfs(order)),
            Effect::NoteKey { key } => {
                self.last = Some(key);
                let cluster = self.node.db.read().id;
                last_key::write(&last_key::path(&self.node, &self.name), cluster, self.node.me(), key)?;
            }
            // Reopened, because the paths may have changed.
            Effect::LookForKey { key } => {
                let fencing = self.open_fencing()?;
                let has_key = fencing.has_reservations().then(|| fencing.has_key(key) == Some(true));
                return Ok(has_key.map_or(Outcome::NoReservations, Outcome::Key));
            }
            Effect::Register { key, generation } => {
                let (id, me) = (self.node.db.read().id, self.node.me());
                let older =
                    |key| parse_own_key(id, key).is_some_and(|(node, of)| node == me && of < generation);
                if let Some(note) = self.open_fencing()?.register(key, &older)? {
                    self.node.event(&self.name, "reservation", note);
                }
                self.agent.lun.iter().for_each(|lun| lun.registered(&self.name, key));
            }
            Effect::Unregister { key } => {
                if let Some(lun) = &self.agent.lun {
                    lun.forget_key();
                    lun.fencing()?.unregister(key)?;
                }
            }
            Effect::ReadKeys => return self.read_keys(),
            Effect::Preempt { own, victims } => return self.preempt(own, &victims),
            Effect::Wait { ms } => self.node.clock.sleep(Duration::from_millis(ms)),
        }
        Ok(Outcome::Done)
    }

    /// The paths on which this node registered may have been replaced since.
    fn read_keys(&mut self) -> Result<Outcome> {
        let fencing = self.fencing.as_mut().context(NOT_REGISTERED)?;
        match (fencing.read_keys(), &self.agent.lun) {
            (Err(_), Some(lun)) => {
                fencing.reopen(lun.path());
                fencing.read_keys()
            }
            (read, _) => read,
        }
    }

    fn preempt(&self, own: u64, victims: &[u64]) -> Result<Outcome> {
        let outcome = self.fencing.as_ref().context(NOT_REGISTERED)?.preempt(own, victims)?;
        if outcome == (Outcome::Preempted { landed: false }) {
            let text = format!(
                "the storage may not have aborted in-flight I/O; waiting {} s for it",
                NO_ABORT_WAIT_MS / 1000
            );
            self.node.event(&self.name, "fence", text);
        }
        Ok(outcome)
    }

    /// Sends a command to csvfs.
    fn command_csvfs(&self, order: Order) -> Outcome {
        let takes = matches!(order, Order::Take { .. });
        let done = match order {
            Order::Suspend { reason } => self.agent.csvfs.command(RoleOrder::Suspend { reason }),
            Order::HandOver { epoch } => self.agent.csvfs.command(RoleOrder::HandOver { epoch }),
            Order::Gone { epoch, nodes } => self.agent.csvfs.command(RoleOrder::Gone { epoch, nodes }),
            Order::Follow { epoch, owner } => self.follow(epoch, owner, self.registrations.is_paused()),
            Order::Take { epoch, gone, certain } => {
                self.agent.csvfs.command(RoleOrder::Take(self.take_order(epoch, gone, certain)))
            }
        };
        let Err(error) = done else { return Outcome::Done };
        let why = format!("{error:#}");
        if takes {
            self.node.event(&self.name, "take-failed", why.clone());
        }
        if matches!(error.downcast_ref::<ClientError>(), Some(ClientError::Refused(_))) {
            return Outcome::Refused(why);
        }
        Outcome::Failed(format!("the outcome of a command sent to csvfs is unknown: {why}"))
    }

    pub(super) fn follow(&self, epoch: Epoch, owner: NodeId, unregistered: bool) -> Result<()> {
        let (owner, nodes) = {
            let nodes = self.routes.node_configs(&self.node.db.read());
            (nodes.iter().find(|node| node.id == owner).cloned(), nodes)
        };
        let owner = owner.context("the owner is not a member of the cluster")?;
        let key = self.own_key(&self.node.db.read());
        let wrong_disk = self.agent.wrong_disk();
        self.agent.csvfs.command(RoleOrder::Follow { epoch, owner, nodes, key, unregistered, wrong_disk })
    }

    /// Waits until this node has applied everything that was committed before the call.
    fn confirm(&self) -> Result<()> {
        let property = mark_key(self.node.me());
        let mark = self.proposer.next_mark();
        let value = Some(format!("{} {mark}", self.node.incarnation()));
        self.propose(Command::Property { key: property.clone(), value })?;
        // A greater mark, for another volume, was proposed after this one.
        let is_applied =
            |db: &ClusterDb| db.properties.get(&property).is_some_and(|value| mark_of(value) >= mark);
        let is_current = self.node.runtime.block_on(self.node.db.wait_until(PROPOSE_LIMIT, is_applied));
        ensure!(is_current, "this node's database lags behind");
        Ok(())
    }

    fn take_order(&self, epoch: Epoch, gone: Vec<NodeId>, certain: bool) -> TakeOrder {
        let db = self.node.db.read();
        let settings = VolumeSettings::of(&db, &self.name);
        TakeOrder {
            epoch,
            volume_id: db.volumes.get(&self.name).map(|volume| volume.id),
            key: self.own_key(&db),
            nodes: self.routes.node_configs(&db),
            feature_level: db.feature_level,
            gone,
            certain,
            check: db.properties.contains_key(&check_key(&self.name)),
            grow: match db.growth(&self.name) {
                Some(Growth::Wanted { after, lun_bytes }) if epoch > after => Some(lun_bytes),
                _ => None,
            },
            redirect_all: settings.redirect_all,
            redirect_nodes: settings.redirect_nodes.into_iter().collect(),
            maintenance: settings.maintenance,
        }
    }

    /// Fails until the kernel has finished the unmount that follows csvfs's exit.
    fn see_closed(&self, epoch: Epoch) -> Result<()> {
        let Some(lun) = &self.agent.lun else { return Ok(()) };
        let has_claim = self.agent.csvfs.status().is_some_and(|status| status.has_claim);
        if let Some(user) = lun.user()?.filter(|_| !has_claim) {
            bail!("{} is still in use: {user}", lun.path().display());
        }
        // A file system that was shut down, as in a power cut, is not clean and has no such file.
        let note = self.node.config.state_dir.join(format!("{}.mounted", self.name));
        if self.agent.csvfs.is_absent() && note.exists() {
            lun.mark_unused(epoch)?;
        }
        Ok(())
    }

    fn open_fencing(&mut self) -> Result<&mut Box<dyn Fencing>> {
        let lun = self.agent.lun.as_ref().context("there is no path to the LUN")?;
        Ok(self.fencing.insert(lun.fencing()?))
    }

    pub(super) fn propose(&self, command: Command) -> Result<()> {
        self.proposer.propose_blocking(command, PROPOSE_LIMIT)?;
        Ok(())
    }
}
