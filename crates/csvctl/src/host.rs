//! `csvctl host`: setting up other software on this host.

use crate::target::Target;
use clap::Subcommand;
use csv_host::setup::{iscsi, libvirt};
use std::io;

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
    /// Configure libvirt for live migration of guests whose disks are on cluster volumes.
    Libvirt {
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
    }
}
