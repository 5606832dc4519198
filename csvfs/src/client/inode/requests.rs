//! One file's layout requests, grants and reclaim, as the protocol carries them.

use super::{FileIo, Inode};
use csv_layout::cache::{Content, EofRight, HeldGrant};
use csv_layout::{Access, Extent, UNIT_BYTES};
use csv_proto as proto;
use csv_types::{ByteRange, FileId, LunOffset};
use proto::reply::Body;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a file is redirected after the coordinator has refused a layout.
const REDIRECT_HOLD: Duration = Duration::from_secs(5);
/// A miss this close to an outstanding prefetch requests only its own extents. The prefetch will probably bring the others.
/// The distance is larger if the last prefetch has reached further.
const PREFETCH_DISTANCE_BYTES: u64 = 64 << 20;
/// A write to a shared extent refreshes this aligned region, which may have become private since it was cached.
const REFRESH_BYTES: u64 = 8 << 20;
/// How many cached extents are searched for a writable one.
const SEARCHED_EXTENTS_MAX: usize = 256;

/// What an operation lacks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Need {
    pub(crate) range: ByteRange,
    pub(crate) access: Access,
    /// Also the end-of-file right.
    pub(crate) extend: bool,
    /// The operation walks forwards through the map, so it wants what follows even if parts of that are cached.
    pub(crate) is_scan: bool,
    /// The I/O will be block-redirected.
    pub(crate) is_redirected: bool,
}

impl Need {
    pub(crate) fn new(range: ByteRange, access: Access) -> Need {
        Need { range, access, extend: false, is_scan: false, is_redirected: false }
    }
}

/// What a node remembers between the layout requests for a file.
#[derive(Debug, Default)]
pub(crate) struct FileRequests {
    /// The offset of each outstanding request, and whether it prefetches.
    outstanding: Vec<(u64, bool)>,
    /// The length of the last grant that has mapped more than was needed.
    prefetched_bytes: u64,
    /// The coordinator's block service may not know all cached extents.
    has_unindexed: bool,
    /// Its writer uses it as a guest's disk.
    pub(crate) is_guest_disk: bool,
    /// Consecutive flushes that found a gap in the rights.
    flushes_with_gap: u64,
}

impl FileRequests {
    fn note_grant(&mut self, get: &proto::LayoutGet, grant: &proto::LayoutGrant) {
        let Some(window) = get.window else { return };
        self.has_unindexed |= !window.redirected;
        if window.end - window.start > PREFETCH_DISTANCE_BYTES {
            self.prefetched_bytes = grant.extents.iter().map(|extent| extent.len).sum();
        }
    }
}

impl Inode {
    /// Takes the reply to `get`. This runs in the receiving thread, in order with recalls.
    pub(crate) fn take_layout_reply(&self, io: &mut FileIo, get: &proto::LayoutGet, reply: &proto::Reply) {
        if get.guest_disk {
            // Reserving a unit recalls nothing, and the grant may describe only a part of it.
            io.cache.extents_mut().mark_reserved(ByteRange::at(get.offset, get.len).align_out(UNIT_BYTES));
        }
        match &reply.body {
            Some(Body::Grant(grant)) => {
                self.setid.fetch_or(grant.set_id, Ordering::Relaxed);
                io.requests.note_grant(get, grant);
                io.take_grant(grant);
            }
            Some(Body::Redirect(_)) => io.redirected_until = Some(Instant::now() + REDIRECT_HOLD),
            Some(Body::Attr(attr)) => io.known_size = attr.size,
            Some(_) | None => {}
        }
    }
}

impl FileIo {
    /// Is a write of this range one of whole blocks that does not move the end of the file?
    pub(crate) fn overwrites(&self, range: ByteRange, block: u64) -> bool {
        range.end <= self.size() && range.is_aligned(block)
    }

    /// The latest size that this node knows.
    pub(crate) fn size(&self) -> u64 {
        self.cache.own_size().unwrap_or(self.known_size)
    }

    /// Has the coordinator refused to grant this file a moment ago?
    pub(crate) fn is_redirected(&self) -> bool {
        self.redirected_until.is_some_and(|until| Instant::now() < until)
    }

