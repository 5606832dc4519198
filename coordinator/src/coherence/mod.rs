//! Makes the coordinator's view of a file current, and its changes safe, while nodes hold layouts and leases of it.
//!
//! Locks are taken in this order, and within each kind by ascending file ID: directory locks, delegations, guards, file locks, the core's lock.

mod copies;
mod delegations;
mod directories;
mod guards;
mod holders;
mod orphans;
mod sizes;
mod turns;
mod writers;

pub(crate) use copies::{PendingCopies, PendingCopy};
pub(crate) use delegations::{Delegations, Undelegated};
pub(crate) use directories::{Directories, Excluded};
pub(crate) use guards::{Guard, Guards};
pub(crate) use holders::Holders;
pub(crate) use orphans::Orphans;
pub(crate) use sizes::Sizes;
pub(crate) use turns::Turns;
pub(crate) use writers::Writers;

use crate::backing::BackingFs;
use crate::state::State;
use std::sync::Arc;

/// The services of this layer. Each is a handle, of which the upper layers clone the ones that they use.
pub(crate) struct Coherence {
    pub(crate) state: Arc<State>,
    pub(crate) fs: Arc<BackingFs>,
    pub(crate) copies: Arc<PendingCopies>,
    pub(crate) delegations: Delegations,
    pub(crate) directories: Directories,
    pub(crate) turns: Turns,
    pub(crate) guards: Guards,
    pub(crate) holders: Holders,
    pub(crate) sizes: Sizes,
    pub(crate) orphans: Orphans,
    pub(crate) writers: Writers,
}

impl Coherence {
    pub(crate) fn new(state: Arc<State>, fs: Arc<BackingFs>) -> Coherence {
        let (copies, turns, holders) =
            (Arc::<PendingCopies>::default(), Turns::new(), Holders { state: state.clone() });
        let guards = Guards { state: state.clone(), fs: fs.clone(), copies: copies.clone() };
        let sizes =
            Sizes { state: state.clone(), fs: fs.clone(), guards: guards.clone(), holders: holders.clone() };
        let orphans = Orphans {
            state: state.clone(),
            fs: fs.clone(),
            guards: guards.clone(),
            holders: holders.clone(),
            turns: turns.clone(),
        };
        let writers =
            Writers { state: state.clone(), fs: fs.clone(), holders: holders.clone(), sizes: sizes.clone() };
        let delegations = Delegations { state: state.clone() };
        let directories = Directories { state: state.clone(), root: fs.root() };
        Coherence {
            state,
            fs,
            copies,
            delegations,
            directories,
            turns,
            guards,
            holders,
            sizes,
            orphans,
            writers,
        }
    }
}
