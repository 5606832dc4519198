//! Accounting of the memory that the extent maps of a volume take.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The total of all maps that are charged to it.
#[derive(Debug, Default)]
pub struct Usage {
    bytes: AtomicUsize,
    extents: AtomicUsize,
}

impl Usage {
    /// Memory in use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Cached extents, including holes.
    #[must_use]
    pub fn extents(&self) -> usize {
        self.extents.load(Ordering::Relaxed)
    }
}

/// One map's share of a [`Usage`], which ends when this is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    usage: Arc<Usage>,
    bytes: usize,
    extents: usize,
}

impl Charge {
    pub(super) fn new(usage: Arc<Usage>) -> Charge {
        Charge { usage, bytes: 0, extents: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize, extents: usize) {
        self.usage.bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.usage.extents.fetch_add(extents.wrapping_sub(self.extents), Ordering::Relaxed);
        (self.bytes, self.extents) = (bytes, extents);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}
