//! The cluster engine on this node: its copy of the database, its voter, its connections, and the loops between them.
//!
//! ```text
//!  other nodes ── net server ── handler ──┬─ raft voter ── machine ── Db ──┬─ agents (one thread per volume) ── csvfs, LUN
//!       ▲                                 └─ heartbeats, reports ──┐       └─ manager (on the leader): verdicts, plan, voters
//!       └────────── Peers: calls, beats ◄──────────────────────────┘        │           │ proposals
//!                                                                groups (one thread) ── resource hosts
//! ```
//!
//! Everything is level-triggered: each loop looks at the database and at what is there, and does the next step; a lost
//! proposal or a crash in between is made up for in the next round. Decisions are pure functions of `csv-cluster`.
//!
//! Failure: a database that fails (disk) stops the node for good: the voter answers nobody, agents stop csvfs's I/O, and
//! the other nodes take over.

pub(crate) mod handler;

use crate::admin::commands::Commands;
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
use crate::node::db::Db;
use crate::node::detector::FailureDetector;
use crate::node::events::Events;
use crate::node::forwarder::EventForwarder;
use crate::node::identity::Identity;
use crate::node::incarnation::Incarnation;
use crate::node::proposer::Proposer;
use crate::node::reports::Reports;
use crate::node::{Callback, LocalNode, NodeControl};
use crate::san::scanner::LunScanner;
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
use csv_types::config::LocalConfig;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// See the module.
pub(crate) struct Engine {
    pub(crate) node: LocalNode,
    pub(crate) volume_requests: Arc<VolumeRequests>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) commands: Commands,
    pub(crate) validator: Validator,
    pub(crate) departure: Departure,
    pub(crate) history: HistoryCopier,
    pub(crate) admission: Admission,
    pub(crate) liveness: Liveness,
    report_changed: Callback,
    pub(crate) group_service: Arc<GroupService>,
    fit: Arc<FitWatch>,
    pub(crate) clients: Arc<Clients>,
    load: Arc<Load>,
    pub(crate) witness_setup: WitnessSetup,
    pub(crate) removal: Removal,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) forwarder: Arc<EventForwarder>,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Peers,
    pub(crate) reports: Arc<Reports>,
    pub(crate) control: NodeControl,
    pub(crate) volumes: Arc<Volumes>,
    scanner: Arc<LunScanner>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) detector: Arc<FailureDetector>,
    secrets: Arc<Secrets>,
    shared: SharedSecrets,
    pub(crate) disk_witness: Arc<DiskWitness>,

    /// The manager looks again.
    planning: Arc<tokio::sync::Notify>,

    pub(crate) routes: Arc<Routes>,
    address_advice: AddressAdvice,

    listener: Arc<Listener>,
}

impl std::ops::Deref for Engine {
    type Target = LocalNode;

    fn deref(&self) -> &LocalNode {
        &self.node
    }
}

