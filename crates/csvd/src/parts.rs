//! Builds the parts of a node and starts their loops. Only this file, `main`, the daemon and the two dispatchers see all of them.
//!
//! Every loop is level-triggered: it compares the database with the actual state and takes one step, so the next round makes up for a lost
//! proposal or a crash. If the database fails, the node stops for good, and the other nodes take over.

use crate::admin::commands::Commands;
use crate::admin::peer_service::{PeerService, Reply};
use crate::admin::validation::Validator;
use crate::admin::view::ClusterView;
use crate::admin::volume_requests::VolumeRequests;
use crate::consensus::Consensus;
use crate::consensus::transport::Net;
use crate::groups::availability::Sources;
use crate::groups::clients::{self, Clients};
use crate::groups::fit::{self, FitWatch};
use crate::groups::service::GroupService;
use crate::groups::{self, Groups};
use crate::membership::admission::Admission;
use crate::membership::departure::Departure;
use crate::membership::heartbeats::{Beats, Liveness};
use crate::membership::history::HistoryCopier;
use crate::membership::host_probe::HostProbe;
use crate::membership::load::{self, Load};
use crate::membership::manager::Manager;
use crate::membership::rejoin::Rejoin;
use crate::membership::reporter::Reporter;
use crate::membership::self_fencing::SelfFencing;
use crate::membership::{system_disk, version};
use crate::network::address_book::AddressBook;
use crate::network::listener::{self, Listener};
use crate::network::own_address::{AddressAdvice, AddressWatch};
use crate::network::routes::Routes;
use crate::network::secrets::{self, SharedSecrets};
use crate::network::{self, clones, trust};
use crate::node::clock::SystemClock;
use crate::node::{
    Callback, Db, EventForwarder, Events, FailureDetector, Identity, Incarnation, LocalNode, NodeControl,
    Proposer, Reports,
};
use crate::node_requests;
use crate::san::{iscsi, multipath};
use crate::volumes::agent::AgentLinks;
use crate::volumes::reconcile::Reconciler;
use crate::volumes::removal::Removal;
use crate::volumes::{Volumes, hung_paths, trim};
use crate::witness::driver::{DiskWitness, Driver};
use crate::witness::setup::WitnessSetup;
use anyhow::Result;
use csv_cluster::membership::Input;
use csv_net::{Peers, PeersOptions, Secrets, ServerOptions};
use csv_tasks::Ledger;
use csv_types::config::LocalConfig;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::Notify;

/// Between checks of heartbeats and quorum.
const TICK: Duration = Duration::from_millis(200);

/// The operations of this process. Other nodes query their progress.
pub(crate) static LEDGER: LazyLock<Ledger> = LazyLock::new(Ledger::default);

pub(crate) struct Parts {
    pub(crate) node: LocalNode,
    pub(crate) control: NodeControl,
    pub(crate) liveness: Liveness,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) routes: Arc<Routes>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) group_service: Arc<GroupService>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) forwarder: Arc<EventForwarder>,
    pub(crate) volume_requests: Arc<VolumeRequests>,
    pub(crate) commands: Commands,
    pub(crate) validator: Validator,
    pub(crate) removal: Removal,
    pub(crate) witness_setup: WitnessSetup,
    pub(crate) admission: Admission,
    pub(crate) departure: Departure,
    listener: Arc<Listener>,
}

impl Parts {
    pub(crate) async fn start(config: LocalConfig, identity: Identity, events: Events) -> Result<Arc<Parts>> {
        let (host_name, is_first_start) = (config.node.clone(), !Incarnation::exists(&config.run_dir));
        // The name defaults to the host's, which may have changed since the node joined.
        let config = LocalConfig { node: identity.name.clone(), ..config };
        let secrets = secrets::load(&config)?;
        let (peers, db) = (Peers::new(secrets.clone(), PeersOptions::default()), Db::new());
        let consensus = Arc::new(Consensus::start(&config, &identity, db.clone(), peers.clone()).await?);
        let nodes = trust::addresses(&db.read(), &identity.members, config.cluster_port);
        let claim = clones::Claim { identity: &identity, secrets: &secrets, nodes };
        if let Err(error) = claim.verify(&host_name, is_first_start).await {
            consensus.raft().shutdown().await;
            return Err(error);
        }
        let (node, control) = LocalNode::new(config, identity, db, events, Arc::new(SystemClock))?;
        let parts = Arc::new(Parts::new(node, control, consensus, peers, host_name));
        let woken = parts.volumes.clone();
        let wake_agents: Callback = Arc::new(move || woken.wake_all());
        parts.serve(secrets.clone(), wake_agents.clone()).await?;
        let planning = Arc::new(Notify::new());
        let report_changed = parts.start_reports(planning.clone());
        parts.start_volumes(report_changed.clone());
        parts.start_membership(secrets, planning, wake_agents, report_changed.clone());
        parts.start_groups_and_witness(report_changed)?;
        Ok(parts)
    }

