//! Gives attached disks their direct tables, and takes them away (decision 052; [`csv_lun::disk`] has the devices).
//!
//! For the layout cache a direct table is one write of the whole image that is under way. So whatever waits for I/O waits for the table's end:
//! a recall, a stop of this node's I/O, a reclaim without layouts. Each disk has a thread, which never waits for the coordinator or for
//! this mount while it has a table in force.

use crate::client::VolumeClient;
use crate::client::channel::Caller;
use crate::client::inode::Inode;
use crate::client::inode::requests::Need;
use crate::client::state::count;
use anyhow::{Context as _, Result};
use csv_layout::Access;
use csv_layout::cache::{Content, IoToken, Outcome, Segment};
use csv_lun::disk::{self, Disk, IoCounts, Offer, Run};
use csv_types::{ByteRange, FS_BLOCK_BYTES, ModeKind};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Nothing rings for the end of a lease, a path that the kernel has given up, or a disk that is detached.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A table that is taken away again and again comes back ever later, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Layouts are asked for in pieces of so many bytes: a guest waits while the holes of one are filled.
const ASKED_BYTES: u64 = 16 << 20;
/// Extents in one direct table.
const RUNS_MAX: usize = crate::client::layouts::maps::PINNED_EXTENTS_MAX;
/// Before Linux 6.11 each flush of a guest becomes one for each run.
const RUNS_FLUSHED_APART_MAX: usize = 64;

/// Why a disk has no direct table.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("this node has the volume's file system mounted")]
    Mounted,
    #[error("the volume is {0} on this node")]
    Mode(ModeKind),
    #[error("this node has no lease from the coordinator")]
    NoLease,
    #[error("the LUN has no reservations")]
    NoFence,
    #[error("it was attached with a smaller block size than the LUN's; reattach it")]
    BlockSize,
    #[error("a write from this node may still be in flight")]
    CancelledCalls,
    #[error("another node used the image while this node was disconnected; all I/O fails")]
    LockLost,
    #[error("data may be lost, and the guest's next flush must report the error")]
    DataLost,
    #[error("something else on this node uses the LUN")]
    NotClaimed,
    #[error("another user of the image needs its blocks")]
    Recalled,
    #[error("no layout was granted: another node is using its blocks, or it has shrunk")]
    NotGranted,
    #[error(
        "the image shares blocks with a snapshot or a clone; the direct table returns when those are deleted"
    )]
    Shared,
    #[error("cannot get its layout: {0}")]
    Refused(Errno),
    #[error("the image has more than {0} extents; run `csvctl disk compact` on it")]
    Fragmented(usize),
    #[error("an I/O on the LUN has failed")]
    PathFailed,
    #[error("the disk is growing")]
    Growing,
    #[error("device-mapper error: {0}")]
    Mapper(#[from] std::io::Error),
}

/// Takes over the disks that a previous csvfs has left. It comes before any session: a new one frees their blocks.
///
/// # Errors
/// Some of them may still write the LUN.
pub(crate) fn inherit(client: &Arc<VolumeClient>) -> Result<()> {
    for disk in disk::fall_back_all(&client.volume).context("attached disks may still write to the LUN")? {
        // Without the open file its loop device leads into a mount that has ended.
        let image =
            client.files.handles.lock().values().map(|open| open.file).find(|file| file.ino == disk.inode);
        if let Some(inode) = image.and_then(|file| client.inodes.by_file(file)) {
            client.layouts.note_written(&inode, &mut inode.io.lock());
            keep(client, inode, disk)?;
        }
    }
    Ok(())
}

/// Answers [`disk::OPCODE`].
///
/// # Errors
/// ENOLCK for a disk that has lost its lock; the disks of this node cannot be found, or no thread can be started.
pub(crate) fn asked(
    client: &Arc<VolumeClient>,
    inode: Arc<Inode>,
    is_attached: bool,
) -> std::io::Result<Offer> {
    if is_attached && client.files.lost.bars_write(Caller::default(), inode.file) {
        return Err(Errno::NOLCK.into());
    }
    if is_attached
        && let Some(disk) =
            Disk::all(Some(&client.volume))?.into_iter().find(|disk| disk.inode == inode.file.ino)
    {
        keep(client, inode, disk)?;
    }
    Ok(Offer::new(client.modes.lun().as_deref(), client.lease.is_fenced_first()))
}

