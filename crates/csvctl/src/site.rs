//! `csvctl site`.

use crate::api::{Api, path};
use crate::output::{dash, since};
use anyhow::Result;
use csv_api_client::model::{BatchOutcome, FailoverAction, FailoverStep, SiteFailover};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SiteCommand {
    /// Show what a failover would do with each virtual machine, in start order, and the age of its replica.
    Plan {
        /// Volume that has the replicas.
        #[arg(long)]
        volume: String,
    },
    /// Start virtual machines from their replicas, with their own UUIDs and MAC addresses. They must be off at the other site.
    Failover {
        /// Names of the virtual machines to start [default: as `csvctl site plan` shows].
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        /// Volume that has the replicas.
        #[arg(long)]
        volume: String,
        /// For one virtual machine: the replica to use [default: the newest].
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
        /// Start copies named VM-test without a network. The replication continues.
        #[arg(long)]
        test: bool,
        /// Accept properties that can run programs on a node or reach other files, and libvirt definitions.
        #[arg(long)]
        trust: bool,
    },
}

fn plan(api: &Api, volume: &str) -> Result<Vec<FailoverStep>> {
    api.get(&path("volumes", volume, "/failover-plan"))
}

fn row(step: FailoverStep) -> [String; 6] {
    let action = match step.action {
        FailoverAction::Start => "start",
        FailoverAction::Create => "create, stopped",
        FailoverAction::Removed => "skip: removed",
        FailoverAction::NoReplica => "skip: no replica",
    };
    [
        step.vm,
        action.to_owned(),
        dash(step.replica_unix_ms.map(since).unwrap_or_default()),
        dash(step.priority.map(|priority| priority.to_string()).unwrap_or_default()),
        dash(step.start_after.join(", ")),
        step.reported_unix_ms.map_or("never".to_owned(), since),
    ]
}

fn fail_over(api: &Api, order: &SiteFailover) -> Result<()> {
    // The plan only words the results, and the failover reports the same errors.
    let steps = if order.vms.is_empty() { plan(api, &order.volume).unwrap_or_default() } else { Vec::new() };
    let change = api.attempt("POST", "/v1/site-failovers", order)?;
    let outcomes: Vec<BatchOutcome> = serde_json::from_value(change.result()).unwrap_or_default();
    let result = |vm: &str| match steps.iter().find(|step| step.vm == vm).map(|step| step.action) {
        _ if order.test == Some(true) => format!("{vm}-test is running"),
        Some(FailoverAction::Create) => "created, and left stopped".to_owned(),
        Some(_) | None => "running".to_owned(),
    };
    api.print(outcomes, ["VM", "RESULT"], |of| [of.vm.clone(), of.error.unwrap_or_else(|| result(&of.vm))])?;
    change.check().map(drop)
}

pub(crate) fn run(command: SiteCommand, api: &Api) -> Result<()> {
    match command {
        SiteCommand::Plan { volume } => {
            api.print(plan(api, &volume)?, ["VM", "ACTION", "REPLICA", "PRIORITY", "AFTER", "REPORTED"], row)
        }
        SiteCommand::Failover { vms, volume, snapshot, test, trust } => {
            fail_over(api, &SiteFailover { volume, vms, snapshot, test: Some(test), trust: Some(trust) })
        }
    }
}
