//! Keeps a small file for a moment after it has lost its last name.
//!
//! Opening a path takes two requests, a lookup and an open. On a local file system the inode found by the first
//! stays valid. Here the second would fail with ESTALE if the file was replaced in between, and the kernel
//! retries only once. A lingering file counts as open, so it becomes an orphan that can still be opened.

use csv_types::FileId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const LINGER: Duration = Duration::from_secs(1);
/// Larger files are freed immediately. They cannot be replaced twice within the kernel's retry.
const BYTES_MAX: u64 = 4 << 20;
const FILES_MAX: usize = 1024;

/// The lingering files, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Lingering(VecDeque<(Instant, FileId)>);

impl Lingering {
    /// Adds a file that occupies `bytes`. Returns false if it does not linger.
    pub(crate) fn add(&mut self, now: Instant, file: FileId, bytes: u64) -> bool {
        let fits = bytes <= BYTES_MAX && self.0.len() < FILES_MAX;
        if fits {
            self.0.push_back((now + LINGER, file));
        }
        fits
    }

    /// Removes a file whose time is over.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Option<FileId> {
        self.0.front().filter(|(until, _)| *until <= now)?;
        self.0.pop_front().map(|(_, file)| file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bounded_number_of_small_files_linger() {
        let (mut lingering, now) = (Lingering::default(), Instant::now());
        let file = |ino| FileId { ino, generation: 1 };
        assert!(!lingering.add(now, file(0), BYTES_MAX + 1));
        assert_eq!((1..5000).filter(|ino| lingering.add(now, file(*ino), 4096)).count(), FILES_MAX);
        assert_eq!(lingering.take_expired(now), None);
        assert_eq!(lingering.take_expired(now + LINGER), Some(file(1)));
    }
}
