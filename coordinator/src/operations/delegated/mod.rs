//! The calls about directory delegations (decision 099).

mod grants;
mod logs;

use crate::backing::{BackingFs, Inheritance, LogFile, Stock};
use crate::coherence::{Coherence, Directories};
use crate::journal::ChangeLog;
use crate::request::{Call, Done, Fail};
use crate::snapshots::Snapshots;
use crate::state::State;
use csv_proto::change_log::LogId;
use csv_proto::directory_call::Kind;
use csv_proto::{DirectoryCall, LayoutExtent};
use csv_types::NodeId;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

/// An older release would ignore the logs.
pub const DIRECTORY_DELEGATIONS_LEVEL: u32 = 12;

/// A node's log while it is open. The parts have separate locks, so that neither a grant nor a write waits for a batch.
#[derive(Debug)]
struct OpenLog {
    id: LogId,
    extents: Vec<LayoutExtent>,
    /// `None` once the log is closed.
    writable: RwLock<Option<LogFile>>,
    changes: Mutex<ChangeLog>,
    classes: Mutex<Vec<(Inheritance, Option<Stock>)>>,
    /// Consecutive attempts that the LUN has failed.
    failures: AtomicU32,
}

#[derive(Debug, Default)]
struct Slot {
    open: Option<Arc<OpenLog>>,
    /// The last log that was closed, and its last durable change.
    closed: Option<(LogId, u64)>,
    /// That log's file and how much of it was used, until it is wiped.
    untidy: Option<(LogFile, u64)>,
}

pub(crate) struct Delegator {
    state: Arc<State>,
    fs: Arc<BackingFs>,
    directories: Directories,
    snapshots: Arc<Snapshots>,
    slots: Mutex<HashMap<NodeId, Arc<Mutex<Slot>>>>,
    pub(crate) feature_level: AtomicU32,
}

impl Delegator {
    pub(crate) fn new(parts: &Coherence, snapshots: &Arc<Snapshots>) -> Arc<Delegator> {
        Arc::new(Delegator {
            state: parts.state.clone(),
            fs: parts.fs.clone(),
            directories: parts.directories.clone(),
            snapshots: snapshots.clone(),
            slots: Mutex::default(),
            feature_level: AtomicU32::new(0),
        })
    }

    pub(crate) async fn serve(self: &Arc<Self>, call: &Call, op: DirectoryCall) -> Result<Done, Fail> {
        let id = LogId::try_from(&op.log[..]).map_err(|_| Errno::INVAL)?;
        match op.kind.ok_or(Errno::NOSYS)? {
            Kind::Get(get) => self.grant(call, id, get),
            Kind::Spares(get) => self.make_spares(call, id, get),
            Kind::Apply(batch) => self.apply(call, id, batch).await,
        }
    }

    /// Writes blocks of a node's log for it. Fails with ESTALE once they could be missed by a replay.
    pub(crate) fn write(&self, node: NodeId, id: LogId, offset: u64, blocks: &[u8]) -> Result<(), Errno> {
        let log = self.open_log(node).filter(|log| log.id == id).ok_or(Errno::STALE)?;
        log.writable.read().as_ref().ok_or(Errno::STALE)?.write(offset, blocks)?;
        if self.state.lock().directories.is_current(node, id) { Ok(()) } else { Err(Errno::STALE) }
    }

    fn slot(&self, node: NodeId) -> Arc<Mutex<Slot>> {
        self.slots.lock().entry(node).or_default().clone()
    }

    fn open_log(&self, node: NodeId) -> Option<Arc<OpenLog>> {
        self.slot(node).lock().open.clone()
    }
}
