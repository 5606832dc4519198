//! `csvctl volume check` and `csvctl volume repair`: arguments and output of [`csv_node_tools::repair`].

use super::select;
use crate::output::Bar;
use anyhow::{Result, ensure};
use csv_node_tools::repair::{self, Condition, RepairOptions, Report, Target};
use csv_types::config::LocalConfig;
use std::path::PathBuf;
use uuid::Uuid;

/// Arguments of `volume check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Name of the volume; optional if there is only one.
    volume: Option<String>,
    /// Device of the volume on this node, if it is not found automatically.
    #[arg(long, value_name = "DEVICE")]
    lun: Option<PathBuf>,
}

/// Arguments of `volume repair`.
#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    target: CheckArgs,
    /// Directory for the metadata backup and the tools' output [default: `repair` in the node's state
    /// directory].
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Repair without saving the metadata first.
    #[arg(long)]
    no_backup: bool,
    /// Discard a journal or log that cannot be replayed. The changes in it are lost.
    #[arg(long)]
    discard_log: bool,
    /// Confirm that the unlabeled file system with this UUID is the volume's.
    #[arg(long, value_name = "UUID")]
    fs_uuid: Option<Uuid>,
}

pub(super) fn check(target: &crate::Target, args: CheckArgs, json: bool) -> Result<()> {
    if !target.is_remote() || args.lun.is_some() {
        return run(&target.enter()?, args, json, repair::check);
    }
    let api = target.api(json)?;
    let path = crate::api::path("volumes", &select::volume(&api, args.volume)?, "/check");
    conclude(&serde_json::from_value(api.order("POST", &path, &())?.result())?, json)
}

pub(super) fn repair(config: &LocalConfig, args: RepairArgs, json: bool) -> Result<()> {
    let RepairArgs { target, backup_dir, no_backup, discard_log, fs_uuid } = args;
    let options = RepairOptions { backup_dir, no_backup, discard_log, fs_uuid };
    run(config, target, json, |target| repair::repair(target, &options))
}

fn run(
    config: &LocalConfig,
    args: CheckArgs,
    json: bool,
    work: impl FnOnce(&Target<'_>) -> Result<Report>,
) -> Result<()> {
    let volume = select::local_volume(config, args.volume)?;
    let bar = Bar::new();
    let progress = |step: &str| bar.show(format!("{volume}: {step}"), None);
    let lun = args.lun.as_deref();
    let report = work(&Target { cluster: config, config, volume: &volume, lun, progress: &progress });
    bar.clear();
    conclude(&report?, json)
}

fn conclude(report: &Report, json: bool) -> Result<()> {
    let volume = &report.volume;
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(report);
    }
    ensure!(report.condition != Condition::Damaged, "{volume} is damaged");
    ensure!(report.condition != Condition::Unknown, "{volume} could not be checked completely");
    Ok(())
}

fn print(report: &Report) {
    let summary = match report.condition {
        Condition::Clean => "the label and the file system are consistent",
        Condition::NoDamageSeen => "no damage found in the label, directories and inodes",
        Condition::Repaired => "repaired",
        Condition::Damaged => "damaged",
        Condition::Unknown => "not checked completely",
    };
    println!("{}: {summary}", report.volume);
    report.findings.iter().for_each(|finding| println!("  {finding}"));
    for (what, path) in [("Saved metadata", &report.metadata_backup), ("Tool output", &report.transcript)] {
        path.iter().for_each(|path| println!("{what}: {}", path.display()));
    }
    report.next.iter().for_each(|next| println!("Next: {next}"));
}
