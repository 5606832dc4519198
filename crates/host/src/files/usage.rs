//! The one answer to "who uses this file", and which users stand in the way of what (decision 073).

use super::{OpenFiles, Result};
use csv_admin::model::Problem;
use csv_cluster::db::Resource;
use csv_resource::types::holders;
use csv_types::mount_point;
use csv_vm::files::{Location, Locator};
use csv_vm::vm_copy::{Renames, existing_files};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum User {
    /// Its configuration names the file.
    Vm(String),
    Resource(String),
    /// A guest of Proxmox VE, by its title.
    Proxmox(String),
    /// The file backs an image of this VM.
    Backing(String),
    /// The file backs an image in this snapshot.
    Snapshot(String),
    Schedule(String),
    /// By its title.
    Task(String),
    /// A process or device on a node.
    Open(String),
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            User::Vm(name) => write!(f, "VM {name}"),
            User::Resource(name) => write!(f, "resource {name}"),
            User::Backing(name) => write!(f, "VM {name} as a backing file"),
            User::Snapshot(name) => write!(f, "snapshot {name} as a backing file"),
            User::Schedule(name) => write!(f, "schedule {name}"),
            User::Task(title) => write!(f, "the task \"{title}\""),
            User::Proxmox(title) | User::Open(title) => f.write_str(title),
        }
    }
}

/// What is about to be done with the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    Delete,
    /// Their paths go away, as in a disk move or the removal of a volume.
    Move,
    /// They get other contents, or become writable disks of a VM.
    Overwrite,
    /// The VM that has them starts. QEMU's locks keep it from sharing one with a running VM, but Proxmox's QEMU ignores them.
    Start,
}

impl Intent {
    #[must_use]
    pub fn is_barred_by(self, user: &User) -> bool {
        match user {
            User::Backing(_) | User::Snapshot(_) | User::Task(_) | User::Proxmox(_) => true,
            User::Vm(_) | User::Resource(_) => self != Intent::Start,
            User::Schedule(_) => matches!(self, Intent::Delete | Intent::Move),
            User::Open(_) => matches!(self, Intent::Delete | Intent::Overwrite),
        }
    }
}

/// A snapshot from a release that did not record backing files, so they are read from its images.
#[derive(Debug, Serialize, Deserialize)]
pub struct EarlierSnapshot {
    pub name: String,
    pub kind: String,
    pub properties: BTreeMap<String, String>,
    /// The paths in the snapshot, by the configured ones.
    pub copies: Renames,
}

/// What csvd knows about possible users.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Known {
    pub resources: Vec<Resource>,
    /// Every volume, and whether it may be read.
    pub volumes: BTreeMap<String, bool>,
    /// What snapshots, schedules, tasks and the guests of Proxmox VE refer to.
    pub references: Vec<(PathBuf, User)>,
    pub earlier_snapshots: Vec<EarlierSnapshot>,
    /// Directories with users that cannot be listed, and why.
    pub unlisted: Vec<(PathBuf, String)>,
    /// By volume, for the volumes that were scanned.
    pub open: BTreeMap<String, OpenFiles>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Subject {
    /// A directory stands for its contents too.
    Paths(Vec<PathBuf>),
    /// The files that this VM writes.
    FilesOf(Box<Resource>),
}

/// The users that bar an intent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// By the path without symbolic links.
    pub users: BTreeMap<PathBuf, BTreeSet<User>>,
    /// Why there may be more.
    pub unknown: BTreeSet<String>,
    /// The paths that were asked about and do not exist.
    pub missing: BTreeSet<PathBuf>,
}

impl Usage {
    /// Leaves out the uses for which `is_own` is true.
    #[must_use]
    pub fn without(mut self, is_own: impl Fn(&User) -> bool) -> Usage {
        self.users.values_mut().for_each(|users| users.retain(|user| !is_own(user)));
        self.users.retain(|_, users| !users.is_empty());
        self
    }

    /// Names the users of the first file that has some.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let (file, users) = self.users.first_key_value()?;
        let is_open = |user: &&User| matches!(user, User::Open(_));
        let (open, configured): (Vec<&User>, Vec<&User>) = users.iter().partition(is_open);
        let (verb, users) = if configured.is_empty() { ("held open", open) } else { ("used", configured) };
        Some(format!(
            "{} is {verb} by {}",
            file.display(),
            holders::list(users.iter().map(ToString::to_string).collect())
        ))
    }

    /// Fails unless the files are known to be free.
    pub fn check(&self) -> Result<()> {
        if let Some(detail) = self.describe() {
            return Err(Problem::new(
                409,
                detail,
                "Change, remove or stop what uses it first; nothing was changed.",
            ));
        }
        let Some(why) = self.unknown.first() else { return Ok(()) };
        let next = "Try again when that volume or node is available; nothing was changed.";
        Err(Problem::new(409, format!("cannot tell whether the file is in use: {why}"), next))
    }
}

