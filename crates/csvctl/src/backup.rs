//! `csvctl backup`, and the backup commands of `csvctl vm`.

use crate::api::{Api, path};
use crate::output::{dash, either, since, size};
use crate::snapshot::query;
use anyhow::Result;
use csv_api_client::model::{
    BackupHold, BackupPruning, BackupVerification, NewBackup, Protection, Retention, VmBackup, VmRecovery,
};
use csv_types::snapshot::Owner;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, clap::Args)]

pub(crate) struct KeepArgs {
    /// Keep this many of the newest.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Also keep the newest of each of the last COUNT hours that have one.
    #[arg(long, value_name = "COUNT")]
    pub(crate) keep_hourly: Option<u32>,
    /// The same for days.
    #[arg(long, value_name = "COUNT")]
    pub(crate) keep_daily: Option<u32>,
    /// The same for weeks, which begin on Monday.
    #[arg(long, value_name = "COUNT")]
    pub(crate) keep_weekly: Option<u32>,
    /// The same for months.
    #[arg(long, value_name = "COUNT")]
    pub(crate) keep_monthly: Option<u32>,
    /// The same for years.
    #[arg(long, value_name = "COUNT")]
    pub(crate) keep_yearly: Option<u32>,
    /// Time zone of days and times, such as Europe/Berlin [default: UTC].
    #[arg(long, value_name = "ZONE")]
    pub(crate) time_zone: Option<String>,
}

impl KeepArgs {
    /// `None` if no count is given.
    pub(crate) fn retention(&self) -> Option<Retention> {
        let [keep, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly] = [
            self.keep,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
            self.keep_monthly,
            self.keep_yearly,
        ]
        .map(Option::unwrap_or_default);
        let rules = Retention {
            keep,
            keep_hourly,
            keep_daily,
            keep_weekly,
            keep_monthly,
            keep_yearly,
            time_zone: self.time_zone.clone(),
        };
        (rules.total() > 0).then(|| Retention { keep: keep.max(1), ..rules })
    }

