//! A failure of the LUN at any flush is latched, as EIO: the kernel marks the pages clean after it and would
//! call the next flush a success (safety rule 7). The coordinator then can only hand over.

use super::{Result, is_device_error};
use rustix::io::Errno;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(super) struct Latch {
    has_failed: AtomicBool,
}

impl Latch {
    /// Passes a flush's result on, and keeps a failure for ever.
    pub(super) fn pass(&self, result: Result<()>) -> Result<()> {
        if let Err(error) = result
            && is_device_error(error)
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
