//! What nodes may use without asking again: places on the LUN, the end of a file, what they cache of metadata; and taking it
//! back. Operations call lending, lending never calls an operation.

pub(crate) mod allocator;
pub(crate) mod block_io;
pub(crate) mod end_of_file;
pub(crate) mod fill_queue;
pub(crate) mod layout_get;
pub(crate) mod layouts;
pub(crate) mod lingering;
pub(crate) mod lock_calls;
mod map_window;
pub(crate) mod metadata_leases;
pub(crate) mod orphans;
pub(crate) mod questions;
pub(crate) mod smb_right;
mod units;
