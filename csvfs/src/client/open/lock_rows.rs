//! Whose locks they are, in words: for `csvctl volume locks` and for the event of a lost one.

use super::OpenFiles;
use crate::programs::{self, OpenBy};
use csv_proto as proto;
use csv_types::FileId;
use csv_types::admin::LockRow;
use std::collections::BTreeMap;

/// Rows that one answer has at most.
const ROWS_MAX: usize = 8192;
/// `F_WRLCK`.
const WRITE: u32 = 1;
/// From here on a range has no end: `OFFSET_MAX` of the kernel.
const END_MAX: u64 = u64::MAX >> 1;

/// A program that holds a lock, or waits for one.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) pid: u32,
    /// Empty when the process has ended.
    pub(crate) program: String,
    pub(crate) path: String,
}

impl OpenFiles {
    /// Locks that programs of this node hold and wait for.
    pub(crate) fn lock_rows(&self, node_name: &str) -> Vec<LockRow> {
        let open = programs::open_files(&self.mount_point.path());
        let held = self.locks.replay().into_iter().map(|lock| (lock, false));
        let waiting = self.chan.lock_waits().into_iter().map(|lock| (lock, true));
        let row = |(set, waits): (proto::SetLock, bool)| {
            let (file, lock) = (
                proto::file_id(set.file).ok()?,
                set.lock.filter(|lock| lock.start != proto::PAGE_RIGHT_BYTE)?,
            );
            let opened = self.openers(&self.locks.handles(file, set.flock, set.owner));
            let Holder { pid, program, path } = holder(&open, file, &[&[lock.pid][..], &opened].concat());
            Some(LockRow {
                file: path,
                inode: file.ino,
                node: node_name.to_owned(),
                pid,
                program,
                flock: set.flock,
                exclusive: lock.r#type == WRITE,
                start: lock.start,
                end: Some(lock.end).filter(|end| *end < END_MAX),
                waits,
            })
        };
        held.chain(waiting).take(ROWS_MAX).filter_map(row).collect()
    }
}

/// The process to name for a lock: whoever took it, unless that has ended as flock(1) does, which leaves the lock to the shell.
pub(crate) fn holder(open: &BTreeMap<u64, Vec<OpenBy>>, file: FileId, processes: &[u32]) -> Holder {
    let open = open.get(&file.ino).map_or(&[][..], Vec::as_slice);
    let candidates = processes.iter().copied().chain(open.iter().map(|by| by.pid));
    let alive = candidates.map(|pid| (pid, programs::name(pid))).find(|(_, name)| !name.is_empty());
    let (pid, program) = alive.unwrap_or_else(|| (processes.first().copied().unwrap_or(0), String::new()));
    let path = open.first().map_or_else(|| format!("inode {}", file.ino), |by| by.path.clone());
    Holder { pid, program, path }
}
