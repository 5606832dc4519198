//! The key that this node registered last on a volume's LUN, kept in `<run_dir>` for the next csvd.

use crate::node::LocalNode;
use anyhow::{Context, Result};
use csv_cluster::db::reservation_key;
use csv_types::NodeId;
use std::path::{Path, PathBuf};
use uuid::Uuid;

pub(super) fn path(node: &LocalNode, volume: &str) -> PathBuf {
    node.config.run_dir.join(format!("{volume}.registered"))
}

/// The incarnation and generation. `None` if the node had another number or cluster then, whose generations are unrelated.
pub(super) fn read(path: &Path, cluster: Uuid, me: NodeId) -> Option<(u64, u32)> {
    let text = std::fs::read_to_string(path).ok()?;
    let mut words = text.split_whitespace();
    let (incarnation, generation) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    // A file that an early release has left has no key.
    let key = words.next().map(|key| u64::from_str_radix(key, 16));
    let is_own = key.is_none_or(|key| key == Ok(reservation_key(cluster, me, generation)));
    is_own.then_some((incarnation, generation))
}

pub(super) fn write(
    path: &Path,
    cluster: Uuid,
    me: NodeId,
    (incarnation, generation): (u64, u32),
) -> Result<()> {
    let key = reservation_key(cluster, me, generation);
    csv_sys::replace::atomically(
        path,
        format!("{incarnation} {generation} {key:x}"),
        csv_sys::replace::PUBLIC,
    )
    .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generations_count_for_one_node_number_in_one_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("Volume1.registered");
        let (cluster, other) = (Uuid::from_u128(7), Uuid::from_u128(8));
        assert_eq!(read(&path, cluster, NodeId(2)), None);
        write(&path, cluster, NodeId(2), (1_798_054_378_591, 5)).unwrap();
        assert_eq!(read(&path, cluster, NodeId(2)), Some((1_798_054_378_591, 5)));
        assert_eq!(read(&path, cluster, NodeId(8)), None, "it left and joined again");
        assert_eq!(read(&path, other, NodeId(2)), None);
        std::fs::write(&path, "1798054378591 5").unwrap();
        assert_eq!(read(&path, cluster, NodeId(2)), Some((1_798_054_378_591, 5)), "an update of csvd");
    }
}
