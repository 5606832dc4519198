//! What the daemon is at one moment: a node of a cluster, with its engine, or a machine that waits to become one.

use crate::consensus::forced_start;
use crate::engine::Engine;
use crate::groups::processes::stop_previous_hosts;
use crate::membership::self_fencing::in_control;
use crate::membership::{backup, departure, join};
use crate::network::trust::WITNESS_NODE;
use crate::node::clock::unix_ms;
use crate::node::events::Events;
use crate::node::identity::{self, Identity};
use crate::supervisor::process::end_leftovers;
use crate::volumes::keys::Reservation;
use crate::witness::node::{self, WitnessNode};
use anyhow::{Context, Result, bail};
use csv_types::config::LocalConfig;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use tokio::runtime::Runtime;
use uuid::Uuid;

/// For the groups of a cluster that this node abandons to go offline. Each resource has its own timeout, which ends it sooner.
const OFFLINE_LIMIT: Duration = Duration::from_secs(600);

/// For the only voter to elect itself.
const LEAD_LIMIT: Duration = Duration::from_secs(20);

/// How long a shutdown waits for programs that the cluster does not manage to close their files, as csvd.service does.
const OTHER_PROGRAMS_S: u64 = 30;

/// See the module.
pub(crate) struct Daemon {
    pub(crate) config: LocalConfig,
    pub(crate) events: Events,
    runtime: Runtime,
    engine: RwLock<Option<Arc<Engine>>>,
    /// `csvd --witness`: this machine is to be a witness node, and no node.
    as_witness: bool,
    witness: Mutex<Option<Arc<WitnessNode>>>,
    /// Why there is no engine although there is an identity.
    broken: Mutex<Option<String>>,
    /// One change of membership at a time.
    changing: Mutex<()>,
}

