//! `csvctl vm`: virtual machines. Each is a resource of type `VirtualMachine`, or `LibvirtDomain` for a guest of
//! libvirt, by default in a group of its name; what is not here is done with `csvctl group` and `csvctl resource`.

mod add;
pub(crate) mod batch;
pub(crate) mod devices;
mod power;
pub(crate) mod removed;
mod show;
mod templates;

use crate::api::{Api, path};
use crate::backup;
use crate::group::moves::{self, MoveOptions};
use crate::resource::{self, VerbArgs};
use anyhow::Context;
use clap::Subcommand;
use csv_api_client::model::{NewVmSnapshot, VmClone, VmImport, VmRename, VmRestore};
use serde_json::json;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// List the virtual machines with their node, state, size and status.
    List,
    /// Show a virtual machine's guest state, hardware, properties and candidate nodes.
    Show {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
    },
    /// Create a virtual machine from a disk image on a volume, in a group of the same name.
    #[command(visible_alias = "create")]
    Add(add::AddArgs),
    #[command(flatten)]
    Device(devices::DeviceCommand),
    /// Import a libvirt guest that is running on this node into the cluster. It keeps running and remains
    /// visible in virsh and virt-manager.
    Import {
        /// Name of a libvirt guest that is running on this node. The virtual machine keeps this name.
        #[arg(value_name = "DOMAIN")]
        domain: String,
        /// Existing group on this node to add it to [default: a new group with the guest's name].
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Return an imported guest to libvirt. It keeps running, but the cluster no longer manages it.
    Export {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
    },
    /// Remove a stopped virtual machine. Its disks are kept, unless --disks is given.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Also delete its writable disks, firmware and TPM state, saved state and definition. Its snapshots, replicas
        /// and backups stay until their schedules expire them, or until `vm purge`.
        #[arg(long)]
        disks: bool,
    },
    /// List the removed virtual machines that still have snapshots, replicas or backups.
    Removed,
    /// Delete all snapshots, replicas and backups of a removed virtual machine, also at other sites.
    Purge(removed::PurgeArgs),
    /// Rename a stopped virtual machine. It keeps its snapshots, schedules, files, UUID and MAC addresses.
    Rename {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Its new name.
        #[arg(value_name = "NEW")]
        new_name: String,
    },
    /// Start, stop, reboot, move or snapshot several virtual machines. One that fails does not hold up the others.
    Batch(batch::BatchArgs),
    /// Start a virtual machine, from its saved state if it has one.
    Start {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Do not wait until it is running.
        #[arg(long)]
        no_wait: bool,
    },
    /// Stop a virtual machine and keep it stopped. By default, use its offline_action property (the power
    /// button).
    Stop {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        #[command(flatten)]
        how: power::StopHow,
        /// Do not wait until it is stopped.
        #[arg(long)]
        no_wait: bool,
    },
    /// Shut a virtual machine down and start it again, which applies its pending changes.
    Reboot {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
    },
    /// Move a virtual machine and its whole group to another node, by default with live migration.
    #[command(visible_alias = "migrate")]
    Move {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Take a snapshot of a virtual machine's disks, firmware variables and definition. Memory is not saved.
    Snapshot {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Name of the snapshot, which gets the prefix VM@ [default: the time].
        snapshot: Option<String>,
        /// Do not freeze the guest's file systems through its agent.
        #[arg(long)]
        no_freeze: bool,
    },
    /// Copy a virtual machine's disks and definition to a directory. After the first time, only changes are read.
    Backup(backup::BackUpArgs),
    /// Return a stopped or removed virtual machine to a snapshot or backup, and print the command that undoes this.
    Restore {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Name of the snapshot, from `csvctl snapshot list --vm VM`. With --from, that of the backup [default: the newest].
        #[arg(required_unless_present = "from")]
        snapshot: Option<String>,
        #[command(flatten)]
        recovery: backup::RecoverArgs,
    },
    /// Create a stopped copy of a virtual machine, with its own UUID and MAC addresses.
    Clone {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        /// Name of the new virtual machine.
        #[arg(value_name = "NEW")]
        new_name: String,
        /// Clone this snapshot instead of the present state.
        #[arg(long)]
        snapshot: Option<String>,
    },
    /// Turn a stopped virtual machine or a snapshot into a template, which cannot start and whose disks cannot be written.
    Template(templates::TemplateArgs),
    /// Create virtual machines from a template, each in its own directory and with its own cloud-init settings.
    Deploy(templates::DeployArgs),
    /// Rank the virtual machines by their load, now or in the last week, or by their space.
    Top(crate::history::TopArgs),
    /// Show a virtual machine's load and events, for up to a week.
    History {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        #[command(flatten)]
        period: crate::history::PeriodArgs,
    },
    /// Run an action on a virtual machine, such as pause, resume, reset, powerdown or screendump; `csvctl
    /// resource types VirtualMachine` lists all verbs.
    Control {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        #[command(flatten)]
        verb: VerbArgs,
    },
}

