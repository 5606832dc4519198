//! Which stopped VMs have a saved guest. Only their files show that.

use crate::names;
use crate::watched::Watched;
use csv_cluster::db::{ClusterDb, Resource};
use csv_tasks::config::edits;
use csv_tasks::node::paths;
use csv_vm::files::Locator;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// By VM, the properties with which its guest was saved. `None` if its disks have changed since, so that it cannot resume.
pub(crate) type Saved = BTreeMap<String, Option<BTreeMap<String, String>>>;

#[derive(Debug, Default)]
pub(crate) struct SavedGuests(Arc<Watched<Saved>>);

impl SavedGuests {
    pub(crate) fn get(&self, db: &ClusterDb, mount_dir: &Path) -> Arc<Saved> {
        let is_stopped = |vm: &&Resource| vm.kind == names::MACHINE && !edits::is_active(db, vm);
        let stopped = Vec::from_iter(names::machines(db).filter(is_stopped));
        if stopped.is_empty() {
            return Arc::default();
        }
        let (volumes, mount_dir) = (paths::readable(db), mount_dir.to_owned());
        self.0.get(&stopped, move |vms| {
            let locator = Locator::new(&mount_dir, &volumes, &|_| {});
            let saved = |vm: &Resource| {
                let properties = locator.visit_saved(&vm.name, &vm.kind, &vm.properties)?;
                let resumes = !locator.is_saved_state_outdated(&vm.name, &vm.properties);
                Some((vm.name.clone(), resumes.then(|| csv_vm::qemu::effective(&properties, &vm.properties))))
            };
            vms.iter().filter_map(saved).collect()
        })
    }

    pub(crate) fn invalidate(&self) {
        self.0.invalidate();
    }
}
