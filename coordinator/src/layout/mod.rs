//! Grants layouts: allocates their space, makes it private, and maps it.

mod allocator;
mod fill_queue;
mod get;
mod map_window;
mod mapping;
mod reclaim;
mod units;

use crate::backing::BackingFs;
use crate::coherence::{Coherence, Guard, Guards, Holders, Sizes, Writers};
use crate::layout::fill_queue::FillQueue;
use crate::snapshots::Snapshots;
use crate::state::State;
use std::sync::Arc;

pub(crate) struct Granter {
    state: Arc<State>,
    fs: Arc<BackingFs>,
    guards: Guards,
    holders: Holders,
    sizes: Sizes,
    writers: Writers,
    snapshots: Arc<Snapshots>,
    pub(crate) fill_queue: FillQueue<Guard>,
}

impl Granter {
    pub(crate) fn new(parts: &Coherence, snapshots: &Arc<Snapshots>) -> Granter {
        Granter {
            state: parts.state.clone(),
            fs: parts.fs.clone(),
            guards: parts.guards.clone(),
            holders: parts.holders.clone(),
            sizes: parts.sizes.clone(),
            writers: parts.writers.clone(),
            snapshots: snapshots.clone(),
            fill_queue: FillQueue::default(),
        }
    }
}
