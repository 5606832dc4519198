//! The part of a move that runs in the VM's resource host.
//!
//! QEMU mirrors the disk. For the switch the guest is paused, QEMU pivots to the copy, and the move is committed. Both files are
//! equal during that pause, so a crash on either side of the commit loses nothing. The guest continues only when it is known that
//! QEMU has the file that the next start would open.

use super::defects::{self, CopyMode, Precautions};
use super::plan::Plan;
use super::reached;
use crate::lost_writes;
use csv_resource_api::api::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// For a step on the volumes. A failover of their coordinator takes less.
pub(crate) const VOLUME_LIMIT: Duration = Duration::from_secs(60);

/// The arguments of the verb.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "kebab-case")]
pub enum Step {
    /// Begins to copy, at `mibps` MiB/s unless that is 0. Replies with `pause_ms`.
    Start { plan: Plan, mibps: u64 },
    /// Replies with [`Progress`].
    Poll { id: String },
    /// Switches the guest to the copy. Replies with `pause_ms`.
    Switch { id: String },
    /// Ends the move, or any move without `id`. A switch that has begun is completed.
    Stop { id: Option<String> },
}

/// How much has been copied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// The copy is complete, and gets every further write.
    pub is_ready: bool,
}

/// A move in progress. It is kept for the next resource host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) plan: Plan,
    /// Set when the switch begins: whether the guest is to be resumed after it.
    pub(crate) resumes: Option<bool>,
    /// The guest may be paused for the start of the mirror.
    #[serde(default)]
    pub(crate) is_starting: bool,
}

impl Job {
    fn new(plan: &Plan) -> Job {
        Job { plan: plan.clone(), resumes: None, is_starting: false }
    }
}

/// A step that blocks while a volume does.
pub(crate) trait VolumeWork: FnOnce(&Plan) -> std::io::Result<bool> + Send + 'static {}

impl<F: FnOnce(&Plan) -> std::io::Result<bool> + Send + 'static> VolumeWork for F {}

/// What a type of VM provides. Each method may be repeated.
pub(crate) trait Mirror {
    fn run_dir(&self) -> &Path;
    fn mount_dir(&self) -> &Path;
    fn job(&self) -> Option<Job>;
    fn record(&mut self, job: Option<Job>) -> Result<(), Failure>;
    /// Runs `work` on the volumes, for a bounded time.
    fn on_volumes(&mut self, plan: &Plan, work: impl VolumeWork) -> Result<bool, Failure>;
    /// The reply of the guest's QEMU to `query-version`.
    fn qemu_version(&mut self) -> Result<Value, Failure>;
    /// Does what needs no pause. Fails unless the guest runs on the plan's source.
    fn prepare(&mut self, plan: &Plan) -> Result<(), Failure>;
    /// Starts the mirror. The guest is paused.
    fn start(&mut self, plan: &Plan, mibps: u64, mode: CopyMode) -> Result<(), Failure>;
    /// Fails if the mirror has ended.
    fn progress(&mut self, plan: &Plan) -> Result<Progress, Failure>;
    fn is_running(&mut self) -> Result<bool, Failure>;
    fn set_paused(&mut self, paused: bool) -> Result<(), Failure>;
    /// Makes the guest use the target.
    fn pivot(&mut self, plan: &Plan) -> Result<(), Failure>;
    /// Ends the mirror if there is one. Returns true if the guest uses the target.
    fn end_mirror(&mut self, job: &Job) -> Result<bool, Failure>;
    /// Records the target as the guest's file.
    fn follow(&mut self, plan: &Plan) -> Result<(), Failure>;
    /// Finishes what can wait until the guest runs again, such as closing the file that it does not use.
    fn release(&mut self) -> Result<(), Failure>;
    /// Powers the guest off, so that it is restarted.
    fn abandon(&mut self, why: &str) -> Result<(), Failure>;
}

