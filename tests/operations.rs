//! Long operations: every kind with a crash after every step, every kind after every other, and what they make possible.
//! The scenarios are in `operations/`.

use anyhow::{Context as _, Result, ensure};
use csv_admin::model::{Task, TaskState};
use csv_ops::kinds::{ALL, Entry};
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{api, kill_csvd, start_csvd, wait_state};
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume, refused};
use csv_tests::{libvirt, wait};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(150);
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/operations");
/// It drives the operations, and is the one that crashes.
const DRIVER: &str = "n1";

/// Only a schedule and a site failover reach these steps. `backups.rs` crashes in them.
const ELSEWHERE: [(&str, &str); 2] = [("back-up-vm", "verify"), ("recover-vm", "start")];

struct Rig(Lab);

impl Rig {
    fn up() -> Result<Rig> {
        let shape = [&["--size", "1G", "--all-paths", "--disk", "128M:Spare"], &SECOND_LUN[..]].concat();
        let setup = Setup::new("operations", &shape)
            .without_quarantine("one csvd is killed at every step")
            .set("balance=off", "the scenarios check where their guests run")
            .env("CSV_RHS_TEST_TYPES", "1", "the test holds an operation at each step");
        let rig = Rig(Lab::start(setup)?);
        let read = |name| std::fs::read_to_string(format!("{SCRIPTS}/{name}.sh"));
        std::fs::write(rig.0.dir().join("scenarios.sh"), read("scenarios")? + &read("features")?)?;
        add_second_volume(&rig.0).map(|()| rig)
    }

    fn script(&self, commands: &str) -> String {
        format!("LAB={0}; . {0}/scenarios.sh; {commands}", self.0.dir().display())
    }

    fn sh(&self, commands: &str) -> Result<String> {
        self.0.sh(DRIVER, &self.script(commands))
    }

    fn scenario(&self, kind: &Entry, part: &str) -> Result<String> {
        self.sh(&format!("{}_{part}", kind.name.replace('-', "_")))
    }

    fn tasks(&self, node: &str) -> Result<Vec<Task>> {
        api(&self.0, node)?.get("/v1/tasks")
    }

    /// Requests the operation, and returns its task when it is held after the work of this step.
    fn hold(&self, kind: &Entry, step: &str) -> Result<Task> {
        let (point, run) = (format!("{}.{step}", kind.name), kind.name.replace('-', "_"));
        self.scenario(kind, "prepare")?;
        self.sh(&format!(
            "touch /run/csv/hold-{point}; {run}_run >$LAB/output 2>&1 </dev/null &
             until test -e /run/csv/held-{point}; do kill -0 $! || {{ cat $LAB/output; exit 1; }}; sleep 0.05; done"
        ))?;
        let running = self
            .tasks("n2")?
            .into_iter()
            .find(|task| task.state == TaskState::Running && task.awaits.is_none());
        running.context("another node does not list the task")
    }

    fn ended(&self, node: &str, id: &str) -> Result<Task> {
        wait::until("all tasks to end", DEADLINE, || {
            let tasks = self.tasks(node)?;
            ensure!(
                tasks.iter().all(|task| task.state != TaskState::Running && !task.blocked),
                "{:?}",
                tasks.last()
            );
            Ok(tasks.into_iter().find(|task| task.id == id))
        })
    }

    /// With `stays_down`, the driver returns only after the others have done what they can.
    fn crash(&self, kind: &Entry, step: csv_ops::machine::Rule, stays_down: bool) -> Result<()> {
        let task = self.hold(kind, step.name)?;
        kill_csvd(&self.0, DRIVER)?;
        self.0.sh(DRIVER, "rm /run/csv/hold-* /run/csv/held-*")?;
        if stays_down && step.is_pinned {
            wait::until("the task to need an administrator", DEADLINE, || {
                Ok(self.tasks("n2")?.into_iter().find(|other| other.id == task.id && other.blocked))
            })?;
            self.0.sh("n2", "csvctl alert list | grep -q 'task abandon'")?;
        } else if stays_down {
            ensure!(self.ended("n2", &task.id)?.node != DRIVER);
        }
        start_csvd(&self.0, DRIVER)?;
        wait_state(&self.0, DRIVER, DRIVER, "Up")?;
        let ended = self.ended(DRIVER, &task.id)?;
        println!("{} after {}: {:?} on {}", kind.name, step.name, ended.state, ended.node);
        self.sh("csvctl volume wait")?;
        self.check(kind, if ended.state == TaskState::Done { "done" } else { "undone" })
            .with_context(|| format!("{ended:?}"))
    }

