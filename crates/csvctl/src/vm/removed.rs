//! `csvctl vm purge`, and the list of removed VMs that have copies.

use crate::api::{Api, path};
use crate::output::{columns, dash, size};
use anyhow::Result;
use csv_api_client::model::{Purged, RemovedVm, VmPurge};

#[derive(Debug, clap::Args)]
pub(crate) struct PurgeArgs {
    /// Last name of the removed virtual machine, or its ID. A name selects all removed ones that had it.
    #[arg(value_name = "VM")]
    name: String,
    /// Succeed although a volume, a backup directory or a site cannot be reached. The copies there stay.
    #[arg(long)]
    force: bool,
}

pub(super) fn purge(api: &Api, PurgeArgs { name, force }: PurgeArgs) -> Result<()> {
    let change = api.order("POST", &path("vms", &name, "/purge"), &VmPurge { force: Some(force) })?;
    let purged = serde_json::from_value::<Option<Purged>>(change.result())?.unwrap_or_default();
    let Purged { snapshots, replicas, backups } = purged;
    api.show(&purged, || match snapshots + replicas + backups {
        0 => format!("No removed virtual machine named {name} has copies."),
        _ => format!(
            "Purged {name}. Deleted snapshots: {snapshots}, replicas: {replicas}, backups: {backups}."
        ),
    })
}

pub(super) fn list(api: &Api) -> Result<()> {
    let all: Vec<RemovedVm> = api.get("/v1/removed-vms")?;
    api.show(&all, || {
        if all.is_empty() { "No removed virtual machine has copies.".to_owned() } else { table(&all) }
    })
}

pub(crate) fn table(all: &[RemovedVm]) -> String {
    for why in std::collections::BTreeSet::from_iter(all.iter().flat_map(|vm| &vm.unknown)) {
        eprintln!("csvctl: warning: removed VMs may have more copies: {why}");
    }
    let row = |vm: &RemovedVm| {
        let [snapshots, replicas, backups] =
            [vm.snapshots, vm.replicas, vm.backups].map(|count| count.to_string());
        [
            vm.name.clone(),
            snapshots,
            replicas,
            backups,
            size(vm.backup_bytes),
            dash(vm.sites.join(", ")),
            vm.id.clone(),
        ]
    };
    columns(
        ["REMOVED VM", "SNAPSHOTS", "REPLICAS", "BACKUPS", "BACKUP SIZE", "OTHER SITES", "ID"],
        all.iter().map(row),
    )
}
