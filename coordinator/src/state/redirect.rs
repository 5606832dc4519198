//! Admits the I/O that other nodes redirect to the coordinator, over a data connection or SMB.
//!
//! A request can stay in a queue of the network or of smbd long after its sender has abandoned it, and arrive after its
//! repetition and later writes. So a node that does not know the outcome of a write takes a new right before it repeats the write or
//! reports an error. Each I/O names its right, an old right is refused, and the node gets its reply once the I/O under older rights
//! has ended. The request for the right is ordered with the node's returns, so the old right is void before another node is granted
//! the range.
//!
//! Block I/O may touch only bytes that are granted to its node. A node can return a layout while an abandoned request is still in
//! transit, so whoever then uses the range first waits for the I/O that is running there.

use super::State;
use super::extent_index::GrantedBytes;
use super::sessions::{Session, SessionTable};
use csv_layout::Access;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A right as a request carries it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RedirectRight {
    /// Secret of the session.
    pub token: Arc<str>,
    /// Grows with each renewal; 0 is the one that a session begins with.
    pub number: u64,
}

/// A right of one session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Right {
    pub(crate) node: NodeId,
    pub(crate) session: u64,
    pub(crate) number: u64,
}

#[derive(Debug)]
struct Io {
    right: Right,
    /// Empty for I/O on a file.
    blocks: Vec<(FileId, ByteRange)>,
}

#[derive(Debug, Default)]
pub(crate) struct RedirectGate {
    running: HashMap<u64, Io>,
    /// The I/O that each waiter waits for. Dropping the sender ends its wait.
    waits: Vec<(Vec<u64>, oneshot::Sender<()>)>,
    last_id: u64,
}

impl RedirectGate {
    pub(super) fn begin(&mut self, right: Right, blocks: &[GrantedBytes]) -> u64 {
        self.last_id += 1;
        self.running.insert(
            self.last_id,
            Io { right, blocks: blocks.iter().map(|part| (part.file, part.range)).collect() },
        );
        self.last_id
    }

    pub(super) fn finish(&mut self, id: u64) {
        self.running.remove(&id);
        self.waits.retain_mut(|(ids, _)| {
            ids.retain(|other| *other != id);
            !ids.is_empty()
        });
    }

    /// Waits for the block I/O of nodes other than `except` in a range. `None` if there is none.
    pub(crate) fn wait_for_range(
        &mut self,
        file: FileId,
        range: ByteRange,
        except: NodeId,
    ) -> Option<oneshot::Receiver<()>> {
        self.wait_for(|io| {
            io.right.node != except && io.blocks.iter().any(|(of, part)| *of == file && part.overlaps(&range))
        })
    }

    /// Waits for the I/O that the node has begun under another right, in this session or an earlier one.
    pub(crate) fn wait_for_older(&mut self, valid: Right) -> Option<oneshot::Receiver<()>> {
        self.wait_for(|io| io.right.node == valid.node && io.right != valid)
    }

    /// Later I/O does not count, or a busy node could prolong the wait without end.
    fn wait_for(&mut self, counts: impl Fn(&Io) -> bool) -> Option<oneshot::Receiver<()>> {
        let ids: Vec<u64> = self.running.iter().filter(|(_, io)| counts(io)).map(|(id, _)| *id).collect();
        (!ids.is_empty()).then(|| {
            let (sender, done) = oneshot::channel();
            self.waits.push((ids, sender));
            done
        })
    }

    pub(crate) fn block_io_count(&self) -> usize {
        self.running.values().map(|io| io.blocks.len()).sum()
    }

    pub(super) fn end(&mut self) {
        self.waits.clear();
    }
}

/// The session and right that `right` names, if it is valid. Tokens are long and random, so the order of comparison reveals nothing.
fn find<'a>(sessions: &'a SessionTable, right: &RedirectRight) -> Result<(Right, &'a Session), Errno> {
    let is_valid = |session: &Session| {
        !session.is_revoked && *session.token == *right.token && session.redirect_right == right.number
    };
    let (node, session) = sessions.iter().find(|(_, session)| is_valid(session)).ok_or(Errno::ACCESS)?;
    Ok((Right { node, session: session.id, number: right.number }, session))
}

/// A running redirected I/O. A new right of its node waits until this is dropped.
#[derive(Debug)]
#[must_use = "the I/O is only covered while this lives"]
pub struct RedirectGuard {
    state: Arc<State>,
    id: u64,
}

impl RedirectGuard {
    pub(crate) fn is_valid(state: &State, right: &RedirectRight) -> bool {
        find(&state.lock().sessions, right).is_ok()
    }

    pub(crate) fn begin(state: &Arc<State>, right: &RedirectRight) -> Result<RedirectGuard, Errno> {
        let core = &mut *state.lock();
        Ok(RedirectGuard {
            id: core.redirect.begin(find(&core.sessions, right)?.0, &[]),
            state: Arc::clone(state),
        })
    }
}

impl Drop for RedirectGuard {
    fn drop(&mut self) {
        self.state.lock().redirect.finish(self.id);
        self.state.phases.progress.notify_all();
    }
}

/// A running block I/O. Grants and guards of its range also wait until this is dropped.
#[derive(Debug)]
#[must_use = "the I/O is only covered while this lives"]
pub struct BlockGuard {
    _io: RedirectGuard,
    parts: Vec<GrantedBytes>,
}

impl BlockGuard {
    /// A grant for reading ends with the file, but the LUN is read in whole blocks. The rest of the block belongs to the same
    /// file, so reading it does no harm. Writes are exact.
    pub(crate) fn begin(
        state: &Arc<State>,
        right: &RedirectRight,
        lun: ByteRange,
        write: bool,
    ) -> Result<BlockGuard, Errno> {
        let core = &mut *state.lock();
        if state.phases.is_moving() {
            return Err(Errno::AGAIN);
        }
        let (right, session) = find(&core.sessions, right)?;
        let (block, access) =
            if write { (1, Access::Write) } else { (csv_types::FS_BLOCK_BYTES, Access::Read) };
        let is_held =
            |part: &GrantedBytes| core.layouts.table.holds(right.node, part.file, part.range, access);
        let parts = session
            .extents
            .find(lun, block, write)
            .find(|parts| parts.iter().all(is_held))
            .ok_or(Errno::STALE)?;
        Ok(BlockGuard {
            _io: RedirectGuard { id: core.redirect.begin(right, &parts), state: Arc::clone(state) },
            parts,
        })
    }

    /// The bytes, in their order on the LUN.
    #[must_use]
    pub fn parts(&self) -> &[GrantedBytes] {
        &self.parts
    }
}
