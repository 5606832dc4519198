//! The file sizes that this node has sent with returns of the end-of-file right.
//!
//! A return is not a call, so it can be lost with the connection or with either process. It is therefore kept, and sent again when
//! the session resumes. If it carries the only copy of a size, it is kept until the coordinator confirms that the size is in the
//! file system. A session that ends before that may have lost the data past the previous size.

use crate::client::inode::FileIo;
use crate::restart_file::{Kind, RestartFile, file_of, of_file, value};
use csv_layout::cache::Return;
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Debug, Clone, Copy)]
struct Sent {
    size: u64,
    up_to_seq: u64,
    start: u64,
    /// Shows the coordinator whether this node still reads the range. A new process has no layouts, and uses 0.
    recall_id: u64,
    needs_confirmation: bool,
    at_ms: u64,
}

/// At most one return per file. The restart state file has a copy of each.
#[derive(Debug)]
pub(crate) struct ReturnedSizes {
    sent: Mutex<HashMap<FileId, Sent>>,

    restart_file: Arc<RestartFile>,
}

impl ReturnedSizes {
    /// Loads the returns of the previous csvfs.
    pub(super) fn of(restart_file: Arc<RestartFile>) -> ReturnedSizes {
        let mut sent = HashMap::new();
        for ([ino, generation, ..], [size, up_to_seq, start, flag, ..]) in restart_file.all(Kind::EndLeft) {
            let record =
                Sent { size, up_to_seq, start, recall_id: 0, needs_confirmation: flag != 0, at_ms: 0 };
            sent.insert(file_of(ino, generation), record);
        }
        ReturnedSizes { sent: Mutex::new(sent), restart_file }
    }

    /// The previous csvfs may have exited after it recorded a return, and before it cleared the record of the right.
    pub(crate) fn drop_returned_right(&self, file: FileId, io: &mut FileIo) {
        let Some((seq, _)) = io.cache.eof_until_returned() else { return };
        if self.sent.lock().get(&file).is_some_and(|record| seq <= record.up_to_seq) {
            io.cache.revoke();
            io.note(&self.restart_file, file);
        }
    }

    /// Call this before a return is sent.
    pub(super) fn record(&self, file: FileId, back: &Return, at_ms: u64) {
        let Some(size) = back.size else { return };
        let needs_confirmation = back.size_dirty;
        let mut sent = self.sent.lock();
        // The reply to a repeated recall does not replace the first one.
        if !needs_confirmation && sent.get(&file).is_some_and(|earlier| earlier.needs_confirmation) {
            return;
        }
        let (up_to_seq, start) = (back.up_to_seq, back.range.start);
        self.restart_file
            .put(of_file(Kind::EndLeft, file), value([size, up_to_seq, start, needs_confirmation.into()]));
        sent.insert(
            file,
            Sent { size, up_to_seq, start, recall_id: back.recall_id, needs_confirmation, at_ms },
        );
    }

    /// The coordinator has written the size that came with the return of the grants up to `up_to_seq`.
    pub(crate) fn confirm(&self, file: FileId, up_to_seq: u64) {
        let mut sent = self.sent.lock();
        if sent.get(&file).is_some_and(|record| record.up_to_seq <= up_to_seq) {
            sent.remove(&file);
            self.restart_file.remove(of_file(Kind::EndLeft, file));
        }
    }

    /// The coordinator has replied to the ping of `ping_ms`, so all earlier returns have arrived.
    pub(crate) fn arrived_before(&self, ping_ms: u64) {
        self.forget(|record| !record.needs_confirmation && record.at_ms < ping_ms);
    }

    pub(crate) fn is_unconfirmed(&self, file: FileId) -> bool {
        self.sent.lock().get(&file).is_some_and(|record| record.needs_confirmation)
    }

    /// Returns the messages to send again. Unless the session is resumed there are none, and `report_loss` is called for each
    /// unconfirmed size.
    pub(crate) fn welcomed(
        &self,
        welcome: &proto::Welcome,
        mut report_loss: impl FnMut(FileId),
    ) -> Vec<proto::LayoutReturn> {
        // A copy, because an inode is locked before this table.
        let sent = self.sent.lock().clone().into_iter();
        if !welcome.resumed {
            // The reports come first, so that they survive a crash of this process.
            sent.filter(|(_, record)| record.needs_confirmation).for_each(|(file, _)| report_loss(file));
            self.forget(|_| true);
            return Vec::new();
        }
        let message = |(file, record): (FileId, Sent)| proto::LayoutReturn {
            file: Some(file.into()),
            offset: record.start,
            end: u64::MAX,
            up_to_seq: record.up_to_seq,
            recall_id: record.recall_id,
            size: Some(record.size),
            confirm_size: record.needs_confirmation,
            mtime: None,
        };
        sent.map(message).collect()
    }

