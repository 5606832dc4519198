//! The label on a LUN: where it lies, read, replace.
//!
//! The area is the last MiB of the LUN. When a LUN has grown, the label is found behind the file system, and
//! stays there until [`move_to_end`]. A write replaces the older of the two slots, is flushed and read back, so a crash at any moment
//! leaves the old label or the new one.
//!
//! Reading, changing and writing is not one step: only the node that the cluster has made coordinator may write
//! the label. Writes that name an epoch are refused once the label carries another.

use crate::buf::{ALIGN_BYTES, AlignedBuf};
use crate::device::Lun;
use crate::error::LunError;
use crate::probe::{FsInfo, probe_fs};
use csv_ondisk::label::{AREA_BYTES, MAGIC, SLOT_BYTES, SLOT_OFFSETS, Selected, select};
use csv_ondisk::{FsKind, Label, LabelError};
use csv_types::{Epoch, LifeSign, LunOffset, NodeId};
use std::time::Duration;

/// How often the coordinator gives its sign of life while it has the file system mounted.
pub const HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);

/// Size of the owner's sign of life: a block of the file system.
pub const ALIVE_BYTES: usize = 4096;

/// How far behind the end of the file system the label is looked for on a LUN that has grown: mkfs.xfs leaves a
/// last allocation group unused that is smaller than 16 MiB.
const SEARCH_BYTES: u64 = 32 << 20;
const SEARCH_STEP_BYTES: u64 = 1 << 20;

/// First bytes of a signpost; then follow the offset of the label area and its complement, little-endian.
const MOVED: [u8; 8] = *b"CSVMOVED";
/// Where signposts are written, counted from the end of the file system. A growing XFS writes the headers of a new
/// allocation group (less than 64 KiB, at least 16 MiB apart) before its superblock changes, and so may overwrite one.
const SIGNPOST_OFFSETS: [u64; 2] = [0, AREA_BYTES / 2];

/// Why a label could not be read or written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelIoError {
    /// The LUN.
    #[error(transparent)]
    Lun(#[from] LunError),
    /// The label's contents.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// There is none to change.
    #[error(
        "the LUN has no csvfs label; take the volume offline and run `csvctl volume repair` to rewrite it"
    )]
    NoLabel,
    /// No room for a label area.
    #[error("the LUN is too small for a csvfs label")]
    TooSmall,
    /// Another node has taken the volume.
    #[error(
        "the label has epoch {found} (owner node {owner}) instead of epoch {expected}; this node has lost the volume"
    )]
    Stale {
        /// Epoch that the caller believes in.
        expected: Epoch,
        /// Epoch on the LUN.
        found: Epoch,
        /// Its owner.
        owner: NodeId,
    },
}

/// Where the label area of a LUN of this size begins, which is where its file system has to end; `None` when
/// the LUN is too small to have one.
#[must_use]
pub fn label_area_at(capacity_bytes: u64) -> Option<LunOffset> {
    let at = capacity_bytes.checked_sub(AREA_BYTES)? / SLOT_BYTES as u64 * SLOT_BYTES as u64;
    (at > 0).then_some(LunOffset(at))
}

/// The label of a LUN; `None` when it has none.
///
/// # Errors
/// `Lun` when it cannot be read, `Label` when there is one that cannot be used.
pub fn read_label(lun: &Lun) -> Result<Option<Label>, LabelIoError> {
    Ok(find(lun)?.map(|(_, selected)| selected.label))
}

/// Writes `label` with the sequence number after the newest on the LUN, and returns it as written.
///
/// # Errors
/// After `Lun` from the device the LUN has the old label or the new one.
pub fn write_label(lun: &Lun, label: &Label) -> Result<Label, LabelIoError> {
    let found = find(lun)?;
    let (area, slot, seq) = match found {
        Some((area, selected)) => (area, selected.next_slot, selected.label.seq.saturating_add(1)),
        None => (label_area_at(lun.capacity_bytes()).ok_or(LabelIoError::TooSmall)?, 0, 1),
    };
    let label = Label { seq, ..label.clone() };
    put(lun, LunOffset(area.0 + SLOT_OFFSETS[slot]), &label)?;
    Ok(label)
}