/// Answers [`disk::Image::would_be_direct`].
pub(crate) fn offer_for(client: &VolumeClient, inode: &Arc<Inode>) -> Offer {
    let offer = Offer::new(client.modes.lun().as_deref(), client.lease.is_fenced_first());
    let is_direct = !client.path.claim.is_barred() && client.modes.is_direct() && fits_a_table(client, inode);
    Offer { can_be_direct: offer.can_be_direct && is_direct, ..offer }
}

/// Whether the image shares no block, and has few enough extents.
fn fits_a_table(client: &VolumeClient, inode: &Arc<Inode>) -> bool {
    let (mut offset, mut runs, runs_max) = (0, 0, runs_max_here());
    let size = inode.io.lock().size();
    while offset < size {
        let rest = ByteRange::new(offset, size);
        if client.layouts.get_layout(Caller::default(), inode, Need::new(rest, Access::Read)).is_err() {
            return false;
        }
        let extents = Vec::from_iter(inode.io.lock().cache.contents(rest));
        runs += extents.len();
        match extents.last() {
            Some((last, _))
                if runs <= runs_max && extents.iter().all(|(_, content)| *content != Content::Shared) =>
            {
                offset = last.end
            }
            Some(_) | None => return false,
        }
    }
    true
}

fn keep(client: &Arc<VolumeClient>, inode: Arc<Inode>, disk: Disk) -> std::io::Result<()> {
    let uuid = disk.uuid().to_owned();
    if !client.attached.add(&uuid, inode.file) {
        return Ok(());
    }
    // Cached readers must pass the gate from now on.
    client.meta.changed(inode.file);
    let counted = disk.counts().unwrap_or_default();
    let keeper = Keeper { client: client.clone(), inode, disk, counted, told: String::new() };
    let started = std::thread::Builder::new().name("disk".into()).spawn(move || keeper.run());
    started.map(drop).inspect_err(|_| client.attached.remove(&uuid))
}

/// Looks after one disk until it is detached.
struct Keeper {
    client: Arc<VolumeClient>,
    inode: Arc<Inode>,
    disk: Disk,
    counted: IoCounts,
    /// The last event, which is not repeated.
    told: String,
}

impl Keeper {
    fn run(mut self) {
        let (mut pause, mut next_try) = (LOOK_EVERY, Instant::now());
        while !self.disk.is_gone() {
            if let Err(error) = self.disk.mend_fallback() {
                tracing::debug!(%error, "it is tried again at the next look");
            }
            if self.disk.must_grow() {
                (pause, next_try) = (LOOK_EVERY, Instant::now());
                if let Err(error) = self.disk.grow() {
                    self.tell_fallback(&error.into());
                }
            }
            if let Err(obstacle) = self.may_begin() {
                (pause, next_try) = (LOOK_EVERY, Instant::now());
                self.tell_fallback(&obstacle);
            } else if Instant::now() >= next_try {
                let began = Instant::now();
                let Err(obstacle) = self.be_direct();
                self.tell_fallback(&obstacle);
                pause = if began.elapsed() > PAUSE_MAX { LOOK_EVERY } else { (pause * 2).min(PAUSE_MAX) };
                next_try = Instant::now() + pause;
            }
            self.client.attached.wait(self.disk.uuid(), LOOK_EVERY);
        }
        self.client.attached.remove(self.disk.uuid());
    }

    /// What has to hold of this node for as long as a table is in force.
    fn may_go_on(&self) -> Result<(), Obstacle> {
        let client = &self.client;
        if client.path.claim.is_barred() {
            Err(Obstacle::Mounted)
        } else if !client.modes.is_direct() {
            Err(Obstacle::Mode(client.modes.kind()))
        } else if !client.lease.is_alive() {
            Err(Obstacle::NoLease)
        } else if !client.lease.is_fenced_first() {
            Err(if client.chan.is_open() { Obstacle::NoFence } else { Obstacle::NoLease })
        } else if client.files.lost.bars_write(Caller::default(), self.inode.file) {
            Err(Obstacle::LockLost)
        } else if self.inode.io.lock().losses.is_untold() {
            Err(Obstacle::DataLost)
        } else if self.disk.must_grow() {
            Err(Obstacle::Growing)
        } else {
            Ok(())
        }
    }

