//! A database for tests, made by the commands that make a real one.

#![allow(clippy::unwrap_used, reason = "it is for tests, also those of other crates")]

use csv_api_client::model::{ClusterStatus, QuorumStatus};
use csv_cluster::db::{
    Applied, ClusterDb, Command, FEATURE_LEVEL, GroupPolicy, GroupState, Init, MoveCause, MoveKind, NewNode,
    NewResource, ResourcePolicy, ResourceState, ResourceStatus, Secrets,
};
use csv_cluster::groups::manager::GroupView;
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

const START_MS: u64 = 1_700_000_000_000;

/// A database and its time.
#[derive(Debug, Clone)]
pub struct Bed {
    pub db: ClusterDb,
    pub now: u64,
}

pub fn n(number: u32) -> NodeId {
    NodeId(number)
}

/// What an idle node in direct mode says of a volume.
pub fn row(node: u32, volume: &str) -> csv_types::admin::VolumeState {
    csv_types::admin::VolumeState {
        node: format!("n{node}"),
        volume: volume.to_owned(),
        role: "data-server".to_owned(),
        mode: csv_types::Mode::DIRECT,
        since_unix_s: START_MS / 1000,
        epoch: csv_types::Epoch(1),
        control: csv_types::admin::ControlWay::Port,
        control_reason: String::new(),
        io: csv_types::admin::IoCounts::default(),
        load: csv_types::admin::Load::default(),
    }
}

fn new_node(number: u32) -> NewNode {
    NewNode {
        name: format!("n{number}"),
        addr: IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + number)),
        feature_level: FEATURE_LEVEL,
        version: "0.1.0".into(),
        cert_sha256: String::new(),
    }
}

impl Bed {
    /// That many nodes, all up.
    pub fn nodes(count: u32) -> Bed {
        let mut bed = Bed { db: ClusterDb::default(), now: START_MS };
        bed.ok(Command::Init(Box::new(Init {
            name: "lab".into(),
            id: uuid::Uuid::from_u128(7),
            node: new_node(1),
            secrets: Secrets::default(),
            settings: Vec::new(),
        })));
        let token = "ab".repeat(32);
        bed.ok(Command::TokenAdd { sha256: token.clone(), expires_unix_ms: START_MS + 3_600_000, uses: 64 });
        for number in 2..=count {
            let node = new_node(number);
            bed.ok(Command::NodeAdd { node, token_sha256: token.clone(), expect_id: None });
        }
        for number in 1..=count {
            bed.ok(Command::NodeUp { node: n(number), incarnation: 1 });
        }
        bed
    }

    /// Applies a command that must be taken.
    pub fn ok(&mut self, command: Command) -> Applied {
        let text = format!("{command:?}");
        self.now += 1;
        self.db.apply(&command.by(n(1), self.now)).unwrap_or_else(|refused| panic!("{text}: {refused}"))
    }

    /// A group that is not wanted online, with resources: name, type, dependencies.
    pub fn group(&mut self, name: &str, resources: &[(&str, &str, &str)]) {
        self.ok(Command::GroupAdd { name: name.into(), policy: GroupPolicy::default() });
        for (resource, kind, depends) in resources {
            self.ok(Command::ResourceAdd {
                resource: NewResource {
                    name: (*resource).into(),
                    kind: (*kind).into(),
                    group: name.into(),
                    properties: BTreeMap::new(),
                    depends: (*depends).into(),
                    possible: Vec::new(),
                    policy: ResourcePolicy::default(),
                    checkpoints: Vec::new(),
                    want_online: true,
                },
            });
        }
    }

    /// A volume that is online on that node.
    pub fn volume(&mut self, name: &str, on: u32) {
        let (name, id) = (|| name.to_owned(), csv_types::VolumeId(uuid::Uuid::from_u128(self.now.into())));
        self.ok(Command::VolumeAdd {
            name: name(),
            id,
            fs: "ext4".into(),
            preferred: Vec::new(),
            label_epoch: csv_types::Epoch(0),
        });
        let from_epoch = self.db.volumes[&name()].epoch;
        self.ok(Command::VolumeAssign { name: name(), from_epoch, to: n(on), reason: "test".into() });
        let epoch = self.db.volumes[&name()].epoch;
        self.ok(Command::VolumeOnline { name: name(), epoch, node: n(on), fenced: Vec::new() });
    }

