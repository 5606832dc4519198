//! Disks of a virtual machine: the property's text, and what is looked at before QEMU is started.
//!
//! The format is never guessed from the image's content: a guest can write whatever it wants into a raw image, a header of
//! qcow2 that names any file of the node as well.

use crate::devices::check_iso;
use crate::devices::{LIMIT_MAX, is_named_qcow2};
use crate::images::{Format, qcow2};
use csv_resource_api::api::Failure;
use csv_resource_api::mounts::Volumes;
use csv_sys::proc::{Descriptor, Process};
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Most images that one is based on, one upon the other. Each costs QEMU memory and a look at every read.
const BASES_MAX: usize = 64;

/// What the guest sees it on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bus {
    Virtio,
    Scsi,
    Sata,
}

/// Stands in the place of the path for a CD drive without a CD.
pub const EMPTY: &str = "none";

/// The most that a guest may read and write together, per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) iops: Option<u64>,
    pub(crate) mibps: Option<u64>,
}

fn limit(name: &str, key: &str, text: &str) -> Result<Option<u64>, String> {
    let number = text.parse().ok().filter(|number| (1..=LIMIT_MAX).contains(number));
    number.map(Some).ok_or_else(|| format!("{name}: {key} takes 1 to {LIMIT_MAX}, not \"{text}\""))
}

/// The bus of the CD drive that the property `name` describes, if that drive is empty.
pub(crate) fn empty_drive(name: &str, text: &str) -> Result<Option<Bus>, String> {
    let parts = split_commas(text.trim());
    match Vec::from_iter(parts.iter().map(String::as_str)).as_slice() {
        [EMPTY] | [EMPTY, "bus=sata"] => Ok(Some(Bus::Sata)),
        [EMPTY, "bus=scsi"] => Ok(Some(Bus::Scsi)),
        [EMPTY, ..] => Err(format!("{name} is an empty CD drive, whose only option is bus=sata|scsi")),
        _ => Ok(None),
    }
}

/// A disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
    /// The property names the format.
    pub(crate) format_given: bool,
    pub(crate) bus: Bus,
    pub(crate) readonly: bool,
    /// QEMU gets a block device for it where that can be done.
    pub(crate) attach: bool,
    /// It has `media=cdrom`, which a read-only SATA disk does not need.
    pub(crate) is_scsi_cd: bool,
    pub(crate) limits: Limits,
}

/// Takes `a,b=c` apart at single commas; two commas stand for one.
pub fn split_commas(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        if char == ',' && chars.peek() != Some(&',') {
            parts.push(String::new());
            continue;
        }
        if char == ',' {
            chars.next();
        }
        if let Some(last) = parts.last_mut() {
            last.push(char);
        }
    }
    parts
}

impl Disk {
    /// Reads the property `name`.
    pub(crate) fn parse(name: &str, text: &str) -> Result<Disk, String> {
        let mut parts = split_commas(text.trim()).into_iter();
        let path = parts.next().unwrap_or_default();
        if !path.starts_with('/') {
            return Err(format!("{name} must begin with the absolute path of an image, not \"{path}\""));
        }
        let format = if is_named_qcow2(Path::new(&path)) { Format::Qcow2 } else { Format::Raw };
        let mut disk = Disk {
            path: PathBuf::from(path),
            format,
            format_given: false,
            bus: Bus::Virtio,
            readonly: false,
            attach: true,
            is_scsi_cd: false,
            limits: Limits::default(),
        };
        for part in parts {
            disk.format_given |= part.starts_with("format=");
            match part.as_str() {
                "format=raw" => disk.format = Format::Raw,
                "format=qcow2" => disk.format = Format::Qcow2,
                "bus=virtio" => disk.bus = Bus::Virtio,
                "bus=scsi" => disk.bus = Bus::Scsi,
                "bus=sata" => disk.bus = Bus::Sata,
                "readonly=on" => disk.readonly = true,
                "readonly=off" => disk.readonly = false,
                "attach=auto" => disk.attach = true,
                "attach=off" => disk.attach = false,
                "media=cdrom" => disk.is_scsi_cd = true,
                iops if iops.starts_with("iops=") => {
                    disk.limits.iops = limit(name, "iops", &iops["iops=".len()..])?
                }
                mibps if mibps.starts_with("mibps=") => {
                    disk.limits.mibps = limit(name, "mibps", &mibps["mibps=".len()..])?;
                }
                other => {
                    return Err(format!(
                        "{name} does not accept \"{other}\" after the path; valid options are \
                         format=raw|qcow2, bus=virtio|scsi|sata, readonly=on|off, attach=auto|off, media=cdrom, iops=N and mibps=N \
                         (double any comma in the path)"
                    ));
                }
            }
        }
        if disk.is_scsi_cd && (disk.bus != Bus::Scsi || !disk.readonly) {
            return Err(format!("{name}: media=cdrom needs bus=scsi and readonly=on"));
        }
        Ok(disk)
    }

