//! Disk moves of a built-in VM, with QEMU's `blockdev-mirror`. See [`crate::disk_move`].

use super::change;
use super::config::Config;
use super::disk::Disk;
use super::drives::node_name;
use super::machine::Machine;
use super::running::SLOW;
use crate::disk_move::{
    CopyMode, Job, Mirror, NVRAM, Plan, Progress, VOLUME_LIMIT, VolumeWork, settle_before_start,
};
use crate::images::Format;
use crate::images::Shape;
use csv_resource_api::api::Failure;
use csv_resource_api::settings::Properties;
use csv_types::mount_point::may_be_same;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// QEMU's name for the mirror. There is one at a time.
const JOB: &str = "move-disk";
const POLL: Duration = Duration::from_millis(2);

/// The files that a move can concern, by the names that a plan has for them.
fn movable(config: &Config) -> Vec<(String, PathBuf)> {
    let disks = config.disk_names.iter().zip(&config.disks).filter(|(_, disk)| !disk.readonly);
    let variables = super::nvram_path(&config.properties).map(|path| (NVRAM.to_owned(), path));
    disks.map(|(name, disk)| (name.clone(), disk.path.clone())).chain(variables).collect()
}

/// Revokes the moves of a VM that is about to start, and returns its properties with the targets of those that are committed.
fn settle_moves(config: &Config) -> Result<Properties, String> {
    movable(config).into_iter().try_fold(config.properties.clone(), |properties, (name, path)| {
        match settle_before_start(&path)
            .map_err(|error| format!("cannot check {}: {error}", path.display()))?
        {
            Some(target) => change::moved(&properties, &name, &target),
            None => Ok(properties),
        }
    })
}

impl Machine {
    pub(super) fn settle_moves(&mut self, config: Config) -> Result<Properties, Failure> {
        self.hanging.long(&self.context, "checking the VM's images", move || settle_moves(&config))
    }

    fn mirror_job(&self) -> Result<Option<Value>, Failure> {
        let jobs = self.running()?.ask("query-block-jobs", json!({}))?;
        Ok(jobs.as_array().and_then(|jobs| jobs.iter().find(|job| job["device"] == JOB)).cloned())
    }

    /// Waits until the mirror has ended, and returns its error.
    fn await_mirror(&self) -> Result<Option<String>, Failure> {
        let began = Instant::now();
        while let Some(job) = self.mirror_job()? {
            if job["status"] == "concluded" {
                self.running()?.ask("job-dismiss", json!({ "id": JOB }))?;
                return Ok(job["error"].as_str().map(str::to_owned));
            }
            if began.elapsed() > SLOW || self.context.cancelled() {
                return Err(Failure::new("QEMU's mirror does not end; check that both volumes are online"));
            }
            self.running()?.watch.wait(POLL);
        }
        Ok(None)
    }

    /// The disk as it is after the move.
    fn target_of(&self, plan: &Plan) -> Result<Disk, Failure> {
        let is_planned = |(name, path): &(String, PathBuf)| {
            *name == plan.disk && may_be_same(&self.context.node().mount_dir, path, &plan.configured)
        };
        let (used, inodes) =
            (movable(&self.config).into_iter().find(is_planned), &self.running()?.hardware.inodes);
        let open = used.as_ref().and_then(|(_, path)| inodes.get(&*path.to_string_lossy()));
        let disk = match self.config.disk(&plan.disk) {
            Some(disk) => disk.clone(),
            None => Disk::parse(NVRAM, "/,attach=off").map_err(Failure::Config)?,
        };
        if used.is_none()
            || open.is_some_and(|inode| *inode != plan.inode)
            || (disk.format == Format::Qcow2) != plan.is_qcow2
        {
            return Err(Failure::new(format!(
                "the guest does not run on {} as its {}; restart the VM to apply its pending changes, or undo them",
                plan.configured.display(),
                plan.disk
            )));
        }
        Ok(Disk { path: plan.target.clone(), ..disk })
    }
}

impl Mirror for Machine {
    fn run_dir(&self) -> &Path {
        &self.context.node().run_dir
    }

