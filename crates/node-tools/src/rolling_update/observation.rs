//! One observation of the cluster, and the conditions that a rolling update checks in it.

use csv_api_client::model::{PlannedMove, QuorumStatus, Volume};
use csv_cluster::db::{AdminState, Node};
use csv_file_helper::proxmox::MOVE_KIND;
use csv_types::ModeKind;
use std::collections::BTreeSet;

#[derive(Debug, Clone)]
pub struct Observation {
    /// The node that replied.
    pub api_node: String,
    pub quorum: QuorumStatus,
    pub nodes: Vec<Node>,
    /// Those whose hosts have a reboot scheduled.
    pub rebooting: Vec<String>,
    pub volumes: Vec<Volume>,
    /// The drain plan of the node in question.
    pub moves: Vec<PlannedMove>,
}

/// Why a rolling update cannot start or continue now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("there is no node \"{0}\"; `csvctl node list` shows the nodes")]
    UnknownNode(String),
    #[error("{0} is listed twice in --nodes; list it once")]
    ListedTwice(String),
    #[error("the cluster has no quorum; see `csvctl quorum show`")]
    NoQuorum,
    #[error("{0} is not up; see `csvctl node list`")]
    NotUp(String),
    #[error("{0} is being drained or stopped; wait for that to finish, or resume it")]
    OtherLeaving(String),
    #[error("{0} is the only node that is up and not paused; resume or add another node")]
    OnlyActive(String),
    #[error("the cluster would lose quorum without {0}; see `csvctl quorum show`")]
    QuorumAtRisk(String),
    #[error(
        "a cluster of two nodes without a working witness cannot tolerate a failure; add a witness, or accept the \
         risk with --without-witness"
    )]
    NoWitness,
    #[error("volume {0} is not online; see `csvctl volume list`, and repair it or take it offline")]
    VolumeDown(String),
    #[error("{kind} {name} cannot be moved to another node: {why}")]
    Immovable { kind: String, name: String, why: String },
    #[error(
        "guests of Proxmox VE run on {node}: {guests}; migrate or stop them, or add --with-proxmox-guests if the \
         command does that or does not disturb them"
    )]
    ProxmoxGuests { node: String, guests: String },
    #[error("{0} is no longer drained; see `csvctl events` for who resumed it")]
    NotDrained(String),
    #[error("{0} has a reboot or power-off scheduled; wait for it, or cancel it there with `shutdown -c`")]
    RebootPending(String),
    #[error("{0} has not restarted yet, which --wait-for-restart requires")]
    NotRestarted(String),
    #[error("{node} cannot use volume {volume} yet; see `csvctl volume state`")]
    VolumeUnusable { node: String, volume: String },
    #[error("{node} has not regained direct I/O to volume {volume}; check its paths to the LUN")]
    NotDirect { node: String, volume: String },
}

/// What a node had before its command ran.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    incarnation: u64,
    /// The volumes to which it had direct I/O.
    direct: BTreeSet<String>,
}

fn has_mode(volume: &Volume, node: &Node, kind: ModeKind) -> bool {
    volume.modes.iter().any(|of| of.node == node.name && of.mode == kind.to_string())
}

/// A coordinator keeps reporting the last mode of a previous incarnation for some time, but not its admission.
fn is_direct(volume: &Volume, node: &Node) -> bool {
    let mut admissions = volume.members.iter().filter(|member| member.node == node.name);
    has_mode(volume, node, ModeKind::Direct)
        && admissions.all(|member| member.incarnation == node.incarnation)
}

