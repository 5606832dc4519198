//! Makes the mount directory match the database; [`csv_types::mount_point`] has its layout. Every step leaves all wanted paths
//! working, and the next pass continues after a crash.

use crate::node::LocalNode;
use crate::supervisor::mount_point::{is_mounted, set_immutable};
use anyhow::{Context, Result, anyhow};
use csv_cluster::db::ClusterDb;
use csv_types::mount_point::{self, ANCHOR_PREFIX};
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const NEW_LINK: &str = ".csv-new-link";

/// What the mount directory should contain.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The name of each volume's mount point.
    mount_points: BTreeMap<String, String>,
    /// The volume of each link, and the link's target.
    links: BTreeMap<String, (String, String)>,
}

impl Plan {
    pub(crate) fn of(db: &ClusterDb) -> Plan {
        let mut plan = Plan::default();
        for volume in db.volumes.values() {
            let names = volume.directories.kept().chain([volume.directory()]);
            plan.add(&volume.name, volume.mount_name(), names, &volume.directories.subvolumes);
        }
        plan
    }

    fn add<'a>(
        &mut self,
        volume: &str,
        mount_point: &str,
        names: impl IntoIterator<Item = &'a String>,
        subvolumes: impl IntoIterator<Item = &'a String>,
    ) {
        let names = names.into_iter().filter(|name| *name != mount_point).map(|name| (name, anchor(volume)));
        let subvolumes = subvolumes.into_iter().map(|name| (name, format!("{}/{name}", anchor(volume))));
        self.links.extend(
            names.chain(subvolumes).map(|(name, target)| (name.clone(), (volume.to_owned(), target))),
        );
        self.mount_points.insert(volume.to_owned(), mount_point.to_owned());
    }

    fn missing(&self, dir: &Path) -> Vec<String> {
        let links = self.links.iter().map(|(name, (volume, _))| (volume, name));
        let all = links.chain(self.mount_points.iter().filter(|(volume, name)| volume != name));
        all.filter(|(volume, name)| !mount_point::leads_into(dir, name, volume))
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// An obstacle for one name does not delay the others. Returns false while a removed volume is still mounted.
    fn apply(&self, dir: &Path) -> Result<bool> {
        let mut is_complete = true;
        for volume in mount_point::anchored(dir).filter(|volume| !self.mount_points.contains_key(volume)) {
            let point = mount_point::of(dir, &volume);
            if is_mounted(&point) == Ok(true) {
                is_complete = false;
            } else {
                crate::supervisor::mount_point::remove(&point);
                fs::remove_file(dir.join(anchor(&volume)))?;
            }
        }
        let mut outcomes: Vec<Result<()>> =
            self.mount_points.iter().map(|(volume, name)| place(dir, volume, name)).collect();
        outcomes.extend(self.links.iter().map(|(name, (volume, target))| {
            if dir.join(anchor(volume)).read_link().is_err() {
                link(dir, &anchor(volume), Path::new(volume))?;
            }
            link(dir, name, Path::new(target))
        }));
        for entry in dir.read_dir()? {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
            // A link to itself is what remains of a move.
            let is_ours =
                |target: &Path| target == name || target.to_string_lossy().starts_with(ANCHOR_PREFIX);
            if path.read_link().is_ok_and(|target| is_ours(&target))
                && !self.links.contains_key(&*name.to_string_lossy())
            {
                fs::remove_file(path)?;
            }
        }
        outcomes.into_iter().collect::<Result<()>>().map(|()| is_complete)
    }
}

fn anchor(volume: &str) -> String {
    format!("{ANCHOR_PREFIX}{volume}")
}

fn anchors(dir: &Path) -> Vec<(String, PathBuf)> {
    let with_target =
        |volume: String| dir.join(anchor(&volume)).read_link().ok().map(|target| (volume, target));
    mount_point::anchored(dir).filter_map(with_target).collect()
}

