//! This node's copy of the database. Only Raft changes it. An entry that cannot be decoded comes from a newer csvd, and stops the voter by
//! a panic, because this copy would diverge.

use csv_cluster::db::{ClusterDb, Envelope, encode_answer};
use csv_raft::StateMachine;
use parking_lot::{RwLock, RwLockReadGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(crate) struct Db {
    inner: Arc<RwLock<ClusterDb>>,
    version: watch::Sender<u64>,
    /// The index of the last command that was applied. Raft's metrics show it only after the command was acknowledged.
    last_command: Arc<AtomicU64>,
}

impl Db {
    pub(crate) fn new() -> Db {
        Db { inner: Arc::default(), version: watch::Sender::new(0), last_command: Arc::default() }
    }

    /// Hold it briefly, because the log waits. It is recursive: an ordinary second `read` would deadlock with a waiting command.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, ClusterDb> {
        self.inner.read_recursive()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    pub(crate) fn last_command(&self) -> u64 {
        self.last_command.load(Ordering::Acquire)
    }

    fn changed(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    /// Returns false if the condition does not hold within the limit.
    pub(crate) async fn wait_until(&self, limit: Duration, holds: impl Fn(&ClusterDb) -> bool) -> bool {
        let (mut changes, deadline) = (self.changes(), tokio::time::Instant::now() + limit);
        while !holds(&self.read()) {
            if tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
                return false;
            }
        }
        true
    }
}

#[derive(Debug)]
pub(crate) struct Applier(pub(crate) Db);

impl StateMachine for Applier {
    fn apply(&mut self, index: u64, command: &[u8]) -> Vec<u8> {
        let envelope = match Envelope::decode(command) {
            Ok(envelope) => envelope,
            Err(error) => panic!("log entry {index}: {error}"),
        };
        let answer = self.0.inner.write().apply(&envelope);
        self.0.changed();
        self.0.last_command.store(index, Ordering::Release);
        encode_answer(&answer)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.read().encode_snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        let db = ClusterDb::decode_snapshot(snapshot).map_err(|error| error.to_string())?;
        *self.0.inner.write() = db;
        self.0.changed();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn a_reader_may_read_again_while_a_command_waits_for_him() {
        let db = Db::new();
        let first = db.read();
        let mut machine = Applier(db.clone());
        let snapshot = first.encode_snapshot();
        let command = std::thread::spawn(move || machine.restore(&snapshot));
        while db.inner.try_read().is_some() {
            std::thread::yield_now();
        }
        let (done, over) = mpsc::channel();
        std::thread::scope(|threads| {
            threads.spawn(|| done.send(db.read().initialised()));
            let again = over.recv_timeout(Duration::from_secs(10));
            drop(first);
            assert_eq!(again, Ok(false));
        });
        command.join().unwrap().unwrap();
    }
}