    pub(crate) fn is_cd(&self) -> bool {
        // ATA has no read-only disks.
        self.is_scsi_cd || self.bus == Bus::Sata && self.readonly
    }

    /// As [`Disk::open`], but a CD that does not exist or is disguised has no layers, which leaves its drive empty.
    pub(crate) fn open_if_present(&self, allow_block_devices: bool) -> Result<Vec<Layer>, Failure> {
        let is_absent = || self.path.try_exists().is_ok_and(|exists| !exists);
        if self.is_cd()
            && (is_absent()
                || self.path.canonicalize().is_ok_and(|real| check_iso(&self.path, &real).is_err()))
        {
            return Ok(Vec::new());
        }
        self.open(allow_block_devices)
    }

    /// Opens the image, and those that it is based on, as QEMU is to have them. May hang with its storage. A block device that
    /// can be written is refused unless that is allowed: its lock is on the node's own file in /dev.
    ///
    /// # Errors
    /// `NotHere` for what another node may have, `Config` for an image of another format or an unfit base.
    pub(crate) fn open(&self, allow_block_devices: bool) -> Result<Vec<Layer>, Failure> {
        let path = self.path.display();
        let meta = std::fs::metadata(&self.path).map_err(|error| {
            Failure::NotHere(format!(
                "the image {path} cannot be found on this node: {error}; check the path and that its volume is mounted"
            ))
        })?;
        let block = meta.file_type().is_block_device();
        if !meta.is_file() && !block {
            return Err(Failure::Config(format!("{path} is neither a file nor a block device")));
        }
        if block && !self.readonly && !allow_block_devices {
            // Not even opened.
            return Err(Failure::Config(format!(
                "{path} is a block device, where QEMU's locks apply to one node only: only the cluster \
                 would prevent two VMs, or a node that was frozen, from writing to it; use an image on a \
                 cluster volume, set readonly=on, or accept the risk with allow_block_devices=true"
            )));
        }
        if !block && meta.size() == 0 {
            return Err(Failure::Config(format!("the image {path} is empty")));
        }
        let (layer, mut base) = Layer::open(&self.path, self.format, self.readonly)?;
        if self.is_cd() {
            let real = std::fs::read_link(format!("/proc/self/fd/{}", layer.file.as_raw_fd()))
                .map_err(Failure::new)?;
            check_iso(&self.path, &real).map_err(Failure::Config)?;
        }
        let mut layers = vec![layer];
        while let Some(next) = base {
            let (layer, below) = Layer::open(&next.0, next.1, true)?;
            layers.push(layer);
            base = below;
            if layers.len() > BASES_MAX {
                return Err(Failure::Config(format!(
                    "the image {path} has more than {BASES_MAX} backing files, or a loop in its backing \
                     chain; flatten it with qemu-img commit or qemu-img convert"
                )));
            }
        }
        if !self.readonly {
            // An image on a foreign file system may belong to another user.
            let _kept_as_it_is = crate::attributes::make_private(&layers[0].file);
        }
        Ok(layers)
    }
}

/// One of the files that an image is made of, open past the page cache.
#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
    pub(crate) is_block_device: bool,
    pub(crate) file: OwnedFd,
}

