//! The guests that a node keeps paused while it is out of the cluster (decision 069).
//!
//! A guest is held from the moment its node drops out until its group adopts it again. One that is released without being adopted is a
//! [leftover](super::leftovers), and is terminated.

use crate::db::{ClusterDb, Group, GroupState, Guard, MoveKind, Resource};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The VMs among `resources` whose disks are protected by fencing, and stay mounted when the rest of their group stops.
pub(super) fn protected<'a>(
    resources: impl Iterator<Item = &'a Resource> + Clone,
) -> impl Iterator<Item = &'a Resource> {
    let disks = resources.clone().filter(|resource| resource.kind == "PhysicalDisk");
    let with_disk: BTreeSet<&String> = disks.map(|disk| &disk.group).collect();
    resources.filter(move |of| {
        of.is_machine() && of.want_online && of.guard() == Guard::Own && !with_disk.contains(&of.group)
    })
}

/// The guests that `me` pauses if it drops out now. That includes the source of a live migration: a handover raises the generation,
/// so the guest resumes here only if it has not run on the target.
fn pausable(db: &ClusterDb, me: NodeId) -> impl Iterator<Item = (&Resource, &Group)> {
    protected(db.resources.values()).filter_map(move |resource| {
        let group = db.groups.get(&resource.group)?;
        let is_ending = matches!(&group.state, GroupState::Releasing { to, how, .. } if to.is_none() || *how != MoveKind::Live);
        let stays = group.want_online && !is_ending;
        (group.owner == Some(me) && stays).then_some((resource, group))
    })
}

#[derive(Debug)]
struct Guest {
    group: String,
    generation: u64,
    /// Its resource host has reported it paused.
    is_confirmed: bool,
}

/// The held guests, by resource name.
#[derive(Debug, Default)]
pub struct PausedGuests(BTreeMap<String, Guest>);

impl PausedGuests {
    /// The node has dropped out. Returns the guests to pause, each with the generation under which it must be running.
    pub fn hold(&mut self, db: &ClusterDb, me: NodeId, is_open: impl Fn(&str) -> bool) -> Vec<(String, u64)> {
        let mut new = Vec::new();
        for (Resource { name, .. }, group) in pausable(db, me) {
            if is_open(name) && !self.contains(name) {
                let guest =
                    Guest { group: group.name.clone(), generation: group.generation, is_confirmed: false };
                self.0.insert(name.clone(), guest);
                new.push((name.clone(), group.generation));
            }
        }
        new
    }

    /// Takes the host's reply. A guest that could not be paused is released.
    pub fn answered(&mut self, resource: &str, is_paused: bool) {
        match self.0.get_mut(resource) {
            Some(guest) if is_paused => guest.is_confirmed = true,
            _ => self.release(resource),
        }
    }

    pub fn release(&mut self, resource: &str) {
        self.0.remove(resource);
    }

    /// Releases the guests that have been assigned again or stopped, and returns their names.
    pub fn release_stale(&mut self, db: &ClusterDb, me: NodeId) -> Vec<String> {
        let is_stale = |name: &String, guest: &Guest| {
            let is_own = |group: &Group| {
                group.want_online && (group.owner, group.generation) == (Some(me), guest.generation)
            };
            let is_wanted = |of: &Resource| of.want_online && of.group == guest.group;
            !(db.groups.get(&guest.group).is_some_and(is_own)
                && db.resources.get(name).is_some_and(is_wanted))
        };
        let (stale, held): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.0).into_iter().partition(|(name, guest)| is_stale(name, guest));
        self.0 = held;
        stale.into_keys().collect()
    }

    #[must_use]
    pub fn contains(&self, resource: &str) -> bool {
        self.0.contains_key(resource)
    }

    #[must_use]
    pub fn is_paused(&self, resource: &str) -> bool {
        self.0.get(resource).is_some_and(|guest| guest.is_confirmed)
    }

    /// Whether the group has to wait for a host's reply before it adopts its guests.
    #[must_use]
    pub fn is_pausing(&self, group: &str) -> bool {
        self.0.values().any(|guest| guest.group == group && !guest.is_confirmed)
    }

    /// The resources that a host pauses when its lease expires.
    #[must_use]
    pub fn for_lease(&self, db: &ClusterDb, me: NodeId) -> BTreeSet<String> {
        pausable(db, me).map(|(resource, _)| &resource.name).chain(self.0.keys()).cloned().collect()
    }

    /// The generation of each group with a held guest, for the node's report.
    #[must_use]
    pub fn groups(&self) -> BTreeMap<String, u64> {
        self.0.values().map(|guest| (guest.group.clone(), guest.generation)).collect()
    }
}
