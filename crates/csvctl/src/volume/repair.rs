//! `csvctl volume check` and `csvctl volume repair`: arguments and output of [`csv_admin::repair`].

use super::only_volume;
use crate::admin;
use crate::output::Bar;
use anyhow::{Result, ensure};
use csv_admin::repair::{self, Cluster, Condition, RepairOptions, Report, Target};
use csv_admin::request;
use csv_cluster::db::{ClusterDb, Command};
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

/// This node's csvd.
struct Csvd<'a>(&'a LocalConfig);

impl Cluster for Csvd<'_> {
    fn fresh_db(&self) -> Result<ClusterDb> {
        admin::ask_cluster(self.0, request::CatchUp {})?;
        admin::database(self.0)
    }

    fn set_property(&self, key: String, value: Option<String>) -> Result<()> {
        admin::command(self.0, &Command::Property { key, value })
    }
}

pub(super) fn check(config: &LocalConfig, args: CheckArgs, json: bool) -> Result<()> {
    run(config, args, json, repair::check)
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
    let volume = only_volume(&admin::database(config)?, args.volume)?;
    let bar = Bar::new();
    let progress = |step: &str| bar.show(format!("{volume}: {step}"), None);
    let lun = args.lun.as_deref();
    let report = work(&Target { cluster: &Csvd(config), config, volume: &volume, lun, progress: &progress });
    bar.clear();
    let report = report?;
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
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
