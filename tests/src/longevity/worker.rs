//! The processes that run on nodes: `csv-test-agent longevity ...`.
//!
//! A load worker prints a `Note` for everything that it may rely on, and `load.rs` compares the notes of all nodes with
//! the files. Each of its threads stops at its first error, so at most one request per thread has an unknown outcome.

use crate::aio;
use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Files to which all nodes append.
pub(super) const LOGS: [&str; 2] = ["log-a", "log-b"];
const APPENDS_PER_SYNC: u64 = 8;
/// Size of the held write. csvfs always submits a write this large through io_uring.
pub(super) const HELD_BYTES: usize = 128 << 10;
/// The array of a lab holds a write that starts with these bytes.
pub(super) const MARK: &[u8; 16] = b"a write to hold.";
/// The data that replaces the held write.
pub(super) const NEWER: &[u8; 16] = b"newer and synced";

/// A name that all nodes compete to create and to remove. Exactly one of them may succeed each time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Switch {
    /// By symlink and unlink.
    Link,
    /// By renaming a file to the name and back.
    Rename,
}

impl Switch {
    pub(super) const ALL: [Switch; 2] = [Switch::Link, Switch::Rename];
    /// The other name of the renamed file.
    pub(super) const PARKED: &str = "parked";

    pub(super) fn name(self) -> &'static str {
        match self {
            Switch::Link => "linked",
            Switch::Rename => "renamed",
        }
    }

    /// Returns whether this call changed the directory.
    fn turn(self, dir: &Path, on: bool) -> io::Result<bool> {
        let (name, parked) = (dir.join(self.name()), dir.join(Switch::PARKED));
        // A plain rename also returns 0 if the kernel finds the file under both names, because another node
        // has moved it between the two lookups (docs/semantics.md).
        let rename = |from, to| Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?);
        let result = match (self, on) {
            (Switch::Link, true) => std::os::unix::fs::symlink("nowhere", name),
            (Switch::Link, false) => std::fs::remove_file(name),
            (Switch::Rename, true) => rename(parked, name),
            (Switch::Rename, false) => rename(name, parked),
        };
        match result {
            Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => Ok(false),
            other => other.map(|()| true),
        }
    }
}

/// A line of a worker's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    /// The files are open.
    Ready,
    /// This node's lines from 1 up to `last` are synced in that log.
    Appended { log: String, last: u64 },
    /// The worker is about to turn the switch.
    Turning { switch: Switch, on: bool },
    /// That call has returned, and its change, if any, is synced.
    Turned { switch: Switch, changed: bool },
    /// The worker found its mailbox empty, wrote this number into it and synced it.
    Filled { number: u64 },
    /// The worker read this number from the mailbox of `node`, and is about to truncate it.
    Emptying { node: String, number: u64 },
    /// A call failed, and its thread stopped.
    Failed { doing: String, errno: Option<i32> },
}

pub(super) fn log_line(node: &str, number: u64) -> String {
    format!("{node} {number:012}\n")
}

/// The file that `node` fills and another node truncates.
pub(super) fn mailbox(node: &str) -> String {
    format!("mailbox-{node}")
}

/// The number in a mailbox.
pub(super) fn letter(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.try_into().ok()?)).filter(|number| *number > 0)
}

fn note(note: &Note) -> io::Result<()> {
    io::stdout().lock().write_all(format!("{}\n", serde_json::to_string(note)?).as_bytes())
}

/// Runs `load DIR NODE NEIGHBOUR PAUSE_MS` until standard input ends, or `overwrite FILE`.
///
/// # Errors
/// Wrong arguments, a file that cannot be opened, or a failed write of `overwrite`.
pub fn main(args: &[&str]) -> Result<()> {
    match args {
        ["load", dir, node, neighbour, pause_ms] => {
            load(dir.as_ref(), node, neighbour, Duration::from_millis(pause_ms.parse()?))
        }
        ["overwrite", file] => overwrite(file.as_ref()),
        _ => bail!("usage: csv-test-agent longevity load DIR NODE NEIGHBOUR PAUSE_MS | overwrite FILE"),
    }
}

