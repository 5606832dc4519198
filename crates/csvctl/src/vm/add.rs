//! `csvctl vm add`: a group with one virtual machine.

use crate::api::{Api, path};
use crate::args::{key_value, unique};
use crate::group::policy::PolicyArgs;
use anyhow::{Context, ensure};
use csv_api_client::model::VmSpec;
use csv_types::input::Unit;
use serde_json::json;

/// Arguments of `csvctl vm add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Name of the virtual machine and of its group.
    #[arg(value_name = "VM")]
    name: String,
    /// Add a disk: an image on a volume or a block device, followed by comma-separated options
    /// (format=raw|qcow2, bus=virtio|scsi|sata, readonly=on, attach=off, iops=N, mibps=N); may be repeated.
    #[arg(long = "disk", value_name = "PATH[,OPTION...]")]
    disks: Vec<String>,
    /// Memory in MiB, or with a unit such as 4G [default: 1024].
    #[arg(long, value_name = "MIB", value_parser = Unit::Mib.parser::<u64>())]
    memory: Option<u64>,
    /// Number of virtual CPUs [default: 1].
    #[arg(long, value_name = "COUNT")]
    cpus: Option<u64>,
    /// Set any other property, such as nic=tap,bridge=br0; may be repeated. `csvctl resource types
    /// VirtualMachine` lists the properties.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
    properties: Vec<(String, String)>,
    /// Preferred node; the same as --preferred with one node.
    #[arg(long, value_name = "NODE", conflicts_with = "preferred")]
    node: Option<String>,
    /// Start the virtual machine immediately and wait until it is running.
    #[arg(long)]
    start: bool,
    /// With --start, do not wait until it is running.
    #[arg(long, requires = "start")]
    no_wait: bool,
    #[command(flatten)]
    policy: PolicyArgs,
}

pub(super) fn run(api: &Api, args: AddArgs) -> anyhow::Result<()> {
    let (name, mut pairs) = (args.name, args.properties);
    for (index, disk) in args.disks.iter().enumerate() {
        ensure!(
            !disk.is_empty() && !disk.starts_with(','),
            "--disk \"{disk}\" names no file: give the path of an image or a block device"
        );
        pairs.push((
            if index == 0 { "disk".to_owned() } else { format!("disk{index}") },
            api.node_path(disk.as_ref())?,
        ));
    }
    pairs.extend(args.memory.map(|mib| ("memory_mib".to_owned(), mib.to_string())));
    pairs.extend(args.cpus.map(|cpus| ("cpus".to_owned(), cpus.to_string())));
    ensure!(
        pairs.iter().map(|(key, _)| key.to_lowercase()).any(|key| key.starts_with("disk") || key == "kernel"),
        "{name} has nothing to boot from: specify a disk with --disk, or a kernel with --set kernel=PATH"
    );
    let spec = VmSpec {
        properties: unique(pairs)?.into_iter().map(|(key, value)| (key, Some(value))).collect(),
        preferred: args.node.map(|node| vec![node]),
        placement: Some(args.policy.into_spec()),
        running: None,
    };
    api.order("PUT", &path("vms", &name, "?exists=false"), &spec)
        .with_context(|| format!("cannot create virtual machine {name}"))?;
    if args.start {
        return super::power::switch(api, &name, "start", &(), args.no_wait);
    }
    api.show(&json!({ "name": name }), || {
        format!("virtual machine {name} created; start it with `csvctl vm start {name}`")
    })
}
