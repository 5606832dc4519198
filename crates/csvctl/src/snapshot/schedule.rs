//! `csvctl snapshot schedule`.

use crate::api::{Api, path};
use crate::args::duration_text;
use crate::backup::KeepArgs;
use crate::output::{dash, since};
use anyhow::{Result, ensure};
use csv_api_client::model::{Patch, Retention, Schedule, ScheduleSpec};
use csv_types::input::Unit;
use std::path::PathBuf;

const COLLECTION: &str = "snapshot-schedules";
const OPTIONAL: [&str; 14] = [
    "keep-hourly",
    "keep-daily",
    "keep-weekly",
    "keep-monthly",
    "keep-yearly",
    "time-zone",
    "keep-replicas",
    "keep-backups",
    "replicate-to",
    "map-volume",
    "backup-to",
    "full-every",
    "verify-every",
    "verify-mibps",
];

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ScheduleCommand {
    /// List the schedules, with their last snapshot and the state of their replica.
    List,
    /// Create a schedule, which takes its first snapshot immediately, or change the settings that you name.
    Set(Box<SetArgs>),
    /// Take a schedule's snapshots now, and wait for their replicas and backups.
    Run {
        /// Name of the schedule.
        name: String,
    },
    /// Remove a schedule. Its snapshots are kept.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the schedule.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Name of the schedule. Its snapshots are named after it and the time.
    name: String,
    /// Files and directories to take snapshots of.
    #[arg(value_name = "PATH", group = "of")]
    paths: Vec<PathBuf>,
    /// Take snapshots of this VM instead.
    #[arg(long, group = "of")]
    vm: Option<String>,
    /// Take snapshots of each of these VMs.
    #[arg(long, value_name = "VM,...", value_delimiter = ',', group = "of")]
    vms: Vec<String>,
    /// Take snapshots of every VM, also of those that are created later.
    #[arg(long, group = "of")]
    all_vms: bool,
    /// Take one snapshot of the disks and configurations of these guests of Proxmox VE.
    #[arg(long, value_name = "ID,...", value_delimiter = ',', group = "of")]
    proxmox_guests: Vec<u32>,
    /// Interval, such as 15min, 1h or 1d.
    #[arg(long, value_name = "TIME", value_parser = Unit::Seconds.parser::<u32>())]
    every: Option<u32>,
    /// Run daily at this time instead, such as 02:30.
    #[arg(long, value_name = "HH:MM", conflicts_with = "every")]
    at: Option<String>,
    /// Applies to its snapshots, and by default to its replicas and backups.
    #[command(flatten)]
    keep: KeepArgs,
    /// Counts for the replicas, such as 8 or 8,daily=7.
    #[arg(long, value_name = "COUNTS", value_parser = counts)]
    keep_replicas: Option<Retention>,
    /// Counts for the backups, such as 30 or daily=7,weekly=4,monthly=12,yearly=3.
    #[arg(long, value_name = "COUNTS", value_parser = counts)]
    keep_backups: Option<Retention>,
    /// Replicate each snapshot to a volume of this cluster, or through SSH to one of another.
    #[arg(long, value_name = "[HOST:]VOLUME")]
    replicate_to: Option<String>,
    /// Replicate the files of VMs on one volume to another volume than the rest; may be repeated.
    #[arg(long, value_name = "VOLUME=VOLUME", value_parser = crate::args::key_value)]
    map_volume: Vec<(String, String)>,
    /// Also back up each VM to this directory, which every node must have mounted.
    #[arg(long, value_name = "DIR")]
    backup_to: Option<PathBuf>,
    /// Begin a new chain after this many backups [default: 30].
    #[arg(long, value_name = "COUNT")]
    full_every: Option<u32>,
    /// Verify the newest replica and backup this often, such as 7d.
    #[arg(long, value_name = "TIME", value_parser = Unit::Seconds.parser::<u32>())]
    verify_every: Option<u32>,
    /// Limit the rate of that, in MiB/s; 0 is no limit [default: 100].
    #[arg(long, value_name = "RATE")]
    verify_mibps: Option<u32>,
    /// Remove the setting of this option, such as backup-to; may be repeated.
    #[arg(long, value_name = "OPTION", value_parser = OPTIONAL)]
    unset: Vec<String>,
}

fn counts(text: &str) -> Result<Retention, String> {
    let (mut rules, mut seen) = (Retention::default(), Vec::new());
    let wrong = || {
        "write a number for the newest, and hourly=N, daily=N, weekly=N, monthly=N or yearly=N, each once and with commas between".to_owned()
    };
    for part in text.split(',') {
        let (period, count) =
            part.split_once('=').map_or(("", part), |(period, count)| (period.trim(), count));
        let field = match period {
            _ if seen.contains(&period) => return Err(wrong()),
            "" => &mut rules.keep,
            "hourly" => &mut rules.keep_hourly,
            "daily" => &mut rules.keep_daily,
            "weekly" => &mut rules.keep_weekly,
            "monthly" => &mut rules.keep_monthly,
            "yearly" => &mut rules.keep_yearly,
            _ => return Err(wrong()),
        };
        *field = count.trim().parse().map_err(|_| wrong())?;
        seen.push(period);
    }
    Ok(rules)
}

