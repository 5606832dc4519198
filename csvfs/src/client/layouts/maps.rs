//! The layout maps of a volume's files on this node: what to request on a miss, and what to evict for it.
//!
//! Each file's map is under its inode's lock, so that I/O needs no lock of the volume. [`LayoutMaps`] owns what the files share:
//! the memory budget and the position of the eviction sweep. Eviction keeps the rights, so it sends no message and waits for no I/O.

use crate::client::inode::Inode;
use crate::client::inode::requests::Need;
use csv_layout::cache::Usage;
use csv_proto as proto;
use csv_types::FileId;
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

const BUDGET_MIB_DEFAULT: u64 = 256;
/// Extents requested in each direction from a miss.
const PREFETCH_EXTENTS: u32 = 1024;
/// The same if each of them displaces a cached one, or takes room in the index of the coordinator's block service.
const PREFETCH_EXTENTS_FEW: u32 = 32;
/// An attached disk needs its whole map, unless that has more extents than this and so cannot become a direct table.
pub(crate) const PINNED_EXTENTS_MAX: usize = 16_384;
/// Steps of the sweep per miss. One step can evict more than a miss adds to a full cache.
const SWEEP_STEPS_MAX: usize = 512;

/// See the module.
#[derive(Debug)]
pub(crate) struct LayoutMaps {
    budget_bytes: usize,
    usage: Arc<Usage>,
    evictions: AtomicU64,
    /// Locked before any inode.
    sweep: Mutex<Sweep>,
}

#[derive(Debug, Default)]
struct Sweep {
    /// The files that have requested a layout, by the kernel's number.
    files: BTreeMap<u64, Weak<Inode>>,
    nodeid: u64,
    offset: u64,
}

impl LayoutMaps {
    pub(crate) fn new(budget_bytes: usize) -> LayoutMaps {
        LayoutMaps {
            budget_bytes,
            usage: Arc::default(),
            evictions: AtomicU64::new(0),
            sweep: Mutex::default(),
        }
    }

    /// With the configured budget. A lab may set one that is smaller than a MiB.
    pub(crate) fn configured(config: &LocalConfig) -> LayoutMaps {
        let bytes = config.layout_cache_mib.unwrap_or(BUDGET_MIB_DEFAULT).max(1).saturating_mul(1 << 20);
        let of_lab = std::env::var("CSV_LAB_LAYOUT_BYTES").ok().and_then(|bytes| bytes.parse().ok());
        LayoutMaps::new(of_lab.unwrap_or(usize::try_from(bytes).unwrap_or(usize::MAX)))
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Relaxed)
    }

    /// Builds the request for a miss. [`crate::client::inode::FileIo::end_request`] must follow, whatever becomes of it.
    ///
    /// Room is made now and not when the grant arrives, so that even the smallest budget lets the waiting I/O use its grant.
    pub(crate) fn begin_request(
        &self,
        inode: &Arc<Inode>,
        need: Need,
        is_pinned: impl Fn(FileId) -> bool,
    ) -> proto::LayoutGet {
        let is_full = self.usage.bytes() > self.budget_bytes - self.budget_bytes / 16;
        self.make_room(is_pinned);
        self.sweep.lock().files.insert(inode.nodeid, Arc::downgrade(inode));
        let mut io = inode.io.lock();
        io.cache.extents_mut().charge_to(&self.usage);
        io.begin_request(
            inode.file,
            need,
            if need.is_redirected || is_full && !need.is_scan {
                PREFETCH_EXTENTS_FEW
            } else {
                PREFETCH_EXTENTS
            },
        )
    }

    /// The kernel has forgotten the inode.
    pub(crate) fn remove(&self, inode: &Inode) {
        let files = &mut self.sweep.lock().files;
        if files.get(&inode.nodeid).is_some_and(|known| std::ptr::eq(known.as_ptr(), inode)) {
            files.remove(&inode.nodeid);
        }
    }

    fn make_room(&self, is_pinned: impl Fn(FileId) -> bool) {
        for _ in (0..SWEEP_STEPS_MAX).take_while(|_| self.usage.bytes() > self.budget_bytes) {
            let evicted = self.sweep.lock().step(&is_pinned);
            self.evictions.fetch_add(evicted as u64, Ordering::Relaxed);
        }
    }
}

