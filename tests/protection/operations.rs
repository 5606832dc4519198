//! Long operations: every kind with a crash and a partition after every step, every kind after every other, and what they make possible.
//! The scenarios are in `operations/`.

use anyhow::{Context as _, Result, ensure};
use csv_api_client::model::{Task, TaskState};
use csv_tasks::kinds::{ALL, Entry};
use csv_tasks::runner::steps::Rule;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{api, kill_csvd, start_csvd, wait_state};
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume, refused};
use csv_tests::{libvirt, wait};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(150);
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/operations");
const RELEASE: &str = "rm /run/csv/hold-* /run/csv/held-*";
/// It drives the operations that users request.
const DRIVER: &str = "n1";
/// The leader drives these.
const SCHEDULED: [&str; 3] = ["prune-snapshots", "replicate", "take-snapshot"];

/// Only a schedule and a site failover reach these steps. `backups.rs` crashes in them.
const ELSEWHERE: [(&str, &str); 2] = [("back-up-vm", "verify"), ("recover-vm", "start")];

struct Rig(Lab);

/// An operation that is held at a step.
struct Held {
    task: Task,
    driver: String,
    /// Another node.
    observer: &'static str,
}

impl Rig {
    fn up() -> Result<Rig> {
        let shape = [&["--size", "1G", "--all-paths", "--disk", "128M:Spare"], &SECOND_LUN[..]].concat();
        let setup = Setup::new("operations", &shape)
            .without_quarantine("one csvd is killed or partitioned at every step")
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

    /// Requests the operation, and returns when it is held after the work of this step.
    fn hold(&self, kind: &Entry, step: &str) -> Result<Held> {
        let (point, run) = (format!("{}.{step}", kind.name), kind.name.replace('-', "_"));
        self.scenario(kind, "prepare")?;
        let driver = if SCHEDULED.contains(&kind.name) {
            self.sh("csvctl --json cluster status | jq -jr .leader")?
        } else {
            DRIVER.to_owned()
        };
        let script = self.script(&format!(
            "touch /run/csv/hold-{point}; {run}_run >$LAB/output 2>&1 </dev/null &
             until test -e /run/csv/held-{point}; do kill -0 $! || {{ cat $LAB/output; exit 1; }}; sleep 0.05; done"
        ));
        self.0.sh(&driver, &script)?;
        let observer = if driver == "n2" { "n1" } else { "n2" };
        let running = self
            .tasks(observer)?
            .into_iter()
            .find(|task| task.state == TaskState::Running && task.awaits.is_none());
        Ok(Held { task: running.context("another node does not list the task")?, driver, observer })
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

    /// Waits until the other nodes have done what they can without the driver.
    fn await_others(&self, held: &Held, is_pinned: bool) -> Result<Option<Task>> {
        if !is_pinned {
            let ended = self.ended(held.observer, &held.task.id)?;
            ensure!(ended.node != held.driver);
            return Ok(Some(ended));
        }
        wait::until("the task to need an administrator", DEADLINE, || {
            Ok(self.tasks(held.observer)?.into_iter().find(|other| other.id == held.task.id && other.blocked))
        })?;
        self.0.sh(held.observer, "csvctl alert list | grep -q 'task abandon'").map(|_| None)
    }

    /// With `stays_down`, the driver returns only after the others have done what they can.
    fn crash(&self, kind: &Entry, step: Rule, stays_down: bool) -> Result<()> {
        let held @ Held { task, driver, .. } = &self.hold(kind, step.name)?;
        kill_csvd(&self.0, driver)?;
        self.0.sh(driver, RELEASE)?;
        stays_down.then(|| self.await_others(held, step.is_pinned)).transpose()?;
        start_csvd(&self.0, driver)?;
        // The driver's own copy of the database says "Up" until it learns that it was declared down.
        wait_state(&self.0, held.observer, driver, "Up")?;
        wait_state(&self.0, driver, driver, "Up")?;
        let ended = self.ended(driver, &task.id)?;
        println!("{} after {}: {:?} on {}", kind.name, step.name, ended.state, ended.node);
        self.sh("csvctl volume wait")?;
        self.check_end(DRIVER, kind, &ended)
    }

    /// The driver is partitioned at `point`, and continues with `step` as if nothing had happened. What the user writes after another
    /// node has ended the task must survive its return.
    fn cut_off(&self, kind: &Entry, point: &str, step: Rule) -> Result<()> {
        let held @ Held { task, driver, observer } = &self.hold(kind, point)?;
        let on_observer = |commands: &str| self.0.sh(observer, &self.script(commands));
        self.0.lab("partition", &[driver])?;
        self.0.sh(driver, RELEASE)?;
        let ended = self.await_others(held, step.is_pinned)?;
        let written = ended
            .map(|ended| {
                self.check_end(observer, kind, &ended).and_then(|()| on_observer("write_new_data; contents"))
            })
            .transpose()?;
        self.0.lab("heal", &[])?;
        wait_state(&self.0, driver, driver, "Up")?;
        let ended = self.ended(driver, &task.id)?;
        self.0.sh(driver, "csvctl volume wait; while grep -qx api-task /proc/$(pgrep -x csvd)/task/*/comm; do sleep 0.1; done")?;
        println!("{} cut off at {point}: {:?} on {}", kind.name, ended.state, ended.node);
        let Some(written) = written else { return self.check_end(DRIVER, kind, &ended) };
        // The last calls of the old driver may still be on their way.
        let now = on_observer("sleep 2; contents; leftovers")?;
        ensure!(now == written, "the returning driver has changed\n{written}into\n{now}");
        Ok(())
    }

    fn check_end(&self, node: &str, kind: &Entry, ended: &Task) -> Result<()> {
        // A schedule begins another task after an interruption.
        let is_done = ended.state == TaskState::Done || SCHEDULED.contains(&kind.name);
        self.0.sh(node, &self.script("until ls $V/ $W/ >/dev/null; do sleep 0.2; done"))?;
        self.check(node, kind, if is_done { "done" } else { "undone" }).with_context(|| format!("{ended:?}"))
    }

    fn check(&self, node: &str, kind: &Entry, outcome: &str) -> Result<()> {
        let idle = r#"equal "$(leftovers)" ''; equal "$(csvctl db dump | jq -c '[.operations.running[] | select(.is_routine | not)]')" '[]'"#;
        self.0.sh(node, &self.script(&format!("{}_{outcome}; {idle}", kind.name.replace('-', "_")))).map(drop)
    }
}

fn steps_of(kind: &Entry) -> Vec<Rule> {
    (kind.rules)().into_iter().filter(|step| !ELSEWHERE.contains(&(kind.name, step.name))).collect()
}

fn cut_off_at_every_step(kinds: &[&str]) -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    for kind in ALL.iter().filter(|kind| kinds.contains(&kind.name)) {
        // After a step has been recorded the driver goes on to the next, which is where it could do harm.
        let steps = steps_of(kind);
        let recorded = steps.iter().map(|step| (format!("before-{}", step.name), *step));
        for (point, step) in recorded.chain(steps.last().map(|last| (last.name.to_owned(), *last))) {
            rig.cut_off(kind, &point, step).with_context(|| format!("{} at {point}", kind.name))?;
        }
    }
    Ok(())
}

fn crash_at_every_step(kinds: &[&str], stays_down: bool) -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    if kinds.contains(&"import-vm") {
        libvirt::start_libvirt(&rig.0, DRIVER)?;
    }
    for kind in ALL.iter().filter(|kind| kinds.contains(&kind.name)) {
        for step in steps_of(kind) {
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

/// Guests of libvirt are left out as above.
#[test]
#[ignore = "takes ten minutes or more: make test-operations"]
fn no_kind_changes_anything_when_its_driver_returns_from_a_partition() -> Result<()> {
    cut_off_at_every_step(&Vec::from_iter(selected().into_iter().filter(|name| !name.ends_with("port-vm"))))
}

#[test]
fn a_finished_restore_does_not_run_again() -> Result<()> {
    let rig = Rig::up()?;
    rig.sh("set_up")?;
    let kind = ALL.iter().find(|kind| kind.name == "restore-files").context("no such kind")?;
    rig.cut_off(
        kind,
        "before-replace",
        steps_of(kind).into_iter().find(|step| step.name == "replace").context("no such step")?,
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
            .and_then(|_| rig.check(DRIVER, kind, "done"));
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
    let task = rig.hold(clone, "copy")?.task;
    refused(&rig.0, "n3", "vm add copy --disk /ClusterStorage/Volume1/other.img", &task.id)?;
    refused(&rig.0, "n3", "vm clone web copy", &task.id)?;
    api(&rig.0, "n3")?.call::<Task>("POST", &format!("/v1/tasks/{}/cancel", task.id), &())?;
    rig.sh(RELEASE)?;
    ensure!(rig.ended("n2", &task.id)?.state == TaskState::Cancelled);
    rig.check(DRIVER, clone, "undone")?;
    let backup = ALL.iter().find(|kind| kind.name == "back-up-vm").context("no such kind")?;
    let task = rig.hold(backup, "copy")?.task;
    refused(&rig.0, "n3", &format!("vm backup web --to {}/backups", rig.0.dir().display()), &task.id)?;
    rig.sh(RELEASE)?;
    ensure!(rig.ended("n2", &task.id)?.state == TaskState::Done);
    let (writer, reader) = (api(&rig.0, "n2")?, api(&rig.0, "n3")?);
    for cpus in 1..=40 {
        writer.apply("PUT", "/v1/vms/web", &serde_json::json!({ "properties": { "cpus": cpus } }))?;
        ensure!(
            reader.get::<csv_api_client::model::Vm>("/v1/vms/web")?.cpus == cpus,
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
