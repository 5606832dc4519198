//! The entries of directories in the order in which they are read, for as long as their names are leased ([`crate::client::cache::meta`]).

use csv_proto::{DirEntry, DirPage};
use csv_types::FileId;
use std::collections::HashMap;

/// With so many entries all are forgotten.
const ENTRIES_MAX: usize = 65_536;

/// For each directory, which entry follows a cookie; `None` is its end. A program may go on reading from any entry.
#[derive(Debug, Default)]
pub(super) struct Listings {
    next: HashMap<FileId, HashMap<u64, Option<DirEntry>>>,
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
        let own = |entry: &DirEntry| DirEntry {
            name: bytes::Bytes::copy_from_slice(&entry.name),
            attr: None,
            ..*entry
        };
        let next = self.next.entry(dir).or_default();
        self.len -= next.len();
        next.extend(cookies().zip(page.entries.iter().map(own).map(Some).chain(page.end.then_some(None))));
        self.len += next.len();
    }

    /// Up to `entries_max` entries behind `cookie`, which are none at the end. `None` when they have to be asked for.
    pub(super) fn get(&self, dir: FileId, cookie: u64, entries_max: usize) -> Option<Vec<DirEntry>> {
        let next = self.next.get(&dir)?;
        let entries =
            std::iter::successors(next.get(&cookie)?.as_ref(), |entry| next.get(&entry.cookie)?.as_ref());
        Some(entries.take(entries_max).cloned().collect())
    }

    pub(super) fn forget(&mut self, dir: FileId) {
        self.len -= self.next.remove(&dir).map_or(0, |gone| gone.len());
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

    fn behind(listings: &Listings, cookie: u64) -> Option<Vec<u64>> {
        Some(listings.get(DIR, cookie, 3)?.iter().map(|entry| entry.cookie).collect())
    }

    #[test]
    fn pages_join_and_what_is_not_known_is_not_the_end() {
        let mut listings = Listings::default();
        listings.put(DIR, 0, &page(&[10, 20], false));
        assert_eq!((behind(&listings, 10), behind(&listings, 20)), (Some(vec![20]), None));
        listings.put(DIR, 20, &page(&[30, 40], true));
        assert_eq!((behind(&listings, 0), behind(&listings, 40)), (Some(vec![10, 20, 30]), Some(vec![])));
        listings.forget(DIR);
        assert_eq!((behind(&listings, 0), listings.len), (None, 0));
    }

    #[test]
    fn a_page_with_one_cookie_twice_is_not_kept() {
        let mut listings = Listings::default();
        listings.put(DIR, 0, &page(&[10, 10, 20], true));
        assert_eq!(behind(&listings, 0), None);
    }
}