/// Runs the verb.
pub(crate) fn run(vm: &mut impl Mirror, arguments: &Value) -> Result<Value, Failure> {
    match crate::devices::arguments(crate::verb::Verb::MoveDisk.name(), arguments)? {
        Step::Start { plan, mibps } => start(vm, &plan, mibps),
        Step::Poll { id } => {
            job_of(vm, &id).and_then(|job| vm.progress(&job.plan)).map(|progress| json!(progress))
        }
        Step::Switch { id } => switch(vm, &id),
        Step::Stop { id } => {
            if vm.job().is_some_and(|job| id.is_none_or(|id| id == job.plan.id)) {
                settle(vm)?;
            }
            Ok(json!({}))
        }
    }
}

/// Refuses `what` while a disk is being moved.
pub(crate) fn refuse_during(vm: &impl Mirror, what: &str) -> Result<(), Failure> {
    vm.job().map_or(Ok(()), |Job { plan, .. }| {
        Err(Failure::new(format!(
            "cannot {what} while {} is being moved; wait for the move, or cancel its task",
            plan.configured.display()
        )))
    })
}

fn job_of(vm: &impl Mirror, id: &str) -> Result<Job, Failure> {
    let job = vm.job().filter(|job| job.plan.id == id && !job.is_starting);
    job.ok_or_else(|| Failure::new("the guest was stopped or restarted during the copy"))
}

fn check_open(vm: &mut impl Mirror, plan: &Plan) -> Result<(), Failure> {
    let is_open = vm.on_volumes(plan, Plan::is_open)?;
    is_open.then_some(()).ok_or_else(|| Failure::new("the move was revoked, or one of its files was removed"))
}

fn pause_since(began: Instant) -> Value {
    json!({ "pause_ms": (began.elapsed().as_secs_f64() * 1000.0).round() })
}

fn start(vm: &mut impl Mirror, plan: &Plan, mibps: u64) -> Result<Value, Failure> {
    refuse_during(vm, "move another file")?;
    check_open(vm, plan)?;
    // A guest that was migrated while it was paused holds no locks on its images.
    if !vm.is_running()? {
        return Err(Failure::new("the guest is paused; resume it or stop it first"));
    }
    vm.record(Some(Job::new(plan)))?;
    start_mirror(vm, plan, mibps).inspect_err(|_| drop(settle(vm)))
}

/// See [`defects`] for the pause.
fn start_mirror(vm: &mut impl Mirror, plan: &Plan, mibps: u64) -> Result<Value, Failure> {
    vm.prepare(plan)?;
    let Precautions { pauses_for_scan, mode } = Precautions::of(vm)?;
    // QEMU's pause flushes the image too, but does not report a failure.
    check_source(vm, plan)?;
    vm.record(Some(Job { is_starting: true, ..Job::new(plan) }))?;
    let began = Instant::now();
    vm.set_paused(true)?;
    vm.start(plan, mibps, mode)?;
    reached(vm.run_dir(), "started");
    if pauses_for_scan && plan.is_qcow2 {
        defects::await_scan(vm, plan)?;
    }
    vm.set_paused(false)?;
    let pause = pause_since(began);
    vm.record(Some(Job::new(plan))).map(|()| pause)
}

/// If the source has lost writes, the copy has the old data too, but a flush of the copy would succeed.
fn check_intact(vm: &mut impl Mirror, plan: &Plan) -> Result<(), Failure> {
    let mount_dir = vm.mount_dir().to_owned();
    if !vm.on_volumes(plan, move |plan: &Plan| lost_writes::is_intact(&mount_dir, &plan.source))? {
        return Err(Failure::new(
            "the image may have lost writes of the guest (see `csvctl events`); restart the VM and repeat the move",
        ));
    }
    Ok(())
}

fn check_source(vm: &mut impl Mirror, plan: &Plan) -> Result<(), Failure> {
    check_intact(vm, plan)?;
    // The pause may be for a failed flush of an attached disk, which only QEMU has seen so far.
    if !vm.is_running()? {
        return Err(Failure::new("the guest was paused during the copy; repeat the move when it runs"));
    }
    Ok(())
}

