//! Problems with the disk images of VMs, for warnings and alerts.

use super::replaced::OpenImages;
use crate::names;
use csv_cluster::db::{ClusterDb, Command, GroupState, Resource, ResourceState, VolumeState};
use csv_types::mount_point;
use csv_vm::files::{Location, Locator};
use csv_vm::qemu::{disk_refusal, may_have_edited_disks};
use csv_vm::reply::GuestStatus;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// What is wrong with an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    /// Its VM runs, and it does not exist on its volume, or another file has taken its name.
    Missing,
    /// It is on no cluster volume.
    NotShared,
    /// It is a CD of a running VM, and does not exist.
    MissingCd,
    /// Its VM runs, and an administrator has taken its volume offline.
    Offline,
}

/// The images of one VM that have the same flaw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) vm: String,
    pub(crate) flaw: Flaw,
    pub(crate) paths: Vec<PathBuf>,
}

impl Finding {
    /// What is wrong.
    pub(crate) fn text(&self) -> String {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        let (vm, paths) = (&self.vm, paths.join(", "));
        match self.flaw {
            Flaw::Missing => format!("A disk image of the running VM {vm} was deleted or renamed: {paths}"),
            Flaw::MissingCd => format!(
                "A CD image of VM {vm} does not exist, so its drive is empty after a start or move: {paths}"
            ),
            Flaw::Offline => format!("VM {vm} has not been stopped, but its storage is offline: {paths}"),
            Flaw::NotShared => {
                format!("VM {vm} may be unable to fail over, because a disk is on no cluster volume: {paths}")
            }
        }
    }

    /// What to do.
    pub(crate) fn next(&self) -> &'static str {
        match self.flaw {
            Flaw::Missing => {
                "Do not stop or move the VM, or the data of a deleted image will be lost. A new file of the same name is not \
                 the guest's disk. Rename the original back, or copy the data out from inside the guest."
            }
            Flaw::MissingCd => {
                "Eject it with `csvctl vm eject-cd`, or insert another with `csvctl vm insert-cd`."
            }
            Flaw::Offline => "Bring the volume online, or stop the VM with `csvctl vm stop --kill`.",
            Flaw::NotShared => {
                "Stop the VM, copy the image to a cluster volume (`csvctl volume list`) and set the new path."
            }
        }
    }
}

/// Checks the images of a VM as this node sees them. Reads the volumes that are online, which can block.
pub(crate) fn check(db: &ClusterDb, mount_dir: &Path, vm: &Resource) -> Vec<Finding> {
    let volumes = readable(db);
    let locator = Locator::new(mount_dir, &volumes, &|_| {});
    let mut flawed: BTreeMap<Flaw, Vec<PathBuf>> = BTreeMap::new();
    for image in locator.images(&vm.kind, &vm.properties) {
        if let Some(flaw) = flaw(db, vm, &locator.locate(&image.path)) {
            flawed
                .entry(if flaw == Flaw::Missing && image.is_cd { Flaw::MissingCd } else { flaw })
                .or_default()
                .push(image.path);
        }
    }
    let offline =
        db.volumes.values().filter(|volume| !volume.want_online && vm.status.state == ResourceState::Online);
    for root in offline.map(|volume| mount_point::of(mount_dir, &volume.name)) {
        let files = locator.images(&vm.kind, &vm.properties).into_iter().map(|image| image.path);
        let files = files.chain(vm.properties.get("definition").map(PathBuf::from));
        for file in files.filter(|file| mount_point::follow(mount_dir, file).starts_with(&root)) {
            flawed.entry(Flaw::Offline).or_default().push(file);
        }
    }
    flawed.into_iter().map(|(flaw, paths)| Finding { vm: vm.name.clone(), flaw, paths }).collect()
}

