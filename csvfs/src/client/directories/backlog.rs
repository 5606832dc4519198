//! The changes of one log that are not durable yet, and what the coordinator must be sent next.
//!
//! Each change is acknowledged, written to the log, applied by the coordinator and made durable, though the last can overtake the second.

use csv_proto::change::Kind;
use csv_proto::change_log::{CREDIT_BYTES, LOG_BYTES};
use csv_proto::{Change, ChangeBatch, LogProgress};
use csv_types::{FS_BLOCK_BYTES, FileId};
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// What a change counts for besides its data. That bounds the number of changes for which a recall waits.
const CHANGE_BYTES: u64 = 2048;
/// Of the changes that are not applied, so that the credit covers them.
const UNAPPLIED_BYTES_MAX: u64 = CREDIT_BYTES / 2;
/// A batch is sent when it has the first size, and ends before the second, unless it is one change.
const BATCH_BYTES_MIN: u64 = 256 << 10;
const BATCH_BYTES_MAX: u64 = 600 << 10;
const RETURNS_MAX: usize = 16_384;
const SEND_AFTER: Duration = Duration::from_millis(20);
const CHECKPOINT_AFTER: Duration = Duration::from_secs(1);
/// Without changes for this long, the log is closed.
const IDLE_LIMIT: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Entry {
    change: Change,
    at: Instant,
    /// The sizes of this change and all earlier ones.
    total_bytes: u64,
}

/// What the sender must do.
#[derive(Debug, PartialEq)]
pub(super) enum Next {
    Send(ChangeBatch),
    Wait(Instant),
    Close,
}

#[derive(Debug)]
pub(super) struct Backlog {
    entries: VecDeque<Entry>,
    logged: u64,
    applied: u64,
    durable: u64,
    durable_bytes: u64,
    /// A call waits until this change is applied.
    awaited: u64,
    /// A checkpoint must follow this change.
    checkpoint_after: Option<u64>,
    /// The last change of each object.
    last_of: HashMap<FileId, u64>,
    /// Each with the change that must precede it.
    returns: VecDeque<(u64, FileId)>,
    /// The last change and the offset of each batch in the log that is still needed.
    ring: VecDeque<(u64, u64)>,
    ring_end: u64,
    used_bytes: u64,
    used_at: Instant,
}

impl Backlog {
    /// Its first change follows number `last`.
    pub(super) fn new(last: u64, now: Instant) -> Backlog {
        Backlog {
            entries: VecDeque::new(),
            logged: last,
            applied: last,
            durable: last,
            durable_bytes: 0,
            awaited: last,
            checkpoint_after: None,
            last_of: HashMap::new(),
            returns: VecDeque::new(),
            ring: VecDeque::new(),
            ring_end: 0,
            used_bytes: 0,
            used_at: now,
        }
    }

    /// The changes of a previous csvfs, which may have written anywhere in the log.
    pub(super) fn inherited(durable: u64, changes: Vec<Change>, now: Instant) -> Backlog {
        let mut backlog = Backlog { used_bytes: LOG_BYTES, ..Backlog::new(durable, now) };
        changes.into_iter().for_each(|change| _ = backlog.push(change, now));
        backlog
    }

    pub(super) fn last(&self) -> u64 {
        self.durable + self.entries.len() as u64
    }

    /// The changes up to this one survive the node.
    pub(super) fn safe(&self) -> u64 {
        self.logged.max(self.durable)
    }

    fn after(&self, number: u64) -> impl Iterator<Item = &Entry> {
        self.entries.range(usize::try_from(number - self.durable).unwrap_or(0)..)
    }

    fn total_bytes(&self, number: u64) -> u64 {
        let entry = (number > self.durable).then(|| self.after(number - 1).next()).flatten();
        entry.map_or(self.durable_bytes, |entry| entry.total_bytes)
    }

    fn bytes_after(&self, number: u64) -> u64 {
        self.total_bytes(self.last()) - self.total_bytes(number)
    }

    fn batch_after(&self, number: u64) -> Vec<Change> {
        let end = self.total_bytes(number) + BATCH_BYTES_MAX;
        let fitting = self
            .after(number)
            .enumerate()
            .take_while(|(index, entry)| *index == 0 || entry.total_bytes <= end);
        fitting.map(|(_, entry)| entry.change.clone()).collect()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes_after(self.applied) >= UNAPPLIED_BYTES_MAX
    }

