//! Bounds the time of a request that reads extents.

use super::Snapshots;

const WINDOWS_MAX: usize = if cfg!(test) { 4 } else { 1024 };

/// Counts the windows of extents that one page has read.
#[derive(Default)]
pub(super) struct Windows(usize);

impl Windows {
    /// Counts another. False if the page must end instead.
    pub(super) fn take(&mut self, service: &Snapshots) -> bool {
        self.0 += 1;
        self.0 <= WINDOWS_MAX && !service.state.is_ending()
    }
}
