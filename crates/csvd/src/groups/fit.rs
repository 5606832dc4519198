//! Checks which VMs and services this node can run, for its report.

use crate::node::{Callback, LocalNode};
use csv_cluster::db::{ClusterDb, Resource, VolumeState};
use csv_cluster::groups::fit::{CPU_MODELS, Fit, MACHINE_TYPES};
use csv_vm::files::{Location, Locator};
use csv_vm::fit::{self, Host, Need};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const READ_DEFINITIONS_EVERY: Duration = Duration::from_secs(30);
/// Limits the work while the database changes all the time.
const PAUSE: Duration = Duration::from_millis(20);
/// Further VMs that cannot run here are detected when they are started.
const LACKS_MAX: usize = 1000;

/// The needs of a VM in one revision.
#[derive(Debug)]
struct Needs {
    revision: u64,
    needs: Vec<Need>,
}

/// What only the file systems know. Reading it can hang, so that has its own thread.
#[derive(Debug, Default)]
struct Files {
    missing: BTreeSet<PathBuf>,
    /// The needs of libvirt guests, by name.
    domains: BTreeMap<String, Vec<Need>>,
}

#[derive(Debug, Default)]
pub(crate) struct FitWatch {
    report: Mutex<Option<Fit>>,
    /// Of built-in VMs, by name.
    machines: Mutex<BTreeMap<String, Needs>>,
    files: Mutex<Files>,
}

impl FitWatch {
    pub(crate) fn report(&self) -> Option<Fit> {
        self.report.lock().clone()
    }

    fn check(&self, db: &ClusterDb, me: &str) -> Fit {
        let (files, mut machines) = (self.files.lock(), self.machines.lock());
        let mut peers = db.nodes.values().filter(|node| node.name != me);
        let mut host = Host {
            cpu_models: CPU_MODELS.key(me).get(db).flatten(),
            machine_types: MACHINE_TYPES.key(me).get(db).flatten(),
            has_peer_with_kvm: peers.any(|node| CPU_MODELS.key(&node.name).get(db).flatten().is_some()),
            missing_files: files.missing.clone(),
            ..Host::default()
        };
        machines.retain(|name, known| db.resources.get(name).is_some_and(|vm| vm.revision == known.revision));
        let (mut report, mut count) = (Fit { has_kvm: fit::has_kvm(), ..Fit::default() }, 0);
        for vm in db.resources.values() {
            report.revision = report.revision.max(vm.revision);
            let read = || Needs { revision: vm.revision, needs: fit::needs_of_machine(&vm.properties) };
            let why = if vm.is_machine() {
                let needs = files.domains.get(&vm.name);
                host.obstacle(
                    needs.unwrap_or_else(|| &machines.entry(vm.name.clone()).or_insert_with(read).needs),
                )
            } else {
                let missing = csv_resource_host::types::missing_program(&vm.kind, &vm.properties);
                missing.map(|(name, package)| format!("has no {name} (package {package})"))
            };
            if let Some(why) = why.filter(|_| count < LACKS_MAX) {
                count += 1;
                report.lacks.entry(why).or_default().insert(vm.name.clone());
            }
        }
        report
    }

    /// The files that VMs need outside the volumes, except those on a disk that moves with its VM.
    fn local_files(&self, node: &LocalNode) -> Vec<PathBuf> {
        let db = node.db.read();
        let mounts = db
            .resources
            .values()
            .filter(|of| of.kind == "PhysicalDisk")
            .filter_map(|disk| disk.properties.get("mount"));
        let shared = Vec::from_iter(mounts.map(PathBuf::from).chain([node.config.mount_dir.clone()]));
        drop(db);
        let machines = self.machines.lock();
        let files = machines
            .values()
            .flat_map(|vm| &vm.needs)
            .filter_map(|need| if let Need::File(path) = need { Some(path) } else { None });
        files.filter(|path| !shared.iter().any(|root| path.starts_with(root))).cloned().collect()
    }
}

pub(crate) async fn watch(node: LocalNode, fit: Arc<FitWatch>, report_changed: Callback) {
    let (thread, own) = (std::thread::Builder::new().name("vm-files".into()), (node.clone(), fit.clone()));
    if let Err(error) = thread.spawn(move || watch_files(&own.0, &own.1)) {
        tracing::warn!(%error, "cannot check the files of VMs");
    }
    let mut changes = node.db.changes();
    while !node.is_stopping() {
        let report = fit.check(&node.db.read(), &node.config.node);
        *fit.report.lock() = Some(report);
        report_changed();
        tokio::time::sleep(PAUSE).await;
        let _due = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
    }
}

fn watch_files(node: &LocalNode, watch: &FitWatch) {
    let mut read = None::<(Instant, Vec<u64>)>;
    while !node.is_stopping() {
        let db = node.db.read();
        let volumes = db
            .volumes
            .values()
            .map(|volume| (volume.name.clone(), volume.state == VolumeState::Online))
            .collect();
        let is_domain = |of: &&Resource| of.is_machine() && of.properties.contains_key("definition");
        let domains = Vec::from_iter(db.resources.values().filter(is_domain).cloned());
        drop(db);
        let locator = Locator::new(&node.config.mount_dir, &volumes, &|_| {});
        let is_missing = |path: &PathBuf| matches!(locator.locate(path), Location::Local(real) if !real.try_exists().unwrap_or(true));
        let missing = watch.local_files(node).into_iter().filter(is_missing).collect();
        watch.files.lock().missing = missing;
        let revisions = Vec::from_iter(domains.iter().map(|vm| vm.revision));
        // A lack that is remedied by an edit of the definition must not outlast the next start.
        let is_lacking = watch
            .report()
            .is_some_and(|fit| domains.iter().any(|vm| fit.lacks.values().any(|vms| vms.contains(&vm.name))));
        if is_lacking
            || read.as_ref().is_none_or(|(at, of)| at.elapsed() >= READ_DEFINITIONS_EVERY || *of != revisions)
        {
            let needs = |vm: &Resource| {
                fit::needs_of_domain(&locator.definition(&vm.kind, &vm.properties).unwrap_or_default())
            };
            let domains = domains.iter().map(|vm| (vm.name.clone(), needs(vm))).collect();
            watch.files.lock().domains = domains;
            read = Some((Instant::now(), revisions));
        }
        std::thread::sleep(CHECK_EVERY);
    }
}
