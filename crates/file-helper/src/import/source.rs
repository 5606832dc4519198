//! Finds and checks all files of a source, one layer of its backing chain at a time. Runs in the sandbox.

use super::qemu_img::{Image, Info, QemuImg};
use super::{Location, Step, descriptor, location, vmdk};
use anyhow::{Context, bail, ensure};
use csv_api_client::model::ImageFormat;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// QEMU reads this much of a VMDK descriptor.
const HEAD_BYTES: u64 = 1 << 20;
const ARCHIVE_EXTENSIONS: [&str; 10] = ["ova", "ovf", "tar", "tgz", "gz", "bz2", "xz", "zst", "zip", "7z"];
const VMDK_NO_PARENT: u32 = u32::MAX;
/// What lies beside the disks in the directory of a VM.
const OTHER_EXTENSIONS: [&str; 11] =
    ["vmx", "vmxf", "vmsd", "vmsn", "vmss", "vmem", "vswp", "nvram", "vmcx", "vmrs", "vmgs"];
/// The offset and the magic of each.
const ARCHIVES: [(&str, usize, &[u8]); 7] = [
    ("gzip", 0, b"\x1f\x8b\x08"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("bzip2", 4, b"1AY&SY"),
    ("zip", 0, b"PK\x03\x04"),
    ("7z", 0, b"7z\xbc\xaf\x27\x1c"),
    ("tar", 257, b"ustar"),
];
const VHD_COOKIE: [u8; 8] = *b"conectix";
const VHD_FOOTER_BYTES: u64 = 512;
const VHD_TYPE_OFFSET: usize = 60;
const VHD_DIFFERENCING: u32 = 4;
/// Offsets in the VDI header of the start of the data, the block size, and the number of allocated blocks.
const VDI_LAYOUT_OFFSETS: [usize; 3] = [344, 376, 388];

/// Two inspections are equal if no file of the source has changed between them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    top: Image,
    backing: Vec<Image>,
    pub(super) size_bytes: u64,
    files: BTreeMap<PathBuf, Stamp>,
}

#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    modified: SystemTime,
}

impl Source {
    pub(super) fn has_backing_file(&self) -> bool {
        !self.backing.is_empty()
    }

    pub(super) fn inspect(
        qemu_img: &QemuImg<'_>,
        step: Step,
        location: &Location,
        format: Option<ImageFormat>,
    ) -> anyhow::Result<Source> {
        let mut walk = Walk { qemu_img, step, directory: &location.directory_path, files: BTreeMap::new() };
        let (top, info) = walk.layer(location.path(), format)?;
        let size_bytes = info.virtual_size;
        ensure!(size_bytes > 0, "the source is empty");
        if format.is_none() {
            check_detected(&top, walk.files.len() > 1 || info.backing_filename.is_some())?;
        }
        vmdk::check_newest(&top.path)?;
        let (mut backing, mut child) = (Vec::new(), (top.clone(), info));
        while let Some(parent) = walk.parent(&child.0, &child.1)? {
            backing.push(parent.0.clone());
            child = parent;
        }
        Ok(Source { top, backing, size_bytes, files: walk.files })
    }

    pub(super) fn top(&self) -> &Image {
        &self.top
    }

    /// A conversion reads the missing end of a truncated image as zeros, and so does the comparison.
    pub(super) fn check_integrity(&self, qemu_img: &QemuImg<'_>) -> anyhow::Result<()> {
        let has_check = |image: &&Image| !matches!(image.format, ImageFormat::Raw | ImageFormat::Vhd);
        self.backing
            .iter()
            .rev()
            .chain([&self.top])
            .filter(has_check)
            .try_for_each(|image| qemu_img.check(image))
    }
}