fn switch(vm: &mut impl Mirror, id: &str) -> Result<Value, Failure> {
    let plan = job_of(vm, id)?.plan;
    if !vm.progress(&plan)?.is_ready {
        return Err(Failure::new("the copy is not complete"));
    }
    // Most of the copy becomes durable here, so that the pause is short.
    vm.on_volumes(&plan, |plan: &Plan| std::fs::File::open(&plan.target)?.sync_all().map(|()| true))?;
    check_open(vm, &plan)?;
    check_source(vm, &plan)?;
    vm.record(Some(Job { resumes: Some(true), ..Job::new(&plan) }))?;
    let began = Instant::now();
    let paused = vm.set_paused(true).inspect(|()| reached(vm.run_dir(), "paused"));
    // A background mirror has yet to read the guest's last writes from the source.
    let pivoted = paused.and_then(|()| check_intact(vm, &plan)).and_then(|()| vm.pivot(&plan));
    reached(vm.run_dir(), "pivoted");
    let ended = conclude(vm);
    let pause = pause_since(began);
    ended.and_then(|()| close(vm)).and(pivoted).map(|()| pause)
}

/// Ends the move in progress, on the file that QEMU has. After an error the guest stays paused, and this must be repeated.
pub(crate) fn settle(vm: &mut impl Mirror) -> Result<(), Failure> {
    if vm.job().is_some() { conclude(vm).and_then(|()| close(vm)) } else { Ok(()) }
}

/// Whether a switch, or the pause at the start, has begun and is not settled.
pub(crate) fn is_switching(vm: &impl Mirror) -> bool {
    vm.job().is_some_and(|job| job.resumes.is_some() || job.is_starting)
}

/// Settles a switch that was interrupted. Until this has succeeded, the guest must not run.
pub(crate) fn settle_switch(vm: &mut impl Mirror) -> Result<(), Failure> {
    if is_switching(vm) { settle(vm) } else { Ok(()) }
}

fn conclude(vm: &mut impl Mirror) -> Result<(), Failure> {
    let Some(job) = vm.job() else { return Ok(()) };
    // Nothing can have pivoted, so the guest need not wait for a mirror whose target hangs.
    if job.is_starting {
        vm.set_paused(false)?;
    }
    if vm.end_mirror(&job)? {
        if !vm.on_volumes(&job.plan, Plan::commit)? {
            let why = format!("the move of {} was revoked during its switch", job.plan.configured.display());
            vm.abandon(&why)?;
            return Err(Failure::Failed(why));
        }
        reached(vm.run_dir(), "committed");
        vm.follow(&job.plan)?;
    }
    if job.resumes == Some(true) { vm.set_paused(false) } else { Ok(()) }
}