pub(crate) fn run(command: VmCommand, api: &Api) -> anyhow::Result<()> {
    match command {
        VmCommand::List => show::list(api),
        VmCommand::Show { name } => show::show(api, &name),
        VmCommand::Add(args) => add::run(api, args),
        VmCommand::Device(command) => devices::run(command, api),
        VmCommand::Reboot { name } => power::reboot(api, &name),
        VmCommand::Import { domain, group } => import(api, domain, group),
        VmCommand::Export { name } => export(api, name),
        VmCommand::Remove { name, disks: false } => power::remove(api, &name),
        VmCommand::Remove { name, disks: true } => power::remove_with_disks(api, &name),
        VmCommand::Removed => removed::list(api),
        VmCommand::Purge(args) => removed::purge(api, args),
        VmCommand::Rename { name, new_name } => {
            api.order("POST", &path("vms", &name, "/rename"), &VmRename { to: new_name.clone() })?;
            api.show(&json!({ "name": new_name }), || {
                format!("virtual machine {name} is now named {new_name}")
            })
        }
        VmCommand::Template(args) => templates::convert(api, args),
        VmCommand::Deploy(args) => templates::deploy(api, args),
        VmCommand::Top(args) => crate::history::top(api, &args),
        VmCommand::History { name, period } => crate::history::of_vm(api, &name, &period),
        VmCommand::Batch(args) => batch::run(api, args),
        VmCommand::Start { name, no_wait } => power::switch(api, &name, "start", &(), no_wait),
        VmCommand::Stop { name, how, no_wait } => power::stop(api, &name, how, no_wait),
        VmCommand::Move { name, options } => moves::run(api, "vms", &name, options, show::report),
        VmCommand::Snapshot { name, snapshot, no_freeze } => {
            let order = NewVmSnapshot { name: snapshot, freeze: Some(!no_freeze) };
            crate::snapshot::report(api, &api.order("POST", &path("vms", &name, "/snapshots"), &order)?)
        }
        VmCommand::Backup(args) => backup::back_up(api, &args),
        VmCommand::Restore { name, snapshot, recovery } => {
            if let Some(from) = &recovery.from {
                return backup::recover(api, &name, (from, snapshot), &recovery);
            }
            let change = api.order(
                "POST",
                &path("vms", &name, "/restore"),
                &VmRestore { snapshot: snapshot.unwrap_or_default() },
            )?;
            api.show(&json!({ "name": name, "undo": change.result()["undo"] }), || {
                format!("Restored {name}. Start it with `csvctl vm start {name}`.")
            })
        }
        VmCommand::Clone { name, new_name, snapshot } => {
            let order = VmClone { name: new_name, snapshot, template: None };
            let result = api.order("POST", &path("vms", &name, "/clone"), &order)?.result();
            api.show(&result, || {
                format!("Cloned {name}. Start the clone with `csvctl vm start {}`.", order.name)
            })
        }
        VmCommand::Control { name, verb } => {
            resource::control(api, &power::resource_of(api, &name)?.name, verb)
        }
    }
}

fn import(api: &Api, domain: String, group: Option<String>) -> anyhow::Result<()> {
    let import = VmImport { group };
    let change = api.call("POST", &path("vms", &domain, "/import"), &import)?;
    let rest = format!(
        "if {domain} is listed, it cannot fail over until you start it and run `csvctl resource set {domain} --possible ''`"
    );
    let result = api.finish(change).context(rest)?.check()?.result();
    power::report(api, result["name"].as_str().unwrap_or(&domain), import.group.is_some())
}

fn export(api: &Api, name: String) -> anyhow::Result<()> {
    let change = api.call("POST", &path("vms", &name, "/export"), &())?;
    let rest = format!(
        "if {name} is listed as running, repeat the export; if as off, run `csvctl vm remove {name}`"
    );
    let result = api.finish(change).context(rest)?.check()?.result();
    let node = result["node"].as_str().unwrap_or_default();
    let next = format!("run `virsh autostart {name}` there to start it at boot");
    api.show(&result, || format!("{name} was exported to libvirt and is running on {node}; {next}"))
}