impl Layer {
    /// With the image that this one is based on.
    fn open(
        path: &Path,
        format: Format,
        readonly: bool,
    ) -> Result<(Layer, Option<(PathBuf, Format)>), Failure> {
        let name = path.display();
        let way = if readonly { "reading" } else { "reading and writing" };
        let not_here = |error: std::io::Error| {
            Failure::NotHere(format!("the image {name} cannot be opened for {way}: {error}"))
        };
        let plain = File::options().read(true).write(!readonly).open(path).map_err(not_here)?;
        let mut header = Vec::new();
        plain
            .take(qcow2::HEADER_BYTES)
            .read_to_end(&mut header)
            .map_err(|error| Failure::new(format!("the image {name} cannot be read: {error}")))?;
        let base = match (format, header.starts_with(&qcow2::MAGIC)) {
            (Format::Qcow2, false) => {
                return Err(Failure::Config(format!(
                    "the image {name} is not in the format qcow2; set format=raw if it is a raw image"
                )));
            }
            (Format::Raw, true) => {
                return Err(Failure::Config(format!(
                    "the image {name} is in the format qcow2, but the disk is format=raw, so the guest \
                     would see qcow2 metadata as its disk; set format=qcow2"
                )));
            }
            (Format::Qcow2, true) => qcow2::base(&header)
                .map_err(|wrong| Failure::Config(format!("the image {name} {wrong}")))?
                .map(|base| Ok::<_, Failure>((place_of_base(path, &base.name)?, base.format)))
                .transpose()?,
            (Format::Raw, false) => None,
        };
        let access = if readonly { OFlags::RDONLY } else { OFlags::RDWR };
        let file = rustix::fs::open(path, access | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
        let file = file.map_err(|errno| match std::io::Error::from(errno) {
            error if error.kind() == ErrorKind::InvalidInput => Failure::NotHere(format!(
                "the image {name} is on a file system that does not support direct I/O (O_DIRECT); move it to a cluster volume"
            )),
            error => not_here(error),
        })?;
        let is_block_device = std::fs::metadata(path).is_ok_and(|meta| meta.file_type().is_block_device());
        Ok((Layer { path: path.to_owned(), format, is_block_device, file }, base))
    }
}

/// Where the base is that an image names. The node opens it as root, and the guest reads it: whoever made the image must not
/// get any file of the node by that.
fn place_of_base(image: &Path, name: &str) -> Result<PathBuf, Failure> {
    let real = |path: &Path| {
        path.canonicalize().map_err(|error| {
            Failure::NotHere(format!(
                "{}, the backing file of the image {}, cannot be found on this node: {error}",
                path.display(),
                image.display()
            ))
        })
    };
    let dir = real(image.parent().unwrap_or(image))?;
    let base = real(&dir.join(name))?;
    // A guest that has broken out of QEMU can write any name into its own image's header.
    let is_allowed = std::fs::metadata(&base)
        .is_ok_and(|meta| meta.is_file() && meta.mode() & (0o004 | crate::attributes::BACKING_BIT) != 0);
    if !is_allowed {
        return Err(Failure::Config(format!(
            "the image {} is based on {}, which is not allowed as a backing file; allow it with chmod +t, which keeps it private",
            image.display(),
            base.display()
        )));
    }
    if base.starts_with(&dir) || !Volumes::below([&base])?.is_empty() {
        return Ok(base);
    }
    Err(Failure::Config(format!(
        "the image {} is based on {}, which is neither on a cluster volume nor next to the image; move it there (qemu-img rebase)",
        image.display(),
        base.display()
    )))
}

/// Processes of this node that have the file open, as `name (number)`.
pub(crate) fn holders(path: &Path) -> Vec<String> {
    let Ok(wanted) = std::fs::metadata(path) else { return Vec::new() };
    // The link first: to ask for the file itself could hang with its storage.
    let is_wanted = |open: Descriptor| {
        open.target == path
            && open
                .path()
                .metadata()
                .is_ok_and(|meta| meta.dev() == wanted.dev() && meta.ino() == wanted.ino())
    };
    Process::all()
        .filter(|process| process.0 != std::process::id() && process.descriptors().any(is_wanted))
        .map(|process| format!("{} (process {})", process.name(), process.0))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_a_path_with_options() {
        let disk = Disk::parse("disk1", "/a/b.img,bus=scsi,readonly=on").unwrap();
        assert_eq!(
            disk,
            Disk {
                path: "/a/b.img".into(),
                format: Format::Raw,
                format_given: false,
                bus: Bus::Scsi,
                readonly: true,
                attach: true,
                is_scsi_cd: false,
                limits: Limits::default(),
            }
        );
        assert_eq!(Disk::parse("disk", "/a/b.qcow2").unwrap().format, Format::Qcow2);
        assert_eq!(Disk::parse("disk", "/a,,b,format=qcow2").unwrap().path, Path::new("/a,b"));
        let error = Disk::parse("disk", "/a,b.img").unwrap_err();
        assert!(error.contains("b.img") && error.contains("double any comma"), "{error}");
        assert!(Disk::parse("disk", "a.img").is_err());
    }

    #[test]
    fn an_image_of_another_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let disk = |format| Disk {
            path: path.clone(),
            format,
            format_given: false,
            bus: Bus::Virtio,
            readonly: false,
            attach: true,
            is_scsi_cd: false,
            limits: Limits::default(),
        };
        assert!(matches!(disk(Format::Raw).open(false), Err(Failure::NotHere(_))));
        std::fs::write(&path, b"").unwrap();
        assert!(matches!(disk(Format::Raw).open(false), Err(Failure::Config(_))));
        std::fs::write(&path, b"ab").unwrap();
        assert_eq!(disk(Format::Raw).open(false).unwrap().len(), 1);
        assert!(matches!(disk(Format::Qcow2).open(false), Err(Failure::Config(_))));
        std::fs::write(&path, qcow2::header("", None, 0)).unwrap();
        assert_eq!(disk(Format::Qcow2).open(false).unwrap().len(), 1);
        assert!(matches!(disk(Format::Raw).open(false), Err(Failure::Config(_))));
    }

