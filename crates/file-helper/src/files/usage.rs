//! The one answer to "who uses this file", and which users stand in the way of what (decision 073).

use super::uses::{Reader, Resolved};
use super::{OpenFiles, Result};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::Resource;
use csv_resource_api::holders;
use csv_types::mount_point;
use csv_vm::vm_copy::Renames;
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
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EarlierSnapshot {
    pub name: String,
    pub kind: String,
    pub properties: BTreeMap<String, String>,
    /// The paths in the snapshot, by the configured ones.
    pub copies: Renames,
}

/// A use that only the contents of another file show. The cluster remembers it for when that file cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Recorded {
    /// Without symbolic links.
    pub path: PathBuf,
    /// The resource that reaches it from another volume, through a link or a definition. Absent for a backing file.
    pub resource: Option<String>,
}

/// What csvd knows about possible users.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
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
    pub recorded: Vec<Recorded>,
    /// Why some snapshots are not in `references`.
    pub unlisted_snapshots: Vec<String>,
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
    /// The files that were asked about and have been backing files, as they are recorded.
    pub former_backing: BTreeSet<PathBuf>,
    /// What is worth recording, of all files.
    pub seen: BTreeSet<Recorded>,
    /// A file of another resource that could not be read, if there is one.
    pub unread: Option<PathBuf>,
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
            return Err(Problem::refusal(
                ProblemKind::Conflict,
                detail,
                "Change, remove or stop what uses it first.",
            ));
        }
        let Some(why) = self.unknown.first() else { return Ok(()) };
        let next = "Try again when that volume or node is available.";
        Err(Problem::refusal(
            ProblemKind::Conflict,
            format!("cannot tell whether the file is in use: {why}"),
            next,
        ))
    }
}

struct Search<'a> {
    mount_dir: &'a Path,
    intent: Intent,
    asked: Vec<Resolved>,
    usage: Usage,
}

pub(super) fn users_of(mount_dir: &Path, known: &Known, subject: &Subject, intent: Intent) -> Usage {
    let reader = Reader::new(mount_dir, known, intent);
    let (asked, undetermined) = reader.subject(subject);
    let findings = reader.read_all(&asked);
    let missing = asked.iter().filter(|file| file.is_missing).map(|file| file.path.clone()).collect();
    let usage =
        Usage { missing, unread: findings.unread.first().map(|(_, file)| file.clone()), ..Usage::default() };
    let mut search = Search { mount_dir, intent, asked, usage };
    search.usage.seen = findings.seen;
    search.usage.unknown = findings.late;
    findings.uses.iter().for_each(|(file, user)| search.add(file, user));
    for (file, Recorded { path, resource }) in &findings.recorded {
        match resource {
            Some(name) if findings.unread.iter().any(|(user, _)| *user == User::Backing(name.clone())) => {
                search.add(file, &User::Vm(name.clone()));
            }
            None if !file.is_missing && (undetermined.is_some() || search.matching(file).is_some()) => {
                search.usage.former_backing.insert(path.clone());
            }
            Some(_) | None => {}
        }
    }
    // An image that cannot be read matters only to a file that has been seen behind some image.
    if let Some(file) = search.usage.former_backing.first() {
        let unread = findings.unread.iter().map(|(user, own)| {
            format!("it may be used by {user}, whose file {} cannot be read", own.display())
        });
        let why = unread
            .chain(known.unlisted_snapshots.iter().cloned())
            .map(|why| format!("{} has been a backing file, and {why}", file.display()));
        search.usage.unknown.extend(match undetermined {
            Some(own) => vec![format!("{} cannot be read, and may lead to a backing file", own.display())],
            None => why.collect(),
        });
    }
    for (directory, why) in &known.unlisted {
        let directory = mount_point::follow(mount_dir, directory);
        let is_affected =
            |asked: &Resolved| asked.path.starts_with(&directory) || directory.starts_with(&asked.path);
        search.usage.unknown.extend(search.asked.iter().any(is_affected).then(|| why.clone()));
    }
    known.open.iter().for_each(|(volume, open)| search.add_holders(volume, open));
    search.usage
}

impl Search<'_> {
    /// The path by which `used` is, or is inside, something that was asked about.
    fn matching<'a>(&'a self, used: &'a Resolved) -> Option<&'a PathBuf> {
        let same = self.asked.iter().find(|asked| {
            used.path == asked.path || used.identity.is_some() && used.identity == asked.identity
        });
        let is_inside =
            || !used.is_missing && self.asked.iter().any(|asked| used.path.starts_with(&asked.path));
        same.map(|asked| &asked.path).or_else(|| is_inside().then_some(&used.path))
    }

    fn add(&mut self, used: &Resolved, user: &User) {
        if let Some(file) = self.matching(used).filter(|_| self.intent.is_barred_by(user)).cloned() {
            self.usage.users.entry(file).or_default().insert(user.clone());
        }
    }

    fn add_holders(&mut self, volume: &str, open: &OpenFiles) {
        let mount_point = mount_point::of(self.mount_dir, volume);
        for Resolved { path, .. } in self.asked.iter().filter(|asked| asked.path.starts_with(&mount_point)) {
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
    fn an_image_that_cannot_be_read_matters_only_to_a_file_that_has_been_a_backing_file() {
        let [template, other] = ["/cs/A/template.img", "/cs/A/other.img"].map(PathBuf::from);
        let known = Known {
            resources: vec![vm("linked", "/cs/Lost/linked.qcow2".as_ref())],
            volumes: [("Lost".into(), false)].into(),
            recorded: vec![Recorded { path: template.clone(), resource: None }],
            ..Known::default()
        };
        for intent in [Intent::Start, Intent::Overwrite, Intent::Delete] {
            let check = |file: &PathBuf| {
                users_of(Path::new("/cs"), &known, &Subject::Paths(vec![file.clone()]), intent).check()
            };
            assert!(check(&template).unwrap_err().detail.contains("has been a backing file"));
            assert_eq!(check(&other), Ok(()));
        }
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
    fn only_an_image_that_can_name_a_backing_file_counts_as_unread() {
        let dir = tempfile::tempdir().unwrap();
        for (disk, is_known) in [("Off/a.img", true), ("Off/a.qcow2", false)] {
            let (resources, volumes) =
                (vec![vm("a", &dir.path().join(disk))], [("Off".into(), false)].into());
            let known = Known { resources, volumes, ..Known::default() };
            let usage =
                users_of(dir.path(), &known, &Subject::Paths(vec![dir.path().join("On/b")]), Intent::Move);
            assert_eq!((usage.unread.is_none(), usage.check()), (is_known, Ok(())), "{disk}");
            let usage =
                users_of(dir.path(), &known, &Subject::Paths(vec![dir.path().join("Off")]), Intent::Move);
            assert!(usage.describe().unwrap().ends_with("is used by VM a"));
        }
    }
}