/// Writes `label` at the end of a LUN whose label is missing or damaged, and returns it as written. The caller has
/// checked that the file system ends before the label area.
///
/// # Errors
/// As [`write_label`].
pub fn replace_lost_label(lun: &Lun, label: &Label) -> Result<Label, LabelIoError> {
    let area = label_area_at(lun.check_capacity()?).ok_or(LabelIoError::TooSmall)?;
    let label = Label { seq: 1, ..label.clone() };
    clear(lun, area)?;
    put(lun, LunOffset(area.0 + SLOT_OFFSETS[0]), &label)?;
    Ok(label)
}

/// Writes a label there, durably, and reads it back.
fn put(lun: &Lun, at: LunOffset, label: &Label) -> Result<(), LabelIoError> {
    let mut buf = AlignedBuf::copy_padded(&label.encode()?, SLOT_BYTES);
    lun.write_at(&buf, SLOT_BYTES, at)?;
    lun.flush()?;
    buf.fill(0);
    lun.read_at(&mut buf, SLOT_BYTES, at)?;
    if Label::decode(&buf)? == *label { Ok(()) } else { Err(LabelError::Damaged.into()) }
}

/// Moves the label to the end of a LUN that has grown, so that the file system can grow up to there: to the offset that
/// is returned. To be called by the owner before the file system is mounted, when all nodes see the new size: one that
/// does not finds no label any more. The journal must have been replayed, so that the superblock has the true size.
///
/// Signposts keep the label reachable if the growth is interrupted and the LUN is enlarged again. XFS grows in one
/// transaction, so signposts past its end last as long as they are needed. ext4 can stop at any size, so it gets
/// another one in its boot sector, which it never uses.
///
/// A crash at any moment leaves one label, or two of which the one at the end counts; the next call makes an end of it.
///
/// # Errors
/// As [`write_label`].
pub fn move_to_end(lun: &Lun) -> Result<LunOffset, LabelIoError> {
    let (area, Selected { label, .. }) = find(lun)?.ok_or(LabelIoError::NoLabel)?;
    let end = label_area_at(lun.capacity_bytes()).ok_or(LabelIoError::TooSmall)?;
    if area != end {
        if end.0 < area.0 + AREA_BYTES {
            return Ok(area);
        }
        clear(lun, end)?;
        let moved = Label { seq: label.seq.saturating_add(1), ..label };
        put(lun, LunOffset(end.0 + SLOT_OFFSETS[0]), &moved)?;
    }
    let Some(fs) = probe_fs(lun)? else { return Ok(end) };
    let left = other_places(lun, &fs, Search::All)?.into_iter().chain([area]).filter(|left| *left != end);
    let signposts = write_signposts(lun, &fs, end)?;
    let zeros = AlignedBuf::new(SLOT_BYTES);
    for slot in left.flat_map(|left| SLOT_OFFSETS.map(|offset| LunOffset(left.0 + offset))) {
        if slot < end && !signposts.contains(&slot) {
            lun.write_at(&zeros, SLOT_BYTES, slot)?;
        }
    }
    lun.flush()?;
    Ok(end)
}

/// Durably points to the label area at `end`. Returns the blocks past the file system that now hold a signpost.
fn write_signposts(lun: &Lun, fs: &FsInfo, end: LunOffset) -> Result<Vec<LunOffset>, LunError> {
    let text = [MOVED, end.0.to_le_bytes(), (!end.0).to_le_bytes()].concat();
    if fs.kind == FsKind::Ext4 {
        // Only one sector: the superblock is in the same file system block.
        let len = usize::try_from(lun.logical_block_bytes()).unwrap_or(SLOT_BYTES);
        let mut sector = AlignedBuf::new(len);
        lun.read_at(&mut sector, len, LunOffset(0))?;
        sector[..text.len()].copy_from_slice(&text);
        lun.write_at(&sector, len, LunOffset(0))?;
    }
    let first = fs.fs_bytes.checked_next_multiple_of(SLOT_BYTES as u64).unwrap_or(u64::MAX);
    let places = SIGNPOST_OFFSETS.map(|offset| LunOffset(first.saturating_add(offset)));
    let places: Vec<_> = places.into_iter().filter(|place| *place < end).collect();
    let block = AlignedBuf::copy_padded(&text, SLOT_BYTES);
    places.iter().try_for_each(|place| lun.write_at(&block, SLOT_BYTES, *place))?;
    lun.flush()?;
    Ok(places)
}