fn counts_text(rules: &Retention) -> String {
    let periods = rules
        .periods()
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(period, count)| format!(", {count} {period}"));
    rules.keep.max(1).to_string() + &String::from_iter(periods)
}

fn set(api: &Api, args: SetArgs) -> Result<()> {
    let KeepArgs { keep, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly, time_zone } =
        args.keep;
    let spec = ScheduleSpec {
        paths: super::real_paths(api, &args.paths)?,
        vm: args.vm,
        vms: args.vms,
        all_vms: args.all_vms.then_some(true),
        proxmox_guests: args.proxmox_guests,
        every_s: args.every.unwrap_or(0),
        at: args.at,
        time_zone,
        keep: keep.unwrap_or(0),
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
        keep_yearly,
        keep_replicas: args.keep_replicas,
        keep_backups: args.keep_backups,
        replicate_to: args.replicate_to,
        map_volumes: args.map_volume.into_iter().collect(),
        backup_to: args.backup_to.map(|directory| api.node_path(&directory)).transpose()?,
        full_every: args.full_every,
        verify_every_s: args.verify_every,
        verify_mibps: args.verify_mibps,
    };
    let mut patch = Patch::of(&spec);
    for (field, given) in [("keep", keep), ("every_s", args.every)] {
        patch.0.retain(|name, _| name != field || given.is_some());
    }
    for option in args.unset {
        let field = match option.as_str() {
            "verify-every" => "verify_every_s".to_owned(),
            "map-volume" => "map_volumes".to_owned(),
            other => other.replace('-', "_"),
        };
        ensure!(!patch.sets(&field), "--{option} is both set and unset");
        patch.clear(&field);
    }
    api.order("PATCH", &path(COLLECTION, &args.name, ""), &patch).map(drop)
}

pub(super) fn run(command: ScheduleCommand, api: &Api) -> Result<()> {
    match command {
        ScheduleCommand::List => {
            let head = ["NAME", "OF", "EVERY", "KEEP", "LAST", "REPLICA", "REPLICATED", "BACKED UP", "ERROR"];
            api.print(api.get(&format!("/v1/{COLLECTION}"))?, head, row)
        }
        ScheduleCommand::Set(args) => set(api, *args),
        ScheduleCommand::Run { name } => api.order("POST", &path(COLLECTION, &name, "/runs"), &()).map(drop),
        ScheduleCommand::Remove { name } => {
            let is_removed = api.order("DELETE", &path(COLLECTION, &name, ""), &())?.changed;
            ensure!(is_removed, "there is no schedule {name:?}; see `csvctl snapshot schedule list`");
            Ok(())
        }
    }
}

fn row(schedule: Schedule) -> [String; 9] {
    let (time, spec) = (|unix_ms: Option<u64>| unix_ms.map(since).unwrap_or_default(), schedule.spec);
    let own = [("replicas", &spec.keep_replicas), ("backups", &spec.keep_backups)];
    let own = own
        .into_iter()
        .filter_map(|(what, rules)| Some(format!("; {what} {}", counts_text(rules.as_ref()?))));
    let keep = counts_text(&spec.retention()) + &String::from_iter(own);
    let of = match (spec.vm, spec.all_vms == Some(true)) {
        (Some(vm), _) => format!("VM {vm}"),
        (None, true) => "all VMs".to_owned(),
        (None, false) if !spec.proxmox_guests.is_empty() => {
            format!(
                "Proxmox guests {}",
                Vec::from_iter(spec.proxmox_guests.iter().map(u32::to_string)).join(", ")
            )
        }
        (None, false) => [spec.paths, spec.vms].concat().join(", "),
    };
    let zone = spec.time_zone.as_deref().unwrap_or("UTC");
    [
        schedule.name,
        of,
        spec.at.map_or_else(
            || duration_text(u64::from(spec.every_s) * 1000),
            |at| format!("day at {at} {zone}"),
        ),
        keep,
        time(schedule.last_unix_ms),
        spec.replicate_to.unwrap_or_default()
            + &String::from_iter(spec.map_volumes.iter().map(|(from, to)| format!(", {from}={to}"))),
        time(schedule.replicated_unix_ms),
        time(schedule.backed_up_unix_ms),
        schedule.error.or(schedule.replication_error).or(schedule.backup_error).unwrap_or_default(),
    ]
    .map(dash)
}
