//! A file of events, one JSON object a line, written by a thread of its own.
//!
//! A system disk can hold every write up for many seconds, while packages are installed for example. Who reports an event decides about
//! I/O, or sends heartbeats, and must not stand still for that. When the file reaches its limit it moves to one that ends in `.1`.

use crate::pool::Service;
use csv_types::admin::Event;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Events that wait for the disk. Further ones are missing in the file; who reported them has them in memory.
const WAITING_MAX: usize = 65_536;
/// For what is still to be written when the file is closed.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// Takes events without delay, and has them written in their order.
#[derive(Debug)]
pub struct EventFile {
    path: PathBuf,
    queue: Arc<Queue>,
    writer: Service,
}

#[derive(Debug, Default)]
struct Queue {
    /// An event stays at the front until it is written.
    waiting: Mutex<VecDeque<Event>>,
    emptied: Condvar,
}

impl EventFile {
    /// Begins to append to a file, which is made when the first event comes. It moves away when it has `bytes_max`.
    #[must_use]
    pub fn open(path: &Path, bytes_max: u64) -> EventFile {
        let (at, queue, mut file) = (path.to_owned(), Arc::<Queue>::default(), None);
        let shared = Arc::clone(&queue);
        let writer = Service::new("event-file", move || write_all(&at, bytes_max, &mut file, &shared));
        EventFile { path: path.to_owned(), queue, writer }
    }

    /// Has an event written. Never waits.
    pub fn append(&self, event: &Event) {
        let mut waiting = self.queue.waiting.lock();
        if waiting.len() < WAITING_MAX {
            waiting.push_back(event.clone());
        } else {
            tracing::warn!(file = %self.path.display(), "the disk is too slow: an event is kept in memory only");
        }
        drop(waiting);
        self.writer.wake();
    }

    /// Waits until everything is written, but not longer than `limit`.
    pub fn flush(&self, limit: Duration) {
        self.queue.emptied.wait_while_for(
            &mut self.queue.waiting.lock(),
            |waiting| !waiting.is_empty(),
            limit,
        );
    }
}

impl Drop for EventFile {
    fn drop(&mut self) {
        self.flush(CLOSE_LIMIT);
    }
}

/// Where a file goes that has reached its limit.
#[must_use]
pub fn moved_away(path: &Path) -> PathBuf {
    path.with_extension("jsonl.1")
}

fn write_all(path: &Path, bytes_max: u64, file: &mut Option<File>, queue: &Queue) {
    let mut waiting = queue.waiting.lock();
    while let Some(event) = waiting.front().cloned() {
        if let Err(error) =
            parking_lot::MutexGuard::unlocked(&mut waiting, || write(path, bytes_max, file, &event))
        {
            tracing::warn!(file = %path.display(), %error, "event kept in memory only");
            *file = None;
        }
        waiting.pop_front();
    }
    waiting.shrink_to_fit();
    queue.emptied.notify_all();
}

fn write(path: &Path, bytes_max: u64, file: &mut Option<File>, event: &Event) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|meta| meta.len() >= bytes_max) {
        fs::rename(path, moved_away(path))?;
        *file = None;
    }
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    let opened = match file.take() {
        Some(file) => file,
        // A thread that was started by a coordinator thread shares its umask, which changes with each caller.
        None => OpenOptions::new().create(true).append(true).mode(0o644).open(path)?,
    };
    file.insert(opened).write_all(&line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::NodeId;
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    fn event(seq: u64) -> Event {
        Event {
            seq,
            unix_ms: 7,
            node: NodeId(1),
            volume: String::new(),
            kind: "k".into(),
            message: "m".into(),
        }
    }

    /// A pipe that nobody reads yet holds its writer up as a slow disk does.
    #[test]
    fn nobody_waits_for_a_slow_disk_and_everything_is_written_in_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let file = EventFile::open(&path, u64::MAX);
        (0..100).for_each(|seq| file.append(&event(seq)));
        file.flush(Duration::from_millis(1));
        let reader = std::thread::spawn(move || fs::read_to_string(path).unwrap());
        drop(file);
        let text = reader.join().unwrap();
        let numbers: Vec<u64> =
            text.lines().map(|line| serde_json::from_str::<Event>(line).unwrap().seq).collect();
        assert!(numbers.into_iter().eq(0..100));
    }

    #[test]
    fn a_flush_waits_for_a_full_queue() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let file = EventFile::open(&path, u64::MAX);
        (0..WAITING_MAX as u64 + 10).for_each(|seq| file.append(&event(seq)));
        let reader = std::thread::spawn(move || fs::read_to_string(path).unwrap());
        file.flush(Duration::from_secs(600));
        assert!(file.queue.waiting.lock().is_empty());
        drop(file);
        assert_eq!(reader.join().unwrap().lines().count(), WAITING_MAX);
    }

    #[test]
    fn a_long_file_moves_away() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let file = EventFile::open(&path, 200);
        (0..10).for_each(|seq| file.append(&event(seq)));
        drop(file);
        for path in [&path, &moved_away(&path)] {
            assert!(fs::metadata(path).unwrap().len() < 300);
        }
        assert!(fs::read_to_string(&path).unwrap().contains("\"seq\":9"));
    }
}
