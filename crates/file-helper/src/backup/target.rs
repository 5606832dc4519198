//! The directory that a user names for backups. A marker tells it from the empty mount point below it.

use super::shelf::{Listed, Shelf, open_regular, write_durably};
use anyhow::{Context as _, Result, bail, ensure};
use csv_api_client::model::Remedy;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use uuid::Uuid;

const MARKER: &str = "csvfs-backups.json";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Marker {
    version: u32,
    id: Uuid,
}

/// The mount point in `fstab` below which `directory` lies, if `mounts` lacks it.
fn unmounted<'a>(directory: &Path, fstab: &'a str, mounts: &str) -> Option<&'a str> {
    let points = |table: &'a str| {
        table
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .filter_map(|line| line.split_whitespace().nth(1))
    };
    let is_mounted = |point: &str| {
        mounts
            .lines()
            .any(|line| line.split(' ').nth(1).is_some_and(|other| Path::new(other) == Path::new(point)))
    };
    points(fstab).find(|point| {
        point.starts_with('/') && directory.starts_with(point.replace(r"\040", " ")) && !is_mounted(point)
    })
}

fn identify(directory: &Path, may_create: bool) -> Result<Uuid> {
    let (shown, path) = (directory.display(), directory.join(MARKER));
    let real = directory
        .canonicalize()
        .with_context(|| format!("cannot open {shown}; create or mount it on every node"))?;
    if !path.try_exists().with_context(|| format!("cannot read {shown}; it must be a directory"))? {
        let [fstab, mounts] = ["/etc/fstab", "/proc/self/mounts"]
            .map(|table| std::fs::read_to_string(table).unwrap_or_default());
        if let Some(point) = unmounted(&real, &fstab, &mounts) {
            bail!("{point} is in /etc/fstab, but is not mounted on this node");
        }
        ensure!(
            may_create,
            "{shown} has held backups, but now lacks {MARKER}; mount it on this node, or {} if it is a new disk",
            Remedy::Initialize
        );
        // The backups of several VMs may begin at once.
        let own =
            tempfile::NamedTempFile::new_in(directory).with_context(|| format!("cannot write to {shown}"))?;
        write_durably(own.as_file(), &serde_json::to_vec(&Marker { version: VERSION, id: Uuid::new_v4() })?)
            .with_context(|| format!("cannot write to {shown}"))?;
        // Some file systems, such as exFAT, have neither links nor an exclusive rename. If two markers race there, the backup that
        // has read the loser is followed by a full one.
        if let Err(failed) = own.persist_noclobber(&path)
            && !path.exists()
        {
            failed.file.persist(&path).with_context(|| format!("cannot create {}", path.display()))?;
        }
    }
    let marker: Marker = serde_json::from_reader(open_regular(&path)?)
        .with_context(|| format!("{} is damaged; delete it, and {}", path.display(), Remedy::Initialize))?;
    ensure!(marker.version == VERSION, "{shown} was written by a newer release");
    Ok(marker.id)
}

/// A backup on the volume of its VM would be lost together with it.
pub(super) fn check_apart(directory: &Path, sources: &[std::path::PathBuf]) -> Result<()> {
    let real = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    match sources.iter().find(|volume| real.starts_with(volume)) {
        Some(volume) => bail!(
            "{} is on {}, which holds the VM's own disks; choose a directory on other storage",
            directory.display(),
            volume.display()
        ),
        None => Ok(()),
    }
}

fn shelves(directory: &Path) -> Result<Vec<Shelf>> {
    let entries = directory
        .read_dir()
        .with_context(|| format!("cannot read {}; it must be mounted on this node", directory.display()))?;
    let mut found = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let vm = path.extension().and_then(|id| id.to_str()?.parse().ok()).filter(|_| path.is_dir());
        found.extend(vm.map(|vm| Shelf { directory: path, vm }));
    }
    found.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok(found)
}

pub(super) fn open(directory: &Path, may_create: bool, (vm, name): (Uuid, String)) -> Result<(Uuid, Shelf)> {
    let id = identify(directory, may_create)?;
    if let Some(shelf) = shelves(directory)?.into_iter().find(|shelf| shelf.vm == vm) {
        return Ok((id, shelf));
    }
    let path = directory.join(format!("{name}.{vm}"));
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(&path)
        .with_context(|| format!("cannot create {}", path.display()))?;
    std::fs::File::open(directory)?.sync_all()?;
    Ok((id, Shelf { directory: path, vm }))
}

pub(super) fn remove_shelf(directory: &Path, vm: Uuid, and_unfinished: bool) -> Result<()> {
    shelves(directory)?
        .iter()
        .filter(|shelf| shelf.vm == vm)
        .try_for_each(|shelf| shelf.remove(and_unfinished))
}

pub(super) fn list(directory: &Path, vm: Option<Uuid>) -> Result<Vec<Listed>> {
    list_if(directory, |own| vm.is_none_or(|vm| vm == own))
}

/// Needs no marker, so that a VM's directory can be restored on its own.
pub(super) fn list_if(directory: &Path, is_wanted: impl Fn(Uuid) -> bool) -> Result<Vec<Listed>> {
    let all = shelves(directory)?;
    ensure!(
        !all.is_empty() || directory.join(MARKER).exists(),
        "{} holds no backups; check that it is mounted on this node, and that it is the directory above those of the VMs",
        directory.display()
    );
    let wanted = all.iter().filter(|shelf| is_wanted(shelf.vm));
    Ok(wanted.map(Shelf::list).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_of_fstab_must_be_mounted() {
        let fstab = "/dev/a / ext4\n# nas:/x /mnt/old nfs\nnas:/b /mnt/b/ nfs\n/dev/c none swap";
        let of = |directory, mounts| unmounted(Path::new(directory), fstab, mounts);
        assert_eq!(of("/mnt/b/vms", "/dev/a / ext4"), Some("/mnt/b/"));
        assert_eq!(
            [of("/mnt/b", "/dev/a / ext4\nnas:/b /mnt/b nfs"), of("/mnt/old", "/dev/a / ext4")],
            [None, None]
        );
    }
}