    pub(crate) fn begin_request(&mut self, file: FileId, need: Need, extents_max: u32) -> proto::LayoutGet {
        let window = self.window_for(need);
        self.requests.outstanding.push((need.range.start, window.len() > PREFETCH_DISTANCE_BYTES));
        self.yielding.asks();
        proto::LayoutGet {
            file: Some(file.into()),
            offset: need.range.start,
            len: need.range.len(),
            access: wire_access(need.access).into(),
            extend: need.extend,
            want_ahead_bytes: self.prealloc.ahead_bytes(),
            ahead: false,
            shared: proto::SharedBlocks::Unshare.into(),
            window: Some(proto::MapWindow {
                start: window.start,
                end: window.end,
                extents_max,
                redirected: need.is_redirected,
            }),
            guest_disk: self.requests.is_guest_disk && need.access != Access::Read && !need.extend,
        }
    }

    pub(crate) fn end_request(&mut self, get: &proto::LayoutGet) {
        if let Some(at) = self.requests.outstanding.iter().position(|(offset, _)| *offset == get.offset) {
            self.requests.outstanding.swap_remove(at);
        }
        self.yielding.answered();
    }

    fn window_for(&self, Need { range, is_scan, .. }: Need) -> ByteRange {
        let extents = self.cache.extents();
        let distance = PREFETCH_DISTANCE_BYTES.max(self.requests.prefetched_bytes / 2);
        let is_near =
            |(offset, prefetches): &(u64, bool)| *prefetches && offset.abs_diff(range.start) < distance;
        match extents.first_gap(range) {
            _ if is_scan => ByteRange::new(range.start, u64::MAX),
            Some(gap) if !self.requests.outstanding.iter().any(is_near) => gap,
            None if extents.contents(range).any(|(_, content)| content == Content::Shared) => {
                range.align_out(REFRESH_BYTES)
            }
            Some(_) | None => range,
        }
    }

    /// Call this before a block-redirected I/O. The block service would refuse extents that were granted for direct I/O or by an
    /// earlier coordinator.
    pub(crate) fn forget_unindexed(&mut self) {
        if std::mem::take(&mut self.requests.has_unindexed) {
            self.cache.extents_mut().forget(ByteRange::ALL);
        }
    }

    /// True if this node may write the whole file. The coordinator then has no unsynced data of it: it would have recalled that range.
    pub(crate) fn holds_whole_file(&self) -> bool {
        self.known_size > 0 && self.cache.covers(ByteRange::new(0, self.known_size), Access::Write)
    }

    /// Counts a flush. Returns a request that closes the gaps in this node's rights, so that later flushes stay local.
    ///
    /// It names a byte that is writable already, so it allocates and recalls nothing. Attempts become rarer while they fail.
    pub(crate) fn widening_after_flush(&mut self) -> Option<Need> {
        if self.holds_whole_file() || self.known_size <= UNIT_BYTES {
            self.requests.flushes_with_gap = 0;
            return None;
        }
        if !self.requests.outstanding.is_empty() {
            return None;
        }
        let near = |offset| self.cache.extents().cached_from(offset).take(SEARCHED_EXTENTS_MAX);
        let (writable, _) = near(self.prealloc.last_write_end().saturating_sub(1)).chain(near(0)).find(
            |(range, content)| *content == Content::Private && self.cache.covers(*range, Access::Write),
        )?;
        self.requests.flushes_with_gap += 1;
        let is_due = self.requests.flushes_with_gap.is_power_of_two()
            || self.requests.flushes_with_gap.is_multiple_of(64);
        is_due.then(|| Need::new(ByteRange::at(writable.start, 1), Access::Write))
    }

    /// Takes a grant into the cache.
    pub(crate) fn take_grant(&mut self, grant: &proto::LayoutGrant) {
        let extent = |extent: &proto::LayoutExtent| Extent {
            file_offset: extent.file_offset,
            len: extent.len,
            lun_offset: (!extent.zeros).then_some(LunOffset(extent.lun_offset)),
            is_shared: extent.shared,
            is_reserved: extent.zeros && !extent.hole,
        };
        let extents: Vec<Extent> = grant.extents.iter().map(extent).collect();
        let eof =
            grant.eof.then_some(EofRight { size: grant.size, alloc_end: grant.alloc_end, dirty: false });
        if eof.is_none() {
            self.cache.set_size_limit(grant.size);
        }
        self.cache.set_never_shared(grant.never_shared);
        self.cache.granted(grant.seq, grant.range(), access_of(grant.access), &extents, eof);
        self.known_size = grant.size;
        // Small writes need the end of the file or exclusive blocks. qcow2 alternates them with writes that need neither.
        if access_of(grant.access) != Access::Write {
            self.small_written = 0;
        }
        self.small_reads = 0;
    }

