//! `csvctl vm batch`.

use crate::api::Api;
use anyhow::{Result, ensure};
use csv_api_client::model::{BatchOutcome, Change, Node, Vm, VmBatch, for_csvctl};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true))]
pub(crate) struct BatchArgs {
    /// What to do with each.
    #[arg(value_parser = ["start", "stop", "reboot", "move", "snapshot"])]
    action: String,
    /// Names of the virtual machines.
    #[arg(value_name = "VM", group = "selection")]
    vms: Vec<String>,
    /// Select all virtual machines. Templates are included only in a snapshot.
    #[arg(long, group = "selection")]
    all: bool,
    /// Select the virtual machines on this node.
    #[arg(long, value_name = "NODE", group = "selection")]
    from: Option<String>,
    /// For move: the destination [default: the best other node for each].
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// For snapshot: the name, which gets the prefix VM@ [default: the time].
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
}

pub(super) fn run(
    api: &Api,
    BatchArgs { action, mut vms, all, from, to, snapshot }: BatchArgs,
) -> Result<()> {
    if all || from.is_some() {
        let node = from
            .map(|node| api.get::<Node>(&crate::api::path("nodes", &node, "")))
            .transpose()?
            .map(|node| node.name);
        let listed = api.get::<Vec<Vm>>("/v1/vms")?.into_iter();
        vms = listed
            .filter(|vm| {
                (all || vm.node == node) && (!vm.template || action.eq_ignore_ascii_case("snapshot"))
            })
            .map(|vm| vm.name)
            .collect();
        ensure!(!vms.is_empty(), "no virtual machine is selected; `csvctl vm list` shows where they are");
    }
    let batch = VmBatch { action: serde_json::from_value(action.to_lowercase().into())?, vms, to, snapshot };
    report(api, api.attempt("POST", "/v1/vm-batches", &batch)?, |_| "done".to_owned())
}

/// Prints the outcome for each VM of a task, failures and warnings first. `success` words that for a VM.
pub(crate) fn report(api: &Api, change: Change, success: impl Fn(&str) -> String) -> Result<()> {
    let mut outcomes: Vec<BatchOutcome> = serde_json::from_value(change.result()).unwrap_or_default();
    if !api.json {
        outcomes.sort_by_key(|of| (of.error.is_none(), of.warning.is_none()));
    }
    if !outcomes.is_empty() || change.task.as_ref().is_none_or(|task| task.problem.is_none()) {
        api.print(outcomes, ["VM", "RESULT"], |BatchOutcome { vm, error, warning }| {
            let result = error.unwrap_or_else(|| success(&vm));
            let result = warning.map_or(result.clone(), |warning| format!("{result}; warning: {warning}"));
            [vm, for_csvctl(&result, change.task.as_ref().map_or(&[], |task| &task.remedies))]
        })?;
    }
    change.check().map(drop)
}