/// Creates a link, or replaces a link or an empty directory with it.
fn link(dir: &Path, name: &str, target: &Path) -> Result<()> {
    let (path, new) = (dir.join(name), dir.join(NEW_LINK));
    match path.read_link() {
        Ok(present) if present == target => return Ok(()),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            // The mount point of a volume that was removed while this node was down is still immutable.
            if is_mounted(&path) == Ok(false)
                && path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
            {
                let _may_be_unsupported = set_immutable(&path, false);
            }
            fs::remove_dir(&path)
                .with_context(|| format!("{} already exists on this node; move it away", path.display()))?;
        }
        Ok(_) | Err(_) => {}
    }
    let _may_be_missing = fs::remove_file(&new);
    let linked = std::os::unix::fs::symlink(target, &new).and_then(|()| fs::rename(&new, &path));
    linked.with_context(|| format!("cannot create the link {}", path.display()))
}

/// Moves the mount point of a volume to `name`, with whatever is mounted on it.
fn place(dir: &Path, volume: &str, name: &str) -> Result<()> {
    let (from, to) = (mount_point::of(dir, volume), dir.join(name));
    if from == to {
        return Ok(());
    }
    match rustix::fs::mkdir(&from, 0o755.into()) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error).with_context(|| format!("cannot create {}", from.display())),
    }
    link(dir, name, from.strip_prefix(dir)?)?;
    link(dir, &anchor(volume), Path::new(name))?;
    let moved = std::thread::scope(|scope| scope.spawn(|| exchange(&from, &to)).join());
    moved
        .map_err(|_| anyhow!("internal error"))?
        .with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
}

/// Linux renames a mount point only for a caller in whose mount namespace it is none (mount_namespaces(7)). The mounts in all other
/// namespaces move with it. Needs a thread of its own.
fn exchange(mount_point: &Path, link: &Path) -> Result<()> {
    if is_mounted(mount_point)? {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        unmount(mount_point, UnmountFlags::DETACH)?;
    }
    let is_supported = set_immutable(mount_point, false).is_ok();
    let exchanged = rustix::fs::renameat_with(CWD, mount_point, CWD, link, RenameFlags::EXCHANGE);
    if is_supported {
        set_immutable(if exchanged.is_ok() { link } else { mount_point }, true)?;
    }
    Ok(exchanged?)
}

#[derive(Debug, Default)]
pub(crate) struct Directories {
    progress: Mutex<Progress>,
    /// Never locked during I/O.
    missing: Mutex<Vec<String>>,
}

#[derive(Debug, Default)]
struct Progress {
    applied: Option<Plan>,
    /// The target of each volume's anchor. Nothing else records where a mount point is.
    anchors: Vec<(String, PathBuf)>,
    error: Option<String>,
}

impl Directories {
    /// The names that the last update could not create. They may lead to the node's own disk.
    pub(crate) fn missing(&self) -> Vec<String> {
        self.missing.lock().clone()
    }

    /// Applies the plan, if there is one, and restores deleted links. It is read under the lock, so an older one never follows a
    /// newer one. Returns an error only when it is new.
    pub(crate) fn update(&self, dir: &Path, plan: impl FnOnce() -> Option<Plan>) -> Option<String> {
        let mut progress = self.progress.lock();
        let plan =
            plan().filter(|plan| Some(plan) != progress.applied.as_ref() || !plan.missing(dir).is_empty())?;
        let restored =
            progress.anchors.iter().try_for_each(|(volume, target)| link(dir, &anchor(volume), target));
        let outcome = restored.and_then(|()| {
            let outcome = plan.apply(dir);
            progress.anchors = anchors(dir);
            outcome
        });
        let missing = plan.missing(dir);
        *self.missing.lock() = missing;
        progress.applied = matches!(outcome, Ok(true)).then_some(plan);
        let error = outcome.err().map(|error| format!("{error:#}"));
        let previous = std::mem::replace(&mut progress.error, error.clone());
        error.filter(|error| Some(error) != previous.as_ref())
    }

