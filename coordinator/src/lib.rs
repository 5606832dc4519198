//! The coordinator of a volume: the one node that has the file system mounted.
//!
//! A [`Coordinator`] makes every metadata change, and tracks what the nodes hold. Each folder uses only those above it:
//!
//! | Folder | Job |
//! |---|---|
//! | [`backing`] | The mounted XFS or ext4, and the logs on it |
//! | `runtime` | Threads, timers and events |
//! | `state` | The tables of sessions, callbacks, opens, leases, layouts, locks and redirected I/O |
//! | `request` | A call, its result, and the rules for each operation |
//! | `coherence` | Recalls, invalidations, sizes and orphans |
//! | `journal` | Durability, and running each change exactly once |
//! | `snapshots` | Snapshots, clones, restores and subvolumes |
//! | `layout` | Allocating and granting layouts |
//! | `operations` | Names, attributes, data and locks |
//! | `server` | Start, stop, handover, and dispatch |
//! | [`grpc`] | The control protocol on the network |
//!
//! What is not plain from the protocol file:
//! * A `LayoutGet` that starts at or past the end of file, and does not ask to extend, is answered with ENXIO and the
//!   file's attributes. A Read or Write grant ends at the exact logical size, an Exclusive one without the
//!   end-of-file right at the size rounded up to the file system's block (or page, if that is larger).
//! * lookup, getattr, setattr, open, create, mknod, mkdir, symlink, link, fallocate and `LayoutCommit` are answered
//!   with attributes; read, readlink, getxattr and listxattr (names, each with a NUL behind it) with data; write,
//!   copy_range and seek with a count, the first two with attributes in it.
//!   A reclaimed open is answered with nothing: its size may be known only after grace.
//! * `lease` stands for everything in a reply: the name and the attributes of a lookup or create (ENOENT of a lookup:
//!   the absence), all entries of a readdirplus page.
//! * A node that changes something keeps its lease on attributes that the reply tells. What the reply does not tell
//!   (times of a directory, a removed or renamed file) is invalidated at the changing node too, ahead of the reply.
//!   Every `Invalidate` must be acknowledged, whether somebody waits for it or not.
//! * A call that is sent again after a change of coordinator takes effect once: the outcome log says whether it was applied.
//! * A node whose session bytes are new is taken for one whose previous csvfs process has ended: its supervisor must
//!   not start a second one before.

pub mod backing;
mod coherence;
pub mod grpc;
mod journal;
mod layout;
mod operations;
mod options;
mod request;
mod runtime;
mod server;
mod snapshots;
mod state;
#[cfg(test)]
mod tests;

pub use backing::DIR_ENTRY_BYTES;
pub use backing::FsKind;
pub use operations::DIRECTORY_DELEGATIONS_LEVEL;
pub use options::{
    Confirm, EventSink, Fence, IsOwner, Limits, Options, Order, Outbox, Refusal, SessionRef, Tasks,
};
pub use request::rules::{Objects, changed, objects};
pub use runtime::panics;
pub use server::{Coordinator, HandedOver, StartError};
pub use state::{BlockGuard, GrantedBytes, RedirectGuard, RedirectRight};