    fn mount_dir(&self) -> &Path {
        &self.context.node().mount_dir
    }

    fn job(&self) -> Option<Job> {
        self.running.as_ref()?.moving.clone()
    }

    fn record(&mut self, job: Option<Job>) -> Result<(), Failure> {
        self.running_mut()?.moving = job;
        self.remember()
    }

    fn on_volumes(&mut self, plan: &Plan, work: impl VolumeWork) -> Result<bool, Failure> {
        let plan = plan.clone();
        let work = move || work(&plan).map_err(|error| format!("{}: {error}", plan.source.display()));
        self.hanging.call(VOLUME_LIMIT, "moving a disk", work)
    }

    fn qemu_version(&mut self) -> Result<Value, Failure> {
        self.running()?.ask("query-version", json!({}))
    }

    fn prepare(&mut self, plan: &Plan) -> Result<(), Failure> {
        let disk = self.target_of(plan)?;
        let is_thick =
            |plan: &Plan| Ok(Shape::read(&std::fs::File::open(&plan.target)?, plan.is_qcow2)?.is_thick());
        let stays_thick = self.on_volumes(plan, is_thick)?;
        let added = self.add_image(&plan.id, &disk, stays_thick)?;
        self.running_mut()?.is_target_attached = added.is_attached;
        self.remember()
    }

    fn start(&mut self, plan: &Plan, mibps: u64, mode: CopyMode) -> Result<(), Failure> {
        let (source, target) = (self.running()?.node_of(&plan.disk)?, node_name(&plan.id));
        let mode = if mode == CopyMode::WriteBlocking { "write-blocking" } else { "background" };
        let mirror = json!({
            "job-id": JOB, "device": source, "target": target, "sync": "full", "copy-mode": mode,
            "speed": mibps << 20, "auto-dismiss": false,
        });
        self.running()?.ask_within("blockdev-mirror", mirror, SLOW).map(drop)
    }

    fn progress(&mut self, _: &Plan) -> Result<Progress, Failure> {
        let job = self.mirror_job()?.unwrap_or_default();
        if job.is_null() || job["status"] == "concluded" {
            let why = job["error"].as_str().unwrap_or("it was cancelled in QEMU");
            return Err(Failure::new(format!("the copy has failed: {why}")));
        }
        let bytes = |key: &str| job[key].as_u64().unwrap_or(0);
        Ok(Progress {
            done_bytes: bytes("offset"),
            total_bytes: bytes("len"),
            is_ready: job["ready"] == true,
        })
    }

    fn is_running(&mut self) -> Result<bool, Failure> {
        Ok(self.online_running()?.status()? == "running")
    }

    fn set_paused(&mut self, paused: bool) -> Result<(), Failure> {
        if paused { self.running()?.stop() } else { Ok(self.running()?.resume()?) }
    }

    fn pivot(&mut self, _: &Plan) -> Result<(), Failure> {
        self.running()?.ask("job-complete", json!({ "id": JOB }))?;
        self.await_mirror()?.map_or(Ok(()), |why| Err(Failure::new(format!("the copy has failed: {why}"))))
    }

    fn end_mirror(&mut self, job: &Job) -> Result<bool, Failure> {
        // Refused if the job is ending or has ended.
        let _ = self.running()?.ask("job-cancel", json!({ "id": JOB }));
        self.await_mirror()?;
        let running = self.running()?;
        Ok(running.drives.0.contains_key(&job.plan.disk)
            && running.node_of(&job.plan.disk)? == node_name(&job.plan.id))
    }

    fn follow(&mut self, plan: &Plan) -> Result<(), Failure> {
        let properties =
            change::moved(&self.config.properties, &plan.disk, &plan.target).map_err(Failure::Config)?;
        let (config, is_attached) = (self.with_addresses(properties)?, self.running()?.is_target_attached);
        self.run_with(config, Some((&plan.disk, is_attached)))
    }

    fn release(&mut self) -> Result<(), Failure> {
        self.close_unused();
        Ok(())
    }

    fn abandon(&mut self, why: &str) -> Result<(), Failure> {
        self.end()?;
        self.context.report(Err(why.to_owned()));
        Ok(())
    }
}