    /// Applies renames and subvolumes to the mount directory. It must precede a mount, and the start of a resource.
    pub(crate) fn follow_database(&self, node: &LocalNode) {
        // Otherwise this node's database may be older than the directory.
        let is_current = || !node.quorum.is_starting() && node.quorum.cut_off().is_none() && node.is_up();
        let plan = || is_current().then(|| Plan::of(&node.db.read()));
        if let Some(why) = self.update(&node.config.mount_dir, plan) {
            let text = format!("a path of a renamed volume or a subvolume is missing: {why}");
            node.event("", "start-failed", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(mount_point: &str, names: &[&str]) -> Plan {
        let (mut plan, names) =
            (Plan::default(), Vec::from_iter(names.iter().map(|name| (*name).to_owned())));
        plan.add("V", mount_point, &names, &["Sub".to_owned()]);
        plan
    }

    fn entries(dir: &Path) -> String {
        let mut names: Vec<_> =
            dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names.join(" ")
    }

    #[test]
    fn a_node_catches_up_from_any_earlier_state() {
        csv_test_support::unless_privileged();
        let states: [(&str, &[&str], &str); 5] = [
            ("V", &[], "Sub V"),
            ("V", &["A"], "A Sub V"),
            ("A", &[], "A Sub"),
            ("A", &["V", "B"], "A B Sub V"),
            ("B", &[], "B Sub"),
        ];
        for (earlier, (point, names, expected)) in
            states.iter().flat_map(|earlier| states.map(|now| (earlier, now)))
        {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            fs::create_dir(dir.join("V")).unwrap();
            std::os::unix::fs::symlink("V/iso", dir.join("users-own")).unwrap();
            assert!(plan(earlier.0, earlier.1).apply(dir).unwrap() && plan(point, names).apply(dir).unwrap());
            assert_eq!(entries(dir), format!(".volume-V {expected} users-own"));
            assert_eq!(mount_point::follow(dir, &dir.join("Sub/a")), dir.join(point).join("Sub/a"));
            assert_eq!(mount_point::volume_at(dir, point.as_ref()).as_deref(), Some("V"));
            let is_same =
                |name| mount_point::may_be_same(dir, &dir.join(earlier.0).join("Sub/a"), &dir.join(name));
            assert!(is_same("Sub/a") && !is_same("Sub/b"));
            for name in names {
                assert_eq!(dir.join(name).canonicalize().unwrap(), mount_point::of(dir, "V"));
                assert_ne!(mount_point::volume_at(dir, name.as_ref()).as_deref(), Some("V"));
            }
            assert!(Plan::default().apply(dir).unwrap());
            assert_eq!(entries(dir), "users-own");
        }
    }

    #[test]
    fn deleted_links_are_restored_or_reported() {
        csv_test_support::unless_privileged();
        for point in ["V", "B"] {
            let (temporary, directories) = (tempfile::tempdir().unwrap(), Directories::default());
            let dir = temporary.path();
            let update = || directories.update(dir, || Some(plan(point, &["A"])));
            fs::create_dir(dir.join("V")).unwrap();
            assert_eq!(update(), None);
            let _may_be_unsupported = set_immutable(&dir.join(point), false);
            fs::create_dir(dir.join(point).join("Sub")).unwrap();
            let before = entries(dir);
            for name in ["A", "Sub", ".volume-V"] {
                fs::remove_file(dir.join(name)).unwrap();
                assert_eq!((update(), entries(dir)), (None, before.clone()), "{name}");
                assert_eq!(mount_point::follow(dir, &dir.join("Sub")), dir.join(point).join("Sub"));
            }
            fs::remove_file(dir.join("Sub")).unwrap();
            fs::create_dir_all(dir.join("Sub/local")).unwrap();
            assert!(update().unwrap().contains("move it away"));
            assert_eq!(directories.missing(), ["Sub"]);
        }
    }

    #[test]
    fn local_files_are_never_replaced() {
        let (dir, directories) = (tempfile::tempdir().unwrap(), Directories::default());
        let update = || directories.update(dir.path(), || Some(plan("V", &["A"])));
        fs::create_dir_all(dir.path().join("A/local")).unwrap();
        assert!(update().unwrap().contains("move it away") && update().is_none());
        assert_eq!(directories.missing(), ["A"]);
        fs::remove_dir(dir.path().join("A/local")).unwrap();
        assert!(update().is_none() && directories.missing().is_empty());
    }
}
