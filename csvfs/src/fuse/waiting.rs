//! Reads, writes and syncs that wait in a thread, and whether their programs still want them.
//!
//! The kernel tells of no signal for asynchronous I/O (libaio, io_uring), and yet a program that is killed cannot end before that I/O
//! is answered. A node that was cut off waits for the end of its guests, and their I/O waits for the node. So csvfs looks by itself.

use crate::client::VolumeClient;
use crate::client::channel::{Caller, Signal};
use crate::programs;
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A killed program waits about this long for its I/O.
const LOOK: Duration = Duration::from_millis(250);

/// The requests that wait. The pools of threads bound their number.
#[derive(Debug)]
pub(super) struct Waiting {
    client: Arc<VolumeClient>,
    /// `None` while no thread watches.
    by_asker: Mutex<Option<HashMap<Asker, Requests>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Asker {
    Thread(u32),
    /// An asynchronous fdatasync comes from a thread of the kernel, and only its file says whose it is.
    DataSync {
        thread: u32,
        ino: u64,
    },
    /// The file is attached as a disk.
    Disk,
}

#[derive(Debug, Clone)]
struct Requests {
    program: Program,
    numbers: HashSet<u64>,
}

impl Waiting {
    pub(super) fn new(client: Arc<VolumeClient>) -> Arc<Waiting> {
        Arc::new(Waiting { client, by_asker: Mutex::default() })
    }

    /// Does the work for a read or a write, and interrupts it when its program is ending.
    pub(super) fn during<T>(self: &Arc<Self>, caller: Caller, file: FileId, work: impl FnOnce() -> T) -> T {
        self.run(caller.request, Asker::Thread(caller.pid), file, work)
    }

    /// The same for fdatasync(2).
    pub(super) fn during_data_sync<T>(
        self: &Arc<Self>,
        caller: Caller,
        file: FileId,
        work: impl FnOnce() -> T,
    ) -> T {
        self.run(caller.request, Asker::DataSync { thread: caller.pid, ino: file.ino }, file, work)
    }

    fn run<T>(self: &Arc<Self>, request: u64, asker: Asker, file: FileId, work: impl FnOnce() -> T) -> T {
        let asker = if self.client.attached.has(file) { Asker::Disk } else { asker };
        self.add(request, asker);
        let outcome = work();
        if let Some(requests) = self.by_asker.lock().as_mut().and_then(|all| all.get_mut(&asker)) {
            requests.numbers.remove(&request);
        }
        outcome
    }

    fn add(self: &Arc<Self>, request: u64, asker: Asker) {
        let mut all = self.by_asker.lock();
        if all.is_none() {
            let waiting = self.clone();
            if let Err(error) =
                std::thread::Builder::new().name("waiting".into()).spawn(move || waiting.watch())
            {
                return tracing::error!(%error, "cannot start a thread");
            }
        }
        let new = || Requests { program: Program::of(asker), numbers: HashSet::new() };
        all.get_or_insert_default().entry(asker).or_insert_with(new).numbers.insert(request);
    }

    fn watch(&self) {
        loop {
            std::thread::sleep(LOOK);
            let Some(all) = self.still_waiting() else { return };
            let unwanted = all.into_iter().filter(|requests| requests.program.is_ending(&self.client));
            for request in unwanted.flat_map(|requests| requests.numbers) {
                self.client.interrupt(request, Signal::Fatal);
            }
        }
    }

    /// Ends the watch when no request waits.
    fn still_waiting(&self) -> Option<Vec<Requests>> {
        let mut all = self.by_asker.lock();
        all.as_mut()?.retain(|_, requests| !requests.numbers.is_empty());
        all.take_if(|all| all.is_empty());
        Some(all.as_ref()?.values().cloned().collect())
    }
}

/// Who waits. It is found out at once, since all threads but one are gone when a killed process waits for its I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    /// The kernel asks by itself, or for a program that csvfs cannot see.
    Unseen,
    Process(u32),
    /// One of those who have the file with this inode number open.
    Opener(u64),
    /// A guest behind a loop device.
    Guest,
    /// The thread had ended before its request was seen. Its process may go on.
    UnknownSince(Instant),
}

impl Program {
    fn of(asker: Asker) -> Program {
        match asker {
            Asker::Disk => Program::Guest,
            // In a namespace of processes the kernel's threads have no number.
            Asker::DataSync { thread, ino } if thread == 0 || programs::is_of_kernel(thread) => {
                Program::Opener(ino)
            }
            Asker::Thread(0) => Program::Unseen,
            Asker::Thread(thread) | Asker::DataSync { thread, .. } => programs::with_starters(thread)
                .next()
                .map_or_else(|| Program::UnknownSince(Instant::now()), Program::Process),
        }
    }

    fn is_ending(self, client: &VolumeClient) -> bool {
        match self {
            Program::Unseen => false,
            Program::Process(process) => programs::is_ending(process),
            // To look at all processes is worth it only while the node waits for their end.
            Program::Opener(ino) => {
                let openers =
                    || programs::open_files(&client.mount_point.path()).remove(&ino).unwrap_or_default();
                client.lease.is_suspended() && openers().iter().all(|opener| programs::is_ending(opener.pid))
            }
            // Nobody sees whether it was killed. Its direct table would fail too.
            Program::Guest => client.lease.is_suspended(),
            Program::UnknownSince(since) => since.elapsed() >= client.op_timeout,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_belongs_to_the_process_of_its_thread_where_that_can_be_seen() {
        let me = std::process::id();
        assert_eq!(Program::of(Asker::Thread(me)), Program::Process(me));
        assert_eq!(Program::of(Asker::DataSync { thread: me, ino: 12 }), Program::Process(me));
        assert_eq!(Program::of(Asker::DataSync { thread: 0, ino: 12 }), Program::Opener(12));
        assert!(matches!(Program::of(Asker::Thread(u32::MAX)), Program::UnknownSince(_)));
    }
}
