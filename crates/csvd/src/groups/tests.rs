//! The group drivers of two nodes, with fake resource hosts. The tests act as the manager.

use super::availability::{Mounts, Sources};
use super::checkpoints::Checkpoints;
use super::driver::{Driver, Ports};
use super::hosts::HostId;
use super::processes::{Adopted, HostProcess, Launcher};
use super::status::Publisher;
use super::{Groups, Message};
use crate::node::testing::{TestCluster, TestNode};
use crate::node::{Clock, EventForwarder, LocalNode, Reports};
use csv_cluster::db::{Command, GroupState, MoveCause, MoveKind, ResourcePolicy};
use csv_requests::testbed::{Bed, n};
use csv_resource_host::api::NodeInfo;
use csv_resource_host::client::{ClientError, HostEvent};
use csv_resource_host::protocol::{Entry, Found, FromHost, Outcome, ToHost};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(20);

#[derive(Default)]
struct World {
    /// Each start and stop, such as "n1 start disk".
    journal: Vec<String>,
    /// The resources that run, with their nodes. They outlive their hosts.
    running: BTreeSet<(u32, String)>,
    /// The host that was started last on each node.
    hosts: BTreeMap<u32, FakeHost>,
    leases: u32,
}

/// Both the launcher and a host, which replies immediately.
#[derive(Clone)]
struct FakeHost {
    node: u32,
    id: HostId,
    driver: SyncSender<Message>,
    world: Arc<Mutex<World>>,
}

impl FakeHost {
    fn emit(&self, event: HostEvent) {
        assert!(self.driver.send(Message::Host { id: self.id, event }).is_ok());
    }

    fn execute(&self, name: &str, entry: &Entry) {
        let (mut world, resource) = (self.world.lock(), (self.node, name.to_owned()));
        let done = match entry {
            Entry::Online => world.running.insert(resource).then_some("start"),
            Entry::Offline => world.running.remove(&resource).then_some("stop"),
            Entry::Terminate => world.running.remove(&resource).then_some("kill"),
            Entry::IsAlive | Entry::Control { .. } => None,
        };
        world.journal.extend(done.map(|verb| format!("n{} {verb} {name}", self.node)));
    }
}

impl Launcher for FakeHost {
    fn list(&self) -> Vec<String> {
        Vec::new()
    }

    fn adopt(&self, _id: HostId, _name: &str, _node: &NodeInfo) -> Result<Option<Adopted>, ClientError> {
        Ok(None)
    }

    fn start(&self, id: HostId, _name: String, _node: NodeInfo) -> std::io::Result<()> {
        let host = FakeHost { id, ..self.clone() };
        self.world.lock().hosts.insert(self.node, host.clone());
        assert!(self.driver.send(Message::HostUp { id, result: Ok(Box::new(host)) }).is_ok());
        Ok(())
    }
}

impl HostProcess for FakeHost {
    fn send(&self, message: ToHost) {
        let (call, name, reply) = match message {
            ToHost::Open { call, spec, .. } => {
                let online = self.world.lock().running.contains(&(self.node, spec.name.clone()));
                (call, spec.name, json!(Found { online, why: String::new() }))
            }
            ToHost::Call { call, name, entry } => {
                self.execute(&name, &entry);
                (call, name, Value::Null)
            }
            ToHost::Close { call, name } => (call, name, Value::Null),
            ToHost::Lease { .. } | ToHost::Ping => {
                self.world.lock().leases += u32::from(message != ToHost::Ping);
                return self.emit(HostEvent::Said(FromHost::Beat { stuck: Vec::new() }));
            }
            ToHost::Hello { .. } | ToHost::Cancel { .. } | ToHost::Polls { .. } | ToHost::End => return,
        };
        self.emit(HostEvent::Said(FromHost::Answer { call, name, outcome: Outcome::Done(reply) }));
    }

    fn kill(self: Box<Self>) {}
}

struct NoVolumes;

impl Mounts for NoVolumes {
    fn csvfs_pids(&self) -> BTreeMap<String, Option<i32>> {
        BTreeMap::new()
    }

    fn update_links(&self, _node: &LocalNode) {}

    fn missing_links(&self) -> Vec<String> {
        Vec::new()
    }
}

struct Rig {
    nodes: BTreeMap<u32, (TestNode, Driver, Publisher)>,
    world: Arc<Mutex<World>>,
    cluster: TestCluster,
}

impl Rig {
    /// The group "web", in which "app" depends on "disk", is assigned to n1. No driver has run yet.
    fn new() -> Rig {
        let mut bed = Bed::nodes(2);
        bed.group("web", &[("disk", "GenericScript", ""), ("app", "GenericScript", "disk")]);
        bed.want("web");
        bed.assign("web", 1);
        let mut rig = Rig { nodes: BTreeMap::new(), world: Arc::default(), cluster: TestCluster::new(&bed) };
        (1..=2).for_each(|node| rig.start_csvd(node));
        rig
    }

    fn online() -> Rig {
        let mut rig = Rig::new();
        assert_eq!(rig.run_for(1_000), ["n1 start disk", "n1 start app"]);
        assert_eq!(rig.state(), GroupState::Online);
        rig
    }

