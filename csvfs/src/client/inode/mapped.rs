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

use std::collections::{HashMap, HashSet};

/// Bytes of a page.
pub(crate) const PAGE_BYTES: usize = 4096;

/// What a page is like that was never written, which costs no memory.
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

#[derive(Debug)]
struct Page {
    /// `None` for zeros.
    bytes: Option<Box<[u8; PAGE_BYTES]>>,
    /// [`Mapped::now`] when it was shown.
    shown: u64,
}

/// Pages of one file; see the module.
#[derive(Debug, Default)]
pub(crate) struct Mapped {
    pages: HashMap<u64, Page>,
    now: u64,
    /// The offsets of the units for which space has been reserved.
    pub(crate) reserved: HashSet<u64>,
    /// A failed writeback has been reported.
    pub(crate) has_failed: bool,
}

fn page_number(offset: u64) -> u64 {
    offset / PAGE_BYTES as u64
}

/// How many pages of memory were taken (or given back, if negative).
pub(crate) type Taken = isize;

impl Mapped {
    /// The kernel has these bytes now, from the beginning of a page on; `len` of them were asked for, and
    /// what is missing is zeros.
    pub(crate) fn show(&mut self, offset: u64, len: usize, data: &[u8]) -> Taken {
        let first = page_number(offset);
        let mut taken = 0;
        for (number, at) in (first..).zip((0..len).step_by(PAGE_BYTES)) {
            let part = &data[at.min(data.len())..(at + PAGE_BYTES).min(data.len())];
            let bytes = part.iter().any(|byte| *byte != 0).then(|| {
                let mut bytes = Box::new(ZEROS);
                bytes[..part.len()].copy_from_slice(part);
                bytes
            });
            taken += isize::from(bytes.is_some());
            let old = self.pages.insert(number, Page { bytes, shown: self.now });
            taken -= isize::from(old.is_some_and(|old| old.bytes.is_some()));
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

    /// A moment, for [`Mapped::forget`].
    pub(crate) fn now(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Forgets what was shown before a moment: the kernel has dropped it since.
    pub(crate) fn forget(&mut self, before: u64) -> Taken {
        let mut taken = 0;
        self.reserved.clear();
        self.pages.retain(|_, page| {
            let stays = page.shown >= before;
            taken -= isize::from(!stays && page.bytes.is_some());
            stays
        });
        taken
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
        assert_eq!(mapped.show(4096, 8192, &[b'a'; 1000]), 1, "the second page is zeros");
        let mut page = vec![0; 4096];
        page[..1000].fill(b'a');
        page[3] = b'x';
        let shown = mapped.shown(4096, &page);
        assert_eq!(changed(&shown, &page), Some(3..4));
        // Another node has appended meanwhile.
        let mut file = vec![b'b'; 4096];
        merge(&mut file, &shown, &page);
        assert_eq!((file[2], file[3], file[4], file[4095]), (b'b', b'x', b'b', b'b'));
        mapped.show(4096, 4096, &page);
        assert_eq!(changed(&mapped.shown(4096, &page), &page), None, "the same page again changes nothing");
    }

    #[test]
    fn an_unknown_page_is_changed_as_a_whole() {
        let mut mapped = Mapped::default();
        mapped.show(0, 4096, b"abc");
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
        assert_eq!(mapped.show(0, 8192, &[1; 8192]), 2);
        let moment = mapped.now();
        assert_eq!(mapped.show(0, 4096, &[2; 4096]), 0, "it takes the place of the old one");
        assert_eq!(mapped.forget(moment), -1);
        assert_eq!(mapped.shown(0, &[0; 1]), [2]);
        let moment = mapped.now();
        assert_eq!(mapped.forget(moment), -1);
        assert!(mapped.is_empty());
    }
}
