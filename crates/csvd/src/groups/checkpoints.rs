//! Files and kernel settings that follow a resource. Each is stored under `resource:NAME:N`, with the node that saved it.
//!
//! Before a resource starts, csvd installs files that are missing or that another node saved last, and settings that differ. While it is
//! online, changes are saved every few seconds, and once more after a graceful stop, before the next owner may start it. A file server's
//! passwords follow each share of its group, and are also saved when a verb changes them.
//!
//! A file is replaced whole, with owner and permissions. A removal is not propagated. A file that is too long is reported once, and keeps
//! its stored version. A setting stays on a node that the resource has left.

use super::user_files::Place;
use super::{GroupCall, Groups, Message};
use crate::node::{Failed, LocalNode, Proposer};
use csv_cluster::db::{
    ClusterDb, Command, FileHead, Followed, Ownership, Resource, ResourceState, file_server,
};
use csv_cluster::groups::local::Input;
use csv_resource_host::types::share;
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(5);
const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// For the last save after a stop, which may have to outlast a change of leader.
const SAVE_LIMIT: Duration = Duration::from_secs(30);
const SAVE_AGAIN: Duration = Duration::from_millis(500);
/// So that a file and its header fit into a checkpoint.
const FILE_BYTES_MAX: u64 = 500_000;

/// The most that the kernel returns in one read.
const SETTING_BYTES_MAX: usize = 4096;

/// What a change is detected by.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Seen {
    /// It cannot be saved, and that was reported.
    Reported,
    /// Device, inode, size, and when it was changed.
    File(u64, u64, u64, i64, i64),
    Setting(Vec<u8>),
}

/// A file or setting that follows a resource.
#[derive(Debug, Clone)]
pub(super) struct Checkpoint {
    key: String,
    path: String,
    /// It belongs to the file server of the resource's group.
    is_of_server: bool,
}

pub(super) fn of_resource(state_dir: &Path, db: &ClusterDb, resource: &Resource) -> Vec<Checkpoint> {
    let of_server = db.needs_passwords(resource).then(|| share::password_files(state_dir, &resource.group));
    let of_server = of_server.unwrap_or_default();
    let own = resource.checkpoints.iter().enumerate().filter(|(_, path)| !of_server.contains(path));
    let own = own.map(|(index, path)| Checkpoint {
        key: FileHead::key(&resource.name, index),
        path: path.clone(),
        is_of_server: false,
    });
    let shared = |(index, path): (usize, &String)| Checkpoint {
        key: file_server::key(&resource.group, index),
        path: path.clone(),
        is_of_server: true,
    };
    own.chain(of_server.iter().enumerate().map(shared)).collect()
}

pub(super) struct Checkpoints {
    node: LocalNode,
    proposer: Proposer,
    groups: Arc<Groups>,
    /// Held from reading the passwords of a file server until they are stored.
    saving: tokio::sync::Mutex<()>,
}

impl Checkpoints {
    pub(super) fn new(node: LocalNode, proposer: Proposer, groups: Arc<Groups>) -> Checkpoints {
        Checkpoints { node, proposer, groups, saving: Default::default() }
    }

    /// Installs the files in a thread, and sends the result to the driver.
    pub(super) fn restore(self: Arc<Self>, local: &GroupCall, files: Vec<Checkpoint>) {
        let GroupCall { group, generation, call } = local.clone();
        self.node.runtime.clone().spawn_blocking(move || {
            let result = files.iter().try_for_each(|Checkpoint { key, path, is_of_server }| {
                // The shares of a group start side by side, and the first one's server must keep the files that it has opened.
                static TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
                let _turn = is_of_server.then(|| TURN.lock());
                let kept = self.node.db.read().checkpoints.get(key).cloned();
                let is_current = |kept: &Vec<u8>| {
                    FileHead::decode(kept)
                        .is_some_and(|(_, bytes)| fs::read(path).is_ok_and(|own| own == bytes))
                        || share::is_serving(&super::spec::node_info(&self.node), &group)
                };
                let kept = kept.filter(|kept| !(*is_of_server && is_current(kept)));
                kept.map_or(Ok(()), |kept| restore_one(path, &kept, self.node.me()))
            });
            // If the queue is full, the resource times out.
            let _full = self.groups.messages.try_send(Message::Restored { group, generation, call, result });
        });
    }

