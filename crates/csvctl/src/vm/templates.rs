//! `csvctl vm template` and `deploy`.

use crate::api::{Api, path};
use crate::args::{read_bytes, read_file};
use crate::output::either;
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{Deployment, TemplateSpec, Vm, VmClone};
use csv_types::input::Unit;
use csv_vm::qemu::cloud_init::compressed_user_data;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub(crate) struct TemplateArgs {
    /// Name of the virtual machine.
    #[arg(value_name = "VM")]
    name: String,
    /// Leave the virtual machine as it is, and create a template with this name from a copy.
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Copy this snapshot instead of the present state.
    #[arg(long, requires = "new_name")]
    snapshot: Option<String>,
    /// Turn a template back into a virtual machine, as for an update.
    #[arg(long, conflicts_with = "new_name")]
    revert: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeployArgs {
    /// Name of the template.
    template: String,
    /// Names of the new virtual machines, which are also their host names.
    #[arg(value_name = "VM", required = true)]
    vms: Vec<String>,
    /// Create this many for each name, with a number after it. Those that are already deployed are left as they are.
    #[arg(long)]
    count: Option<u32>,
    /// First number [default: 1].
    #[arg(long, value_name = "NUMBER")]
    first: Option<u32>,
    /// Memory in MiB, or with a unit such as 4G [default: the template's].
    #[arg(long, value_name = "MIB", value_parser = Unit::Mib.parser::<u32>())]
    memory: Option<u32>,
    /// Number of virtual CPUs [default: the template's].
    #[arg(long, value_name = "COUNT")]
    cpus: Option<u32>,
    /// Grow the first disk to this size, in MiB or with a unit such as 40G.
    #[arg(long, value_name = "MIB", value_parser = Unit::Mib.parser::<u32>())]
    disk_size: Option<u32>,
    /// Add an empty, thin disk of this size; may be repeated.
    #[arg(long, value_name = "MIB", value_parser = Unit::Mib.parser::<u32>())]
    add_disk: Vec<u32>,
    /// VLAN of the first network card, or 0 for none [default: the template's].
    #[arg(long, value_name = "ID")]
    vlan: Option<u16>,
    /// Volume or subvolume for their directories [default: the template's volume].
    #[arg(long)]
    volume: Option<String>,
    /// Address of the first, such as 10.0.0.11/24; the others get the following ones [default: DHCP].
    #[arg(long, value_name = "ADDRESS/PREFIX")]
    address: Option<String>,
    /// Default gateway.
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<String>,
    /// Name servers and search domains.
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',')]
    dns: Vec<String>,
    /// Complete network configuration for cloud-init.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["address", "gateway", "dns"])]
    network_config: Option<PathBuf>,
    /// Name of the guest's default user [default: the image's].
    #[arg(long)]
    user: Option<String>,
    /// File with public SSH keys for that user; may be repeated.
    #[arg(long, value_name = "FILE")]
    ssh_key: Vec<PathBuf>,
    /// User data, such as a #cloud-config document or a script; may be compressed with gzip.
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Start those that have never run, and wait until they are running.
    #[arg(long)]
    start: bool,
}

pub(super) fn convert(
    api: &Api,
    TemplateArgs { name, new_name, snapshot, revert }: TemplateArgs,
) -> Result<()> {
    match &new_name {
        Some(new) => api.order(
            "POST",
            &path("vms", &name, "/clone"),
            &VmClone { name: new.clone(), snapshot, template: Some(true) },
        ),
        None => api.order("PUT", &path("vms", &name, "/template"), &TemplateSpec { template: !revert }),
    }?;
    let name = new_name.unwrap_or(name);
    api.show(&serde_json::json!({ "name": name, "template": !revert }), || match revert {
        true => format!("{name} is a virtual machine; start it with `csvctl vm start {name}`"),
        false => format!(
            "{name} is a template; create virtual machines from it with `csvctl vm deploy {name} NAME...`"
        ),
    })
}

/// An empty file is a mistake, and would leave the guests without what it was meant to hold.
fn filled(file: &Path, text: String) -> Result<String> {
    ensure!(!text.trim().is_empty(), "{} is empty", file.display());
    Ok(text)
}

fn read(file: &Path) -> Result<String> {
    filled(file, read_file(file)?)
}

fn read_user_data(file: &Path) -> Result<String> {
    let text = std::fs::File::open(file).and_then(read_bytes).and_then(|bytes| {
        compressed_user_data(&bytes).map_or_else(|| Ok(csv_types::input::decode(&bytes)?), Ok)
    });
    filled(file, text.with_context(|| format!("cannot read {}", file.display()))?)
}

pub(super) fn deploy(api: &Api, args: DeployArgs) -> Result<()> {
    let keys = args.ssh_key.iter().map(|file| read(file)).collect::<Result<Vec<_>>>()?;
    let order = Deployment {
        vms: args.vms,
        count: args.count,
        first: args.first,
        memory_mib: args.memory,
        cpus: args.cpus,
        disk_size_mib: args.disk_size,
        disks_mib: args.add_disk,
        vlan: args.vlan,
        volume: args.volume,
        address: args.address,
        gateway: args.gateway,
        dns: (!args.dns.is_empty()).then(|| args.dns.join(",")),
        network_config: args.network_config.as_deref().map(read).transpose()?,
        user: args.user,
        ssh_keys: (!keys.is_empty()).then(|| Vec::from_iter(keys.iter().map(|text| text.trim())).join("\n")),
        user_data: args.user_data.as_deref().map(read_user_data).transpose()?,
        start: Some(args.start),
    };
    let change = api.attempt("POST", &path("vms", &args.template, "/deployments"), &order)?;
    if change.task.is_none() {
        return api
            .show(&serde_json::json!([]), || "they are already deployed; nothing was changed".to_owned());
    }
    let vms: Vec<Vm> = if args.start { api.get("/v1/vms").unwrap_or_default() } else { Vec::new() };
    let runs = |name: &str| vms.iter().any(|vm| vm.name == name && vm.state == "running");
    super::batch::report(api, change, |name| either(runs(name), "running", "deployed"))
}
