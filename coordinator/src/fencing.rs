//! Having nodes fenced.
//!
//! A lease keeps a node from beginning I/O. It does not end a write that is on its way in the storage, nor one of a disk that the node's
//! kernel serves while csvfs hangs (decision 052). So where the LUN can fence, the clock frees no block that a node may write.

use crate::coordinator::Coordinator;
use crate::state::{Core, Grace};
use csv_layout::Access;
use csv_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// A fence that failed is asked for again no sooner than this.
const AGAIN: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Can the LUN shut this node out? The coordinator's own node needs no fence: its writes go through the files.
    pub(crate) fn can_fence(&self, node: NodeId) -> bool {
        self.options.has_reservations && node != self.options.own_node
    }

    /// Is it not enough for the end of this node's session that its lease is over? One that has not reclaimed yet may hold anything.
    pub(crate) fn needs_fence(&self, core: &Core, node: NodeId) -> bool {
        let mut lent = core.table.files().flat_map(|file| core.table.grants(file));
        let is_unknown = |grace: &Grace| grace.waiting.contains(&node) || grace.ending.contains_key(&node);
        self.can_fence(node)
            && (core.grace.as_ref().is_some_and(is_unknown)
                || lent.any(|(holder, _, access, _)| holder == node && access != Access::Read))
    }

    /// Asks for a fence, unless one is under way, and runs `then` when the node can write the LUN no more. Whoever cannot do without it
    /// asks again at every tick.
    pub(crate) fn fence(
        &self,
        core: &mut Core,
        node: NodeId,
        then: impl FnOnce(&Coordinator, &mut Core) + Send + 'static,
    ) {
        if !core.fencing.insert(node) {
            return;
        }
        // The majority may take long, and a reference to the coordinator would keep the file system mounted meanwhile.
        let (me, fence) = (self.me.clone(), Arc::clone(&self.options.fence));
        let ask = move || {
            let is_fenced = fence(node);
            if !is_fenced {
                std::thread::sleep(AGAIN);
            }
            let Some(coordinator) = me.upgrade() else { return };
            let core = &mut *coordinator.core.lock();
            core.fencing.remove(&node);
            if is_fenced && !core.stopped {
                then(&coordinator, core);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("fence".into()).spawn(ask) {
            tracing::error!(%error, "cannot start a thread");
            core.fencing.remove(&node);
        }
    }
}
