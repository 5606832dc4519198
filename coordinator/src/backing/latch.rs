//! A failure of the LUN at any flush is latched, as EIO: the kernel marks the pages clean after it and would
//! call the next flush a success (safety rule 7). The coordinator then can only hand over.

use super::{Result, is_device_error};
use rustix::io::Errno;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(super) struct Latch {
    has_failed: AtomicBool,
}

/// From a flush, ENOSPC is a failed writeback, as on a full thin LUN. ENODATA and EILSEQ are medium and protection errors.
fn may_have_lost_data(error: Errno) -> bool {
    is_device_error(error) || matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::NODATA | Errno::ILSEQ)
}

impl Latch {
    /// Passes a flush's result on, and keeps a failure for ever.
    pub(super) fn pass(&self, result: Result<()>) -> Result<()> {
        if let Err(error) = result
            && may_have_lost_data(error)
            && !self.has_failed.swap(true, Ordering::SeqCst)
        {
            tracing::error!(%error, "a flush of the volume's file system failed; all further flushes will fail");
        }
        if self.has_failed() { Err(Errno::IO) } else { result }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flush_succeeds_after_a_failed_writeback() {
        for error in [Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::NODATA, Errno::ILSEQ] {
            let latch = Latch::default();
            assert_eq!([latch.pass(Err(error)), latch.pass(Ok(()))], [Err(Errno::IO); 2], "{error}");
        }
    }
}
