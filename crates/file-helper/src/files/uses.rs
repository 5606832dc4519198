//! Reads which files the cluster's resources and snapshots use. A volume that stalls must not delay the answer about the others, so
//! the reading runs in threads, by volume, and whatever is late counts as it is configured.

use super::usage::{EarlierSnapshot, Intent, Known, Recorded, Subject, User};
use csv_cluster::db::Resource;
use csv_types::mount_point;
use csv_vm::files::{Location, Locator, named_paths};
use csv_vm::vm_copy::{Renames, reachable_files};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// How long to wait for another volume than those that are asked about, and for other VMs' images before a start.
const STALL_LIMIT: Duration = Duration::from_secs(2);
/// The same for the volumes that are asked about. It covers a failover.
const OWN_STALL_LIMIT: Duration = Duration::from_secs(30);
const SOURCES_PER_THREAD: usize = 100;

/// Where a path leads. One that cannot be followed counts as it is written, so a failed read cannot make a file look unused.
#[derive(Debug, Clone)]
pub(super) struct Resolved {
    pub(super) path: PathBuf,
    /// Device and inode, which find hard links.
    pub(super) identity: Option<(u64, u64)>,
    pub(super) is_missing: bool,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) uses: Vec<(Resolved, User)>,
    pub(super) recorded: Vec<(Resolved, Recorded)>,
    pub(super) seen: BTreeSet<Recorded>,
    /// Whose backing files are unknown, and the file that cannot be read.
    pub(super) unread: Vec<(User, PathBuf)>,
    /// Why the links on a volume that was asked about are unknown.
    pub(super) late: BTreeSet<String>,
}

/// Something that uses files.
#[derive(Debug, Clone)]
enum Source {
    Resource(Box<Resource>),
    Reference(PathBuf, Vec<User>),
    Snapshot(EarlierSnapshot),
    Recorded(Recorded),
}

/// Follows paths on the volumes that may be read.
#[derive(Debug, Clone)]
struct Access {
    mount_dir: PathBuf,
    volumes: BTreeMap<String, bool>,
    intent: Intent,
}

