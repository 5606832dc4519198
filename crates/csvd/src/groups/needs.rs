//! Which volumes each resource of this node needs, and so what it has to wait for.
//!
//! This is derived from the resource's properties and its files ([`csv_vm::files`]) and stored nowhere, so it holds for
//! resources of any release. A lookup reads file systems and runs in a thread of its own, at most one for each resource. It stops at
//! a volume that is unavailable, and is repeated when the availability of any volume changes.

use super::availability::{Availability, Sources};
use csv_cluster::db::{Resource, ResourceState};
use csv_cluster::groups::local::{Config, Wait, Waits};
use csv_vm::files::{Locator, named_paths};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

/// A lookup that takes longer hangs on a file system that is no volume. The start is tried, and has its own time limits.
const LOOKUP_LIMIT: Duration = Duration::from_secs(10);
/// How often the files of a resource that should run and does not are looked up again: a link may have been changed.
const LOOKUP_AGAIN: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Needs {
    availability: Availability,
    /// [`Availability::all`], and a number that grows whenever it or `missing` changes.
    volumes: (Arc<BTreeMap<String, bool>>, u64),
    /// [`crate::volumes::directories::Directories::missing`].
    missing: Vec<String>,
    resources: BTreeMap<String, Need>,
}

/// What the files of a resource depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Used {
    Volume(String),
    /// A name in the mount directory. These are collected only while one is missing.
    Entry(String),
}

#[derive(Debug)]
struct Need {
    /// What `used` was derived from.
    resource: Resource,
    has_paths: bool,
    used: BTreeSet<Used>,
    lookup: Option<Lookup>,
    /// The number of the availability that the last complete lookup used, and when it ended.
    done: Option<(u64, Instant)>,
}

#[derive(Debug)]
struct Lookup {
    number: u64,
    began: Instant,
    /// Each volume before it is read, so that one that hangs is known. Closed at the end of the lookup.
    reached: Receiver<Used>,
    used: BTreeSet<Used>,
}

pub(super) fn has_same_files(one: &Resource, other: &Resource) -> bool {
    (&one.kind, &one.properties, &one.checkpoints) == (&other.kind, &other.properties, &other.checkpoints)
}

impl Needs {
    /// Takes in the state of the volumes, and forgets resources that this node does not have any more. Never blocks.
    pub(super) fn refresh(&mut self, sources: &Sources, resources: &BTreeSet<&String>) {
        self.resources.retain(|name, _| resources.contains(name));
        self.availability.refresh(sources);
        let (volumes, missing) = (self.availability.all(), sources.mounts.missing_links());
        if *self.volumes.0 != volumes || self.missing != missing {
            self.missing = missing;
            self.volumes = (Arc::new(volumes), self.volumes.1 + 1);
        }
    }

    /// What the resources of a group have to wait for. Starts the lookups that are due.
    pub(super) fn waits(&mut self, sources: &Sources, config: &Config) -> Waits {
        let wait =
            |(name, resource): (&String, &Resource)| Some((name.clone(), self.wait(sources, resource)?));
        config.resources.iter().filter_map(wait).collect()
    }

    fn wait(&mut self, sources: &Sources, resource: &Resource) -> Option<Wait> {
        let need =
            self.resources.entry(resource.name.clone()).or_insert_with(|| Need::new(sources, resource));
        if !has_same_files(&need.resource, resource) {
            *need = Need::new(sources, resource);
        }
        if !need.has_paths {
            return None;
        }
        need.collect();
        let (volumes, number) = &self.volumes;
        let is_current = need.done.is_some_and(|(of, _)| of == *number);
        let is_down = resource.want_online && resource.status.state != ResourceState::Online;
        let is_due =
            !is_current || (is_down && need.done.is_some_and(|(_, at)| at.elapsed() >= LOOKUP_AGAIN));
        if is_due && need.lookup.is_none() {
            need.lookup = Some(Lookup::start(sources, resource, volumes.clone(), *number));
        }
        let lacking = need.used.iter().find_map(|used| match used {
            Used::Volume(volume) => self.availability.wait_for(volume),
            Used::Entry(_) => None,
        });
        let is_awaited = |lookup: &Lookup| !is_current && lookup.began.elapsed() < LOOKUP_LIMIT;
        lacking
            .cloned()
            .or_else(|| missing_path(sources, resource, &need.used))
            .or_else(|| need.lookup.as_ref().is_some_and(is_awaited).then_some(Wait::Lookup))
    }
}