impl Observation {
    pub(super) fn node(&self, name: &str) -> Result<&Node, Obstacle> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| Obstacle::UnknownNode(name.to_owned()))
    }

    /// What csvfs itself has to move.
    fn own_moves(&self) -> impl Iterator<Item = &PlannedMove> {
        self.moves.iter().filter(|one| one.kind != MOVE_KIND)
    }

    pub(super) fn check_no_proxmox_guests(&self, node: &str) -> Result<(), Obstacle> {
        let guests =
            Vec::from_iter(self.moves.iter().filter(|one| one.kind == MOVE_KIND).map(|one| &*one.name));
        if guests.is_empty() {
            return Ok(());
        }
        Err(Obstacle::ProxmoxGuests { node: node.to_owned(), guests: guests.join(", ") })
    }

    fn wanted_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.online)
    }

    /// Without quorum, the rest of the observation is out of date.
    pub(super) fn check_quorum(&self) -> Result<(), Obstacle> {
        self.quorum.tolerates.map(drop).ok_or(Obstacle::NoQuorum)
    }

    pub(super) fn check_up(&self, name: &str) -> Result<(), Obstacle> {
        let node = self.node(name)?;
        if node.is_up() && !node.leaving { Ok(()) } else { Err(Obstacle::NotUp(name.to_owned())) }
    }

    pub(super) fn check_spare(&self, name: &str, without_witness: bool) -> Result<(), Obstacle> {
        let mut others = self.nodes.iter().filter(|node| node.name != name);
        if let Some(other) = others.clone().find(|node| node.gives_volumes_up()) {
            return Err(Obstacle::OtherLeaving(other.name.clone()));
        }
        if !others.any(Node::takes_volumes) {
            return Err(Obstacle::OnlyActive(name.to_owned()));
        }
        if self.quorum.tolerates == Some(0) {
            // Of two nodes only one may have a vote, but it can move at any time.
            match self.nodes.len() {
                2 if !without_witness => return Err(Obstacle::NoWitness),
                3.. if self.quorum.live.iter().any(|voter| voter == name) => {
                    return Err(Obstacle::QuorumAtRisk(name.to_owned()));
                }
                _ => {}
            }
        }
        if let Some(volume) = self.wanted_volumes().find(|volume| volume.state != "online") {
            return Err(Obstacle::VolumeDown(volume.name.clone()));
        }
        if let Some(PlannedMove { kind, name, note, .. }) =
            self.own_moves().find(|one| one.to.is_empty()).cloned()
        {
            return Err(Obstacle::Immovable { kind, name, why: note });
        }
        self.check_volumes_usable(self.node(name)?)
    }

    fn check_volumes_usable(&self, node: &Node) -> Result<(), Obstacle> {
        let usable = [ModeKind::Direct, ModeKind::BlockRedirected, ModeKind::FsRedirected];
        match self.wanted_volumes().find(|volume| !usable.iter().any(|kind| has_mode(volume, node, *kind))) {
            Some(volume) => {
                Err(Obstacle::VolumeUnusable { node: node.name.clone(), volume: volume.name.clone() })
            }
            None => Ok(()),
        }
    }

    pub(super) fn check_no_reboot(&self, counts: impl Fn(&str) -> bool) -> Result<(), Obstacle> {
        self.rebooting
            .iter()
            .find(|name| counts(name))
            .map_or(Ok(()), |name| Err(Obstacle::RebootPending(name.clone())))
    }

    pub(super) fn check_drained(&self, name: &str) -> Result<(), Obstacle> {
        let is_drained = self.node(name)?.admin != AdminState::Active && self.own_moves().next().is_none();
        if is_drained { Ok(()) } else { Err(Obstacle::NotDrained(name.to_owned())) }
    }

    pub(super) fn baseline(&self, name: &str) -> Result<Baseline, Obstacle> {
        let node = self.node(name)?;
        let direct = self.wanted_volumes().filter(|volume| is_direct(volume, node));
        Ok(Baseline {
            incarnation: node.incarnation,
            direct: direct.map(|volume| volume.name.clone()).collect(),
        })
    }

    /// Redirected I/O does not count where I/O was direct, or an update that breaks the SAN paths would reach every node.
    pub(super) fn check_recovered(
        &self,
        name: &str,
        before: &Baseline,
        must_restart: bool,
    ) -> Result<(), Obstacle> {
        self.check_quorum()?;
        self.check_up(name)?;
        self.check_no_reboot(|pending| pending == name)?;
        let node = self.node(name)?;
        if must_restart && node.incarnation <= before.incarnation {
            return Err(Obstacle::NotRestarted(name.to_owned()));
        }
        self.check_volumes_usable(node)?;
        match self
            .wanted_volumes()
            .find(|volume| before.direct.contains(&volume.name) && !is_direct(volume, node))
        {
            Some(volume) => Err(Obstacle::NotDirect { node: name.to_owned(), volume: volume.name.clone() }),
            None => Ok(()),
        }
    }
}
