//! Until when the cluster cannot declare this node down. csvd publishes that, and each csvfs reads it.
//!
//! A fence stops writes to the LUN, but not reads from the page cache. So cached data is trusted only until this time. Times are
//! milliseconds of `CLOCK_BOOTTIME`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// It holds one number in native byte order.
const NAME: &str = "standing";

/// Publishes the time.
///
/// # Errors
/// The file in the run directory cannot be written.
pub fn publish(run_dir: &Path, until_ms: u64) -> io::Result<()> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(run_dir.join(NAME))?
        .write_all_at(&until_ms.to_ne_bytes(), 0)
}

/// Reads what csvd has published. The default never holds.
#[derive(Debug, Default)]
pub struct Standing {
    path: PathBuf,
    until_ms: AtomicU64,
}

impl Standing {
    #[must_use]
    pub fn of(run_dir: &Path) -> Standing {
        Standing { path: run_dir.join(NAME), until_ms: 0.into() }
    }

    /// True if the node is certain to count as up at that time.
    pub fn holds_at(&self, at_ms: u64) -> bool {
        at_ms < self.until_ms.load(Ordering::Relaxed) || {
            let published = std::fs::read(&self.path)
                .ok()
                .and_then(|bytes| bytes.try_into().ok())
                .map_or(0, u64::from_ne_bytes);
            self.until_ms.store(published, Ordering::Relaxed);
            at_ms < published
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_holds_only_as_long_as_csvd_has_said() {
        let dir = tempfile::tempdir().unwrap();
        let standing = Standing::of(dir.path());
        assert!(!standing.holds_at(0));
        for until_ms in [1000, 2000] {
            publish(dir.path(), until_ms).unwrap();
            assert!(standing.holds_at(until_ms - 1) && !standing.holds_at(until_ms));
        }
    }
}