/// A file or directory that is asked about.
struct Asked {
    path: PathBuf,
    /// Device and inode, which find hard links.
    identity: Option<(u64, u64)>,
}

struct Search<'a> {
    locator: Locator<'a>,
    mount_dir: &'a Path,
    intent: Intent,
    asked: Vec<Asked>,
    usage: Usage,
}

pub(super) fn users_of(mount_dir: &Path, known: &Known, subject: &Subject, intent: Intent) -> Usage {
    let locator = Locator::new(mount_dir, &known.volumes, &|_| {});
    let mut search = Search { locator, mount_dir, intent, asked: Vec::new(), usage: Usage::default() };
    search.ask(subject);
    known.resources.iter().for_each(|resource| search.visit(resource));
    known.references.iter().for_each(|(path, user)| search.add(path, user));
    for EarlierSnapshot { name, kind, properties, copies } in &known.earlier_snapshots {
        search.add_backing(
            search.locator.backing_files(kind, properties, copies),
            &User::Snapshot(name.clone()),
        );
    }
    for (directory, why) in &known.unlisted {
        let directory = search.resolve(directory).0.path;
        let is_affected =
            |asked: &Asked| asked.path.starts_with(&directory) || directory.starts_with(&asked.path);
        search.usage.unknown.extend(search.asked.iter().any(is_affected).then(|| why.clone()));
    }
    known.open.iter().for_each(|(volume, open)| search.add_holders(volume, open));
    search.usage
}