    fn start_csvd(&mut self, number: u32) {
        let (started, groups) = (self.cluster.start(n(number)), Arc::new(Groups::new()));
        let (node, proposer) = (started.node.clone(), started.proposer.clone());
        let (mounts, reports) = (Arc::new(NoVolumes), Arc::new(Reports::new(n(number))));
        let host =
            FakeHost { node: number, id: 0, driver: groups.messages.clone(), world: self.world.clone() };
        let ports = Ports {
            launcher: Box::new(host),
            volumes: Sources { node: node.clone(), mounts, reports, wake: Arc::new(|| {}) },
            checkpoints: Arc::new(Checkpoints::new(node.clone(), proposer.clone(), groups.clone())),
            migrate: Box::new(|order| panic!("the group has no VM: {order:?}")),
        };
        let inbox = groups.inbox.lock().take().unwrap();
        let driver = Driver::new(proposer.clone(), groups.clone(), inbox, ports, Arc::new(|| {}));
        let forwarder = Arc::new(EventForwarder::new(node.clone(), proposer.clone()));
        let publisher = Publisher { node, proposer, groups, forwarder, sent: BTreeMap::new() };
        self.nodes.insert(number, (started, driver, publisher));
    }

    /// Returns the starts and stops of that time.
    fn run_for(&mut self, ms: u64) -> Vec<String> {
        let end_ms = self.cluster.clock.boot_ms() + ms;
        while self.cluster.clock.boot_ms() < end_ms {
            for (_, driver, publisher) in self.nodes.values_mut() {
                driver.round();
                self.cluster.runtime.block_on(async {
                    tokio::task::yield_now().await;
                    publisher.publish().await;
                });
            }
            self.cluster.clock.sleep(TICK);
        }
        std::mem::take(&mut self.world.lock().journal)
    }

    fn state(&self) -> GroupState {
        self.cluster.db.read().groups["web"].state.clone()
    }

    fn emit_on_n1(&self, event: HostEvent) {
        self.world.lock().hosts[&1].emit(event);
    }

    fn crash(&self, name: &str) {
        self.world.lock().running.remove(&(1, name.to_owned()));
        self.emit_on_n1(HostEvent::Said(FromHost::Failed { name: name.into(), why: "it exited".into() }));
    }
}

#[test]
fn nothing_starts_until_the_database_is_known_to_be_current() {
    let mut rig = Rig::new();
    rig.nodes[&1].0.set_leader(false);
    assert!(rig.run_for(5_000).is_empty());
    rig.nodes[&1].0.set_leader(true);
    assert_eq!(rig.run_for(2_000), ["n1 start disk", "n1 start app"]);
}

#[test]
fn a_resource_restarts_after_its_delay_and_a_second_failure_fails_the_group() {
    let (mut rig, delay_ms) = (Rig::online(), ResourcePolicy::default().restart_delay_ms);
    rig.crash("app");
    assert!(rig.run_for(delay_ms - 100).is_empty());
    assert_eq!(rig.run_for(1_000), ["n1 start app"]);
    assert_eq!(rig.state(), GroupState::Online);
    assert!(rig.nodes[&1].0.has_event("resource-restarted"));
    rig.crash("app");
    assert!(!rig.run_for(10_000).contains(&"n1 start app".to_owned()));
    assert!(matches!(rig.state(), GroupState::Failed { .. }), "{:?}", rig.state());
}

#[test]
fn a_failure_is_forgotten_after_the_restart_period() {
    let mut rig = Rig::online();
    for _ in 0..2 {
        rig.crash("app");
        assert_eq!(rig.run_for(1_000), ["n1 start app"]);
        for _ in 0..=ResourcePolicy::default().restart_period_ms / 10_000 {
            rig.cluster.clock.sleep(Duration::from_secs(10));
            assert!(rig.run_for(40).is_empty());
        }
    }
}

#[test]
fn a_restart_includes_the_resources_that_depend_on_it() {
    let mut rig = Rig::online();
    rig.crash("disk");
    assert_eq!(rig.run_for(2_000), ["n1 stop app", "n1 start disk", "n1 start app"]);
}

#[test]
fn the_next_resource_host_adopts_what_runs() {
    let mut rig = Rig::online();
    let first = rig.world.lock().hosts[&1].id;
    rig.emit_on_n1(HostEvent::Gone { why: "it crashed".into() });
    assert!(rig.run_for(5_000).is_empty());
    assert!(rig.world.lock().hosts[&1].id > first);
    assert!(rig.nodes[&1].0.has_event("resource-host-ended"));
    assert_eq!(rig.state(), GroupState::Online);
}

#[test]
fn a_node_without_quorum_kills_its_resources_and_renews_no_lease() {
    let mut rig = Rig::online();
    let leases = rig.world.lock().leases;
    rig.nodes[&1].0.set_quorum(false);
    assert_eq!(rig.run_for(2_000), ["n1 kill app", "n1 kill disk"]);
    assert_eq!(rig.world.lock().leases, leases);
    assert!(rig.nodes[&1].1.groups.is_quiet());
}

#[test]
fn a_group_stops_on_its_owner_before_it_starts_on_the_next() {
    let mut rig = Rig::online();
    let (name, generation) = ("web".into(), rig.cluster.db.read().groups["web"].generation);
    let (to, how, cause) = (Some(n(2)), MoveKind::Shutdown, MoveCause::Order);
    rig.cluster.apply(Command::GroupRelease { name, generation, to, how, reason: "test".into(), cause });
    assert_eq!(rig.run_for(2_000), ["n1 stop app", "n1 stop disk", "n2 start disk", "n2 start app"]);
    assert_eq!((rig.state(), rig.cluster.db.read().groups["web"].owner), (GroupState::Online, to));
}
