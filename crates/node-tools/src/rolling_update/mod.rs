//! The decisions of `csvctl cluster rolling-update` (docs/cluster.md): the order of the nodes, when each step may start, and what a
//! failure leaves behind. The caller does all I/O and keeps the time.
//!
//! ```text
//! Check -> Drain -> Confirm -> Run -> Recover -> Resume -> the next node
//! ```
//!
//! `Check`, `Confirm` and `Recover` wait for a state of the cluster, through [`RollingUpdate::observe`]. The caller executes the
//! other steps, and then calls [`RollingUpdate::advance`].

mod observation;
#[cfg(test)]
mod tests;

pub use observation::{Observation, Obstacle};

use csv_cluster::db::AdminState;
use csv_types::input;
use observation::Baseline;
use serde::Serialize;

/// The API reports I/O modes from a cache, so a state counts only if this many observations in a row show it.
const OBSERVATIONS_MIN: u32 = 3;

#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The nodes to update, in order. Empty for all.
    pub nodes: Vec<String>,
    /// A node is back only when it has a new incarnation.
    pub wait_for_restart: bool,
    /// Accept that a cluster of two nodes has no vote to spare.
    pub without_witness: bool,
    /// Run the command although guests of Proxmox VE run on the node.
    pub with_proxmox_guests: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Wait until the cluster can spare the node.
    Check,
    Drain,
    /// Check again, because a drain can take long.
    Confirm,
    Run,
    /// Wait until the node is up and can use its volumes.
    Recover,
    Resume,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeUpdate {
    pub node: String,
    pub updated: bool,
    /// An administrator had paused or drained it, so it is not resumed.
    pub stays_paused: bool,
}

#[derive(Debug)]
pub struct RollingUpdate {
    options: Options,
    nodes: Vec<NodeUpdate>,
    /// Of the first node that is not updated.
    step: Step,
    good_observations: u32,
    baseline: Baseline,
}

impl RollingUpdate {
    /// The node that serves the API comes last, because its restart may end the update.
    pub fn plan(options: Options, seen: &Observation) -> Result<RollingUpdate, Obstacle> {
        let all = || seen.nodes.iter().map(|node| &node.name);
        let wanted: Vec<&String> =
            if options.nodes.is_empty() { all().collect() } else { options.nodes.iter().collect() };
        let mut nodes: Vec<NodeUpdate> = Vec::new();
        for typed in wanted {
            let node = seen.node(input::find(all(), typed).unwrap_or(typed))?;
            if nodes.iter().any(|earlier| earlier.node == node.name) {
                return Err(Obstacle::ListedTwice(node.name.clone()));
            }
            let stays_paused = node.admin != AdminState::Active;
            nodes.push(NodeUpdate { node: node.name.clone(), updated: false, stays_paused });
        }
        nodes.sort_by_key(|update| update.node == seen.api_node);
        Ok(RollingUpdate {
            options,
            nodes,
            step: Step::Check,
            good_observations: 0,
            baseline: Baseline::default(),
        })
    }

    #[must_use]
    pub fn nodes(&self) -> &[NodeUpdate] {
        &self.nodes
    }

    /// The node in progress and its step. `None` when all are updated.
    #[must_use]
    pub fn current(&self) -> Option<(&str, Step)> {
        self.remaining().next().map(|update| (update.node.as_str(), self.step))
    }

    fn remaining(&self) -> impl Iterator<Item = &NodeUpdate> {
        self.nodes.iter().filter(|update| !update.updated)
    }

    /// Whether the cluster can spare `node` now. All nodes of the update must be up, so that one that fails some time after its
    /// update stops the rest.
    pub fn can_spare(&self, node: &str, seen: &Observation) -> Result<(), Obstacle> {
        seen.check_quorum()?;
        self.nodes.iter().try_for_each(|update| seen.check_up(&update.node))?;
        if !self.options.with_proxmox_guests {
            seen.check_no_proxmox_guests(node)?;
        }
        seen.check_spare(node, self.options.without_witness)
    }

    /// Returns true if the step that waits is complete. `seen` has the drain plan of the current node.
    pub fn observe(&mut self, seen: &Observation) -> Result<bool, Obstacle> {
        let good_observations = std::mem::take(&mut self.good_observations) + 1;
        let Some((node, step)) = self.current().map(|(node, step)| (node.to_owned(), step)) else {
            return Ok(true);
        };
        match step {
            Step::Check => {
                self.can_spare(&node, seen)?;
                seen.check_no_reboot(|other| other != node)?;
                let is_paused = seen.node(&node)?.admin != AdminState::Active;
                self.change_current(|update| update.stays_paused = is_paused);
            }
            Step::Confirm => {
                self.can_spare(&node, seen)?;
                seen.check_no_reboot(|other| other != node)?;
                seen.check_drained(&node)?;
                self.baseline = seen.baseline(&node)?;
            }
            Step::Recover => seen.check_recovered(&node, &self.baseline, self.options.wait_for_restart)?,
            Step::Drain | Step::Run | Step::Resume => return Ok(false),
        }
        self.good_observations = good_observations;
        let is_complete = good_observations >= OBSERVATIONS_MIN;
        if is_complete {
            self.advance();
        }
        Ok(is_complete)
    }

    /// The cluster could not be observed, so what was seen before is out of date.
    pub fn lose_contact(&mut self) {
        self.good_observations = 0;
    }

    /// Completes the current step.
    pub fn advance(&mut self) {
        let stays_paused = self.remaining().next().is_some_and(|update| update.stays_paused);
        self.good_observations = 0;
        self.step = match self.step {
            Step::Check => Step::Drain,
            Step::Drain => Step::Confirm,
            Step::Confirm => Step::Run,
            Step::Run => Step::Recover,
            Step::Recover if !stays_paused => Step::Resume,
            Step::Recover | Step::Resume => {
                self.change_current(|update| update.updated = true);
                Step::Check
            }
        };
    }

    fn change_current(&mut self, change: impl FnOnce(&mut NodeUpdate)) {
        self.nodes.iter_mut().find(|update| !update.updated).map(change);
    }

    /// The state in which a failure of the current step leaves its node, and how to continue.
    #[must_use]
    pub fn advice(&self) -> String {
        let Some(NodeUpdate { node, stays_paused, .. }) = self.remaining().next() else {
            return String::new();
        };
        let (state, has_run) = match self.step {
            Step::Check => ("is unchanged", false),
            Step::Drain => ("may be draining or paused, and the command was not run for it", false),
            Step::Confirm => ("was drained, and the command was not run for it", false),
            Step::Run => ("is drained and paused, and may be partly updated", false),
            Step::Recover => ("is drained and paused, and the command succeeded for it", true),
            Step::Resume => ("is updated, but may still be paused", true),
        };
        let mut text = format!("{node} {state}. Fix the cause.");
        if self.step != Step::Check && !stays_paused {
            // Another run would take the node for one that an administrator has paused.
            text += &format!(" When {node} is healthy, run `csvctl node resume {node}`.");
        }
        let rest = Vec::from_iter(self.remaining().skip(has_run.into()).map(|update| update.node.as_str()));
        if !rest.is_empty() {
            text += &format!(" To continue, repeat the rolling update with `--nodes {}`.", rest.join(","));
        }
        text
    }
}
