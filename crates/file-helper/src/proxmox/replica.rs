//! What a snapshot must hold so that another Proxmox VE cluster can start a guest: its disks, and a copy of its configuration.

use super::config::Entry;
use super::{Cluster, Configured};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of the copies, in the storage of a guest's first disk.
const DIRECTORY: &str = "guests";
/// Under these locks the disks do not match the configuration, or each other.
const BARRING_LOCKS: [&str; 4] = ["create", "rollback", "suspending", "destroyed"];
/// These describe Proxmox's snapshots and tasks, which are not copied.
const LOCAL_KEYS: [&str; 2] = ["parent", "lock"];

/// A guest as its replica has it.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) disks: BTreeSet<PathBuf>,
    /// They belong to the disks if they exist.
    chains: Vec<PathBuf>,
    pub(super) config_path: PathBuf,
    pub(super) config: String,
}

/// Returns the paths for a snapshot of these guests. With `writes`, it first brings the copies of their configurations up to date.
pub(crate) fn paths(mount_dir: &Path, ids: &[u32], writes: bool) -> Result<BTreeSet<PathBuf>, String> {
    let (cluster, mut paths) = (super::read(mount_dir)?, BTreeSet::new());
    for id in ids {
        let Contents { disks, chains, config_path, config } = cluster.contents(*id)?;
        if writes {
            store(&config_path, &config)
                .map_err(|error| format!("cannot write {}: {error}", config_path.display()))?;
        }
        // One that cannot be looked at is included, so that the snapshot fails.
        let chains = chains.into_iter().filter(|file| file.try_exists().unwrap_or(true));
        paths.extend(disks.into_iter().chain(chains).chain([config_path]));
    }
    Ok(paths)
}

/// A configuration can hold the hash of a password.
fn store(path: &Path, text: &str) -> std::io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    csv_sys::replace::durably(path, text, csv_sys::replace::PRIVATE)
}

impl Cluster {
    pub(super) fn contents(&self, id: u32) -> Result<Contents, String> {
        let guest = self.configured.iter().find(|guest| guest.id == id);
        let guest = guest
            .ok_or_else(|| format!("Proxmox VE has no guest {id}; set the schedule again without it"))?;
        self.contents_of(guest).map_err(|why| format!("{} cannot be copied: {why}", guest.title()))
    }

    fn contents_of(&self, guest: &Configured) -> Result<Contents, String> {
        let (mut disks, mut root, mut config) = (BTreeSet::new(), None, String::new());
        let is_hibernated = guest.config.current().any(|(line, _)| line.starts_with("vmstate:"));
        for (line, entry) in guest.config.current() {
            match entry {
                Some(Entry { key: "lock", value }) if BARRING_LOCKS.contains(&value) => {
                    return Err(format!(
                        "it is locked ({value}); wait for that task, or repeat it if it has failed"
                    ));
                }
                // Proxmox resumes a guest from its saved memory only with this lock.
                Some(Entry { key: "lock", .. }) if is_hibernated => {}
                Some(entry) if LOCAL_KEYS.contains(&entry.key) || is_left_out(entry) => continue,
                Some(entry) => {
                    if let Some(volume) = entry.volume().filter(|volume| is_disk(entry, volume)) {
                        let files = self.storages.files(volume);
                        if files.is_empty() {
                            let key = entry.key;
                            return Err(format!(
                                "{key} is on no cluster volume; move it, or leave it out with replicate=0"
                            ));
                        }
                        root = root.or(self.storages.root_of(volume));
                        disks.extend(files);
                    }
                }
                None => {}
            }
            config.extend([line, "\n"]);
        }
        let root = root.ok_or("it has no disk in a storage on a cluster volume")?;
        let config_path = root.join(DIRECTORY).join(guest.kind.0).join(format!("{}.conf", guest.id));
        let chains = disks.iter().flat_map(|disk| guest.config.chain(disk)).collect();
        Ok(Contents { disks, chains, config_path, config })
    }
}

fn is_left_out(entry: Entry<'_>) -> bool {
    entry.volume().is_some() && (entry.key.starts_with("unused") || entry.has("replicate=0"))
}

/// A cloud-init drive is a CD that belongs to its guest.
fn is_disk(entry: Entry<'_>, volume: &str) -> bool {
    !entry.has("media=cdrom") || volume.contains("-cloudinit")
}
