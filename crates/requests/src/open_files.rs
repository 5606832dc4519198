//! Which processes and devices have the files of a volume open.

use csv_api_client::model::{FileHolder, UnknownNode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Inode numbers, each with one holder.
pub type NodeOpenFiles = BTreeSet<(u64, FileHolder)>;

/// The open files of one volume on all nodes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OpenFiles {
    /// By inode number.
    pub holders: BTreeMap<u64, Vec<FileHolder>>,
    pub unknown_nodes: Vec<UnknownNode>,
}

impl OpenFiles {
    /// The holders that are guests. Each may appear several times.
    pub fn guests(&self) -> impl Iterator<Item = (&str, &FileHolder)> {
        self.holders.values().flatten().filter_map(|holder| Some((holder.guest.as_deref()?, holder)))
    }

    /// Adds a node's reply, or the reason why there is none.
    pub fn add(&mut self, node: String, reply: Result<NodeOpenFiles, String>) {
        match reply {
            Ok(open) => {
                open.into_iter().for_each(|(inode, by)| self.holders.entry(inode).or_default().push(by))
            }
            Err(reason) => self.unknown_nodes.push(UnknownNode { node, reason }),
        }
    }
}
