//! Freezes a guest's file systems for the instant of its snapshot, if it has an agent.

use super::sets::Quiesce;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::GroupState;
use csv_types::snapshot::Label;
use csv_vm::reply::{Freezing, Thawing};
use csv_vm::verb::Verb;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};

/// For the guest to freeze, including the freezes of other snapshots that come first; and again for it to thaw.
const WAIT_LIMIT: Duration = Duration::from_secs(600);
/// After this many, the snapshot is taken without a freeze.
const LAPSES_MAX: u32 = 2;
const POLL: Duration = Duration::from_millis(100);

pub(crate) struct Freeze<'a> {
    task: &'a Running,
    vm: &'a str,
    is_wanted: bool,
    /// The name under which the present attempt has frozen the guest.
    holder: Option<String>,
    /// Why the guest is not frozen.
    obstacle: Option<String>,
    /// How many freezes the guest has not confirmed at their thaw, and whether the latest attempt's is one.
    lapses: u32,
    was_cut_short: bool,
}

impl<'a> Freeze<'a> {
    pub(crate) fn new(task: &'a Running, vm: &'a str, is_wanted: bool) -> Freeze<'a> {
        Freeze { task, vm, is_wanted, holder: None, obstacle: None, lapses: 0, was_cut_short: false }
    }

    /// Whether the latest attempt is to be repeated, because the guest has not confirmed that it stayed frozen.
    pub(crate) fn was_cut_short(&mut self) -> bool {
        std::mem::take(&mut self.was_cut_short)
    }

    pub(crate) fn note(&self) -> Option<String> {
        let why = self.obstacle.as_ref()?;
        Some(format!("the snapshot is as after a power cut, because the guest could not be frozen: {why}"))
    }

    fn call<T: DeserializeOwned>(&self, verb: Verb, holder: &str) -> Result<T> {
        self.task.node().call(self.vm, verb, serde_json::json!({ "holder": holder }))
    }

    /// The generation of the VM's group, and whether that is between two nodes.
    fn place(&self) -> Option<(u64, bool)> {
        let db = self.task.node().db().ok()?;
        let group = db.groups.get(&db.resources.get(self.vm)?.group)?;
        Some((group.generation, matches!(group.state, GroupState::Releasing { to: Some(_), .. })))
    }

    /// Repeats the verb while its reply is pending, or the guest is being moved.
    fn complete<T: DeserializeOwned>(
        &self,
        verb: Verb,
        holder: &str,
        is_pending: fn(&T) -> bool,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            let before = self.place();
            match self.call(verb, holder) {
                Ok(reply) if !is_pending(&reply) => return Ok(reply),
                Err(problem) if before.is_none_or(|(_, is_moving)| !is_moving) && self.place() == before => {
                    return Err(problem);
                }
                Ok(_) | Err(_) => {}
            }
            self.task.check_wanted()?;
            if began.elapsed() >= WAIT_LIMIT {
                return Err(Problem::conflict(format!(
                    "its {verb} took more than {} s",
                    WAIT_LIMIT.as_secs()
                )));
            }
            std::thread::sleep(POLL);
        }
    }
}

impl Quiesce for Freeze<'_> {
    fn begin(&mut self, label: &mut Label) {
        if self.is_wanted && self.lapses < LAPSES_MAX {
            let holder = label.id.to_string();
            let reply = self.complete(Verb::Freeze, &holder, |reply: &Freezing| reply.is_pending);
            if reply.is_err() {
                let _or_its_node_thaws_it_later = self.call::<Thawing>(Verb::Thaw, &holder);
            }
            self.holder = reply.as_ref().is_ok_and(|reply| reply.frozen).then_some(holder);
            self.obstacle = reply.err().map(|problem| problem.detail);
        }
        label.vm.iter_mut().for_each(|vm| vm.is_quiesced = self.holder.is_some());
    }

    fn end(&mut self) -> Result<()> {
        let Some(holder) = self.holder.take() else { return Ok(()) };
        let problem = match self.complete(Verb::Thaw, &holder, |reply: &Thawing| reply.is_pending) {
            Ok(Thawing { was_frozen: true, .. }) => return Ok(()),
            Ok(_) => Problem::conflict("it was thawed before the snapshot was taken"),
            Err(problem) => problem,
        };
        (self.lapses, self.was_cut_short, self.obstacle) =
            (self.lapses + 1, true, Some(problem.detail.clone()));
        Err(problem)
    }
}
