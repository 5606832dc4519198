//! Whether the kernel's pages and size of one file can be trusted (decision 082). Pure.
//!
//! Pages are current while the attribute lease under which they were read lasts. A lease is named by its generation, which
//! changes whenever any node changes the file.

use super::freshness::Freshness;
use super::kernel_size::{KernelSize, Raise};
use super::page_ends::PageEnds;
use super::size_lease::SizeLease;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Seen {
    #[default]
    Nothing,
    Only(u64),
    Several,
}

impl Seen {
    fn add(&mut self, value: Option<u64>) {
        *self = match (*self, value) {
            (Seen::Nothing, Some(new)) => Seen::Only(new),
            (Seen::Only(old), Some(new)) if old == new => Seen::Only(old),
            _ => Seen::Several,
        };
    }
}

/// This node's open handles of the file.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handles {
    pub(crate) all: u32,
    /// Read-only and without `O_DIRECT`. These may read from the page cache.
    pub(crate) buffered: u32,
    pub(crate) writers: u32,
    /// Open for reading and writing, which allows a writable mapping.
    pub(crate) mappers: u32,
}

impl Handles {
    pub(crate) fn has_readable(self) -> bool {
        self.all > self.writers || self.mappers > 0
    }
}

/// Whether a handle with these open flags may read from the page cache.
pub(crate) fn is_buffered_reader(flags: u32) -> bool {
    flags.cast_signed() & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_RDONLY
}

/// Whether a handle with these open flags only reads, and does so with `O_DIRECT`.
pub(crate) fn is_direct_reader(flags: u32) -> bool {
    flags.cast_signed() & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_DIRECT
}

#[derive(Debug, Default)]
pub(crate) struct PageCache {
    /// The leases under which pages have been read since the last drop.
    leases: Seen,
    /// The sizes that the kernel has been shown since the last refresh. It discards some replies, so it may have any of them.
    sizes: Seen,
    /// Refreshes in progress, and those of them that drop pages.
    refreshes: u32,
    drops: u32,
    handles: Handles,
    /// Waits for writeback in progress. They can outlast the last handle.
    pub(crate) write_backs: u32,
    pub(crate) freshness: Freshness,
    pub(crate) ends: PageEnds,
    pub(crate) size: KernelSize,
    pub(crate) size_lease: SizeLease,
}

/// A refresh in progress: the kernel drops its attributes, and its pages if `drops_pages`, and then fetches the size.
#[derive(Debug)]
#[must_use]
pub(crate) struct Refresh {
    pub(crate) drops_pages: bool,
}

impl PageCache {
    /// Nothing is known about what a previous csvfs has shown.
    pub(crate) fn inherit(&mut self) {
        (self.leases, self.sizes) = (Seen::Several, Seen::Several);
        self.ends.ends_at(0);
        self.size.inherit();
    }

    /// An inherited inode has turned out not to be a regular file. The kernel refuses to raise its size.
    pub(crate) fn not_regular(&mut self) {
        (self.leases, self.ends, self.size) = Default::default();
    }

    pub(crate) fn handles(&self) -> Handles {
        self.handles
    }

    /// Counts a handle with these open flags: `by` is 1 when it is opened, and -1 when it is closed.
    pub(crate) fn count(&mut self, flags: u32, by: i32) {
        let access = flags.cast_signed() & libc::O_ACCMODE;
        let Handles { all, buffered, writers, mappers } = &mut self.handles;
        let kinds = [
            (all, true),
            (buffered, is_buffered_reader(flags)),
            (writers, access != libc::O_RDONLY),
            (mappers, access == libc::O_RDWR),
        ];
        for (count, _) in kinds.into_iter().filter(|(_, applies)| *applies) {
            *count = count.saturating_add_signed(by);
        }
        // A write changes the kernel's size without a reply that shows it.
        if access != libc::O_RDONLY {
            self.sizes = Seen::Several;
        }
        if self.handles.writers == 0 {
            self.ends.last_writer_closed();
        }
        if self.handles.all == 0 {
            self.freshness.closed();
        }
    }

    /// Call this before the data of a page is read.
    pub(crate) fn page_read(&mut self, lease: Option<u64>) {
        self.leases.add(lease);
    }

