//! Events of this volume on this node: what was decided or seen in the background, and why.
//!
//! Kept in a bounded ring for `csvctl events`, appended to `<state_dir>/<volume>.events.jsonl`, and traced. A full,
//! broken or slow disk loses the file copy, never the operation that reported ([`csv_sys::events`]).

use csv_sys::events::EventFile;
use csv_types::NodeId;
use csv_types::admin::Event;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

const EVENTS_MAX: usize = 2048;
const FILE_BYTES_MAX: u64 = 8 << 20;

/// For the last events to reach their file.
pub(crate) const LAST_EVENTS_WAIT: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(crate) struct Events {
    node: NodeId,
    volume: String,
    file: EventFile,
    inner: Mutex<Inner>,
    more: Condvar,
}

#[derive(Debug, Default)]
struct Inner {
    seq: u64,
    ring: VecDeque<Event>,
    is_ending: bool,
}

impl Events {
    pub(crate) fn new(node: NodeId, volume: &str, state_dir: &Path) -> Events {
        let path = state_dir.join(format!("{volume}.events.jsonl"));
        let file = EventFile::open(&path, FILE_BYTES_MAX);
        Events { node, volume: volume.to_owned(), file, inner: Mutex::default(), more: Condvar::new() }
    }

    /// Reports an event; `kind` is a stable word.
    pub(crate) fn report(&self, kind: &str, message: String) {
        tracing::info!(kind, "{}", csv_types::input::one_line(&message));
        let mut inner = self.inner.lock();
        inner.seq += 1;
        let event = Event {
            seq: inner.seq,
            unix_ms: crate::clock::unix_ms(),
            node: self.node,
            volume: self.volume.clone(),
            kind: kind.to_owned(),
            message,
        };
        self.file.append(&event);
        if inner.ring.len() >= EVENTS_MAX {
            inner.ring.pop_front();
        }
        inner.ring.push_back(event);
        drop(inner);
        self.more.notify_all();
    }

    /// Before the process ends at once: what is on its way to the file gets that long to arrive.
    pub(crate) fn flush(&self, limit: Duration) {
        self.file.flush(limit);
    }

    /// Waits for an event with a greater number, but not for longer than that. Returns the number of the last one.
    pub(crate) fn wait_for_more(&self, seq: u64, limit: Duration) -> u64 {
        let mut inner = self.inner.lock();
        self.more.wait_while_for(&mut inner, |inner| inner.seq <= seq && !inner.is_ending, limit);
        inner.seq
    }

    /// From now on, [`Events::wait_for_more`] returns immediately.
    pub(crate) fn end_waiting(&self) {
        self.inner.lock().is_ending = true;
        self.more.notify_all();
    }

    /// Events with a greater number, oldest first.
    pub(crate) fn after(&self, seq: u64) -> Vec<Event> {
        self.inner.lock().ring.iter().filter(|event| event.seq > seq).cloned().collect()
    }
}
