//! `volume repair`: rewrites a lost label, saves the metadata, and runs the file system's repair tool.

use super::exclusive::{Exclusive, with_exclusive};
use super::identity::{Found, identify, open_read_only, rebuild_label};
use super::{Condition, Report, Target, fs_of, impact};
use anyhow::{Context, Result, anyhow};
use csv_cluster::db::volume::health::{damage, damage_key, sign_key};
use csv_lun::fsck::{Fsck, FsckError, LogFate};
use csv_lun::probe::{ext4_has_errors, ext4_needs_recovery};
use csv_lun::{Lun, LunOptions};
use csv_types::{Epoch, LifeSign};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// One pass of a repair tool can uncover damage for the next.
const PASSES_MAX: u32 = 3;

/// What the administrator allows a repair to do.
#[derive(Debug, Clone, Default)]
pub struct RepairOptions {
    /// Where the metadata and the transcript are saved; `repair` in the state directory when absent.
    pub backup_dir: Option<PathBuf>,
    /// Do not save the metadata.
    pub no_backup: bool,
    /// Discard a log that cannot be replayed.
    pub discard_log: bool,
    /// The UUID of an unlabeled file system that is confirmed to be the volume's.
    pub fs_uuid: Option<Uuid>,
}

/// Repairs a volume that is offline, and leaves it offline. A consistent file system is not changed.
///
/// # Errors
/// The repair could not be carried out; it can be repeated. Damage that remains is in the report.
pub fn repair(target: &Target<'_>, options: &RepairOptions) -> Result<Report> {
    let device = target.device()?;
    // Before any key is registered on or removed from what may be another disk. Storage may hide the LUN from a node
    // without a key; it is then identified after the registration.
    let db = target.cluster.fresh_db()?;
    if let Ok(lun) = open_read_only(&device) {
        let volume = target.volume_in(&db)?;
        if let Found::Unlabeled(fs) = identify(&db, volume, &lun)? {
            rebuild_label(&db, volume, &fs, options.fs_uuid)?;
        }
    }
    with_exclusive(target, &device, |exclusive| Repair { target, options, exclusive, device: &device }.run())
}

struct Repair<'a> {
    target: &'a Target<'a>,
    options: &'a RepairOptions,
    exclusive: &'a Exclusive<'a>,
    device: &'a Path,
}

