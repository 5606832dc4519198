//! Names the files that a repair has changed, and the VMs that use them.

use super::inventory::{Change, Inventory};
use super::{ChangedFile, FINDINGS_MAX, Report};
use anyhow::{Context, Result, ensure};
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::proxmox;
use csv_lun::bare_mount::inspect;
use csv_lun::fsck::Fsck;
use csv_types::groups::DOMAIN;
use csv_types::mount_point;
use csv_vm::files::{DEFINITION_BYTES_MAX, Locator, domain_images, named_paths};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The paths that a VM's configuration names.
#[derive(Debug)]
struct VmFiles {
    name: String,
    /// `None` if its libvirt definition cannot be read.
    images: Option<Vec<PathBuf>>,
    others: BTreeSet<PathBuf>,
}

/// Records the files before the repair tool runs.
pub(super) fn before(fsck: &Fsck<'_>) -> Result<Inventory> {
    inspect(fsck.device, fsck.fs, Inventory::take).context("the damaged file system cannot be mounted")?
}

/// Adds the changes since `before` to the report, or the reason why they are not known.
pub(super) fn report(
    fsck: &Fsck<'_>,
    db: &ClusterDb,
    mount_dir: &Path,
    before: Result<Inventory>,
    report: &mut Report,
) {
    let top = mount_point::of(mount_dir, &report.volume);
    let read = |root: &OwnedFd| Ok((Inventory::take(root)?, vm_files(db, mount_dir, &top, root)));
    let states = before.and_then(|before| {
        ensure!(!report.log_discarded, "the discarded log may have held changes to any file");
        let after: Result<_> = inspect(fsck.device, fsck.fs, read)
            .context("the file system cannot be mounted after the repair")?;
        Ok((before, after?))
    });
    match states {
        Ok((before, (after, mut vms))) => {
            match proxmox_files(mount_dir) {
                Ok(guests) => vms.extend(guests),
                Err(why) => report.findings.push(format!("guests of Proxmox VE may be affected: {why}")),
            }
            describe(&top, &before, &after, &vms, report);
        }
        Err(error) => {
            (report.changed_files, report.affected_vms) = (None, None);
            report.findings.push(format!(
                "the changed files cannot be determined ({error:#}). Files may have been truncated, removed or moved \
                 to lost+found; check all disk images before starting their VMs"
            ));
        }
    }
}

/// `root` is the directory that the nodes mount at `top`.
fn vm_files(db: &ClusterDb, mount_dir: &Path, top: &Path, root: &OwnedFd) -> Vec<VmFiles> {
    // Reading another volume could block, and the repair would keep its claim for as long.
    let volumes: BTreeMap<String, bool> = db.volumes.keys().map(|name| (name.clone(), false)).collect();
    let locator = Locator::new(mount_dir, &volumes, &|_| {});
    let real = |path: &Path| mount_point::follow(mount_dir, path);
    let files = |vm: &Resource| {
        let definition =
            vm.properties.get("definition").filter(|_| vm.kind == DOMAIN).map(|path| real(Path::new(path)));
        let images = match definition.as_ref().and_then(|path| path.strip_prefix(top).ok()) {
            Some(path) => read_definition(root, path).map_or_else(Vec::new, |text| domain_images(&text)),
            None => locator.images(&vm.kind, &vm.properties),
        };
        let is_known = vm.kind != DOMAIN || !images.is_empty();
        VmFiles {
            name: vm.name.clone(),
            images: is_known.then(|| images.into_iter().map(|image| real(&image.path)).collect()),
            others: named_paths(&vm.kind, &vm.properties, mount_dir).iter().map(|path| real(path)).collect(),
        }
    };
    db.resources.values().filter(|vm| vm.is_machine()).map(files).collect()
}

/// Some of their files need not exist, so none counts as an image.
fn proxmox_files(mount_dir: &Path) -> Result<Vec<VmFiles>, String> {
    let guests = if proxmox::is_installed() { proxmox::guests(mount_dir)?.guests } else { Vec::new() };
    let files = |guest: proxmox::Guest| VmFiles {
        name: format!("{} of Proxmox VE", guest.id),
        images: Some(Vec::new()),
        others: guest.files.iter().map(|path| mount_point::follow(mount_dir, path)).collect(),
    };
    Ok(guests.into_iter().map(files).collect())
}

