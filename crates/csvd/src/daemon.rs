//! Changes of this host's membership: each starts or stops the node's parts in the right order.

use crate::consensus::forced_start;
use crate::groups::processes::stop_previous_hosts;
use crate::host_role::HostRole;
use crate::membership::history::HistoryCopier;
use crate::membership::{backup, departure, join};
use crate::network::trust::WITNESS_NODE;
use crate::node::{Events, Identity, identity, unix_ms};
use crate::parts::{LEDGER, Parts};
use crate::supervisor::process::stop_leftovers;
use crate::volumes::keys::Reservation;
use crate::witness::node;
use anyhow::{Context, Result, bail};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use uuid::Uuid;

/// For the groups of a cluster that this node abandons to go offline. Each resource also has its own timeout.
const OFFLINE_LIMIT: Duration = Duration::from_secs(600);

/// For the only voter to elect itself.
const LEAD_LIMIT: Duration = Duration::from_secs(20);

/// How long a shutdown waits for programs that the cluster does not manage to close their files, as csvd.service does.
const OTHER_PROGRAMS_S: u64 = 30;

pub(crate) struct Daemon {
    pub(crate) role: Arc<HostRole<Parts>>,
    pub(crate) runtime: Runtime,
    config: LocalConfig,
    changing: Mutex<()>,
}

