//! Turns a stopped VM into a template, or back. Its disks are protected before it counts as one, and released after it no longer does.

use super::undo;
use super::usage;
use super::vm_disks::Guest;
use super::vm_snapshots;
use crate::config::edits::{check_stopped, named_vm};
use crate::config::templates;
use crate::node::paths;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::{Access, Claim, ClusterDb, Command, ResourceChange};
use csv_file_helper::files::{Intent, User};
use csv_types::groups::TEMPLATE;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;

#[derive(Debug, Serialize, Deserialize)]
pub struct MakeTemplate {
    name: String,
    is_on: bool,
    /// Each with its volume.
    files: Vec<(String, String)>,
}

impl MakeTemplate {
    pub fn new(db: &ClusterDb, name: &str, is_on: bool) -> Result<MakeTemplate> {
        let vm = named_vm(db, name)?;
        check_stopped(db, vm).map(|()| MakeTemplate { name: vm.name.clone(), is_on, files: Vec::new() })
    }

    fn paths(&self, task: &Running) -> Vec<PathBuf> {
        self.files.iter().map(|(volume, path)| paths::absolute(task, volume, path)).collect()
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let guest = Guest::fresh(task, &self.name)?;
        let Guest { db, vm, .. } = &guest;
        check_stopped(db, vm)?;
        // Another request has been faster. An undo must not release its disks.
        if vm.is_template() == self.is_on {
            return Ok(Flow::Done);
        }
        self.is_on.then(|| guest.check_not_saved()).transpose()?;
        let files = if self.is_on {
            templates::disks(&vm_snapshots::describe(task, db, vm)?.0).into_iter().cloned().collect()
        } else {
            let own = undo::files_of(task, vm, paths::readable(db))?;
            let lacking = own
                .unavailable
                .first()
                .map(|path| format!("{} is on a volume that is unavailable", path.display()));
            lacking.map_or(Ok(Vec::from_iter(own.files.into_values())), |detail| {
                Err(Problem::conflict(detail))
            })?
        };
        self.files = files.iter().map(|file| paths::locate_file(task, db, file)).collect::<Result<_>>()?;
        Ok(Flow::Next)
    }

    fn protect(&mut self, task: &Running) -> Result<Flow> {
        if self.is_on {
            let volumes = BTreeSet::from_iter(self.files.iter().map(|(volume, _)| volume.as_str()));
            // The mark stops only new writers, so the search for others comes after it.
            templates::protect(task, self.paths(task), true)?;
            let users = usage::others_of(
                task,
                &self.name,
                self.paths(task),
                Intent::Overwrite,
                &Vec::from_iter(volumes),
            )?;
            users.without(|user| matches!(user, User::Backing(_) | User::Snapshot(_))).check()?;
        }
        let properties = [(TEMPLATE.to_owned(), self.is_on.then(|| "true".to_owned()))].into();
        let change = ResourceChange { properties, ..Default::default() };
        let commands = [Command::ResourceSet { name: self.name.clone(), change }];
        crate::config::edits::rehearse(&*task.node().fresh_db()?, &commands)?;
        task.commit_with(commands);
        Ok(Flow::Next)
    }

    fn release_if(&self, task: &Running, is_needed: bool) -> Result<Flow> {
        if is_needed && !self.files.is_empty() {
            templates::protect(task, self.paths(task), false)?;
        }
        Ok(Flow::Next)
    }
}

impl Kind for MakeTemplate {
    const NAME: &'static str = "make-template";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("plan", Self::plan),
        Step::undoable("protect", Self::protect),
        Step::required("release", |kind, task| kind.release_if(task, !kind.is_on)),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Make {} a {}", self.name, if self.is_on { "template" } else { "VM" })
    }

    /// The claims on the files exclude the deployments that read them.
    fn claims(&self) -> Vec<Claim> {
        let files = self.files.iter().map(|(volume, path)| Claim::path(volume, path, Access::Replace));
        files.chain([Claim::Vm(self.name.clone())]).collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.release_if(task, self.is_on)
    }
}