    fn may_begin(&self) -> Result<(), Obstacle> {
        self.may_go_on()?;
        // A write that went through csvfs and was repeated must not land over one of the kernel's (decision 024).
        if self.client.redirector.has_unknown_outcomes() { Err(Obstacle::CancelledCalls) } else { Ok(()) }
    }

    /// Keeps a direct table in force for as long as it may be, and returns why not longer.
    fn be_direct(&mut self) -> Result<std::convert::Infallible, Obstacle> {
        let lun = self.client.modes.lun().ok_or(Obstacle::NoFence)?;
        let device = Offer::device_of(&lun).ok_or(Obstacle::NoFence)?;
        if self.disk.block_bytes()? < lun.logical_block_bytes() {
            return Err(Obstacle::BlockSize);
        }
        // The first time may take long, and the guest gets more exclusive rights meanwhile.
        self.get_layouts()?;
        self.give_exclusive_back();
        self.get_layouts()?;
        self.client.path.claim_lun();
        let held = self.disk.prepare_direct().map_err(Obstacle::from).and_then(|()| self.hold());
        let (token, runs) = held.inspect_err(|_| self.fall_back())?;
        let ended = self.serve(device, &runs);
        self.client.attached.set_direct(&self.disk, false);
        self.fall_back();
        self.count();
        self.client.layouts.end_io(&self.inode, token, false);
        self.client.path.claim.take_back();
        self.client.path.claim_lun();
        ended
    }

    fn get_layouts(&self) -> Result<(), Obstacle> {
        let mut had = None;
        loop {
            let held = self.inode.io.lock().cache.writable_len();
            if held >= self.disk.bytes {
                return Ok(());
            }
            if had.replace(held) >= Some(held) {
                return Err(self.why_not_granted(held));
            }
            if self.inode.io.lock().cache.contents(ByteRange::new(0, held)).nth(RUNS_MAX).is_some() {
                return Err(Obstacle::Fragmented(RUNS_MAX));
            }
            self.may_go_on()?;
            self.disk.mend_fallback()?;
            let range = ByteRange::new(held, self.disk.bytes.min(held + ASKED_BYTES));
            self.client.layouts.get_layout_as_is(&self.inode, range).map_err(Obstacle::Refused)?;
        }
    }

    fn why_not_granted(&self, offset: u64) -> Obstacle {
        let io = self.inode.io.lock();
        let is_shared =
            io.cache.contents(ByteRange::at(offset, 1)).any(|(_, content)| content == Content::Shared);
        if is_shared { Obstacle::Shared } else { Obstacle::NotGranted }
    }

    /// Writes of less than a block through csvfs leave exclusive rights, for which a mere reader elsewhere would recall the table.
    fn give_exclusive_back(&self) {
        let mut io = self.inode.io.lock();
        // The end of a file does not go back while it moves, as in `VolumeClient::closed`.
        if !self.client.chan.is_open() || io.prealloc.is_requested() || io.has_new_size() {
            return;
        }
        let mut returns = Vec::new();
        for held in io.cache.held().into_iter().filter(|held| held.access == Access::Exclusive) {
            io.cache.give_back(held.range, &mut returns);
        }
        self.client.layouts.send_returns(self.inode.file, &mut io, &returns);
    }

    /// Begins the one long write, and takes the claim on the LUN for it.
    fn hold(&self) -> Result<(IoToken, Vec<Run>), Obstacle> {
        let mut segments = Vec::new();
        let outcome = self.inode.io.lock().cache.begin_write(
            ByteRange::new(0, self.disk.bytes),
            FS_BLOCK_BYTES,
            &mut segments,
        );
        let (Outcome::Hit(token) | Outcome::HitRmw(token)) = outcome else { return Err(Obstacle::Recalled) };
        let runs = runs_of(&segments).and_then(|runs| {
            if self.client.path.claim.grant() { Ok(runs) } else { Err(Obstacle::NotClaimed) }
        });
        match runs {
            Ok(runs) => Ok((token, runs)),
            Err(obstacle) => {
                self.client.layouts.end_io(&self.inode, token, false);
                Err(obstacle)
            }
        }
    }

