//! A copy of the backlog beside the restart state file, so that it outlives csvfs.
//!
//! The changes follow each other, each with its length. A record in the restart state file says where the durable ones end.

use crate::restart_file::{Key, Kind, RestartFile, value};
use csv_proto::Change;
use csv_proto::change_log::LogId;
use prost::Message;
use rustix::fs::FallocateFlags;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use uuid::Uuid;

const KEY: Key = Key(Kind::Changes, [0; 4]);
const EXTENSION: &str = "changes";

#[derive(Debug)]
pub(super) struct Mirror {
    restart_file: Arc<RestartFile>,
    /// `None` without a restart state file.
    file: Option<File>,
    id: LogId,
    /// The number and the end of each change.
    ends: VecDeque<(u64, u64)>,
    end: u64,
}

/// The log that a previous csvfs had open.
#[derive(Debug)]
pub(super) struct Inherited {
    pub(super) mirror: Mirror,
    pub(super) durable: u64,
    pub(super) changes: Vec<Change>,
}

impl Mirror {
    fn open(restart_file: &Arc<RestartFile>, id: LogId, is_new: bool) -> io::Result<Mirror> {
        let open = |path| {
            File::options().read(true).write(true).create(is_new).truncate(is_new).mode(0o600).open(path)
        };
        let file = restart_file.beside(EXTENSION).map(open).transpose()?;
        Ok(Mirror { restart_file: restart_file.clone(), file, id, ends: VecDeque::new(), end: 0 })
    }

    /// For a new log, whose first change follows number `last`.
    pub(super) fn begin(restart_file: &Arc<RestartFile>, last: u64) -> io::Result<Mirror> {
        Mirror::open(restart_file, Uuid::new_v4().into_bytes(), true).inspect(|mirror| mirror.record(last, 0))
    }

    pub(super) fn inherit(restart_file: &Arc<RestartFile>) -> io::Result<Option<Inherited>> {
        let Some([high, low, durable, start, ..]) = restart_file.get(KEY) else { return Ok(None) };
        let (mirror, mut bytes) =
            (Mirror::open(restart_file, Uuid::from_u64_pair(high, low).into_bytes(), false)?, Vec::new());
        if let Some(mut file) = mirror.file.as_ref() {
            file.seek(SeekFrom::Start(start))?;
            file.read_to_end(&mut bytes)?;
        }
        // The last one may be incomplete, and then was not acknowledged.
        let mut rest = &bytes[..];
        let next =
            |number| Change::decode_length_delimited(&mut rest).ok().filter(|change| change.number == number);
        Ok(Some(Inherited { mirror, durable, changes: (durable + 1..).map_while(next).collect() }))
    }

    pub(super) fn id(&self) -> LogId {
        self.id
    }

    fn record(&self, durable: u64, start: u64) {
        let (high, low) = Uuid::from_bytes(self.id).as_u64_pair();
        self.restart_file.put(KEY, value([high, low, durable, start]));
    }

    /// After an error, nothing more may be appended.
    pub(super) fn append(&mut self, change: &Change) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let bytes = change.encode_length_delimited_to_vec();
        file.write_all_at(&bytes, self.end)?;
        self.end += bytes.len() as u64;
        self.ends.push_back((change.number, self.end));
        Ok(())
    }

    /// Frees the changes up to `durable`.
    pub(super) fn trim(&mut self, durable: u64) {
        let count = self.ends.partition_point(|(number, _)| *number <= durable);
        let last = self.ends.drain(..count).next_back();
        if let Some(((number, end), file)) = last.zip(self.file.as_ref()) {
            self.record(number, end);
            let _freed_at_the_end =
                rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, end);
        }
    }

    /// The log is closed.
    pub(super) fn end(self) {
        self.restart_file.remove(KEY);
        let _replaced_by_the_next = self.restart_file.beside(EXTENSION).map(std::fs::remove_file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_finds_the_whole_changes_that_are_not_durable() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = Arc::new(RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap());
        let mut mirror = Mirror::begin(&restart_file, 10).unwrap();
        (11..=15).for_each(|number| mirror.append(&Change { number, ..Change::default() }).unwrap());
        mirror.trim(12);
        mirror.file.as_ref().unwrap().set_len(mirror.end - 1).unwrap();
        let next = Mirror::inherit(&restart_file).unwrap().unwrap();
        let numbers = Vec::from_iter(next.changes.iter().map(|change| change.number));
        assert_eq!((next.mirror.id, next.durable, numbers), (mirror.id, 12, vec![13, 14]));
        next.mirror.end();
        assert!(Mirror::inherit(&restart_file).unwrap().is_none());
    }
}
