//! What the kernel was shown of a file's pages, for programs that change a mapping.
//!
//! The kernel writes back whole pages, of which a program may have changed one byte. The others are as old as
//! the page, and meanwhile another node, or write(2) on this one, may have changed them in the file. So csvfs
//! keeps each page as the kernel has it, and of one that comes back it writes only the bytes that differ
//! (decision 027).
//!
//! Only a file that is open for reading and writing can be mapped so, and only its pages are kept. They are
//! bounded by the owner: [`Mapped::forget`] is safe for pages that the kernel has dropped. A page that comes
//! back unknown counts as changed as a whole.

use super::early_writebacks::EarlyWritebacks;
use csv_types::ByteRange;
use std::collections::{BTreeMap, HashSet};

/// Bytes of a page.
pub(crate) const PAGE_BYTES: usize = 4096;

/// The memory for a page's entry, which is all that a page of zeros takes.
const ENTRY_BYTES: Taken = 128;

/// What a page is like that was never written.
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

#[derive(Debug)]
struct Page {
    /// `None` for zeros.
    bytes: Option<Box<[u8; PAGE_BYTES]>>,
    /// The moment at which it was shown, by a counter that all files share.
    shown: u64,
}

impl Page {
    fn memory(&self) -> Taken {
        ENTRY_BYTES + if self.bytes.is_some() { PAGE_BYTES.cast_signed() } else { 0 }
    }
}

/// An aligned part of a file that has pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) range: ByteRange,
    /// When its newest page was shown.
    pub(crate) shown: u64,
    pub(crate) memory: Taken,
}

/// Pages of one file; see the module.
#[derive(Debug, Default)]
pub(crate) struct Mapped {
    pages: BTreeMap<u64, Page>,
    pub(crate) early_writebacks: EarlyWritebacks,
    /// The offsets of the units for which space has been reserved.
    pub(crate) reserved: HashSet<u64>,
    /// A failed writeback has been reported.
    pub(crate) has_failed: bool,
}

fn page_number(offset: u64) -> u64 {
    offset / PAGE_BYTES as u64
}

/// How many bytes of memory were taken (or given back, if negative).
pub(crate) type Taken = isize;

impl Mapped {
    /// The kernel has these bytes now, from the beginning of a page on; `len` of them were asked for, and
    /// what is missing is zeros.
    pub(crate) fn show(&mut self, offset: u64, len: usize, data: &[u8], now: u64) -> Taken {
        let first = page_number(offset);
        let mut taken = 0;
        for (number, at) in (first..).zip((0..len).step_by(PAGE_BYTES)) {
            let part = &data[at.min(data.len())..(at + PAGE_BYTES).min(data.len())];
            let bytes = part.iter().any(|byte| *byte != 0).then(|| {
                let mut bytes = Box::new(ZEROS);
                bytes[..part.len()].copy_from_slice(part);
                bytes
            });
            let page = Page { bytes, shown: now };
            taken += page.memory();
            taken -= self.pages.insert(number, page).map_or(0, |old| old.memory());
        }
        taken
    }

    /// What the kernel was shown where `data` comes back. Where that is not known it differs from `data` in
    /// every byte.
    pub(crate) fn shown(&self, offset: u64, data: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(data.len());
        for (number, part) in (page_number(offset)..).zip(data.chunks(PAGE_BYTES)) {
            match self.pages.get(&number) {
                Some(page) => shown.extend_from_slice(&page.bytes.as_deref().unwrap_or(&ZEROS)[..part.len()]),
                None => shown.extend(part.iter().map(|byte| !byte)),
            }
        }
        shown
    }

    /// The offsets of those pages that are as they were shown.
    pub(crate) fn unchanged(&self, offset: u64, data: &[u8]) -> Vec<u64> {
        let pages = (page_number(offset)..).zip(data.chunks(PAGE_BYTES)).filter(|(number, part)| {
            self.pages
                .get(number)
                .is_some_and(|page| page.bytes.as_deref().unwrap_or(&ZEROS).starts_with(part))
        });
        pages.map(|(number, _)| number * PAGE_BYTES as u64).collect()
    }

