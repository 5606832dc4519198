//! Which node of which cluster this host is: `<state_dir>/cluster/identity.json`, next to the Raft storage.

use anyhow::{Context, Result};
use csv_types::NodeId;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster_id: Uuid,
    pub(crate) cluster_name: String,
    pub(crate) node: NodeId,
    pub(crate) name: String,
    /// The other nodes at the time of the join, for use until this node has the database.
    pub(crate) members: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    /// Missing in the files of early releases.
    #[serde(default)]
    pub(crate) key_sha256: String,
}

pub(crate) fn dir(state_dir: &Path) -> PathBuf {
    state_dir.join("cluster")
}

pub(crate) fn raft_dir(state_dir: &Path) -> PathBuf {
    dir(state_dir).join("raft")
}

/// The prefix of directories that were moved aside.
const ASIDE: &str = "cluster.old-";
const FILE: &str = "identity.json";

fn path(state_dir: &Path) -> PathBuf {
    dir(state_dir).join(FILE)
}

impl Identity {
    pub(crate) fn granted(grant: &csv_net::JoinGrant, name: &str) -> Identity {
        let members = grant.members.iter();
        Identity {
            cluster_id: grant.cluster_id,
            cluster_name: grant.cluster_name.clone(),
            node: grant.node,
            name: name.to_owned(),
            members: members
                .map(|m| Member {
                    node: m.node,
                    name: m.name.clone(),
                    addr: m.addr,
                    key_sha256: m.key_sha256.clone(),
                })
                .collect(),
        }
    }

    pub(crate) fn load(state_dir: &Path) -> Result<Option<Identity>> {
        let path = path(state_dir);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let identity = serde_json::from_str(&text).with_context(|| {
            format!("{} is damaged; run `csvctl cluster rejoin` with a token of the cluster", path.display())
        })?;
        Ok(Some(identity))
    }

    /// Durable when it returns.
    pub(crate) fn save(&self, state_dir: &Path) -> Result<()> {
        let dir = dir(state_dir);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let path = path(state_dir);
        csv_sys::replace::durably(&path, serde_json::to_vec_pretty(self)?, csv_sys::replace::PUBLIC)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub(crate) fn voter(&self) -> csv_raft::Identity {
        csv_raft::Identity { cluster: self.cluster_id, voter: self.node.0.into() }
    }
}

/// Moves the identity and the database aside. They are never used again automatically.
pub(crate) fn set_aside(state_dir: &Path, unix_ms: u64) -> Result<Option<PathBuf>> {
    let dir = dir(state_dir);
    if !dir.exists() {
        return Ok(None);
    }
    _ = fs::remove_file(raft_dir(state_dir).join(csv_raft::storage::RESERVE));
    let aside = state_dir.join(format!("{ASIDE}{unix_ms}"));
    fs::rename(&dir, &aside)
        .with_context(|| format!("cannot rename {} to {}", dir.display(), aside.display()))?;
    Ok(Some(aside))
}

/// Deletes the cluster's databases that were moved aside, because they hold passwords and resource properties.
pub(crate) fn wipe(state_dir: &Path, cluster_id: Uuid) -> Result<()> {
    let failed = || format!("the cluster database was not removed from this host: {}", state_dir.display());
    let is_of_it = |dir: &Path| {
        let text = fs::read(dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice::<Identity>(&text).is_ok_and(|identity| identity.cluster_id == cluster_id)
    };
    for entry in fs::read_dir(state_dir).with_context(failed)? {
        let entry = entry.with_context(failed)?;
        let is_aside = entry.file_name().to_string_lossy().starts_with(ASIDE);
        if is_aside && is_of_it(&entry.path()) {
            // The identity goes last, so that the rest is found again after a crash.
            remove(&entry.path().join("raft")).and_then(|()| remove(&entry.path())).with_context(failed)?;
        }
    }
    Ok(())
}

fn remove(dir: &Path) -> std::io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_kept_and_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::load(dir.path()).unwrap(), None);
        let identity = Identity {
            cluster_id: Uuid::from_u128(1),
            cluster_name: "c".into(),
            node: NodeId(3),
            name: "n3".into(),
            members: vec![Member {
                node: NodeId(1),
                name: "n1".into(),
                addr: ([10, 0, 0, 1], 7440).into(),
                key_sha256: "ab".into(),
            }],
        };
        identity.save(dir.path()).unwrap();
        assert_eq!(Identity::load(dir.path()).unwrap().as_ref(), Some(&identity));
        assert!(set_aside(dir.path(), 5).unwrap().unwrap().ends_with("cluster.old-5"));
        assert_eq!(Identity::load(dir.path()).unwrap(), None);
        let other = Identity { cluster_id: Uuid::from_u128(2), ..identity.clone() };
        other.save(dir.path()).unwrap();
        set_aside(dir.path(), 6).unwrap();
        fs::create_dir(dir.path().join("cluster.old-5/raft")).unwrap();
        wipe(dir.path(), identity.cluster_id).unwrap();
        let left: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["cluster.old-6"], "what is of another cluster stays");
        fs::create_dir(super::dir(dir.path())).unwrap();
        fs::write(path(dir.path()), "{").unwrap();
        assert!(format!("{:#}", Identity::load(dir.path()).unwrap_err()).contains("rejoin"));
    }
}
