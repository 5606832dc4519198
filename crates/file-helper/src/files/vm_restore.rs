//! Decides where the files of a VM's snapshot are restored. Only a file that is known to be the VM's is overwritten.

use super::Result;
use super::volume::At;
use anyhow::{Context, anyhow, bail, ensure};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::Resource;
use csv_types::mount_point;
use csv_types::snapshot::VmLabel;
use csv_vm::attributes::{self, Attributes};
use csv_vm::chain::backing_of;
use csv_vm::files::{Location, Locator};
use csv_vm::vm_copy::{Renames, reachable_files};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use uuid::Uuid;

/// Holds the ID of the VM of which a file has last been snapshotted.
const OWNER_ATTRIBUTE: &str = "user.csv-vm.1";

pub(super) fn is_marked(file: &Path, vm: Uuid) -> bool {
    let mut value = [0; 16];
    rustix::fs::getxattr(file, OWNER_ATTRIBUTE, &mut value[..]) == Ok(16) && value == *vm.as_bytes()
}

pub(super) fn mark(file: &Path, vm: Uuid) -> rustix::io::Result<()> {
    if is_marked(file, vm) {
        return Ok(());
    }
    rustix::fs::setxattr(file, OWNER_ATTRIBUTE, vm.as_bytes(), rustix::fs::XattrFlags::empty())
}

/// Completes a copy: it gets the VM's mark, and stays as private as it was in `directories`.
pub(super) fn adopt(
    path: &Path,
    directories: &[Attributes],
    vm: Option<Uuid>,
    is_backing: bool,
) -> std::io::Result<()> {
    if !path.symlink_metadata().map(|found| found.is_file() || found.is_dir())? {
        return Ok(());
    }
    let file = std::fs::File::open(path)?;
    let before = Attributes::of(&file)?;
    let mut own = before.clone().for_copy_at(path, directories)?;
    own.mode |= if is_backing { attributes::BACKING_BIT } else { 0 };
    if own != before {
        own.apply(&file)?;
    }
    vm.filter(|_| !is_backing).map_or(Ok(()), |vm| mark(path, vm))?;
    file.sync_all()
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreQuery {
    pub label: VmLabel,
    /// The paths in the snapshot, by the configured ones.
    pub copies: Renames,
    /// Absent if the VM was removed.
    pub vm: Option<Resource>,
    pub volumes: BTreeMap<String, bool>,
    /// Makes the name for a file whose path is taken.
    pub suffix: String,
    /// The volumes on which no file may be replaced, because they cannot keep the old one in a snapshot.
    pub without_snapshots: Vec<PathBuf>,
}

/// Where one file of the snapshot goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The path for the VM's configuration.
    pub configured: String,
    /// That path without symbolic links.
    pub real: String,
    /// The image's backing file, whose name in the header may be relative to its old directory.
    pub backing: Option<PathBuf>,
    /// The old path has a file that must stay.
    pub is_displaced: bool,
    /// A file exists at `real`.
    pub replaces: bool,
}

/// What is at the path that a file had in the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OldPath {
    Free,
    /// A file that the VM no longer uses, but that has its mark.
    Own,
    Foreign,
}

/// The path without links for the file that was at `old`. `spare` has the VM's current files that are at no path of the snapshot.
fn choose(old: &str, found: OldPath, spare: &[&String], has_namesake: bool, suffix: &str) -> String {
    // A move keeps the name of a file.
    let moved: Vec<_> =
        spare.iter().filter(|now| Path::new(now).file_name() == Path::new(old).file_name()).collect();
    match (found, moved.as_slice()) {
        (OldPath::Free | OldPath::Foreign, [only]) if !has_namesake => (**only).clone(),
        (OldPath::Own | OldPath::Free, _) => old.to_owned(),
        (OldPath::Foreign, _) => {
            let extension = Path::new(old).extension().map_or(0, |extension| extension.len() + 1);
            let (stem, extension) = old.split_at(old.len() - extension);
            format!("{stem}-{suffix}{extension}")
        }
    }
}

fn unavailable(path: &Path) -> Problem {
    let detail = format!("cannot restore the VM, because {} cannot be read", path.display());
    Problem::refusal(
        ProblemKind::Conflict,
        detail,
        "Bring its volume online, or clone the VM from the snapshot.",
    )
}

