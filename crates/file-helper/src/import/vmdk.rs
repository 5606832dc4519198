//! What QEMU does not check in a VMware disk: that a sparse extent is complete, and that no snapshot is newer than the disk.

use super::descriptor;
use anyhow::{Context, bail, ensure};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR_BYTES: u64 = 512;
/// The header of a stream-optimized extent may leave the place of the grain directory to a copy near the end of the file.
const DIRECTORY_AT_END: u64 = u64::MAX;
const FOOTER_FROM_END: u64 = 1024;
const COMPRESSED: u64 = 1 << 16;
/// QEMU's limits for the entries of a grain directory, and of a hosted extent's grain table.
const DIRECTORY_ENTRIES_MAX: u64 = 32 << 20;
const TABLE_ENTRIES_MAX: u64 = 4096;
/// What precedes a compressed grain: its sector and its length.
const GRAIN_MARKER_BYTES: u64 = 12;

/// A file whose every read must lie inside it. QEMU reads zeros past the end, which stand for unallocated grains.
struct Extent<'a> {
    file: &'a File,
    bytes: u64,
}

impl Extent<'_> {
    fn check(&self, offset: u64, len: u64) -> anyhow::Result<()> {
        let is_inside = offset.checked_add(len).is_some_and(|end| end <= self.bytes);
        ensure!(is_inside, "it is truncated to {} bytes, or damaged; copy it again", self.bytes);
        Ok(())
    }

    fn read(&self, offset: u64, len: u64) -> anyhow::Result<Vec<u8>> {
        self.check(offset, len)?;
        let mut bytes = vec![0; usize::try_from(len)?];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// The offsets that a directory or table points to. The entry 1 stands for a grain of zeros.
    fn offsets(&self, offset: u64, entries: u64) -> anyhow::Result<Vec<u64>> {
        let table = self.read(offset, entries * 4)?;
        Ok(table
            .chunks(4)
            .map(number)
            .filter(|sector| *sector > 1)
            .map(|sector| sector * SECTOR_BYTES)
            .collect())
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Fails if a sparse extent refers to anything beyond its end. Other files pass.
pub(super) fn check_complete(file: &File) -> anyhow::Result<()> {
    let extent = Extent { file, bytes: file.metadata()?.len() };
    let Ok(mut header) = extent.read(0, 80) else { return Ok(()) };
    let (directory, entries, table_entries, grain_sectors, is_compressed) = match &header[..4] {
        b"COWD" => (
            number(&header[20..24]),
            number(&header[24..28]),
            TABLE_ENTRIES_MAX,
            number(&header[16..20]),
            false,
        ),
        b"KDMV" => {
            if number(&header[56..64]) == DIRECTORY_AT_END {
                header = extent
                    .read(extent.bytes.saturating_sub(FOOTER_FROM_END) / SECTOR_BYTES * SECTOR_BYTES, 80)?;
                ensure!(
                    header.starts_with(b"KDMV") && number(&header[56..64]) != DIRECTORY_AT_END,
                    "its footer is missing, so it is truncated; copy it again"
                );
            }
            let (sectors, grain, per_table) =
                (number(&header[12..20]), number(&header[20..28]), number(&header[44..48]));
            let covered = grain
                .checked_mul(per_table)
                .filter(|covered| *covered > 0)
                .context("its header is damaged")?;
            (
                number(&header[56..64]),
                sectors.div_ceil(covered),
                per_table,
                grain,
                number(&header[8..12]) & COMPRESSED != 0,
            )
        }
        _ => return Ok(()),
    };
    ensure!(entries <= DIRECTORY_ENTRIES_MAX && table_entries <= TABLE_ENTRIES_MAX, "its header is damaged");
    let mut last = None;
    for table in extent.offsets(directory.saturating_mul(SECTOR_BYTES), entries)? {
        last = last.max(extent.offsets(table, table_entries)?.into_iter().max());
    }
    match last {
        Some(grain) if is_compressed => {
            extent.check(grain + GRAIN_MARKER_BYTES, number(&extent.read(grain, GRAIN_MARKER_BYTES)?[8..]))
        }
        Some(grain) => extent.check(grain, grain_sectors.saturating_mul(SECTOR_BYTES)),
        None => Ok(()),
    }
}

/// Fails if a disk beside `source` is a snapshot of it, which has the guest's newer data.
pub(super) fn check_newest(source: &Path) -> anyhow::Result<()> {
    let name = source.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
    let own = format!("{}.vmdk", stem.strip_suffix("-flat").unwrap_or(stem));
    for entry in source.with_file_name("").read_dir()? {
        let other = entry?.path();
        let lower = other.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let is_child = match extension {
            "vmdk" if lower.ends_with(".vmdk") => {
                descriptor::parent_of(&other).is_some_and(|parent| parent.to_lowercase() == own)
            }
            // Hyper-V names a checkpoint after its disk and a GUID.
            "vhd" | "vhdx" => lower.strip_prefix(&format!("{stem}_")).is_some_and(|rest| {
                rest.len() == 38 + extension.len() && rest.ends_with(&format!(".a{extension}"))
            }),
            _ => false,
        };
        // Its own parent may have its name, in another directory.
        if is_child && other != source {
            bail!(
                "{} is a snapshot of the source, and has the guest's newer data; consolidate the snapshots in the hypervisor, or \
                 import the newest VMDK. To import the older state, move the snapshot to another directory",
                other.display()
            );
        }
    }
    Ok(())
}