/// By how much the volume could grow on its LUN, in bytes. `None` without a label.
///
/// # Errors
/// When it cannot be read.
pub fn room(lun: &Lun) -> Result<Option<u64>, LabelIoError> {
    if find(lun)?.is_none() {
        return Ok(None);
    }
    let (end, fs) = (label_area_at(lun.capacity_bytes()), probe_fs(lun)?);
    Ok(end.zip(fs).map(|(end, fs)| end.0.saturating_sub(fs.fs_bytes)))
}

/// Makes `owner` the coordinator in a new epoch and marks the volume as in use. To be called before the file
/// system is mounted, by the node that the cluster has chosen.
///
/// # Errors
/// As [`write_label`]; the epoch may have been used up all the same.
pub fn bump_epoch(lun: &Lun, owner: NodeId) -> Result<Epoch, LabelIoError> {
    let mut label = read_label(lun)?.ok_or(LabelIoError::NoLabel)?;
    // An epoch that counts one up each failover does not reach 2^64.
    label.epoch = Epoch(label.epoch.0.saturating_add(1));
    label.owner = owner;
    label.in_use = true;
    Ok(write_label(lun, &label)?.epoch)
}

/// As [`bump_epoch`], with the number that the cluster has given out.
///
/// # Errors
/// `Stale` when the label is in this epoch or a later one: the order is out of date, or the cluster's database is.
pub fn begin_epoch(lun: &Lun, owner: NodeId, epoch: Epoch) -> Result<(), LabelIoError> {
    let mut label = read_label(lun)?.ok_or(LabelIoError::NoLabel)?;
    if label.epoch >= epoch {
        return Err(LabelIoError::Stale { expected: epoch, found: label.epoch, owner: label.owner });
    }
    label.epoch = epoch;
    label.owner = owner;
    label.in_use = true;
    write_label(lun, &label).map(drop)
}

/// Is the volume still that of the owner of `epoch`? Only reads, so the owner may ask while it has the file
/// system mounted.
///
/// # Errors
/// `Stale` when another epoch has begun: stop the volume.
pub fn check_epoch(lun: &Lun, epoch: Epoch) -> Result<(), LabelIoError> {
    read_own_label(lun, epoch).map(drop)
}

/// Notes where the owner's sign of life lies, for those who watch it. To be called while the file system is
/// not mounted.
///
/// # Errors
/// `Stale` when another epoch has begun.
pub fn set_alive_at(lun: &Lun, epoch: Epoch, alive_at: Option<LunOffset>) -> Result<(), LabelIoError> {
    let label = Label { alive_at, ..read_own_label(lun, epoch)? };
    write_label(lun, &label).map(drop)
}

/// Does the owner give signs of life? Watches for `watch`, which should be a few [`HEARTBEAT_PERIOD`]s;
/// `during` is called between the two looks. No says that nobody has the file system mounted, or that whoever
/// has it stands still.
///
/// # Errors
/// When the LUN cannot be read, or has no label.
pub fn is_alive(lun: &Lun, watch: Duration, during: impl FnOnce()) -> Result<bool, LabelIoError> {
    let before = sign_of_life(lun)?;
    during();
    std::thread::sleep(watch);
    Ok(sign_of_life(lun)? != before)
}

/// Text of the block with the owner's sign of life; people read it too.
#[must_use]
pub fn sign_text(owner: NodeId, sign: LifeSign) -> String {
    format!("node {owner} {sign}\n")
}

