//! The beginning: a cluster that was made before.

use super::{Event, Mend, Sim};
use crate::bugs::Bugs;
use crate::csvd::volume_name;
use crate::faults::{GUESTS, Plan};
use crate::invariants::Oracle;
use crate::node::Node;
use crate::raft_model::{Disk, Entry, Payload, Voter};
use crate::rng::Rng;
use crate::world::clock::{Clock, START_UNIX_MS};
use crate::world::lun::Lun;
use crate::world::network::Network;
use crate::world::witness_lun::WitnessLun;
use csv_cluster::db::{
    ClusterDb, Command, GroupPolicy, Init, NewNode, NewResource, QuorumConfig, ResourcePolicy, Secrets,
    Witness,
};
use csv_cluster::quorum::VoterId;
use csv_types::{Epoch, NodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use uuid::Uuid;

fn new_node(number: u32) -> NewNode {
    NewNode {
        name: format!("n{number}"),
        addr: std::net::Ipv4Addr::from(0x0a00_0000 + number).into(),
        feature_level: csv_cluster::db::FEATURE_LEVEL,
        version: "1".into(),
        cert_sha256: String::new(),
    }
}

/// A group with one resource, wanted online.
fn new_group(name: &str, kind: &str) -> [Command; 3] {
    let policy = ResourcePolicy { restart_threshold: 3, retry_after_ms: 5_000, ..ResourcePolicy::default() };
    let resource = NewResource {
        name: format!("the-{name}"),
        kind: kind.into(),
        group: name.into(),
        properties: BTreeMap::new(),
        depends: String::new(),
        possible: Vec::new(),
        policy,
        checkpoints: Vec::new(),
        want_online: true,
    };
    [
        Command::GroupAdd { name: name.into(), policy: GroupPolicy::default() },
        Command::ResourceAdd { resource },
        Command::GroupOnline { name: name.into() },
    ]
}

/// The log of a cluster that was just made.
fn log(plan: &Plan) -> Vec<Rc<Entry>> {
    let settings = crate::SETTINGS.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    let token = "ab".repeat(32);
    let mut commands = vec![
        Command::Init(Box::new(Init {
            name: "sim".into(),
            id: Uuid::from_u128(7),
            node: new_node(1),
            secrets: Secrets::default(),
            settings,
        })),
        Command::TokenAdd { sha256: token.clone(), expires_unix_ms: u64::MAX, uses: 64 },
    ];
    for number in 2..=plan.nodes {
        let (node, token_sha256) = (new_node(number), token.clone());
        commands.push(Command::NodeAdd { node, token_sha256, expect_id: None });
    }
    if plan.witness {
        let witness =
            Witness::Disk { name: "witness".into(), lun_id: Uuid::from_u128(8), device: "/dev/w".into() };
        commands.push(Command::QuorumSet { config: QuorumConfig { witness, dynamic: true } });
    }
    for volume in 0..plan.volumes {
        commands.push(Command::VolumeAdd {
            name: volume_name(volume),
            id: VolumeId(Uuid::from_u128(100 + volume as u128)),
            fs: "ext4".into(),
            preferred: Vec::new(),
            label_epoch: Epoch(0),
        });
    }
    if plan.groups {
        commands.extend(new_group("application", "Application"));
        commands.extend(new_group("disk", "PhysicalDisk"));
    }
    if plan.guest {
        commands.extend(new_group("guest", "VirtualMachine"));
    }
    if plan.stops {
        commands.extend(GUESTS.iter().flat_map(|name| new_group(name, "VirtualMachine")));
        let policy = GroupPolicy { start_after: vec![GUESTS[0].into()], ..GroupPolicy::default() };
        commands.push(Command::GroupPolicy { name: GUESTS[1].into(), policy });
    }
    let voters: BTreeSet<Voter> = (1..=plan.nodes).map(Voter::from).collect();
    let first = Payload::Voters(voters);
    let mut db = ClusterDb::default();
    let commands = commands.into_iter().map(|command| {
        let envelope = command.by(NodeId(1), START_UNIX_MS);
        let answer = db.apply(&envelope);
        assert!(answer.is_ok(), "{envelope:?}: {answer:?}");
        Payload::Command(Rc::new(envelope), None)
    });
    std::iter::once(first).chain(commands).map(|payload| Rc::new(Entry { term: 0, payload })).collect()
}

impl Sim {
    /// The world of a seed.
    #[must_use]
    pub fn new(seed: u64, bugs: Bugs) -> Sim {
        let mut rng = Rng::new(seed);
        let mut plan = Plan::new(&mut rng);
        // Lower seeds are fixed in tests, and must keep the runs in which they found a bug.
        plan.guest &= seed >= 1 << 40;
        Sim::with_plan(seed, plan, rng, bugs)
    }

    /// The world of a seed in which nodes stop gracefully.
    #[must_use]
    pub fn with_stops(seed: u64, bugs: Bugs) -> Sim {
        let mut rng = Rng::new(seed);
        Sim::with_plan(seed, Plan::with_stops(&mut rng), rng, bugs)
    }

    /// A world with faults of one's choice.
    #[must_use]
    pub fn with_plan(seed: u64, plan: Plan, mut rng: Rng, bugs: Bugs) -> Sim {
        let log = log(&plan);
        let mut nodes = BTreeMap::new();
        for number in 1..=plan.nodes {
            let drift_ppm = i64::try_from(rng.range(0, 400)).unwrap_or(0) - 200;
            let clock = Clock { drift_ppm, wall_offset_ms: i64::try_from(rng.range(0, 2_000)).unwrap_or(0) };
            let id = NodeId(number);
            nodes.insert(id, Node::new(id, clock, Disk::begin(log.clone()), plan.volumes, plan.aptpl));
        }
        let lun = |_| Lun::new(crate::LUN_BLOCKS, crate::FILES, crate::FBLOCKS, plan.loses_cache, plan.aptpl);
        // That of the disk stands behind those of the volumes.
        let luns = plan.volumes + usize::from(plan.groups);
        let mut members: BTreeSet<Voter> = (1..=plan.nodes).map(Voter::from).collect();
        if plan.witness {
            members.insert(VoterId::WITNESS.0);
        }
        let mut sim = Sim {
            seed,
            now_ms: 0,
            rng,
            bugs,
            next: 0,
            queue: BTreeMap::new(),
            network: Network::good(),
            nodes,
            members,
            luns: (0..luns).map(lun).collect(),
            late_ms: vec![0; luns],
            slow_ms: vec![0; luns],
            witness: WitnessLun { disk: Disk::begin(log), ..WitnessLun::default() },
            ios: BTreeMap::new(),
            oracle: Oracle::new(&vec![plan.loses_cache; luns], plan.stops),
            broken: None,
            notes: VecDeque::new(),
            print: false,
            hash: 0xcbf2_9ce4_8422_2325,
            events: 0,
            quiet: None,
            converged: false,
            stops: super::stops::Stops::default(),
            plan,
        };
        for node in sim.nodes.keys().copied().collect::<Vec<_>>() {
            let in_ms = sim.rng.range(0, 300);
            sim.schedule(in_ms, Event::Mend(Mend::Boot(node)));
        }
        for (at_ms, fault) in sim.plan.faults.clone() {
            sim.schedule(at_ms, Event::Fault(fault));
        }
        let quiet_ms = sim.plan.quiet_ms;
        sim.schedule(quiet_ms, Event::Quiet);
        if sim.plan.stops {
            sim.schedule(0, Event::WatchGuests);
        }
        sim
    }
}
