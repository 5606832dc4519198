//! A byte stream through a file of the coordinator's share: how the control protocol goes when its own port
//! is blocked.
//!
//! ```text
//!  node                                                          coordinator
//!  gRPC, TLS ── pipe ── carried.rs ── csv-smbc ══ SMB ══ smbd ── FUSE, request loop ── served.rs ── pipe ── TLS, gRPC
//! ```
//!
//! The file is `/.csvfs/wire-<connection>`, where the node takes a random name for each connection. Its
//! offsets are positions in the stream: a write at an offset sends the bytes that belong there, a read asks
//! for those that follow. So an SMB worker that hangs can be killed, and what it did be repeated:
//!
//! * what of a write has come before is dropped;
//! * what was read is kept until a read at a later offset shows that it has arrived.
//!
//! A read waits until there is something, for [`POLL`] at most. It takes up a worker and a process of smbd
//! meanwhile, but no thread of csvfs's pools; the workers are a pool of the connection's own, so that data
//! never waits for one. Its answer has as many bytes as were asked for, because libsmbclient asks again for
//! what is missing ([`stream::Frame`]).
//!
//! Whoever can log into the private smbd can open such a file. Who is at the other end is for TLS to find
//! out, as at the port.

mod carried;
mod served;
mod stream;

#[cfg(test)]
mod tests;

pub(crate) use carried::open;
pub(crate) use served::{SILENT_MAX, Wires};

use std::time::Duration;
use uuid::Uuid;

/// A read that finds nothing is answered after this time. Workers are given several times as much.
const POLL: Duration = Duration::from_secs(1);
/// Longest read or write, in bytes. SMB carries no more with one credit, and would cut what is longer into
/// pieces.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// Bytes that a pipe holds before its writer waits.
const PIPE_BYTES: usize = 256 << 10;

/// Names of such files begin with this.
const PREFIX: &str = "wire-";

/// The connection that a file in `/.csvfs` stands for.
pub(crate) fn parse(name: &str) -> Option<Uuid> {
    Uuid::try_parse(name.strip_prefix(PREFIX)?).ok()
}

fn path(wire: Uuid) -> String {
    format!("/.csvfs/{PREFIX}{}", wire.simple())
}