    fn serve(&mut self, lun: u64, runs: &[Run]) -> Result<std::convert::Infallible, Obstacle> {
        let runs_max = runs_max_here();
        if runs.len() > runs_max {
            return Err(Obstacle::Fragmented(runs_max));
        }
        // Whoever stops this node's I/O from here on finds the write under way.
        self.may_begin()?;
        let began = Instant::now();
        self.disk.go_direct(lun, runs)?;
        self.client.attached.set_direct(&self.disk, true);
        self.tell(
            "disk-direct",
            &format!(
                "directly to the LUN; its table of {} extents took {} ms",
                runs.len(),
                began.elapsed().as_millis()
            ),
        );
        loop {
            self.may_go_on()?;
            let mut io = self.inode.io.lock();
            if io.cache.is_recalled() || io.cache.writable_len() < self.disk.bytes {
                return Err(Obstacle::Recalled);
            }
            // No fsync comes by any more, and a coordinator that grants all of a file has nothing of it that it could lose.
            if io.at_coordinator.any() && !io.size_left {
                io.at_coordinator.forget();
                io.on_device.made(csv_types::Epoch::default());
                self.client.inodes.note_unsynced(self.inode.file, &io);
            }
            drop(io);
            if !self.disk.is_direct()? {
                return Err(Obstacle::PathFailed);
            }
            self.count();
            self.client.attached.wait(self.disk.uuid(), LOOK_EVERY);
        }
    }

    /// Does not return before the table is gone. Whoever waits for that too long has this node fenced, or ends csvfs.
    fn fall_back(&self) {
        while let Err(error) = self.disk.fall_back() {
            tracing::error!(%error, disk = %self.disk.path().display(), "cannot remove its direct table");
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Makes up for what csvfs does with each I/O that it sees: the node's counts, the image's time.
    fn count(&mut self) {
        let now = self.disk.counts().ok().filter(|_| !self.disk.is_gone());
        if now.is_none_or(|now| now.write_bytes != self.counted.write_bytes) {
            self.client.layouts.note_written(&self.inode, &mut self.inode.io.lock());
        }
        let (Some(now), counts) = (now, &self.client.counts) else { return };
        let before = std::mem::replace(&mut self.counted, now);
        count(&counts.direct_reads, now.reads.saturating_sub(before.reads));
        count(&counts.direct_read_bytes, now.read_bytes.saturating_sub(before.read_bytes));
        count(&counts.direct_writes, now.writes.saturating_sub(before.writes));
        count(&counts.direct_write_bytes, now.write_bytes.saturating_sub(before.write_bytes));
    }

    fn tell_fallback(&mut self, obstacle: &Obstacle) {
        self.tell("disk-fallback", &format!("through csvfs: {obstacle}"));
    }

    fn tell(&mut self, kind: &str, way: &str) {
        if way != self.told && !self.disk.is_gone() {
            self.client
                .events
                .report(kind, format!("the disk of {} sends I/O {way}", self.disk.image().display()));
            way.clone_into(&mut self.told);
        }
    }
}

/// A table is positional: leaving out a hole would shift every block after it.
fn runs_of(segments: &[Segment]) -> Result<Vec<Run>, Obstacle> {
    let run =
        |segment: &Segment| Ok(Run { at: segment.lun_offset.ok_or(Obstacle::NotGranted)?, len: segment.len });
    segments.iter().map(run).collect()
}

fn runs_max_here() -> usize {
    runs_max(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default())
}

fn runs_max(kernel_release: &str) -> usize {
    let version: Vec<u32> =
        kernel_release.split(['.', '-']).take(2).filter_map(|number| number.parse().ok()).collect();
    if version[..] >= [6, 11][..] { RUNS_MAX } else { RUNS_FLUSHED_APART_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_with_a_hole_gets_no_table() {
        let at = csv_types::LunOffset(8192);
        let segments = [Some(at), None].map(|lun_offset| Segment { file_offset: 0, len: 4096, lun_offset });
        assert_eq!(runs_of(&segments[..1]).unwrap(), [Run { at, len: 4096 }]);
        assert!(matches!(runs_of(&segments), Err(Obstacle::NotGranted)));
    }

    #[test]
    fn a_kernel_that_flushes_each_run_gets_few() {
        assert_eq!(
            ["6.8.0-45-generic", "6.11-rc1", "7.0.1"].map(runs_max),
            [RUNS_FLUSHED_APART_MAX, RUNS_MAX, RUNS_MAX]
        );
    }
}