    /// What n1 tells, which leads and hears all that are up. The rows of the nodes are left out.
    pub fn status(&self) -> ClusterStatus {
        let voters: Vec<String> =
            self.db.nodes.values().filter(|node| node.is_up()).map(|node| node.name.clone()).collect();
        let (tolerates, live) = (Some((voters.len() - 1) / 2), voters.clone());
        ClusterStatus {
            name: self.db.name.clone(),
            id: self.db.id,
            node: "n1".into(),
            cut_off: None,
            stale_since_unix_ms: None,
            feature_level: FEATURE_LEVEL,
            leader: Some("n1".into()),
            term: 1,
            applied: 1,
            nodes: Vec::new(),
            quorum: QuorumStatus {
                witness: "none".into(),
                witness_at: None,
                witness_problem: None,
                dynamic: true,
                voters,
                live,
                tolerates,
            },
        }
    }

    /// What the manager of groups sees, when no node has anything to report.
    pub fn view(&self) -> GroupView {
        let report = csv_cluster::failover::NodeReport { incarnation: 1, ..Default::default() };
        let reports = self.db.nodes.keys().map(|node| (*node, report.clone())).collect();
        GroupView {
            now_unix_ms: self.now,
            wall_unix_ms: self.now,
            utc_offset_min: 0,
            quorum_age_ms: None,
            alone_ms: None,
            led_ms: None,
            me: n(1),
            reports,
        }
    }

    pub fn want(&mut self, name: &str) {
        self.ok(Command::GroupOnline { name: name.into() });
    }

    pub fn assign(&mut self, name: &str, to: u32) {
        let from_generation = self.db.groups[name].generation;
        let reason = "test".into();
        self.ok(Command::GroupAssign { name: name.into(), from_generation, to: n(to), reason });
    }

    /// The owner's word on some resources, and then on the group.
    pub fn tell(&mut self, name: &str, resources: &[(&str, ResourceState, &str)], state: Option<GroupState>) {
        let group = &self.db.groups[name];
        let (generation, node) = (group.generation, group.owner.unwrap());
        let status = |state, why: &str| ResourceStatus { state, why: why.into(), since_unix_ms: self.now };
        let resources =
            resources.iter().map(|(name, state, why)| ((*name).to_owned(), status(*state, why))).collect();
        self.ok(Command::GroupStatus { name: name.into(), generation, node, state, resources });
    }

    /// All of its resources are online, and so is it.
    pub fn tell_online(&mut self, name: &str) {
        let names: Vec<String> =
            self.db.resources.values().filter(|of| of.group == name).map(|of| of.name.clone()).collect();
        let all: Vec<_> = names.iter().map(|name| (name.as_str(), ResourceState::Online, "")).collect();
        self.tell(name, &all, Some(GroupState::Online));
    }

    /// A group with one virtual machine of its name, online on that node.
    pub fn machine(&mut self, name: &str, on: u32) {
        self.group(name, &[(name, csv_types::groups::MACHINE, "")]);
        self.want(name);
        self.assign(name, on);
        self.tell_online(name);
    }

    pub fn release(&mut self, name: &str, to: u32) {
        self.ok(Command::GroupRelease {
            name: name.into(),
            generation: self.db.groups[name].generation,
            to: Some(n(to)),
            how: MoveKind::Live,
            reason: "on request".into(),
            cause: MoveCause::Order,
        });
    }

    /// A command of the owner about the present generation.
    pub fn by_owner(&mut self, name: &str, make: impl FnOnce(String, u64, NodeId) -> Command) {
        let group = &self.db.groups[name];
        let command = make(name.into(), group.generation, group.owner.unwrap());
        self.ok(command);
    }

    pub fn down(&mut self, node: u32) {
        let incarnation = self.db.nodes[&n(node)].incarnation;
        let reason = "no heartbeat".into();
        self.ok(Command::NodeDown { node: n(node), incarnation, reason, planned: false });
    }
}
