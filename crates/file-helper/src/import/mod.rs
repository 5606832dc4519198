//! Converts a disk image of any supported format to a new raw or qcow2 image (docs/existing-images.md).
//!
//! The source is untrusted: it can name other files, and it can change at any time. Two things confine it. `source` checks every
//! name before it is followed, which gives clear errors. `sandbox` hides the rest of the host, which also holds if the source
//! changes after that check.

mod descriptor;
mod empty;
mod location;
mod partial;
pub(crate) mod qemu_img;
mod sandbox;
mod source;
#[cfg(test)]
mod tests;
mod vmdk;

pub use empty::create as create_empty;
pub use location::Location;
pub(crate) use partial::partial_name;

use anyhow::{Context, ensure};
use csv_api_client::model::{DiskImport, ImageFormat};
use csv_types::FS_BLOCK_BYTES;
use partial::Partial;
use qemu_img::QemuImg;
use serde::{Deserialize, Serialize};
use source::Source;
use std::fs::File;
use std::io;

#[derive(Debug)]
pub struct Import {
    pub source: Location,
    pub target: Location,
    /// The format of the source, if it is not to be detected.
    pub format: Option<ImageFormat>,
    pub sparse: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    Inspecting,
    Allocating,
    Converting,
    Flushing,
    Verifying,
    /// Reported once, as the last chance to abort.
    Finishing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub step: Step,
    /// Of this step.
    pub percent: Option<u8>,
}

/// Receives the progress, at least twice a second while qemu-img runs. An error aborts the import.
pub type Report<'a> = &'a (dyn Fn(Progress) -> io::Result<()> + Sync);

fn announce(report: Report<'_>, step: Step, percent: Option<u8>) -> anyhow::Result<()> {
    report(Progress { step, percent }).context("the import was aborted")
}

impl Import {
    /// The target gets its name only when it is verified and durable. Requires root.
    pub fn run(&self, report: Report<'_>) -> anyhow::Result<DiskImport> {
        let is_qcow2 = self.target.name.ends_with(".qcow2");
        self.write(if is_qcow2 { ImageFormat::Qcow2 } else { ImageFormat::Raw }, None, report)
    }

    /// As [`Import::run`], but the target is exactly the first `bytes` of the source's disk, whatever its name.
    pub(crate) fn extract(&self, bytes: u64, report: Report<'_>) -> anyhow::Result<()> {
        self.write(ImageFormat::Raw, Some(bytes), report).map(drop)
    }

    fn write(
        &self,
        format: ImageFormat,
        bytes: Option<u64>,
        report: Report<'_>,
    ) -> anyhow::Result<DiskImport> {
        let partial = Partial::create(&self.target)?;
        let imported = sandbox::run(&self.source, &partial, || self.fill(partial.file(), format, report))?;
        if let Some(bytes) = bytes {
            ensure!(bytes <= imported.size_bytes, "the source has fewer than {bytes} bytes");
            partial.file().set_len(bytes).and_then(|()| partial.file().sync_all())?;
        }
        announce(report, Step::Finishing, None)?;
        partial.publish()?;
        Ok(imported)
    }

    /// Runs in the sandbox.
    fn fill(&self, file: &File, format: ImageFormat, report: Report<'_>) -> anyhow::Result<DiskImport> {
        let qemu_img = QemuImg { report };
        let source = Source::inspect(&qemu_img, Step::Inspecting, &self.source, self.format)?;
        source.check_integrity(&qemu_img)?;
        let size_bytes = source.size_bytes.next_multiple_of(FS_BLOCK_BYTES);
        let is_qcow2 = format == ImageFormat::Qcow2;

        announce(report, Step::Allocating, None)?;
        let allocated = if is_qcow2 {
            qemu_img.create_qcow2(size_bytes, self.sparse).map(|()| !self.sparse)
        } else if self.sparse {
            file.set_len(size_bytes)?;
            qemu_img.small_extents(source.top(), |extents| crate::bulk::announce(file, extents.into_iter()))
        } else {
            let show = |percent| announce(report, Step::Allocating, Some(percent)).map_err(io::Error::other);
            crate::bulk::allocate(file, size_bytes, show).map(|()| true).map_err(Into::into)
        };
        // Space that grows with the writes is allocated best in their order.
        let is_allocated = allocated.with_context(|| {
            format!("cannot allocate {} (check the free space with `df`)", indicatif::BinaryBytes(size_bytes))
        })?;
        qemu_img.convert(source.top(), format, is_allocated)?;

        announce(report, Step::Flushing, None)?;
        file.sync_all().context("cannot flush the new image")?;
        // The comparison must read the storage, not the page cache.
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        if is_qcow2 || source.has_backing_file() {
            qemu_img.compare(source.top(), format)?;
        } else {
            qemu_img.compare_in_parts(source.top(), source.size_bytes)?;
        }
        ensure!(
            Source::inspect(&qemu_img, Step::Verifying, &self.source, self.format)? == source,
            "the source changed during the import; stop whatever writes to it, and try again"
        );
        Ok(DiskImport {
            target: self.target.path().display().to_string(),
            target_format: format,
            source_format: source.top().format,
            size_bytes,
        })
    }
}