/// One round of a thread; it gets the round's number, from 1.
type Round<'a> = Box<dyn FnMut(u64) -> io::Result<()> + Send + 'a>;

fn rounds<'a>(dir: &'a Path, node: &'a str, neighbour: &'a str) -> Result<Vec<(String, Round<'a>)>> {
    let open = |name: &str, append: bool| {
        let opened = File::options().read(true).write(true).append(append).open(dir.join(name));
        opened.with_context(|| format!("opening {name} in {}", dir.display()))
    };
    let mut rounds: Vec<(String, Round<'a>)> = Vec::new();
    for log in LOGS {
        let mut file = open(log, true)?;
        let append = move |number| {
            file.write_all(log_line(node, number).as_bytes())?;
            if number % APPENDS_PER_SYNC != 0 {
                return Ok(());
            }
            file.sync_all()?;
            note(&Note::Appended { log: log.into(), last: number })
        };
        rounds.push((format!("appending to {log}"), Box::new(append)));
    }
    for switch in Switch::ALL {
        let directory = File::open(dir)?;
        let turn = move |number| {
            let on = number % 2 == 1;
            note(&Note::Turning { switch, on })?;
            let changed = switch.turn(dir, on)?;
            if changed {
                directory.sync_all()?;
            }
            note(&Note::Turned { switch, changed })
        };
        rounds.push((format!("creating or removing the name \"{}\"", switch.name()), Box::new(turn)));
    }
    let (own, other) = (open(&mailbox(node), false)?, open(&mailbox(neighbour), false)?);
    let fill = move |number: u64| {
        if own.metadata()?.len() > 0 {
            return Ok(());
        }
        own.write_all_at(&number.to_le_bytes(), 0)?;
        own.sync_all()?;
        note(&Note::Filled { number })
    };
    rounds.push((format!("writing {}", mailbox(node)), Box::new(fill)));
    let empty = move |_| {
        let mut bytes = [0; 8];
        let read = other.read_at(&mut bytes, 0)?;
        let Some(number) = letter(&bytes[..read]) else { return Ok(()) };
        note(&Note::Emptying { node: neighbour.into(), number })?;
        other.set_len(0)?;
        other.sync_all()
    };
    rounds.push((format!("reading or truncating {}", mailbox(neighbour)), Box::new(empty)));
    Ok(rounds)
}

fn load(dir: &Path, node: &str, neighbour: &str, pause: Duration) -> Result<()> {
    let rounds = rounds(dir, node, neighbour)?;
    let stop = &AtomicBool::new(false);
    note(&Note::Ready)?;
    std::thread::scope(|scope| {
        for (doing, mut round) in rounds {
            scope.spawn(move || {
                for number in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    if let Err(error) = round(number) {
                        return note(&Note::Failed { doing, errno: error.raw_os_error() });
                    }
                    std::thread::sleep(pause);
                }
                Ok(())
            });
        }
        let ended = io::copy(&mut io::stdin(), &mut io::sink());
        stop.store(true, Ordering::Relaxed);
        ended.map(drop).context("reading standard input")
    })
}

/// Acts like a guest: submits the write that the LUN holds, waits for it, overwrites the same bytes and syncs.
fn overwrite(path: &Path) -> Result<()> {
    const PAGE: usize = 4096;
    let file =
        File::options().read(true).write(true).create_new(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut memory = vec![0; HELD_BYTES + 2 * PAGE];
    let start = memory.as_ptr().align_offset(PAGE);
    let buffer = &mut memory[start..start + HELD_BYTES + PAGE];
    for (what, pattern) in [("first", &[1; 16]), ("held", MARK), ("newer", NEWER)] {
        buffer[..HELD_BYTES].copy_from_slice(&pattern.repeat(HELD_BYTES / pattern.len()));
        // Two requests at once: the pattern, and a page after it.
        let written =
            aio::write(&file, buffer, 0, HELD_BYTES).with_context(|| format!("the {what} write"))?;
        ensure!(written == buffer.len(), "the {what} write was short: {written} bytes");
        if pattern != MARK {
            file.sync_all().with_context(|| format!("fsync after the {what} write"))?;
        }
    }
    Ok(())
}