    fn new(
        node: LocalNode,
        control: NodeControl,
        consensus: Arc<Consensus>,
        peers: Peers,
        host_name: String,
    ) -> Parts {
        let (proposer, quorum) = (Proposer::new(node.clone(), consensus.clone()), control.quorum.clone());
        let detector = Arc::new(FailureDetector::new(node.me()));
        let reports = Arc::new(Reports::new(node.me()));
        let routes = Arc::new(Routes::new(node.clone(), peers.datagrams()));
        let (volumes, groups) = (Arc::new(Volumes::new(node.clone())), Arc::new(Groups::new()));
        let liveness = Liveness { node, consensus, proposer, peers, detector, reports, quorum };
        let Liveness { node, consensus, peers, detector, reports, .. } = liveness.clone();
        let witness = Arc::new(DiskWitness::new());
        let view = Arc::new(ClusterView { node, consensus, peers, detector, reports, witness });
        let (node, consensus) = (|| liveness.node.clone(), || liveness.consensus.clone());
        let (proposer, peers) = (|| liveness.proposer.clone(), || liveness.peers.clone());
        let service =
            Arc::new(GroupService::new(node(), proposer(), groups.clone(), peers(), routes.clone()));
        Parts {
            book: Arc::new(AddressBook::new(node(), peers(), liveness.detector.clone())),
            forwarder: Arc::new(EventForwarder::new(node(), proposer())),
            volume_requests: Arc::new(VolumeRequests {
                node: node(),
                proposer: proposer(),
                view: view.clone(),
                volumes: volumes.clone(),
                host_name,
            }),
            commands: Commands { node: node(), consensus: consensus(), groups: service.clone() },
            validator: Validator {
                node: node(),
                peers: peers(),
                view: view.clone(),
                devices: volumes.clone(),
            },
            removal: Removal {
                node: node(),
                proposer: proposer(),
                peers: peers(),
                reports: liveness.reports.clone(),
                volumes: volumes.clone(),
            },
            witness_setup: WitnessSetup { node: node(), proposer: proposer(), peers: peers() },
            admission: Admission { node: node(), proposer: proposer() },
            departure: Departure {
                node: node(),
                consensus: consensus(),
                proposer: proposer(),
                groups: groups.clone(),
            },
            node: node(),
            group_service: service,
            clients: Arc::default(),
            listener: Arc::default(),
            control,
            liveness,
            view,
            routes,
            volumes,
            groups,
        }
    }

    /// Starts the server and the heartbeats, and passes changes of the database on.
    async fn serve(self: &Arc<Self>, secrets: Arc<Secrets>, on_report: Callback) -> Result<()> {
        let (addr, parts) = (listener::first_addr(&self.node)?, self.clone());
        let (liveness, book, admission) = (self.liveness.clone(), self.book.clone(), self.admission.clone());
        let dispatch =
            Box::new(move |json| Box::pin(node_requests::answer_node(parts.clone(), json)) as Reply);
        let handler = Arc::new(PeerService { liveness, book, admission, on_report, dispatch });
        let datagrams = Some(self.liveness.peers.datagrams());
        self.listener.start(ServerOptions { addr, secrets, handler, datagrams }).await?;
        self.book.set_peers();
        let (parts, shared, mut timers) = (self.clone(), Arc::<SharedSecrets>::default(), None);
        tokio::spawn(self.node.clone().on_each_change(move |node| {
            parts.book.set_peers();
            // The disk may be slow.
            let (shared, local) = (shared.clone(), node.clone());
            tokio::task::spawn_blocking(move || shared.update(&local));
            let (heartbeat_ms, silence_ms) = {
                let settings = &node.db.read().settings;
                (settings.heartbeat_ms, settings.silence_ms())
            };
            if timers.replace((heartbeat_ms, silence_ms)) != Some((heartbeat_ms, silence_ms)) {
                let beats = Arc::new(Beats::of(&parts.liveness));
                parts.liveness.peers.start_beats(beats, Duration::from_millis(heartbeat_ms));
            }
            parts.volumes.wake_all();
            parts.view.witness.db_changed();
        }));
        Ok(())
    }

