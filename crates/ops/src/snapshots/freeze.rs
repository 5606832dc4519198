//! Freezes a guest's file systems for the instant of its snapshot, if it has an agent.

use super::sets::Quiesce;
use crate::{Result, Running};
use csv_admin::model::Problem;
use csv_host::request;
use csv_types::snapshot::Label;
use csv_vm::agent::{FREEZE, THAW};
use csv_vm::reply::{Freezing, Thawing};
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};

/// For the guest to freeze, including the freezes of other snapshots that come first; and again for it to thaw.
const WAIT_LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);

pub(super) struct Freeze<'a> {
    task: &'a Running,
    vm: &'a str,
    is_wanted: bool,
    /// The name under which the present attempt has frozen the guest.
    holder: Option<String>,
    /// Why the guest is not frozen.
    obstacle: Option<String>,
    was_cut_short: bool,
}

impl<'a> Freeze<'a> {
    pub(super) fn new(task: &'a Running, vm: &'a str, is_wanted: bool) -> Freeze<'a> {
        Freeze { task, vm, is_wanted, holder: None, obstacle: None, was_cut_short: false }
    }

    /// Whether the guest has not confirmed that it stayed frozen. Later attempts do without a freeze.
    pub(super) fn was_cut_short(&self) -> bool {
        self.was_cut_short
    }

    pub(super) fn note(&self) -> Option<String> {
        let why = self.obstacle.as_ref()?;
        Some(format!("the snapshot is as after a power cut, because the guest could not be frozen: {why}"))
    }

    fn call<T: DeserializeOwned>(&self, verb: &str, holder: &str) -> Result<T> {
        let (resource, verb, arguments) =
            (self.vm.to_owned(), verb.to_owned(), serde_json::json!({ "holder": holder }));
        crate::convert(&self.task.node().ask(request::Control { resource, verb, arguments })?)
    }

    /// Repeats the verb while its reply is pending.
    fn complete<T: DeserializeOwned>(
        &self,
        verb: &str,
        holder: &str,
        is_pending: fn(&T) -> bool,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            let reply = self.call(verb, holder)?;
            if !is_pending(&reply) {
                return Ok(reply);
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
        if self.is_wanted && !self.was_cut_short {
            let holder = label.id.to_string();
            let reply = self.complete(FREEZE.0, &holder, |reply: &Freezing| reply.is_pending);
            if reply.is_err() {
                let _or_its_node_thaws_it_later = self.call::<Thawing>(THAW.0, &holder);
            }
            self.holder = reply.as_ref().is_ok_and(|reply| reply.frozen).then_some(holder);
            self.obstacle = reply.err().map(|problem| problem.detail);
        }
        label.vm.iter_mut().for_each(|vm| vm.is_quiesced = self.holder.is_some());
    }

    fn end(&mut self) -> Result<()> {
        let Some(holder) = self.holder.take() else { return Ok(()) };
        let problem = match self.complete(THAW.0, &holder, |reply: &Thawing| reply.is_pending) {
            Ok(Thawing { was_frozen: true, .. }) => return Ok(()),
            Ok(_) => Problem::conflict("it was thawed before the snapshot was taken"),
            Err(problem) => problem,
        };
        (self.was_cut_short, self.obstacle) = (true, Some(problem.detail.clone()));
        Err(problem)
    }
}
