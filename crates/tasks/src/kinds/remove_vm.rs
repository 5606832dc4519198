//! Removes a stopped VM together with the files that it writes. CD images and backing files are kept.

use super::{Kind, Step};
use crate::edits::{self, named_vm};
use crate::machine::Flow;
use crate::sites::give_back;
use crate::sites::records::{Origin, TestVm, VmRecord};
use crate::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Result, Running, paths, usage};
use csv_cluster::db::{Access, Claim, ClusterDb};
use csv_file_helper::files::{Intent, Operation, OwnFile, User, VmFilesJob};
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
}

impl RemoveVm {
    pub fn new(db: &ClusterDb, name: &str) -> Result<RemoveVm> {
        let vm = named_vm(db, name)?;
        edits::removal(db, vm)?;
        let id = db.vm_id(vm);
        let more = TestVm::of(db, id).map(|test| test.backing_files);
        let more = more.or(Origin::of(db, id).map(|origin| origin.backing_files)).unwrap_or_default();
        Ok(RemoveVm { name: name.to_owned(), id, files: Vec::new(), paths: Vec::new(), more })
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
        // The snapshots of a failback have their own copies of the backing files.
        let db = task.node().fresh_db()?;
        let failbacks = give_back::snapshot_names(task, &db, self.id)?;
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