impl Daemon {
    /// Starts the node or the witness, if this host is in a cluster. An unusable database is reported, not repaired.
    pub(crate) fn start(config: LocalConfig, events: Events, as_witness: bool) -> Result<Arc<Daemon>> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .thread_name("csvd-net")
            .build()
            .context("cannot start the network threads")?;
        let role = Arc::new(HostRole::new(config.clone(), events, as_witness));
        let daemon = Arc::new(Daemon { role, runtime, config, changing: Mutex::new(()) });
        let (role, config) = (&daemon.role, &daemon.config);
        let started = Identity::load(&config.state_dir).and_then(|identity| match identity {
            None => Ok(()),
            Some(identity) if as_witness => {
                let witness = daemon.runtime.block_on(node::start(config, identity));
                witness.map(|witness| role.set_witness(witness))
            }
            Some(identity) if identity.node == WITNESS_NODE => {
                bail!("it is a witness node: start csvd with --witness")
            }
            Some(identity) => {
                let name = identity.cluster_name.clone();
                daemon.start_parts(identity).map(|parts| role.set_node(parts, name))
            }
        });
        if let Err(error) = started {
            role.note_broken(&error);
        }
        Ok(daemon)
    }

    fn start_parts(&self, identity: Identity) -> Result<Arc<Parts>> {
        self.runtime.block_on(Parts::start(self.config.clone(), identity, self.role.events.clone()))
    }

    pub(crate) fn create(&self, name: &str, id: Option<Uuid>, settings: Vec<(String, String)>) -> Result<()> {
        let _one = self.changing.lock();
        self.role.not_in_cluster()?;
        if self.role.as_witness {
            bail!("this csvd is running as a witness; start it without --witness");
        }
        let (identity, init) = join::prepare(&self.config, name, id, settings)?;
        let parts = self.start_parts(identity.clone())?;
        let initialized = join::initialize(&parts.liveness.consensus, self.config.cluster_port, init);
        if let Err(error) = self.runtime.block_on(initialized)? {
            self.runtime.block_on(parts.shutdown());
            identity::set_aside(&self.config.state_dir, unix_ms())?;
            return Err(error.into());
        }
        identity.save(&self.config.state_dir)?;
        let text = format!("cluster {name} was created with this node as its first member");
        self.role.event("cluster-created", text);
        self.role.set_node(parts, name.to_owned());
        Ok(())
    }

    pub(crate) fn join(&self, token: &str) -> Result<()> {
        let _one = self.changing.lock();
        self.role.not_in_cluster()?;
        if self.role.as_witness {
            let identity = self.runtime.block_on(join::join_as_witness(&self.config, token))?;
            let witness = self.runtime.block_on(node::start(&self.config, identity))?;
            let text = format!("this host is the witness node of cluster {}", witness.identity.cluster_name);
            self.role.event("cluster-joined", text);
            self.role.set_witness(witness);
            return Ok(());
        }
        let admitted = self.runtime.block_on(join::ask_to_join(&self.config, token, false))?;
        let parts = self.start_parts(admitted.keep(&self.config)?)?;
        self.role
            .event("cluster-joined", format!("this node joined cluster {}", admitted.grant.cluster_name));
        self.role.set_node(parts, admitted.grant.cluster_name.clone());
        Ok(())
    }

    pub(crate) fn leave(&self) -> Result<()> {
        let _one = self.changing.lock();
        // The cluster removes its vote when it stops responding.
        if let Some(cluster) = self.role.stop_witness(&self.runtime) {
            return self.role.forget_cluster(Some(cluster));
        }
        let parts = self.role.node()?;
        self.runtime.block_on(parts.departure.drain())?;
        HistoryCopier::new(&parts.liveness, &LEDGER).hand_over();
        self.runtime.block_on(parts.departure.hand_vote_over())?;
        parts.control.incarnation.make_last();
        self.runtime.block_on(parts.groups.stop_all(departure::LIMIT));
        parts.volumes.stop_all();
        self.runtime.block_on(parts.departure.evict_self())?;
        self.runtime.block_on(parts.shutdown());
        self.role.clear_node();
        self.role.forget_cluster(Some(parts.node.identity.cluster_id))
    }

    pub(crate) fn destroy(&self) -> Result<()> {
        let _one = self.changing.lock();
        let parts = self.role.node()?;
        if parts.node.db.read().nodes.len() > 1 {
            bail!("the cluster has other nodes: run `csvctl cluster leave` on them first, or evict them");
        }
        self.runtime.block_on(parts.groups.stop_all(OFFLINE_LIMIT));
        parts.volumes.stop_all();
        // No other node could remove the keys, and they would keep another cluster from writing the LUNs.
        let back = parts.volumes.return_keys(&[], Reservation::Ends);
        tracing::info!(volumes = back.len(), "the cluster's keys were removed from its LUNs");
        self.runtime.block_on(parts.shutdown());
        self.role.clear_node();
        self.role.forget_cluster(None)
    }

    /// The cluster admits this host again under its name, and its previous state is moved aside.
    pub(crate) fn rejoin(&self, token: &str, discard: bool) -> Result<()> {
        let _one = self.changing.lock();
        let former = self.role.node().ok();
        if let Some(parts) = former.as_ref().filter(|parts| !discard && parts.node.quorum.cut_off().is_none())
        {
            bail!(
                "{} is in cluster {} and its database is intact; run `csvctl cluster leave` to remove it. If \
                 that cluster was restored or force-started elsewhere and this node is running separately, use \
                 `--discard` to discard its database",
                self.config.node,
                parts.node.identity.cluster_name
            );
        }
        let admitted = self.runtime.block_on(join::ask_to_join(&self.config, token, true))?;
        if let Some(parts) = former {
            self.runtime.block_on(parts.groups.stop_all(OFFLINE_LIMIT));
            parts.volumes.stop_all();
            self.runtime.block_on(parts.shutdown());
            self.role.clear_node();
        }
        // The new node has another number and key, which no process of the previous one may use.
        stop_previous_hosts(&self.config.run_dir);
        stop_leftovers(&self.config.run_dir);
        let started = admitted.keep(&self.config).and_then(|identity| self.start_parts(identity));
        let parts = started.inspect_err(|error| self.role.note_broken(error))?;
        let name = parts.node.identity.cluster_name.clone();
        self.role.event("cluster-rejoined", format!("this node rejoined cluster {name}"));
        self.role.set_node(parts, name);
        Ok(())
    }

    pub(crate) fn restore(&self, path: &Path, others_are_down: bool) -> Result<()> {
        let _one = self.changing.lock();
        if self.role.broken().is_none() {
            self.role.not_in_cluster()?;
        }
        let db = backup::read(path)?;
        let parts =
            self.start_parts(self.runtime.block_on(backup::restore(&self.config, db, others_are_down))?)?;
        let raft = parts.liveness.consensus.raft();
        let leads = raft.wait_for(LEAD_LIMIT, |metrics| metrics.role == csv_raft::Role::Leader);
        if self.runtime.block_on(leads).is_err() {
            tracing::warn!("the restored cluster has no leader yet");
        }
        let name = parts.node.identity.cluster_name.clone();
        self.role
            .event("cluster-restored", format!("this node was restored as the only node of cluster {name}"));
        self.role.set_node(parts, name);
        Ok(())
    }

    /// Records that this node alone is to become the cluster, and restarts csvd to do that.
    pub(crate) fn force_start(&self, name: &str) -> Result<()> {
        let _one = self.changing.lock();
        let parts = self.role.node()?;
        if parts.node.identity.cluster_name != name {
            bail!("this node is in cluster {}, not in {name}", parts.node.identity.cluster_name);
        }
        if parts.node.quorum.cut_off().is_none() || parts.node.in_contact() {
            bail!("cluster {name} has quorum according to this node: a forced start is not needed");
        }
        forced_start::note(&self.config.state_dir)?;
        self.role
            .event("start-forced", format!("cluster {name} is being started by force on this node alone"));
        forced_start::restart_csvd();
        Ok(())
    }

    /// A graceful stop: groups first, then csvfs, and then the other nodes are informed.
    pub(crate) fn stop(&self) {
        self.role.stop_witness(&self.runtime);
        // A second request waits for the first one.
        let _one = self.changing.lock();
        let Some(parts) = self.role.node().ok().filter(|parts| !parts.node.is_stopping()) else { return };
        self.runtime.block_on(parts.departure.end_groups());
        parts.control.incarnation.make_last();
        LEDGER.helpers.end();
        self.runtime.block_on(parts.departure.release_roles());
        let to_fence = parts.volumes.stop_for_exit();
        if parts.groups.is_quiet()
            && let Err(error) = parts.control.incarnation.retire()
        {
            tracing::warn!("{error:#}");
        }
        let return_keys = || parts.volumes.return_keys(&to_fence, Reservation::Stays);
        self.runtime.block_on(parts.departure.announce_stop(return_keys));
        self.runtime.block_on(parts.shutdown());
    }

    /// Stops this node if the database says so, and returns whether it has.
    pub(crate) fn stop_if_ordered(&self) -> bool {
        let Ok(parts) = self.role.node() else { return false };
        if parts.node.quorum.cut_off().is_some() || !parts.departure.is_ordered() {
            return false;
        }
        self.runtime.block_on(parts.departure.end_groups());
        if let Err(error) = csv_node_tools::open_files::wait(&self.config, OTHER_PROGRAMS_S, true) {
            tracing::warn!("cannot tell whether other programs use the volumes: {error:#}");
        }
        self.stop();
        true
    }
}