    /// Saves the files that have changed, and then passes `input` to the driver.
    pub(super) fn save_before(
        self: Arc<Self>,
        local: &GroupCall,
        resource: &str,
        files: Vec<Checkpoint>,
        input: Input,
    ) {
        let resource = resource.to_owned();
        let GroupCall { group, generation, .. } = local.clone();
        self.node.runtime.clone().spawn(async move {
        let owner = Ownership { group: group.clone(), generation, node: self.node.me() };
        let (mut seen, until) = (BTreeMap::new(), tokio::time::Instant::now() + SAVE_LIMIT);
        while let Err(why) = self.save_files(&resource, &files, &owner, &mut seen).await {
            if self.node.is_stopping() || tokio::time::Instant::now() >= until {
                let text = format!(
                    "the files of resource {resource} could not be saved before it left this node; the next \
                     node may get older versions: {why}"
                );
                self.node.event(&resource, "resource-warning", text);
                break;
            }
            tokio::time::sleep(SAVE_AGAIN).await;
        }
        // If the queue is full, the resource times out.
        let _full = self.groups.messages.try_send(Message::Saved { group, generation, input: Box::new(input) });
    });
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut seen: BTreeMap<String, Seen> = BTreeMap::new();
        while !self.node.is_stopping() {
            let online = self.with_files();
            let known = BTreeSet::from_iter(
                online.iter().flat_map(|(_, files, _)| files).map(|file| file.key.clone()),
            );
            seen.retain(|key, _| known.contains(key));
            for (resource, files, owner) in online {
                // A failed save is repeated in the next round.
                let _later = self.save_files(&resource, &files, &owner, &mut seen).await;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Returns when the database has the passwords that a verb of this resource has changed.
    pub(super) async fn save_passwords(&self, resource: &str, verb: &str) -> Result<(), String> {
        let (files, owner) = {
            let db = self.node.db.read();
            let share = db
                .resources
                .get(resource)
                .filter(|of| of.kind == "FileShare" && share::changes_passwords(verb));
            let Some(group) = share.and_then(|share| db.groups.get(&share.group)) else { return Ok(()) };
            let all = db
                .resources
                .values()
                .filter(|of| of.group == group.name)
                .flat_map(|of| of_resource(&self.node.config.state_dir, &db, of));
            let files = all
                .filter(|file| file_server::parse_path(&file.path).is_some())
                .map(|file| (file.key, file.path));
            (
                BTreeMap::from_iter(files),
                Ownership { group: group.name.clone(), generation: group.generation, node: self.node.me() },
            )
        };
        let _turn = self.saving.lock().await;
        let unsaved = |why: String| {
            format!(
                "the change may be lost when the group moves, because the cluster has not stored it: {why}"
            )
        };
        for (key, path) in files {
            let me = self.node.me();
            let read = tokio::task::spawn_blocking(move || read_changed(&path, None, me)).await;
            if let Some((_, value)) =
                read.map_err(|error| error.to_string()).and_then(|found| found).map_err(unsaved)?
            {
                self.save_file(&key, value, &owner).await.map_err(|failed| unsaved(failed.to_string()))?;
            }
        }
        Ok(())
    }

    /// Resources that are online here and have files that follow them.
    fn with_files(&self) -> Vec<(String, Vec<Checkpoint>, Ownership)> {
        if self.node.quorum.cut_off().is_some() {
            return Vec::new();
        }
        let db = self.node.db.read();
        let here = |resource: &Resource| {
            let group = db.groups.get(&resource.group).filter(|group| {
                group.owner == Some(self.node.me()) && group.incarnation == self.node.incarnation()
            })?;
            let files = of_resource(&self.node.config.state_dir, &db, resource);
            if resource.status.state != ResourceState::Online || files.is_empty() {
                return None;
            }
            let owner =
                Ownership { group: group.name.clone(), generation: group.generation, node: self.node.me() };
            Some((resource.name.clone(), files, owner))
        };
        db.resources.values().filter_map(here).collect()
    }

    /// Fails only for what may pass. A bad file or a refusal is reported, and not repeated.
    async fn save_files(
        &self,
        resource: &str,
        files: &[Checkpoint],
        owner: &Ownership,
        seen: &mut BTreeMap<String, Seen>,
    ) -> Result<(), String> {
        let mut left = Ok(());
        for Checkpoint { key, path, .. } in files {
            let name = key.clone();
            // A version that was read earlier must not be stored later.
            let _turn = match file_server::parse_path(path) {
                Some(_) => Some(self.saving.lock().await),
                None => None,
            };
            let (file, before, me) = (path.clone(), seen.get(&name).cloned(), self.node.me());
            let read = tokio::task::spawn_blocking(move || read_changed(&file, before.as_ref(), me)).await;
            match read {
                Ok(Ok(None)) | Err(_) => {}
                Ok(Ok(Some((now, value)))) => match self.save_file(&name, value, owner).await {
                    Ok(()) => drop(seen.insert(name, now)),
                    Err(Failed::Refused(refused)) => {
                        seen.insert(name, now);
                        if self.node.owns_group(&owner.group, owner.generation) {
                            let text = format!("resource {resource}: {path} cannot move with it: {refused}");
                            self.node.event(resource, "resource-warning", text);
                        }
                    }
                    Err(Failed::Unknown(why) | Failed::NoLeader(why)) => left = Err(why),
                },
                Ok(Err(why)) => {
                    if seen.insert(name, Seen::Reported) != Some(Seen::Reported) {
                        self.node.event(resource, "resource-warning", format!("resource {resource}: {why}"));
                    }
                }
            }
        }
        left
    }

    async fn save_file(&self, name: &str, value: Vec<u8>, owner: &Ownership) -> Result<(), Failed> {
        if self.node.db.read().checkpoints.get(name) == Some(&value) {
            return Ok(());
        }
        let put = Command::CheckpointPut { name: name.to_owned(), value, owner: Some(owner.clone()) };
        self.proposer.propose(put, PROPOSE_LIMIT).await.map(drop)
    }
}

fn restore_one(name: &str, kept: &[u8], me: NodeId) -> Result<(), String> {
    let (head, bytes) =
        FileHead::decode(kept).ok_or_else(|| format!("cannot parse the cluster's saved copy of {name}"))?;
    // A file server's passwords are in the state directory, which may differ between nodes.
    if head.path != name && file_server::parse_path(name).is_none() {
        return Ok(());
    }
    match Followed::parse(name) {
        Some(Followed::File(path)) => restore_file(path, &head, bytes, me),
        Some(Followed::Setting(path)) => restore_setting(&path, bytes)
            .map_err(|error| format!("{name} cannot be set on this node ({}): {error}", path.display())),
        None => Err(format!("{name} is neither a file nor a setting")),
    }
}

fn restore_setting(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if read_setting(path)? == bytes {
        return Ok(());
    }
    // In one write(2), because the kernel takes each for the whole value.
    fs::File::options().write(true).open(path)?.write_all(bytes)
}

fn read_setting(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; SETTING_BYTES_MAX];
    let length = fs::File::open(path)?.read(&mut bytes)?;
    bytes.truncate(length);
    Ok(bytes)
}

fn restore_file(path: &Path, head: &FileHead, bytes: &[u8], me: NodeId) -> Result<(), String> {
    let cannot = |error: std::io::Error| format!("cannot install {}: {error}", path.display());
    // This node's own file is as new as what it saved, or newer.
    if head.node == me && path.exists() {
        return Ok(());
    }
    let write = |file: &mut fs::File| {
        file.write_all(bytes)?;
        fchown(&*file, Some(head.uid), Some(head.gid))?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(head.mode & 0o7777))
    };
    Place::find(path, true).and_then(|place| place.replace(write)).map_err(cannot)
}

/// The state and contents of a file or setting that has changed since `seen`. A missing one counts as unchanged.
fn read_changed(name: &str, seen: Option<&Seen>, me: NodeId) -> Result<Option<(Seen, Vec<u8>)>, String> {
    match Followed::parse(name) {
        Some(Followed::File(path)) => read_changed_file(path, seen, me),
        Some(Followed::Setting(path)) => {
            let bytes = match read_setting(&path) {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(format!("{name} cannot be read: {error}")),
            };
            let now = Seen::Setting(bytes.clone());
            if seen == Some(&now) {
                return Ok(None);
            }
            let (path, length) = (name.to_owned(), bytes.len() as u64);
            let head =
                FileHead { path, node: me, mode: 0, uid: 0, gid: 0, bytes: length, modified_unix_ns: 0 };
            Ok(Some((now, head.encode(&bytes))))
        }
        None => Err(format!("{name} is neither a file nor a setting")),
    }
}

fn read_changed_file(
    path: &Path,
    seen: Option<&Seen>,
    me: NodeId,
) -> Result<Option<(Seen, Vec<u8>)>, String> {
    let cannot = |error: std::io::Error| format!("{} cannot be read: {error}", path.display());
    let mut file = match Place::find(path, false).and_then(|place| place.open()) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(cannot(error)),
    };
    let meta = file.metadata().map_err(cannot)?;
    let now = Seen::File(meta.dev(), meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec());
    if seen == Some(&now) || !meta.is_file() {
        return Ok(None);
    }
    if meta.len() > FILE_BYTES_MAX {
        return Err(format!(
            "{} has {} bytes, but only files of up to {FILE_BYTES_MAX} bytes can move with a resource",
            path.display(),
            meta.len()
        ));
    }
    let mut bytes = Vec::new();
    // It may have grown since.
    Read::by_ref(&mut file).take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(cannot)?;
    let head = FileHead {
        path: path.display().to_string(),
        node: me,
        mode: meta.mode(),
        uid: meta.uid(),
        gid: meta.gid(),
        bytes: bytes.len() as u64,
        modified_unix_ns: meta.mtime() * 1_000_000_000 + meta.mtime_nsec(),
    };
    Ok(Some((now, head.encode(&bytes))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_follows_with_its_permissions_and_only_from_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/app.conf");
        let name = path.to_str().unwrap();
        let (one, two) = (NodeId(1), NodeId(2));
        assert!(read_changed(name, None, one).unwrap().is_none(), "it is not there yet");
        fs::create_dir(dir.path().join("deep")).unwrap();
        fs::write(&path, b"first\nsecond").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let (seen, kept) = read_changed(name, None, one).unwrap().unwrap();
        assert!(read_changed(name, Some(&seen), one).unwrap().is_none(), "nothing has changed");

        // The node that saved it keeps its own, which may be newer.
        fs::write(&path, b"newer").unwrap();
        restore_one(name, &kept, one).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"newer");
        restore_one(name, &kept, two).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first\nsecond");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o640);
        // Another file, that stood in its place in the list.
        restore_one(dir.path().join("deep/other").to_str().unwrap(), &kept, two).unwrap();
        assert!(!dir.path().join("deep/other").exists());
        // What is missing is put in place anywhere.
        fs::remove_dir_all(dir.path().join("deep")).unwrap();
        restore_one(name, &kept, one).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first\nsecond");
        assert_eq!(fs::read_dir(dir.path().join("deep")).unwrap().count(), 1);
    }