    /// Returns the call that updates this node's report.
    fn start_reports(&self, planning: Arc<Notify>) -> Callback {
        let Liveness { node, proposer, reports, .. } = self.liveness.clone();
        let (volumes, groups) = (self.volumes.clone(), self.groups.clone());
        let (fit, load) = (Arc::<FitWatch>::default(), Arc::<Load>::default());
        let reporter =
            Reporter { node, volumes, groups, fit: fit.clone(), load: load.clone(), reports, planning };
        let update: Callback = Arc::new(move || reporter.update());
        tokio::spawn(load::watch_load(self.node.clone(), proposer, load, update.clone()));
        tokio::spawn(fit::watch(self.node.clone(), fit, update.clone()));
        update
    }

    fn start_volumes(&self, report_changed: Callback) {
        let Liveness { node, proposer, peers, reports, .. } = self.liveness.clone();
        let (volumes, routes) = (&self.volumes, self.routes.clone());
        multipath::watch(&node, volumes.clone());
        iscsi::watch(&node, volumes.clone(), volumes.scanner.clone(), peers.clone());
        hung_paths::watch(&node, proposer.clone(), peers, volumes.clone());
        trim::watch(&node, proposer.clone(), volumes.clone());
        let links = AgentLinks { node, proposer, reports, routes, report_changed };
        tokio::spawn(Reconciler::run(volumes.clone(), links));
    }

    fn start_membership(
        &self,
        secrets: Arc<Secrets>,
        planning: Arc<Notify>,
        wake_agents: Callback,
        report_changed: Callback,
    ) {
        let Liveness { node, consensus, proposer, quorum, .. } = self.liveness.clone();
        let (book, liveness, advice) = (self.book.clone(), self.liveness.clone(), AddressAdvice::default());
        let own = AddressWatch::new(node.clone(), consensus.clone(), secrets, advice.clone());
        let (listener, routes) = (self.listener.clone(), self.routes.clone());
        network::watch(&node, book.clone(), own, listener, routes, wake_agents.clone());
        HistoryCopier::new(&liveness, &LEDGER).watch();
        tokio::spawn(system_disk::announce_failure(node.clone(), consensus.clone()));
        tokio::spawn(version::record(node.clone(), proposer.clone()));
        let (raft, witness) = (consensus.raft().clone(), self.view.witness.clone());
        let manager = Manager {
            node: node.clone(),
            consensus,
            liveness: liveness.clone(),
            book: book.clone(),
            witness,
            planning,
        };
        tokio::spawn(manager.run());
        let probe = Arc::new(HostProbe::new(liveness.clone(), book.clone()));
        let fencing =
            SelfFencing { node: node.clone(), raft, proposer, quorum, advice, on_change: wake_agents };
        let (volumes, groups) = (self.volumes.clone(), self.groups.clone());
        let (incarnation, is_checking) = (self.control.incarnation.clone(), AtomicBool::new(false));
        let rejoin = Arc::new(Rejoin { node, incarnation, volumes, groups, report_changed, is_checking });
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(TICK);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            while !liveness.node.is_stopping() {
                ticks.tick().await;
                liveness.step(&Input::Tick { at_ms: liveness.node.quorum.now_ms() });
                probe.probe_silent();
                fencing.check();
                rejoin.check();
                book.identify_callers();
            }
        });
    }

    fn start_groups_and_witness(&self, report_changed: Callback) -> Result<()> {
        let Liveness { node, consensus, peers, detector, reports, .. } = self.liveness.clone();
        let (mounts, woken) = (self.volumes.clone(), self.groups.clone());
        let volumes = Sources { node: node.clone(), mounts, reports, wake: Arc::new(move || woken.wake()) };
        groups::start(self.group_service.clone(), volumes, self.forwarder.clone(), report_changed)?;
        clients::watch(&node, self.clients.clone(), peers.clone());
        let (raft, slot) = (consensus.raft().clone(), consensus.witness.clone());
        let transport = Arc::new(Net::of_witness(node.me(), peers, Some(raft.clone())));
        Driver { node, raft, detector, slot, transport, shared: self.view.witness.clone() }.start()
    }

    /// Stops all loops, the voters and the server. Volumes and groups stay as they are.
    pub(crate) async fn shutdown(&self) {
        self.control.stopping.store(true, Ordering::Release);
        self.volumes.wake_all();
        self.liveness.peers.stop_beats();
        self.view.witness.stop().await;
        self.liveness.consensus.raft().shutdown().await;
        self.listener.stop().await;
    }
}
