//! Lets a request of the largest size come from a buffer that is not page-aligned.
//!
//! Such a buffer touches one page more than the kernel allows by default. The kernel then splits the write inside a block, and both
//! parts become a read-modify-write.

use super::device::IO_BYTES_MAX;
use std::io;

/// The host's upper bound for what any FUSE server may request. It exists from Linux 6.13 on; before, the bound is fixed.
const LIMIT: &str = "/proc/sys/fs/fuse/max_pages_limit";

/// Raises the host's bound if it is too low, and returns the number of pages to request.
pub(super) fn raise() -> io::Result<u16> {
    let pages = IO_BYTES_MAX / usize::try_from(procfs::page_size()).map_err(io::Error::other)? + 1;
    if std::fs::read_to_string(LIMIT)?.trim().parse::<usize>().map_err(io::Error::other)? < pages {
        std::fs::write(LIMIT, pages.to_string())?;
    }
    u16::try_from(pages).map_err(io::Error::other)
}