/// The sign of life in a block that begins with a [`sign_text`].
#[must_use]
pub fn parse_sign(block: &[u8]) -> Option<LifeSign> {
    let line = block.split(|byte| *byte == b'\n').next()?;
    let (_, sign) = std::str::from_utf8(line).ok()?.split_once(" epoch ")?;
    format!("epoch {sign}").parse().ok()
}

/// How far the owners have come by what this disk shows. `None` without a label.
///
/// # Errors
/// When it cannot be read.
pub fn read_sign(lun: &Lun) -> Result<Option<(Label, LifeSign)>, LabelIoError> {
    let Some(label) = read_label(lun)? else { return Ok(None) };
    let block = alive_block(lun, &label)?.unwrap_or_default();
    // A block of an earlier ownership says nothing about this one.
    let beat = parse_sign(&block).filter(|sign| sign.epoch == label.epoch).map_or(0, |sign| sign.beat);
    let sign = LifeSign { epoch: label.epoch, beat };
    Ok(Some((label, sign)))
}

/// What changes on the LUN for as long as its owner is alive: the label, which early releases wrote with each
/// beat, and the block that the owner writes through its file system.
fn sign_of_life(lun: &Lun) -> Result<(Label, Option<Vec<u8>>), LabelIoError> {
    let label = read_label(lun)?.ok_or(LabelIoError::NoLabel)?;
    let block = alive_block(lun, &label)?;
    Ok((label, block))
}

fn alive_block(lun: &Lun, label: &Label) -> Result<Option<Vec<u8>>, LunError> {
    let inside = |at: &LunOffset| at.0 < lun.capacity_bytes();
    let block = label.alive_at.filter(inside).map(|at| {
        let mut buf = AlignedBuf::new(ALIVE_BYTES);
        lun.read_at(&mut buf, ALIVE_BYTES, at).map(|()| buf.to_vec())
    });
    block.transpose()
}

/// Marks the volume as no longer in use, after a clean unmount by the owner of `epoch`.
///
/// # Errors
/// `Stale` when another epoch has begun.
pub fn mark_unused(lun: &Lun, epoch: Epoch) -> Result<(), LabelIoError> {
    let mut label = read_own_label(lun, epoch)?;
    label.in_use = false;
    write_label(lun, &label)?;
    Ok(())
}

fn read_own_label(lun: &Lun, expected: Epoch) -> Result<Label, LabelIoError> {
    let label = read_label(lun)?.ok_or(LabelIoError::NoLabel)?;
    if label.epoch != expected {
        return Err(LabelIoError::Stale { expected, found: label.epoch, owner: label.owner });
    }
    Ok(label)
}

