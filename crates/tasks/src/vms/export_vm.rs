//! Returns an imported guest to libvirt, while it keeps running.

use crate::config::edits;
use crate::config::edits::{named_group, named_vm};
use crate::node::names;
use crate::node::names::DOMAIN;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::watch::pursuit::Pursuit;
use crate::watch::wait::Goal;
use crate::{Result, Running};
use anyhow::bail;
use csv_api_client::model::Problem;
use csv_cluster::db::{Claim, ClusterDb, Command, Resource, ResourceState};
use csv_vm::verb::Verb;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Serialize, Deserialize)]
pub struct ExportVm {
    name: String,
    /// Where it runs.
    node: String,
    /// Its group, if that has nothing else.
    group: Option<String>,
}

impl ExportVm {
    pub fn new(db: &ClusterDb, name: &str) -> Result<ExportVm> {
        let vm = named_vm(db, name)?;
        let group = (names::resources_of(db, &vm.group).count() == 1).then(|| vm.group.clone());
        Ok(ExportVm { name: name.to_owned(), node: runs_on(db, vm).map_err(Problem::conflict)?, group })
    }

    /// From then on, taking the resource offline leaves the guest running.
    fn give_back(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        let vm = named_vm(&db, &self.name)?;
        // After a crash the guest may be on its way to another node.
        if task.is_repetition() && edits::is_wanted(&db, vm) {
            Pursuit::resumed(&db, named_group(&db, &vm.group)?, Goal::ResourceOnline(self.name.clone()))
                .follow(task, task)?;
        }
        let db = task.node().fresh_db()?;
        self.node = runs_on(&db, named_vm(&db, &self.name)?).map_err(Problem::conflict)?;
        task.node().control(&self.name, Verb::GiveBack)?;
        task.commit_with([match self.group.clone() {
            Some(name) => Command::GroupOffline { name, reason: "it is being exported".to_owned() },
            None => Command::ResourceOffline { name: self.name.clone() },
        }]);
        Ok(Flow::Next)
    }

    fn remove(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        let goal =
            if self.group.is_some() { Goal::Offline } else { Goal::ResourceOffline(self.name.clone()) };
        Pursuit::resumed(&db, named_group(&db, &named_vm(&db, &self.name)?.group)?, goal)
            .follow(task, task)?;
        let db = task.node().fresh_db()?;
        task.commit_with(edits::removal(&db, named_vm(&db, &self.name)?)?);
        task.set_result(json!({ "name": self.name, "node": self.node }));
        Ok(Flow::Next)
    }
}

impl Kind for ExportVm {
    const NAME: &'static str = "export-vm";
    const STEPS: &'static [Step<Self>] =
        &[Step::repeatable("give-back", Self::give_back), Step::repeatable("remove", Self::remove)];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Export {}", self.name)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::Vm(self.name.clone())]
    }
}

/// Where a guest runs that can be given back.
fn runs_on(db: &ClusterDb, of: &Resource) -> anyhow::Result<String> {
    let name = &of.name;
    if of.kind != DOMAIN {
        bail!("{name} is a native virtual machine of the cluster ({}), not a libvirt guest", of.kind);
    }
    let owner = names::group(db, &of.group)?.owner.filter(|_| of.status.state == ResourceState::Online);
    let Some(owner) = owner else {
        bail!(
            "{name} is not running ({}); start it first with `csvctl vm start {name}`, or remove it with \
             `csvctl vm remove {name}` and define it in libvirt with `virsh define {}`",
            of.status.state,
            of.properties.get("definition").map_or("FILE", String::as_str)
        );
    };
    Ok(db.node_name(owner))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn only_a_guest_of_libvirt_that_runs_goes_back() {
        let mut bed = Bed::nodes(1);
        bed.machine("vm", 1);
        bed.group("g", &[("web1", DOMAIN, "")]);
        let error =
            |bed: &Bed, name: &str| runs_on(&bed.db, &bed.db.resources[name]).unwrap_err().to_string();
        assert!(error(&bed, "vm").contains("not a libvirt guest"));
        assert!(error(&bed, "web1").contains("virsh define"));
        bed.want("g");
        bed.assign("g", 1);
        bed.tell_online("g");
        assert_eq!(runs_on(&bed.db, &bed.db.resources["web1"]).unwrap(), "n1");
    }
}
