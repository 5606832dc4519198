//! LUNs that appear after their volume has started: a disk that was connected later, a repaired path, or a slow multipath at boot.
//!
//! csvfs uses the LUN that it finds at its start. So one without a LUN, which cannot be the coordinator, is replaced gracefully under a new
//! agent, and open files survive (decision 035).

use super::reconcile::Reconciler;
use super::{LocalVolume, copies};
use csv_cluster::failover::{PathState, VolumeReport};
use csv_types::VolumeId;
use csv_types::admin::Request;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Limits the restarts of a csvfs that finds no LUN although there is one.
const RESTART_EVERY: Duration = Duration::from_secs(60);
/// For csvfs to write its data back before it exits.
const RENEW_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Arrivals(Mutex<Past>);

#[derive(Debug, Default)]
struct Past {
    scanned: Option<Instant>,
    restarted: BTreeMap<String, Instant>,
}

impl Past {
    fn is_due(&mut self, now: Instant) -> bool {
        let due = self.scanned.is_none_or(|at| now.duration_since(at) >= CHECK_EVERY);
        if due {
            self.scanned = Some(now);
        }
        due
    }

    fn may_restart(&self, name: &str, now: Instant) -> bool {
        self.restarted.get(name).is_none_or(|at| now.duration_since(*at) >= RESTART_EVERY)
    }
}

/// Whether csvfs runs and has found no LUN.
fn found_none(report: &VolumeReport) -> bool {
    report.csvfs && report.path == PathState::None
}

impl Reconciler {
    /// Returns the volumes whose LUN has appeared. Their agents have ended, and must be restarted. Blocks.
    pub(crate) fn find_arrived(&self, wanted: &BTreeMap<String, VolumeId>) -> BTreeSet<String> {
        if self.node.quorum.is_starting()
            || self.node.quorum.cut_off().is_some()
            || !self.arrivals.0.lock().is_due(Instant::now())
        {
            return BTreeSet::new();
        }
        let lacking: Vec<(Arc<LocalVolume>, VolumeId)> = self
            .volumes
            .all()
            .into_iter()
            .filter(|local| local.device.is_none() || found_none(&local.agent.report()))
            .filter_map(|local| wanted.get(&local.name).map(|id| (local.clone(), *id)))
            .collect();
        let has_none = |local: &LocalVolume| local.device.is_none() || local.agent.wrong_disk().is_some();
        let unknown: Vec<(String, VolumeId)> = lacking
            .iter()
            .filter(|(local, _)| has_none(local))
            .map(|(local, id)| (local.name.clone(), *id))
            .collect();
        let found = if !unknown.is_empty() && self.volumes.scanner.is_due(&self.node.config) {
            self.volumes.scanner.find(&self.node.config, &unknown)
        } else {
            // A configured device needs no scan, and a repair may have rewritten its label.
            let configured = unknown.iter().filter_map(|(name, id)| {
                let device = self.node.config.luns.get(name)?;
                self.volumes.scanner.carries(device, *id).then(|| (name.clone(), device.clone()))
            });
            configured.collect()
        };
        let mut arrived = BTreeSet::new();
        for (local, id) in lacking {
            let device = match &local.device {
                Some(device) if !has_none(&local) => {
                    Some(device).filter(|device| self.volumes.scanner.carries(device, id))
                }
                Some(_) | None => found.get(&local.name),
            };
            if let Some(device) = device.cloned()
                && copies::is_lun(&self.node, &self.links.reports, &local.name, &device)
                && self.use_now(&local, &device)
            {
                arrived.insert(local.name.clone());
            }
        }
        arrived
    }

    /// Returns whether the agent has ended.
    fn use_now(&self, local: &LocalVolume, device: &Path) -> bool {
        let name = &local.name;
        {
            let mut past = self.arrivals.0.lock();
            if !past.may_restart(name, Instant::now()) {
                return false;
            }
            past.restarted.insert(name.clone(), Instant::now());
        }
        // Its agent would start the next one without the LUN.
        local.agent.end();
        let found = format!("the LUN of {name} is now available ({})", device.display());
        let renewal = Request::Renew { volume: name.clone() };
        let renewed = match local.csvfs.pid() {
            Some(_) => local.csvfs.ask(&renewal, RENEW_LIMIT).map(drop),
            None => Ok(()),
        };
        let text = match renewed {
            Ok(()) => format!("{found}; the next csvfs will use it"),
            Err(error) => {
                let again_s = RESTART_EVERY.as_secs();
                format!("{found}, but csvfs cannot be replaced yet: {error}. Retrying in {again_s} s")
            }
        };
        self.node.event(name, "lun-found", text);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_csvfs_without_a_lun_is_started_anew_and_not_all_the_time() {
        let report = |csvfs, path| VolumeReport { csvfs, path, ..VolumeReport::default() };
        assert!(found_none(&report(true, PathState::None)));
        assert!(!found_none(&report(false, PathState::None)), "it has not looked yet");
        assert!(!found_none(&report(true, PathState::Failed)), "csvfs looks at that one itself");
        assert!(!found_none(&report(true, PathState::Good)));

        let (start, mut past) = (Instant::now(), Past::default());
        assert!(past.is_due(start));
        assert!(!past.is_due(start + CHECK_EVERY / 2));
        assert!(past.is_due(start + CHECK_EVERY));
        past.restarted.insert("Volume1".into(), start);
        assert!(!past.may_restart("Volume1", start + RESTART_EVERY / 2));
        assert!(past.may_restart("Volume1", start + RESTART_EVERY) && past.may_restart("Volume2", start));
    }
}
