//! `csvctl vm set`, and the commands for a VM's disks and CDs.

use crate::api::{Api, path};
use crate::args::{key_value, unique};
use crate::output::{dash, either, or_dash};
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{Change, DiskBus, DiskMove, NewVmDisk, VmCdSpec, VmDisk, VmDiskSpec, VmEdit};
use csv_api_client::rest::segment;
use csv_api_client::text::word;
use csv_types::input::{self, Unit};
use std::path::PathBuf;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DeviceCommand {
    /// Change a virtual machine's memory, CPUs, network card or other properties. A VLAN tag changes immediately, and the rest
    /// at the next cold start.
    Set(SetArgs),
    /// List a virtual machine's disks, CD drives and other files.
    Disks {
        /// Name of the virtual machine.
        vm: String,
    },
    /// Add a disk, also while the guest runs.
    AddDisk {
        /// Name of the virtual machine.
        vm: String,
        /// Image on a volume: qcow2 if the name ends in .qcow2, otherwise raw.
        file: PathBuf,
        /// Create the image first, with this size, such as 40G.
        #[arg(long, value_parser = crate::disk::parse_mibs)]
        size: Option<u64>,
        /// With --size, allocate space on first write.
        #[arg(long, requires = "size")]
        sparse: bool,
        /// Bus: virtio, scsi or sata [default: scsi for a built-in VM that has a SCSI controller, otherwise virtio].
        #[arg(long, value_parser = bus)]
        bus: Option<DiskBus>,
    },
    /// Remove a disk or CD drive, also while the guest runs; unmount it there first. The image is kept.
    RemoveDisk(DiskArgs),
    /// Grow a disk, also while the guest runs.
    ResizeDisk {
        #[command(flatten)]
        disk: DiskArgs,
        /// New size, such as 60G, or the increase, such as +20G.
        #[arg(value_parser = size)]
        size: Size,
    },
    /// Limit the reads and writes of a disk, also while the guest runs.
    #[command(group = clap::ArgGroup::new("limit").required(true).multiple(true))]
    LimitDisk {
        #[command(flatten)]
        disk: DiskArgs,
        /// Operations per second; 0 removes the limit.
        #[arg(long, group = "limit")]
        iops: Option<u32>,
        /// MiB per second; 0 removes the limit.
        #[arg(long, group = "limit")]
        mibps: Option<u32>,
    },
    /// Move a disk to another volume, also while the guest runs, and delete the old file.
    MoveDisk {
        #[command(flatten)]
        disk: DiskArgs,
        #[command(flatten)]
        options: MoveArgs,
    },
    /// Insert an ISO image into the CD drive. A virtual machine without a drive gets one.
    InsertCd {
        #[command(flatten)]
        drive: DriveArgs,
        /// ISO image on a volume.
        file: PathBuf,
    },
    /// Eject the CD, even if the guest has locked the drive.
    EjectCd(DriveArgs),
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct SetArgs {
    /// Name of the virtual machine.
    vm: String,
    /// Memory in MiB, or with a unit such as 4G.
    #[arg(long, group = "change", value_name = "MIB", value_parser = Unit::Mib.parser::<u32>())]
    memory: Option<u32>,
    /// Number of virtual CPUs.
    #[arg(long, group = "change", value_name = "COUNT")]
    cpus: Option<u32>,
    /// Network card that --vlan and --nic-model apply to: nic, nic1 and so on.
    #[arg(long, default_value = "nic")]
    nic: String,
    /// VLAN tag of the network card; 0 removes it.
    #[arg(long, group = "change", value_name = "ID")]
    vlan: Option<u16>,
    /// Model of the network card: virtio, e1000, e1000e, rtl8139 or vmxnet3.
    #[arg(long, group = "change", value_name = "MODEL")]
    nic_model: Option<String>,
    /// Set any other property; may be repeated.
    #[arg(long = "set", group = "change", value_name = "KEY=VALUE", value_parser = key_value)]
    properties: Vec<(String, String)>,
    /// Remove a property; may be repeated.
    #[arg(long, group = "change", value_name = "KEY")]
    unset: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DiskArgs {
    /// Name of the virtual machine.
    vm: String,
    /// Name or path of the disk, from `csvctl vm disks`.
    disk: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DriveArgs {
    /// Name of the virtual machine.
    vm: String,
    /// Name of the CD drive, if there are several. For `insert-cd`, `new` adds a drive.
    #[arg(long)]
    drive: Option<String>,
}

/// The options of `vm move-disk` and `volume evacuate`.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    /// Destination: a volume or subvolume, on which files keep their relative paths, or the absolute path of a directory.
    #[arg(long, value_name = "VOLUME")]
    to: String,
    /// Limit the copy to this many MiB per second, or give a unit, such as 1G.
    #[arg(long, value_name = "MIB", value_parser = Unit::Mib.parser::<u32>())]
    limit: Option<u32>,
    /// Print the task's ID and do not wait; `csvctl task cancel` stops the move.
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Size {
    Total(u64),
    Increase(u64),
}

fn size(text: &str) -> Result<Size, String> {
    let (make, number): (fn(u64) -> Size, _) =
        text.strip_prefix('+').map_or((Size::Total, text), |rest| (Size::Increase, rest));
    crate::disk::parse_mibs(number).map(make)
}

fn bus(text: &str) -> Result<DiskBus, String> {
    serde_json::from_value(input::keyword(text).into())
        .map_err(|_| "expected virtio, scsi or sata".to_owned())
}

impl DiskArgs {
    fn path(&self, rest: &str) -> String {
        path("vms", &self.vm, &format!("/disks/{}{rest}", segment(&self.disk)))
    }

    fn size_bytes(&self, api: &Api) -> Result<u64> {
        let DiskArgs { vm, disk: typed } = self;
        let is_named =
            |disk: &VmDisk| disk.name.eq_ignore_ascii_case(typed) || disk.path.as_ref() == Some(typed);
        let disk = api.get::<Vec<VmDisk>>(&path("vms", vm, "/disks"))?.into_iter().find(is_named);
        let disk = disk.with_context(|| format!("{vm} has no disk {typed}; see `csvctl vm disks {vm}`"))?;
        disk.size_bytes.with_context(|| format!("cannot read the size of {typed}; give the new size"))
    }
}

impl MoveArgs {
    /// Starts the move. `describe` turns the result of its task into text.
    pub(crate) fn run(
        self,
        api: &Api,
        path: &str,
        describe: impl FnOnce(&serde_json::Value) -> String,
    ) -> Result<()> {
        let change: Change = api.call("POST", path, &DiskMove { to: self.to, mibps: self.limit })?;
        match change.task.as_ref().filter(|_| self.no_wait) {
            Some(task) => api.show(&serde_json::json!({ "task": task.id }), || task.id.clone()),
            None => {
                let result = api.finish(change)?.check()?.result();
                api.show(&result, || {
                    if result.is_null() { "it is there already".to_owned() } else { describe(&result) }
                })
            }
        }
    }
}

/// Prints the result of a change, with the name of its device in the place of `{}`.
fn report(api: &Api, change: &Change, text: &str) -> Result<()> {
    let result = change.result();
    api.show(&result, || text.replacen("{}", result["name"].as_str().unwrap_or_default(), 1))
}

pub(super) fn run(command: DeviceCommand, api: &Api) -> Result<()> {
    let change_cd = |DriveArgs { vm, drive }, file: Option<String>, text| {
        report(api, &api.order("PUT", &path("vms", &vm, "/cd"), &VmCdSpec { path: file, drive })?, text)
    };
    match command {
        DeviceCommand::Set(args) => set(api, args),
        DeviceCommand::Disks { vm } => list(api, &vm),
        DeviceCommand::AddDisk { vm, file, size, sparse, bus } => {
            let disk = NewVmDisk { path: api.node_path(&file)?, bus };
            if let Some(bytes) = size {
                super::power::resource_of(api, &vm)?;
                crate::disk::create_image(api, disk.path.as_ref(), bytes, sparse)?;
            }
            let added = api.order("POST", &path("vms", &vm, "/disks"), &disk);
            let kept = either(size.is_some(), "; the new image was kept, so omit --size next time", "");
            report(api, &added.with_context(|| format!("cannot add {}{kept}", disk.path))?, "added as {}")
        }
        DeviceCommand::RemoveDisk(disk) => {
            let (change, DiskArgs { vm, disk }) = (api.order("DELETE", &disk.path(""), &())?, disk);
            ensure!(
                change.result()["changed"] != false,
                "{vm} has no disk {disk:?}; see `csvctl vm disks {vm}`"
            );
            report(api, &change, "removed {}; its image is kept")
        }
        DeviceCommand::ResizeDisk { disk, size } => {
            let bytes = match size {
                Size::Total(bytes) => bytes,
                Size::Increase(bytes) => disk.size_bytes(api)?.saturating_add(bytes),
            };
            let size_mib = u32::try_from(bytes.div_ceil(1 << 20)).context("the size is too large")?;
            let change = api.order(
                "PUT",
                &disk.path(""),
                &VmDiskSpec { size_mib: Some(size_mib), ..Default::default() },
            )?;
            report(
                api,
                &change,
                &format!("{{}} has {size_mib} MiB; grow its partition and file system in the guest"),
            )
        }
        DeviceCommand::LimitDisk { disk, iops, mibps } => report(
            api,
            &api.order("PUT", &disk.path(""), &VmDiskSpec { size_mib: None, iops, mibps })?,
            "set the limits of {}",
        ),
        DeviceCommand::MoveDisk { disk, options } => options.run(api, &disk.path("/move"), |moved| {
            let pause = moved["pause_ms"].as_f64().map(|ms| format!("; the guest was paused for {ms} ms"));
            format!("moved to {}{}", moved["path"].as_str().unwrap_or_default(), pause.unwrap_or_default())
        }),
        DeviceCommand::InsertCd { drive, file } => {
            change_cd(drive, Some(api.node_path(&file)?), "inserted into {}")
        }
        DeviceCommand::EjectCd(drive) => change_cd(drive, None, "{} is empty"),
    }
}

fn set(
    api: &Api,
    SetArgs { vm, memory, cpus, nic, vlan, nic_model, properties, unset }: SetArgs,
) -> Result<()> {
    let mut properties: std::collections::BTreeMap<_, _> =
        unique(properties)?.into_iter().map(|(key, value)| (key, Some(value))).collect();
    for key in unset {
        ensure!(properties.insert(key.clone(), None).flatten().is_none(), "{key} is both set and unset");
    }
    let edit = VmEdit { properties, memory_mib: memory, cpus, nic: Some(nic), vlan, nic_model };
    api.order("PATCH", &path("vms", &vm, ""), &edit)?;
    super::show::report(api, &vm)
}

fn list(api: &Api, vm: &str) -> Result<()> {
    api.print(
        api.get(&path("vms", vm, "/disks"))?,
        ["NAME", "KIND", "BUS", "IOPS", "MIB/S", "SIZE", "FILE"],
        |disk: VmDisk| {
            let moving = disk.moving_to.map(|to| format!(", moving to {to}")).unwrap_or_default();
            let limit = |limit: Option<u64>| dash(limit.map(|limit| limit.to_string()).unwrap_or_default());
            [
                disk.name,
                word(disk.kind),
                or_dash(disk.bus.as_ref()),
                limit(disk.iops),
                limit(disk.mibps),
                or_dash(disk.size_bytes.map(crate::output::size).as_ref()),
                or_dash(disk.path.as_ref()) + &moving,
            ]
        },
    )
}
