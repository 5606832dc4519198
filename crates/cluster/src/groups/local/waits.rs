//! The implicit dependency of a resource on the volumes that hold its files.
//!
//! * A resource is not started while one of its volumes is unavailable. It waits, for any length of time, and that is no failure.
//! * A resource that runs is left alone: its I/O waits for the next coordinator. A service whose volume was taken offline
//!   shows as waiting for it.
//! * A failure during an outage, or before the first thorough poll after it, uses no restart and no failover. That is at most one
//!   free restart for each outage, so a resource with a fault of its own still reaches its limits.
//! * A resource that had failed before the outage was noticed is started again when the volume is back.

use super::LocalGroup;
use super::unit::{Doing, Presence, Trouble, Unit};
use std::collections::BTreeMap;

/// The longest default interval between two thorough polls, in milliseconds.
const IS_ALIVE_MS: u64 = 60_000;
/// Time for such a poll to run and for its result to arrive, in milliseconds.
const POLL_MARGIN_MS: u64 = 15_000;

/// Why a resource may not be started yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// It is not known yet which volumes hold its files.
    Lookup,
    /// Its volumes are back, and this node already starts as many groups as it may.
    Turn,
    /// One of its volumes is unavailable.
    Volume {
        /// Name of the volume.
        name: String,
        /// Completes the sentence "the volume ...".
        why: String,
        /// The volume has worked on other nodes for some time, and not on this one: the group should move.
        stranded: bool,
        /// An administrator has taken the volume offline, so I/O fails instead of waiting.
        is_taken_offline: bool,
    },
}

/// The resources of a group that have to wait, by name.
pub type Waits = BTreeMap<String, Wait>;

impl Wait {
    /// Does it wait for a volume?
    #[must_use]
    pub fn is_volume(&self) -> bool {
        matches!(self, Wait::Volume { .. })
    }

    /// For the status of the resource.
    pub(super) fn text(&self) -> String {
        match self {
            Wait::Lookup => String::new(),
            Wait::Turn => "waits for other groups on this node to start (max_parallel_starts)".into(),
            Wait::Volume { name, why, .. } => format!("waits for volume {name}, which {why}"),
        }
    }
}

impl Unit {
    fn lacks_volume(&self) -> bool {
        self.wait.as_ref().is_some_and(Wait::is_volume)
    }

    /// Can an outage of a volume explain a failure that is reported now?
    pub(super) fn is_excused(&self, now_ms: u64) -> bool {
        self.lacks_volume() || self.excused_until_ms.is_some_and(|until_ms| now_ms < until_ms)
    }

    fn set_wait(&mut self, wait: Option<Wait>, now_ms: u64) {
        let lacked = self.lacks_volume();
        self.wait = wait;
        if self.lacks_volume() {
            // The I/O of a resource can fail before the cluster notices the outage. "Never retry" stays as it was configured.
            if let Some(Trouble::Restart { why, .. } | Trouble::Final { why, retry_at_ms: Some(_), .. }) =
                &self.trouble
            {
                self.trouble = Some(Trouble::Outage { why: why.clone() });
            }
        } else if lacked && !self.is_gone() {
            let poll_ms = self.spec.policy.is_alive_ms.unwrap_or(IS_ALIVE_MS);
            self.excused_until_ms = Some(now_ms.saturating_add(poll_ms).saturating_add(POLL_MARGIN_MS));
            // A script that is stored on the volume can be called again.
            for backoff in [&mut self.ending, &mut self.opening].into_iter().flatten() {
                backoff.again_at_ms = now_ms;
            }
        }
    }
}

impl LocalGroup {
    /// Gives each resource its own wait, or else that of a resource that it cannot do without.
    pub(super) fn spread_waits(&mut self) {
        let mut waits = self.waits.clone();
        loop {
            let lacks = |name: &str| waits.get(name).filter(|wait| wait.is_volume());
            let inherited = |(name, unit): (&String, &Unit)| {
                if lacks(name).is_some() || unit.expr.holds(&|on: &str| lacks(on).is_none()) {
                    return None;
                }
                Some((name.clone(), unit.needs.iter().find_map(|on| lacks(on))?.clone()))
            };
            let more: Vec<(String, Wait)> = self.units.iter().filter_map(inherited).collect();
            if more.is_empty() {
                break;
            }
            waits.extend(more);
        }
        for (name, unit) in &mut self.units {
            unit.set_wait(waits.remove(name), self.now.now_ms);
        }
    }

    /// What keeps a resource from starting that should start and does not run.
    pub(super) fn held_by<'a>(&self, unit: &'a Unit) -> Option<&'a Wait> {
        let is_down = match unit.presence {
            Presence::Here | Presence::Asked { expected: true } => false,
            Presence::Asked { expected: false } | Presence::Gone => true,
            // A resource that ran here and cannot be terminated has a worse problem to show.
            Presence::Dirty => unit.initial || (unit.ending.is_none() && unit.opening.is_none()),
        };
        let may_start = matches!(unit.trouble, None | Some(Trouble::Outage { .. } | Trouble::Restart { .. }));
        let is_due = is_down && may_start && self.starts() && self.wanted(unit);
        let holds = |wait: &&Wait| match wait {
            Wait::Lookup => false,
            Wait::Turn => unit.doing() != Some(Doing::Online),
            Wait::Volume { .. } => true,
        };
        unit.wait.as_ref().filter(|wait| is_due && holds(wait))
    }

    /// The volume that was taken from under a running service. A VM's state is that of its guest.
    pub(super) fn cut_off_by<'a>(&self, unit: &'a Unit) -> Option<&'a Wait> {
        let is_serving = unit.presence == Presence::Here && self.wanted(unit) && !unit.spec.is_machine();
        unit.wait
            .as_ref()
            .filter(|wait| is_serving && matches!(wait, Wait::Volume { is_taken_offline: true, .. }))
    }

    /// Why the resource has to go to another node, if it has.
    pub(super) fn stranded(&self, unit: &Unit) -> Option<String> {
        match self.held_by(unit).filter(|_| unit.is_gone())? {
            Wait::Volume { name, why, stranded: true, .. } => {
                Some(format!("volume {name} {why}, although other nodes have it"))
            }
            Wait::Volume { .. } | Wait::Lookup | Wait::Turn => None,
        }
    }

    /// Does a resource that should work wait for a volume?
    #[must_use]
    pub fn waits_for_volume(&self) -> bool {
        self.units
            .values()
            .any(|unit| self.held_by(unit).or(self.cut_off_by(unit)).is_some_and(Wait::is_volume))
    }

    /// Does a resource that should start wait for a volume, or for its turn after that?
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.units.values().any(|unit| self.held_by(unit).is_some())
    }

    /// The waits to hand in next. When a volume comes back, its groups must not all start at once: a group that was held takes one
    /// of the `free` places of its node, or waits for its turn.
    #[must_use]
    pub fn in_turn(&self, waits: Waits, free: &mut usize) -> Waits {
        if !self.is_held() || waits.values().any(Wait::is_volume) {
            return waits;
        }
        if *free == 0 {
            return self.units.keys().map(|name| (name.clone(), Wait::Turn)).collect();
        }
        *free -= 1;
        waits
    }

    /// The waits as they were handed in last.
    #[must_use]
    pub fn waits(&self) -> &Waits {
        &self.waits
    }
}
