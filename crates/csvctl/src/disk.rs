//! `csvctl disk`: images as block devices, whose I/O the kernel sends to the LUN by itself (docs/disks.md).

mod compact;
mod import;

use crate::output::{self, Bar, columns, either};
use crate::target::Target;
use anyhow::{Context as _, bail, ensure};
use csv_lun::disk::{Disk, Image, Sharing};
use csv_resource::types::devices::is_named_qcow2;
use csv_resource::types::holders;
use csv_resource::types::images::{self, Opener};
use csv_types::FS_BLOCK_BYTES;
use serde::Serialize;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

/// Zeros are written in pieces of so many bytes.
const PIECE_BYTES: u64 = 1 << 20;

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
        DiskCommand::Create { file, size, sparse } => create_here(&file, size, sparse, json),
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
            let checked = if is_qcow2 { Ok(()) } else { images::check_raw(&file) };
            checked
                .and_then(|()| images::grow(&config.mount_dir, &file, is_qcow2, size, Opener::Nobody))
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
    if api.local.is_some() {
        create_here(file, bytes, sparse, false)
    } else {
        create_remotely(api, file, bytes, sparse)
    }
}

fn create_here(file: &Path, bytes: u64, sparse: bool, json: bool) -> anyhow::Result<()> {
    let bar = Bar::new();
    let made = create(file, bytes, sparse, |percent| {
        bar.show("writing zeros".to_owned(), Some(percent));
        if json { writeln!(std::io::stdout(), "{percent}") } else { Ok(()) }
    });
    bar.clear();
    made.with_context(|| format!("cannot create {}", file.display()))
}

fn create_remotely(api: &crate::api::Api, file: &Path, bytes: u64, sparse: bool) -> anyhow::Result<()> {
    ensure!(bytes.is_multiple_of(1 << 20), "with --url, the size must be a multiple of 1M");
    let (volume, below) = crate::volume::locate(api, file, None)?;
    let path = crate::api::path(
        "volumes",
        &volume,
        &format!("/disks/{}?exists=false", csv_admin::rest::segment(&below)),
    );
    let spec = csv_admin::model::DiskSpec { size_mib: (bytes >> 20).try_into()?, sparse: Some(sparse) };
    api.order("PUT", &path, &spec).map(drop)
}

/// A size in bytes that is a whole number of MiB, as the API takes it.
pub(crate) fn parse_mibs(text: &str) -> Result<u64, String> {
    let bytes: u64 = csv_types::input::Unit::Bytes.parse(text)?;
    let is_valid = (1..=64 << 40).contains(&bytes) && bytes.is_multiple_of(1 << 20);
    is_valid.then_some(bytes).ok_or_else(|| "expected a multiple of 1M up to 64T, such as 60G".to_owned())
}

/// The image gets its name when it is whole, so that one that was cut short is never taken for it.
fn create(
    path: &Path,
    bytes: u64,
    sparse: bool,
    show: impl Fn(u8) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    ensure!(bytes > 0 && bytes.is_multiple_of(FS_BLOCK_BYTES), "the size must be a multiple of 4K");
    ensure!(path.symlink_metadata().is_err(), "the file already exists");
    let path = std::path::absolute(path)?;
    let (dir, name) = path.parent().zip(path.file_name()).context("the path is not a valid file name")?;
    let partial = tempfile::Builder::new()
        .prefix(&format!("{}.", name.display()))
        .suffix(".partial")
        .tempfile_in(dir)?;
    let file = partial.as_file();
    if is_named_qcow2(&path) {
        format_qcow2(partial.path(), bytes, sparse)?;
    } else if sparse {
        file.set_len(bytes)?;
    } else {
        allocate(file, bytes, show)?;
    }
    file.sync_all()?;
    partial.persist_noclobber(&path)?;
    Ok(File::open(dir)?.sync_all()?)
}

fn format_qcow2(path: &Path, bytes: u64, sparse: bool) -> anyhow::Result<()> {
    let allocation = if sparse { "preallocation=off" } else { "preallocation=falloc" };
    let output = std::process::Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-o", allocation])
        .arg(path)
        .arg(bytes.to_string())
        .output()
        .context("cannot run qemu-img, which creates qcow2 images; install the package qemu-utils")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Space is taken at once, so that it lies in few pieces. Then it is written: until then each first write costs a commit of the journal.
fn allocate(mut file: &File, bytes: u64, show: impl Fn(u8) -> std::io::Result<()>) -> std::io::Result<()> {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    let mut zeros = Vec::new();
    for done in (0..bytes.div_ceil(PIECE_BYTES)).map(|piece| piece * PIECE_BYTES) {
        show(u8::try_from(done * 100 / bytes).unwrap_or(100))?;
        zeros.resize(usize::try_from(PIECE_BYTES.min(bytes - done)).map_err(std::io::Error::other)?, 0);
        file.write_all(&zeros)?;
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn a_name_that_ends_in_qcow2_gets_that_format() {
        csv_skip::unless_installed("qemu-img");
        let (dir, bytes) = (tempfile::tempdir().unwrap(), 4 * PIECE_BYTES);
        for sparse in [false, true] {
            let path = dir.path().join(format!("{sparse}.qcow2"));
            create(&path, bytes, sparse, |_| Ok(())).unwrap();
            let image = std::fs::read(&path).unwrap();
            assert!(image.starts_with(b"QFI\xfb") && image[24..32] == bytes.to_be_bytes());
            assert_eq!(path.metadata().unwrap().blocks() * 512 < bytes, sparse);
        }
    }

    #[test]
    fn an_image_has_all_of_its_space_unless_asked_and_replaces_nothing() {
        let (dir, bytes) = (tempfile::tempdir().unwrap(), PIECE_BYTES + 4096);
        for sparse in [false, true] {
            let path = dir.path().join(sparse.to_string());
            create(&path, bytes, sparse, |_| Ok(())).unwrap();
            assert!(create(&path, 4096, sparse, |_| Ok(())).is_err());
            let meta = path.metadata().unwrap();
            assert_eq!((meta.len(), meta.blocks() * 512 < bytes), (bytes, sparse));
        }
        assert!(create(&dir.path().join("odd"), 1000, false, |_| Ok(())).is_err());
        assert!(
            create(&dir.path().join("cut"), bytes, false, |_| Err(ErrorKind::BrokenPipe.into())).is_err()
        );
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