    fn forget(&self, is_done: impl Fn(&Sent) -> bool) {
        for (file, _) in self.sent.lock().extract_if(|_, record| is_done(record)) {
            self.restart_file.remove(of_file(Kind::EndLeft, file));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_layout::cache::EofRight;
    use csv_types::ByteRange;

    const FILE: FileId = FileId { ino: 12, generation: 1 };

    fn back(up_to_seq: u64, size_dirty: bool) -> Return {
        let range = ByteRange::new(4096, u64::MAX);
        Return { recall_id: 2, range, up_to_seq, size: Some(5000), size_dirty, wrote: true }
    }

    /// Starts a new session, and returns the files that are reported as lost.
    fn new_session(sizes: &ReturnedSizes) -> Vec<FileId> {
        let (welcome, mut lost) = (proto::Welcome::default(), Vec::new());
        assert_eq!(sizes.welcomed(&welcome, |file| lost.push(file)), []);
        lost
    }

    fn resume(sizes: &ReturnedSizes) -> Vec<(Option<u64>, u64, bool)> {
        let welcome = proto::Welcome { resumed: true, ..Default::default() };
        let resent = sizes.welcomed(&welcome, |file| panic!("{file} was reported as lost"));
        resent.iter().map(|message| (message.size, message.up_to_seq, message.confirm_size)).collect()
    }

    fn connected(restart_file: RestartFile) -> ReturnedSizes {
        let sizes = ReturnedSizes::of(Arc::new(restart_file));
        assert_eq!(new_session(&sizes), []);
        sizes
    }

    #[test]
    fn an_uncommitted_size_is_resent_until_its_own_confirmation() {
        let sizes = connected(RestartFile::default());
        sizes.record(FILE, &back(7, true), 10);
        sizes.record(FILE, &back(7, false), 11);
        sizes.arrived_before(20);
        sizes.confirm(FILE, 6);
        assert!(sizes.is_unconfirmed(FILE));
        assert_eq!(resume(&sizes), [(Some(5000), 7, true)]);
        sizes.confirm(FILE, 7);
        assert_eq!(resume(&sizes), []);
        assert_eq!(new_session(&sizes), []);
    }

    /// With another ID, the coordinator could free blocks that this node still reads.
    #[test]
    fn a_resent_return_names_its_recall() {
        let sizes = connected(RestartFile::default());
        sizes.record(FILE, &Return { recall_id: 3, ..back(7, false) }, 10);
        let resent = sizes.welcomed(&proto::Welcome { resumed: true, ..Default::default() }, drop);
        assert_eq!(resent[0].recall_id, 3);
    }

    #[test]
    fn a_restart_keeps_only_a_right_that_was_granted_after_the_return() {
        let sizes = connected(RestartFile::default());
        sizes.record(FILE, &back(7, true), 10);
        for (seq, own_size) in [(7, None), (8, Some(5000))] {
            let mut io = FileIo::default();
            io.cache.go_on(seq, EofRight { size: 5000, alloc_end: 1 << 20, dirty: true });
            sizes.drop_returned_right(FILE, &mut io);
            assert_eq!(io.cache.own_size(), own_size);
        }
    }

    #[test]
    fn a_ping_suffices_for_a_committed_size() {
        let sizes = connected(RestartFile::default());
        sizes.record(FILE, &back(7, false), 10);
        assert_eq!(new_session(&sizes), []);
        sizes.record(FILE, &back(8, false), 10);
        sizes.arrived_before(10);
        assert_eq!(resume(&sizes), [(Some(5000), 8, false)]);
        sizes.arrived_before(11);
        assert_eq!(resume(&sizes), []);
    }

    #[test]
    fn the_next_process_reports_an_unconfirmed_size_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "Volume1");
        let restart = || ReturnedSizes::of(Arc::new(RestartFile::go_on(&path).unwrap()));
        connected(RestartFile::begin(&path).unwrap()).record(FILE, &back(7, true), 10);
        assert_eq!(resume(&restart()), [(Some(5000), 7, true)]);
        assert_eq!(new_session(&restart()), [FILE]);
        assert_eq!(new_session(&restart()), []);

        // The record of an earlier release has three words.
        RestartFile::go_on(&path).unwrap().put(of_file(Kind::EndLeft, FILE), value([6000, 9, 4096]));
        assert_eq!(resume(&restart()), [(Some(6000), 9, false)]);
        assert_eq!(new_session(&restart()), []);
    }
}