    /// The message that tells a new coordinator this node's rights, if it has any. A closed, idle file releases them instead,
    /// because the kernel may remember millions of those.
    pub(crate) fn begin_reclaim(&mut self, file: FileId, is_open: bool) -> Option<proto::LayoutReclaim> {
        self.cache.forget_recalls();
        self.requests.has_unindexed = true;
        if !is_open && self.cache.in_flight() == 0 && self.cache.eof().is_none() && !self.has_uncommitted() {
            self.cache.invalidate_all(&mut Vec::new());
        }
        let grant = |held: HeldGrant| proto::LayoutGrant {
            seq: held.seq,
            offset: held.range.start,
            end: held.range.end,
            access: wire_access(held.access).into(),
            eof: held.eof.is_some(),
            size: held.eof.map_or(self.known_size, |eof| eof.size),
            alloc_end: held.eof.map_or(0, |eof| eof.alloc_end),
            ..proto::LayoutGrant::default()
        };
        let grants: Vec<_> = self.cache.held().into_iter().map(grant).collect();
        (!grants.is_empty()).then(|| proto::LayoutReclaim {
            file: Some(file.into()),
            grants,
            rights_only: true,
        })
    }
}

fn wire_access(access: Access) -> proto::Access {
    match access {
        Access::Read => proto::Access::Read,
        Access::Write => proto::Access::Write,
        Access::Exclusive => proto::Access::Exclusive,
    }
}

fn access_of(wire: i32) -> Access {
    match proto::Access::try_from(wire) {
        Ok(proto::Access::Exclusive) => Access::Exclusive,
        Ok(proto::Access::Write) => Access::Write,
        // A coordinator that knows more kinds than this node gives at least the right to read.
        Ok(proto::Access::Read) | Err(_) => Access::Read,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_layout::cache::{IO_MAX, Outcome, RANGES_MAX};
    use prost::Message;

    const FILE: FileId = FileId { ino: 12, generation: 1 };
    const SIZE: u64 = 1 << 60;

    fn written_file() -> FileIo {
        let mut io = FileIo::default();
        let extents = vec![proto::LayoutExtent { len: SIZE, ..Default::default() }];
        let access = proto::Access::Write.into();
        io.take_grant(&proto::LayoutGrant {
            seq: 1 << 60,
            end: SIZE,
            size: SIZE,
            access,
            extents,
            ..Default::default()
        });
        io
    }

    #[test]
    fn the_largest_reclaim_fits_into_one_message() {
        let mut io = written_file();
        for block in (0..IO_MAX as u64).map(|number| ByteRange::at(SIZE / 2 + number * 8192, 4096)) {
            assert!(matches!(io.cache.begin_write(block, 4096, &mut Vec::new()), Outcome::Hit(_)));
            io.cache.give_back(block, &mut Vec::new());
        }
        let reclaim = io.begin_reclaim(FILE, false).unwrap();
        assert!(reclaim.grants.len() > IO_MAX + RANGES_MAX / 2);
        assert!(reclaim.encoded_len() < proto::MESSAGE_BYTES_MAX / 2);
    }

    #[test]
    fn concurrent_misses_in_a_sparse_image_share_their_prefetches() {
        for (mapped_bytes, expected) in [(8 << 20, 32), (32 << 30, 2)] {
            let mut io = FileIo::default();
            let miss = |gib: u64| Need::new(ByteRange::at(gib << 30, 4096), Access::Read);
            let first = io.begin_request(FILE, miss(0), 1024);
            let extents = vec![proto::LayoutExtent { len: mapped_bytes, ..Default::default() }];
            io.requests.note_grant(&first, &proto::LayoutGrant { extents, ..Default::default() });
            io.end_request(&first);
            let windows = (100..132).map(|gib| io.begin_request(FILE, miss(gib), 1024).window.unwrap());
            assert_eq!(windows.filter(|window| window.end - window.start > 4096).count(), expected);
        }
    }

    #[test]
    fn a_closed_idle_file_is_released_and_not_reclaimed() {
        let mut io = written_file();
        assert_eq!(io.begin_reclaim(FILE, true).unwrap().grants.len(), 1);
        assert!(io.begin_reclaim(FILE, false).is_none() && io.cache.is_empty());
    }

    #[test]
    fn flushes_try_ever_more_rarely_to_close_a_gap() {
        let mut io = written_file();
        assert!(io.widening_after_flush().is_none());
        io.cache.give_back(ByteRange::new(0, 4096), &mut Vec::new());
        assert_eq!(io.widening_after_flush().unwrap().range, ByteRange::at(4096, 1));
        assert_eq!(
            (2..=200).filter(|_| io.widening_after_flush().is_some()).collect::<Vec<_>>(),
            [2, 4, 8, 16, 32, 64, 128, 192]
        );
    }
}
