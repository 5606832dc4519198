//! Assembles this node's report for its heartbeats.

use super::load::Load;
use crate::groups::Groups;
use crate::groups::fit::FitWatch;
use crate::node::{LocalNode, Reports};
use crate::volumes::{LocalVolume, Volumes};
use csv_cluster::failover::NodeReport;
use std::sync::Arc;

/// systemd-logind creates it for `shutdown -r +1` and the like.
const SCHEDULED_SHUTDOWN: &str = "/run/systemd/shutdown/scheduled";

pub(crate) struct Reporter {
    pub(crate) node: LocalNode,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) fit: Arc<FitWatch>,
    pub(crate) load: Arc<Load>,
    pub(crate) reports: Arc<Reports>,
    /// Wakes the manager.
    pub(crate) planning: Arc<tokio::sync::Notify>,
}

impl Reporter {
    pub(crate) fn update(&self) {
        let volumes = self.volumes.all();
        let told = |local: &Arc<LocalVolume>| Some((local.name.clone(), local.agent.first_report()?));
        let seen = self.load.get();
        let report = NodeReport {
            incarnation: self.node.incarnation(),
            volumes: volumes.iter().filter_map(told).collect(),
            load: seen.cpu_permille / 10,
            cpus: seen.cpus,
            memory_mib: self.node.config.memory_mib.unwrap_or_else(|| seen.for_machines_mib()),
            memory_used_mib: seen.used_mib,
            cpu_permille: seen.cpu_permille,
            system_disk: seen.system_disk,
            clock_offset_ms: seen.clock_offset_ms,
            fit: self.fit.report(),
            is_reboot_pending: std::path::Path::new(SCHEDULED_SHUTDOWN).exists(),
            ..self.groups.report()
        };
        self.reports.set_own(report);
        self.planning.notify_one();
    }
}
