//! `csvctl disk`: images as block devices, whose I/O the kernel sends to the LUN by itself (docs/disks.md).

mod compact;
mod import;

use crate::output::{self, Bar, columns, either};
use crate::target::Target;
use anyhow::{Context as _, bail, ensure};
use csv_file_helper::import::{Location, create_empty};
use csv_lun::disk::{Disk, Image, Sharing};
use csv_resource_host::types::holders;
use csv_types::FS_BLOCK_BYTES;
use csv_vm::devices::is_named_qcow2;
use csv_vm::images::{self, Opener};
use serde::Serialize;

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

/// What can be done with disks.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum DiskCommand {
    /// Create an empty, fully allocated disk image: qcow2 if the name ends in .qcow2, otherwise raw. With
    /// --json, print the progress in percent, and abort if the output is closed.
    Create {
        /// Image file to create, on a volume.
        file: PathBuf,
        /// Image size, such as 40G.
        #[arg(value_parser = csv_lab::parse_size)]
        size: u64,
        /// Allocate space on first write. A sparse image is slower and cannot be attached.
        #[arg(long)]
        sparse: bool,
    },
    /// Convert a VMDK, VHDX, VHD, VDI, QED, qcow2 or raw image to a new image on a volume, and verify the
    /// result. With --json, print the progress and the result as one object per line, and abort if the output
    /// is closed.
    Import(import::ImportArgs),
    /// Attach a raw image as a block device on this node, and print the device path, which is the same on all
    /// nodes.
    Attach {
        /// Image file.
        file: PathBuf,
        /// Attach even if another node has the image attached, as on the destination of a live migration.
        #[arg(long)]
        shared: bool,
    },
    /// Detach an image's block device from this node, if it is attached. The image is kept.
    Detach {
        /// Image file or its device.
        file: PathBuf,
    },
    /// Grow an image that no guest of the cluster uses, and its block device if it is attached on this node. For a virtual
    /// machine's disk, use `csvctl vm resize-disk`.
    Grow {
        /// Image file: qcow2 if the name ends in .qcow2, otherwise raw.
        file: PathBuf,
        /// New size, such as 60G.
        #[arg(value_parser = parse_mibs)]
        size: u64,
    },
    /// Defragment an image, which may be in use. Shows the cost first, and asks for confirmation if blocks that snapshots
    /// or clones share would take additional space. To stop it, use `csvctl task cancel`.
    Compact(compact::CompactArgs),
    /// List the disks attached on this node and their I/O modes.
    List,
}

#[derive(Debug, Serialize)]
struct Row {
    device: PathBuf,
    image: PathBuf,
    bytes: u64,
    way: &'static str,
    open: bool,
}

impl Row {
    fn of(disk: &Disk) -> std::io::Result<Row> {
        let way = if disk.is_direct()? { "direct" } else { "csvfs" };
        Ok(Row { device: disk.path(), image: disk.image(), bytes: disk.bytes, way, open: disk.is_open()? })
    }
}

pub(crate) fn run(command: DiskCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    if let (DiskCommand::Create { file, size, sparse }, true) = (&command, target.is_remote()) {
        return create_remotely(&target.api(json)?, file, *size, *sparse);
    }
    if let (DiskCommand::Import(args), true) = (&command, target.is_remote()) {
        return import::remotely(args, &target.api(json)?);
    }
    if let (DiskCommand::Compact(args), true) = (&command, target.is_remote()) {
        return compact::run(args, &target.api(json)?);
    }
    let config = target.enter()?;
    match command {
        DiskCommand::Compact(args) => compact::run(&args, &crate::api::Api::local(config, json)),
        DiskCommand::Import(args) => import::here(&args, &config.mount_dir, json),
        DiskCommand::Create { file, size, sparse } => {
            create_here(&config.mount_dir, &file, size, sparse, json)
        }
        DiskCommand::Attach { file, shared } => {
            let sharing = if shared { Sharing::Shared } else { Sharing::Alone };
            let disk = attach(&config.mount_dir, &file, sharing)
                .with_context(|| format!("cannot attach {}", file.display()))?;
            if json {
                return output::json(&Row::of(&disk)?);
            }
            println!("{}", disk.path().display());
            Ok(())
        }
        DiskCommand::Detach { file } => detach(&file),
        DiskCommand::Grow { file, size } => {
            ensure!(size.is_multiple_of(FS_BLOCK_BYTES), "the size must be a multiple of 4K");
            let is_qcow2 = is_named_qcow2(&file);
            let checked = if is_qcow2 {
                csv_node_tools::open_files::refuse_if_open(&config, &file)
            } else {
                images::check_raw(&file).map_err(Into::into)
            };
            checked
                .and_then(|()| Ok(images::grow(&config.mount_dir, &file, is_qcow2, size, Opener::Nobody)?))
                .with_context(|| format!("cannot grow {}", file.display()))
        }
        DiskCommand::List => list(json),
    }
}

