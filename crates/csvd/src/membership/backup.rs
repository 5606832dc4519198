//! Backups of the database, and their restore on a host that is in no cluster.
//!
//! A backup is one line of JSON (format, length and CRC-32 of the rest) and a snapshot. A restore creates a cluster of this node alone
//! (`ClusterDb::restore_on`), which must not run next to the old one. So the administrator confirms that the other nodes are down, and
//! their addresses are probed. An old node that returns later is harmless: its key is unknown, it is fenced, and the labels have a later
//! epoch. The identity is written last, so an interrupted restore can be repeated.

use super::join::{move_remains_aside, new_node};
use crate::node::{Identity, identity, unix_ms};
use anyhow::{Context, Result, bail};
use csv_cluster::db::ClusterDb;
use csv_net::{NodeKey, Peer, who_is_at, write_secrets};
use csv_raft::RaftNode;
use csv_types::config::LocalConfig;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use uuid::Uuid;

const FORMAT: u32 = 1;
const BYTES_MAX: u64 = 1 << 30;
const ASK_LIMIT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
struct Head {
    csvfs_backup: u32,
    bytes: usize,
    crc32: u32,
}

fn encode(db: &ClusterDb) -> Result<Vec<u8>> {
    let body = db.encode_snapshot();
    let head = Head { csvfs_backup: FORMAT, bytes: body.len(), crc32: crc32fast::hash(&body) };
    let mut file = serde_json::to_vec(&head)?;
    file.push(b'\n');
    file.extend(body);
    Ok(file)
}

/// The error explains what is wrong with the file.
fn decode(file: &[u8]) -> Result<ClusterDb> {
    // The body is one line of JSON, so what an editor adds around lines is never part of it. The checksum confirms that.
    let text = csv_types::input::decode(file)?;
    let file = text.trim_start().as_bytes();
    let end = file.iter().take(1024).position(|byte| *byte == b'\n').context("it is not a csvfs backup")?;
    let head: Head = serde_json::from_slice(&file[..end]).ok().context("it is not a csvfs backup")?;
    if head.csvfs_backup > FORMAT {
        bail!(
            "it has format {}, but this csvd supports up to {FORMAT}: install a csvd at least as new as the backup",
            head.csvfs_backup
        );
    }
    let body = file[end + 1..].trim_ascii();
    if body.len() < head.bytes {
        bail!("it is truncated: only {} bytes of {} are present; use another backup", body.len(), head.bytes);
    }
    if body.len() > head.bytes || crc32fast::hash(body) != head.crc32 {
        bail!("it is damaged: checksum mismatch; use another backup");
    }
    Ok(ClusterDb::decode_snapshot(body)?)
}

pub(crate) fn text(db: &ClusterDb) -> Result<String> {
    Ok(String::from_utf8(encode(db)?)?)
}

pub(crate) fn read(path: &Path) -> Result<ClusterDb> {
    let bytes = std::fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?.len();
    if bytes > BYTES_MAX {
        bail!("{} is too large to be a backup ({bytes} bytes)", path.display());
    }
    let file = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    decode(&file).with_context(|| format!("{} cannot be restored", path.display()))
}

/// Prepares a cluster of this host alone.
pub(crate) async fn restore(
    config: &LocalConfig,
    mut db: ClusterDb,
    others_are_down: bool,
) -> Result<Identity> {
    let addr = csv_node_tools::address::of_node(config)?;
    let others = db.nodes.values().filter(|node| node.name != config.node);
    let others: BTreeMap<String, SocketAddr> =
        others.map(|node| (node.name.clone(), SocketAddr::new(node.addr, config.cluster_port))).collect();
    if !others.is_empty() && !others_are_down {
        let names: Vec<&str> = others.keys().map(String::as_str).collect();
        bail!(
            "cluster {} has other nodes: {}. If one of them is running, rejoin it with `csvctl cluster \
             rejoin`; two clusters on the same LUNs destroy the volumes. If all of them are permanently down, \
             confirm with --others-are-down",
            db.name,
            names.join(", ")
        );
    }
    let key = NodeKey::create()?;
    let me = db.restore_on(unix_ms(), &new_node(config, addr, &key))?;
    check_none_responds(db.id, others).await?;
    let identity = Identity {
        cluster_id: db.id,
        cluster_name: db.name.clone(),
        node: me,
        name: config.node.clone(),
        members: Vec::new(),
    };
    let cert = key.certificate(db.id, me, &config.node)?;
    write_secrets(&config.secrets_dir, &cert, &key.pem, &db.secrets.smb_password)?;
    move_remains_aside(config)?;
    let dir = identity::raft_dir(&config.state_dir);
    std::fs::create_dir_all(identity::dir(&config.state_dir))
        .with_context(|| format!("cannot create {}", dir.display()))?;
    let at =
        RaftNode { name: config.node.clone(), addr: SocketAddr::new(addr, config.cluster_port).to_string() };
    csv_raft::storage::directory::create_with(&dir, identity.voter(), at, db.encode_snapshot())?;
    identity.save(&config.state_dir)?;
    Ok(identity)
}

/// Fails if a host responds as a node of that cluster, with whatever key.
async fn check_none_responds(cluster: Uuid, others: BTreeMap<String, SocketAddr>) -> Result<()> {
    let mut asked = tokio::task::JoinSet::new();
    for (name, addr) in others {
        asked.spawn(async move { (name, who_is_at(addr, ASK_LIMIT).await) });
    }
    let answers = asked.join_all().await.into_iter();
    let is_alive =
        |answer: &Result<Peer, String>| answer.as_ref().is_ok_and(|peer| peer.cluster_id == cluster);
    let mut alive: Vec<String> =
        answers.filter(|(_, answer)| is_alive(answer)).map(|(name, _)| name).collect();
    alive.sort();
    if alive.is_empty() {
        return Ok(());
    }
    bail!(
        "that cluster is responding on {}, so nothing was lost: run `csvctl cluster rejoin` with a token from one of its nodes",
        alive.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_comes_back_and_a_damaged_one_is_refused() {
        let db = ClusterDb::default();
        let file = encode(&db).unwrap();
        assert_eq!(decode(&file).unwrap(), db);
        let error = |file: &[u8]| format!("{:#}", decode(file).unwrap_err());
        for end in [0, 1, 20] {
            assert!(error(&file[..end]).contains("not a csvfs backup"), "{end}");
        }
        assert!(error(&file[..file.len() - 1]).contains("truncated"));
        let last = file.len() - 1;
        for at in [last, last / 2] {
            let mut bad = file.clone();
            bad[at] ^= 1;
            assert!(error(&bad).contains("damaged"), "{at}");
        }
        let long = [file.as_slice(), b"x"].concat();
        assert!(error(&long).contains("damaged"));
        let newer = String::from_utf8(file).unwrap().replacen("\"csvfs_backup\":1", "\"csvfs_backup\":2", 1);
        assert!(error(newer.as_bytes()).contains("format 2"));
    }

    #[test]
    fn a_backup_that_was_saved_on_windows_is_restored() {
        let db = ClusterDb::default();
        let text = String::from_utf8(encode(&db).unwrap()).unwrap();
        let saved = format!("\u{feff}{} \r\n\r\n", text.replace('\n', " \r\n"));
        assert_eq!(decode(saved.as_bytes()).unwrap(), db);
        let wide: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(decode(&wide).unwrap_err().to_string().contains("UTF-16"));
    }
}
