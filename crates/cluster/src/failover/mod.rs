//! Failover manager: which node owns which volume. A pure function from the database and what the nodes report to
//! commands; csvd of the Raft leader calls it every 200 ms and proposes what it returns.
//!
//! Idempotent: with the same view, planning after its commands were applied gives nothing. Late or doubled proposals
//! are harmless, since each command carries the epoch that it was decided on.
//!
//! Rules, volume by volume
//! * An owner that does not stand any more (down, started anew, being fenced) or whose csvfs ended: another node at once.
//! * An owner that has lost its path: another node that has read the LUN since; the owner is fenced.
//! * Trouble that the owner before had too, as soon as it had the volume: the volume stays and waits (`stays.rs`).
//! * An owner that can neither serve nor fence (no path, or its csvfs ended), while the others that could take the volume are
//!   themselves still to be fenced: nobody. They withdraw as soon as nobody owns it, and the next plan chooses among them.
//! * A start that takes too long: another node. One that failed: a node where it did not fail yet, at once; when it
//!   failed everywhere, again after a wait that doubles; after `start_failures_max` on each, `Failed`.
//! * A `Failed` volume is retried, soon at first and then rarely (`retries.rs`).
//! * An owner that is draining or leaving: planned moves, at most `max_parallel_moves` at a time. A merely paused owner keeps
//!   what it has, as in Windows.
//! * While nodes stop or VMs run, a volume that no active node can take stays with its owner, or goes to a paused or stopping node.
//! * A new volume waits a moment for a better owner whose csvfs is still starting; the node that added it is always ready first.
//! * No node can take it: said once per reason, then wait.
//! * After a join: one move at a time of volumes placed before the join, to a node that is preferred more, or, among
//!   equals, when the owner has at least two volumes more. Not within `settle_ms`. A volume that was moved after the join, by
//!   whomever, is left alone, so an administrator's move is not undone.
//! * A volume that is starting or being moved, and makes progress, is never touched. A move whose target died goes on:
//!   `VolumeReleased` then leaves the volume without an owner, and the next plan finds one.
//!
//! Order of candidates: fewest failed starts since last online, no problem reported, preferred, fewest volumes, least load, lowest number.

mod candidates;
mod moves;
mod retries;
#[cfg(test)]
mod simulated;
mod stays;
#[cfg(test)]
mod tests;

use crate::db::{AdminState, ClusterDb, Command, NodeState, Volume, VolumeState};
use crate::timers::Timers;
use candidates::{Blocked, Planner};
use csv_types::{LifeSign, NodeId};
pub use retries::times_failed;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Longest wait after failed starts, in milliseconds.
pub const BACKOFF_MS_MAX: u64 = 60_000;

/// How long a new volume waits for a better owner to get ready, in milliseconds.
const NEW_VOLUME_WAIT_MS: u64 = 10_000;

/// What the planner sees besides the database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Time of the cluster (Unix ms), see [`crate::clock`].
    pub now_unix_ms: u64,
    /// The planning node.
    pub me: NodeId,
    /// The newest report of each node that is heard.
    pub reports: BTreeMap<NodeId, NodeReport>,
}

/// What a node says of itself; travels in heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// Its incarnation. A report of another one than the database knows is passed over.
    pub incarnation: u64,
    /// Its volumes by name.
    pub volumes: BTreeMap<String, VolumeReport>,
    /// How busy it is, in per cent of its processors.
    pub load: u32,
    /// Its processors; 0: not known.
    pub cpus: u32,
    /// Memory that virtual machines may have there altogether, in MiB; 0: not known, and no limit.
    pub memory_mib: u64,
    /// Memory in use on the whole machine, in MiB.
    pub memory_used_mib: u64,
    /// How busy its processors are, in thousandths of all of them.
    pub cpu_permille: u32,
    /// Its groups that cannot start because they wait for a volume. Early releases do not report them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub waiting_groups: BTreeSet<String>,
    /// The generation of each group whose guests it keeps paused.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub paused_groups: BTreeMap<String, u64>,
    /// The generation of each group whose guest agents respond, while another group waits for that.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ready_groups: BTreeMap<String, u64>,
    /// The file system that holds its database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_disk: Option<DiskSpace>,
    /// Its wall clock minus cluster time, while it has quorum. Only differences between nodes mean anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// Its host has a reboot or power-off scheduled.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reboot_pending: bool,
    /// Which VMs it cannot run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fit: Option<crate::groups::fit::Fit>,
}