/// The area in use and what it holds.
fn find(lun: &Lun) -> Result<Option<(LunOffset, Selected)>, LabelIoError> {
    // The LUN may have grown since it was opened.
    let Some(at_end) = label_area_at(lun.check_capacity()?) else { return Ok(None) };
    let mut unusable = match read_area(lun, at_end) {
        Ok(Some(selected)) => return Ok(Some((at_end, selected))),
        Err(error @ LabelIoError::Lun(_)) => return Err(error),
        // One that was being written there when the power went leaves the one before it where it was.
        other => other.err(),
    };
    let mut found = Vec::new();
    for place in probe_fs(lun)?.map_or(Ok(Vec::new()), |fs| other_places(lun, &fs, Search::First))? {
        match read_area(lun, place) {
            Ok(selected) => found.extend(selected.map(|selected| (place, selected))),
            Err(error @ LabelIoError::Label(LabelError::Damaged)) => unusable = unusable.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    // An interrupted move leaves the previous label too.
    let newest = found.into_iter().max_by_key(|(_, selected)| selected.label.seq);
    unusable.filter(|_| newest.is_none()).map_or(Ok(newest), Err)
}

/// How far to read past the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Search {
    /// Up to the first label or signpost, which is enough to find the label.
    First,
    /// Also what an interrupted move has left past a signpost.
    All,
}

/// Where a label area can be besides the end of the LUN.
fn other_places(lun: &Lun, fs: &FsInfo, search: Search) -> Result<Vec<LunOffset>, LunError> {
    let mut places = places_behind(lun, fs.fs_bytes, search)?;
    if fs.kind == FsKind::Ext4 {
        let mut head = AlignedBuf::new(SLOT_BYTES);
        lun.read_at(&mut head, SLOT_BYTES, LunOffset(0))?;
        // Earlier releases grow the file system without updating this signpost; it then points into file data.
        let last = label_area_at(lun.capacity_bytes());
        places.extend(signpost(&head).filter(|to| to.0 >= fs.fs_bytes && Some(*to) < last));
    }
    Ok(places)
}

fn read_area(lun: &Lun, area: LunOffset) -> Result<Option<Selected>, LabelIoError> {
    let mut slots = [AlignedBuf::new(SLOT_BYTES), AlignedBuf::new(SLOT_BYTES)];
    for (slot, offset) in slots.iter_mut().zip(SLOT_OFFSETS) {
        lun.read_at(slot, SLOT_BYTES, LunOffset(area.0 + offset))?;
    }
    Ok(select([&slots[0], &slots[1]])?)
}

/// Where label areas of this LUN are besides its end: the first behind the file system, and the one to which a signpost there
/// points. Slot 0 is written first and wiped only with the whole label, so its magic marks an area that is torn, too.
fn places_behind(lun: &Lun, fs_end: u64, search: Search) -> Result<Vec<LunOffset>, LunError> {
    let Some(last) = label_area_at(lun.capacity_bytes()) else { return Ok(Vec::new()) };
    // Overflows only with a damaged superblock.
    let Some(mut at) = fs_end.checked_next_multiple_of(ALIGN_BYTES as u64) else { return Ok(Vec::new()) };
    let stop = at.saturating_add(SEARCH_BYTES).min(last.0);
    let mut buf = AlignedBuf::new(usize::try_from(SEARCH_STEP_BYTES).unwrap_or(0));
    let mut places = Vec::new();
    while at < stop {
        let step = SEARCH_STEP_BYTES.min(stop - at);
        let len = usize::try_from(step).unwrap_or(0);
        lun.read_at(&mut buf, len, LunOffset(at))?;
        for (index, block) in buf[..len].chunks(SLOT_BYTES).enumerate() {
            let place = LunOffset(at + (index * SLOT_BYTES) as u64);
            if block.starts_with(&MAGIC) {
                places.push(place);
            } else if let Some(to) = signpost(block) {
                places.extend([place].into_iter().chain((to < last).then_some(to)));
            }
            if search == Search::First && !places.is_empty() {
                return Ok(places);
            }
        }
        at += step;
    }
    Ok(places)
}

/// Where this block says that the label has gone.
fn signpost(block: &[u8]) -> Option<LunOffset> {
    let number = |at: usize| Some(u64::from_le_bytes(block.get(at..at + 8)?.try_into().ok()?));
    let to = number(8)?;
    (block.starts_with(&MOVED) && number(16) == Some(!to)).then_some(LunOffset(to))
}

/// Zeroes both slots of the label that the LUN has, wherever it lies, and of the area at its end.
///
/// # Errors
/// When the LUN cannot be read or written.
pub(crate) fn wipe_labels(lun: &Lun) -> Result<(), LunError> {
    let at_end = label_area_at(lun.capacity_bytes());
    let behind = probe_fs(lun)?.map_or(Ok(Vec::new()), |fs| other_places(lun, &fs, Search::All))?;
    at_end.into_iter().chain(behind).try_for_each(|area| clear(lun, area))?;
    lun.flush()
}

/// Zeroes both slots of a label area.
fn clear(lun: &Lun, area: LunOffset) -> Result<(), LunError> {
    let zeros = AlignedBuf::new(SLOT_BYTES);
    SLOT_OFFSETS
        .into_iter()
        .try_for_each(|offset| lun.write_at(&zeros, SLOT_BYTES, LunOffset(area.0 + offset)))
}

#[cfg(test)]
mod tests;