    pub(crate) fn required(&self) -> Result<Retention> {
        self.retention().ok_or_else(|| {
            anyhow::anyhow!(
                "say how many to keep, with --keep, or with a count for periods such as --keep-daily"
            )
        })
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct BackUpArgs {
    /// Name of the virtual machine.
    #[arg(value_name = "VM")]
    name: String,
    /// An existing directory on the node, such as a mounted NFS share.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Copy everything, not only the changes.
    #[arg(long)]
    full: bool,
    /// Begin a new chain after this many backups [default: 30].
    #[arg(long, value_name = "COUNT")]
    full_every: Option<u32>,
    /// Make a full backup, and keep no snapshot for the next one.
    #[arg(long)]
    standalone: bool,
    /// Use DIR although it lacks the marker that it once had, as with a new disk.
    #[arg(long)]
    initialize: bool,
    /// Do not freeze the guest's file systems through its agent.
    #[arg(long)]
    no_freeze: bool,
    #[command(flatten)]
    keep: KeepArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    /// Restore from the backups in this directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) from: Option<PathBuf>,
    /// Create a copy with this name, and with its own UUID and MAC addresses.
    #[arg(long = "as", value_name = "NEW", requires = "from")]
    new_name: Option<String>,
    /// Volume for files that the virtual machine does not have now [default: the one with the original's name].
    #[arg(long, requires = "from")]
    volume: Option<String>,
    /// Accept properties that can run programs on a node or reach other files, and libvirt definitions.
    #[arg(long, requires = "from")]
    trust: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Shelves {
    /// The directory of the backups, on the node.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Only those of this virtual machine.
    #[arg(long)]
    vm: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct OneBackup {
    #[command(flatten)]
    shelves: Shelves,
    /// Name of the backup.
    backup: String,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// List the backups in a directory.
    List(Shelves),
    /// Read backups, and compare them with their checksums.
    Verify {
        #[command(flatten)]
        shelves: Shelves,
        /// Only this backup and those that it needs.
        backup: Option<String>,
        /// Limit the rate, in MiB/s.
        #[arg(long, value_name = "RATE")]
        mibps: Option<u32>,
    },
    /// Delete the old manual backups of each virtual machine. Those that a kept one needs are kept too.
    Prune {
        #[command(flatten)]
        shelves: Shelves,
        /// Delete old backups of this schedule instead, which may have been removed.
        #[arg(long, value_name = "NAME")]
        schedule: Option<String>,
        #[command(flatten)]
        keep: KeepArgs,
    },
    /// Protect a backup, and those that it needs, from being pruned.
    Hold(OneBackup),
    /// End the hold on a backup.
    Release(OneBackup),
    /// Show the newest good snapshot, replica and backup of each virtual machine.
    Status,
}

pub(crate) fn back_up(api: &Api, args: &BackUpArgs) -> Result<()> {
    let order = NewBackup {
        directory: api.node_path(&args.to)?,
        full: Some(args.full),
        full_every: args.full_every,
        standalone: Some(args.standalone),
        initialize: Some(args.initialize),
        freeze: Some(!args.no_freeze),
        retention: args.keep.retention(),
    };
    let backup: VmBackup =
        serde_json::from_value(api.order("POST", &path("vms", &args.name, "/backups"), &order)?.result())?;
    let kind = either(backup.base.is_some(), "incremental", "full");
    api.show(&backup, || {
        format!(
            "Made the {kind} backup {} of {} in {} ({}).",
            backup.name,
            backup.vm,
            backup.directory,
            size(backup.stored_bytes)
        )
    })
}

pub(crate) fn recover(
    api: &Api,
    vm: &str,
    (from, backup): (&Path, Option<String>),
    args: &RecoverArgs,
) -> Result<()> {
    let order = VmRecovery {
        directory: api.node_path(from)?,
        backup,
        name: args.new_name.clone(),
        volume: args.volume.clone(),
        trust: Some(args.trust),
    };
    let result = api.order("POST", &path("vms", vm, "/recover"), &order)?.result();
    let [name, from] = ["name", "from"].map(|key| result[key].as_str().unwrap_or_default());
    api.show(&result, || {
        format!("Restored {name} from backup {from}. Start it with `csvctl vm start {name}`.")
    })
}

pub(crate) fn verify(api: &Api, order: &BackupVerification) -> Result<()> {
    let result = api.order("POST", "/v1/backup-verifications", order)?.result();
    api.show(&result, || format!("Verified {} backups; none is damaged.", result["verified"]))
}

pub(crate) fn owner_text(owner: Option<&Owner>) -> String {
    match owner {
        Some(Owner::Person { user }) => user.clone(),
        Some(Owner::Schedule { name, .. }) => format!("schedule {name}"),
        Some(Owner::Undo { expires_unix_ms }) => {
            format!("a restore, until {}", csv_api_client::text::rfc3339(expires_unix_ms / 1000 * 1000))
        }
        None => String::new(),
    }
}

fn hold(
    api: &Api,
    OneBackup { shelves: Shelves { directory, vm }, backup }: OneBackup,
    held: bool,
) -> Result<()> {
    api.order(
        "POST",
        "/v1/backup-holds",
        &BackupHold { directory: api.node_path(&directory)?, vm, backup, held },
    )
    .map(drop)
}

pub(crate) fn run(command: BackupCommand, api: &Api) -> Result<()> {
    let time = |unix_ms: Option<u64>| unix_ms.map_or("none".to_owned(), since);
    match command {
        BackupCommand::List(Shelves { directory, vm }) => {
            let filter = query(&[("directory", Some(&api.node_path(&directory)?)), ("vm", vm.as_deref())]);
            api.print(
                api.get(&format!("/v1/backups{filter}"))?,
                ["VM", "BACKUP", "CREATED", "KIND", "SIZE", "STORED", "OWNER", "DAMAGE"],
                |of: VmBackup| {
                    let (created, kind) = (
                        time(Some(of.created_unix_ms).filter(|at| *at > 0)),
                        either(of.base.is_some(), "incremental", "full"),
                    );
                    [
                        crate::output::vm_title(&of.vm, of.current_vm.as_ref()),
                        of.name,
                        created,
                        kind,
                        size(of.size_bytes),
                        size(of.stored_bytes),
                        dash(owner_text(of.owner.as_ref()) + &either(of.held, " (held)", "")),
                        dash(of.damage.unwrap_or_default()),
                    ]
                },
            )
        }
        BackupCommand::Verify { shelves: Shelves { directory, vm }, backup, mibps } => {
            verify(api, &BackupVerification { directory: api.node_path(&directory)?, vm, backup, mibps })
        }
        BackupCommand::Prune { shelves: Shelves { directory, vm }, schedule, keep } => {
            let order = BackupPruning {
                directory: api.node_path(&directory)?,
                vm,
                schedule,
                retention: keep.required()?,
            };
            let result = api.order("POST", "/v1/backup-prunings", &order)?.result();
            api.show(&result, || format!("Deleted {} backups.", result["deleted"]))
        }
        BackupCommand::Hold(backup) => hold(api, backup, true),
        BackupCommand::Release(backup) => hold(api, backup, false),
        BackupCommand::Status => api.print(
            api.get("/v1/protection")?,
            ["VM", "SCHEDULES", "SNAPSHOT", "REPLICA", "BACKUP"],
            |of: Protection| {
                [
                    of.vm,
                    dash(of.schedules.join(", ")),
                    time(of.snapshot_unix_ms),
                    time(of.replica_unix_ms),
                    time(of.backup_unix_ms),
                ]
            },
        ),
    }
}
