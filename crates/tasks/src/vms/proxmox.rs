//! What the cluster knows about the guests of Proxmox VE (decision 075).
//!
//! Only a node with Proxmox VE can list them. It records where their disks are, so that the other nodes know what they cannot know.

use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{PlannedMove, Problem};
use csv_cluster::db::ClusterDb;
use csv_cluster::db::record::Table;
use csv_file_helper::files::{Known, Operation, User};
use csv_file_helper::proxmox::{Guest, Guests, Host, MOVE_KIND, is_installed};
use csv_types::mount_point;
use std::path::PathBuf;
use std::time::Duration;

const RECORD_EVERY: Duration = Duration::from_secs(30);
/// The helper gives up on Proxmox's cluster file system sooner.
const LIST_LIMIT_S: u32 = 15;
/// By the name of a node. One without Proxmox VE has none.
pub const HOSTS: Table<Option<Host>> = Table::new("proxmox.");

fn recorded(db: &ClusterDb, node: &str) -> Option<Host> {
    HOSTS.key(node).get(db)?
}

fn read(node: &dyn Backend) -> Result<Guests> {
    in_helper(node, "", Operation::ProxmoxGuests, LIST_LIMIT_S)
}

/// Keeps this node's record up to date. While Proxmox VE does not respond, the last one stays.
pub fn record(node: &dyn Backend) -> ! {
    let key = HOSTS.key(&node.config().node);
    loop {
        let found = if is_installed() { read(node).map(|found| Some(found.host)) } else { Ok(None) };
        if let Some(host) = found.ok().filter(|host| *host != node.load(&key).flatten()) {
            let _retried = node.store(&key, &host);
        }
        std::thread::sleep(RECORD_EVERY);
    }
}

/// The guests, or why they cannot be listed on this node. A cluster without Proxmox VE has none.
pub fn guests(node: &dyn Backend, db: &ClusterDb) -> std::result::Result<Guests, String> {
    if is_installed() {
        return read(node).map_err(|problem| problem.detail);
    }
    match db.nodes.values().find(|other| recorded(db, &other.name).is_some()) {
        Some(other) => Err(format!("this node has no Proxmox VE; repeat the request on {}", other.name)),
        None => Ok(Guests::default()),
    }
}

pub(crate) fn add_users(node: &dyn Backend, db: &ClusterDb, known: &mut Known) {
    match guests(node, db) {
        Ok(found) => {
            for Guest { title, files, .. } in found.guests {
                known.references.extend(files.into_iter().map(|file| (file, User::Proxmox(title.clone()))));
            }
        }
        Err(why) => {
            let hosts = Vec::from_iter(db.nodes.values().filter_map(|other| recorded(db, &other.name)));
            let everything = hosts.is_empty().then(|| node.config().mount_dir.clone());
            let directories = hosts.into_iter().flat_map(|host| host.directories).chain(everything);
            let why = format!("a guest of Proxmox VE may use it, and {why}");
            known.unlisted.extend(directories.map(|directory| (directory, why.clone())));
        }
    }
}

/// The guests that may be running on the node `name`, which a drain does not move.
pub fn running_on(node: &dyn Backend, db: &ClusterDb, name: &str) -> Vec<PlannedMove> {
    let stays = |name, note| PlannedMove { kind: MOVE_KIND.to_owned(), name, to: Vec::new(), note };
    let host = recorded(db, name);
    if host.is_none() && !is_installed() {
        return Vec::new();
    }
    let there = host.as_ref().map_or(name, |host| &host.node);
    match guests(node, db) {
        Ok(found) => {
            let running = found.guests.into_iter().filter(|guest| guest.node == there && !guest.is_stopped);
            running
                .map(|guest| {
                    stays(guest.id.to_string(), "csvfs does not move it; migrate it in Proxmox VE".to_owned())
                })
                .collect()
        }
        Err(why) => {
            vec![stays(format!("unknown ({why})"), "csvfs does not move guests of Proxmox VE".to_owned())]
        }
    }
}

/// The paths of storages and guests on cluster volumes, each with its user, or why they are not known.
pub fn used_paths(node: &dyn Backend, db: &ClusterDb) -> std::result::Result<Vec<(String, PathBuf)>, String> {
    let Guests { host, guests } = guests(node, db)?;
    let mut paths =
        Vec::from_iter(host.directories.into_iter().map(|path| ("a storage of Proxmox VE".to_owned(), path)));
    for Guest { title, files, .. } in guests {
        paths.extend(files.into_iter().map(|file| (title.clone(), file)));
    }
    Ok(paths)
}

/// The titles of the guests that may be running with files on `volume`. Empty if they cannot be listed.
pub fn running_from(node: &dyn Backend, db: &ClusterDb, volume: &str) -> Vec<String> {
    let mount_dir = &node.config().mount_dir;
    let root = mount_point::of(mount_dir, volume);
    let is_there = |file: &PathBuf| mount_point::follow(mount_dir, file).starts_with(&root);
    let guests = guests(node, db).unwrap_or_default().guests.into_iter();
    guests
        .filter(|guest| !guest.is_stopped && guest.files.iter().any(is_there))
        .map(|guest| guest.title)
        .collect()
}

/// The paths for a snapshot of these guests. `writes` first copies their configurations to the volume.
pub fn replica_paths(node: &dyn Backend, guests: &[u32], writes: bool) -> Result<Vec<String>> {
    if !is_installed() {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!(
                "{} has no Proxmox VE, so it cannot read the configurations of its guests",
                node.config().node
            ),
            "Schedules of Proxmox VE's guests need it on every node of the cluster.",
        ));
    }
    in_helper(node, "", Operation::ProxmoxReplica { guests: guests.to_vec(), writes }, SHORT_LIMIT_S)
}
