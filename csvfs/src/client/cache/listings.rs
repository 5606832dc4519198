//! The entries of directories in the order in which they are read, for as long as their names are leased ([`crate::client::cache::meta`]).

use bytes::Bytes;
use csv_coordinator::DIR_ENTRY_BYTES;
use csv_proto::{DirEntry, DirPage};
use csv_types::FileId;
use std::collections::HashMap;

/// With so many entries all are forgotten.
const ENTRIES_MAX: usize = 65_536;
/// The bounds of a page of attributes. Each is twice as large as the one before, so that little is fetched in vain.
const AHEAD_BYTES_MIN: usize = 4 << 10;
const AHEAD_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
struct Listing {
    /// Which entry follows a cookie; `None` is the end. A program may go on reading from any entry.
    next: HashMap<u64, Option<DirEntry>>,
    /// The regular files that a program has been shown and whose attributes have not been requested since, with the cookie before each.
    unfetched: HashMap<Bytes, u64>,
    ahead_bytes: usize,
}

impl Listing {
    fn behind(&self, cookie: u64) -> impl Iterator<Item = &DirEntry> {
        let at = |cookie: u64| self.next.get(&cookie)?.as_ref();
        std::iter::successors(at(cookie), move |entry| at(entry.cookie))
    }

    fn show(&mut self, cookie: u64, entries_max: usize) -> Vec<DirEntry> {
        if cookie == 0 {
            self.ahead_bytes = 0;
        }
        let entries = Vec::from_iter(self.behind(cookie).take(entries_max).cloned());
        let cookies = std::iter::once(cookie).chain(entries.iter().map(|entry| entry.cookie));
        let files = entries.iter().zip(cookies).filter(|(entry, _)| is_regular(entry));
        self.unfetched.extend(files.map(|(entry, before)| (entry.name.clone(), before)));
        entries
    }
}

fn is_regular(entry: &DirEntry) -> bool {
    entry.kind == u32::from(libc::DT_REG)
}

#[derive(Debug, Default)]
pub(super) struct Listings {
    dirs: HashMap<FileId, Listing>,
    len: usize,
}

impl Listings {
    /// Keeps the page that was read from `cookie` on, without its attributes.
    pub(super) fn put(&mut self, dir: FileId, cookie: u64, page: &DirPage) {
        let cookies = || std::iter::once(cookie).chain(page.entries.iter().map(|entry| entry.cookie));
        // Two names with one hash have one cookie on ext4, and a reader would go round in circles.
        if !cookies().is_sorted_by(|earlier, later| earlier < later) {
            return;
        }
        if self.len + page.entries.len() >= ENTRIES_MAX {
            *self = Listings::default();
        }
        // The names are copied, since each would keep its whole message alive.
        let own =
            |entry: &DirEntry| DirEntry { name: Bytes::copy_from_slice(&entry.name), attr: None, ..*entry };
        let listing = self.dirs.entry(dir).or_default();
        let next = &mut listing.next;
        self.len -= next.len();
        next.extend(cookies().zip(page.entries.iter().map(own).map(Some).chain(page.end.then_some(None))));
        self.len += next.len();
        listing.show(cookie, page.entries.len());
    }

    /// Up to `entries_max` entries behind `cookie`, which are none at the end. `None` when they have to be asked for.
    pub(super) fn get(&mut self, dir: FileId, cookie: u64, entries_max: usize) -> Option<Vec<DirEntry>> {
        let listing = self.dirs.get_mut(&dir).filter(|listing| listing.next.contains_key(&cookie))?;
        Some(listing.show(cookie, entries_max))
    }

