//! `csvctl vm`: virtual machines. Each is a resource of type `VirtualMachine`, or `LibvirtDomain` for a guest of
//! libvirt, by default in a group of its name; what is not here is done with `csvctl group` and `csvctl resource`.

mod add;
mod libvirt;
mod power;
mod show;

use crate::admin::{self, Target};
use crate::group::Told;
use crate::group::moves::{self, MoveOptions};
use crate::resource::{self, VerbArgs};
use clap::Subcommand;
use csv_admin::names;
use csv_types::config::LocalConfig;

pub(crate) use show::tell;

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
    Add(add::AddArgs),
    /// Import a libvirt guest that is running on this node into the cluster. It keeps running and remains
    /// visible in virsh and virt-manager.
    Import(libvirt::ImportArgs),
    /// Return an imported guest to libvirt. It keeps running, but the cluster no longer manages it.
    Export {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
    },
    /// Remove a stopped virtual machine. Its disks are kept.
    Remove {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
    },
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
    /// Move a virtual machine and its whole group to another node, by default with live migration.
    Move {
        /// Name of the virtual machine.
        #[arg(value_name = "VM")]
        name: String,
        #[command(flatten)]
        options: MoveOptions,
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

/// Carries the command out.
pub(crate) fn run(command: VmCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        VmCommand::List => show::list(&config, json),
        VmCommand::Show { name } => show::show(&config, &name, json),
        VmCommand::Add(args) => add::run(&config, args, json),
        VmCommand::Import(args) => libvirt::import(&config, &args, json),
        VmCommand::Export { name } => libvirt::export(&config, &name, json),
        VmCommand::Remove { name } => power::remove(&config, &name, json),
        VmCommand::Start { name, no_wait } => power::start(&config, &name, no_wait, json),
        VmCommand::Stop { name, how, no_wait } => power::stop(&config, &name, how, no_wait, json),
        VmCommand::Move { name, options } => {
            let group = group_of(&config, &name)?;
            moves::run(&config, &group, &options, Told { json, machine: Some(&name) })
        }
        VmCommand::Control { name, verb } => {
            group_of(&config, &name)?;
            resource::control(&config, &name, verb)
        }
    }
}

fn group_of(config: &LocalConfig, name: &str) -> anyhow::Result<String> {
    Ok(names::machine(&admin::database(config)?, name)?.group.clone())
}