/// The placements by the configured paths of the snapshot.
pub(super) fn plan(mount_dir: &Path, query: &RestoreQuery) -> Result<BTreeMap<String, Placement>> {
    let (label, locator) = (&query.label, Locator::new(mount_dir, &query.volumes, &|_| {}));
    // A file on a volume that is unavailable is left alone, so that a VM can be restored after the loss of its LUN.
    let current =
        query.vm.as_ref().map(|vm| reachable_files(&locator, mount_dir, &vm.kind, &vm.properties).0);
    let current = current.unwrap_or_default();
    let chains = locator
        .backing_files(&label.kind, &label.properties, &query.copies)
        .map_err(|path| unavailable(&path))?;
    check_backing(&locator, label, &chains)?;
    let in_use = |old: &String| {
        let Location::OnVolume(real) = locator.locate(old.as_ref()) else { return None };
        current.values().find(|now| Path::new(now) == real)
    };
    let kept: Vec<&String> = label.files.values().filter_map(in_use).collect();
    let spare: Vec<&String> = current.values().filter(|now| !kept.contains(now)).collect();
    let gone: Vec<&String> = label.files.values().filter(|old| in_use(old).is_none()).collect();
    let mut placements = BTreeMap::new();
    for (configured, old) in &label.files {
        let has_namesake = gone
            .iter()
            .any(|other| *other != old && Path::new(other).file_name() == Path::new(old).file_name());
        let real = match in_use(old) {
            Some(real) => real.clone(),
            None => choose(old, examine(old.as_ref(), label.id)?, &spare, has_namesake, &query.suffix),
        };
        let is_irreplaceable =
            query.without_snapshots.iter().any(|volume| Path::new(&real).starts_with(volume))
                && examine(real.as_ref(), None)? != OldPath::Free;
        let real =
            if is_irreplaceable { choose(&real, OldPath::Foreign, &[], true, &query.suffix) } else { real };
        let leads_there = locator.locate(configured.as_ref()) == Location::OnVolume(real.clone().into())
            || mount_point::follow(mount_dir, configured.as_ref()) == Path::new(&real);
        let now = current.iter().find(|(_, now)| **now == real).map(|(configured, _)| configured);
        let placement = Placement {
            configured: now.or(leads_there.then_some(configured)).unwrap_or(&real).clone(),
            backing: chains.get(Path::new(configured)).and_then(|chain| chain.first().cloned()),
            is_displaced: real != *old && now.is_none(),
            replaces: examine(real.as_ref(), None)? != OldPath::Free,
            real,
        };
        placements.insert(configured.clone(), placement);
    }
    Ok(placements)
}

fn examine(old: &Path, vm: Option<Uuid>) -> Result<OldPath> {
    Ok(match super::volume::if_exists(old.symlink_metadata()).at(old.display())? {
        None => OldPath::Free,
        Some(file) if file.is_file() && vm.is_some_and(|vm| is_marked(old, vm)) => OldPath::Own,
        Some(_) => OldPath::Foreign,
    })
}

fn check_backing(
    locator: &Locator<'_>,
    label: &VmLabel,
    chains: &BTreeMap<PathBuf, Vec<PathBuf>>,
) -> Result<()> {
    let recorded = label.backing_files().map(Path::new);
    let mut needed = chains.values().filter_map(|chain| chain.first()).map(PathBuf::as_path).chain(recorded);
    let Some(missing) = needed.find(|file| locator.locate(file) == Location::Missing) else { return Ok(()) };
    let detail = format!("the snapshot needs the backing file {}, which does not exist", missing.display());
    Err(Problem::refusal(
        ProblemKind::Conflict,
        detail,
        "Restore that file from the snapshot, and try again.",
    ))
}

/// Makes the header of a qcow2 image name its backing file by this absolute path, if it has a relative one.
pub(super) fn pin_backing(image: &Path, backing: &Path) -> anyhow::Result<()> {
    let named = backing_of(image).map_err(|why| anyhow!("the image {why}"))?;
    if named.is_some_and(|named| named.name.is_relative()) {
        let is_protected = super::templates::is_protected(image);
        super::templates::protect(image, false)?;
        relink(image, Some(backing))?;
        Ok(super::templates::protect(image, is_protected)?)
    } else {
        Ok(())
    }
}

/// Makes a qcow2 image lead to this backing file and no other. Returns true if that is qcow2.
pub(super) fn relink(image: &Path, backing: Option<&Path>) -> anyhow::Result<bool> {
    let (named, backing) = match (backing_of(image).map_err(|why| anyhow!("the image {why}"))?, backing) {
        (None, None) => return Ok(false),
        (Some(named), Some(backing)) => (named, backing),
        (Some(named), None) => bail!("it needs {}, which the copy lacks", named.name.display()),
        (None, Some(backing)) => bail!("it is not based on {}, which was saved with it", backing.display()),
    };
    if named.name != backing {
        let format = if named.is_qcow2 { "qcow2" } else { "raw" };
        let output = Command::new("qemu-img")
            .args(["rebase", "-u", "-f", "qcow2", "-F", format, "-b"])
            .args([backing, image])
            .output();
        let output = output.context("cannot run qemu-img; install qemu-utils")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        std::fs::File::open(image)?.sync_all()?;
    }
    Ok(named.is_qcow2)
}

#[cfg(test)]
mod tests {
    use super::OldPath::{Foreign, Free, Own};
    use super::*;

    #[test]
    fn a_file_follows_its_move_and_never_replaces_a_foreign_one() {
        let [moved, twin, other] = ["/W/web.img", "/X/web.img", "/W/data.img"].map(str::to_owned);
        for (found, spare, has_namesake, expected) in [
            (Free, vec![&moved, &other], false, "/W/web.img"),
            (Foreign, vec![&moved], false, "/W/web.img"),
            (Own, vec![&moved], false, "/V/web.img"),
            (Free, vec![&other], false, "/V/web.img"),
            (Free, vec![&moved, &twin], false, "/V/web.img"),
            (Foreign, vec![&moved], true, "/V/web-new.img"),
            (Foreign, vec![], false, "/V/web-new.img"),
        ] {
            assert_eq!(
                choose("/V/web.img", found, &spare, has_namesake, "new"),
                expected,
                "{found:?} {spare:?}"
            );
        }
    }
}