/// Size and free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub size_mib: u64,
    pub free_mib: u64,
}

impl NodeReport {
    /// Does the node coordinate a volume?
    #[must_use]
    pub fn owns_any(&self) -> bool {
        self.volumes.values().any(|volume| volume.role_epoch > 0)
    }

    /// Is the other report the same but for what goes on all the time: how busy the node is, and its volumes' signs of life?
    #[must_use]
    pub fn differs_in_details_only(&self, other: &NodeReport) -> bool {
        let state = |report: &NodeReport| {
            let mut state = NodeReport {
                load: 0,
                cpu_permille: 0,
                memory_used_mib: 0,
                system_disk: None,
                clock_offset_ms: None,
                ..report.clone()
            };
            state.volumes.values_mut().for_each(|volume| volume.life_sign = None);
            state
        };
        state(self) == state(other)
    }
}

/// A node's standing on a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// Its path to the LUN.
    pub path: PathState,
    /// Does its csvfs run?
    pub csvfs: bool,
    /// The epoch under which its csvfs coordinates the volume; 0 when it does not.
    pub role_epoch: u64,
    /// [`Volume::online_epoch`] by the node's own database, before it looked at csvfs. Early releases do not say it.
    pub seen_online_epoch: Option<u64>,
    /// Something that makes it a worse owner, for people.
    pub problem: Option<String>,
    /// The owner's last sign of life on the LUN. Absent from other nodes, and from those of early releases.
    pub life_sign: Option<LifeSign>,
    /// Its csvfs runs and does not answer. Early releases do not say so.
    pub hangs: bool,
    /// Its csvfs has lost the coordinator of another node. Early releases do not say so.
    pub lost_coordinator: bool,
    /// It has found that the LUN has no reservations. Early releases do not say so.
    pub cannot_fence: bool,
    /// Its I/O to the LUN neither completes nor fails.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub path_stalled: bool,
    /// It has just read the LUN, which it tries only while the owner's path is not good. Earlier releases do not try.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reads_lun: Option<bool>,
}

/// A node's path to a LUN.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathState {
    /// It reads and writes.
    Good,
    /// Never had one.
    #[default]
    None,
    /// Had one.
    Failed,
}

/// What to do now. See the module's text.
#[must_use]
pub fn plan(db: &ClusterDb, view: &View) -> Vec<Command> {
    // At the end of a shutdown nobody needs an owner, and the lack of one is no error.
    let is_over = db.nodes.values().any(|node| node.stops_with_all)
        && !db.nodes.values().any(|node| node.stands() && node.stop_stage != crate::db::StopStage::Dismissed);
    if !db.initialised() || is_over {
        return Vec::new();
    }
    let mut planner = Planner::new(db, view);
    for volume in db.volumes.values() {
        place(&mut planner, volume);
    }
    moves::drain(&mut planner);
    moves::rebalance(&mut planner);
    for node in db.nodes.values() {
        let owned = db.volumes_of(node.id);
        let none_left = owned.iter().all(|volume| planner.taken.contains(*volume));
        // Groups are moved by their own manager.
        if node.admin == AdminState::Draining && none_left && db.groups_of(node.id).is_empty() {
            planner.commands.push(Command::NodeDrained { node: node.id });
        }
    }
    planner.commands
}

/// Gives a volume an owner when it needs one.
fn place(planner: &mut Planner<'_>, volume: &Volume) {
    planner.reset_retries(volume);
    if !volume.want_online {
        take_offline(planner, volume);
        return;
    }
    match &volume.state {
        VolumeState::Failed { .. } => retry_failed(planner, volume),
        VolumeState::Offline { .. } => place_unowned(planner, volume),
        VolumeState::Starting { .. } | VolumeState::Online | VolumeState::Releasing { .. } => {
            match planner.owner_trouble(volume) {
                Some(trouble) => replace_owner(planner, volume, &trouble),
                None => planner.is_well(volume),
            }
        }
    }
}

/// What is wrong with an owner.
pub(crate) struct Trouble {
    reason: String,
    /// May the owner get it again, under a new epoch?
    owner_again: bool,
    /// Is it better to have no owner than this one?
    let_go: bool,
    /// The owner stands, and can neither serve the volume nor fence anybody.
    helpless: bool,
}

