//! What is on a LUN, found by reading it only.

mod blkid;
mod signatures;
mod superblock;

pub use superblock::{FsInfo, parse_superblock};

use crate::buf::{ALIGN_BYTES, AlignedBuf};
use crate::device::Lun;
use crate::error::LunError;
use crate::label::{LabelIoError, read_label};
use csv_ondisk::{Label, LabelError};
use csv_types::LunOffset;

/// What is on a LUN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// Our label: a good one, one that cannot be used, or none.
    pub label: Option<Result<Label, LabelError>>,
    /// An ext4 or XFS file system.
    pub fs: Option<FsInfo>,
    /// Every known signature, in words with an article; the file system of `fs` is among them.
    pub signatures: Vec<String>,
}

impl Probe {
    /// Nothing known on it? It may hold data all the same.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.label.is_none() && self.signatures.is_empty()
    }

    /// In words, for a message.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut parts = Vec::new();
        match &self.label {
            Some(Ok(label)) => parts.push(format!(
                "the csvfs volume \"{}\" ({}) of cluster {}",
                label.name, label.volume_id, label.cluster_id
            )),
            Some(Err(error)) => parts.push(format!("a csvfs label that cannot be used ({error})")),
            None => {}
        }
        parts.extend(self.signatures.iter().cloned());
        if parts.is_empty() { "no known signature".into() } else { parts.join(" and ") }
    }
}

/// Looks at the head and the end of a LUN.
///
/// # Errors
/// When it cannot be read.
pub fn probe(lun: &Lun) -> Result<Probe, LunError> {
    let head = read_head(lun, signatures::HEAD_BYTES)?;
    let tail = read_tail(lun, signatures::TAIL_BYTES)?;
    let label = match read_label(lun) {
        Ok(label) => label.map(Ok),
        Err(LabelIoError::Label(error)) => Some(Err(error)),
        Err(LabelIoError::Lun(error)) => return Err(error),
        // These come from writing a label only.
        Err(LabelIoError::NoLabel | LabelIoError::TooSmall | LabelIoError::Stale { .. }) => None,
    };
    Ok(Probe {
        label,
        fs: parse_superblock(&head),
        signatures: signatures::find(&head, &tail, lun.capacity_bytes())
            .into_iter()
            .map(str::to_owned)
            .collect(),
    })
}

/// As [`probe`], but asks blkid about a LUN that seems blank.
///
/// # Errors
/// As [`probe`].
pub fn probe_before_format(lun: &Lun) -> Result<Probe, LunError> {
    let mut found = probe(lun)?;
    if found.is_blank() {
        found.signatures.extend(blkid::find(lun.path()));
    }
    Ok(found)
}

/// The ext4 or XFS file system on a LUN.
///
/// # Errors
/// When it cannot be read.
pub fn probe_fs(lun: &Lun) -> Result<Option<FsInfo>, LunError> {
    Ok(parse_superblock(&read_head(lun, ALIGN_BYTES as u64)?))
}

/// Size of an allocation group of the XFS on the LUN, in bytes; `None` where there is no XFS. Source: `sb_agblocks` in
/// `struct xfs_dsb`, fs/xfs/libxfs/xfs_format.h.
///
/// # Errors
/// When it cannot be read.
pub fn xfs_group_bytes(lun: &Lun) -> Result<Option<u64>, LunError> {
    const AG_BLOCKS: usize = 84;
    let head = read_head(lun, ALIGN_BYTES as u64)?;
    let xfs = parse_superblock(&head).filter(|fs| fs.kind == csv_ondisk::FsKind::Xfs);
    let blocks =
        head.get(AG_BLOCKS..AG_BLOCKS + 4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_be_bytes);
    Ok(xfs.zip(blocks).map(|(xfs, blocks)| u64::from(blocks) * u64::from(xfs.block_bytes)))
}

/// Was the ext4 file system on the LUN left without being unmounted, so that its journal has to be replayed and what
/// was not synced may be missing? `None` where there is no ext4. Source: `EXT4_FEATURE_INCOMPAT_RECOVER` in
/// `s_feature_incompat`, Documentation/filesystems/ext4/super.rst.
///
/// # Errors
/// When it cannot be read.
pub fn ext4_needs_recovery(lun: &Lun) -> Result<Option<bool>, LunError> {
    const INCOMPAT: usize = 0x60;
    const RECOVER: u8 = 4;
    ext4_flag(lun, INCOMPAT, RECOVER)
}

/// Has the kernel noted that it found errors in the ext4 file system, or could not write it? Then a journal
/// that was replayed is not enough. `None` where there is no ext4. Source: `EXT4_ERROR_FS` in `s_state`,
/// Documentation/filesystems/ext4/super.rst.
///
/// # Errors
/// When it cannot be read.
pub fn ext4_has_errors(lun: &Lun) -> Result<Option<bool>, LunError> {
    const STATE: usize = 0x3a;
    const ERROR_FS: u8 = 2;
    ext4_flag(lun, STATE, ERROR_FS)
}

/// Is that bit set in the byte at that offset of the superblock?
fn ext4_flag(lun: &Lun, at: usize, bit: u8) -> Result<Option<bool>, LunError> {
    const SUPERBLOCK: usize = 1024;
    const MAGIC: usize = SUPERBLOCK + 0x38;
    let head = read_head(lun, ALIGN_BYTES as u64)?;
    let is_ext4 = head.get(MAGIC..MAGIC + 2) == Some(&[0x53, 0xef]);
    Ok(is_ext4.then(|| head.get(SUPERBLOCK + at).is_some_and(|flags| flags & bit != 0)))
}

fn read_head(lun: &Lun, want_bytes: u64) -> Result<AlignedBuf, LunError> {
    read_range(lun, 0, want_bytes.min(lun.capacity_bytes()))
}

fn read_tail(lun: &Lun, want_bytes: u64) -> Result<AlignedBuf, LunError> {
    let len = want_bytes.min(lun.capacity_bytes());
    read_range(lun, lun.capacity_bytes() - len, len)
}

fn read_range(lun: &Lun, at: u64, len: u64) -> Result<AlignedBuf, LunError> {
    // At most TAIL_BYTES, so it fits any usize.
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let mut buf = AlignedBuf::new(len);
    lun.read_at(&mut buf, len, LunOffset(at))?;
    Ok(buf)
}
