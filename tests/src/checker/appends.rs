//! `O_APPEND` writes whose position is uncertain. If the file loses its unsynced size while one is in flight, it lands at an
//! earlier end of the file, and not at the offset in its stamps.

use super::history::Moment;
use crate::cells::Stamp;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

#[derive(Debug)]
struct Append {
    first: Stamp,
    began: Moment,
    /// The sizes that a loss can bring back, in cells.
    sizes: RangeInclusive<u64>,
}

/// The appends that are in flight or have overlapped a loss, by write number.
#[derive(Debug, Default)]
pub(super) struct Appends(BTreeMap<u64, Append>);

impl Appends {
    pub(super) fn begin(&mut self, first: Stamp, began: Moment, sizes: RangeInclusive<u64>) {
        self.0.insert(first.write, Append { first, began, sizes });
    }

    pub(super) fn end(&mut self, first: Stamp, lost_until: Moment) {
        self.0.retain(|write, append| *write != first.write || lost_until > append.began);
    }

    /// Whether such an append can have written `found` to this cell.
    pub(super) fn explain(&self, file: u32, cell: u64, found: Stamp, lost_until: Moment) -> bool {
        self.0.get(&found.write).is_some_and(|Append { first, began, sizes }| {
            let start = (cell + u64::from(first.cell)).checked_sub(found.cell.into());
            first.file == file && lost_until > *began && start.is_some_and(|start| sizes.contains(&start))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_concurrent_loss_moves_an_append() {
        let (mut appends, first) = (Appends::default(), Stamp { file: 11, cell: 2272, write: 8 });
        appends.begin(first, 50, 1969..=2272);
        assert!(!appends.explain(11, 1969, first, 40), "the loss was earlier");
        appends.end(first, 60);
        assert!(appends.explain(11, 1969, first, 60));
        assert!(!appends.explain(11, 1969, first.after(1), 60), "it would have overwritten synced data");
        assert!(!appends.explain(12, 1969, first, 60));
        appends.begin(first, 70, 1969..=2272);
        appends.end(first, 60);
        assert!(!appends.explain(11, 1969, first, Moment::MAX), "the loss was later");
    }
}
