//! Answers lseek and discards in the request loop when the cached map decides them. `qemu-img map` and fstrim send them by the
//! thousand, and a worker thread would cost more than the work.

use super::abi::{self, FallocateIn, InHeader, LseekIn};
use super::hot::caller;
use crate::client::VolumeClient;
use crate::client::channel::Caller;
use crate::client::data::sparse::{DISCARD_MODE, Sparse};
use crate::client::inode::Inode;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The reply to an LSEEK or FALLOCATE request, or `None` if it needs the blocking path.
pub(super) fn cached_reply(
    client: &VolumeClient,
    inode: &Arc<Inode>,
    header: &InHeader,
    body: &[u8],
) -> Option<Vec<u8>> {
    let sparse = Sparse { reader: &client.reader, inode, caller: caller(header) };
    if header.opcode == abi::LSEEK {
        let LseekIn { offset, whence } = LseekIn::parse(body)?;
        return sparse.seek_cached(offset, whence).map(|found| found.to_ne_bytes().to_vec());
    }
    let FallocateIn { handle, range, mode } = FallocateIn::parse(body)?;
    let may_lose_set_id = header.uid != 0 && inode.setid.load(Ordering::Relaxed);
    let is_barred = client.files.lost.bars_write(Caller { handle, ..sparse.caller }, inode.file);
    (mode == DISCARD_MODE && !may_lose_set_id && !is_barred && sparse.is_discarded(range)).then(Vec::new)
}
