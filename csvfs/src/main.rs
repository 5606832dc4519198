//! csvfs: the FUSE layer of Cluster Shared Volumes, one process per volume and node.
//!
//! Serves `/ClusterStorage/<volume>` and, on the coordinator, everything that the other nodes need: the hidden
//! mount of the file system, the control service, the SMB export. See docs/internals/architecture.md.

mod app;
mod client;
mod clock;
mod disks;
mod events;
mod fuse;
mod in_order;
mod link;
mod panics;
mod programs;
mod redirected;
mod restart_file;
#[cfg(test)]
mod tests;
mod wire;

use anyhow::{Context, Result};
use clap::Parser;
use csv_types::config::Config;
use std::path::{Path, PathBuf};

/// Serve one cluster shared volume on this node. Started by csvd.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// The node's configuration file.
    #[arg(long, default_value = "/etc/csv/csv.toml")]
    config: PathBuf,
    /// Name of the volume.
    #[arg(long)]
    volume: String,
    /// Prepare to take over, and start serving when csvd requests it.
    #[arg(long, hide = true)]
    successor: bool,
}

fn read_config(path: &Path) -> Result<Config> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    Config::parse(&text).with_context(|| format!("{} is not usable", path.display()))
}

fn main() -> Result<()> {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|first| first == fuse::aside::ARGUMENT) {
        return fuse::aside::run(args.next().context("the mount point is missing")?.as_ref());
    }
    // Each fuser session allocates a buffer of 16 MiB, and uses a page or two of it.
    csv_lun::sys::map_large_allocations();
    let args = Args::parse();
    csv_sys::log::init("RUST_LOG", "info,fuser=off,h2=warn");
    if args.successor && !app::successor::wait(read_config(&args.config), &args.volume)? {
        return Ok(());
    }
    // A successor reads it again: csvd may have written another one meanwhile.
    app::run(read_config(&args.config)?, &args.volume)
}
