//! Keeps csvfs and the database informed of changes that need no step. What fails is repeated in the next round.

use super::{Worker, growth, health};
use crate::volumes::copies;
use csv_cluster::agent::Step;
use csv_cluster::db::VolumeSettings;
use csv_types::admin::{RoleKind, RoleOrder, RoleStatus};
use csv_types::{LifeSign, Reason};

impl Worker {
    /// Runs when csvfs has the role that it should.
    pub(super) fn notify_all(&mut self, status: Option<&RoleStatus>) {
        self.notify_nodes(status);
        if let Err(error) = self.act(&Step::Wait, status) {
            tracing::debug!(%error, "csvfs is told again which nodes are down");
        }
        self.notify_hung(status);
        self.notify_registered(status);
        self.watch_disk(status);
        self.notify_wrong_disk(status);
        self.notify_control(status);
        self.note_sign(status);
        let grown = status.and_then(|status| growth::outcome(&self.node.db.read(), &self.name, status));
        if let Some(command) = grown
            && let Err(error) = self.propose(command)
        {
            tracing::debug!(%error, "the cluster is told again that the volume has grown");
        }
    }

    /// Records what csvfs knows of its file system. True when `step` is a handover that must not happen.
    pub(super) fn report_health(&self, step: &Step, status: Option<&RoleStatus>) -> bool {
        // Nothing may delay the steps that stop I/O or fence.
        let may_wait = matches!(step, Step::Wait | Step::HandOver { .. } | Step::Close { .. });
        let Some(status) = status.filter(|_| may_wait) else { return false };
        let (name, me, now_unix_ms) = (&self.name, self.node.me(), self.proposer.cluster_ms());
        let commands = {
            let db = self.node.db.read();
            let record =
                status.health.iter().flat_map(|told| health::record(&db, name, told, me, now_unix_ms));
            record.chain(health::cancel_move(&db, name, status, me)).collect::<Vec<_>>()
        };
        // This node's database may lag behind these commands, so the step is chosen again.
        let must_wait = !commands.is_empty() && matches!(step, Step::HandOver { .. });
        if let Err(error) = commands.into_iter().try_for_each(|command| self.propose(command)) {
            tracing::debug!(%error, "the state of the file system is reported again");
        }
        must_wait
    }

    /// Passes changes of the nodes and addresses to a csvfs that has a role.
    fn notify_nodes(&mut self, status: Option<&RoleStatus>) {
        let role = match status.map(|status| status.role) {
            Some(role @ (RoleKind::Owner { .. } | RoleKind::Follower { .. })) => role,
            Some(RoleKind::Nobody) | None => return,
        };
        let now = {
            let db = self.node.db.read();
            (role, RoleOrder::Nodes { nodes: self.routes.node_configs(&db), feature_level: db.feature_level })
        };
        if self.sent_nodes.as_ref() != Some(&now) && self.agent.csvfs.command(now.1.clone()).is_ok() {
            self.sent_nodes = Some(now);
        }
        let listen = self.node.own_addresses(&self.node.db.read());
        if let Some(listens) = status.map(|status| &status.listens)
            && !listen.iter().all(|addr| listens.contains(addr))
            && let Err(error) = self.agent.csvfs.command(RoleOrder::Listen { at: listen })
        {
            tracing::debug!(%error, "csvfs is told again where to listen");
        }
    }

    /// The coordinator need not wait for a csvfs that its csvd reports as hung.
    fn notify_hung(&mut self, status: Option<&RoleStatus>) {
        let Some(RoleKind::Owner { epoch }) = status.map(|status| status.role) else { return };
        let now = (epoch, self.reports.hung_nodes(&self.name));
        if self.sent_hung != now
            && self.agent.csvfs.command(RoleOrder::Hung { epoch, nodes: now.1.clone() }).is_ok()
        {
            self.sent_hung = now;
        }
    }

    /// Tells csvfs when it can use the LUN again.
    fn notify_registered(&self, status: Option<&RoleStatus>) {
        let Some(RoleStatus { role: RoleKind::Follower { epoch, owner }, unregistered: true, .. }) = status
        else {
            return;
        };
        if self.executor.registered().is_some()
            && let Err(error) = self.follow(*epoch, *owner, false)
        {
            tracing::debug!(%error, "csvfs is told again that the LUN can be used");
        }
    }

    /// A csvfs that an earlier csvd started may use the disk.
    fn notify_wrong_disk(&self, status: Option<&RoleStatus>) {
        let Some(RoleStatus { role: RoleKind::Follower { epoch, owner }, mode, .. }) = status else { return };
        if mode.reason == Reason::None
            && self.agent.wrong_disk().is_some()
            && let Err(error) = self.follow(*epoch, *owner, false)
        {
            tracing::debug!(%error, "csvfs is told again that its disk is not the LUN");
        }
    }

    /// Passes on the administrator's choice of transport for the control protocol.
    fn notify_control(&self, status: Option<&RoleStatus>) {
        let Some(has) = status.map(|status| status.control) else { return };
        let by = VolumeSettings::of(&self.node.db.read(), &self.name).control;
        if by != has
            && let Err(error) = self.agent.csvfs.command(RoleOrder::Control { by })
        {
            tracing::debug!(%error, "csvfs is told again which way the control protocol is to take");
        }
    }

    /// Applications wait for the next owner of a volume, unless the administrator has taken it offline.
    pub(super) fn notify_offline(&self, status: Option<&RoleStatus>) {
        let Some(has) = status.map(|status| status.offline) else { return };
        let on = {
            let db = self.node.db.read();
            let volume = db.volumes.get(&self.name);
            volume.is_some_and(|volume| !volume.want_online && !volume.state.owned())
        };
        if on != has
            && let Err(error) = self.agent.csvfs.command(RoleOrder::Offline { on })
        {
            tracing::debug!(%error, "csvfs is told again whether the volume is offline by order");
        }
    }

    /// Records the disk heartbeat for the next owner. See [`copies`].
    fn note_sign(&mut self, status: Option<&RoleStatus>) {
        let Some(sign) = status.and_then(|status| status.life_sign) else { return };
        if let Some(sign) = self.notes.due(sign, self.node.clock.now()) {
            self.record_sign(sign);
        }
    }

    pub(super) fn record_sign(&self, sign: LifeSign) {
        let command = copies::sign_note(&self.node.db.read(), &self.name, sign);
        // The next note makes up for a lost one.
        if let Some(command) = command
            && let Err(error) = self.propose(command)
        {
            tracing::debug!(%error, "how far the volume has come is not noted");
        }
    }
}
