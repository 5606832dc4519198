//! The node's event log: a bounded ring in memory, and JSON lines in `<state_dir>/events.jsonl`, which is rotated once.
//!
//! The ring is filled from the files at the start, so numbers keep growing. A failed or slow disk never stops csvd ([`csv_sys::events`]).

use super::unix_ms;
use csv_cluster::db::{EventKind, NewEvent};
use csv_sys::events::{EventFile, moved_away};
use csv_types::NodeId;
use csv_types::admin::Event;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const EVENTS_MAX: usize = 4096;
/// The size at which the file is rotated.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// For the last events to reach the file.
const END_LIMIT: Duration = Duration::from_secs(1);

/// The node's event log. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Events(Arc<Mutex<EventLog>>);

impl Events {
    pub(crate) fn open(state_dir: &Path) -> Events {
        Events(Arc::new(Mutex::new(EventLog::open(state_dir, NodeId(0)))))
    }

    /// Sets the node number for later events, and returns the number of the newest event.
    pub(crate) fn set_node(&self, node: NodeId) -> u64 {
        let mut log = self.0.lock();
        log.node = node;
        log.ring.back().map_or(0, |event| event.seq)
    }

    pub(crate) fn add(&self, volume: &str, kind: &str, message: String) {
        self.0.lock().add(volume, kind, message);
    }

    pub(crate) fn import(&self, events: Vec<Event>, dedupe: bool) {
        self.0.lock().import(events, dedupe);
    }

    pub(crate) fn after(&self, after: u64) -> Vec<Event> {
        self.0.lock().after(after)
    }

    /// Waits briefly for pending events to reach the file.
    pub(crate) fn flush(&self) {
        self.0.lock().file.flush(END_LIMIT);
    }
}

#[derive(Debug)]
struct EventLog {
    node: NodeId,
    file: EventFile,
    ring: VecDeque<Event>,
    /// How many events of each kind the ring holds.
    counts: BTreeMap<String, usize>,
    next_seq: u64,
}

impl EventLog {
    /// Reads the existing files, and skips lines that are not events.
    fn open(state_dir: &Path, node: NodeId) -> EventLog {
        let path = state_dir.join("events.jsonl");
        let file = EventFile::open(&path, FILE_BYTES_MAX);
        let mut log = EventLog { node, file, ring: VecDeque::new(), counts: BTreeMap::new(), next_seq: 1 };
        for file in [moved_away(&path), path] {
            match File::open(&file) {
                Ok(file) => log.read_back(BufReader::new(file)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => tracing::warn!(file = %file.display(), error = %e, "cannot read old events"),
            }
        }
        log
    }

    fn read_back(&mut self, file: impl BufRead) {
        for line in file.lines().map_while(Result::ok) {
            if let Ok(event) = serde_json::from_str::<Event>(&line) {
                self.next_seq = self.next_seq.max(event.seq.saturating_add(1));
                self.keep(event);
            }
        }
    }

    /// A kind that fills more than half of a full ring displaces only itself. Otherwise age decides, because recent events
    /// may not have reached the cluster's log yet.
    fn keep(&mut self, event: Event) {
        if self.ring.len() == EVENTS_MAX {
            let flood = self.counts.iter().find(|(_, count)| **count > EVENTS_MAX / 2);
            let oldest = flood.and_then(|(kind, _)| self.ring.iter().position(|old| old.kind == *kind));
            if let Some(dropped) = self.ring.remove(oldest.unwrap_or(0)) {
                self.counts.entry(dropped.kind).and_modify(|count| *count -= 1);
            }
        }
        *self.counts.entry(event.kind.clone()).or_default() += 1;
        self.ring.push_back(event);
    }

    fn add(&mut self, volume: &str, kind: &str, message: String) {
        tracing::info!(volume, kind, "{}", csv_types::input::one_line(&message));
        let event = Event {
            seq: 0,
            unix_ms: unix_ms(),
            node: self.node,
            volume: volume.to_owned(),
            kind: kind.to_owned(),
            message,
        };
        self.append(event);
    }

    /// Renumbers the events of a csvfs. `dedupe`: an earlier csvd may have imported them.
    fn import(&mut self, events: Vec<Event>, dedupe: bool) {
        for event in events {
            let known = |e: &Event| Event { seq: event.seq, ..e.clone() } == event;
            if !(dedupe && self.ring.iter().any(known)) {
                self.append(event);
            }
        }
    }

    fn append(&mut self, mut event: Event) {
        event.seq = self.next_seq;
        self.next_seq += 1;
        self.file.append(&event);
        self.keep(event);
    }

    /// Events with a greater number than `after`, oldest first.
    fn after(&self, after: u64) -> Vec<Event> {
        self.ring.iter().filter(|event| event.seq > after).cloned().collect()
    }
}

/// An event for the cluster's log.
pub(crate) fn new_event(
    kind: EventKind,
    at_unix_ms: u64,
    node: Option<NodeId>,
    subject: &str,
    message: String,
) -> NewEvent {
    NewEvent { id: kind.id(), at_unix_ms, node, subject: subject.to_owned(), level: kind.level(), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_go_on_after_a_restart_and_duplicates_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = EventLog::open(dir.path(), NodeId(1));
        log.add("", "start", "a".into());
        log.add("Volume1", "spawn", "b".into());
        let told = Event { seq: 77, kind: "mode-change".into(), ..log.after(1)[0].clone() };
        log.import(vec![told.clone()], true);
        drop(log);
        let mut log = EventLog::open(dir.path(), NodeId(1));
        assert_eq!(log.after(0).len(), 3);
        log.import(vec![told.clone()], true);
        assert_eq!(log.after(0).len(), 3);
        log.import(vec![told], false);
        assert_eq!(log.after(3).iter().map(|e| e.seq).collect::<Vec<_>>(), [4]);
    }

    #[test]
    fn the_ring_is_bounded_and_numbers_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = EventLog::open(dir.path(), NodeId(1));
        for i in 0..EVENTS_MAX + 10 {
            log.add("", "tick", format!("{i}"));
        }
        assert_eq!(log.after(0).len(), EVENTS_MAX);
        log.add("", "tick", "last".into());
        let last = log.after(0).last().unwrap().seq;
        drop(log);
        let mut again = EventLog::open(dir.path(), NodeId(1));
        again.add("", "start", String::new());
        assert!(again.after(last - 1).iter().any(|event| event.message.is_empty()));
    }

    #[test]
    fn a_flood_does_not_displace_other_kinds() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = EventLog::open(dir.path(), NodeId(1));
        log.add("", "fenced", String::new());
        (0..EVENTS_MAX + 10).for_each(|_| log.add("", "ordered", String::new()));
        let kept = log.after(0);
        assert_eq!((kept.len(), kept[0].kind.as_str(), kept[1].seq), (EVENTS_MAX, "fenced", 13));
    }
}
