//! The list of nodes with sessions, on the volume, for the next coordinator.
//!
//! `/.csvfs/sessions` lists the nodes, one number a line. It is written, and durable, before a node is
//! welcomed. A crash between leaves a node too many in it, which costs the next coordinator the rest of a
//! grace period.

use crate::coordinator::Coordinator;
use crate::hidden::id_in;
use csv_types::NodeId;
use rustix::io::Errno;
use std::collections::BTreeSet;

const NAME: &[u8] = b"sessions";
const NEW_NAME: &[u8] = b"sessions.new";
/// More than all node numbers of a cluster need.
const LIST_BYTES_MAX: u32 = 64 << 10;

/// The list as it is on the volume.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl Coordinator {
    /// Puts a node on the list before it gets a session.
    pub(crate) fn enlist(&self, roster: &mut Roster, node: NodeId) -> Result<(), Errno> {
        if self.options.read_only || roster.nodes.contains(&node) {
            return Ok(());
        }
        let mut nodes = roster.nodes.clone();
        nodes.insert(node);
        self.write_roster(&nodes)?;
        roster.nodes = nodes;
        Ok(())
    }

    /// Takes a node without a session off the list.
    pub(crate) fn delist(&self, node: NodeId) {
        let mut roster = self.roster.lock();
        let needed = {
            let core = self.core.lock();
            core.sessions.contains_key(&node) || core.stopped
        };
        if needed || self.options.read_only || !roster.nodes.remove(&node) {
            return;
        }
        if let Err(errno) = self.write_roster(&roster.nodes) {
            self.event(
                "sessions",
                format!("cannot write the session list: {errno}; the next start will wait for {node}"),
            );
        }
    }

    pub(crate) fn read_roster(&self) -> Result<BTreeSet<NodeId>, Errno> {
        let attr = match self.fs.lookup(self.fs.csvfs_dir(), NAME) {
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
    fn write_roster(&self, nodes: &BTreeSet<NodeId>) -> Result<(), Errno> {
        self.fs.with_reserve(|| self.replace_roster(nodes))
    }

    /// The new list beside the old one, then in place of it: a crash leaves one of the two, whole.
    fn replace_roster(&self, nodes: &BTreeSet<NodeId>) -> Result<(), Errno> {
        let dir = self.fs.csvfs_dir();
        match self.fs.unlink(dir, NEW_NAME) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
        }
        let (attr, _) = self.fs.create(dir, NEW_NAME, 0o600, 0)?;
        let file = id_in(attr.file)?;
        let text: String = nodes.iter().map(|node| format!("{}\n", node.0)).collect();
        self.fs.write(file, 0, text.as_bytes())?;
        self.fs.fsync(file, false)?;
        self.fs.rename(dir, NEW_NAME, dir, NAME, 0)?;
        self.fs.fsync_dir(dir)?;
        self.fs.forget(file);
        Ok(())
    }
}