/// What a cold start would refuse about a VM's files on the volumes, besides the flaws of [`check`].
pub(crate) fn start_refusal(db: &ClusterDb, mount_dir: &Path, vm: &Resource) -> Option<String> {
    let volumes = readable(db);
    let locator = Locator::new(mount_dir, &volumes, &|_| {});
    let chains = locator.backing_files(&vm.kind, &vm.properties, &Default::default()).unwrap_or_default();
    let boot = ["kernel", "initrd"].into_iter().filter_map(|key| vm.properties.get(key)).map(PathBuf::from);
    let missing =
        chains.into_values().flatten().chain(boot).find(|file| locator.locate(file) == Location::Missing);
    missing.map(|file| format!("the file {} of {} does not exist", file.display(), vm.name)).or_else(|| {
        let is_on_volume = |path: &Path| matches!(locator.locate(path), Location::OnVolume(_));
        (vm.kind == names::MACHINE).then(|| disk_refusal(&vm.properties, is_on_volume))?
    })
}

fn readable(db: &ClusterDb) -> BTreeMap<String, bool> {
    db.volumes.iter().map(|(name, volume)| (name.clone(), volume.state == VolumeState::Online)).collect()
}

/// As [`check`], but looks for missing and replaced images among the disks that the guest runs with. `status` runs that verb of a
/// VM. `open` is kept from one check of the VM to the next.
pub(crate) fn check_running(
    db: &ClusterDb,
    mount_dir: &Path,
    vm: &Resource,
    open: &mut OpenImages,
    status: impl Fn(&str) -> Option<GuestStatus>,
) -> Vec<Finding> {
    let mut findings = check(db, mount_dir, vm);
    let is_missing = |finding: &Finding| matches!(finding.flaw, Flaw::Missing | Flaw::MissingCd);
    // A VM that is being moved replies only afterwards.
    let replies = db.groups.get(&vm.group).is_some_and(|group| {
        db.group_owner_stands(group) && !matches!(group.state, GroupState::Releasing { .. })
    });
    if !replies || vm.status.state != ResourceState::Online {
        *open = OpenImages::default();
        return findings;
    }
    if vm.kind == names::MACHINE
        && (findings.iter().any(is_missing) || may_have_edited_disks(&vm.properties))
        && let Some(status) = status(&vm.name)
        && let Some(properties) = status.properties
    {
        findings.retain(|finding| !is_missing(finding));
        let running = Resource { properties, ..vm.clone() };
        findings.extend(check(db, mount_dir, &running).into_iter().filter(is_missing));
    }
    let volumes = readable(db);
    let locator = Locator::new(mount_dir, &volumes, &|_| {});
    let inode = |path: &Path| {
        let Location::OnVolume(path) = locator.locate(path) else { return None };
        Some(path.metadata().ok()?.ino())
    };
    // In a resource host of an earlier release, the verb waits for the volume and delays the end of the VM.
    let mut images = locator.images(&vm.kind, &vm.properties).into_iter();
    let is_readable = images.any(|image| inode(&image.path).is_some());
    let paths = open.replaced(Instant::now(), inode, || is_readable.then(|| status(&vm.name)).flatten());
    if let Some(missing) = findings.iter_mut().find(|finding| finding.flaw == Flaw::Missing) {
        missing.paths.extend(paths);
    } else if !paths.is_empty() {
        findings.push(Finding { vm: vm.name.clone(), flaw: Flaw::Missing, paths });
    }
    findings
}

/// Can the command give a VM another disk?
pub(crate) fn may_change_disks(command: &Command) -> bool {
    matches!(command, Command::ResourceAdd { resource } if resource.kind == names::MACHINE)
        || matches!(command, Command::ResourceSet { change, .. } if change.properties.keys().any(|key| key.starts_with("disk")))
}

/// The disks on no cluster volume that the VM has after an accepted command. Can block as [`check`] does. `db` may be from before
/// the command or from after it: a node applies a command a moment after the leader has accepted it.
pub(crate) fn warning(db: &ClusterDb, mount_dir: &Path, command: &Command) -> Option<Finding> {
    let mut db = db.clone();
    // Refused or without effect when it is applied already.
    let _repeated = db.apply(&command.clone().by(csv_types::NodeId(0), 0));
    let name = if let Command::ResourceAdd { resource } = command {
        &resource.name
    } else if let Command::ResourceSet { name, .. } = command {
        name
    } else {
        return None;
    };
    check(&db, mount_dir, db.resources.get(name)?).into_iter().find(|finding| finding.flaw == Flaw::NotShared)
}