fn close(vm: &mut impl Mirror) -> Result<(), Failure> {
    vm.release()?;
    vm.record(None)
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::plan;
    use super::super::{Outcome, settle_before_start};
    use super::*;
    use std::path::PathBuf;

    /// A guest that writes a number whenever it can, in a host that dies after a given number of calls.
    struct Guest {
        job: Option<Job>,
        file: PathBuf,
        mirror: Option<PathBuf>,
        is_paused: bool,
        written: u32,
        /// Polls until the mirror has scanned the image. It misses earlier writes.
        scan_left: u8,
        has_missed_write: bool,
        calls_left: usize,
    }

    impl Guest {
        fn call(&mut self) -> Result<(), Failure> {
            if !self.is_paused {
                self.has_missed_write |= self.mirror.is_some() && self.scan_left > 0;
                self.written += 1;
                for file in [&self.file].into_iter().chain(&self.mirror) {
                    std::fs::write(file, self.written.to_string()).unwrap();
                }
            }
            self.calls_left = self.calls_left.checked_sub(1).ok_or(Failure::Cancelled)?;
            Ok(())
        }
    }

    impl Mirror for Guest {
        fn run_dir(&self) -> &Path {
            &self.file
        }
        fn mount_dir(&self) -> &Path {
            Path::new("/ClusterStorage")
        }
        fn job(&self) -> Option<Job> {
            self.job.clone()
        }
        fn record(&mut self, job: Option<Job>) -> Result<(), Failure> {
            self.call().map(|()| self.job = job)
        }
        fn on_volumes(&mut self, plan: &Plan, work: impl VolumeWork) -> Result<bool, Failure> {
            self.call().map(|()| work(plan).unwrap())
        }
        fn qemu_version(&mut self) -> Result<Value, Failure> {
            self.call().map(|()| json!({ "qemu": { "major": 8, "minor": 2, "micro": 2 } }))
        }
        fn prepare(&mut self, _: &Plan) -> Result<(), Failure> {
            self.call()
        }
        fn start(&mut self, plan: &Plan, _: u64, _: CopyMode) -> Result<(), Failure> {
            assert!(self.is_paused, "QEMU may crash");
            self.call().map(|()| self.mirror = Some(plan.target.clone()))
        }
        fn progress(&mut self, _: &Plan) -> Result<Progress, Failure> {
            self.call()?;
            self.scan_left = self.scan_left.saturating_sub(1);
            Ok(Progress {
                is_ready: self.mirror.is_some() && self.scan_left == 0,
                done_bytes: 0,
                total_bytes: 1,
            })
        }
        fn is_running(&mut self) -> Result<bool, Failure> {
            self.call().map(|()| !self.is_paused)
        }
        fn set_paused(&mut self, paused: bool) -> Result<(), Failure> {
            self.call().map(|()| self.is_paused = paused)
        }
        fn pivot(&mut self, _: &Plan) -> Result<(), Failure> {
            assert!(!self.has_missed_write, "the copy is incomplete");
            self.call().map(|()| self.file = self.mirror.take().unwrap())
        }
        fn end_mirror(&mut self, job: &Job) -> Result<bool, Failure> {
            self.call().map(|()| self.mirror = None).map(|()| self.file == job.plan.target)
        }
        fn follow(&mut self, _: &Plan) -> Result<(), Failure> {
            self.call()
        }
        fn release(&mut self) -> Result<(), Failure> {
            self.call()
        }
        fn abandon(&mut self, _: &str) -> Result<(), Failure> {
            panic!("nothing has revoked the move")
        }
    }

    fn prepared(dir: &Path, calls_left: usize) -> (Guest, Plan) {
        let file = dir.join("disk");
        std::fs::write(&file, "0").unwrap();
        let plan = Plan { is_qcow2: true, ..plan("disk", &file, &dir.join("to")) };
        plan.prepare().unwrap();
        (
            Guest {
                job: None,
                file,
                mirror: None,
                is_paused: false,
                written: 0,
                scan_left: 2,
                has_missed_write: false,
                calls_left,
            },
            plan,
        )
    }

    #[test]
    fn a_guest_that_has_paused_during_the_copy_keeps_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let (mut guest, plan) = prepared(dir.path(), usize::MAX);
        start(&mut guest, &plan, 0).unwrap();
        guest.is_paused = true;
        assert!(switch(&mut guest, &plan.id).unwrap_err().to_string().contains("paused during the copy"));
        settle(&mut guest).unwrap();
        assert!(guest.is_paused && guest.file == plan.source);
        assert_eq!(plan.decide().unwrap(), Outcome::Revoked);
    }

    #[test]
    fn no_write_is_lost_wherever_the_host_or_the_node_dies() {
        let mut outcomes = std::collections::BTreeSet::new();
        for (calls_left, node_dies) in (0..36).flat_map(|calls| [(calls, false), (calls, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let (mut guest, plan) = prepared(dir.path(), calls_left);
            let steps = [Step::Start { plan: plan.clone(), mibps: 0 }, Step::Switch { id: plan.id.clone() }];
            let finished = steps.iter().all(|step| run(&mut guest, &json!(step)).is_ok());
            if node_dies {
                settle_before_start(&plan.source).unwrap();
            } else {
                guest.calls_left = usize::MAX;
                run(&mut guest, &json!(Step::Stop { id: None })).unwrap();
                assert!(!guest.is_paused && guest.job.is_none());
            }
            let outcome = plan.decide().unwrap();
            plan.clean_up(outcome).unwrap();
            let image = if outcome == Outcome::Committed { &plan.target } else { &plan.source };
            assert_eq!(std::fs::read_to_string(image).unwrap(), guest.written.to_string(), "{calls_left}");
            assert!(node_dies || guest.file == *image);
            outcomes.insert((finished, outcome == Outcome::Committed));
        }
        assert_eq!(outcomes, [(false, false), (false, true), (true, true)].into());
    }
}
