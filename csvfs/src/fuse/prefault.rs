//! Keeps page faults out of reads from `/dev/fuse`.
//!
//! If csvfs is killed while the kernel copies a request into it, the copy still completes, unless it needs a page fault. In
//! that case the kernel fails the request with EIO, and the next csvfs never sees it (decision 035). The same holds for the
//! copy of a reply, so every byte of a reply must have been written, zeros included.

use super::abi;
use super::device::IO_BYTES_MAX;
use csv_lun::AlignedBuf;

/// The largest request other than a write is a SETXATTR, with a value of 64 KiB and its name.
const METADATA_BYTES_MAX: usize = 68 << 10;

/// How much of the receive buffer a request can fill. A volume that was never used does not pay for the rest.
#[derive(Debug)]
pub(super) struct Prefault {
    expects_writes: bool,
}

impl Prefault {
    pub(super) fn new(has_open_files: bool) -> Prefault {
        Prefault { expects_writes: has_open_files }
    }

    /// Call this for every request.
    pub(super) fn note(&mut self, opcode: u32) {
        self.expects_writes |= matches!(opcode, abi::OPEN | abi::CREATE);
    }

    /// Returns the place for the next request's payload.
    pub(super) fn prepare<'a>(&self, payload: &'a mut AlignedBuf) -> &'a mut [u8] {
        payload.prefault(if self.expects_writes { IO_BYTES_MAX } else { METADATA_BYTES_MAX });
        &mut payload[..IO_BYTES_MAX]
    }
}
