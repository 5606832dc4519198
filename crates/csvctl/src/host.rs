//! `csvctl host`: setting up other software on this host.

use crate::target::Target;
use clap::Subcommand;
use csv_node_tools::setup::{iscsi, libvirt, proxmox};
use std::io;
use std::path::PathBuf;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Configure host software for cluster volumes. Shows the changes and asks for confirmation first.
    #[command(subcommand)]
    Setup(Program),
}

/// What can be set up, and how.
#[derive(Debug, Subcommand)]
pub(crate) enum Program {
    /// Log in to all iSCSI portals of an array, now and at each boot, and configure multipath to combine the
    /// paths to each LUN.
    Iscsi {
        /// Portal address. One is enough if the array advertises the others.
        #[arg(required = true)]
        portals: Vec<String>,
        /// Apply the changes without confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Configure libvirt and SELinux to run and migrate guests whose disks are on cluster volumes.
    Libvirt {
        /// Apply the changes without confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Configure the firewall and LVM of a Proxmox VE node, and check that every node of its cluster has the
    /// storage plugin.
    Proxmox {
        /// Set the local directory to which vzdump copies containers that it cannot snapshot.
        #[arg(long, value_name = "DIR")]
        vzdump_tmpdir: Option<PathBuf>,
        /// Apply the changes without confirmation.
        #[arg(long)]
        yes: bool,
    },
}

/// Carries the command out.
pub(crate) fn run(command: &HostCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    if json {
        // The setup is a dialogue that includes the output of other programs. It has no result to print.
        rustix::stdio::dup2_stdout(io::stderr())?;
    }
    match command {
        HostCommand::Setup(Program::Iscsi { portals, yes }) => iscsi::set_up(portals, *yes),
        HostCommand::Setup(Program::Libvirt { yes }) => libvirt::set_up(&config.mount_dir, *yes),
        HostCommand::Setup(Program::Proxmox { vzdump_tmpdir, yes }) => {
            proxmox::set_up(&config, vzdump_tmpdir.as_deref(), *yes)
        }
    }
}