impl Search<'_> {
    /// A path that cannot be followed counts as it is written, so a failed read cannot make a configured file look unused.
    fn resolve(&self, path: &Path) -> (Asked, Location) {
        let location = self.locator.locate(path);
        let asked = if let Location::OnVolume(real) = &location {
            Asked { path: real.clone(), identity: real.metadata().ok().map(|file| (file.dev(), file.ino())) }
        } else {
            Asked { path: mount_point::follow(self.mount_dir, path), identity: None }
        };
        (asked, location)
    }

    fn ask(&mut self, subject: &Subject) {
        let paths = match subject {
            Subject::Paths(paths) => paths.clone(),
            // A VM cannot start without its volumes, which is reported when it tries.
            Subject::FilesOf(vm) => existing_files(&self.locator, self.mount_dir, &vm.kind, &vm.properties)
                .map_or_else(|_| Vec::new(), |files| files.into_values().map(PathBuf::from).collect()),
        };
        for (asked, location) in Vec::from_iter(paths.iter().map(|path| self.resolve(path))) {
            self.usage.missing.extend((location == Location::Missing).then(|| asked.path.clone()));
            self.asked.push(asked);
        }
    }

    fn add(&mut self, path: &Path, user: &User) {
        if !self.intent.is_barred_by(user) {
            return;
        }
        let (used, location) = self.resolve(path);
        for asked in &self.asked {
            let is_same =
                used.path == asked.path || used.identity.is_some() && used.identity == asked.identity;
            if is_same || location != Location::Missing && used.path.starts_with(&asked.path) {
                let file = if is_same { &asked.path } else { &used.path };
                self.usage.users.entry(file.clone()).or_default().insert(user.clone());
            }
        }
    }

    /// Returns the backing files.
    fn add_backing(
        &mut self,
        chains: std::result::Result<BTreeMap<PathBuf, Vec<PathBuf>>, PathBuf>,
        user: &User,
    ) -> Vec<PathBuf> {
        let unread =
            |file: PathBuf| format!("it may be used by {user}, whose file {} cannot be read", file.display());
        let chains = chains.map_err(|file| self.usage.unknown.insert(unread(file))).unwrap_or_default();
        let files: Vec<PathBuf> = chains.into_values().flatten().collect();
        files.iter().for_each(|file| self.add(file, user));
        files
    }

    fn visit(&mut self, resource: &Resource) {
        let Resource { name, kind, properties, checkpoints, .. } = resource;
        let chains = self.locator.backing_files(kind, properties, &Renames::new());
        let backing = self.add_backing(chains, &User::Backing(name.clone()));
        let user = if resource.is_machine() { User::Vm(name.clone()) } else { User::Resource(name.clone()) };
        if !self.intent.is_barred_by(&user) {
            return;
        }
        let needed = self.locator.configured_paths(kind, properties, checkpoints);
        for path in self.locator.used_paths(name, kind, properties, checkpoints) {
            let counts =
                needed.contains(&path) || matches!(self.locator.locate(&path), Location::OnVolume(_));
            if counts && !backing.contains(&path) {
                self.add(&path, &user);
            }
        }
    }

    fn add_holders(&mut self, volume: &str, open: &OpenFiles) {
        let mount_point = mount_point::of(self.mount_dir, volume);
        for Asked { path, .. } in self.asked.iter().filter(|asked| asked.path.starts_with(&mount_point)) {
            let Ok(file) = path.symlink_metadata() else { continue };
            for holder in open.holders.get(&file.ino()).into_iter().flatten() {
                self.usage.users.entry(path.clone()).or_default().insert(User::Open(holder.to_string()));
            }
            let silent =
                open.unknown_nodes.iter().map(|of| format!("it may be open on {}: {}", of.node, of.reason));
            self.usage.unknown.extend(silent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, disk: &Path) -> Resource {
        let properties = [("disk".into(), disk.display().to_string())].into();
        Resource {
            name: name.into(),
            kind: csv_types::groups::MACHINE.into(),
            properties,
            ..Resource::default()
        }
    }

    fn overlay(path: &Path, backing: &str) {
        let length = u32::try_from(backing.len()).unwrap().to_be_bytes();
        std::fs::write(
            path,
            [&b"QFI\xfb\0\0\0\x03"[..], &20u64.to_be_bytes(), &length, backing.as_bytes()].concat(),
        )
        .unwrap();
    }

    #[test]
    fn each_intent_is_barred_by_its_users() {
        let dir = tempfile::tempdir().unwrap();
        let [base, linked, copy] = ["base.img", "linked.qcow2", "copy"].map(|name| dir.path().join(name));
        overlay(&linked, "base.img");
        overlay(&copy, "base.img");
        let gone = vm("gone", &dir.path().join("gone.qcow2"));
        let copies = [(gone.properties["disk"].clone(), copy.display().to_string())].into();
        let known = Known {
            resources: vec![vm("template", &base), vm("linked", &linked)],
            references: vec![(base.clone(), User::Schedule("daily".into()))],
            earlier_snapshots: vec![EarlierSnapshot {
                name: "s".into(),
                kind: gone.kind,
                properties: gone.properties,
                copies,
            }],
            ..Known::default()
        };
        let users = |intent| {
            let usage = users_of(Path::new("/none"), &known, &Subject::Paths(vec![base.clone()]), intent);
            usage.users[&base].iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(users(Intent::Start), ["VM linked as a backing file", "snapshot s as a backing file"]);
        assert_eq!(users(Intent::Overwrite)[0], "VM template");
        assert_eq!((users(Intent::Overwrite).len(), users(Intent::Delete).len()), (3, 4));
    }

    #[test]
    fn a_directory_with_unlisted_users_makes_the_answer_unknown_for_what_overlaps_it() {
        let known = Known { unlisted: vec![("/cs/A/images".into(), "why".into())], ..Known::default() };
        for (path, is_known) in [("/cs/A", false), ("/cs/A/images/1/a.raw", false), ("/cs/A/images2", true)] {
            let usage =
                users_of(Path::new("/cs"), &known, &Subject::Paths(vec![path.into()]), Intent::Delete);
            assert_eq!(usage.check().is_ok(), is_known, "{path}");
        }
    }

    #[test]
    fn only_an_unreadable_image_that_can_name_a_backing_file_makes_the_answer_unknown() {
        let dir = tempfile::tempdir().unwrap();
        for (disk, is_known) in [("Off/a.img", true), ("Off/a.qcow2", false)] {
            let (resources, volumes) =
                (vec![vm("a", &dir.path().join(disk))], [("Off".into(), false)].into());
            let known = Known { resources, volumes, ..Known::default() };
            let usage =
                users_of(dir.path(), &known, &Subject::Paths(vec![dir.path().join("On/b")]), Intent::Move);
            assert_eq!(usage.check().is_ok(), is_known, "{disk}");
            let usage =
                users_of(dir.path(), &known, &Subject::Paths(vec![dir.path().join("Off")]), Intent::Move);
            assert!(usage.describe().unwrap().ends_with("is used by VM a"));
        }
    }
}