    fn check(&self, kind: &Entry, outcome: &str) -> Result<()> {
        self.scenario(kind, outcome)?;
        self.sh(
            r#"equal "$(leftovers)" ''; equal "$(csvctl db dump | jq -c '[.operations.running[]]')" '[]'"#,
        )
        .map(drop)
    }
}

fn crash_at_every_step(kinds: &[&str], stays_down: bool) -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    if kinds.contains(&"import-vm") {
        libvirt::start_libvirt(&rig.0, DRIVER)?;
    }
    for kind in ALL.iter().filter(|kind| kinds.contains(&kind.name)) {
        for step in (kind.rules)().into_iter().filter(|step| !ELSEWHERE.contains(&(kind.name, step.name))) {
            rig.crash(kind, step, stays_down)
                .with_context(|| format!("{} after {}", kind.name, step.name))?;
        }
    }
    Ok(())
}

fn selected() -> Vec<&'static str> {
    let wanted = std::env::var("CSV_TEST_KINDS").ok();
    let is_wanted =
        |name: &&str| wanted.as_ref().is_none_or(|wanted| wanted.split(',').any(|one| one == *name));
    ALL.iter().map(|kind| kind.name).filter(is_wanted).collect()
}

#[test]
fn another_node_finishes_or_undoes_a_restore() -> Result<()> {
    crash_at_every_step(&["restore-vm"], true)
}

#[test]
#[ignore = "takes ten minutes or more: make test-operations"]
fn every_kind_survives_a_restart_after_every_step() -> Result<()> {
    crash_at_every_step(&selected(), false)
}

/// A guest of libvirt is left out, because it would fail over to nodes that have no libvirt.
#[test]
#[ignore = "takes ten minutes or more: make test-operations"]
fn every_kind_survives_the_loss_of_its_node_after_every_step() -> Result<()> {
    crash_at_every_step(
        &Vec::from_iter(selected().into_iter().filter(|name| !name.ends_with("port-vm"))),
        true,
    )
}

#[test]
#[ignore = "takes ten minutes or more: make test-operations"]
fn every_kind_works_after_every_other() -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    libvirt::start_libvirt(&rig.0, DRIVER)?;
    let kinds = Vec::from_iter(ALL.iter().filter(|kind| selected().contains(&kind.name)));
    // A de Bruijn sequence has each ordered pair once.
    let runs =
        (0..kinds.len()).flat_map(|a| [a].into_iter().chain((a + 1..kinds.len()).flat_map(move |b| [a, b])));
    let mut before = "nothing";
    for kind in runs.chain([0]).map(|index| kinds[index]) {
        let run = rig
            .scenario(kind, "prepare")
            .and_then(|_| rig.scenario(kind, "run"))
            .and_then(|_| rig.check(kind, "done"));
        run.with_context(|| format!("{} after {before}", kind.name))?;
        before = kind.name;
    }
    Ok(())
}

#[test]
fn vms_keep_their_identity_and_their_files() -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    let clone = ALL.iter().find(|kind| kind.name == "clone-vm").context("no such kind")?;
    let task = rig.hold(clone, "copy")?;
    refused(&rig.0, "n3", "vm add copy --disk /ClusterStorage/Volume1/other.img", &task.id)?;
    refused(&rig.0, "n3", "vm clone web copy", &task.id)?;
    api(&rig.0, "n3")?.call::<Task>("POST", &format!("/v1/tasks/{}/cancel", task.id), &())?;
    rig.sh("rm /run/csv/hold-* /run/csv/held-*")?;
    ensure!(rig.ended("n2", &task.id)?.state == TaskState::Cancelled);
    rig.check(clone, "undone")?;
    let backup = ALL.iter().find(|kind| kind.name == "back-up-vm").context("no such kind")?;
    let task = rig.hold(backup, "copy")?;
    refused(&rig.0, "n3", &format!("vm backup web --to {}/backups", rig.0.dir().display()), &task.id)?;
    rig.sh("rm /run/csv/hold-* /run/csv/held-*")?;
    ensure!(rig.ended("n2", &task.id)?.state == TaskState::Done);
    let (writer, reader) = (api(&rig.0, "n2")?, api(&rig.0, "n3")?);
    for cpus in 1..=40 {
        writer.apply("PUT", "/v1/vms/web", &serde_json::json!({ "properties": { "cpus": cpus } }))?;
        ensure!(
            reader.get::<csv_admin::model::Vm>("/v1/vms/web")?.cpus == cpus,
            "n3 has missed an acknowledged edit"
        );
    }
    rig.sh("csvctl vm remove web --disks")?;
    [
        "edits_are_atomic",
        "a_name_is_not_an_identity",
        "a_backing_file_is_protected",
        "a_selection_is_handled_whole",
    ]
    .into_iter()
    .try_for_each(|part| rig.sh(&format!("set -x; {part}")).map(drop))
}