    /// The parts of `part_bytes` each that have pages.
    pub(crate) fn parts(&self, part_bytes: u64) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        for (number, page) in &self.pages {
            let offset = number * PAGE_BYTES as u64;
            match parts.last_mut().filter(|part| offset < part.range.end) {
                Some(part) => {
                    (part.shown, part.memory) = (part.shown.max(page.shown), part.memory + page.memory())
                }
                None => parts.push(Part {
                    range: ByteRange::at(offset - offset % part_bytes, part_bytes),
                    shown: page.shown,
                    memory: page.memory(),
                }),
            }
        }
        parts
    }

    /// The aligned windows of `window_bytes` that have pages. Quicker than [`Mapped::parts`].
    pub(crate) fn windows(&self, window_bytes: u64) -> Vec<ByteRange> {
        let next = |from: u64| {
            let offset = self.pages.range(page_number(from)..).next()?.0 * PAGE_BYTES as u64;
            Some(ByteRange::at(offset - offset % window_bytes, window_bytes))
        };
        std::iter::successors(next(0), |window| next(window.end)).collect()
    }

    /// Forgets the pages in `range` that were shown before a moment: the kernel has dropped them since.
    pub(crate) fn forget(&mut self, range: ByteRange, before: u64) -> Taken {
        self.reserved.clear();
        let pages = self.pages.range(page_number(range.start)..page_number(range.end));
        let old = Vec::from_iter(pages.filter(|(_, page)| page.shown < before).map(|(number, _)| *number));
        -old.iter().filter_map(|number| self.pages.remove(number)).map(|page| page.memory()).sum::<Taken>()
    }

    /// Is nothing kept?
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }
}

/// Puts what a program changed into `now`, which is what the file has.
pub(crate) fn merge(now: &mut [u8], shown: &[u8], data: &[u8]) {
    for (now, (shown, new)) in now.iter_mut().zip(shown.iter().zip(data)) {
        if shown != new {
            *now = *new;
        }
    }
}

/// From the first byte that was changed to the last one; `None` when all are as they were shown.
pub(crate) fn changed(shown: &[u8], data: &[u8]) -> Option<std::ops::Range<usize>> {
    let differs = |(shown, new): (&u8, &u8)| shown != new;
    let first = shown.iter().zip(data).position(differs)?;
    let last = shown.iter().zip(data).rposition(differs)?;
    Some(first..last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_program_changed_is_put_into_the_file() {
        let mut mapped = Mapped::default();
        assert_eq!(
            mapped.show(4096, 8192, &[b'a'; 1000], 0),
            4096 + 2 * ENTRY_BYTES,
            "the second page is zeros"
        );
        let mut page = vec![0; 4096];
        page[..1000].fill(b'a');
        page[3] = b'x';
        let shown = mapped.shown(4096, &page);
        assert_eq!(changed(&shown, &page), Some(3..4));
        // Another node has appended meanwhile.
        let mut file = vec![b'b'; 4096];
        merge(&mut file, &shown, &page);
        assert_eq!((file[2], file[3], file[4], file[4095]), (b'b', b'x', b'b', b'b'));
        assert!(mapped.unchanged(4096, &page).is_empty());
        mapped.show(4096, 4096, &page, 0);
        assert_eq!(mapped.unchanged(4096, &page), [4096]);
        assert_eq!(changed(&mapped.shown(4096, &page), &page), None, "the same page again changes nothing");
    }

    #[test]
    fn an_unknown_page_is_changed_as_a_whole() {
        let mut mapped = Mapped::default();
        mapped.show(0, 4096, b"abc", 0);
        let data = [7; 5000];
        let shown = mapped.shown(0, &data);
        let mut file = vec![1; 5000];
        merge(&mut file, &shown, &data);
        assert_eq!(file, data);
        let zeros = [0; 100];
        assert_eq!(changed(&mapped.shown(8192, &zeros), &zeros), Some(0..100));
    }

    #[test]
    fn what_was_shown_after_a_moment_stays() {
        let mut mapped = Mapped::default();
        const PAGE: Taken = 4096 + ENTRY_BYTES;
        assert_eq!(mapped.show(0, 8192, &[1; 8192], 1), 2 * PAGE);
        assert_eq!(mapped.show(0, 4096, &[2; 4096], 2), 0, "it takes the place of the old one");
        assert_eq!(mapped.forget(ByteRange::ALL, 2), -PAGE);
        assert_eq!(mapped.shown(0, &[0; 1]), [2]);
        assert_eq!(
            [ByteRange::at(4096, 4096), ByteRange::ALL].map(|range| mapped.forget(range, 3)),
            [0, -PAGE]
        );
        assert!(mapped.is_empty());
    }

    #[test]
    fn parts_have_the_age_of_their_newest_page() {
        let mut mapped = Mapped::default();
        for (offset, now) in [(0, 5), (4096, 3), (1 << 40, 4)] {
            mapped.show(offset, 4096, &[], now);
        }
        let ranges = [0, 1 << 40].map(|start| ByteRange::at(start, 8192));
        let first = Part { range: ranges[0], shown: 5, memory: 2 * ENTRY_BYTES };
        assert_eq!(mapped.parts(8192), [first, Part { range: ranges[1], shown: 4, memory: ENTRY_BYTES }]);
        assert_eq!(mapped.windows(8192), ranges);
    }
}