fn replace_owner(planner: &mut Planner<'_>, volume: &Volume, trouble: &Trouble) {
    let not = volume.owner.filter(|_| !trouble.owner_again);
    match planner.any_owner(volume, not) {
        Ok(_) if !trouble.let_go && planner.stays(volume, &trouble.reason) => {}
        Ok(to) => planner.assign(volume, to, trouble.reason.clone()),
        Err(Blocked::Wait) => {}
        Err(Blocked::NoNode(_)) => {
            // Who is to be fenced waits for the owner to do it, and this owner never will.
            if trouble.let_go || (trouble.helpless && planner.kept_by_a_fence(volume, not)) {
                let why = planner.blocked(volume, not.filter(|_| !trouble.helpless));
                planner.unown(volume, &why.to_string());
            }
        }
    }
}

/// The owner of a volume that nobody wants online any more closes it, or is gone, or will never come to closing it.
fn take_offline(planner: &mut Planner<'_>, volume: &Volume) {
    let trouble = planner.owner_trouble(volume);
    let helpless = || trouble.as_ref().filter(|trouble| trouble.helpless);
    let given_up = match &volume.state {
        VolumeState::Offline { .. } | VolumeState::Failed { .. } => return,
        VolumeState::Starting { .. } => helpless(),
        VolumeState::Releasing { .. } => helpless().filter(|_| planner.releases_too_long(volume)),
        VolumeState::Online => None,
    };
    let left = || left_behind(planner.db, volume);
    if trouble.as_ref().is_some_and(|trouble| trouble.let_go) {
        let why = format!("it was taken offline, and its owner is missing; {}", left());
        planner.unown(volume, &why);
    } else if let Some(trouble) = given_up {
        let why = format!("it was taken offline, and {}; {}", trouble.reason, left());
        planner.unown(volume, &why);
    } else if volume.state == VolumeState::Online {
        planner.release(volume, None, "it was taken offline");
    }
}

/// What an owner that has not closed the volume leaves undone on its LUN.
fn left_behind(db: &ClusterDb, volume: &Volume) -> String {
    let mut nodes: BTreeSet<NodeId> = volume.to_fence().into_iter().map(|(node, _)| node).collect();
    nodes.extend(volume.owner);
    let names: Vec<String> = nodes.into_iter().map(|node| db.node_name(node)).collect();
    format!(
        "its file system was not closed, and the keys of {} stay on its LUN until a node can reach it",
        names.join(", ")
    )
}

fn retry_failed(planner: &mut Planner<'_>, volume: &Volume) {
    if planner.is_retry_due(volume) {
        planner.commands.push(Command::VolumeBringOnline { name: volume.name.clone() });
        let state = VolumeState::Offline { reason: "it is being retried".into() };
        place_unowned(planner, &Volume { state, failures: Vec::new(), ..volume.clone() });
    }
}

fn place_unowned(planner: &mut Planner<'_>, volume: &Volume) {
    let to = match planner.any_owner(volume, None) {
        Ok(to) => to,
        Err(Blocked::Wait) => return,
        Err(blocked @ Blocked::NoNode(_)) => {
            // It is no error that the nodes take a moment to start csvfs for a volume that was just added.
            let is_new = volume.state == VolumeState::just_added()
                && planner.age_ms(volume.since_unix_ms) < planner.db.settings.report_grace_ms;
            if !is_new {
                planner.unown(volume, &blocked.to_string());
            }
            return;
        }
    };
    let is_new = volume.state == VolumeState::just_added()
        && planner.age_ms(volume.since_unix_ms) < NEW_VOLUME_WAIT_MS;
    if is_new && planner.better_is_starting(volume, to) {
        return;
    }
    let rounds = volume.failures_on(to);
    let settings = &planner.db.settings;
    if rounds >= planner.attempts_max(volume) {
        let last = volume.failures.last().map_or("", |failure| failure.why.as_str());
        let attempts = if rounds == 1 { "1 attempt".to_owned() } else { format!("{rounds} attempts") };
        let reason = format!(
            "it could not be brought online on any node after {attempts} on each; last error: {last}"
        );
        planner.fail(volume, reason);
        return;
    }
    if rounds > 0 {
        let doubled = u32::try_from(rounds - 1).unwrap_or(u32::MAX).min(16);
        let wait_ms = settings.start_backoff_ms.saturating_mul(1 << doubled).min(BACKOFF_MS_MAX);
        let last = volume.failures.last().map_or(0, |failure| failure.at_unix_ms);
        if planner.age_ms(last) < wait_ms {
            return;
        }
    }
    let VolumeState::Offline { reason } = &volume.state else { return };
    if planner.waits_to_recover(volume) {
        return;
    }
    planner.assign(volume, to, format!("it had no owner ({reason})"));
}

