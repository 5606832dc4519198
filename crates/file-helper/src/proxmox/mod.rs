//! The guests of Proxmox VE, and their files on cluster volumes (decision 075).
//!
//! Proxmox's cluster file system can hang, so only helper processes read it.

mod config;
pub mod replica;
#[cfg(test)]
mod tests;

use config::{GuestConfig, Storages};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROOT: &str = "/etc/pve";
const READ_LIMIT: Duration = Duration::from_secs(10);
/// The directories of a node's guests, and what those are called.
const KINDS: [(&str, &str); 2] = [("qemu-server", "VM"), ("lxc", "container")];
/// The kind of a guest in the plan of a drain.
pub const MOVE_KIND: &str = "proxmox-guest";

/// What a node with Proxmox VE tells the other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its name in Proxmox VE.
    pub node: String,
    /// The directories on cluster volumes that hold disks.
    pub directories: BTreeSet<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guest {
    pub id: u32,
    /// Such as "Proxmox VM 100".
    pub title: String,
    /// The name of its node in Proxmox VE.
    pub node: String,
    /// False also if its state is unknown.
    pub is_stopped: bool,
    /// What its configuration names on cluster volumes, with its snapshots and pending changes.
    pub files: BTreeSet<PathBuf>,
}

/// The guests of the whole Proxmox VE cluster that have files on cluster volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guests {
    pub host: Host,
    pub guests: Vec<Guest>,
}

/// A file that every installation of Proxmox VE has.
pub const STORAGE_LAYER: &str = "/usr/share/perl5/PVE/Storage.pm";

#[must_use]
pub fn is_installed() -> bool {
    Path::new(STORAGE_LAYER).exists()
}

pub fn guests(mount_dir: &Path) -> Result<Guests, String> {
    read(mount_dir).map(|cluster| cluster.guests())
}

fn read(mount_dir: &Path) -> Result<Cluster, String> {
    read_within(Path::new(ROOT), mount_dir, READ_LIMIT)
}

fn read_within(root: &Path, mount_dir: &Path, limit: Duration) -> Result<Cluster, String> {
    let silent = format!("{} does not respond", root.display());
    let (root, mount_dir) = (root.to_owned(), mount_dir.to_owned());
    let (sender, receiver) = std::sync::mpsc::channel();
    let work = move || sender.send(Cluster::read(&root, &mount_dir)).is_ok();
    std::thread::Builder::new().spawn(work).map_err(|error| error.to_string())?;
    let cluster = receiver.recv_timeout(limit).unwrap_or(Err(silent));
    cluster.map_err(|why| format!("{why}; check `systemctl status pve-cluster`"))
}

struct Configured {
    id: u32,
    kind: (&'static str, &'static str),
    node: String,
    config: GuestConfig,
}

impl Configured {
    fn title(&self) -> String {
        format!("Proxmox {} {}", self.kind.1, self.id)
    }
}

/// One reading of Proxmox's cluster file system.
struct Cluster {
    node: String,
    storages: Storages,
    configured: Vec<Configured>,
    stopped: BTreeSet<u32>,
}

fn if_exists<T>(path: &Path, outcome: std::io::Result<T>) -> Result<Option<T>, String> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some).map_err(|error| format!("cannot read {}: {error}", path.display())),
    }
}

fn text(path: &Path) -> Result<Option<String>, String> {
    Ok(if_exists(path, fs::read(path))?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

fn names(path: &Path) -> Result<Vec<String>, String> {
    let entries = if_exists(path, fs::read_dir(path).and_then(Iterator::collect::<Result<Vec<_>, _>>))?;
    Ok(entries.iter().flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

impl Cluster {
    /// A guest that migrates meanwhile could be missed on both nodes, so every guest of the list must be found.
    fn read(root: &Path, mount_dir: &Path) -> Result<Cluster, String> {
        const TRIES: usize = 5;
        for _ in 0..TRIES {
            let listed = Cluster::listed(root)?;
            let cluster = Cluster::read_once(root, mount_dir)?;
            let is_read = |id: &u32| cluster.configured.iter().any(|guest| guest.id == *id);
            if listed.iter().all(is_read) {
                return Ok(cluster);
            }
        }
        Err(format!("the guests in {} keep changing", root.display()))
    }

    fn listed(root: &Path) -> Result<Vec<u32>, String> {
        let list = json(root, ".vmlist")?;
        Ok(list["ids"].as_object().into_iter().flatten().filter_map(|(id, _)| id.parse().ok()).collect())
    }

    fn read_once(root: &Path, mount_dir: &Path) -> Result<Cluster, String> {
        let node = json(root, ".members")?["nodename"].as_str().unwrap_or_default().to_owned();
        let storages = Storages::parse(&text(&root.join("storage.cfg"))?.unwrap_or_default(), mount_dir);
        let mut configured = Vec::new();
        for (node, kind) in names(&root.join("nodes"))?.iter().flat_map(|node| KINDS.map(|kind| (node, kind)))
        {
            let directory = root.join("nodes").join(node).join(kind.0);
            for name in names(&directory)? {
                let Some(id) = name.strip_suffix(".conf").and_then(|id| id.parse().ok()) else { continue };
                let config = text(&directory.join(name))?.map(GuestConfig);
                configured.extend(config.map(|config| Configured { id, kind, node: node.clone(), config }));
            }
        }
        configured.sort_by_key(|guest| guest.id);
        let stopped = config::stopped(&text(&root.join(".rrd"))?.unwrap_or_default());
        Ok(Cluster { node, storages, configured, stopped })
    }

    fn guests(&self) -> Guests {
        let guests = self.configured.iter().map(|guest| Guest {
            id: guest.id,
            title: guest.title(),
            node: guest.node.clone(),
            is_stopped: self.stopped.contains(&guest.id),
            files: guest.config.files(&self.storages),
        });
        Guests {
            host: Host { node: self.node.clone(), directories: self.storages.image_directories() },
            guests: guests.filter(|guest| !guest.files.is_empty()).collect(),
        }
    }
}

/// These files exist whenever the file system is mounted. An empty mount point must not pass for a cluster without guests.
fn json(root: &Path, name: &str) -> Result<serde_json::Value, String> {
    let text = text(&root.join(name))?.ok_or_else(|| format!("{} is not mounted", root.display()))?;
    serde_json::from_str(&text)
        .map_err(|error| format!("cannot parse {}: {error}", root.join(name).display()))
}