/// Keeps a resource off a local directory that has the name of a renamed volume or a subvolume.
fn missing_path(sources: &Sources, resource: &Resource, used: &BTreeSet<Used>) -> Option<Wait> {
    let dir = &sources.node.config.mount_dir;
    let is_used = |name: &String| {
        used.contains(&Used::Entry(name.clone()))
            || named_paths(&resource.kind, &resource.properties, dir)
                .iter()
                .any(|path| path.starts_with(dir.join(name)))
    };
    let name = sources.mounts.missing_links().into_iter().find(is_used)?;
    let why = "has no path on this node; see `csvctl events`".to_owned();
    Some(Wait::Volume {
        name,
        why,
        stranded: resource.status.state != ResourceState::Online,
        is_taken_offline: false,
    })
}

/// The names in the mount directory on the paths to a resource's files, including those in definitions, backing chains and links.
fn used_entries(locator: &Locator<'_>, resource: &Resource) -> BTreeSet<String> {
    let mut entries = BTreeSet::new();
    for path in
        locator.used_paths(&resource.name, &resource.kind, &resource.properties, &resource.checkpoints)
    {
        locator.trace(&path, &mut |entry| _ = entries.insert(entry.to_owned()));
    }
    entries
}

impl Need {
    fn new(sources: &Sources, resource: &Resource) -> Need {
        let named = named_paths(&resource.kind, &resource.properties, &sources.node.config.mount_dir);
        let has_paths = !named.is_empty() || !resource.checkpoints.is_empty();
        Need { resource: resource.clone(), has_paths, used: BTreeSet::new(), lookup: None, done: None }
    }

    /// A volume counts as soon as it is reached, and stops counting only after a complete lookup without it.
    fn collect(&mut self) {
        let Some(lookup) = &mut self.lookup else { return };
        loop {
            match lookup.reached.try_recv() {
                Ok(used) => {
                    self.used.insert(used.clone());
                    lookup.used.insert(used);
                }
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => break,
            }
        }
        self.used = std::mem::take(&mut lookup.used);
        self.done = Some((lookup.number, Instant::now()));
        self.lookup = None;
    }
}

impl Lookup {
    fn start(
        sources: &Sources,
        resource: &Resource,
        volumes: Arc<BTreeMap<String, bool>>,
        number: u64,
    ) -> Lookup {
        let (sources, resource, (tell, reached)) = (sources.clone(), resource.clone(), channel());
        let started = std::thread::Builder::new().name("volume-lookup".into()).spawn(move || {
            sources.mounts.update_links(&sources.node);
            let report = |volume: &str| drop(tell.send(Used::Volume(volume.to_owned())));
            let locator = Locator::new(&sources.node.config.mount_dir, &volumes, &report);
            locator.visit(&resource.kind, &resource.properties, &resource.checkpoints);
            // A volume that a VM has left must not hold its start after it was taken offline.
            let report_if_wanted = |volume: &str| {
                if sources.node.db.read().volumes.get(volume).is_some_and(|volume| volume.want_online) {
                    report(volume);
                }
            };
            let earlier = Locator::new(&sources.node.config.mount_dir, &volumes, &report_if_wanted);
            if let Some(saved) = earlier.visit_saved(&resource.name, &resource.kind, &resource.properties) {
                locator.visit(&resource.kind, &saved, &[]);
            }
            if !sources.mounts.missing_links().is_empty() {
                for entry in used_entries(&earlier, &resource) {
                    drop(tell.send(Used::Entry(entry)));
                }
            }
            drop(tell);
            (sources.wake)();
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread to find a resource's volumes; the resource will not wait for them");
        }
        Lookup { number, began: Instant::now(), reached, used: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::groups::DOMAIN;
    use std::fs;

    #[test]
    fn local_directories_are_found_through_definitions_backing_files_and_links() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let (dir, definition, image) =
            (root.join("cs"), root.join("vm.xml"), root.join("cs/Disks/top.qcow2"));
        fs::create_dir_all(dir.join("Disks")).unwrap();
        fs::create_dir(dir.join("Unused")).unwrap();
        std::os::unix::fs::symlink("cs/Linked", root.join("link")).unwrap();
        let base = b"../Bases/base.img";
        let size = u32::try_from(base.len()).unwrap().to_be_bytes();
        fs::write(&image, [&b"QFI\xfb\0\0\0\x03"[..], &20_u64.to_be_bytes(), &size, base].concat()).unwrap();
        let disk = format!("<disk><driver type='qcow2'/><source file='{}'/></disk>", image.display());
        fs::write(&definition, format!("<domain><devices>{disk}</devices></domain>")).unwrap();
        let resource = Resource {
            kind: DOMAIN.into(),
            properties: [("definition".to_owned(), definition.display().to_string())].into(),
            checkpoints: vec![root.join("link/state").display().to_string()],
            ..Resource::default()
        };
        let entries = used_entries(&Locator::new(&dir, &BTreeMap::new(), &|_| {}), &resource);
        assert_eq!(Vec::from_iter(entries), ["Bases", "Disks", "Linked"]);
    }
}