impl Repair<'_> {
    fn run(&self) -> Result<Report> {
        let name = self.target.volume;
        let mut report = Report::new(name, Condition::Clean);
        self.restore_label(&mut report)?;
        let dir = self.create_dir()?;
        let path = dir.join("transcript.txt");
        let transcript = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let fs = fs_of(self.target.volume_in(&self.exclusive.db)?)?;
        let fsck =
            Fsck { device: self.device, fs, transcript: &transcript, supervisor: Some(self.exclusive) };
        self.repair_fs(&fsck, &dir, &mut report)
            .with_context(|| format!("cannot repair {name} (the tools' output is in {})", path.display()))?;
        report.transcript = Some(path);
        report.next = Some(if report.condition == Condition::Damaged {
            "read the tools' output; run the repair again, or restore the volume from a backup".to_owned()
        } else {
            self.target.cluster.set_property(damage_key(name), None)?;
            format!("run `csvctl volume online {name}`")
        });
        Ok(report)
    }

    fn restore_label(&self, report: &mut Report) -> Result<()> {
        let db = &self.exclusive.db;
        let volume = self.target.volume_in(db)?;
        let lun = Lun::open(self.device, LunOptions::default())?;
        let fs = match identify(db, volume, &lun)? {
            Found::Labeled(label) => return self.forget_heartbeat(label.epoch),
            Found::Unlabeled(fs) => fs,
        };
        let label = rebuild_label(db, volume, &fs, self.options.fs_uuid)?;
        csv_lun::format::check_room_for_label(&lun, &fs)?;
        self.forget_heartbeat(label.epoch)?;
        self.exclusive.confirm()?;
        csv_lun::label::replace_lost_label(&lun, &label)?;
        (report.condition, report.label_rewritten) = (Condition::Repaired, true);
        report.findings.push("the label was missing or damaged, and has been rewritten".into());
        Ok(())
    }

    /// The disk heartbeat may not survive the repair, and the nodes would then take the LUN for an outdated copy.
    fn forget_heartbeat(&self, epoch: Epoch) -> Result<()> {
        let sign = LifeSign { epoch, beat: 0 };
        self.target.cluster.set_property(sign_key(self.target.volume), Some(sign.to_string()))
    }

    /// A new directory that only root can read: metadata includes file names.
    fn create_dir(&self) -> Result<PathBuf> {
        let parent =
            self.options.backup_dir.clone().unwrap_or_else(|| self.target.config.state_dir.join("repair"));
        let unix_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let dir = std::path::absolute(parent)?.join(format!("{}-{unix_ms}", self.target.volume));
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}; choose another --backup-dir", dir.display()))?;
        Ok(dir)
    }

    fn repair_fs(&self, fsck: &Fsck<'_>, dir: &Path, report: &mut Report) -> Result<()> {
        let (name, progress) = (self.target.volume, self.target.progress);
        progress("checking the file system");
        match self.is_sound(fsck) {
            Ok(true) => return Ok(()),
            Err(error) if matches!(error.downcast_ref(), Some(FsckError::ToolTooOld(_))) => {
                return Err(error);
            }
            // A checker that gives up on the damage is no reason not to repair it.
            Ok(false) | Err(_) => {}
        }
        if !self.options.no_backup {
            progress("saving the metadata");
            report.metadata_backup = Some(save_metadata(fsck, dir)?);
        }
        self.exclusive.wait_for_leases();
        if damage(&self.exclusive.db, name).is_none() {
            self.target
                .cluster
                .set_property(damage_key(name), Some("a repair has not been completed".into()))?;
        }
        report.condition = Condition::Damaged;
        let mut before = Err(anyhow!("the repair tool did not run"));
        for pass in 0..PASSES_MAX {
            self.exclusive.confirm()?;
            progress("repairing the file system");
            let mut record = || {
                if pass == 0 {
                    before = impact::before(fsck);
                }
            };
            report.log_discarded |=
                fsck.repair(self.options.discard_log, &mut record).map_err(advise)? == LogFate::Discarded;
            progress("verifying the repair");
            if self.is_sound(fsck)? {
                report.condition = Condition::Repaired;
                break;
            }
        }
        if report.log_discarded {
            report.findings.push("the log could not be replayed; the changes in it may be lost".into());
        }
        progress("finding the changed files");
        let before = self.exclusive.confirm().and(before);
        impact::report(fsck, &self.exclusive.db, &self.target.config.mount_dir, before, report);
        Ok(())
    }

    /// Consistent, and with nothing in its superblock that makes the next owner check it again.
    fn is_sound(&self, fsck: &Fsck<'_>) -> Result<bool> {
        let lun = open_read_only(self.device)?;
        Ok(fsck.is_clean()?
            && ext4_needs_recovery(&lun)? != Some(true)
            && ext4_has_errors(&lun)? != Some(true))
    }
}

fn save_metadata(fsck: &Fsck<'_>, dir: &Path) -> Result<PathBuf> {
    let path = dir.join(format!("metadata.{}", fsck.metadata_extension()));
    let save = || -> Result<()> {
        fsck.save_metadata(&path)?;
        path.ancestors().take(3).try_for_each(|path| Ok(File::open(path)?.sync_all()?))
    };
    save().map_err(|error| {
        let _partial = std::fs::remove_file(&path);
        anyhow!(
            "the metadata could not be saved: {error:#}. The file system was not changed. Choose a --backup-dir with more \
             space, or take a snapshot of the LUN and repeat with --no-backup"
        )
    })?;
    Ok(path)
}

fn advise(error: FsckError) -> anyhow::Error {
    if !matches!(error, FsckError::LogNotReplayed(_)) {
        return error.into();
    }
    anyhow!(
        "{error}; see the kernel log. The log was kept. To discard those changes, take a snapshot of the \
         LUN and repeat with --discard-log"
    )
}
