//! The writebacks of a file that may have taken the buffer of a read from the kernel before the read's reply. Pure.
//!
//! A refused read leaves its buffer dirty. If that is part of its source, the kernel writes it back before each repetition pins it
//! again. Such a writeback is *explained*, and refuses no repeated read: another thread may take the next repetition.

use csv_types::ByteRange;
use std::collections::VecDeque;
use std::time::Instant;

/// Older ones count as unexplained.
const KEPT_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct EarlyWritebacks {
    /// Newest first.
    kept: VecDeque<Writeback>,
    /// The last time at which one was forgotten, or stopped waiting for a read.
    doubted: Option<Instant>,
}

#[derive(Debug)]
struct Writeback {
    arrived: Instant,
    range: ByteRange,
    is_explained: bool,
}

impl EarlyWritebacks {
    pub(crate) fn add(&mut self, arrived: Instant, range: ByteRange) {
        self.kept.push_front(Writeback { arrived, range, is_explained: false });
        if self.kept.len() > KEPT_MAX {
            self.doubted = self.doubted.max(self.kept.pop_back().map(|oldest| oldest.arrived));
        }
    }

    /// A repeated read of `source` has arrived from a thread that had no buffer pinned at `time`. It explains one writeback.
    pub(crate) fn explain(&mut self, time: Option<Instant>, source: ByteRange) {
        let mut recent = self.kept.iter_mut().filter(|of| Some(of.arrived) > time);
        if let Some(last) = recent.find(|of| source.contains(&of.range)) {
            last.is_explained = true;
        }
    }

    /// A writeback has stopped waiting for a read.
    pub(crate) fn give_up(&mut self, now: Instant) {
        self.doubted = Some(now);
    }

    /// Those after `held` keep their pages until the read is answered.
    pub(crate) fn any_since(&self, time: Option<Instant>, held: Option<Instant>, is_repeated: bool) -> bool {
        let mut early = self
            .kept
            .iter()
            .filter(|of| Some(of.arrived) > time && held.is_none_or(|held| of.arrived <= held));
        self.doubted > time || early.any(|of| !(is_repeated && of.is_explained))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const PAGE: ByteRange = ByteRange { start: 0, end: 4096 };

    fn times() -> (Option<Instant>, Instant) {
        let start = Instant::now();
        (Some(start), start + Duration::from_secs(1))
    }

    #[test]
    fn a_repeated_read_explains_one_writeback_of_its_source() {
        let (mut early, (start, later)) = (EarlyWritebacks::default(), times());
        early.add(later, PAGE);
        early.explain(start, ByteRange::new(4096, 8192));
        assert!(early.any_since(start, None, true));
        early.explain(start, PAGE);
        assert!(!early.any_since(start, None, true) && early.any_since(start, None, false));
        early.add(later, PAGE);
        early.add(later, PAGE);
        (0..2).for_each(|_| early.explain(start, PAGE));
        assert!(early.any_since(start, None, true) && !early.any_since(Some(later), None, false));
    }

    #[test]
    fn a_writeback_that_waits_for_the_read_is_harmless_until_it_gives_up() {
        let (mut early, (start, later)) = (EarlyWritebacks::default(), times());
        early.add(later, PAGE);
        assert!(!early.any_since(start, start, false) && early.any_since(start, Some(later), false));
        early.give_up(later);
        assert!(early.any_since(start, start, true));
    }

    #[test]
    fn threads_that_take_turns_are_not_refused_for_each_other() {
        let (mut early, (start, later)) = (EarlyWritebacks::default(), times());
        for turn in 0..=KEPT_MAX {
            early.add(later, PAGE);
            early.explain(start, PAGE);
            assert_eq!(early.any_since(start, None, true), turn == KEPT_MAX);
        }
    }
}