impl Engine {
    /// Starts everything for a node that is in a cluster.
    pub(crate) async fn start(
        config: LocalConfig,
        identity: Identity,
        events: Events,
    ) -> Result<Arc<Engine>> {
        let (host_name, is_first_start) = (config.node.clone(), !Incarnation::exists(&config.run_dir));
        // By default it was the machine's, which may have another one by now.
        let config = LocalConfig { node: identity.name.clone(), ..config };
        let secrets = secrets::load(&config)?;
        let peers = Peers::new(secrets.clone(), PeersOptions::default());
        let db = Db::new();
        let consensus = Arc::new(Consensus::start(&config, &identity, db.clone(), peers.clone()).await?);
        let nodes = trust::addresses(&db.read(), &identity.members, config.cluster_port);
        let claim = clones::Claim { identity: &identity, secrets: &secrets, nodes };
        if let Err(error) = claim.verify(&host_name, is_first_start).await {
            consensus.raft().shutdown().await;
            return Err(error);
        }
        let (node, control) = LocalNode::new(
            config.clone(),
            identity.clone(),
            db.clone(),
            events.clone(),
            Arc::new(SystemClock),
        )?;
        let (detector, reports) =
            (Arc::new(FailureDetector::new(node.me())), Arc::new(Reports::new(node.me())));
        let proposer = Proposer::new(node.clone(), consensus.clone());
        let scanner = Arc::<LunScanner>::default();
        let volumes = Arc::new(Volumes::new(node.clone(), scanner.clone()));
        let (groups, routes) =
            (Arc::new(Groups::new()), Arc::new(Routes::new(node.clone(), peers.datagrams())));
        let (fit, load, planning): (Arc<FitWatch>, Arc<Load>, Arc<tokio::sync::Notify>) = Default::default();
        let reporter = Reporter {
            node: node.clone(),
            volumes: volumes.clone(),
            groups: groups.clone(),
            fit: fit.clone(),
            load: load.clone(),
            reports: reports.clone(),
            planning: planning.clone(),
        };
        let group_service = Arc::new(GroupService::new(
            node.clone(),
            proposer.clone(),
            groups.clone(),
            peers.clone(),
            routes.clone(),
        ));
        let disk_witness = Arc::new(DiskWitness::new());
        let view = Arc::new(ClusterView {
            node: node.clone(),
            consensus: consensus.clone(),
            peers: peers.clone(),
            detector: detector.clone(),
            reports: reports.clone(),
            witness: disk_witness.clone(),
        });
        let engine = Arc::new(Engine {
            volume_requests: Arc::new(VolumeRequests {
                node: node.clone(),
                proposer: proposer.clone(),
                view: view.clone(),
                volumes: volumes.clone(),
                host_name,
            }),
            view: view.clone(),
            commands: Commands {
                node: node.clone(),
                consensus: consensus.clone(),
                groups: group_service.clone(),
            },
            validator: Validator {
                node: node.clone(),
                peers: peers.clone(),
                view: view.clone(),
                devices: volumes.clone(),
            },
            departure: Departure {
                node: node.clone(),
                consensus: consensus.clone(),
                proposer: proposer.clone(),
                groups: groups.clone(),
            },
            history: HistoryCopier {
                node: node.clone(),
                proposer: proposer.clone(),
                peers: peers.clone(),
                detector: detector.clone(),
                ledger: &crate::api::LEDGER,
            },
            admission: Admission { node: node.clone(), proposer: proposer.clone() },
            liveness: Liveness {
                node: node.clone(),
                consensus: consensus.clone(),
                proposer: proposer.clone(),
                peers: peers.clone(),
                detector: detector.clone(),
                reports: reports.clone(),
                quorum: control.quorum.clone(),
            },
            report_changed: Arc::new(move || reporter.update()),
            group_service: group_service.clone(),
            fit,
            clients: Arc::default(),
            load,
            witness_setup: WitnessSetup {
                node: node.clone(),
                proposer: proposer.clone(),
                peers: peers.clone(),
            },
            removal: Removal {
                node: node.clone(),
                proposer: proposer.clone(),
                peers: peers.clone(),
                reports: reports.clone(),
                volumes: volumes.clone(),
            },
            book: Arc::new(AddressBook::new(node.clone(), peers.clone(), detector.clone())),
            forwarder: Arc::new(EventForwarder::new(node.clone(), proposer.clone())),
            proposer: proposer.clone(),
            reports: reports.clone(),
            volumes,
            scanner,
            groups,
            consensus: consensus.clone(),
            peers: peers.clone(),
            detector: detector.clone(),
            planning,

            routes,
            address_advice: AddressAdvice::default(),

            listener: Arc::default(),
            node: node.clone(),
            control,
            secrets,
            shared: SharedSecrets::default(),
            disk_witness,
        });
        engine.open().await?;
        Ok(engine)
    }