    /// Returns true if the sender has something new to do.
    pub(super) fn push(&mut self, change: Change, now: Instant) -> bool {
        let data =
            if let Some(Kind::Modified(modified)) = &change.kind { modified.data.len() as u64 } else { 0 };
        let (before, bytes) =
            (self.bytes_after(self.applied), CHANGE_BYTES + data.next_multiple_of(FS_BLOCK_BYTES));
        self.last_of.extend(change.objects().map(|file| (file, change.number)));
        self.entries.push_back(Entry { change, at: now, total_bytes: self.total_bytes(self.last()) + bytes });
        self.used_at = now;
        before == 0 || (before..before + bytes).contains(&(BATCH_BYTES_MIN - 1))
    }

    /// The last change of these objects that is not durable, or 0.
    pub(super) fn last_of(&self, files: impl IntoIterator<Item = FileId>) -> u64 {
        files.into_iter().filter_map(|file| self.last_of.get(&file).copied()).max().unwrap_or(0)
    }

    /// Has a change applied without delay. Returns true if the sender has something new to do.
    pub(super) fn hurry(&mut self, number: u64) -> bool {
        self.awaited = self.awaited.max(number);
        number > self.applied
    }

    pub(super) fn request_checkpoint(&mut self) {
        self.checkpoint_after = Some(self.last());
    }

    pub(super) fn give_back(&mut self, file: FileId) {
        self.returns.push_back((self.last(), file));
    }

    /// When the oldest change was acknowledged that would not survive the node.
    pub(super) fn unsafe_since(&self) -> Option<Instant> {
        self.after(self.safe()).next().map(|entry| entry.at)
    }

    /// The next changes to write to the log.
    pub(super) fn unlogged(&self) -> Vec<Change> {
        self.batch_after(self.safe())
    }

    /// Finds the place in the log for a batch that ends with change `last`. `None` until a checkpoint has made room.
    pub(super) fn place(&mut self, last: u64, len: u64) -> Option<u64> {
        let (oldest, end) = (self.ring.front().map(|(_, offset)| *offset), self.ring_end);
        let offset = match oldest {
            None => 0,
            Some(oldest) if end <= oldest => (end + len <= oldest).then_some(end)?,
            Some(_) if end + len <= LOG_BYTES => end,
            Some(oldest) => (len <= oldest).then_some(0)?,
        };
        self.ring.push_back((last, offset));
        self.ring_end = offset + len;
        self.used_bytes = self.used_bytes.max(self.ring_end);
        Some(offset)
    }

    pub(super) fn logged(&mut self, last: u64) {
        self.logged = self.logged.max(last);
    }

    fn is_checkpoint_due(&self, now: Instant) -> bool {
        let in_ring =
            self.ring.front().map_or(0, |(_, oldest)| (self.ring_end + LOG_BYTES - oldest - 1) % LOG_BYTES);
        self.entries.front().is_some_and(|oldest| now >= oldest.at + CHECKPOINT_AFTER)
            || in_ring.max(self.bytes_after(self.durable)) >= LOG_BYTES / 2
    }

    /// One batch is on its way at a time, and the log is closed if one gets no reply. So no return is ever repeated.
    pub(super) fn next(&mut self, now: Instant) -> Next {
        let send_at = self.after(self.applied).next().map(|oldest| oldest.at + SEND_AFTER);
        let is_checkpoint_due = self.is_checkpoint_due(now);
        let is_due = is_checkpoint_due
            || self.checkpoint_after.is_some()
            || !self.returns.is_empty()
            || self.awaited > self.applied
            || self.bytes_after(self.applied) >= BATCH_BYTES_MIN
            || send_at.is_some_and(|at| now >= at);
        if !is_due {
            let checkpoint_at = self.entries.front().map(|oldest| oldest.at + CHECKPOINT_AFTER);
            let at = send_at.into_iter().chain(checkpoint_at).min().unwrap_or(self.used_at + IDLE_LIMIT);
            return if now < at { Next::Wait(at) } else { Next::Close };
        }
        let changes = self.batch_after(self.applied);
        let end = self.applied + changes.len() as u64;
        let ready = self.returns.iter().take(RETURNS_MAX).take_while(|(after, _)| *after <= end).count();
        let returned = self.returns.drain(..ready).map(|(_, file)| file.into()).collect();
        let is_requested = self.checkpoint_after.take_if(|after| *after <= end).is_some();
        Next::Send(ChangeBatch {
            changes,
            checkpoint: is_checkpoint_due || is_requested,
            returned,
            ..ChangeBatch::default()
        })
    }

