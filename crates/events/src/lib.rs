//! A file of events, one JSON object a line, written by a thread of its own.
//!
//! A system disk can hold every write up for many seconds, while packages are installed for example. Who reports an event decides about
//! I/O, or sends heartbeats, and must not stand still for that. When the file reaches its limit it moves to one that ends in `.1`.

use csv_pool::Mailbox;
use csv_types::admin::Event;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// Events that wait for the disk. Further ones are missing in the file; who reported them has them in memory.
const WAITING_MAX: usize = 4096;
/// For what is still to be written when the file is closed.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// Takes events without delay, and has them written in their order.
#[derive(Debug)]
pub struct EventFile {
    path: PathBuf,
    waiting: Mailbox<Order>,
}

#[derive(Debug)]
enum Order {
    Write(Event),
    /// To be told when everything before is written.
    Tell(Sender<()>),
}

impl EventFile {
    /// Begins to append to a file, which is made when the first event comes. It moves away when it has `bytes_max`.
    #[must_use]
    pub fn open(path: &Path, bytes_max: u64) -> EventFile {
        let (at, mut file) = (path.to_owned(), None);
        let waiting = Mailbox::new("event-file", WAITING_MAX, move |orders| {
            write_all(&at, bytes_max, &mut file, orders)
        });
        EventFile { path: path.to_owned(), waiting }
    }

    /// Has an event written. Never waits.
    pub fn append(&self, event: &Event) {
        if self.waiting.try_send(Order::Write(event.clone())).is_err() {
            tracing::warn!(file = %self.path.display(), "the disk is too slow: an event is kept in memory only");
        }
    }

    /// Waits until everything is written, but not longer than `limit`.
    pub fn flush(&self, limit: Duration) {
        let (tell, told) = channel();
        if self.waiting.try_send(Order::Tell(tell)).is_ok() {
            let _late = told.recv_timeout(limit);
        }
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

fn write_all(path: &Path, bytes_max: u64, file: &mut Option<File>, orders: &Receiver<Order>) {
    for order in orders.try_iter() {
        match order {
            Order::Tell(tell) => drop(tell.send(())),
            Order::Write(event) => {
                if let Err(error) = write(path, bytes_max, file, &event) {
                    tracing::warn!(file = %path.display(), %error, "event kept in memory only");
                    *file = None;
                }
            }
        }
    }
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
