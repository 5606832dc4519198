//! Decides when the times of direct writes are committed. Pure.
//!
//! A commit flushes the LUN's cache, which holds up a stream of writes. So it is made when the writes to a file begin, and when
//! they end. In between, the file already has a new time, and the file system's own periodic commit advances it.

use csv_types::FileId;
use std::collections::HashSet;

#[derive(Debug, Default)]
pub(super) struct NewTimes {
    /// The files that have got a new time since the last tick, and in the period before it.
    current: HashSet<FileId>,
    previous: HashSet<FileId>,
    /// The last tick has left the times of `previous` uncommitted.
    is_deferred: bool,
}

impl NewTimes {
    pub(super) fn note(&mut self, file: FileId) {
        self.current.insert(file);
    }

    /// Returns true if the journal must be committed now.
    pub(super) fn tick(&mut self) -> bool {
        let has_begun = !self.current.is_subset(&self.previous);
        let has_ended = self.is_deferred && !self.previous.is_subset(&self.current);
        self.previous = std::mem::take(&mut self.current);
        self.is_deferred = !has_begun && !has_ended && !self.previous.is_empty();
        has_begun || has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_time_of_each_file_are_committed() {
        let mut times = NewTimes::default();
        let seconds: [(&[u64], bool); 10] = [
            (&[], false),
            (&[1], true),
            (&[], false),
            (&[1], true),
            (&[1], false),
            (&[1, 2], true),
            (&[1, 2], false),
            (&[2], true),
            (&[2], false),
            (&[], true),
        ];
        for (second, (written, is_due)) in seconds.into_iter().enumerate() {
            written.iter().for_each(|ino| times.note(FileId { ino: *ino, generation: 1 }));
            assert_eq!(times.tick(), is_due, "second {second}");
        }
    }
}
