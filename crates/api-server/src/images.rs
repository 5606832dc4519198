//! Alerts about the disk images of VMs: one that is on no cluster volume, and one that was deleted or replaced while its VM runs.
//!
//! Every node checks the images through its own mounts, when alerts are asked for.

mod flaws;
mod replaced;

use crate::names;
use crate::watched::Watched;
use csv_api_client::model::{Alert, AlertKind, Severity};
use csv_cluster::db::{ClusterDb, Resource};
use csv_vm::reply::GuestStatus;
use flaws::{Finding, Flaw};
use parking_lot::Mutex;
use replaced::OpenImages;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct ImageWatch {
    findings: Arc<Watched<Vec<Finding>>>,
    /// By VM. Only the running check uses it.
    open: Arc<Mutex<BTreeMap<String, OpenImages>>>,
}

impl ImageWatch {
    /// `status` runs that verb of a VM.
    pub(crate) fn alerts(
        &self,
        db: &Arc<ClusterDb>,
        mount_dir: &Path,
        status: impl Fn(&str) -> Option<GuestStatus> + Send + 'static,
    ) -> Vec<Alert> {
        let vms = Vec::from_iter(names::machines(db));
        if vms.is_empty() {
            return Vec::new();
        }
        let (open, own_db, mount_dir) = (self.open.clone(), db.clone(), mount_dir.to_owned());
        let findings = self.findings.get(&vms, move |vms| {
            let mut open = open.lock();
            open.retain(|name, _| own_db.resources.contains_key(name));
            let check = |vm: &Resource| {
                flaws::check_running(
                    &own_db,
                    &mount_dir,
                    vm,
                    open.entry(vm.name.clone()).or_default(),
                    &status,
                )
            };
            vms.iter().flat_map(check).collect()
        });
        findings.iter().filter(|finding| db.resources.contains_key(&finding.vm)).map(alert).collect()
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
    let command = flaws::may_change_disks(command).then(|| command.clone())?;
    let finding = find_briefly(node, move |db, mount_dir| flaws::warning(db, mount_dir, &command))?;
    Some(format!("warning: {}. {}", finding.text(), finding.next()))
}

/// A disk without which one of these running VMs would not start again. One on a volume that hangs is none: the start waits for it.
pub(crate) fn start_obstacle(node: &dyn crate::Backend, vms: Vec<Resource>) -> Option<String> {
    find_briefly(node, move |db, mount_dir| {
        let mut findings = vms.iter().flat_map(|vm| flaws::check(db, mount_dir, vm));
        let Some(finding) = findings.find(|finding| matches!(finding.flaw, Flaw::Missing | Flaw::Offline))
        else {
            return vms.iter().find_map(|vm| flaws::start_refusal(db, mount_dir, vm));
        };
        let is = if finding.flaw == Flaw::Missing {
            "does not exist"
        } else {
            "is on a volume that was taken offline"
        };
        Some(format!("the disk {} of {} {is}", finding.paths.first()?.display(), finding.vm))
    })
}

/// The images that only a running guest still has, because they were deleted, renamed or replaced.
pub(crate) fn lost_at_stop(node: &Arc<dyn crate::Backend>, vm: Resource) -> Option<Finding> {
    let own = node.clone();
    find_briefly(&**node, move |db, mount_dir| {
        let status = |name: &str| own.guest_status(name);
        let findings = flaws::check_running(db, mount_dir, &vm, &mut OpenImages::default(), status);
        findings.into_iter().find(|finding| finding.flaw == Flaw::Missing)
    })
}

fn find_briefly<T: Send + 'static>(
    node: &dyn crate::Backend,
    find: impl FnOnce(&ClusterDb, &Path) -> Option<T> + Send + 'static,
) -> Option<T> {
    const LIMIT: Duration = Duration::from_secs(2);
    // More than the commands that run at once, so that only checks that hang use them up.
    static CHECKS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(64);
    let permit = CHECKS.try_acquire().ok()?;
    let (db, mount_dir) = (node.db().ok()?, node.config().mount_dir.clone());
    let (sender, receiver) = std::sync::mpsc::channel();
    let check = move || {
        let _permit = permit;
        sender.send(find(&db, &mount_dir)).is_ok()
    };
    std::thread::Builder::new().name("api-images".into()).spawn(check).ok()?;
    receiver.recv_timeout(LIMIT).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn the_alert_for_a_disk_on_no_volume_follows_the_configuration() {
        let (mut bed, watch) = (Bed::nodes(2), ImageWatch::default());
        bed.volume("A", 1);
        bed.machine("vm", 1);
        let mut kinds = |disk: &str| {
            bed.db.resources.get_mut("vm").unwrap().properties.insert("disk".into(), disk.into());
            let (db, mount_dir) = (Arc::new(bed.db.clone()), Path::new("/no/cs"));
            watch.alerts(&db, mount_dir, |_| None);
            // On a busy host the check can take longer than a request waits.
            watch.findings.await_check();
            watch.alerts(&db, mount_dir, |_| None).iter().map(|alert| alert.kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds("/no/cs/web.img"), [AlertKind::DiskNotShared]);
        assert_eq!(kinds("/no/cs/A/web.img"), []);
    }
}