    #[test]
    fn what_is_too_long_or_not_understood_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("long");
        let name = path.to_str().unwrap();
        let file = fs::File::create(&path).unwrap();
        file.set_len(FILE_BYTES_MAX + 1).unwrap();
        assert!(read_changed(name, None, NodeId(1)).unwrap_err().contains("500001 bytes"));
        assert!(restore_one(name, b"no line", NodeId(1)).unwrap_err().contains("cannot parse"));
        file.set_len(FILE_BYTES_MAX).unwrap();
        let (_, value) = read_changed(name, None, NodeId(64)).unwrap().unwrap();
        assert!(value.len() <= csv_cluster::db::CHECKPOINT_BYTES_MAX);
    }

    #[test]
    fn a_setting_follows_as_its_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("somaxconn");
        fs::write(&path, "4096\t8\n").unwrap();
        restore_setting(&path, b"4096\t8\n").unwrap();
        restore_setting(&path, b"5000\t9\n").unwrap();
        assert_eq!(read_setting(&path).unwrap(), b"5000\t9\n");
        assert!(restore_setting(&dir.path().join("none"), b"1\n").is_err());
        assert!(!dir.path().join("none").exists(), "the kernel has what it has");

        let (name, me) = ("sysctl:kernel.ostype", NodeId(1));
        let (seen, kept) = read_changed(name, None, me).unwrap().unwrap();
        assert_eq!(seen, Seen::Setting(b"Linux\n".to_vec()));
        assert!(read_changed(name, Some(&seen), me).unwrap().is_none());
        // As it is already; the kernel would not take it.
        restore_one(name, &kept, NodeId(2)).unwrap();
        let other =
            FileHead { path: name.into(), node: me, mode: 0, uid: 0, gid: 0, bytes: 4, modified_unix_ns: 0 };
        let refused = restore_one(name, &other.encode(b"BSD\n"), me).unwrap_err();
        assert!(refused.contains("sysctl:kernel.ostype cannot be set"), "{refused}");
        assert!(read_changed("sysctl:kernel.nothing_of_that_name", None, me).unwrap().is_none());
    }
}
