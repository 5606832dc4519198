//! The list of nodes with sessions, on the volume, for the next coordinator.
//!
//! `/.csvfs/sessions` lists the nodes, one number a line. It is written, and durable, before a node is
//! welcomed. A crash between leaves a node too many in it, which costs the next coordinator the rest of a
//! grace period.

use crate::backing::{BackingFs, id_in};
use csv_types::NodeId;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;

const NAME: &[u8] = b"sessions";
const NEW_NAME: &[u8] = b"sessions.new";
/// More than all node numbers of a cluster need.
const LIST_BYTES_MAX: u32 = 64 << 10;

/// The list as it is on the volume.
pub(crate) struct Roster {
    fs: Arc<BackingFs>,
    is_read_only: bool,
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl Roster {
    pub(crate) fn load(fs: Arc<BackingFs>, is_read_only: bool) -> Result<Roster, Errno> {
        let empty = Roster { fs, is_read_only, nodes: BTreeSet::new() };
        Ok(Roster { nodes: empty.read()?, ..empty })
    }

    /// Puts a node on the list before it gets a session.
    pub(crate) fn enlist(&mut self, node: NodeId) -> Result<(), Errno> {
        if self.is_read_only || self.nodes.contains(&node) {
            return Ok(());
        }
        let mut nodes = self.nodes.clone();
        nodes.insert(node);
        self.write(&nodes)?;
        self.nodes = nodes;
        Ok(())
    }

    pub(crate) fn delist(&mut self, node: NodeId) -> Result<(), Errno> {
        if !self.is_read_only && self.nodes.remove(&node) { self.write(&self.nodes) } else { Ok(()) }
    }

    fn read(&self) -> Result<BTreeSet<NodeId>, Errno> {
        let attr = match self.fs.names().lookup(self.fs.csvfs_dir(), NAME) {
            Ok(attr) => attr,
            Err(Errno::NOENT | Errno::STALE) => return Ok(BTreeSet::new()),
            Err(errno) => return Err(errno),
        };
        let file = id_in(attr.file)?;
        let text = String::from_utf8(self.fs.read(file, 0, LIST_BYTES_MAX)?).map_err(|_| Errno::IO)?;
        let parse = |line: &str| line.parse().map(NodeId).map_err(|_| Errno::IO);
        text.lines().map(parse).collect()
    }

    /// A node must be able to connect to a full volume, or it could not delete anything.
    fn write(&self, nodes: &BTreeSet<NodeId>) -> Result<(), Errno> {
        self.fs.with_reserve(|| self.replace(nodes))
    }

    /// The new list beside the old one, then in place of it: a crash leaves one of the two, whole.
    fn replace(&self, nodes: &BTreeSet<NodeId>) -> Result<(), Errno> {
        let dir = self.fs.csvfs_dir();
        match self.fs.names().unlink(dir, NEW_NAME) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
        }
        let (attr, _) = self.fs.names().create(dir, NEW_NAME, 0o600, 0)?;
        let file = id_in(attr.file)?;
        let text: String = nodes.iter().map(|node| format!("{}\n", node.0)).collect();
        self.fs.write(file, 0, text.as_bytes())?;
        self.fs.fsync(file, false)?;
        self.fs.names().rename(dir, NEW_NAME, dir, NAME, 0)?;
        self.fs.fsync_dir(dir)?;
        self.fs.forget(file);
        Ok(())
    }
}
