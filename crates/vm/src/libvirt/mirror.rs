//! Disk moves of a libvirt guest, with `virsh blockcopy`. See [`crate::disk_move`].
//!
//! The definition is moved by the same steps. Only this resource writes it, so it needs neither a mirror nor a pause.

use super::domain::{Domain, Here};
use super::xml::Holes;
use super::{definition, xml};
use crate::disk_move::{
    CopyMode, DEFINITION, Job, Mirror, Plan, Progress, VOLUME_LIMIT, VolumeWork, settle_before_start,
};
use csv_api_client::model::{DiskKind, VmDisk};
use csv_resource_api::api::{Failure, Resource};
use serde_json::Value;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Revokes the moves of a guest that is about to start, and stores the targets of those that are committed. Returns the path of its
/// definition.
pub(super) fn settle_moves(configured: &Path) -> Result<PathBuf, String> {
    let settle = |path: &Path| {
        settle_before_start(path).map_err(|error| format!("cannot check {}: {error}", path.display()))
    };
    let path = settle(configured)?.unwrap_or_else(|| configured.to_owned());
    // The start reports a definition that cannot be read.
    let Ok(stored) = std::fs::read_to_string(&path) else { return Ok(path) };
    let mut text = stored.clone();
    for file in xml::devices(&stored).unwrap_or_default().disks.into_iter().filter_map(|disk| disk.path) {
        if let Some(target) = settle(file.as_ref())? {
            text = xml::moved(&text, file.as_ref(), &target)?;
        }
    }
    if text != stored {
        definition::write(&path, &text).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(path)
}

/// Checks that a file of the guest with this definition can be moved. Blocks while the volume does.
///
/// # Errors
/// The move would change what the guest reads, or how it is stored.
pub fn check_move(definition: &Path, disk: &VmDisk, is_live: bool) -> Result<Holes, String> {
    let text =
        std::fs::read_to_string(definition).map_err(|error| format!("{}: {error}", definition.display()))?;
    // A move would leave behind the evidence that the definition is out of date. That of a running guest is current.
    let written = xml::devices(&text)?.disks.into_iter().filter(|disk| !is_live && !disk.readonly);
    super::live::check_current(
        definition,
        &Vec::from_iter(written.filter_map(|disk| disk.path).map(PathBuf::from)),
    )?;
    if is_live && disk.kind == DiskKind::Disk {
        xml::check_mirror(&text, &disk.name)
    } else {
        Ok(Holes::Kept)
    }
}

impl Domain {
    /// `cur` and `end` of the disk's block job, if it has one.
    fn block_job(&self, disk: &str) -> Result<Option<(u64, u64)>, Failure> {
        let said = self.command("blockjob", &[disk, "--raw"])?;
        let number = |key: &str| said.lines().find_map(|line| line.trim().strip_prefix(key)?.parse().ok());
        Ok(number("cur=").zip(number("end=")))
    }

    fn qemu_has_open(&self, path: &Path) -> Result<bool, Failure> {
        let path = path.to_string_lossy().into_owned();
        Ok(self.here()?.qemu.is_some_and(|qemu| !super::inodes::open_in(qemu.pid, [&path]).is_empty()))
    }

    fn live_source(&self, disk: &str) -> Result<Option<PathBuf>, Failure> {
        Ok(self.live_disk(disk)?.and_then(|live| live.path).map(PathBuf::from))
    }
}

/// Copies the definition unless that move is committed already.
fn copy_definition(plan: &Plan) -> io::Result<bool> {
    if plan.is_open()? {
        let mut target = std::fs::File::create(&plan.target)?;
        target.write_all(&std::fs::read(&plan.source)?)?;
        target.sync_all()?;
    }
    plan.commit()
}

impl Mirror for Domain {
    fn run_dir(&self) -> &Path {
        &self.context.node().run_dir
    }

    fn mount_dir(&self) -> &Path {
        &self.context.node().mount_dir
    }

    fn job(&self) -> Option<Job> {
        self.here.as_ref()?.moving.clone()
    }

    fn record(&mut self, job: Option<Job>) -> Result<(), Failure> {
        self.enter(Here { moving: job, ..self.here()?.clone() })
    }

    fn on_volumes(&mut self, plan: &Plan, work: impl VolumeWork) -> Result<bool, Failure> {
        let plan = plan.clone();
        let work = move || work(&plan).map_err(|error| format!("{}: {error}", plan.source.display()));
        self.hanging.call(VOLUME_LIMIT, "moving a disk", work)
    }

    /// `virsh version` has the installed QEMU, which can be newer than the guest's.
    fn qemu_version(&mut self) -> Result<Value, Failure> {
        let reply = self.command("qemu-monitor-command", &[r#"{"execute":"query-version"}"#])?;
        Ok(serde_json::from_str::<Value>(&reply).unwrap_or_default()["return"].clone())
    }

    fn prepare(&mut self, plan: &Plan) -> Result<(), Failure> {
        let used = if plan.disk == DEFINITION {
            Some(self.settings.definition.clone())
        } else {
            self.live_source(&plan.disk)?
        };
        let mount_dir = &self.context.node().mount_dir;
        if !used.is_some_and(|used| csv_types::mount_point::may_be_same(mount_dir, &used, &plan.configured)) {
            return Err(Failure::new(format!(
                "the guest does not run with {} as its {}; restart the VM to apply the changes of its definition, or undo them",
                plan.configured.display(),
                plan.disk
            )));
        }
        Ok(())
    }

    fn start(&mut self, plan: &Plan, mibps: u64, mode: CopyMode) -> Result<(), Failure> {
        if plan.disk == DEFINITION {
            return Ok(());
        }
        let options = [
            format!("--dest={}", plan.target.display()),
            format!("--format={}", if plan.is_qcow2 { "qcow2" } else { "raw" }),
            format!("--bandwidth={mibps}"),
        ];
        let mut arguments = vec![plan.disk.as_str(), "--reuse-external", "--transient-job"];
        arguments.extend((mode == CopyMode::WriteBlocking).then_some("--synchronous-writes"));
        arguments.extend(options.iter().map(String::as_str));
        self.command("blockcopy", &arguments).map(drop)
    }

    fn progress(&mut self, plan: &Plan) -> Result<Progress, Failure> {
        if plan.disk == DEFINITION {
            return Ok(Progress { is_ready: true, ..Progress::default() });
        }
        let ended = || Failure::new("the copy has failed or was ended with virsh; see libvirt's log");
        let (done_bytes, total_bytes) = self.block_job(&plan.disk)?.ok_or_else(ended)?;
        let is_ready = xml::is_mirror_ready(&self.live_xml()?, &plan.disk).map_err(Failure::Failed)?;
        Ok(Progress { done_bytes, total_bytes, is_ready })
    }

    fn is_running(&mut self) -> Result<bool, Failure> {
        Ok(self.virsh.state(&self.here()?.uuid)?.is_some_and(|state| state.word == "running"))
    }

    fn set_paused(&mut self, paused: bool) -> Result<(), Failure> {
        // libvirt refuses to resume a guest that runs.
        if self.job().is_some_and(|job| job.plan.disk == DEFINITION) || !paused && self.is_running()? {
            return Ok(());
        }
        self.command(if paused { "suspend" } else { "resume" }, &[]).map(drop)
    }

    fn pivot(&mut self, plan: &Plan) -> Result<(), Failure> {
        if plan.disk == DEFINITION {
            Ok(())
        } else {
            self.command("blockjob", &[&plan.disk, "--pivot"]).map(drop)
        }
    }

    fn end_mirror(&mut self, Job { plan, resumes, .. }: &Job) -> Result<bool, Failure> {
        if plan.disk == DEFINITION {
            return Ok(resumes.is_some() && self.on_volumes(plan, copy_definition)?);
        }
        let live = super::live::Disks::read(&self.live_xml()?).map_err(Failure::Failed)?;
        if !live.is_mirroring_to(&plan.target) {
            let has_pivoted =
                live.sources().get(&plan.disk).is_some_and(|source| plan.target == Path::new(source));
            // If libvirt dies before it has recorded a pivot, it takes the job for aborted, although QEMU has switched. The guest
            // is still paused, so the source is current.
            if !has_pivoted && resumes.is_some() && self.qemu_has_open(&plan.target)? {
                let why = format!(
                    "libvirt has lost track of the switch to {}; repeat the move",
                    plan.target.display()
                );
                self.abandon(&why)?;
                return Err(Failure::Failed(why));
            }
            return Ok(has_pivoted);
        }
        // This waits for the job. It fails while libvirt completes a pivot, and is repeated then.
        self.command("blockjob", &[&plan.disk, "--abort"])?;
        Ok(self.live_source(&plan.disk)?.as_ref() == Some(&plan.target))
    }

    /// A disk is stored when the guest has been resumed. Until then the link leads a start to the target.
    fn follow(&mut self, plan: &Plan) -> Result<(), Failure> {
        if plan.disk == DEFINITION {
            self.enter(Here { definition: Some(plan.target.clone()), ..self.here()?.clone() })?;
            self.settings.definition.clone_from(&plan.target);
        }
        Ok(())
    }

    fn release(&mut self) -> Result<(), Failure> {
        self.follow_settled_disks()
    }

    fn abandon(&mut self, why: &str) -> Result<(), Failure> {
        self.terminate()?;
        self.context.report(Err(why.to_owned()));
        Ok(())
    }
}
