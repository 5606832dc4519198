//! Reads the size of a disk image, creates one like it, and grows it. Everything here blocks while the volume does.

pub(crate) mod qcow2;
pub(crate) mod signature;

use qcow2::backing_file;
use rustix::fs::FallocateFlags;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

/// Format of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Raw,
    Qcow2,
}

impl Format {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Format::Raw => "raw",
            Format::Qcow2 => "qcow2",
        }
    }
}

/// The facts of an image that decide how it is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    /// The size that the guest sees.
    pub size_bytes: u64,
    /// The space that its file takes.
    pub used_bytes: u64,
    pub is_qcow2: bool,
    pub has_backing_file: bool,
    /// It holds qcow2's own snapshots, which only a copy of the file preserves.
    pub has_internal_snapshots: bool,
}

impl Shape {
    /// # Errors
    /// It cannot be read, or is not of that format.
    pub fn read(file: &File, is_qcow2: bool) -> io::Result<Shape> {
        let (metadata, mut header) = (file.metadata()?, [0; 64]);
        if is_qcow2 && (file.read_at(&mut header, 0)? < header.len() || !header.starts_with(&qcow2::MAGIC)) {
            return Err(io::Error::other("it is not a qcow2 image"));
        }
        // The offsets are those of QEMU's docs/interop/qcow2.
        let number =
            |at: std::ops::Range<usize>| header[at].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        Ok(Shape {
            size_bytes: if is_qcow2 { number(24..32) } else { metadata.len() },
            used_bytes: metadata.blocks() * 512,
            is_qcow2,
            has_backing_file: number(8..16) != 0,
            has_internal_snapshots: number(60..64) != 0,
        })
    }

    /// Whether it is a raw image with all of its space allocated, as an attached disk needs.
    #[must_use]
    pub fn is_thick(&self) -> bool {
        !self.is_qcow2 && self.size_bytes > 0 && self.used_bytes >= self.size_bytes
    }

    /// Turns the empty `file` at `path` into a blank image of this size and kind.
    ///
    /// # Errors
    /// The volume is full, or qemu-img fails.
    pub fn create(&self, file: &File, path: &Path) -> io::Result<()> {
        if self.is_qcow2 {
            return qemu_img("create", path, self.size_bytes);
        }
        self.extend(file, 0, self.size_bytes)
    }

    fn extend(&self, file: &File, from: u64, to: u64) -> io::Result<()> {
        if self.is_thick() {
            rustix::fs::fallocate(file, FallocateFlags::empty(), from, to - from)?;
        } else {
            file.set_len(to)?;
        }
        file.sync_all()
    }
}

fn qemu_img(verb: &str, path: &Path, size_bytes: u64) -> io::Result<()> {
    let mut command = Command::new("qemu-img");
    let output = command.args([verb, "-q", "-f", "qcow2"]).arg(path).arg(size_bytes.to_string()).output();
    let output = output
        .map_err(|error| io::Error::other(format!("cannot run qemu-img ({error}); install qemu-utils")))?;
    let complaint = || io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    output.status.success().then_some(()).ok_or_else(complaint)
}

/// Whether libvirt's or a built-in VM's `format` is qcow2, as opposed to raw.
///
/// # Errors
/// It is neither. Growing or mirroring such an image as a raw file would damage it.
pub fn is_qcow2(format: Option<&str>) -> io::Result<bool> {
    match format {
        None | Some("raw") => Ok(false),
        Some("qcow2") => Ok(true),
        Some(other) => Err(io::Error::other(format!(
            "it is in the format {other}; convert it with `csvctl disk import`"
        ))),
    }
}

/// Checks an image that only its name declares as raw.
///
/// # Errors
/// It has the signature of another format.
pub fn check_raw(path: &Path) -> io::Result<()> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut file = File::open(path)?;
    if Shape::read(&file, true).is_ok() {
        return Err(io::Error::other(
            "it has a qcow2 header; give it the extension .qcow2, or use `csvctl vm resize-disk`",
        ));
    }
    is_qcow2(signature::recognize(&mut file)?.map(|(name, _)| name)).map(drop)
}

/// The space that the backing files of a qcow2 image take.
#[must_use]
pub fn backing_bytes(path: &Path) -> u64 {
    /// Ends a cycle.
    const CHAIN_MAX: usize = 256;
    let chain =
        std::iter::successors(backing_file(path), |file| file.is_file().then(|| backing_file(file))?);
    chain.take(CHAIN_MAX).filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
}

/// Who has an image open while it grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opener {
    /// A guest of this node, whose QEMU is told the new size afterwards.
    Guest,
    /// No process, although the image may be attached on this node.
    Nobody,
}

/// Grows an image to `size_bytes`. A thick image stays thick, and its block device on this node grows with it.
///
/// # Errors
/// It is larger already, is in use by another process, or does not fit.
pub fn grow(mount_dir: &Path, path: &Path, is_qcow2: bool, size_bytes: u64, by: Opener) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let shape = Shape::read(&file, is_qcow2)?;
    if size_bytes < shape.size_bytes {
        let text = format!("it has {} MiB, and shrinking it would destroy data", shape.size_bytes >> 20);
        return Err(io::Error::other(text));
    }
    if is_qcow2 {
        return if by == Opener::Nobody { qemu_img("resize", path, size_bytes) } else { Ok(()) };
    }
    let attached = csv_lun::disk::attached_here(mount_dir, path)?;
    if by == Opener::Nobody && attached.is_none() {
        csv_lun::disk::bar_writers(&file).map_err(io::Error::other)?;
    }
    if size_bytes > shape.size_bytes {
        shape.extend(&file, shape.size_bytes, size_bytes)?;
    }
    attached.map_or(Ok(()), |disk| disk.request_size(size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_formats_are_not_taken_for_raw() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        check_raw(file.path()).unwrap();
        for (at, signature, name) in [(4096 - 512, &b"conectix"[..], "VHD"), (0, &qcow2::MAGIC[..], "qcow2")]
        {
            file.as_file().write_all_at(signature, at).unwrap();
            assert!(check_raw(file.path()).unwrap_err().to_string().contains(name));
        }
        assert!(is_qcow2(Some("vpc")).is_err());
    }

    #[test]
    fn an_image_keeps_its_kind_when_it_grows_and_never_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        for (used_bytes, is_qcow2) in [(0, false), (1 << 20, false), (0, true)] {
            let path = dir.path().join(format!("{used_bytes}{is_qcow2}"));
            let (has_backing_file, has_internal_snapshots) = (false, false);
            let blank =
                Shape { size_bytes: 1 << 20, used_bytes, is_qcow2, has_backing_file, has_internal_snapshots };
            blank.create(&File::create(&path).unwrap(), &path).unwrap();
            let to = |bytes| grow(dir.path(), &path, is_qcow2, bytes, Opener::Nobody);
            to(4 << 20).unwrap();
            assert!(to(2 << 20).unwrap_err().to_string().contains("shrinking"));
            let grown = Shape::read(&File::open(&path).unwrap(), is_qcow2).unwrap();
            assert_eq!((grown.size_bytes, grown.is_thick()), (4 << 20, blank.is_thick()));
        }
    }
}
