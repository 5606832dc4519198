//! The agents of three nodes on one volume, with a fake csvfs each and one fake LUN. The tests act as the manager.

mod fakes;

use super::{Agent, AgentLinks, Worker};
use crate::network::routes::Routes;
use crate::node::testing::{TestCluster, TestNode};
use crate::node::{Clock, Reports};
use csv_cluster::agent::NO_ABORT_WAIT_MS;
use csv_cluster::db::{Command, MemberState, Volume, VolumeState, reservation_key};
use csv_cluster::failover::NodeReport;
use csv_cluster::timers::Timers;
use csv_requests::testbed::{Bed, n};
use csv_types::admin::RoleKind;
use csv_types::{Epoch, VolumeId};
use fakes::{Action, Fake, World};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const VOLUME: &str = "V";
const TICK: Duration = Duration::from_millis(100);

struct Rig {
    nodes: BTreeMap<u32, (TestNode, Worker)>,
    reports: Arc<Reports>,
    world: Arc<Mutex<World>>,
    cluster: TestCluster,
}

impl Rig {
    /// The volume is assigned to n2, and no agent has run yet.
    fn new(world: World) -> Rig {
        let (cluster, world) = (TestCluster::new(&Bed::nodes(3)), Arc::new(Mutex::new(world)));
        let (name, id, fs) = (VOLUME.into(), VolumeId(uuid::Uuid::from_u128(1)), "xfs".into());
        cluster.apply(Command::VolumeAdd { name, id, fs, preferred: Vec::new(), label_epoch: Epoch(0) });
        let mut rig = Rig { nodes: BTreeMap::new(), reports: Arc::new(Reports::new(n(0))), world, cluster };
        (1..=3).for_each(|node| rig.start_csvd(node));
        rig.assign(2);
        rig
    }

    /// The volume is online on n2, and the journal is empty.
    fn online(world: World) -> Rig {
        let mut rig = Rig::new(world);
        rig.run_for(2_000);
        rig.assert_owner(2);
        rig.world.lock().journal.clear();
        rig
    }

    fn start_csvd(&mut self, number: u32) {
        let (started, clock) = (self.cluster.start(n(number)), self.cluster.clock.clone());
        let fake = Fake { node: number, world: self.world.clone(), clock: clock.clone() };
        let agent = Agent::new(VOLUME, Box::new(fake.clone()), Some(Box::new(fake)), clock);
        let links = AgentLinks {
            node: started.node.clone(),
            proposer: started.proposer.clone(),
            reports: self.reports.clone(),
            routes: Arc::new(Routes::new(started.node.clone(), Default::default())),
            report_changed: Arc::new(|| {}),
        };
        self.nodes.insert(number, (started, Worker::new(Arc::new(agent), links)));
    }

    fn run_for(&mut self, ms: u64) {
        let end_ms = self.cluster.clock.boot_ms() + ms;
        while self.cluster.clock.boot_ms() < end_ms {
            for (number, (_, worker)) in &mut self.nodes {
                worker.round();
                let volumes = [(VOLUME.to_owned(), worker.agent.report())].into();
                self.reports.store(n(*number), &NodeReport { volumes, ..NodeReport::default() });
            }
            self.cluster.clock.sleep(TICK);
        }
    }

    fn volume(&self) -> Volume {
        self.cluster.db.read().volumes[VOLUME].clone()
    }

    /// The key of the node's present admission.
    fn key(&self, node: u32) -> u64 {
        let generation = self.volume().members[&n(node)].generation;
        reservation_key(self.cluster.db.read().id, n(node), generation)
    }

    fn assign(&self, to: u32) {
        let (name, from_epoch) = (VOLUME.into(), self.volume().epoch);
        self.cluster.apply(Command::VolumeAssign { name, from_epoch, to: n(to), reason: "test".into() });
    }

    /// n2 falls silent, and its volume goes to n1.
    fn fail_over(&mut self) {
        self.nodes.remove(&2);
        self.cluster.apply(Command::NodeDown {
            node: n(2),
            incarnation: 1,
            reason: "test".into(),
            planned: false,
        });
        self.assign(1);
    }

    /// The position in the journal, and the time, of the first such action.
    fn find(&self, node: u32, action: &Action) -> Option<(usize, u64)> {
        let world = self.world.lock();
        let at = world.journal.iter().position(|(_, by, done)| (*by, done) == (node, action))?;
        Some((at, world.journal[at].0))
    }

    #[track_caller]
    fn assert_order(&self, actions: &[(u32, Action)]) {
        let found = Vec::from_iter(actions.iter().map(|(node, action)| self.find(*node, action)));
        assert!(found[0].is_some() && found.is_sorted(), "{:?}", self.world.lock().journal);
    }

    /// The volume is online there, and all other nodes that run follow that one.
    #[track_caller]
    fn assert_owner(&self, owner: u32) {
        let (Volume { state, owner: recorded, epoch, .. }, world) = (self.volume(), self.world.lock());
        assert_eq!((state, recorded), (VolumeState::Online, Some(n(owner))), "{:?}", world.journal);
        for node in self.nodes.keys() {
            let role = if *node == owner {
                RoleKind::Owner { epoch }
            } else {
                RoleKind::Follower { epoch, owner: n(owner) }
            };
            assert_eq!((world.csvfs[node].role, world.csvfs[node].suspended), (role, false), "n{node}");
        }
    }
}

#[test]
fn csvfs_starts_only_with_a_registered_key() {
    let mut rig = Rig::new(World::default());
    rig.run_for(2_000);
    rig.assert_owner(2);
    for node in 1..=3 {
        rig.assert_order(&[(node, Action::Register(rig.key(node))), (node, Action::Start)]);
    }
    rig.assert_order(&[(2, Action::Take { certain: true }), (3, Action::Follow(2))]);
}

