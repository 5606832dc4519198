//! The changes to one file that this node has acknowledged and not sent yet, and their record in the restart state file.

use crate::restart_file::{Key, Kind, RestartFile, file_of};
use csv_proto::{SetAttr, Time};
use csv_types::FileId;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Gathered {
    pub(super) handle: u64,
    pub(super) buffer: u64,
    /// Where the data belongs in the file.
    pub(crate) start: u64,
    pub(crate) len: u64,
    /// The FUSE request of the last append, which must not be applied again after a restart.
    pub(crate) request: u64,
    /// To be set after the data is written. It has the time of the last write, unless another was set later.
    pub(crate) attr: SetAttr,
    /// An application has set some of `attr`.
    pub(crate) sets_attr: bool,
}

impl Gathered {
    pub(super) fn record(&self, restart_file: &RestartFile, file: FileId) {
        let SetAttr { mode, uid, gid, atime, mtime, .. } = self.attr;
        // 0 stands for an absent value.
        let word = |value: Option<u32>| value.map_or(0, |value| u64::from(value) + 1);
        let [[atime_s, atime_ns], [mtime_s, mtime_ns]] = [atime, mtime]
            .map(|time| [time.map_or(0, |time| time.s.cast_unsigned()), word(time.map(|time| time.ns))]);
        let [mode, uid, gid] = [mode, uid, gid].map(word);
        let words = [
            self.handle,
            self.start,
            self.len,
            self.request,
            mode,
            uid,
            gid,
            atime_s,
            atime_ns,
            mtime_s,
            mtime_ns,
        ];
        restart_file.put(self.key(file), words);
    }

    pub(super) fn erase(&self, restart_file: &RestartFile, file: FileId) {
        restart_file.remove(self.key(file));
    }

    /// What a previous csvfs has left.
    pub(super) fn recorded(restart_file: &RestartFile) -> Vec<(FileId, Gathered)> {
        let value = |word: u64| u32::try_from(word.checked_sub(1)?).ok();
        let time = |s: u64, ns| value(ns).map(|ns| Time { s: s.cast_signed(), ns });
        let parse = |([ino, generation, buffer, _], words): ([u64; 4], [u64; 11])| {
            let [handle, start, len, request, mode, uid, gid, atime_s, atime_ns, mtime_s, mtime_ns] = words;
            let ([mode, uid, gid], atime, mtime) =
                ([mode, uid, gid].map(value), time(atime_s, atime_ns), time(mtime_s, mtime_ns));
            let attr = SetAttr { mode, uid, gid, atime, mtime, ..SetAttr::default() };
            (
                file_of(ino, generation),
                Gathered { handle, buffer, start, len, request, attr, sets_attr: true },
            )
        };
        restart_file.all(Kind::Gathered).into_iter().map(parse).collect()
    }

    fn key(&self, file: FileId) -> Key {
        Key(Kind::Gathered, [file.ino, file.generation.into(), self.buffer, 0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn the_record_of_this_release_opens_and_is_written_the_same_way() {
        let dir = tempfile::tempdir().unwrap();
        let (path, file) = (RestartFile::path(dir.path(), "v"), FileId { ino: 12, generation: 3 });
        let mtime = Some(Time { s: -5, ns: 0 });
        let attr = SetAttr { mode: Some(0o640), uid: Some(0), mtime, ..SetAttr::default() };
        let gathered =
            Gathered { handle: 7, buffer: 2, start: 100, len: 9, request: 44, attr, sets_attr: true };
        gathered.record(&RestartFile::begin(&path).unwrap(), file);
        let words = [17, 12, 3, 2, 0, 7, 100, 9, 44, 0o641, 1, 0, 0, 0, (-5_i64).cast_unsigned(), 1];
        let mut record = [0; 128];
        std::fs::File::open(&path).unwrap().read_exact_at(&mut record, 128).unwrap();
        assert_eq!(record[..], words.map(u64::to_ne_bytes).concat());
        assert_eq!(Gathered::recorded(&RestartFile::go_on(&path).unwrap()), [(file, gathered)]);
    }
}
