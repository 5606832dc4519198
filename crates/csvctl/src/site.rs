//! `csvctl site`.

use crate::api::Api;
use crate::args::key_value;
use crate::output::{dash, since};
use crate::snapshot::query;
use crate::vm::batch::report;
use anyhow::{Result, ensure};
use csv_api_client::model::{
    FailoverAction, FailoverStep, SiteFailback, SiteFailover, SiteMap, SiteMapEdit, SiteReclaim,
};
use std::path::Path;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SiteCommand {
    /// Show what a failover would do with each virtual machine, in start order, and the age of its replica.
    Plan {
        /// Omit the virtual machines whose replicas are all on other volumes.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Show or change this site's names for the bridges and ISO images of the other site.
    Map(MapArgs),
    /// Start virtual machines from their replicas, with their own UUIDs and MAC addresses.
    Failover(FailoverArgs),
    /// Remove the virtual machines of test failovers, with their disks.
    RemoveTest,
    /// Return virtual machines to their first site with their changes, start them there, and remove them here.
    Failback {
        /// Names of the virtual machines [default: all that have failed over to this cluster].
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        /// The cluster that `ssh HOST csvctl` administers. With a volume, all files go there instead of to their original ones.
        #[arg(long, value_name = "HOST[:VOLUME]")]
        to: String,
        /// Let that site accept properties that can run programs on a node or reach other files, and libvirt definitions.
        #[arg(long)]
        trust: bool,
    },
    /// Allow virtual machines that have failed over to start here again, without what they have written at the other site.
    Reclaim {
        /// Names of the virtual machines.
        #[arg(value_name = "VM", required = true)]
        vms: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct MapArgs {
    /// A bridge or libvirt network of the other site, and the one to use here; may be repeated.
    #[arg(long, value_name = "THERE=HERE", value_parser = key_value)]
    bridge: Vec<(String, String)>,
    /// An ISO image or a directory of the other site, and the one to use here; may be repeated.
    #[arg(long, value_name = "THERE=HERE", value_parser = key_value)]
    path: Vec<(String, String)>,
    /// Remove the entry for this bridge or path; may be repeated.
    #[arg(long, value_name = "THERE")]
    unset: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// Names of the virtual machines to start [default: as `csvctl site plan` shows].
    #[arg(value_name = "VM")]
    vms: Vec<String>,
    /// Use only the replicas on this volume.
    #[arg(long)]
    volume: Option<String>,
    /// For one virtual machine: the replica to use [default: the newest].
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Start copies named VM-test. The replication continues.
    #[arg(long)]
    test: bool,
    /// Connect the copies to this isolated bridge [default: they have no network cards].
    #[arg(long, value_name = "BRIDGE", requires = "test")]
    network: Option<String>,
    /// Accept properties that can run programs on a node or reach other files, and libvirt definitions.
    #[arg(long)]
    trust: bool,
    /// Fail over although the other site still runs them. It stops them when it learns of the failover.
    #[arg(long, conflicts_with = "test")]
    force: bool,
}

fn plan(api: &Api, volume: Option<&str>) -> Result<Vec<FailoverStep>> {
    api.get(&format!("/v1/failover-plan{}", query(&[("volume", volume)])))
}

fn row(step: FailoverStep) -> [String; 8] {
    let action = match step.action {
        FailoverAction::Start => "start",
        FailoverAction::Create => "create, stopped",
        FailoverAction::Removed => "skip: removed",
        FailoverAction::NoReplica => "skip: no replica",
        FailoverAction::Present => "skip: is here",
    };
    let age = |at: u64| {
        let age_s = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_sub(at / 1000);
        crate::args::duration_text(1000 * if age_s < 120 { age_s } else { age_s / 60 * 60 })
    };
    [
        step.vm,
        action.to_owned(),
        step.replica_unix_ms.map(age).unwrap_or_default(),
        step.priority.map(|priority| priority.to_string()).unwrap_or_default(),
        step.start_after.join(", "),
        step.volumes.join(", "),
        step.bridges.join(", "),
        step.reported_unix_ms.map_or("never".to_owned(), since),
    ]
    .map(dash)
}

fn map(api: &Api, MapArgs { bridge, path, unset }: MapArgs) -> Result<()> {
    let mut map: SiteMap = api.get("/v1/site-map")?;
    let mut edit = SiteMapEdit::default();
    for name in unset {
        let is_bridge = map.bridges.contains_key(&name);
        let is_path = map.paths.keys().any(|there| Path::new(there) == Path::new(&name));
        ensure!(is_bridge || is_path, "the map has no entry for {name:?}");
        let entries = if is_bridge { &mut edit.bridges } else { &mut edit.paths };
        entries.insert(name, None);
    }
    edit.bridges.extend(bridge.into_iter().map(|(there, here)| (there, Some(here))));
    edit.paths.extend(path.into_iter().map(|(there, here)| (there, Some(here))));
    if edit != SiteMapEdit::default() {
        api.order("PATCH", "/v1/site-map", &edit)?;
        map = api.get("/v1/site-map")?;
    }
    let rows = [("bridge", &map.bridges), ("path", &map.paths)].into_iter().flat_map(|(kind, all)| {
        all.iter().map(move |(from, to)| [kind.to_owned(), from.clone(), to.clone()])
    });
    api.show(&map, || crate::output::columns(["KIND", "THERE", "HERE"], rows))
}

fn fail_over(
    api: &Api,
    FailoverArgs { vms, volume, snapshot, test, network, trust, force }: FailoverArgs,
) -> Result<()> {
    // The plan only words the results, and the failover reports the same errors.
    let steps = if vms.is_empty() { plan(api, volume.as_deref()).unwrap_or_default() } else { Vec::new() };
    let order = SiteFailover {
        volume,
        vms,
        snapshot,
        test: Some(test),
        network,
        trust: Some(trust),
        force: Some(force),
    };
    report(api, api.attempt("POST", "/v1/site-failovers", &order)?, |vm| {
        match steps.iter().find(|step| step.vm == vm).map(|step| step.action) {
            _ if test => format!("{vm}-test is running"),
            Some(FailoverAction::Create) => "created, and left stopped".to_owned(),
            Some(_) | None => "running".to_owned(),
        }
    })
}

pub(crate) fn run(command: SiteCommand, api: &Api) -> Result<()> {
    match command {
        SiteCommand::Plan { volume } => {
            let head = ["VM", "ACTION", "REPLICA AGE", "PRIORITY", "AFTER", "VOLUMES", "BRIDGES", "REPORTED"];
            api.print(plan(api, volume.as_deref())?, head, row)
        }
        SiteCommand::Map(args) => map(api, args),
        SiteCommand::Failover(args) => fail_over(api, args),
        SiteCommand::RemoveTest => {
            report(api, api.attempt("DELETE", "/v1/site-tests", &())?, |_| "removed".to_owned())
        }
        SiteCommand::Failback { vms, to, trust } => {
            let order = SiteFailback { to, vms, trust: Some(trust) };
            report(api, api.attempt("POST", "/v1/site-failbacks", &order)?, |_| {
                format!("returned to {}", order.to)
            })
        }
        SiteCommand::Reclaim { vms } => {
            let changed = api.order("POST", "/v1/site-reclaims", &SiteReclaim { vms })?.changed;
            let text = if changed {
                "They can start here again. The other site turns its copies off as soon as it learns of this; remove them there."
            } else {
                "None of them has failed over."
            };
            api.show(&serde_json::json!({ "changed": changed }), || text.to_owned())
        }
    }
}
