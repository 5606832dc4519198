//! `volume check`: with the file system's own checker while the volume is offline, through the mount while it is online.

use super::identity::{Found, identify, open_read_only};
use super::{Condition, FINDINGS_MAX, Report, Target, first_lines, fs_of, is_offline};
use anyhow::{Context, Result, ensure};
use csv_cluster::db::volume::health::{damage, damage_key, repair_advice, repair_refusal};
use csv_cluster::db::{ClusterDb, Volume, VolumeState};
use csv_lun::fsck::Fsck;
use csv_lun::probe::ext4_needs_recovery;
use csv_types::mount_point;
use rustix::io::Errno;
use std::io;
use std::path::Path;

const NO_LABEL: &str = "the label at the end of the LUN is missing or damaged";

/// Checks a volume. A complete check records its result in the database, which raises or clears the alert.
///
/// # Errors
/// The check could not be carried out. Damage is not an error.
pub fn check(target: &Target<'_>) -> Result<Report> {
    let db = target.settled_db()?;
    let volume = target.volume_in(&db)?;
    let name = target.volume;
    ensure!(
        is_offline(volume) || volume.state == VolumeState::Online,
        "{name} is {}; run `csvctl volume offline {name}`, and check it when it is offline",
        volume.state
    );
    let mut report =
        if is_offline(volume) { offline(target, &db, volume)? } else { online(target, &db, volume)? };
    if report.condition == Condition::Damaged {
        report.next = Some(if is_offline(volume) {
            format!("run `csvctl volume repair {name}`")
        } else {
            repair_advice(name)
        });
    }
    Ok(report)
}

fn offline(target: &Target<'_>, db: &ClusterDb, volume: &Volume) -> Result<Report> {
    let name = target.volume;
    ensure_untouched(target, db, volume)?;
    let device = target.device()?;
    let lun = open_read_only(&device)?;
    let found = identify(db, volume, &lun)?;
    (target.progress)("checking the file system");
    let transcript = tempfile::tempfile().context("cannot create a temporary file")?;
    let is_clean =
        Fsck { device: &device, fs: fs_of(volume)?, transcript: &transcript, supervisor: None }.is_clean()?;
    ensure_untouched(target, &target.cluster.fresh_db()?, volume)?;

    // XFS has no flag for a dirty log; xfs_repair reports one as an inconsistency.
    let was_mounted = matches!(&found, Found::Labeled(label) if label.in_use);
    let needs_replay = ext4_needs_recovery(&lun)?.unwrap_or(!is_clean && was_mounted);
    let mut report = Report::new(name, Condition::Clean);
    if needs_replay {
        report.condition = Condition::Unknown;
        report
            .findings
            .push("the file system was not unmounted cleanly, and its log may hold changes".into());
        report.next = Some(format!("run `csvctl volume repair {name}`, which replays the log first"));
    } else if is_clean {
        let damage = matches!(found, Found::Unlabeled(_)).then(|| NO_LABEL.to_owned());
        target.cluster.set_property(damage_key(name), damage)?;
    } else {
        report.condition = Condition::Damaged;
        target.cluster.set_property(damage_key(name), Some("an offline check found errors".into()))?;
    }
    if matches!(found, Found::Unlabeled(_)) {
        report.condition = Condition::Damaged;
        report.findings.push(NO_LABEL.into());
    }
    if !is_clean {
        report.findings.extend(first_lines(&transcript)?);
    }
    Ok(report)
}

/// A check of a file system that was mounted or repaired meanwhile means nothing.
fn ensure_untouched(target: &Target<'_>, db: &ClusterDb, before: &Volume) -> Result<()> {
    let (now, name) = (target.volume_in(db)?, target.volume);
    if let Some(why) = repair_refusal(db, name) {
        anyhow::bail!("cannot check {name}: {why}");
    }
    ensure!(
        is_offline(now) && now.epoch == before.epoch,
        "{name} was brought online during the check; take it offline and check it again"
    );
    Ok(())
}

fn online(target: &Target<'_>, db: &ClusterDb, volume: &Volume) -> Result<Report> {
    let name = target.volume;
    let mut findings = Vec::from_iter(damage(db, name).map(|what| format!("recorded earlier: {what}")));
    // A node without a path can still check the files.
    let device = target.device().ok();
    if let Some(device) = &device
        && matches!(identify(db, volume, &open_read_only(device)?)?, Found::Unlabeled(_))
    {
        findings.push(NO_LABEL.into());
    }
    (target.progress)("reading all directories and inodes");
    findings.extend(damaged_files(&mount_point::of(&target.config.mount_dir, name))?);
    let condition = if findings.is_empty() { Condition::NoDamageSeen } else { Condition::Damaged };
    if device.is_none() {
        findings.push("the label was not checked, because this node has no path to the LUN".into());
    }
    let next = Some(format!("for a complete check, run `csvctl volume offline {name}` and check it again"));
    Ok(Report { findings, next, ..Report::new(name, condition) })
}

/// Has the coordinator's kernel read, and so verify, every directory and inode. The coordinator records any damage.
fn damaged_files(root: &Path) -> Result<Vec<String>> {
    let (mut found, mut dirs) = (Vec::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        let entries = std::fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in judge(entries, &dir, &mut found)?.into_iter().flatten() {
            let path = entry.path();
            if judge(entry.metadata(), &path, &mut found)?.is_some_and(|metadata| metadata.is_dir()) {
                dirs.push(path);
            }
        }
    }
    Ok(found)
}

/// Adds corruption to `found`. A file that was removed or replaced meanwhile is skipped.
fn judge<T>(result: io::Result<T>, path: &Path, found: &mut Vec<String>) -> Result<Option<T>> {
    let error = match result {
        Ok(value) => return Ok(Some(value)),
        Err(error) => error,
    };
    match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::STALE | Errno::NOTDIR) => {}
        Some(Errno::UCLEAN | Errno::BADMSG) => {
            found.extend((found.len() < FINDINGS_MAX).then(|| format!("{}: {error}", path.display())));
        }
        Some(_) | None => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
    Ok(None)
}