impl Planner<'_> {
    /// What is wrong with a volume's owner, if anything is.
    fn owner_trouble(&self, volume: &Volume) -> Option<Trouble> {
        let owner = volume.owner?;
        let name = self.db.node_name(owner);
        let Some(node) = self.db.nodes.get(&owner) else {
            let reason = format!("its owner {name} is missing");
            return Some(Trouble { reason, owner_again: false, let_go: true, helpless: false });
        };
        if !self.db.owner_stands(volume) {
            let reason = match node.state {
                NodeState::Down | NodeState::Joining => format!("{name} is down: {}", node.down_reason),
                NodeState::Up | NodeState::Isolated => format!("{name} lost the volume or restarted"),
            };
            return Some(Trouble { reason, owner_again: true, let_go: true, helpless: false });
        }
        if node.state == NodeState::Isolated {
            return self.isolated_trouble(volume, &name);
        }
        self.reported_trouble(volume, owner, &name)
    }

    /// An isolated owner keeps its volumes. But where only a csvd that has ended isolates a node, its csvfs goes on, and other
    /// nodes notice when it does not.
    fn isolated_trouble(&self, volume: &Volume, name: &str) -> Option<Trouble> {
        let waits_for_csvd = self.db.settings.isolation_ms == 0 && volume.state == VolumeState::Online;
        let lost = |report: &NodeReport| {
            report.volumes.get(&volume.name).is_some_and(|volume| volume.lost_coordinator)
        };
        let is_lost = waits_for_csvd && self.view.reports.values().any(lost);
        is_lost.then(|| Trouble {
            reason: format!("csvd and csvfs of {name} have exited"),
            owner_again: true,
            let_go: true,
            helpless: false,
        })
    }

    fn releases_too_long(&self, volume: &Volume) -> bool {
        self.age_ms(volume.since_unix_ms) >= self.db.settings.release_timeout_ms
    }

    /// What the owner itself, or the clock, tells of a standing owner.
    fn reported_trouble(&self, volume: &Volume, owner: NodeId, name: &str) -> Option<Trouble> {
        let age_ms = self.age_ms(volume.since_unix_ms);
        let settings = &self.db.settings;
        let report = self.report(owner).and_then(|report| report.volumes.get(&volume.name));
        let no_path = report.is_some_and(|report| report.path != PathState::Good);
        let no_csvfs = report.is_some_and(|report| !report.csvfs);
        let has_problem = report.is_some_and(|report| report.problem.is_some());
        let lasting =
            |reason, helpless| Some(Trouble { reason, owner_again: false, let_go: false, helpless });
        let (starting, releasing) = match volume.state {
            VolumeState::Starting { .. } => (true, false),
            VolumeState::Releasing { .. } => (false, true),
            VolumeState::Online | VolumeState::Offline { .. } | VolumeState::Failed { .. } => (false, false),
        };
        let start_ms = Timers::of(self.db).volume_start_ms;
        if starting && age_ms >= start_ms {
            let reason = format!("{name} did not bring it online within {} s", start_ms / 1000);
            // One without a problem may be at a long check of the file system.
            return lasting(reason, no_path || no_csvfs || has_problem);
        }
        if releasing && self.releases_too_long(volume) {
            let reason = format!("{name} did not release it within {} s", settings.release_timeout_ms / 1000);
            return lasting(reason, no_path || no_csvfs);
        }
        if no_path {
            return lasting(format!("{name} lost its path to the LUN"), true);
        }
        // A report from before it came online contradicts it too, and a busy node takes long to replace it.
        let is_early = report?.seen_online_epoch.is_some_and(|seen| seen < volume.epoch.0);
        if starting || is_early && age_ms < settings.start_timeout_ms || age_ms < settings.report_grace_ms {
            return None;
        }
        if no_csvfs {
            return lasting(format!("csvfs of {name} exited"), true);
        }
        // An owner that releases ends its role before the release is known.
        if !releasing && report?.role_epoch < volume.epoch.0 {
            let reason = format!("csvfs of {name} no longer coordinates it");
            return Some(Trouble { reason, owner_again: true, let_go: false, helpless: false });
        }
        None
    }
}
