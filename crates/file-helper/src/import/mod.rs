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
use std::os::unix::fs::FileExt;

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
            qemu_img.create_qcow2(size_bytes, self.sparse)
        } else {
            allocate_raw(file, size_bytes, self.sparse).map_err(Into::into)
        };
        allocated.with_context(|| {
            format!("cannot allocate {} (check the free space with `df`)", indicatif::BinaryBytes(size_bytes))
        })?;
        // The first write to a block that is only allocated costs a journal commit, so a raw image gets its zeros now.
        qemu_img.convert(source.top(), format, !self.sparse && !is_qcow2)?;

        announce(report, Step::Flushing, None)?;
        file.sync_all().context("cannot flush the new image")?;
        // The comparison must read the storage, not the page cache.
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        qemu_img.compare(source.top(), format)?;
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

fn allocate_raw(file: &File, size_bytes: u64, sparse: bool) -> io::Result<()> {
    if sparse {
        return file.set_len(size_bytes);
    }
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, size_bytes)?;
    // qemu-img does not write the padding after the end of the source.
    let block = vec![0; usize::try_from(FS_BLOCK_BYTES).map_err(io::Error::other)?];
    file.write_all_at(&block, size_bytes - FS_BLOCK_BYTES)
}
