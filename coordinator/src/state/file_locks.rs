//! One lock per file: exclusive for changes of size, allocation or names; shared for buffered I/O and opens.

use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Has an entry only while a lock is held or waited for.
#[derive(Debug, Default, Clone)]
pub(crate) struct FileLocks(Arc<Mutex<HashMap<FileId, Arc<RwLock<()>>>>>);

#[derive(Debug)]
pub(crate) struct Locked<G> {
    held: Option<G>,
    locks: FileLocks,
    file: FileId,
}

pub(crate) type Exclusive = Locked<OwnedRwLockWriteGuard<()>>;
pub(crate) type Shared = Locked<OwnedRwLockReadGuard<()>>;

impl<G> Drop for Locked<G> {
    fn drop(&mut self) {
        drop(self.held.take());
        let mut all = self.locks.0.lock();
        if all.get(&self.file).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            all.remove(&self.file);
        }
    }
}

impl FileLocks {
    pub(crate) async fn exclusive(&self, file: FileId) -> Exclusive {
        Locked { held: Some(self.lock_of(file).write_owned().await), locks: self.clone(), file }
    }

    pub(crate) async fn shared(&self, file: FileId) -> Shared {
        Locked { held: Some(self.lock_of(file).read_owned().await), locks: self.clone(), file }
    }

    pub(crate) fn lock_of(&self, file: FileId) -> Arc<RwLock<()>> {
        Arc::clone(self.0.lock().entry(file).or_default())
    }
}
