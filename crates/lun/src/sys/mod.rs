//! The raw system calls that csvfs needs and that neither rustix nor nix offers, behind safe functions.
//!
//! Every function borrows its descriptors, checks lengths before the kernel sees a pointer, and reports the
//! kernel's errno unchanged as [`std::io::Error`]; nothing is retried except `EINTR` where the call may return it.

mod clock;
mod fiemap;
mod fs;
mod handle;
mod heap;
pub(crate) mod mapper;
mod memory_disk;
mod quota;
pub(crate) mod raw;
mod reflink;
mod reserve;

pub use clock::{ClockStatus, clock_status};
pub use fiemap::{
    EXTENT_DATA_ENCRYPTED, EXTENT_DATA_INLINE, EXTENT_DELALLOC, EXTENT_ENCODED, EXTENT_LAST, EXTENT_MERGED,
    EXTENT_NOT_ALIGNED, EXTENT_SHARED, EXTENT_UNKNOWN, EXTENT_UNWRITTEN, EXTENTS_MAX, RawExtent, fiemap,
    fiemap_batch_end, fiemap_first,
};
pub use fs::{
    CacheStat, SHUTDOWN_LOGFLUSH, SHUTDOWN_NOLOGFLUSH, TRIM_OPCODE, WriteBack, block_device_bytes, cachestat,
    drop_block_device_cache, exchange_range, fallocate_write_zeroes, fs_shutdown, grow_ext4, grow_xfs,
    inode_generation, take_write_back_error, trim, write_back, xfs_has_reflink,
};
pub use handle::{HANDLE_BYTES_MAX, name_to_handle, open_by_handle};
pub use heap::{map_large_allocations, release_free_memory};
pub use memory_disk::memory_disk;
pub use quota::{project_bytes, project_of, set_project, set_project_limit, xfs_has_quotas};
pub use raw::{limit_loop_device, update_loop_size};
pub use reflink::{
    InheritedOptions, clone_range, cow_extent_bytes, free_cow_reservations, set_cow_extent_bytes,
};
pub use reserve::{ReservedBlocks, set_xfs_reserved_blocks, xfs_reserved_blocks};
