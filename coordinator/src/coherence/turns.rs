//! Limits the background work of cloning and freeing.

use std::sync::Arc;
use tokio::sync::Semaphore;

/// Concurrent steps of background work. More would take the threads and the journal from calls.
const STEPS_MAX: usize = 4;

#[derive(Clone)]
pub(crate) struct Turns(Arc<Semaphore>);

impl Turns {
    pub(super) fn new() -> Turns {
        Turns(Semaphore::new(STEPS_MAX).into())
    }

    /// Runs one step of cloning or freeing a file. Steps start in the order of their arrival.
    pub(crate) async fn in_turn<T>(&self, step: impl FnOnce() -> T) -> T {
        let _turn = self.0.acquire().await;
        step()
    }

    /// Keeps all steps waiting, as a file of any size would.
    #[cfg(test)]
    pub(crate) fn suspend(&self) -> tokio::sync::OwnedSemaphorePermit {
        self.0.clone().try_acquire_many_owned(STEPS_MAX.try_into().unwrap()).unwrap()
    }
}