impl Sweep {
    /// Returns the number of evicted extents.
    fn step(&mut self, is_pinned: impl Fn(FileId) -> bool) -> usize {
        let next = self.files.range(self.nodeid..).chain(&self.files).next();
        let Some((nodeid, inode)) = next.map(|(nodeid, inode)| (*nodeid, inode.upgrade())) else { return 0 };
        let offset = if nodeid == self.nodeid { self.offset } else { 0 };
        (self.nodeid, self.offset) = (nodeid.wrapping_add(1), 0);
        let Some(inode) = inode else {
            self.files.remove(&nodeid);
            return 0;
        };
        let is_pinned = is_pinned(inode.file);
        let mut io = inode.io.lock();
        let before = io.cache.extents().count();
        if is_pinned && before <= PINNED_EXTENTS_MAX {
            return 0;
        }
        if let Some(next) = io.cache.extents_mut().sweep(offset) {
            (self.nodeid, self.offset) = (nodeid, next);
        }
        before - io.cache.extents().count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::inode::InodeTable;
    use csv_layout::Access;
    use csv_types::ByteRange;

    const BUDGET_BYTES: usize = 1 << 20;
    const PINNED: u64 = 13;

    /// Reads a block of a file in which each block is an extent. Returns true on a miss.
    fn read(maps: &LayoutMaps, inode: &Arc<Inode>, block: u64) -> bool {
        let range = ByteRange::at(block * 4096, 4096);
        if inode.io.lock().cache.extents().first_gap(range).is_none() {
            return false;
        }
        let get = maps.begin_request(inode, Need::new(range, Access::Read), |file| file.ino == PINNED);
        let window = get.window.unwrap();
        let offsets = (range.start..window.end).step_by(4096).take(window.extents_max as usize);
        let extent =
            |at| proto::LayoutExtent { file_offset: at, len: 4096, lun_offset: 2 * at, ..Default::default() };
        let mut io = inode.io.lock();
        let (seq, size, extents) = (io.cache.seen_seq() + 1, 2 << 40, offsets.map(extent).collect());
        io.take_grant(&proto::LayoutGrant { seq, end: size, size, extents, ..Default::default() });
        io.end_request(&get);
        true
    }

    fn files() -> [Arc<Inode>; 3] {
        [11, 12, PINNED].map(|ino| InodeTable::new().reference(FileId { ino, generation: 1 }))
    }

    #[test]
    fn a_scan_beyond_the_budget_spares_what_is_in_use_or_pinned() {
        let (maps, [busy, scanned, pinned]) = (LayoutMaps::new(BUDGET_BYTES), files());
        assert!(read(&maps, &pinned, 0));
        let mut misses = 0;
        for block in (0..300_000).step_by(16) {
            read(&maps, &scanned, block);
            misses += usize::from(read(&maps, &busy, 0));
            assert!(maps.usage().bytes() < BUDGET_BYTES + BUDGET_BYTES / 16);
        }
        assert!(misses <= 2 && !read(&maps, &pinned, 0), "{misses} misses");
        assert!(maps.evictions() > 200_000 && maps.usage().extents() > BUDGET_BYTES / 32);
        drop((busy, scanned, pinned));
        assert_eq!(maps.usage().bytes(), 0);
    }

    #[test]
    fn misses_grow_gradually_beyond_the_budget() {
        let percent_missed = |blocks: u64| {
            let (maps, [image, ..]) = (LayoutMaps::new(BUDGET_BYTES), files());
            let random = std::iter::successors(Some(1u64), |last| Some(last * 48_271 % 2_147_483_647));
            let missed: Vec<bool> =
                random.take(40_000).map(|number| read(&maps, &image, number % blocks)).collect();
            missed[30_000..].iter().filter(|missed| **missed).count() / 100
        };
        let [fits, tenth_over, twice] = [36_000, 46_000, 84_000].map(percent_missed);
        assert!(fits == 0 && tenth_over < 15 && twice < 60, "{fits} {tenth_over} {twice}");
    }
}
