//! The file operations behind changes and moves of a VM's disks.

use super::copy;
use crate::bulk::BATCH_BYTES;
use crate::clusters::Clusters;
use crate::import::qemu_img::parse_percent;
use anyhow::{Context, Error, Result, bail, ensure};
use csv_api_client::model::{DiskKind, VmDisk};
use csv_cluster::db::Resource;
use csv_types::groups::MACHINE;
use csv_vm::devices::{Change, Devices};
use csv_vm::disk_move::{Outcome, Plan};
use csv_vm::files::{Location, Locator};
use csv_vm::images::{self, Opener, Shape};
use csv_vm::vm_copy::relocated_definition;
use csv_vm::{libvirt, qemu};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How often a copy reports its progress, and checks that it is still wanted.
const REPORT_EVERY: Duration = Duration::from_millis(250);

/// One operation, with what it must know of the cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskJob {
    pub vm: Resource,

    /// Every volume, and whether it may be read.
    pub volumes: BTreeMap<String, bool>,
    pub step: DiskStep,
}

/// Each variant names the type of its reply.
#[derive(Debug, Serialize, Deserialize)]
pub enum DiskStep {
    /// `Devices`, from the definition of a libvirt guest.
    List,
    /// `bool`: whether a built-in VM has a saved state.
    IsSaved,
    /// `bool`: whether a stopped built-in VM had a saved state, which is now deleted.
    DiscardSaved,
    /// `()`. Edits the definition of a stopped libvirt guest.
    Edit(Change),
    /// `()`. Checks an image before the VM gets it.
    Check { path: PathBuf },
    /// `()`. Gives a libvirt guest's definition the name of its VM.
    Rename,
    /// `()`. Grows an image of a stopped VM.
    Grow { disk: VmDisk, size_bytes: u64 },
    /// `Option<Estimate>`; `None` for UEFI variables that the first start has yet to create. Changes nothing. Below `room_bytes`,
    /// it need not be exact.
    Plan { id: String, disk: VmDisk, target: PathBuf, is_live: bool, room_bytes: u64 },
    /// `()`. The copy of a clone gets no space in advance, since it is to share blocks again.
    Prepare { plan: Plan, is_live: bool, is_clone: bool },
    /// `()`, after lines with the progress in percent. Copies and commits for a stopped VM.
    Copy { plan: Plan, mibps: u64 },
    /// `Outcome`.
    Decide(Plan),
    /// `()`. Updates a libvirt definition, and removes what the move has left.
    Finish(Plan, Outcome),
}

/// A move, and the space that it needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct Estimate {
    pub plan: Plan,
    /// The most that the copy takes.
    pub bytes: u64,
    /// What it would take if the VM were stopped. `None` if it includes the data of backing files.
    pub stopped_bytes: Option<u64>,
    /// In the target's directory, which may be in a subvolume.
    pub free_bytes: u64,
}

struct Work<'a> {
    vm: &'a Resource,

    mount_dir: &'a Path,
    locator: Locator<'a>,
}

pub(super) fn run(
    mount_dir: &Path,
    job: &DiskJob,
    report: &mut dyn FnMut(u8) -> io::Result<()>,
) -> Result<Value> {
    let locator = Locator::new(mount_dir, &job.volumes, &|_| {});
    let work = Work { vm: &job.vm, mount_dir, locator };
    match &job.step {
        DiskStep::List => return Ok(json!(work.list()?)),
        DiskStep::IsSaved => return Ok(json!(work.check_not_saved().is_err())),
        DiskStep::DiscardSaved => return Ok(json!(work.discard_saved()?)),
        DiskStep::Edit(change) => work.edit(|text| libvirt::changed(text, change))?,
        DiskStep::Check { path } => {
            work.existing(path)?;
            // libvirt opens the file itself.
            path.canonicalize()
                .map_or(Ok(()), |real| csv_vm::devices::check_iso(path, &real))
                .map_err(anyhow::Error::msg)?
        }
        DiskStep::Rename => {
            work.edit(|text| relocated_definition(text, Some(&job.vm.name), &BTreeMap::new()))?
        }
        DiskStep::Grow { disk, size_bytes } => work.grow(disk, *size_bytes)?,
        DiskStep::Plan { id, disk, target, is_live, room_bytes } => {
            return Ok(json!(work.plan(id, disk, (target, *room_bytes), *is_live)?));
        }
        DiskStep::Prepare { plan, is_live, is_clone } => work.prepare(plan, *is_live, *is_clone)?,
        DiskStep::Copy { plan, mibps } => work.copy(plan, *mibps, report)?,
        DiskStep::Decide(plan) => return Ok(json!(work.decide(plan)?)),
        DiskStep::Finish(plan, outcome) => work.finish(plan, *outcome)?,
    }
    Ok(Value::Null)
}

