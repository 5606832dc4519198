//! Tests that an array rejects the writes of a fenced node, on a LUN that may be overwritten (decision 070).
//!
//! This node and each other node fence one another in turn. The victim writes through each of its paths before and after the
//! fence. The first write shows that the path works; the second must get a reservation conflict and leave the block unchanged.

pub mod deferred;
mod step;
#[cfg(test)]
mod tests;

pub use step::perform;

use crate::node;
use anyhow::{Context, Result, bail};
use csv_cluster::db::ClusterDb;
use csv_requests::fence_test::{Action, Reply, RunId, Side, Step, Write};
use csv_requests::request;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::time::Duration;
use step::BLOCK_BYTES;

/// For one step on another node.
pub const STEP_LIMIT: Duration = Duration::from_secs(60);
const BEFORE_FENCE: u8 = 0x5a;
const AFTER_FENCE: u8 = 0xa5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Every other node is fenced, and fences this one.
    Full,
    /// One other node is fenced.
    Short,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    /// Some path or node could not be tested.
    Incomplete,
    /// A write of the test may still land, or its keys remain. The LUN must not be formatted now.
    Unsettled,
    /// Fencing does not protect this LUN.
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What was tested, such as "n1 fences n2".
    pub name: String,
    pub outcome: Outcome,
    pub text: String,
}

/// Performs a step on another node, or with `None` on this one.
type Perform<'a> = &'a dyn Fn(Option<NodeId>, Step) -> Result<Reply>;

/// One of the two nodes of a round.
#[derive(Debug)]
struct Party<'a> {
    name: &'a str,
    node: Option<NodeId>,
    side: Side,
    device: PathBuf,
}

struct FenceTest<'a> {
    perform: Perform<'a>,
    run: RunId,
    tester: Party<'a>,
    /// The first node whose write has an unknown outcome.
    unsettled: OnceCell<String>,
}

/// Runs the test from this node, which is a member of the cluster `db`. The block that it writes is restored afterwards.
///
/// # Errors
/// Nothing was tested: there is no other node, or the LUN is in use or has no reservations.
pub fn run(config: &LocalConfig, db: &ClusterDb, device: &Path, form: Form) -> Result<Vec<Finding>> {
    let me = node::ask(config, request::Status {})?.node;
    let others = db.nodes.values().filter(|node| node.name != me && (form == Form::Full || node.is_up()));
    let others: Vec<(NodeId, &str)> = others.map(|node| (node.id, node.name.as_str())).collect();
    let perform = |node: Option<NodeId>, step: Step| match node {
        None => step::perform(&step, config),
        Some(node) => {
            node::ask_socket(&node::socket(config), request::FenceTest { node, step }, 2 * STEP_LIMIT)
        }
    };
    FenceTest::new(&perform, &me, device).run(&others, form)
}

