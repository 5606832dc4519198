//! `csvctl snapshot schedule`.

use crate::api::{Api, path};
use crate::args::duration_text;
use crate::output::{dash, since};
use anyhow::{Result, ensure};
use csv_admin::model::{Schedule, ScheduleSpec};
use csv_types::input::Unit;
use std::path::PathBuf;

const COLLECTION: &str = "snapshot-schedules";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ScheduleCommand {
    /// List the schedules, with their last snapshot and the state of their replica.
    List,
    /// Create a schedule, or replace all its settings. It takes its first snapshot immediately.
    Set {
        /// Name of the schedule. Its snapshots are named after it and the time.
        name: String,
        /// Files and directories to take snapshots of.
        #[arg(value_name = "PATH", required_unless_present = "vm", conflicts_with = "vm")]
        paths: Vec<PathBuf>,
        /// Take snapshots of this VM instead.
        #[arg(long)]
        vm: Option<String>,
        /// Interval, such as 15min, 1h or 1d.
        #[arg(long, value_name = "TIME", value_parser = Unit::Seconds.parser::<u32>())]
        every: u32,
        /// Number of snapshots to keep, also on the replica.
        #[arg(long, value_name = "COUNT")]
        keep: u32,
        /// Replicate each snapshot to a volume of this cluster, or through SSH to one of another.
        #[arg(long, value_name = "[HOST:]VOLUME")]
        replicate_to: Option<String>,
    },
    /// Remove a schedule. Its snapshots are kept.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the schedule.
        name: String,
    },
}

pub(super) fn run(command: ScheduleCommand, api: &Api) -> Result<()> {
    match command {
        ScheduleCommand::List => {
            let head = ["NAME", "OF", "EVERY", "KEEP", "LAST", "REPLICA", "REPLICATED", "ERROR"];
            api.print(api.get(&format!("/v1/{COLLECTION}"))?, head, row)
        }
        ScheduleCommand::Set { name, paths, vm, every, keep, replicate_to } => {
            let spec = ScheduleSpec {
                paths: super::real_paths(api, &paths)?,
                vm,
                every_s: every,
                keep,
                replicate_to,
            };
            api.order("PUT", &path(COLLECTION, &name, ""), &spec).map(drop)
        }
        ScheduleCommand::Remove { name } => {
            let is_removed = api.order("DELETE", &path(COLLECTION, &name, ""), &())?.changed;
            ensure!(is_removed, "there is no schedule {name:?}; see `csvctl snapshot schedule list`");
            Ok(())
        }
    }
}

fn row(
    Schedule { name, spec, last_unix_ms, error, replicated_unix_ms, replication_error }: Schedule,
) -> [String; 8] {
    let time = |unix_ms: Option<u64>| unix_ms.map(since).unwrap_or_default();
    [
        name,
        spec.vm.map_or_else(|| spec.paths.join(", "), |vm| format!("VM {vm}")),
        duration_text(u64::from(spec.every_s) * 1000),
        spec.keep.to_string(),
        time(last_unix_ms),
        spec.replicate_to.unwrap_or_default(),
        time(replicated_unix_ms),
        error.or(replication_error).unwrap_or_default(),
    ]
    .map(dash)
}
