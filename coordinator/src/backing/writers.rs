//! Stores which nodes may continue to write a guest disk after they have lost their session.
//!
//! The attribute consists of little-endian 32-bit words: the format version, the last holder of the end-of-file right or 0, and the
//! node numbers.

use super::reflink::read_value;
use super::{BackingFs, Result};
use csv_types::{FileId, NodeId};
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::collections::BTreeSet;

const NAME: &str = "trusted.csv.writers";
const FORMAT: u32 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WriterRecord {
    /// No other node has opened the file for writing in the absence of any of these.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// Any data past the logical size was written by this node.
    pub(crate) tail: Option<NodeId>,
}

impl WriterRecord {
    fn encode(&self) -> Vec<u8> {
        let head = [FORMAT, self.tail.map_or(0, |node| node.0)];
        head.into_iter().chain(self.nodes.iter().map(|node| node.0)).flat_map(u32::to_le_bytes).collect()
    }

    /// A record that cannot be read permits nothing.
    fn decode(bytes: &[u8]) -> WriterRecord {
        let node = |word: &[u8; 4]| NodeId(u32::from_le_bytes(*word));
        match bytes.as_chunks() {
            ([format, tail, nodes @ ..], []) if u32::from_le_bytes(*format) == FORMAT => WriterRecord {
                nodes: nodes.iter().map(node).collect(),
                tail: Some(node(tail)).filter(|tail| tail.0 != 0),
            },
            _ => WriterRecord::default(),
        }
    }

    /// `None` for a file that has never been a guest disk.
    pub(crate) fn load(fs: &BackingFs, file: FileId) -> Result<Option<WriterRecord>> {
        Ok(read_value(&*fs.fds.any_fd(file)?, NAME)?.map(|bytes| WriterRecord::decode(&bytes)))
    }

    /// Durably replaces the record, under the file's lock. Without space it is removed, so that a guest can start on a full volume.
    pub(crate) fn store(&self, fs: &BackingFs, file: FileId) -> Result<()> {
        fs.intents().leave_log(file)?;
        let (fd, value) = (fs.fds.data_fd(file)?, self.encode());
        let set = || rustix::fs::fsetxattr(&fd, NAME, &value, XattrFlags::empty());
        let stored = fs.change_times.unseen(file, &fd, || match fs.with_reserve(set) {
            Err(Errno::NOSPC | Errno::DQUOT) => rustix::fs::fremovexattr(&fd, NAME),
            other => other,
        });
        match stored {
            Ok(()) => fs.commit(),
            Err(Errno::NODATA) => Ok(()),
            Err(errno) => Err(errno),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_kept_and_any_other_permits_nothing() {
        let stored = [1, 0, 0, 0, 3, 0, 0, 0, 3, 0, 0, 0, 0, 1, 0, 0];
        let record = WriterRecord { nodes: [NodeId(3), NodeId(256)].into(), tail: Some(NodeId(3)) };
        assert_eq!(record.encode(), stored);
        assert_eq!(WriterRecord::decode(&stored), record);
        for other in [&stored[..15], &stored[..4], &stored[4..], &[]] {
            assert_eq!(WriterRecord::decode(other), WriterRecord::default());
        }
    }
}