impl<'a> FenceTest<'a> {
    fn new(perform: Perform<'a>, name: &'a str, device: &Path) -> FenceTest<'a> {
        let tester = Party { name, node: None, side: Side::Tester, device: device.to_owned() };
        FenceTest { perform, run: RunId::random(), tester, unsettled: OnceCell::new() }
    }

    fn run(&self, others: &[(NodeId, &str)], form: Form) -> Result<Vec<Finding>> {
        if others.is_empty() {
            bail!("it needs a second node");
        }
        self.step(&self.tester, Action::Begin)?;
        let block = self.read(&self.tester);
        let mut findings = Vec::new();
        for (node, name) in others.iter().filter(|_| block.is_ok()) {
            findings.extend(self.with_peer(*node, name, form));
            let is_done = match findings.last().map(|finding| finding.outcome) {
                // The keys are in an unknown state.
                Some(Outcome::Failed | Outcome::Unsettled) => true,
                Some(Outcome::Passed) => form == Form::Short,
                Some(Outcome::Incomplete) | None => false,
            };
            if is_done || self.unsettled.get().is_some() {
                break;
            }
        }
        let unsettled =
            |text| Finding { name: "fence test cleanup".into(), outcome: Outcome::Unsettled, text };
        findings.extend(self.unsettled.get().map(|node| {
            unsettled(format!(
                "a write of {node} has not ended and may still land; repair its paths, or reboot it"
            ))
        }));
        if let Err(error) = self.step(&self.tester, Action::End(block.as_ref().cloned().unwrap_or_default()))
        {
            let text =
                format!("the test's keys may still be on the LUN ({error:#}); another run removes them");
            findings.push(unsettled(text));
        }
        match block {
            Err(error) if findings.is_empty() => Err(error),
            Ok(_) | Err(_) => Ok(findings),
        }
    }

    fn with_peer(&self, node: NodeId, name: &str, form: Form) -> Vec<Finding> {
        let mut peer = Party { name, node: Some(node), side: Side::Peer, device: PathBuf::new() };
        let finding = |fencer: &Party<'_>, victim: &Party<'_>, result: Result<(Outcome, String)>| {
            let (outcome, text) =
                result.unwrap_or_else(|error| (Outcome::Incomplete, format!("not tested: {error:#}")));
            Finding { name: format!("{} fences {}", fencer.name, victim.name), outcome, text }
        };
        let found = self.step(&peer, Action::Find).map(|reply| {
            if let Reply::Device(device) = reply {
                peer.device = device;
            }
        });
        let first = finding(&self.tester, &peer, found.and_then(|()| self.round(&self.tester, &peer)));
        let is_over = first.outcome == Outcome::Failed || self.unsettled.get().is_some();
        if form == Form::Short || is_over || peer.device.as_os_str().is_empty() {
            return vec![first];
        }
        let second = finding(&peer, &self.tester, self.round(&peer, &self.tester));
        // Takes the reservation back, so that the next peer is fenced by its holder too. A failure shows in that round.
        _ = self.step(&self.tester, Action::Register).and_then(|_| self.step(&self.tester, Action::Fence));
        vec![first, second]
    }

    /// An error means that the round proves nothing.
    fn round(&self, fencer: &Party<'_>, victim: &Party<'_>) -> Result<(Outcome, String)> {
        self.step(fencer, Action::Register)?;
        self.step(victim, Action::Register)?;
        let before = self.write(victim, BEFORE_FENCE)?;
        let fenced = self.step(fencer, Action::Fence)?;
        let after = self.write(victim, AFTER_FENCE)?;
        let has_landed = self.read(fencer)? == [AFTER_FENCE; BLOCK_BYTES];
        let name = victim.name;
        if let Reply::NotFenced(why) = fenced {
            return Ok((Outcome::Failed, format!("{name} could not be fenced: {why}")));
        }
        if let Some((path, _)) = after.iter().find(|(_, write)| *write == Write::Accepted) {
            return Ok((
                Outcome::Failed,
                format!("the array accepted a write of the fenced {name} through {}", path.display()),
            ));
        }
        if has_landed {
            return Ok((
                Outcome::Failed,
                format!("a write of the fenced {name} returned an error, but changed the LUN"),
            ));
        }
        let is_proven = |path: &PathBuf| {
            before.contains(&(path.clone(), Write::Accepted))
                && after.contains(&(path.clone(), Write::Rejected))
        };
        let untested: Vec<String> = after
            .iter()
            .filter(|(path, _)| !is_proven(path))
            .map(|(path, _)| path.display().to_string())
            .collect();
        let text = format!(
            "the array rejected the writes of {name} on {} of {} paths",
            after.len() - untested.len(),
            after.len()
        );
        Ok(match untested.as_slice() {
            [] => (Outcome::Passed, text),
            paths => {
                (Outcome::Incomplete, format!("{text}; not working, and so not tested: {}", paths.join(", ")))
            }
        })
    }

    fn write(&self, party: &Party<'_>, fill: u8) -> Result<Vec<(PathBuf, Write)>> {
        let reply = self
            .step(party, Action::Write(fill))
            .inspect_err(|_| _ = self.unsettled.set(party.name.to_owned()));
        let Reply::Writes(writes) = reply? else { bail!("unexpected reply to a write") };
        Ok(writes)
    }

    fn read(&self, party: &Party<'_>) -> Result<Vec<u8>> {
        let Reply::Block(block) = self.step(party, Action::Read)? else {
            bail!("unexpected reply to a read")
        };
        Ok(block)
    }

    fn step(&self, party: &Party<'_>, action: Action) -> Result<Reply> {
        let step = Step { run: self.run, side: party.side, device: party.device.clone(), action };
        (self.perform)(party.node, step).with_context(|| party.name.to_owned())
    }
}
