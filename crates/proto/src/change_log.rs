//! The contents of a node's change log (docs/internals/formats.md). The node writes it, and a coordinator reads it if the node has died.
//!
//! ```text
//! 0        16       20       24
//! | log ID | length | CRC-32 | `ChangeBatch` with only its changes | zeros up to the next block
//! ```
//!
//! Batches begin on a block, so that no write touches an acknowledged one, and follow each other in a ring. The ID is random and never
//! shown to users, so neither an earlier batch nor a file's contents can pose as a current one.

use crate::{Change, ChangeBatch};
use prost::Message;
use std::collections::BTreeMap;

pub const LOG_BYTES: u64 = 16 << 20;
pub const BLOCK_BYTES: usize = 4096;
/// The coordinator sets this much space aside for the changes that it has not applied yet.
pub const CREDIT_BYTES: u64 = 16 << 20;

/// A larger file is not delegated, so that its space is free when its unlink returns.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

pub type LogId = [u8; 16];

/// One batch, in whole blocks.
#[must_use]
pub fn encode(id: LogId, changes: Vec<Change>) -> Vec<u8> {
    let body = ChangeBatch { changes, ..ChangeBatch::default() }.encode_to_vec();
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let mut bytes = [&id[..], &len.to_le_bytes(), &crc32fast::hash(&body).to_le_bytes(), &body].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

/// The changes that follow number `after` without a gap.
#[must_use]
pub fn decode(id: LogId, log: &[u8], after: u64) -> Vec<Change> {
    let batches = (0..log.len()).step_by(BLOCK_BYTES).filter_map(|at| batch(id, &log[at..]));
    let mut all = BTreeMap::from_iter(batches.flatten().map(|change| (change.number, change)));
    (after + 1..).map_while(|number| all.remove(&number)).collect()
}

fn batch(id: LogId, bytes: &[u8]) -> Option<Vec<Change>> {
    let (len, rest) = bytes.strip_prefix(&id)?.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let body = rest.get(..usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
    (crc32fast::hash(body) == u32::from_le_bytes(*crc))
        .then(|| ChangeBatch::decode(body).ok())?
        .map(|batch| batch.changes)
}

impl Change {
    /// The files and directories that it changes.
    pub fn objects(&self) -> impl Iterator<Item = csv_types::FileId> + use<> {
        use crate::change::Kind;
        let others = match &self.kind {
            Some(Kind::Created(created)) => [created.dir, None, None],
            Some(Kind::Linked(linked)) => [linked.dir, None, None],
            Some(Kind::Removed(removed)) => [removed.dir, None, None],
            Some(Kind::Moved(moved)) => [moved.dir, moved.new_dir, moved.replaced],
            Some(Kind::Modified(_)) | None => [None; 3],
        };
        others.into_iter().chain([self.file]).filter_map(|id| crate::file_id(id).ok())
    }

    /// The file or directory that it deletes.
    #[must_use]
    pub fn victim(&self) -> Option<csv_types::FileId> {
        use crate::change::Kind;
        let victim = match self.kind.as_ref()? {
            Kind::Removed(removed) => self.file.filter(|_| !removed.has_other_name),
            Kind::Moved(moved) => moved.replaced,
            Kind::Created(_) | Kind::Linked(_) | Kind::Modified(_) => None,
        };
        crate::file_id(victim).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Modified, change::Kind};

    const ID: LogId = [7; 16];

    fn batch_of(id: LogId, number: u64, len: usize) -> Vec<u8> {
        let kind = Some(Kind::Modified(Modified { data: vec![1; len].into(), ..Modified::default() }));
        encode(id, vec![Change { number, kind, ..Change::default() }])
    }

    fn numbers(log: &[u8], after: u64) -> Vec<u64> {
        decode(ID, log, after).iter().map(|change| change.number).collect()
    }

    #[test]
    fn a_log_of_feature_level_12_is_read() {
        use crate::{Created, FileId, Linked, Moved, Removed, SetAttr, Time};
        let (id, time) = (|ino| Some(FileId { ino, generation: 1 }), |s| Some(Time { s, ns: 0 }));
        let (mode, uid, gid, dir) = (Some(0o644), Some(7), Some(8), id(2));
        let attr = Some(SetAttr { mode, uid, gid, atime: time(1), mtime: time(2), ..SetAttr::default() });
        let kinds = [
            Kind::Created(Created { dir, name: "a".into(), class: 1, spare: 9, attr }),
            Kind::Modified(Modified { offset: 3, data: "x".into(), removes_acl: true, attr }),
            Kind::Linked(Linked { dir, name: "b".into() }),
            Kind::Removed(Removed { dir, name: "a".into(), is_dir: true, has_other_name: true }),
            Kind::Moved(Moved {
                dir,
                name: "b".into(),
                new_dir: id(4),
                new_name: "c".into(),
                replaced: id(5),
            }),
        ];
        let changes = (1..).zip(kinds).map(|(number, kind)| Change {
            number,
            at: time(1),
            file: id(3),
            kind: Some(kind),
        });
        assert_eq!(
            decode(ID, include_bytes!("../../../tests/compat/level12.changes"), 0),
            Vec::from_iter(changes)
        );
    }

    #[test]
    fn a_ring_is_read_in_the_order_of_the_numbers() {
        let log =
            [batch_of(ID, 5, 1), batch_of(ID, 2, 9000), batch_of(ID, 3, 4060), batch_of(ID, 4, 0)].concat();
        assert_eq!((numbers(&log, 2), numbers(&log, 0), numbers(&log, 5)), (vec![3, 4, 5], vec![], vec![]));
    }

    #[test]
    fn the_changes_end_at_a_torn_batch_and_at_one_of_another_log() {
        let mut torn = batch_of(ID, 2, 5000);
        torn[BLOCK_BYTES..].fill(0);
        for second in [torn, batch_of([8; 16], 2, 1)] {
            assert_eq!(numbers(&[batch_of(ID, 1, 1), second, batch_of(ID, 3, 1)].concat(), 0), [1]);
        }
        assert!(numbers(&batch_of(ID, 1, 5000)[..BLOCK_BYTES], 0).is_empty());
    }
}