/// A guest can write any header to its raw disk, and so name the disks of other guests as its backing file. A detected format is
/// therefore trusted with other files only if the file's name confirms it.
fn check_detected(image: &Image, has_other_files: bool) -> anyhow::Result<()> {
    let extension = image.path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let detected = image.format;
    match extension.parse::<ImageFormat>() {
        Ok(named) => ensure!(
            named == detected,
            "the source is named like a {named} image, but its content looks like {detected}; check that it is the \
             right file and complete, then add --format FORMAT"
        ),
        Err(_) => ensure!(
            !has_other_files,
            "the source looks like a {detected} image that refers to other files; to confirm this, use --format \
             {detected}, or use --format raw if it is a raw disk"
        ),
    }
    ensure!(
        detected != ImageFormat::Raw || !ARCHIVE_EXTENSIONS.contains(&extension.as_str()),
        "a .{extension} file is not a disk image; unpack it if necessary, and import the disk that it contains"
    );
    if detected == ImageFormat::Raw { check_raw(&image.path, &extension) } else { Ok(()) }
}

/// QEMU takes every unknown file for a raw disk.
fn check_raw(path: &Path, extension: &str) -> anyhow::Result<()> {
    let (file, mut head) = (File::open(path)?, Vec::new());
    (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    if let Some((kind, ..)) = ARCHIVES.iter().find(|(_, at, magic)| has(*at, magic)) {
        bail!(
            "the source is a {kind} archive or a piece of one; join and unpack it, or use --format raw if it is a raw disk"
        );
    }
    let is_text = !head.contains(&0) && !file.metadata()?.len().is_multiple_of(512);
    ensure!(
        !is_text && !OTHER_EXTENSIONS.contains(&extension),
        "the source is not a disk image; import the VM's disk, or use --format raw if it is a raw disk"
    );
    Ok(())
}

struct Walk<'a> {
    qemu_img: &'a QemuImg<'a>,
    step: Step,
    directory: &'a Path,
    /// By canonical path.
    files: BTreeMap<PathBuf, Stamp>,
}

impl Walk<'_> {
    /// Inspects one image with its extents and data file.
    fn layer(&mut self, path: PathBuf, format: Option<ImageFormat>) -> anyhow::Result<(Image, Info)> {
        let (file, mut head) = (self.open(&path)?, Vec::new());
        (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
        // `qemu-img info` opens extents, so they are checked first.
        if matches!(format, None | Some(ImageFormat::Vmdk)) {
            self.check_extents(&path, &head).with_context(|| format!("in {}", path.display()))?;
        }
        let format = format.map_or_else(|| self.detect(&path, &file), Ok)?;
        check_header(format, &head, file.metadata()?.len())
            .with_context(|| format!("in {}", path.display()))?;
        let info = self.qemu_img.info(self.step, &path, Some(format))?;
        ensure!(!info.encrypted, "{} is encrypted; decrypt it with `qemu-img convert` first", path.display());
        let details = &info.format_specific.data;
        // QEMU resolves the name of a data file in its working directory, and reports extents with absolute paths.
        for name in details.extents.iter().map(|extent| &extent.filename).chain(&details.data_file) {
            let file = self.open(&resolve(self.directory, name)?)?;
            let is_sparse = details
                .extents
                .iter()
                .any(|extent| extent.filename == *name && extent.cluster_size.is_some());
            if is_sparse {
                vmdk::check_complete(&file).with_context(|| format!("in {name}"))?;
            }
        }
        Ok((Image { path, format }, info))
    }

    fn detect(&self, path: &Path, file: &File) -> anyhow::Result<ImageFormat> {
        let format = parse_format(path, &self.qemu_img.info(self.step, path, None)?.format)?;
        // QEMU takes a fixed VHD for raw, because it has only a footer.
        let (mut cookie, footer) = ([0; 8], file.metadata()?.len().saturating_sub(VHD_FOOTER_BYTES));
        let has_footer = file.read_exact_at(&mut cookie, footer).is_ok() && cookie == VHD_COOKIE;
        Ok(if format == ImageFormat::Raw && has_footer { ImageFormat::Vhd } else { format })
    }

    fn check_extents(&mut self, path: &Path, head: &[u8]) -> anyhow::Result<()> {
        for descriptor::Extent { name, bytes_min } in descriptor::extents(head)? {
            let bytes = self.open(&resolve(path.parent().unwrap_or(path), &name)?)?.metadata()?.len();
            ensure!(bytes >= bytes_min, "{name} is truncated to {bytes} of {bytes_min} bytes; copy it again");
        }
        Ok(())
    }

    /// Inspects the backing file of `child`, if it has one.
    fn parent(&mut self, child: &Image, info: &Info) -> anyhow::Result<Option<(Image, Info)>> {
        let (shown, parent_cid) = (child.path.display(), info.format_specific.data.parent_cid);
        let Some(name) = &info.backing_filename else {
            ensure!(
                parent_cid.is_none_or(|cid| cid == VMDK_NO_PARENT),
                "{shown} is a snapshot that does not name its parent; consolidate the snapshots in its hypervisor"
            );
            return Ok(None);
        };
        let path = resolve(child.path.parent().unwrap_or(&child.path), name)?;
        ensure!(
            !path.canonicalize().is_ok_and(|path| self.files.contains_key(&path)),
            "the backing chain has a loop at {shown}; correct it with `qemu-img rebase -u`"
        );
        let format =
            info.backing_filename_format.as_ref().map(|name| parse_format(&path, name)).transpose()?;
        let parent = self.layer(path, format).with_context(|| format!("in the backing file of {shown}"))?;
        ensure!(
            parent_cid.is_none() || parent_cid == parent.1.format_specific.data.cid,
            "{name} is not the parent of {shown}, or was modified after that snapshot; copy the whole chain again"
        );
        Ok(Some(parent))
    }

    /// Opens a regular file in the source's directory or below, and records its state.
    fn open(&mut self, path: &Path) -> anyhow::Result<File> {
        let (shown, directory) = (path.display(), self.directory);
        // In the sandbox, a file elsewhere on the host cannot be told from a missing one.
        let outside = || {
            format!(
                "{shown} does not exist or is outside {}; all files of the source must be in that directory, and \
                 refer to each other there",
                directory.display()
            )
        };
        let real = match path.canonicalize() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => bail!(outside()),
            other => other.with_context(|| format!("cannot open {shown}"))?,
        };
        let relative = real.strip_prefix(directory).ok().with_context(outside)?;
        ensure!(!location::is_reserved(relative), "{shown} is reserved for the cluster");
        // Opening a FIFO would block.
        ensure!(
            real.metadata()?.is_file(),
            "{shown} is not a regular file; only image files can be imported"
        );
        let file = File::open(&real).with_context(|| format!("cannot open {shown}"))?;
        let metadata = file.metadata()?;
        let stamp = Stamp { inode: metadata.ino(), bytes: metadata.len(), modified: metadata.modified()? };
        self.files.entry(real).or_insert(stamp);
        Ok(file)
    }
}

