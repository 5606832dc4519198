//! Shuts a VM down and starts it again, which applies its pending changes.

use crate::config::edits::{has_neighbour, named_group, named_vm};
use crate::node::effects::Effects;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::watch::pursuit::Pursuit;
use crate::watch::wait::Goal;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::{Claim, ClusterDb, Command, ResourceState};
use csv_vm::verb::Verb;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct Reboot {
    vm: String,
    /// Its group, if that is stopped and started with it.
    group: Option<String>,
}

impl Reboot {
    pub fn new(db: &ClusterDb, name: &str) -> Result<Reboot> {
        let vm = named_vm(db, name)?;
        Ok(Reboot { vm: name.to_owned(), group: (!has_neighbour(db, vm)).then(|| vm.group.clone()) })
    }

    fn shut_down(&mut self, task: &Running) -> Result<Flow> {
        let (db, name) = (task.node().fresh_db()?, self.vm.clone());
        let vm = named_vm(&db, &name)?;
        if !task.is_repetition()
            && (vm.status.state != ResourceState::Online || !crate::config::edits::is_wanted(&db, vm))
        {
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("{name} is not running ({})", vm.status.state),
                "To boot it, {}.",
            )
            .with_remedy(Remedy::StartVm { vm: name.to_string() }));
        }
        if vm.properties.get("offline_action").is_some_and(|action| action != "shutdown")
            && vm.status.state == ResourceState::Online
        {
            task.node().control(&name, Verb::Shutdown)?;
        }
        task.commit_with([match self.group.clone() {
            Some(name) => Command::GroupOffline { name, reason: "it is being rebooted".to_owned() },
            None => Command::ResourceOffline { name },
        }]);
        Ok(Flow::Next)
    }

    fn wait(&self, task: &Running, of_group: Goal, of_resource: fn(String) -> Goal) -> Result<()> {
        let db = task.node().fresh_db()?;
        let goal = if self.group.is_some() { of_group } else { of_resource(self.vm.clone()) };
        Pursuit::resumed(&db, named_group(&db, &named_vm(&db, &self.vm)?.group)?, goal).follow(task, task)
    }

    fn stop(&mut self, task: &Running) -> Result<Flow> {
        self.wait(task, Goal::Offline, Goal::ResourceOffline)?;
        let resource = Command::ResourceOnline { name: self.vm.clone() };
        task.commit_with(
            [resource].into_iter().chain(self.group.clone().map(|name| Command::GroupOnline { name })),
        );
        Ok(Flow::Next)
    }

    fn start(&mut self, task: &Running) -> Result<Flow> {
        let failed = |problem: Problem| Problem {
            detail: format!("{} was shut down, but has not started: {}", self.vm, problem.detail),
            ..problem
        };
        self.wait(task, Goal::Online, Goal::ResourceOnline).map(|()| Flow::Next).map_err(failed)
    }
}

impl Kind for Reboot {
    const NAME: &'static str = "reboot";
    const STEPS: &'static [Step<Self>] = &[
        Step::repeatable("shut-down", Self::shut_down).cancellable(),
        Step::repeatable("stop", Self::stop).cancellable(),
        Step::repeatable("start", Self::start),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Reboot {}", self.vm)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::Restart(self.vm.clone())]
    }

    /// A stop cancels a reboot too, so the VM is not started here.
    fn undo(&mut self, task: &Running) -> Result<Flow> {
        let (db, name) = (task.node().fresh_db()?, &self.vm);
        let is_off = db.resources.get(name).is_some_and(|vm| !crate::config::edits::is_wanted(&db, vm));
        let note = || format!("{name} was told to shut down, and stays off until `csvctl vm start {name}`");
        task.note((is_off && task.node().effects().is_some_and(Effects::exist)).then(note));
        Ok(Flow::Next)
    }
}