    /// The next batch of a log that is being closed.
    pub(super) fn closing_batch(&self) -> ChangeBatch {
        let changes = self.batch_after(self.applied);
        let close = self.applied + changes.len() as u64 == self.last();
        ChangeBatch { changes, close, used_bytes: self.used_bytes, ..ChangeBatch::default() }
    }

    /// The next coordinator may have lost what was not durable.
    pub(super) fn rewind(&mut self) {
        self.applied = self.durable;
    }

    pub(super) fn advance(&mut self, progress: LogProgress) {
        let durable = progress.durable.clamp(self.durable, self.last());
        self.applied = progress.applied.clamp(durable, self.last());
        if durable > self.durable {
            self.durable_bytes = self.total_bytes(durable);
            self.entries.retain(|entry| entry.change.number > durable);
            self.durable = durable;
            self.last_of.retain(|_, last| *last > durable);
        }
        self.ring.retain(|(last, _)| *last > durable);
    }

    /// The changes that are not durable.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.entries.iter().map(|entry| &entry.change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_proto::Modified;
    use proptest::prelude::Rng;
    use proptest::test_runner::{RngAlgorithm, TestRng};

    const FILE: FileId = FileId { ino: 12, generation: 1 };

    fn write(backlog: &mut Backlog, len: usize, now: Instant) {
        let kind = Some(Kind::Modified(Modified { data: vec![0; len].into(), ..Modified::default() }));
        backlog.push(Change { number: backlog.last() + 1, file: Some(FILE.into()), kind, at: None }, now);
    }

    fn progress(applied: u64, durable: u64) -> LogProgress {
        LogProgress { applied, durable, ..LogProgress::default() }
    }

    #[test]
    fn changes_are_sent_then_made_durable_and_then_the_log_is_closed() {
        let now = Instant::now();
        let mut backlog = Backlog::new(10, now);
        write(&mut backlog, 1, now);
        assert_eq!(backlog.next(now), Next::Wait(now + SEND_AFTER));
        assert!(
            matches!(backlog.next(now + SEND_AFTER), Next::Send(batch) if batch.changes.len() == 1 && !batch.checkpoint)
        );
        backlog.advance(progress(11, 10));
        assert!(
            matches!(backlog.next(now + CHECKPOINT_AFTER), Next::Send(batch) if batch.changes.is_empty() && batch.checkpoint)
        );
        backlog.rewind();
        assert_eq!((backlog.closing_batch().changes.len(), backlog.last_of([FILE])), (1, 11));
        backlog.advance(progress(11, 11));
        assert_eq!(
            (backlog.next(now + IDLE_LIMIT), backlog.last_of([FILE]), backlog.safe()),
            (Next::Close, 0, 11)
        );
    }

    #[test]
    fn a_return_follows_all_earlier_changes_and_the_backlog_is_bounded() {
        let now = Instant::now();
        let mut backlog = Backlog::new(0, now);
        while !backlog.is_full() {
            write(&mut backlog, 0, now);
        }
        assert_eq!(backlog.last(), 4096);
        backlog.give_back(FILE);
        while let Next::Send(batch) = backlog.next(now) {
            let end = batch.changes.last().unwrap().number;
            assert_eq!(batch.returned.len(), usize::from(end == 4096));
            backlog.advance(progress(end, end));
        }
        assert!(backlog.returns.is_empty());
    }

    #[test]
    fn no_batch_overwrites_one_that_is_still_needed() {
        let (now, mut random) = (Instant::now(), TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        let (mut backlog, mut needed, mut refusals) =
            (Backlog::new(0, now), Vec::<(u64, u64, u64)>::new(), 0);
        for number in 1..5000 {
            write(&mut backlog, 0, now);
            let len = (random.next_u64() % 150 + 1) * 4096;
            if let Some(start) = backlog.place(number, len) {
                assert!(
                    start + len <= LOG_BYTES
                        && needed.iter().all(|(_, from, to)| start + len <= *from || start >= *to)
                );
                needed.push((number, start, start + len));
            } else {
                let durable = backlog.durable + random.next_u64() % (number - backlog.durable + 1);
                backlog.advance(progress(number, durable));
                needed.retain(|(last, ..)| *last > durable);
                refusals += 1;
            }
        }
        assert!((50..1000).contains(&refusals), "{refusals}");
    }
}
