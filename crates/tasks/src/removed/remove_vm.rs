//! Removes a stopped VM together with the files that it writes. CD images and backing files are kept.

use crate::config::edits;
use crate::config::edits::named_vm;
use crate::config::site_records::{Origin, TestVm, VmRecord};
use crate::node::paths;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::sites::passes;
use crate::vms::usage;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::{Access, Claim, ClusterDb, Resource};
use csv_file_helper::files::{Intent, Operation, OwnFile, User, VmFilesJob};
use csv_vm::vm_copy;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveVm {
    name: String,
    id: uuid::Uuid,
    files: Vec<OwnFile>,
    paths: Vec<Claim>,
    /// The copies of backing files that a failover has made for it. One that has other users is kept.
    #[serde(default)]
    more: Vec<std::path::PathBuf>,
    /// For the end of a test, the files that it has created. Other disks are kept.
    #[serde(default)]
    created: Option<Vec<OwnFile>>,
}

impl RemoveVm {
    pub fn new(db: &ClusterDb, name: &str) -> Result<RemoveVm> {
        let vm = named_vm(db, name)?;
        edits::removal(db, vm)?;
        let id = db.vm_id(vm);
        let more = TestVm::of(db, id).map(|test| test.backing_files);
        let more = more.or(Origin::of(db, id).map(|origin| origin.backing_files)).unwrap_or_default();
        Ok(RemoveVm { name: name.to_owned(), id, files: Vec::new(), paths: Vec::new(), more, created: None })
    }

    /// Deletes only what a test failover has created.
    pub fn of_test(db: &ClusterDb, name: &str) -> Result<RemoveVm> {
        let removal = RemoveVm::new(db, name)?;
        let test = TestVm::of(db, removal.id)
            .ok_or_else(|| Problem::conflict(format!("{name} is no longer the copy of a test")))?;
        Ok(RemoveVm { created: Some(test.files), ..removal })
    }

    /// Leaves out the files that the test has not created, and that its VM does not create itself.
    fn keep_foreign(&mut self, task: &Running, vm: &Resource) {
        let Some(created) = &self.created else { return };
        let mut own = vm_copy::saved_files(&vm.name, &vm.kind, &vm.properties);
        own.extend(self.more.iter().cloned());
        // A first start creates the UEFI variables beside the disk, and an edit replaces a definition.
        own.extend(created.iter().map(|file| format!("{}.nvram", file.path.display()).into()));
        own.extend(
            vm.properties
                .get("definition")
                .map(std::path::PathBuf::from)
                .filter(|path| created.iter().any(|file| file.path == *path)),
        );
        let foreign = self.files.extract_if(.., |file| !created.contains(file) && !own.contains(&file.path));
        task.note(Vec::from_iter(foreign.map(|file| {
            format!("warning: {} was kept, because the test has not created it", file.path.display())
        })));
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        let job = VmFilesJob::Own {
            vm: named_vm(&db, &self.name)?.clone(),
            more: self.more.clone(),
            mark: self.id,
            volumes: paths::readable(&db),
        };
        self.files = in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)?;
        self.keep_foreign(task, named_vm(&db, &self.name)?);
        for file in &self.files {
            let (volume, path) = paths::locate(task, &db, &file.path.to_string_lossy())?;
            self.paths.push(Claim::path(&volume, &path, Access::Remove));
        }
        Ok(Flow::Next)
    }

    fn remove(&mut self, task: &Running) -> Result<Flow> {
        let volumes = std::collections::BTreeSet::from_iter(self.paths.iter().filter_map(Claim::volume));
        let files = self.files.iter().map(|file| file.path.clone()).collect();
        let usage = usage::others_of(task, &self.name, files, Intent::Delete, &Vec::from_iter(volumes))?;
        // The snapshots of a move between sites have their own copies of the backing files.
        let db = task.node().fresh_db()?;
        let failbacks = passes::names(task, &db, self.id)?;
        let is_failback = |user: &User| matches!(user, User::Snapshot(name) if failbacks.contains(name));
        let mut usage = usage.without(|user| *user == User::Backing(self.name.clone()) || is_failback(user));
        for file in &self.more {
            if usage.users.remove(file).is_some() {
                self.files.retain(|own| own.path != *file);
            }
        }
        usage.check()?;
        task.commit_with(edits::removal(&db, named_vm(&db, &self.name)?)?);
        Ok(Flow::Next)
    }

    fn delete(&mut self, task: &Running) -> Result<Flow> {
        let job = VmFilesJob::Delete {
            files: self.files.clone(),
            mark: self.id,
            volumes: paths::readable(&*task.node().fresh_db()?),
        };
        in_helper::<()>(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)?;
        let released = passes::release_replicas(task, &*task.node().db()?, self.id);
        task.note(
            released.err().map(|problem| format!("warning: its replicas are still held: {}", problem.detail)),
        );
        task.set_result(
            json!({ "name": self.name, "deleted": Vec::from_iter(self.files.iter().map(|file| &file.path)) }),
        );
        Ok(Flow::Next)
    }
}

impl Kind for RemoveVm {
    const NAME: &'static str = "remove-vm";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("plan", Self::plan),
        Step::undoable("remove", Self::remove),
        Step::required("delete", Self::delete),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Remove {} with its disks", self.name)
    }

    fn claims(&self) -> Vec<Claim> {
        [Claim::Vm(self.name.clone())].into_iter().chain(self.paths.clone()).collect()
    }
}