/// The path for a name in an image. For QEMU, a colon before the first slash makes it a protocol, such as `nbd:` or `json:`.
fn resolve(base: &Path, name: &str) -> anyhow::Result<PathBuf> {
    ensure!(
        !name.split('/').next().is_some_and(|first| first.contains(':')),
        "the source refers to \"{name}\", which is a protocol or a drive; copy that data to the source's directory, \
         and refer to it by its file name"
    );
    Ok(base.join(name))
}

fn parse_format(path: &Path, name: &str) -> anyhow::Result<ImageFormat> {
    name.parse().ok().with_context(|| {
        format!("{} has the unsupported format {name}; convert it with `qemu-img convert`", path.display())
    })
}

/// Refuses images that QEMU would convert to wrong data without an error.
fn check_header(format: ImageFormat, head: &[u8], file_bytes: u64) -> anyhow::Result<()> {
    let field = |offset: usize| head.get(offset..)?.first_chunk::<4>().copied();
    if format == ImageFormat::Vhd && head.starts_with(&VHD_COOKIE) {
        // QEMU ignores the parent.
        ensure!(
            field(VHD_TYPE_OFFSET).map(u32::from_be_bytes) != Some(VHD_DIFFERENCING),
            "a differencing VHD is not supported; merge it with its parent in its hypervisor first"
        );
    }
    if format == ImageFormat::Vdi {
        let [start, block_bytes, blocks] =
            VDI_LAYOUT_OFFSETS.map(|offset| u64::from(field(offset).map_or(0, u32::from_le_bytes)));
        ensure!(file_bytes >= start + blocks * block_bytes, "the VDI is damaged or truncated; copy it again");
    }
    Ok(())
}
