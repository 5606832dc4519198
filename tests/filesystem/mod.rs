//! What programs see of a volume, with and without faults.

mod bulk_writes;
mod coherence;
mod compaction;
mod databases;
mod direct;
mod directories;
mod followers;
mod freed_blocks;
mod fsx;
pub(crate) mod handover;
mod hangs;
mod kills;
mod locks;
mod metadata;
mod ordinary_files;
mod pages;
mod posix;
mod programs;
mod races;
pub(crate) mod redirected;
mod returned_sizes;
mod shared_lab;
mod thin_images;
mod trees;