    pub(crate) fn size_shown(&mut self, size: u64) {
        self.sizes.add(Some(size));
        self.size.shown(size);
    }

    /// The size may be from before the last refresh.
    pub(crate) fn end_raise(&mut self, raise: Raise, has_succeeded: bool) {
        self.sizes.add(Some(raise.size));
        self.size.end_raise(raise, has_succeeded);
    }

    /// True if the helper process may be opening the file to wait for writeback.
    pub(crate) fn may_write_back(&self) -> bool {
        self.handles.mappers > 0 || self.write_backs > 0
    }

    /// True if a reply may raise the kernel's size directly, since nothing depends on that size.
    pub(crate) fn is_unread(&self) -> bool {
        !self.has_pages() && !self.handles.has_readable() && self.ends.zeros_before(u64::MAX).is_none()
    }

    /// True if a reply with this size need not wait for anything.
    pub(crate) fn takes_size(&self, size: u64) -> bool {
        self.size.setattr().is_none() && (self.size.has_at_least(size) || self.is_unread())
    }

    /// A read has found the end of the file here.
    pub(crate) fn read_ended_at(&mut self, offset: u64) {
        if self.has_pages() {
            self.ends.ends_at(offset);
            self.size.may_shrink(offset);
        }
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.leases != Seen::Nothing
    }

    /// True if every page is current under `lease`.
    pub(crate) fn is_current(&self, lease: Option<u64>) -> bool {
        self.drops == 0 && (!self.has_pages() || lease.is_some_and(|lease| self.leases == Seen::Only(lease)))
    }

    /// True if a read(2) that has just had the attributes validated may use the kernel's pages and size.
    pub(crate) fn admits_read(&self, lease: Option<u64>) -> bool {
        self.is_current(lease)
            && self.handles.writers == 0
            && self.refreshes == 0
            && !self.size.is_rising()
            && self.sizes != Seen::Several
    }

    pub(crate) fn begin_refresh(&mut self, lease: Option<u64>) -> Refresh {
        let drops_pages = !self.is_current(lease);
        if drops_pages {
            (self.leases, self.drops) = (Seen::Nothing, self.drops + 1);
        }
        (self.sizes, self.refreshes) = (Seen::Nothing, self.refreshes + 1);
        Refresh { drops_pages }
    }

    pub(crate) fn end_refresh(&mut self, Refresh { drops_pages }: Refresh, has_succeeded: bool) {
        self.drops -= u32::from(drops_pages);
        self.refreshes -= 1;
        if !has_succeeded {
            self.inherit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_current_only_under_the_lease_of_their_read() {
        let mut cache = PageCache::default();
        assert!(cache.admits_read(None));
        cache.page_read(Some(1));
        assert_eq!([Some(1), Some(2), None].map(|lease| cache.admits_read(lease)), [true, false, false]);
        cache.page_read(None);
        assert!(!cache.admits_read(Some(1)));
    }

    #[test]
    fn an_inherited_directory_takes_any_size() {
        let mut cache = PageCache::default();
        cache.inherit();
        assert!(!cache.takes_size(90));
        cache.not_regular();
        assert!(cache.takes_size(90));
    }

    #[test]
    fn a_second_reader_does_not_rely_on_an_unfinished_drop() {
        let mut cache = PageCache::default();
        cache.page_read(Some(1));
        let [first, second] = [(); 2].map(|()| cache.begin_refresh(Some(2)));
        assert!(first.drops_pages && second.drops_pages);
        cache.end_refresh(first, true);
        cache.page_read(Some(2));
        assert!(!cache.is_current(Some(2)));
        cache.end_refresh(second, true);
        assert!(cache.admits_read(Some(2)));
    }

    #[test]
    fn a_new_size_needs_a_refresh_that_keeps_the_pages() {
        let mut cache = PageCache::default();
        cache.page_read(Some(1));
        [5, 5, 6].into_iter().for_each(|size| cache.size_shown(size));
        assert!(cache.is_current(Some(1)) && !cache.admits_read(Some(1)));
        for has_succeeded in [true, false] {
            let refresh = cache.begin_refresh(Some(1));
            assert!(!refresh.drops_pages);
            cache.size_shown(6);
            cache.end_refresh(refresh, has_succeeded);
            assert_eq!(cache.admits_read(Some(1)), has_succeeded);
        }
    }
}