fn read_definition(root: &OwnedFd, path: &Path) -> Option<String> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::openat2(root, path, flags, Mode::empty(), ResolveFlags::BENEATH).ok()?;
    let mut text = String::new();
    File::from(file).take(DEFINITION_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

fn describe(top: &Path, before: &Inventory, after: &Inventory, vms: &[VmFiles], report: &mut Report) {
    let changes = before.changes(after);
    let mut affected = Vec::new();
    for vm in vms {
        let images = || vm.images.iter().flatten();
        let problem = |path: &PathBuf| {
            let inside = path.strip_prefix(top).ok()?;
            // ext4 skips a damaged directory block without an error, so a lost image may be in neither inventory.
            let is_missing = after.lacks(inside) && images().any(|image| image == path);
            let what = changes.get(inside).copied().map(words).or(is_missing.then_some("does not exist"))?;
            Some(format!("{} {what}", path.display()))
        };
        let problems: BTreeSet<String> = images().chain(&vm.others).filter_map(problem).collect();
        if !problems.is_empty() {
            let problems = Vec::from_iter(problems).join("; ");
            report.findings.push(format!("check VM {} before starting it: {problems}", vm.name));
            affected.push(vm.name.clone());
        } else if vm.images.is_none() && !changes.is_empty() {
            report.findings.push(format!(
                "VM {} may be affected: its disks cannot be read from its libvirt definition",
                vm.name
            ));
        }
    }
    let files = changes
        .iter()
        .map(|(path, change)| ChangedFile { path: top.join(path).display().to_string(), change: *change });
    let files: Vec<_> = files.collect();
    let lines = files.iter().take(FINDINGS_MAX).map(|file| format!("{} {}", file.path, words(file.change)));
    report.findings.extend(lines);
    report.findings.push(match files.len() {
        0 => "no file was found to have changed in this run".to_owned(),
        count => format!(
            "changed files: {count} (at most {FINDINGS_MAX} are shown without --json). A VM that uses one of them as a \
             backing file or through a symbolic link is not named"
        ),
    });
    (report.changed_files, report.affected_vms) = (Some(files), Some(affected));
}

fn words(change: Change) -> &'static str {
    match change {
        Change::Modified => "was modified",
        Change::Removed => "was removed or moved to lost+found",
        Change::Appeared => "was recovered or created",
        Change::Unreadable => "could not be read for the comparison and may have changed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::Condition;
    use csv_requests::testbed::Bed;

    #[test]
    fn a_vm_is_named_if_its_image_has_changed_or_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let definition = "<domain><devices><disk><source file='/no/cs/V/cut.img'/></disk></devices></domain>";
        std::fs::write(dir.path().join("guest.xml"), definition).unwrap();
        let mut bed = Bed::nodes(1);
        bed.volume("V", 1);
        for (name, kind, key, value) in [
            ("cut", csv_types::groups::MACHINE, "disk1", "/no/cs/V/cut.img,bus=sata"),
            ("elsewhere", csv_types::groups::MACHINE, "disk", "/no/cs/V2/cut.img"),
            ("guest", DOMAIN, "definition", "/no/cs/V/guest.xml"),
            ("intact", csv_types::groups::MACHINE, "disk", "/no/cs/V/same.img"),
            ("lost", csv_types::groups::MACHINE, "disk", "/no/cs/V/lost.img"),
            ("opaque", DOMAIN, "definition", "/no/cs/V/other.xml"),
        ] {
            bed.group(name, &[(name, kind, "")]);
            bed.db.resources.get_mut(name).unwrap().properties.insert(key.into(), value.into());
        }
        let (top, root) = (Path::new("/no/cs/V"), OwnedFd::from(File::open(dir.path()).unwrap()));
        let vms = vm_files(&bed.db, Path::new("/no/cs"), top, &root);
        let state = |cut| Inventory::of(&[("same.img", Some(1)), ("cut.img", Some(cut))]);
        let mut report = Report::new("V", Condition::Repaired);
        describe(top, &state(2), &state(3), &vms, &mut report);

        assert_eq!(report.affected_vms.unwrap(), ["cut", "guest", "lost"]);
        let changed = ChangedFile { path: "/no/cs/V/cut.img".into(), change: Change::Modified };
        assert_eq!(report.changed_files.unwrap(), [changed]);
        assert!(report.findings.iter().any(|line| line.starts_with("VM opaque may be affected")));
    }
}
