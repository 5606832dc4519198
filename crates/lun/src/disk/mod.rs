//! An image on a volume as a block device, whose I/O the kernel sends to the LUN without csvfs (decision 052).
//!
//! ```text
//!   /dev/mapper/csvfs-VOLUME-INODE        multipath; its table changes only when the image grows
//!        │ first path          │ second path
//!   ...-extents ── fallback ─► loop device ──► the image's file, through csvfs
//!        │ direct
//!       LUN
//! ```
//!
//! What fails on the first path the kernel repeats on the second one. Tables change only below the first path, and only while that is
//! marked as failed, so that a guest never waits for it.
//!
//! The kernel has all the state. Whoever wants a disk makes the devices ([`Image`]); csvfs alone puts a direct table in force; csvfs and
//! csvd take it away.

mod devices;
mod image;

pub use devices::{Disk, IoCounts, Run, fall_back_all};
pub(crate) use image::lock as byte_lock;
pub use image::{
    AttachError, Image, LOSS_OPCODE, NO_OTHER_WRITES, OPCODE, Offer, Sharing, WRITES, attached_here,
    bar_writers, has_lost_data, is_image_lock,
};
