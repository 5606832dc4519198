//! `csvctl site`.

use crate::api::{Api, path};
use crate::args::key_value;
use crate::output::{columns, dash, either, since};
use crate::snapshot::query;
use crate::vm::batch::report;
use anyhow::{Context as _, Result, ensure};
use csv_api_client::model::{
    FailoverAction, FailoverStep, Site, SiteFailback, SiteFailover, SiteMap, SiteMapEdit, SiteReclaim,
    SiteSettings, Vm, for_csvctl,
};
use csv_api_client::text::word;
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SiteCommand {
    /// Show the other sites, and which virtual machines are here, away or under test.
    Status,
    /// Rehearse a failover: show what it would do with each virtual machine, in start order, and the age of its replica.
    Plan {
        /// Omit the virtual machines whose replicas are all on other volumes.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Show or change this site's names for the bridges, VLANs, subnets and ISO images of the other site.
    Map(MapArgs),
    /// Move virtual machines here: with all their writes if the other site responds, and otherwise from their replicas.
    Failover(FailoverArgs),
    /// Remove the virtual machines of test failovers, with the disks that the tests have created.
    RemoveTest,
    /// Return virtual machines to their first site with their changes, start them there, and remove them here.
    Failback {
        /// Names of the virtual machines [default: all that have failed over to this cluster].
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        /// The cluster that `ssh HOST csvctl` administers. With a volume, all files go there instead of to their original ones
        /// [default: the host of the last failback].
        #[arg(long, value_name = "HOST[:VOLUME]")]
        to: Option<String>,
        /// Not needed: that site accepts all properties from one that administers it.
        #[arg(long)]
        trust: bool,
    },
    /// Allow virtual machines that have failed over to start here again, without what they have written at the other site.
    Reclaim {
        /// Names of the virtual machines.
        #[arg(value_name = "VM", required = true)]
        vms: Vec<String>,
    },
    /// After an outage, start the virtual machines that wait for another site. They run twice if that site has taken them over.
    Start,
    /// Change the settings for site recovery.
    Set {
        /// After an outage, start replicated virtual machines even if the other site does not respond within a minute.
        #[arg(long, value_name = "on|off", value_parser = csv_types::input::switch, action = clap::ArgAction::Set)]
        start_unanswered: bool,
    },
    /// Stop reporting to a site that is no longer used, and waiting for it after an outage. Delete its replicas too.
    Forget {
        /// The host, as `csvctl site status` shows it.
        host: String,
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
    /// A VLAN of the other site, and the one to use here; may be repeated.
    #[arg(long, value_name = "THERE=HERE", value_parser = key_value)]
    vlan: Vec<(String, String)>,
    /// A subnet of the other site's cloud-init addresses, such as 10.0.0.0/24, and the one to use here; may be repeated.
    #[arg(long, value_name = "THERE=HERE", value_parser = key_value)]
    subnet: Vec<(String, String)>,
    /// Remove the entry for this bridge, path, VLAN or subnet; may be repeated.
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
    /// For one virtual machine: the replica to use [default: the newest]. If the other site responds, add --force.
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Start copies named VM-test. The replication continues.
    #[arg(long)]
    test: bool,
    /// Connect the copies to this isolated bridge [default: they have no network cards].
    #[arg(long, value_name = "BRIDGE", requires = "test")]
    network: Option<String>,
    /// Of a replica from a file or pipe, accept libvirt definitions and properties that can run programs or reach other files.
    #[arg(long)]
    trust: bool,
    /// Use a replica although it is known to be older than the stop of its virtual machine.
    #[arg(long, conflicts_with = "test")]
    accept_loss: bool,
    /// Use the replicas at once, without asking the other site or checking bridges. That site stops its copies when it learns of this.
    #[arg(long, conflicts_with = "test")]
    force: bool,
}

fn plan(api: &Api, volume: Option<&str>) -> Result<()> {
    let steps: Vec<FailoverStep> = api.get(&format!("/v1/failover-plan{}", query(&[("volume", volume)])))?;
    api.show(&steps, || {
        let head =
            ["VM", "ACTION", "WRITES", "REPLICA AGE", "PRIORITY", "AFTER", "VOLUMES", "BRIDGES", "REPORTED"];
        let refusals = steps.iter().filter_map(|step| {
            Some(format!(
                "\n{} would be refused: {}",
                step.vm,
                for_csvctl(step.refusal.as_ref()?, &step.remedies)
            ))
        });
        columns(head, steps.iter().cloned().map(row)) + &String::from_iter(refusals)
    })
}

fn status(api: &Api) -> Result<()> {
    let site: Site = api.get("/v1/site")?;
    api.show(&site, || {
        let peers = site.peers.iter().map(|peer| {
            let role = either(peer.is_destination, "has replicas of VMs here", "replicates VMs here");
            [peer.name.clone(), role.to_owned(), either(peer.responds, "yes", "no").to_owned()]
        });
        let vms = site.vms.iter().map(|vm| {
            [vm.vm.clone(), word(vm.place), vm.site.clone().unwrap_or_default(), vm.advice.clone()].map(dash)
        });
        let setting = format!("start-unanswered: {}", either(site.start_unanswered, "on", "off"));
        let parts = [
            columns(["SITE", "ROLE", "RESPONDS"], peers),
            columns(["VM", "PLACE", "OTHER SITE", "NEXT"], vms),
            setting,
        ];
        parts.map(|part| part.trim_end().to_owned()).join("\n\n")
    })
}

fn row(step: FailoverStep) -> [String; 9] {
    let action = match step.action {
        FailoverAction::Start => "start",
        FailoverAction::Create => "create, stopped",
        FailoverAction::Removed => "skip: removed",
        FailoverAction::NoReplica => "skip: no replica",
        FailoverAction::Present => "skip: is here",
        FailoverAction::Refused => "refuse",
    };
    let age = |at: u64| {
        let age_s = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_sub(at / 1000);
        crate::args::duration_text(1000 * if age_s < 120 { age_s } else { age_s / 60 * 60 })
    };
    [
        step.vm,
        action.to_owned(),
        match step.action {
            FailoverAction::Start | FailoverAction::Create => {
                either(step.lossless, "all", "until replica").to_owned()
            }
            FailoverAction::Removed
            | FailoverAction::NoReplica
            | FailoverAction::Present
            | FailoverAction::Refused => String::new(),
        },
        step.replica_unix_ms.map(age).unwrap_or_default(),
        step.priority.map(|priority| priority.to_string()).unwrap_or_default(),
        step.start_after.join(", "),
        step.volumes.join(", "),
        step.bridges.join(", "),
        step.reported_unix_ms.map_or("never".to_owned(), since),
    ]
    .map(dash)
}

fn map(api: &Api, MapArgs { bridge, path, vlan, subnet, unset }: MapArgs) -> Result<()> {
    let kinds = |map: SiteMap| {
        [("bridge", map.bridges), ("path", map.paths), ("vlan", map.vlans), ("subnet", map.subnets)]
    };
    let (mut map, mut edits): (SiteMap, [BTreeMap<_, _>; 4]) = (api.get("/v1/site-map")?, Default::default());
    for name in unset {
        let kind = kinds(map.clone())
            .iter()
            .position(|(_, all)| all.keys().any(|there| Path::new(there) == Path::new(&name)));
        edits[kind.with_context(|| format!("the map has no entry for {name:?}"))?].insert(name, None);
    }
    for (edit, new) in edits.iter_mut().zip([bridge, path, vlan, subnet]) {
        for (there, here) in new {
            ensure!(
                edit.insert(there.clone(), Some(here)).flatten().is_none(),
                "{there} is mapped twice; map it once"
            );
        }
    }
    if edits.iter().any(|edit| !edit.is_empty()) {
        let [bridges, paths, vlans, subnets] = edits;
        api.order("PATCH", "/v1/site-map", &SiteMapEdit { bridges, paths, vlans, subnets })?;
        map = api.get("/v1/site-map")?;
    }
    let rows = kinds(map.clone())
        .into_iter()
        .flat_map(|(kind, all)| all.into_iter().map(move |(from, to)| [kind.to_owned(), from, to]));
    api.show(&map, || columns(["KIND", "THERE", "HERE"], rows))
}

fn fail_over(
    api: &Api,
    FailoverArgs { vms, volume, snapshot, test, network, trust, accept_loss, force }: FailoverArgs,
) -> Result<()> {
    let [trust, accept_loss, force] = [trust, accept_loss, force].map(Some);
    let order = SiteFailover { volume, vms, snapshot, test: Some(test), network, trust, accept_loss, force };
    let change = api.attempt("POST", "/v1/site-failovers", &order)?;
    // The list only words the results.
    let all: Vec<Vm> = api.get("/v1/vms").unwrap_or_default();
    report(api, change, |name| match all.iter().find(|vm| vm.name == name) {
        _ if test => format!("{name}-test is running"),
        Some(vm) if vm.state == "stopped" => "created, and left stopped".to_owned(),
        Some(_) => "running".to_owned(),
        None => "moved here; see `csvctl vm list` for its present name".to_owned(),
    })
}

/// Makes a request that is not followed by a task, and prints one of two texts.
fn order(
    api: &Api,
    (method, route): (&str, &str),
    body: &impl serde::Serialize,
    [done, needless]: [&str; 2],
) -> Result<()> {
    let changed = api.order(method, route, body)?.changed;
    api.show(&serde_json::json!({ "changed": changed }), || either(changed, done, needless).to_owned())
}

pub(crate) fn run(command: SiteCommand, api: &Api) -> Result<()> {
    match command {
        SiteCommand::Status => status(api),
        SiteCommand::Plan { volume } => plan(api, volume.as_deref()),
        SiteCommand::Map(args) => map(api, args),
        SiteCommand::Failover(args) => fail_over(api, args),
        SiteCommand::RemoveTest => {
            report(api, api.attempt("DELETE", "/v1/site-tests", &())?, |_| "removed".to_owned())
        }
        SiteCommand::Failback { vms, to, trust } => {
            let change = api.attempt(
                "POST",
                "/v1/site-failbacks",
                &SiteFailback { to: to.clone(), vms, trust: Some(trust) },
            )?;
            report(api, change, |_| format!("returned to {}", to.as_deref().unwrap_or("its first site")))
        }
        SiteCommand::Reclaim { vms } => {
            let texts = [
                "They can start here again. Remove the copies at the other site.",
                "None of them has failed over.",
            ];
            order(api, ("POST", "/v1/site-reclaims"), &SiteReclaim { vms }, texts)
        }
        SiteCommand::Start => {
            let texts = ["The VMs that are set to run are starting.", "No VM is waiting for another site."];
            order(api, ("POST", "/v1/site-starts"), &(), texts)
        }
        SiteCommand::Set { start_unanswered } => api
            .order("PATCH", "/v1/site", &SiteSettings { start_unanswered: Some(start_unanswered) })
            .map(drop),
        SiteCommand::Forget { host } => {
            let is_known = api.order("DELETE", &path("site-peers", &host, ""), &())?.changed;
            ensure!(is_known, "this cluster does not report to {host:?}; see `csvctl site status`");
            Ok(())
        }
    }
}