#[test]
fn the_previous_owner_is_fenced_before_the_takeover() {
    let mut rig = Rig::online(World::default());
    let (key, epoch) = (rig.key(2), rig.volume().epoch);
    rig.fail_over();
    rig.run_for(1_000);
    rig.assert_owner(1);
    rig.assert_order(&[
        (1, Action::Preempt(key)),
        (1, Action::Take { certain: true }),
        (3, Action::Follow(1)),
    ]);
    assert!(rig.volume().epoch > epoch);
    assert_eq!(rig.volume().members[&n(2)].state, MemberState::Fenced);
    assert_eq!(rig.world.lock().keys, [rig.key(1), rig.key(3)].into());
}

#[test]
fn a_takeover_waits_for_writes_that_the_array_cannot_abort() {
    let mut rig = Rig::online(World::default());
    let key = rig.key(2);
    rig.world.lock().cannot_abort = true;
    rig.fail_over();
    rig.run_for(NO_ABORT_WAIT_MS + 1_000);
    rig.assert_owner(1);
    let (_, fenced_ms) = rig.find(1, &Action::Preempt(key)).unwrap();
    let (_, taken_ms) = rig.find(1, &Action::Take { certain: true }).unwrap();
    assert!(taken_ms >= fenced_ms + NO_ABORT_WAIT_MS);
}

#[test]
fn no_takeover_follows_a_fence_that_failed() {
    let mut rig = Rig::online(World::default());
    rig.world.lock().refuses_preempt = true;
    rig.fail_over();
    rig.run_for(60_000);
    assert!(rig.world.lock().journal.iter().all(|(_, _, action)| !matches!(action, Action::Take { .. })));
    assert!(matches!(rig.volume().state, VolumeState::Starting { .. }));
    assert!(rig.nodes[&1].1.agent.report().problem.unwrap().contains("the array refuses"));
    rig.world.lock().refuses_preempt = false;
    rig.run_for(2_000);
    rig.assert_owner(1);
}

#[test]
fn a_registration_that_keeps_failing_pauses() {
    let mut rig = Rig::new(World { refuses_register: true, ..World::default() });
    rig.run_for(60_000);
    let is_attempt =
        |(_, node, action): &&(_, u32, Action)| *node == 1 && matches!(action, Action::Register(_));
    let attempts = rig.world.lock().journal.iter().filter(is_attempt).count();
    assert!((5..15).contains(&attempts), "{attempts}");
    rig.world.lock().refuses_register = false;
    rig.run_for(15_000);
    assert!(rig.world.lock().keys.contains(&rig.key(1)));
}

#[test]
fn without_reservations_a_takeover_waits_for_the_lease() {
    let mut rig = Rig::online(World { has_no_reservations: true, ..World::default() });
    let wait_ms = Timers::of(&rig.cluster.db.read()).fence_wait_ms;
    rig.fail_over();
    rig.run_for(wait_ms - 500);
    assert_eq!(rig.find(1, &Action::Take { certain: false }), None);
    rig.run_for(1_500);
    rig.assert_owner(1);
    assert!(rig.find(1, &Action::Take { certain: false }).is_some());
}

#[test]
fn a_handover_fences_no_node() {
    let mut rig = Rig::online(World::default());
    let (keys, epoch) = (rig.world.lock().keys.clone(), rig.volume().epoch);
    rig.cluster.apply(Command::VolumeRelease {
        name: VOLUME.into(),
        epoch,
        to: Some(n(1)),
        reason: "test".into(),
    });
    rig.run_for(1_000);
    rig.assert_owner(1);
    rig.assert_order(&[(2, Action::HandOver), (1, Action::Take { certain: true }), (2, Action::Follow(1))]);
    assert_eq!(rig.world.lock().keys, keys);
}

#[test]
fn a_fenced_data_server_returns_under_a_new_key() {
    let mut rig = Rig::online(World::default());
    let (old, Volume { epoch, members, .. }) = (rig.key(3), rig.volume());
    let (name, generation) = (VOLUME.into(), members[&n(3)].generation);
    rig.cluster.apply(Command::VolumeFence { name, epoch, node: n(3), generation, reason: "test".into() });
    rig.run_for(2_000);
    rig.assert_owner(2);
    rig.assert_order(&[(2, Action::Preempt(old)), (2, Action::Gone(3))]);
    rig.assert_order(&[(3, Action::Suspend), (3, Action::Register(rig.key(3))), (3, Action::Follow(2))]);
    assert!(rig.key(3) != old && !rig.world.lock().keys.contains(&old));
}

#[test]
fn a_node_without_quorum_stops_its_io() {
    let mut rig = Rig::online(World::default());
    rig.nodes[&2].0.set_quorum(false);
    rig.run_for(200);
    assert!(rig.find(2, &Action::Suspend).is_some());
    let agent = &rig.nodes[&2].1.agent;
    assert!(agent.is_quiet() && !agent.does_io());
}

#[test]
fn an_owner_that_has_lost_its_key_stops_and_never_registers_it_again() {
    let mut rig = Rig::online(World::default());
    let key = rig.key(2);
    rig.world.lock().keys.remove(&key);
    rig.run_for(1_200);
    assert!(rig.find(2, &Action::Suspend).is_some());
    rig.run_for(10_000);
    assert_eq!(rig.find(2, &Action::Register(key)), None);
}

#[test]
fn a_restart_of_csvd_disturbs_nothing() {
    let mut rig = Rig::online(World::default());
    rig.start_csvd(2);
    rig.run_for(10_000);
    rig.assert_owner(2);
    assert_eq!(rig.world.lock().journal, []);
}