    #[test]
    fn what_an_image_is_based_on_is_opened_with_it() {
        let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (top, middle) = (dir.path().join("top"), dir.path().join("middle"));
        let disk = Disk {
            path: top.clone(),
            format: Format::Qcow2,
            format_given: false,
            bus: Bus::Virtio,
            readonly: false,
            attach: true,
            is_scsi_cd: false,
            limits: Limits::default(),
        };
        std::fs::write(&top, qcow2::header("middle", Some("qcow2"), 0)).unwrap();
        assert!(matches!(disk.open(false), Err(Failure::NotHere(text)) if text.contains("middle")));
        std::fs::write(&middle, qcow2::header("base", Some("raw"), 0)).unwrap();
        std::fs::write(dir.path().join("base"), b"data").unwrap();
        let layers = disk.open(false).unwrap();
        let names: Vec<_> = layers.iter().map(|layer| layer.path.file_name().unwrap()).collect();
        assert_eq!(names, ["top", "middle", "base"]);
        assert_eq!(top.metadata().unwrap().mode() & 0o077, 0, "what a guest writes is private");
        // An image on itself.
        std::fs::set_permissions(&top, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
        std::fs::write(&middle, qcow2::header("top", Some("qcow2"), 0)).unwrap();
        assert!(
            matches!(disk.open(false), Err(Failure::Config(text)) if text.contains("a loop in its backing chain"))
        );
        // The guest's own disk says so after a break-out.
        std::fs::write(&middle, qcow2::header("base", Some("raw"), 0)).unwrap();
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(dir.path().join("base"), private).unwrap();
        assert!(matches!(disk.open(false), Err(Failure::Config(text)) if text.contains("chmod +t")));
        std::fs::set_permissions(
            dir.path().join("base"),
            std::os::unix::fs::PermissionsExt::from_mode(0o1600),
        )
        .unwrap();
        disk.open(false).unwrap();
        // A file of the node, in the hope that the guest may read it.
        let secret = elsewhere.path().join("secret");
        std::fs::write(&secret, b"secret").unwrap();
        std::fs::write(&middle, qcow2::header(secret.to_str().unwrap(), Some("raw"), 0)).unwrap();
        assert!(matches!(disk.open(false), Err(Failure::Config(text)) if text.contains("neither")));
    }

    #[test]
    fn a_block_device_that_can_be_written_must_be_allowed() {
        csv_test_support::unless_privileged();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x");
        File::create(&file).unwrap().set_len(1 << 20).unwrap();
        let device = csv_resource_api::testbed::sh("losetup", &["--find", "--show", file.to_str().unwrap()]);
        let device = device.trim();
        let probe = |readonly, allowed| {
            let disk = Disk {
                path: device.into(),
                format: Format::Raw,
                format_given: false,
                bus: Bus::Virtio,
                readonly,
                attach: true,
                is_scsi_cd: false,
                limits: Limits::default(),
            };
            disk.open(allowed).map(|layers| layers[0].is_block_device)
        };
        let results = [probe(false, false), probe(true, false), probe(false, true)];
        csv_resource_api::testbed::sh("losetup", &["--detach", device]);
        let refused = |text: &str| text.contains("readonly=on") && text.contains("allow_block_devices=true");
        assert!(matches!(&results[0], Err(Failure::Config(text)) if refused(text)), "{results:?}");
        assert_eq!(results[1..], [Ok(true), Ok(true)]);
    }

    #[test]
    fn who_has_a_file_open_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        std::fs::write(&path, b"x").unwrap();
        assert_eq!(holders(&path), Vec::<String>::new());
        let mut child = std::process::Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::from(File::options().append(true).open(&path).unwrap()))
            .spawn()
            .unwrap();
        let found = holders(&path);
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
    }

    #[test]
    fn a_cd_is_not_a_link_to_a_disk() {
        let dir = tempfile::tempdir().unwrap();
        let cd = |target: &str, name: &str| {
            std::fs::write(dir.path().join(target), [1; 4096]).unwrap();
            std::os::unix::fs::symlink(target, dir.path().join(name)).unwrap();
            Disk::parse("disk1", &format!("{},bus=sata,readonly=on", dir.path().join(name).display()))
                .unwrap()
        };
        let (disguised, plain) = (cd("payroll.img", "a.ISO"), cd("debian.iso", "current.iso"));
        assert!(matches!(disguised.open(false), Err(Failure::Config(text)) if text.contains("no ISO image")));
        assert_eq!([disguised, plain].map(|cd| cd.open_if_present(false).unwrap().len()), [0, 1]);
    }
}