fn flaw(db: &ClusterDb, vm: &Resource, location: &Location) -> Option<Flaw> {
    match location {
        Location::Missing => (vm.status.state == ResourceState::Online).then_some(Flaw::Missing),
        Location::Local(path) => (!is_intended(db, vm, path)).then_some(Flaw::NotShared),
        Location::OnVolume(_) | Location::Unknown => None,
    }
}

/// Does the configuration provide for a disk outside the volumes? It does when the VM is bound to one node, when the disk is a
/// block device that was allowed explicitly, and when the disk is on a `PhysicalDisk` that moves with the VM.
fn is_intended(db: &ClusterDb, vm: &Resource, path: &Path) -> bool {
    let allows_devices = vm.properties.get("allow_block_devices").is_some_and(|value| value == "true");
    let is_device = path.starts_with("/dev") && !path.starts_with("/dev/shm");
    let disks = names::resources_of(db, &vm.group).filter(|resource| resource.kind == "PhysicalDisk");
    let mut mounts = disks.filter_map(|disk| disk.properties.get("mount"));
    vm.possible.len() == 1 || (allows_devices && is_device) || mounts.any(|mount| path.starts_with(mount))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n};

    fn bed() -> (Bed, Resource) {
        let mut bed = Bed::nodes(2);
        bed.volume("A", 1);
        bed.group("g", &[("vm", names::MACHINE, ""), ("lun", "PhysicalDisk", "")]);
        bed.db.resources.get_mut("lun").unwrap().properties.insert("mount".into(), "/no/lun".into());
        let vm = bed.db.resources["vm"].clone();
        (bed, vm)
    }

    #[test]
    fn a_disk_on_no_volume_is_found_unless_the_configuration_provides_for_it() {
        let (bed, mut vm) = bed();
        let disks =
            ["/no/cs/web.img,bus=sata", "/no/cs/A/a.img", "/no/cs/B/b.img", "/no/lun/c.img", "/dev/no-such"];
        vm.properties
            .extend(disks.iter().enumerate().map(|(at, disk)| (format!("disk{at}"), (*disk).into())));
        vm.properties.insert("allow_block_devices".into(), "true".into());
        let paths = vec!["/no/cs/web.img".into(), "/no/cs/B/b.img".into()];
        let expected = Finding { vm: "vm".into(), flaw: Flaw::NotShared, paths };
        assert_eq!(check(&bed.db, Path::new("/no/cs"), &vm), [expected]);
        vm.possible = vec![n(1)];
        assert_eq!(check(&bed.db, Path::new("/no/cs"), &vm), []);
    }

    #[test]
    fn a_command_is_warned_of_whether_or_not_this_node_has_applied_it() {
        let (mut bed, _) = bed();
        let mut change = csv_cluster::db::ResourceChange::default();
        change.properties.insert("disk1".into(), Some("/no/cs/web.img".into()));
        let command = Command::ResourceSet { name: "vm".into(), change };
        assert!(may_change_disks(&command));
        let before = warning(&bed.db, Path::new("/no/cs"), &command).unwrap();
        assert!(before.text().ends_with("on no cluster volume: /no/cs/web.img"));
        bed.ok(command.clone());
        assert_eq!(warning(&bed.db, Path::new("/no/cs"), &command), Some(before));
    }

    #[test]
    fn a_missing_image_counts_only_while_its_vm_runs_and_its_volume_answers() {
        let (bed, mut vm) = bed();
        assert_eq!(flaw(&bed.db, &vm, &Location::Missing), None);
        vm.status.state = ResourceState::Online;
        assert_eq!(flaw(&bed.db, &vm, &Location::Missing), Some(Flaw::Missing));
        assert_eq!(flaw(&bed.db, &vm, &Location::Unknown), None);
    }
}