impl Access {
    fn locator(&self) -> Locator<'_> {
        Locator::new(&self.mount_dir, &self.volumes, &|_| {})
    }

    /// Touches no volume.
    fn blind(&self) -> Access {
        Access { volumes: self.volumes.keys().map(|name| (name.clone(), false)).collect(), ..self.clone() }
    }

    fn volume_of(&self, path: &Path) -> Option<String> {
        mount_point::volume_at(&self.mount_dir, path.strip_prefix(&self.mount_dir).ok()?.iter().next()?)
    }

    /// The volumes on which its paths begin.
    fn named_volumes(&self, source: &Source) -> BTreeSet<String> {
        let paths = match source {
            Source::Resource(of) => named_paths(&of.kind, &of.properties, &self.mount_dir),
            Source::Reference(path, _) | Source::Recorded(Recorded { path, .. }) => [path.clone()].into(),
            Source::Snapshot(of) => of.copies.values().map(PathBuf::from).collect(),
        };
        paths.iter().filter_map(|path| self.volume_of(&mount_point::follow(&self.mount_dir, path))).collect()
    }

    fn resolve(&self, locator: &Locator<'_>, path: &Path) -> Resolved {
        let location = locator.locate(path);
        let is_missing = location == Location::Missing;
        if let Location::OnVolume(path) = location {
            Resolved { identity: path.metadata().ok().map(|file| (file.dev(), file.ino())), path, is_missing }
        } else {
            Resolved { path: mount_point::follow(&self.mount_dir, path), identity: None, is_missing }
        }
    }

    fn subject(&self, subject: &Subject) -> (Vec<Resolved>, Option<PathBuf>) {
        let locator = self.locator();
        let (paths, undetermined) = match subject {
            Subject::Paths(paths) => (paths.clone(), None),
            Subject::FilesOf(vm) => {
                let (files, unavailable) =
                    reachable_files(&locator, &self.mount_dir, &vm.kind, &vm.properties);
                // It may be a link to any file, or a definition that names any.
                let undetermined = unavailable.first().cloned();
                (files.into_values().map(PathBuf::from).chain(unavailable).collect(), undetermined)
            }
        };
        (paths.iter().map(|path| self.resolve(&locator, path)).collect(), undetermined)
    }

    fn read(&self, locator: &Locator<'_>, source: &Source) -> Findings {
        let mut found = Findings::default();
        match source {
            Source::Resource(resource) => {
                let Resource { name, kind, properties, checkpoints, .. } = &**resource;
                let chains = locator.backing_files(kind, properties, &Renames::new());
                let backing = self.add_backing(locator, chains, User::Backing(name.clone()), &mut found);
                let user =
                    if resource.is_machine() { User::Vm(name.clone()) } else { User::Resource(name.clone()) };
                if !self.intent.is_barred_by(&user) {
                    return found;
                }
                let (needed, named) =
                    (locator.configured_paths(kind, properties, checkpoints), self.named_volumes(source));
                for path in locator
                    .used_paths(name, kind, properties, checkpoints)
                    .iter()
                    .filter(|path| !backing.contains(path))
                {
                    let file = self.resolve(locator, path);
                    let is_elsewhere = file.identity.is_some()
                        && self.volume_of(&file.path).is_some_and(|volume| !named.contains(&volume));
                    found.seen.extend(
                        is_elsewhere
                            .then(|| Recorded { path: file.path.clone(), resource: Some(name.clone()) }),
                    );
                    found.uses.extend(
                        (needed.contains(path) || file.identity.is_some()).then(|| (file, user.clone())),
                    );
                }
            }
            Source::Reference(path, users) => {
                let file = self.resolve(locator, path);
                found.uses.extend(users.iter().map(|user| (file.clone(), user.clone())));
            }
            Source::Snapshot(EarlierSnapshot { name, kind, properties, copies }) => {
                self.add_backing(
                    locator,
                    locator.backing_files(kind, properties, copies),
                    User::Snapshot(name.clone()),
                    &mut found,
                );
            }
            Source::Recorded(recorded) => {
                found.recorded.push((self.resolve(locator, &recorded.path), recorded.clone()))
            }
        }
        let backing = found
            .uses
            .iter()
            .filter(|(file, user)| !file.is_missing && matches!(user, User::Backing(_) | User::Snapshot(_)));
        found.seen.extend(backing.map(|(file, _)| Recorded { path: file.path.clone(), resource: None }));
        found
    }

    /// Returns the backing files.
    fn add_backing(
        &self,
        locator: &Locator<'_>,
        chains: Result<BTreeMap<PathBuf, Vec<PathBuf>>, PathBuf>,
        user: User,
        found: &mut Findings,
    ) -> Vec<PathBuf> {
        let chains = chains.map_err(|file| found.unread.push((user.clone(), file))).unwrap_or_default();
        let files = Vec::from_iter(chains.into_values().flatten());
        found.uses.extend(files.iter().map(|file| (self.resolve(locator, file), user.clone())));
        files
    }
}

impl Findings {
    fn add(&mut self, more: Findings) {
        self.uses.extend(more.uses);
        self.recorded.extend(more.recorded);
        self.seen.extend(more.seen);
        self.unread.extend(more.unread);
    }
}

/// The sources that one thread reads, in order.
struct Batch {
    sources: Vec<Source>,
    done: usize,
    limit: Duration,
    advanced_at: Instant,
}

impl Batch {
    fn time_left(&self) -> Option<Duration> {
        self.limit.checked_sub(self.advanced_at.elapsed()).filter(|_| self.done < self.sources.len())
    }
}

pub(super) struct Reader<'a> {
    access: Access,
    known: &'a Known,
}