impl Daemon {
    /// Starts the engine, if this machine is in a cluster. A database that cannot be used is told, not mended.
    pub(crate) fn start(config: LocalConfig, events: Events, as_witness: bool) -> Result<Arc<Daemon>> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .thread_name("csvd-net")
            .build()
            .context("cannot start the network threads")?;
        let daemon = Arc::new(Daemon {
            config,
            events,
            runtime,
            engine: RwLock::new(None),
            as_witness,
            witness: Mutex::new(None),
            broken: Mutex::new(None),
            changing: Mutex::new(()),
        });
        match Identity::load(&daemon.config.state_dir) {
            Ok(None) => {}
            Ok(Some(identity)) if daemon.as_witness => daemon.start_witness(identity),
            Ok(Some(identity)) if identity.node == WITNESS_NODE => {
                daemon.note_broken(&anyhow::anyhow!("it is a witness node: start csvd with --witness"));
            }
            Ok(Some(identity)) => match daemon.start_engine(identity) {
                Ok(engine) => daemon.set(Some(engine)),
                Err(error) => daemon.note_broken(&error),
            },
            Err(error) => daemon.note_broken(&error),
        }
        Ok(daemon)
    }

    fn start_engine(&self, identity: Identity) -> Result<Arc<Engine>> {
        self.runtime.block_on(Engine::start(self.config.clone(), identity, self.events.clone()))
    }

    /// Why this node is in a cluster and takes no part, if so.
    fn broken(&self) -> Option<String> {
        self.broken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn start_witness(&self, identity: Identity) {
        match self.runtime.block_on(node::start(&self.config, identity)) {
            Ok(witness) => {
                *self.witness.lock().unwrap_or_else(PoisonError::into_inner) = Some(witness);
            }
            Err(error) => self.note_broken(&error),
        }
    }

    fn note_broken(&self, error: &anyhow::Error) {
        let text = format!("this node does not take part in its cluster: {error:#}");
        tracing::error!("{text}");
        self.event("cluster-not-started", text.clone());
        // Resources and a csvfs of an earlier csvd: nobody would tell them when this node is given up.
        stop_previous_hosts(&self.config.run_dir);
        end_leftovers(&self.config.run_dir);
        *self.broken.lock().unwrap_or_else(PoisonError::into_inner) = Some(text);
    }

    pub(crate) fn event(&self, kind: &str, message: String) {
        self.events.add("", kind, message);
    }

    /// Does csvd do what it has to? Why not, if not.
    pub(crate) fn in_control(&self) -> Result<(), String> {
        self.engine
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .map_or(Ok(()), |engine| in_control(engine, &engine.volumes, &engine.groups))
    }

    fn set(&self, engine: Option<Arc<Engine>>) {
        *self.engine.write().unwrap_or_else(PoisonError::into_inner) = engine;
    }

    /// The engine; the error says why there is none.
    pub(crate) fn engine(&self) -> Result<Arc<Engine>> {
        if let Some(engine) = &*self.engine.read().unwrap_or_else(PoisonError::into_inner) {
            return Ok(engine.clone());
        }
        if let Some(not_started) = self.broken() {
            bail!(csv_node_tools::node::NotStarted { not_started });
        }
        if let Some(witness) = &*self.witness.lock().unwrap_or_else(PoisonError::into_inner) {
            return Err(node::only_a_witness(witness));
        }
        if self.as_witness {
            bail!(
                "{} is not a witness yet: run `csvctl quorum set --node` on a cluster node, then pass the \
                 token to `csvctl cluster join` here",
                self.config.node
            );
        }
        bail!(
            "{} is in no cluster: create one with `csvctl cluster create NAME`, or join one with `csvctl cluster join TOKEN`",
            self.config.node
        )
    }

    /// Runs something of the engine's from a thread that may wait.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    fn not_in_cluster(&self) -> Result<()> {
        if let Ok(engine) = self.engine() {
            bail!(
                "{} is in cluster {} already; run `csvctl cluster leave` to remove it",
                self.config.node,
                engine.identity.cluster_name
            );
        }
        if let Some(broken) = self.broken() {
            bail!("{broken}");
        }
        if let Some(witness) = &*self.witness.lock().unwrap_or_else(PoisonError::into_inner) {
            bail!(
                "this host is already the witness node of cluster {}; run `csvctl cluster leave` to remove it",
                witness.identity.cluster_name
            );
        }
        Ok(())
    }

    /// `csvctl cluster create`.
    pub(crate) fn create(&self, name: &str, id: Option<Uuid>, settings: Vec<(String, String)>) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        self.not_in_cluster()?;
        if self.as_witness {
            bail!("this csvd is running as a witness; start it without --witness");
        }
        let (identity, init) = join::prepare(&self.config, name, id, settings)?;
        let engine = self.start_engine(identity.clone())?;
        if let Err(error) =
            self.runtime.block_on(join::initialize(&engine.consensus, self.config.cluster_port, init))?
        {
            self.runtime.block_on(engine.shutdown());
            identity::set_aside(&self.config.state_dir, unix_ms())?;
            return Err(error.into());
        }
        identity.save(&self.config.state_dir)?;
        self.event(
            "cluster-created",
            format!("cluster {name} was created with this node as its first member"),
        );
        self.set(Some(engine));
        Ok(())
    }

    /// `csvctl cluster join`.
    pub(crate) fn join(&self, token: &str) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        self.not_in_cluster()?;
        if self.as_witness {
            let identity = self.runtime.block_on(join::join_as_witness(&self.config, token))?;
            let witness = self.runtime.block_on(node::start(&self.config, identity))?;
            let text = format!("this host is the witness node of cluster {}", witness.identity.cluster_name);
            self.event("cluster-joined", text);
            *self.witness.lock().unwrap_or_else(PoisonError::into_inner) = Some(witness);
            return Ok(());
        }
        let admitted = self.runtime.block_on(join::ask_to_join(&self.config, token, false))?;
        let engine = self.start_engine(admitted.keep(&self.config)?)?;
        self.event("cluster-joined", format!("this node joined cluster {}", engine.identity.cluster_name));
        self.set(Some(engine));
        Ok(())
    }

    /// `csvctl cluster leave`.
    pub(crate) fn leave(&self) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(witness) = self.witness.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // The cluster takes its vote away when it does not answer.
            self.runtime.block_on(witness.shutdown());
            return self.forget_cluster(Some(witness.identity.cluster_id));
        }
        let engine = self.engine()?;
        self.runtime.block_on(engine.departure.drain())?;
        engine.history.hand_over();
        self.runtime.block_on(engine.departure.hand_vote_over())?;
        engine.control.incarnation.make_last();
        self.runtime.block_on(engine.groups.stop_all(departure::LIMIT));
        engine.volumes.stop_all();
        self.runtime.block_on(engine.departure.evict_self())?;
        self.end(&engine);
        self.forget_cluster(Some(engine.identity.cluster_id))
    }

    /// `csvctl cluster destroy`.
    pub(crate) fn destroy(&self) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let engine = self.engine()?;
        if engine.db.read().nodes.len() > 1 {
            bail!("the cluster has other nodes: run `csvctl cluster leave` on them first, or evict them");
        }
        self.runtime.block_on(engine.groups.stop_all(OFFLINE_LIMIT));
        engine.volumes.stop_all();
        // Nobody is left who would take them off, and another cluster could not write the LUNs.
        let back = engine.volumes.return_keys(&[], Reservation::Ends);
        tracing::info!(volumes = back.len(), "the cluster's keys were removed from its LUNs");
        self.end(&engine);
        self.forget_cluster(None)
    }

    /// `csvctl cluster rejoin`: the cluster lets this machine in anew, under its name; then what it has is put aside.
    pub(crate) fn rejoin(&self, token: &str, discard: bool) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let former = self.engine().ok();
        if let Some(engine) = former.as_ref().filter(|engine| !discard && engine.quorum.cut_off().is_none()) {
            bail!(
                "{} is in cluster {} and its database is intact; run `csvctl cluster leave` to remove it. If \
                 that cluster was restored or force-started elsewhere and this node is running separately, use \
                 `--discard` to discard its database",
                self.config.node,
                engine.identity.cluster_name
            );
        }
        let admitted = self.runtime.block_on(join::ask_to_join(&self.config, token, true))?;
        if let Some(engine) = former {
            self.runtime.block_on(engine.groups.stop_all(OFFLINE_LIMIT));
            engine.volumes.stop_all();
            self.runtime.block_on(engine.shutdown());
            self.set(None);
        }
        // The new life has another number and another key: nothing of the former one may use them.
        stop_previous_hosts(&self.config.run_dir);
        end_leftovers(&self.config.run_dir);
        match admitted.keep(&self.config).and_then(|identity| self.start_engine(identity)) {
            Ok(engine) => self.take_part(engine, "cluster-rejoined", "rejoined"),
            Err(error) => {
                self.note_broken(&error);
                return Err(error);
            }
        }
        Ok(())
    }

    /// `csvctl cluster restore`.
    pub(crate) fn restore(&self, path: &Path, others_are_down: bool) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.broken().is_none() {
            self.not_in_cluster()?;
        }
        let db = backup::read(path)?;
        let engine =
            self.start_engine(self.runtime.block_on(backup::restore(&self.config, db, others_are_down))?)?;
        let leads =
            engine.consensus.raft().wait_for(LEAD_LIMIT, |metrics| metrics.role == csv_raft::Role::Leader);
        if self.runtime.block_on(leads).is_err() {
            tracing::warn!("the restored cluster has no leader yet");
        }
        self.take_part(engine, "cluster-restored", "was restored as the only node of");
        Ok(())
    }

    fn take_part(&self, engine: Arc<Engine>, kind: &str, did: &str) {
        *self.broken.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.event(kind, format!("this node {did} cluster {}", engine.identity.cluster_name));
        self.set(Some(engine));
    }

    /// `csvctl cluster start --force`: this node alone becomes the cluster, whatever the others have. It is noted here and done
    /// when csvd has started anew.
    pub(crate) fn force_start(&self, name: &str) -> Result<()> {
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let engine = self.engine()?;
        if engine.identity.cluster_name != name {
            bail!("this node is in cluster {}, not in {name}", engine.identity.cluster_name);
        }
        if engine.quorum.cut_off().is_none() || engine.in_contact() {
            bail!("cluster {name} has quorum according to this node: a forced start is not needed");
        }
        forced_start::note(&self.config.state_dir)?;
        self.event("start-forced", format!("cluster {name} is being started by force on this node alone"));
        forced_start::start_anew();
        Ok(())
    }

    fn end(&self, engine: &Arc<Engine>) {
        self.runtime.block_on(engine.shutdown());
        self.set(None);
    }

    /// `others_have`: the cluster, when it goes on without this machine. Then nothing of its database is kept here.
    fn forget_cluster(&self, others_have: Option<Uuid>) -> Result<()> {
        let aside = identity::set_aside(&self.config.state_dir, unix_ms())?;
        let aside = aside
            .filter(|_| others_have.is_none())
            .map_or_else(String::new, |aside| format!("; the old database is {}", aside.display()));
        self.event("cluster-left", format!("this node is no longer in a cluster{aside}"));
        csv_net::remove_secrets(&self.config.secrets_dir);
        others_have.map_or(Ok(()), |cluster| identity::wipe(&self.config.state_dir, cluster))
    }

    /// The first half of a clean stop: groups move to other nodes, and those that are left go offline. At a shutdown
    /// it comes before libvirt ends, and the second half after that.
    ///
    /// # Errors
    /// This node is in no cluster.
    pub(crate) fn stop_groups(&self) -> Result<()> {
        self.runtime.block_on(self.engine()?.departure.end_groups());
        Ok(())
    }

    /// A clean stop: after [`Daemon::stop_groups`] csvfs ends, and the others are told.
    pub(crate) fn stop(&self) {
        if let Some(witness) = self.witness.lock().unwrap_or_else(PoisonError::into_inner).take() {
            self.runtime.block_on(witness.shutdown());
        }
        // A second request waits for the first one.
        let _one = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(engine) = self.engine().ok().filter(|engine| !engine.is_stopping()) else { return };
        self.runtime.block_on(engine.departure.end_groups());
        engine.control.incarnation.make_last();
        crate::api::LEDGER.helpers.end();
        self.runtime.block_on(engine.departure.release_roles());
        let to_fence = engine.volumes.stop_for_exit();
        if engine.groups.is_quiet()
            && let Err(error) = engine.control.incarnation.retire()
        {
            tracing::warn!("{error:#}");
        }
        let return_keys = || engine.volumes.return_keys(&to_fence, Reservation::Stays);
        self.runtime.block_on(engine.departure.say_goodbye(return_keys));
        self.runtime.block_on(engine.shutdown());
    }

    /// Stops this node if the database says so, and returns whether it has.
    pub(crate) fn stop_if_ordered(&self) -> bool {
        if !self
            .engine()
            .is_ok_and(|engine| engine.quorum.cut_off().is_none() && engine.departure.is_ordered())
        {
            return false;
        }
        let _in_a_cluster = self.stop_groups();
        if let Err(error) = csv_node_tools::open_files::wait(&self.config, OTHER_PROGRAMS_S, true) {
            tracing::warn!("cannot tell whether other programs use the volumes: {error:#}");
        }
        self.stop();
        true
    }
}