/// Creates an image for another command, which prints its own result.
pub(crate) fn create_image(
    api: &crate::api::Api,
    file: &Path,
    bytes: u64,
    sparse: bool,
) -> anyhow::Result<()> {
    match &api.local {
        Some(config) => create_here(&config.mount_dir, file, bytes, sparse, false),
        None => create_remotely(api, file, bytes, sparse),
    }
}

fn create_here(mount_dir: &Path, file: &Path, bytes: u64, sparse: bool, json: bool) -> anyhow::Result<()> {
    let bar = Bar::new();
    let show = |percent| {
        bar.show("writing zeros".to_owned(), Some(percent));
        if json { writeln!(std::io::stdout(), "{percent}") } else { Ok(()) }
    };
    let made =
        Location::anywhere(mount_dir, file).and_then(|target| create_empty(&target, bytes, sparse, show));
    bar.clear();
    made.with_context(|| format!("cannot create {}", file.display()))
}

fn create_remotely(api: &crate::api::Api, file: &Path, bytes: u64, sparse: bool) -> anyhow::Result<()> {
    ensure!(bytes.is_multiple_of(1 << 20), "with --url, the size must be a multiple of 1M");
    let (volume, below) = crate::volume::locate(api, file, None)?;
    let path = crate::api::path(
        "volumes",
        &volume,
        &format!("/disks/{}?exists=false", csv_api_client::rest::segment(&below)),
    );
    let spec = csv_api_client::model::DiskSpec { size_mib: (bytes >> 20).try_into()?, sparse: Some(sparse) };
    api.order("PUT", &path, &spec).map(drop)
}

/// A size in bytes that is a whole number of MiB, as the API takes it.
pub(crate) fn parse_mibs(text: &str) -> Result<u64, String> {
    let bytes: u64 = csv_types::input::Unit::Bytes.parse(text)?;
    let is_valid = (1..=64 << 40).contains(&bytes) && bytes.is_multiple_of(1 << 20);
    is_valid.then_some(bytes).ok_or_else(|| "expected a multiple of 1M up to 64T, such as 60G".to_owned())
}

fn attach(mount_dir: &Path, path: &Path, sharing: Sharing) -> anyhow::Result<Disk> {
    let image = Image::open(mount_dir, path)?;
    if !image.offer.can_be_direct {
        eprintln!(
            "note: this node has no path to a LUN with reservations, so the disk is no faster than its file"
        );
    }
    let disk = match image.attached()? {
        Some(disk) => disk,
        None => image.attach(sharing)?,
    };
    disk.link()?;
    Ok(disk)
}

fn all() -> anyhow::Result<Vec<Disk>> {
    Disk::all(None).context("cannot list the disks of this node (requires root)")
}

fn detach(path: &Path) -> anyhow::Result<()> {
    // An image may be gone, and its volume too.
    let real = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let Some(disk) = all()?.into_iter().find(|disk| [disk.image(), disk.node(), disk.path()].contains(&real))
    else {
        eprintln!(
            "note: {} is not attached on this node; `csvctl disk list` shows the attached disks",
            path.display()
        );
        return Ok(());
    };
    match disk.detach() {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            let users: Vec<String> =
                holders::processes(&disk.node()).iter().map(ToString::to_string).collect();
            let users = if users.is_empty() {
                "a mount or another device (see `lsblk`)".to_owned()
            } else {
                holders::list(users)
            };
            bail!("{} is in use by {users}; release it first", disk.path().display())
        }
        other => other.with_context(|| format!("cannot detach {}", disk.path().display())),
    }
}

fn list(json: bool) -> anyhow::Result<()> {
    // One that cannot be asked any more was detached meanwhile.
    let rows: Vec<Row> = all()?.iter().filter_map(|disk| Row::of(disk).ok()).collect();
    if json {
        return output::json(&rows);
    }
    let cells = |row: Row| {
        let [device, image] = [row.device, row.image].map(|path| path.display().to_string());
        [device, image, (row.bytes >> 20).to_string(), row.way.to_owned(), either(row.open, "yes", "no")]
    };
    print!("{}", columns(["DEVICE", "IMAGE", "MIB", "MODE", "OPEN"], rows.into_iter().map(cells)));
    Ok(())
}
