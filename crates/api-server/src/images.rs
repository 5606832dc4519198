//! Alerts about the disk images of VMs: one that is on no cluster volume, and one that was deleted or replaced while its VM runs.
//!
//! Every node checks the images through its own mounts, when alerts are asked for. A volume can block, so the check runs in a thread,
//! one at a time, and a request gets the newest result after a short wait.

mod flaws;
mod replaced;

use crate::names;
use csv_api_client::model::{Alert, AlertKind, Severity};
use csv_cluster::db::{ClusterDb, Resource};
use csv_vm::reply::GuestStatus;
use flaws::{Finding, Flaw};
use parking_lot::{Condvar, Mutex};
use replaced::OpenImages;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A result that is younger is used again, unless a VM has changed.
const FRESH: Duration = Duration::from_secs(1);
/// Requests wait for a check until this long after it began.
const WAIT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct ImageWatch {
    state: Mutex<State>,
    checked: Condvar,
    /// By VM. Only the running check uses it.
    open: Mutex<BTreeMap<String, OpenImages>>,
}

#[derive(Debug, Default)]
struct State {
    /// When the check that is running began.
    running: Option<Instant>,
    last: Option<Checked>,
}

#[derive(Debug)]
struct Checked {
    at: Instant,
    vms: Vec<Resource>,
    findings: Vec<Finding>,
}

impl ImageWatch {
    /// `status` runs that verb of a VM.
    pub(crate) fn alerts(
        self: &Arc<Self>,
        db: &Arc<ClusterDb>,
        mount_dir: &Path,
        status: impl Fn(&str) -> Option<GuestStatus> + Send + 'static,
    ) -> Vec<Alert> {
        if names::machines(db).next().is_none() {
            return Vec::new();
        }
        let mut state = self.state.lock();
        let is_fresh = |last: &Checked| last.at.elapsed() < FRESH && last.vms.iter().eq(names::machines(db));
        if state.running.is_none() && !state.last.as_ref().is_some_and(is_fresh) {
            state.running = self.start(db.clone(), mount_dir.to_owned(), status).then(Instant::now);
        }
        if let Some(began) = state.running {
            self.checked.wait_while_until(&mut state, |state| state.running.is_some(), began + WAIT);
        }
        let findings = state.last.iter().flat_map(|last| &last.findings);
        findings.filter(|finding| db.resources.contains_key(&finding.vm)).map(alert).collect()
    }

    fn start(
        self: &Arc<Self>,
        db: Arc<ClusterDb>,
        mount_dir: PathBuf,
        status: impl Fn(&str) -> Option<GuestStatus> + Send + 'static,
    ) -> bool {
        let watch = self.clone();
        let check = move || {
            let vms: Vec<Resource> = names::machines(&db).cloned().collect();
            let (mut open, mut findings) = (watch.open.lock(), Vec::new());
            open.retain(|name, _| db.resources.contains_key(name));
            for vm in &vms {
                let open = open.entry(vm.name.clone()).or_default();
                findings.extend(flaws::check_running(&db, &mount_dir, vm, open, &status));
            }
            drop(open);
            *watch.state.lock() =
                State { running: None, last: Some(Checked { at: Instant::now(), vms, findings }) };
            watch.checked.notify_all();
        };
        std::thread::Builder::new().name("api-images".into()).spawn(check).is_ok()
    }
}

fn alert(finding: &Finding) -> Alert {
    let (kind, severity) = match finding.flaw {
        Flaw::Missing => (AlertKind::ImageDeleted, Severity::Error),
        Flaw::NotShared => (AlertKind::DiskNotShared, Severity::Warning),
        Flaw::MissingCd => (AlertKind::CdMissing, Severity::Warning),
        Flaw::Offline => (AlertKind::VmStorageOffline, Severity::Error),
    };
    let (subject, next) = (finding.vm.clone(), finding.next().to_owned());
    Alert { kind, subject, severity, text: finding.text(), next, pending: false }
}

/// The warning for an accepted command that has given a VM a disk on no cluster volume. A volume without a coordinator blocks;
/// the alert covers what is not found in time.
pub(crate) fn warning(node: &dyn crate::Backend, command: &csv_cluster::db::Command) -> Option<String> {
    const LIMIT: Duration = Duration::from_secs(2);
    static CHECKS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(8);
    let permit = flaws::may_change_disks(command).then(|| CHECKS.try_acquire())?.ok()?;
    let (db, mount_dir, command) = (node.db().ok()?, node.config().mount_dir.clone(), command.clone());
    let (sender, receiver) = std::sync::mpsc::channel();
    let check = move || {
        let _permit = permit;
        sender.send(flaws::warning(&db, &mount_dir, &command)).is_ok()
    };
    std::thread::Builder::new().name("api-images".into()).spawn(check).ok()?;
    let finding = receiver.recv_timeout(LIMIT).ok()??;
    Some(format!("warning: {}. {}", finding.text(), finding.next()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_node_tools::testbed::Bed;

    #[test]
    fn the_alert_for_a_disk_on_no_volume_follows_the_configuration() {
        let (mut bed, watch) = (Bed::nodes(2), Arc::new(ImageWatch::default()));
        bed.volume("A", 1);
        bed.machine("vm", 1);
        let mut kinds = |disk: &str| {
            bed.db.resources.get_mut("vm").unwrap().properties.insert("disk".into(), disk.into());
            let (db, mount_dir) = (Arc::new(bed.db.clone()), Path::new("/no/cs"));
            watch.alerts(&db, mount_dir, |_| None);
            // On a busy host the check can take longer than a request waits.
            watch.checked.wait_while(&mut watch.state.lock(), |state| state.running.is_some());
            watch.alerts(&db, mount_dir, |_| None).iter().map(|alert| alert.kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds("/no/cs/web.img"), [AlertKind::DiskNotShared]);
        assert_eq!(kinds("/no/cs/A/web.img"), []);
    }
}