    /// A lookup of this name needs a call. Returns the cookie and size of a page that should be read with attributes instead.
    pub(super) fn missed(
        &mut self,
        dir: FileId,
        name: &[u8],
        is_cached: impl Fn(&[u8]) -> bool,
    ) -> Option<(u64, u32)> {
        let listing = self.dirs.get_mut(&dir)?;
        let cookie = listing.unfetched.remove(name)?;
        let bytes_max = (2 * listing.ahead_bytes).clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX);
        let (mut unfetched, mut bytes, mut others) =
            (std::mem::take(&mut listing.unfetched), DIR_ENTRY_BYTES + name.len(), 0);
        for entry in listing.behind(cookie).skip(1) {
            let more = bytes + DIR_ENTRY_BYTES + entry.name.len();
            if more > bytes_max
                || is_regular(entry) && (is_cached(&entry.name) || unfetched.remove(&entry.name).is_none())
            {
                break;
            }
            (bytes, others) = (more, others + usize::from(is_regular(entry)));
        }
        (listing.unfetched, listing.ahead_bytes) = (unfetched, bytes);
        Some((cookie, u32::try_from(bytes).ok()?)).filter(|_| others > 0)
    }

    pub(super) fn forget(&mut self, dir: FileId) {
        self.len -= self.dirs.remove(&dir).map_or(0, |gone| gone.next.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: FileId = FileId { ino: 2, generation: 1 };

    fn page(cookies: &[u64], end: bool) -> DirPage {
        DirPage {
            entries: cookies
                .iter()
                .map(|cookie| DirEntry { cookie: *cookie, ..DirEntry::default() })
                .collect(),
            end,
        }
    }

    fn behind(listings: &mut Listings, cookie: u64) -> Option<Vec<u64>> {
        Some(listings.get(DIR, cookie, 3)?.iter().map(|entry| entry.cookie).collect())
    }

    #[test]
    fn pages_join_and_what_is_not_known_is_not_the_end() {
        let mut listings = Listings::default();
        listings.put(DIR, 0, &page(&[10, 20], false));
        assert_eq!((behind(&mut listings, 10), behind(&mut listings, 20)), (Some(vec![20]), None));
        listings.put(DIR, 20, &page(&[30, 40], true));
        assert_eq!(
            (behind(&mut listings, 0), behind(&mut listings, 40)),
            (Some(vec![10, 20, 30]), Some(vec![]))
        );
        listings.forget(DIR);
        assert_eq!((behind(&mut listings, 0), listings.len), (None, 0));
    }

    #[test]
    fn attributes_are_fetched_in_growing_pages_and_once_in_any_order() {
        const FILES: u64 = 5000;
        let name = |cookie: u64| Bytes::from(format!("{cookie:08}"));
        let entry = |cookie| DirEntry {
            name: name(cookie),
            cookie,
            kind: libc::DT_REG.into(),
            ..DirEntry::default()
        };
        // In the order of the listing, and scattered.
        for (stride, calls_max) in [(1, 40), (2_017, 500)] {
            let mut listings = Listings::default();
            listings.put(DIR, 0, &DirPage { entries: (1..=FILES).map(entry).collect(), end: true });
            let (mut known, mut calls) = (std::collections::HashSet::new(), 0);
            for cookie in (0..FILES).map(|step| step * stride % FILES + 1) {
                if known.contains(&cookie) {
                    continue;
                }
                calls += 1;
                let (before, bytes) =
                    listings.missed(DIR, &name(cookie), |_| false).unwrap_or((cookie - 1, 40));
                assert_eq!(before, cookie - 1);
                assert!((cookie..cookie + u64::from(bytes) / 40).all(|fetched| known.insert(fetched)));
            }
            assert!(calls < calls_max, "{calls} calls with a stride of {stride}");
            listings.get(DIR, 0, 10);
            assert_eq!(listings.missed(DIR, &name(1), |_| true), None, "the following files are cached");
        }
    }

    #[test]
    fn a_page_with_one_cookie_twice_is_not_kept() {
        let mut listings = Listings::default();
        listings.put(DIR, 0, &page(&[10, 10, 20], true));
        assert_eq!(behind(&mut listings, 0), None);
    }
}