impl<'a> Reader<'a> {
    pub(super) fn new(mount_dir: &Path, known: &'a Known, intent: Intent) -> Reader<'a> {
        Reader {
            access: Access { mount_dir: mount_dir.to_owned(), volumes: known.volumes.clone(), intent },
            known,
        }
    }

    /// The files that are asked about, and one that could not be followed.
    pub(super) fn subject(&self, subject: &Subject) -> (Vec<Resolved>, Option<PathBuf>) {
        if matches!(subject, Subject::Paths(_)) {
            return self.access.subject(subject);
        }
        let ((sender, receiver), access, own) = (channel(), self.access.clone(), subject.clone());
        let _read_blindly =
            std::thread::Builder::new().spawn(move || sender.send(access.subject(&own)).is_ok());
        // A start waits for a failover of the VM's own volume. Any other question about a VM only leads to a warning.
        let limit = if self.access.intent == Intent::Start { OWN_STALL_LIMIT / 3 } else { STALL_LIMIT };
        receiver.recv_timeout(limit).unwrap_or_else(|_| self.access.blind().subject(subject))
    }

    fn batches(&self, asked: &[Resolved]) -> Vec<Batch> {
        let Known { resources, references, earlier_snapshots, recorded, .. } = self.known;
        let mut by_path = BTreeMap::<&PathBuf, Vec<User>>::new();
        references.iter().for_each(|(path, user)| by_path.entry(path).or_default().push(user.clone()));
        let sources = (resources.iter().map(|of| Source::Resource(Box::new(of.clone()))))
            .chain(by_path.into_iter().map(|(path, users)| Source::Reference(path.clone(), users)))
            .chain(earlier_snapshots.iter().cloned().map(Source::Snapshot))
            .chain(recorded.iter().cloned().map(Source::Recorded));
        let mut by_volumes = BTreeMap::<BTreeSet<String>, Vec<Source>>::new();
        sources.for_each(|source| {
            by_volumes.entry(self.access.named_volumes(&source)).or_default().push(source)
        });
        let own = BTreeSet::from_iter(asked.iter().filter_map(|file| self.access.volume_of(&file.path)));
        let mut batches = Vec::new();
        for (volumes, sources) in by_volumes {
            let is_own =
                self.access.intent != Intent::Start && !volumes.is_empty() && volumes.is_subset(&own);
            let (limit, advanced_at) = (if is_own { OWN_STALL_LIMIT } else { STALL_LIMIT }, Instant::now());
            batches.extend(sources.chunks(SOURCES_PER_THREAD).map(|own| Batch {
                sources: own.to_vec(),
                done: 0,
                limit,
                advanced_at,
            }));
        }
        batches
    }

    pub(super) fn read_all(&self, asked: &[Resolved]) -> Findings {
        let (mut batches, mut all, (sender, receiver)) =
            (self.batches(asked), Findings::default(), channel());
        for (at, batch) in batches.iter().enumerate() {
            let (access, sources, sender) = (self.access.clone(), batch.sources.clone(), sender.clone());
            let _read_blindly = std::thread::Builder::new().spawn(move || {
                let locator = access.locator().remembering();
                sources.iter().all(|source| sender.send((at, access.read(&locator, source))).is_ok())
            });
        }
        while let Some(Ok((at, found))) =
            batches.iter().filter_map(Batch::time_left).max().map(|left| receiver.recv_timeout(left))
        {
            (batches[at].done, batches[at].advanced_at) = (batches[at].done + 1, Instant::now());
            all.add(found);
        }
        let blind = self.access.blind();
        let locator = blind.locator();
        for batch in &batches {
            let rest = &batch.sources[batch.done..];
            rest.iter().for_each(|source| all.add(blind.read(&locator, source)));
            let is_late = batch.limit == OWN_STALL_LIMIT && !rest.is_empty();
            all.late.extend(is_late.then(|| "its volume did not respond in time".to_owned()));
        }
        all
    }
}
