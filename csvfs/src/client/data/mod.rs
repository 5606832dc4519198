//! Reads and writes of file data, the whole way: layouts, direct or redirected I/O, small I/O through the
//! coordinator, unaligned writes, appends. The hot path of the FUSE request loop answers what a held layout allows at once
//! and sends everything else here, into a thread that may block.
//!
//! Each function is a loop: look at the mode, look at the layout, do the I/O or change what is in the way, look
//! again. Every round makes progress or the loop ends at the operation's time-out or after [`ROUNDS_MAX`] rounds. A
//! direct I/O that fails on its path is repeated block-redirected, so the application sees no error.

mod gather;
mod pages;
mod read;
pub(crate) mod sparse;
mod sync;
pub(crate) mod trim;
mod write;

pub(crate) use gather::Gatherer;
pub(crate) use pages::PageWriter;
pub(crate) use read::Reader;
pub(crate) use sync::Syncer;
pub(crate) use write::Writer;

use crate::client::cache::attrs::Attributes;
use crate::client::cache::delegations::Delegations;
use crate::client::cache::kernel::KernelCache;
use crate::client::cache::meta::MetaCache;
use crate::client::io::blocks::BlockIo;
use crate::client::io::path::LunPath;
use crate::client::io::redirector::Redirector;
use crate::client::layouts::LayoutClient;
use crate::client::layouts::maps::LayoutMaps;
use crate::client::open::OpenFiles;
use crate::client::open::guest_claims::GuestClaims;
use crate::client::state::Base;
use csv_types::mount_point::MountPoint;
use std::sync::Arc;
use std::time::Duration;

/// Largest read or write that the kernel sends, in bytes.
pub(crate) const IO_BYTES_MAX: usize = 1 << 20;
/// Rounds of one operation before it goes through the coordinator whatever else.
const ROUNDS_MAX: u32 = 64;
/// How often a write that waits for another one checks its mode and whether its process was killed.
const COLLISION_CHECK: Duration = Duration::from_millis(100);
/// A write up to this size into space that is not granted goes along with the request, in bytes.
const SMALL_WRITE_MAX: usize = 64 << 10;

/// From this size on, a first write on the coordinator costs less with a commit of its own than with zeros.
pub(crate) const WRITTEN_ONCE_BYTES_MIN: u64 = 1 << 20;

/// A write as FUSE asks for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteAt<'a> {
    /// Place; ignored with `append`.
    pub(crate) offset: u64,
    /// Data.
    pub(crate) data: &'a [u8],
    /// O_APPEND.
    pub(crate) append: bool,
    /// The writer may not keep set-id bits.
    pub(crate) kill_setid: bool,
    /// Written for another node, for which only an overwrite of whole blocks is durable enough: see [`crate::redirected`].
    pub(crate) for_other: bool,
}

/// The parts of the client on which reads, writes and syncs build.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) meta: Arc<MetaCache>,
    pub(crate) kernel: Arc<KernelCache>,
    pub(crate) attrs: Arc<Attributes>,
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) guests: Arc<GuestClaims>,
    pub(crate) path: Arc<LunPath>,
    pub(crate) redirector: Arc<Redirector>,
    pub(crate) blocks: Arc<BlockIo>,
    pub(crate) layouts: Arc<LayoutClient>,
}

impl Services {
    pub(crate) fn new(base: &Base, mount_point: MountPoint, maps: LayoutMaps, first_number: u64) -> Services {
        let (meta, kernel) = (Arc::<MetaCache>::default(), KernelCache::new(base.inodes.clone()));
        let attrs = Attributes::new(base, &meta);
        let files = OpenFiles::new(base, mount_point, first_number);
        let path = LunPath::new(base);
        let redirector = Redirector::new(base, &path, first_number);
        let blocks = BlockIo::new(base, &path, &redirector);
        let layouts = LayoutClient::new(base, &meta, &kernel, &files, maps);
        let guests = GuestClaims::new(base, &files, &kernel);
        let delegations = Delegations::new(base, &meta);
        Services { meta, kernel, attrs, delegations, files, guests, path, redirector, blocks, layouts }
    }
}
