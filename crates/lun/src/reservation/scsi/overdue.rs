//! Limits the wait for a query without aborting it in the kernel.

use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The queries that nobody waits for any more, with their paths.
#[derive(Debug)]
pub(super) struct Overdue(Mutex<Vec<(PathBuf, JoinHandle<()>)>>);

impl Overdue {
    pub(super) const fn new() -> Overdue {
        Overdue(Mutex::new(Vec::new()))
    }

    /// Runs `query` in a thread. Returns `None` after `limit`, and immediately while an earlier query on `path` is overdue.
    pub(super) fn run<T: Send + 'static>(
        &self,
        path: &Path,
        limit: Duration,
        query: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<Option<T>> {
        {
            let mut overdue = self.0.lock();
            overdue.retain(|(_, thread)| !thread.is_finished());
            if overdue.iter().any(|(other, _)| other == path) {
                return Ok(None);
            }
        }
        let (sender, reply) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("scsi-query".into())
            .spawn(move || drop(sender.send(query())))?;
        Ok(reply.recv_timeout(limit).inspect_err(|_| self.0.lock().push((path.to_owned(), thread))).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_path_gets_no_second_query_until_the_first_returns() {
        let (overdue, long) = (Overdue::new(), Duration::from_secs(600));
        let (array, stall) = mpsc::channel::<()>();
        let (sda, sdb) = (Path::new("sda"), Path::new("sdb"));
        assert!(overdue.run(sda, Duration::ZERO, move || stall.recv()).unwrap().is_none());
        assert_eq!(overdue.run(sda, long, || 1).unwrap(), None);
        assert_eq!(overdue.run(sdb, long, || 2).unwrap(), Some(2));
        drop(array);
        while overdue.run(sda, long, || 3).unwrap().is_none() {
            std::thread::yield_now();
        }
    }
}