fn path_of(disk: &VmDisk) -> Result<&Path> {
    disk.path.as_deref().map(Path::new).with_context(|| format!("{} has no file", disk.name))
}

impl Work<'_> {
    /// The path without links, or `None` if it is missing on its volume.
    fn find(&self, path: &Path) -> Result<Option<PathBuf>> {
        match self.locator.locate(path) {
            Location::OnVolume(real) => Ok(Some(real)),
            Location::Missing => Ok(None),
            Location::Local(_) => bail!("{} is on no cluster volume", path.display()),
            Location::Unknown => bail!("the volume of {} is unavailable on this node", path.display()),
        }
    }

    fn existing(&self, path: &Path) -> Result<PathBuf> {
        let real = self.find(path)?.with_context(|| format!("{} does not exist", path.display()))?;
        ensure!(real.is_file(), "{} is not a regular file", path.display());
        Ok(real)
    }

    /// The existing files on volumes that a resource uses, without links.
    fn files_of(&self, of: &Resource) -> impl Iterator<Item = PathBuf> {
        let used = self.locator.used_paths(&of.name, &of.kind, &of.properties, &of.checkpoints);
        used.into_iter().filter_map(|path| self.find(&path).ok()?)
    }

    fn check_not_saved(&self) -> Result<()> {
        let Resource { name, kind, properties, .. } = self.vm;
        ensure!(
            self.locator.visit_saved(name, kind, properties).is_none(),
            "{name} has a saved state, which needs its disks unchanged; start it first, or run `csvctl vm control {name} discard-saved`"
        );
        Ok(())
    }

    fn discard_saved(&self) -> Result<bool> {
        let (mut was_saved, mut unknown) = (false, None);
        for path in self.locator.saved_state_files(&self.vm.name, &self.vm.properties) {
            let found = match self.locator.locate(&path) {
                Location::OnVolume(real) => real,
                Location::Local(real) if real.exists() => real,
                Location::Local(_) | Location::Missing => continue,
                Location::Unknown => {
                    unknown = Some(path);
                    continue;
                }
            };
            std::fs::remove_file(&found).with_context(|| format!("cannot delete {}", found.display()))?;
            was_saved = true;
        }
        unknown.map_or(Ok(was_saved), |path| {
            bail!("the volume of {} is unavailable on this node", path.display())
        })
    }

    fn definition(&self) -> Result<PathBuf> {
        self.existing(self.vm.properties.get("definition").context("it has no definition")?.as_ref())
    }

    fn list(&self) -> Result<Devices> {
        let mut devices =
            libvirt::devices(&std::fs::read_to_string(self.definition()?)?).map_err(Error::msg)?;
        let path = self.vm.properties.get("definition").cloned();
        devices
            .disks
            .push(VmDisk { path, ..VmDisk::new(csv_vm::disk_move::DEFINITION, DiskKind::Definition) });
        Ok(devices)
    }

    fn edit(&self, edit: impl FnOnce(&str) -> Result<String, String>) -> Result<()> {
        libvirt::edit(&self.definition()?, self.mount_dir, true, edit).map_err(Error::msg)
    }

    fn grow(&self, disk: &VmDisk, size_bytes: u64) -> Result<()> {
        let real = self.existing(path_of(disk)?)?;
        self.check_not_saved()?;
        let grown = images::is_qcow2(disk.format.as_deref())
            .and_then(|is_qcow2| images::grow(self.mount_dir, &real, is_qcow2, size_bytes, Opener::Nobody));
        grown.with_context(|| format!("cannot grow {}", real.display()))
    }

    fn plan(
        &self,
        id: &str,
        disk: &VmDisk,
        (target, room_bytes): (&Path, u64),
        is_live: bool,
    ) -> Result<Option<Estimate>> {
        let configured = path_of(disk)?;
        ensure!(
            self.find(target)?.is_none(),
            "{} already exists; choose another directory",
            target.display()
        );
        if !is_live {
            self.check_not_saved()?;
        }
        if !is_live
            && disk.kind == DiskKind::Nvram
            && self.vm.kind == MACHINE
            && self.find(configured)?.is_none()
        {
            return Ok(None);
        }
        let source = self.existing(configured)?;

        let file = File::open(&source)?;
        let shape = Shape::read(&file, images::is_qcow2(disk.format.as_deref())?)?;
        ensure!(
            !shape.has_internal_snapshots || !is_live && !shape.has_backing_file,
            "it has internal qcow2 snapshots, which would be lost; delete them, or stop the VM if the image has no backing file"
        );
        let directory = target.ancestors().find(|dir| dir.exists()).context("the target has no directory")?;
        let space = rustix::fs::statvfs(directory)?;
        let free_bytes = space.f_bavail * space.f_frsize;
        let is_filled = self.vm.kind != MACHINE
            && libvirt::check_move(&self.definition()?, disk, is_live).map_err(Error::msg)?
                == libvirt::Holes::Filled;
        let bytes = if is_filled {
            shape.size_bytes
        } else if shape.has_backing_file {
            shape.size_bytes.min(shape.used_bytes + images::backing_bytes(&source))
        } else if is_live
            && !shape.is_qcow2
            && !shape.is_thick()
            && shape.size_bytes >= free_bytes.min(room_bytes)
        {
            copy::bytes_in_units(&file)?
        } else if is_live && shape.is_qcow2 {
            // The copy is not compressed.
            let runs = Clusters::of(&file).and_then(|clusters| clusters.runs(0..u64::MAX).ok());
            shape.used_bytes.max(runs.iter().flatten().map(|run| run.len).sum())
        } else {
            shape.used_bytes
        };
        let plan = Plan {
            id: id.to_owned(),
            disk: disk.name.clone(),
            configured: configured.to_owned(),
            source,
            inode: file.metadata()?.ino(),
            target: target.to_owned(),
            is_qcow2: shape.is_qcow2,
        };
        let stopped_bytes = (!shape.has_backing_file).then_some(shape.used_bytes);
        Ok(Some(Estimate { plan, bytes, stopped_bytes, free_bytes }))
    }

    /// Without this, a volume that is not mounted would look like one whose files are gone.
    fn check_available(&self, plan: &Plan) -> Result<()> {
        [&plan.source, &plan.target]
            .into_iter()
            .filter_map(|path| path.parent())
            .try_for_each(|dir| self.find(dir).map(drop))
    }

    fn prepare(&self, plan: &Plan, is_live: bool, is_clone: bool) -> Result<()> {
        self.check_available(plan)?;
        let create = || {
            let (source, target) = (File::open(&plan.source)?, plan.prepare()?);

            let shape = Shape::read(&source, plan.is_qcow2)?;
            // Otherwise the file is copied as it is.
            let is_converted = is_live || shape.has_backing_file;
            let shape = if is_converted { shape } else { Shape::read(&source, false)? };
            Shape { used_bytes: if is_clone { 0 } else { shape.used_bytes }, ..shape }
                .create(&target, &plan.target)
        };
        create().with_context(|| format!("cannot create {}", plan.target.display()))
    }

    fn copy(&self, plan: &Plan, mibps: u64, report: &mut dyn FnMut(u8) -> io::Result<()>) -> Result<()> {
        let source = File::open(&plan.source)?;
        csv_lun::disk::bar_writers(&source)?;
        // A volume reports lost writes only to those who have the file open at the time.
        let (target, before) = (File::options().write(true).open(&plan.target)?, source.metadata()?);
        let mut reported = Instant::now();
        let mut progress = |percent: u8| {
            if reported.elapsed() < REPORT_EVERY {
                return Ok(());
            }
            reported = Instant::now();
            if plan.is_open()? { report(percent) } else { Err(revoked()) }
        };
        if Shape::read(&source, plan.is_qcow2)?.has_backing_file {
            if self.vm.kind == MACHINE {
                qemu::check_backing_files(&plan.source)?;
            }
            flatten(plan, mibps, &mut progress)?;
        } else {
            let (began, size, mut copied) = (Instant::now(), before.len(), 0);
            // A limited rate stays even, and a cancellation is noticed soon.
            let batch_bytes =
                if mibps == 0 { BATCH_BYTES } else { BATCH_BYTES.min(mibps.saturating_mul(1 << 20) / 8) };
            copy::data(&source, &target, (size, batch_bytes), |end, bytes| {
                copied += bytes;
                let due = Duration::from_millis((copied * 1000).checked_div(mibps << 20).unwrap_or(0));
                std::thread::sleep(due.saturating_sub(began.elapsed()));
                progress(u8::try_from(u128::from(end) * 100 / u128::from(size)).unwrap_or(100))
            })?;
        }
        target.sync_all()?;
        // QEMU's locks do not keep other programs from writing.
        let after = source.metadata()?;
        ensure!(
            (after.len(), after.modified()?) == (before.len(), before.modified()?),
            "another program has modified {} during the copy",
            plan.source.display()
        );
        if plan.commit()? { Ok(()) } else { Err(revoked().into()) }
    }

    fn decide(&self, plan: &Plan) -> Result<Outcome> {
        self.check_available(plan)?;
        let outcome = plan.decide()?;
        // `virsh blockjob --pivot` or an edit can give the VM the copy without a commit.
        let is_used =
            self.find(&plan.target)?.is_some_and(|real| self.files_of(self.vm).any(|used| used == real));
        Ok(match outcome {
            Outcome::Revoked if is_used => Outcome::Unknown,
            // An earlier clean-up has removed the link.
            Outcome::Unknown if is_used && !plan.source.try_exists()? => Outcome::Committed,
            Outcome::Committed | Outcome::Revoked | Outcome::Unknown => outcome,
        })
    }

    fn finish(&self, plan: &Plan, outcome: Outcome) -> Result<()> {
        self.check_available(plan)?;
        if outcome == Outcome::Committed && self.vm.kind != MACHINE {
            self.edit(|text| libvirt::moved(text, &plan.configured, &plan.target))?;
        }
        plan.clean_up(outcome)?;
        let left = match outcome {
            Outcome::Committed => plan.source.with_file_name(""),
            Outcome::Revoked => plan.target.with_file_name(""),
            Outcome::Unknown => return Ok(()),
        };
        // The configuration may name a file there that a start has yet to create.
        let mut present = self.vm.properties.clone();
        csv_vm::vm_copy::without_history(&mut present);
        let is_named =
            |directory: &Path| present.values().any(|value| value.contains(&*directory.to_string_lossy()));
        let is_needed =
            is_named(&left) || outcome == Outcome::Committed && is_named(&plan.configured.with_file_name(""));
        Ok(if is_needed { Ok(()) } else { super::templates::remove_directory(&left) }?)
    }
}

fn revoked() -> io::Error {
    io::Error::other("the move was revoked, as by a start of the VM")
}

/// Copies a qcow2 image together with the data of its backing files.
fn flatten(plan: &Plan, mibps: u64, progress: &mut dyn FnMut(u8) -> io::Result<()>) -> Result<()> {
    let mut command = Command::new("qemu-img");
    command.args([
        "convert",
        "-p",
        "-n",
        "--target-is-zero",
        "-f",
        "qcow2",
        "-O",
        "qcow2",
        "-t",
        "none",
        "-T",
        "none",
    ]);
    command.args((mibps > 0).then(|| ["-r".to_owned(), format!("{mibps}M")]).into_iter().flatten());
    let started =
        command.arg(&plan.source).arg(&plan.target).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = started.context("cannot run qemu-img; install qemu-utils")?;
    let lines = child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).split(b'\r'));
    let followed = lines.map_while(Result::ok).filter_map(|line| parse_percent(&line)).try_for_each(progress);
    if followed.is_err() {
        child.kill()?;
    }
    let output = child.wait_with_output()?;
    followed?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