    async fn open(self: &Arc<Self>) -> Result<()> {
        let addr = listener::first_addr(self)?;
        let handler = Arc::new(handler::NodeHandler(self.clone()));
        let datagrams = Some(self.peers.datagrams());
        let options = ServerOptions { addr, secrets: self.secrets.clone(), handler, datagrams };
        self.listener.start(options).await?;
        self.book.set_peers();
        tokio::spawn(self.clone().follow_database());
        tokio::spawn(Reconciler::run(self.volumes.clone(), self.agent_links()));
        multipath::watch(self, self.volumes.clone());
        iscsi::watch(self, self.volumes.clone(), self.scanner.clone(), self.peers.clone());
        let own = AddressWatch::new(
            self.node.clone(),
            self.consensus.clone(),
            self.secrets.clone(),
            self.address_advice.clone(),
        );
        let engine = self.clone();
        let wake_agents: Callback = Arc::new(move || engine.volumes.wake_all());
        network::watch(
            self,
            self.book.clone(),
            own,
            self.listener.clone(),
            self.routes.clone(),
            wake_agents.clone(),
        );
        hung_paths::watch(self, self.proposer.clone(), self.peers.clone(), self.volumes.clone());
        self.history.clone().watch();
        tokio::spawn(system_disk::announce_failure(self.node.clone(), self.consensus.clone()));
        trim::watch(self, self.proposer.clone(), self.volumes.clone());
        tokio::spawn(
            Manager {
                node: self.node.clone(),
                consensus: self.consensus.clone(),
                liveness: self.liveness.clone(),
                book: self.book.clone(),
                witness: self.disk_witness.clone(),
                planning: self.planning.clone(),
            }
            .run(),
        );
        self.start_membership(self.report_changed.clone(), wake_agents);
        tokio::spawn(version::record(self.node.clone(), self.proposer.clone()));
        let (woken, report_changed) = (self.groups.clone(), self.agent_links().report_changed);
        let volumes = Sources {
            node: self.node.clone(),
            mounts: self.volumes.clone(),
            reports: self.reports.clone(),
            wake: Arc::new(move || woken.wake()),
        };
        groups::start(self.group_service.clone(), volumes, self.forwarder.clone(), report_changed.clone())?;
        tokio::spawn(load::watch_load(
            self.node.clone(),
            self.proposer.clone(),
            self.load.clone(),
            report_changed.clone(),
        ));
        tokio::spawn(fit::watch(self.node.clone(), self.fit.clone(), report_changed));
        clients::watch(self, self.clients.clone(), self.peers.clone());
        let raft = self.consensus.raft().clone();
        let transport = Arc::new(Net::of_witness(self.me(), self.peers.clone(), Some(raft.clone())));
        let (slot, shared) = (self.consensus.witness.clone(), self.disk_witness.clone());
        Driver { node: self.node.clone(), raft, detector: self.detector.clone(), slot, transport, shared }
            .start()?;
        Ok(())
    }

    fn start_membership(&self, report_changed: Callback, wake_agents: Callback) {
        let (node, liveness) = (self.node.clone(), self.liveness.clone());
        let (book, probe) =
            (self.book.clone(), Arc::new(HostProbe::new(liveness.clone(), self.book.clone())));
        let fencing = SelfFencing {
            node: node.clone(),
            raft: self.consensus.raft().clone(),
            proposer: self.proposer.clone(),
            quorum: self.control.quorum.clone(),
            address_advice: self.address_advice.clone(),
            on_change: wake_agents,
        };
        let rejoin = Arc::new(Rejoin {
            node: node.clone(),
            incarnation: self.control.incarnation.clone(),
            volumes: self.volumes.clone(),
            groups: self.groups.clone(),
            report_changed,
            is_checking: AtomicBool::new(false),
        });
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_millis(200));
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            while !node.is_stopping() {
                ticks.tick().await;
                liveness.step(&Input::Tick { at_ms: node.quorum.now_ms() });
                probe.probe_silent();
                fencing.check();
                rejoin.check();
                book.identify_callers();
            }
        });
    }

    fn agent_links(self: &Arc<Self>) -> AgentLinks {
        AgentLinks {
            node: self.node.clone(),
            proposer: self.proposer.clone(),
            reports: self.reports.clone(),
            routes: self.routes.clone(),
            report_changed: self.report_changed.clone(),
        }
    }

    /// Starts the heartbeats, and carries changes of the database to whoever has to act on them.
    async fn follow_database(self: Arc<Self>) {
        let mut changes = self.db.changes();
        let mut rhythm = None;
        loop {
            self.book.set_peers();
            // The disk may be slow.
            let engine = self.clone();
            tokio::task::spawn_blocking(move || engine.shared.update(&engine));
            let (heartbeat_ms, silence_ms) = {
                let settings = &self.db.read().settings;
                (settings.heartbeat_ms, settings.silence_ms())
            };
            if rhythm.replace((heartbeat_ms, silence_ms)) != Some((heartbeat_ms, silence_ms)) {
                let beats = Arc::new(Beats::of(&self.liveness));
                self.peers.start_beats(beats, Duration::from_millis(heartbeat_ms));
            }
            self.volumes.wake_all();
            self.disk_witness.look();
            if self.is_stopping() || changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Ends everything; the engine is of no use afterwards.
    pub(crate) async fn shutdown(&self) {
        self.control.stopping.store(true, Ordering::Release);
        self.volumes.wake_all();
        self.peers.stop_beats();
        self.disk_witness.stop().await;
        self.consensus.raft().shutdown().await;
        self.listener.stop().await;
    }
}
