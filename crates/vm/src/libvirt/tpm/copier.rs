//! Copies each change of a TPM's working copy to the state file. It has its own thread, because the resource is not polled
//! during a long operation such as a migration.

use super::files::{StateFile, WorkingCopy};
use csv_resource_api::api::{Context, EventLevel};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
const FLUSH_LIMIT: Duration = Duration::from_secs(10);

type Reply = Sender<Result<(), String>>;

/// Dropping it stops the thread, and cancels a write that waits for the volume.
#[derive(Debug)]
pub(super) struct Copier(Arc<Sender<Reply>>);

impl Copier {
    pub(super) fn start(context: Context, from: WorkingCopy, to: PathBuf) -> Result<Copier, String> {
        let (sender, flushes) = channel();
        let sender = Arc::new(sender);
        let worker = Worker { from, to, owner: Arc::downgrade(&sender), latest: None, stored: None };
        let spawned =
            std::thread::Builder::new().name("tpm".into()).spawn(move || worker.run(&context, &flushes));
        spawned
            .map(|_| Copier(sender))
            .map_err(|error| format!("cannot start a thread to store the TPM state: {error}"))
    }

    /// Waits until the current state is durable.
    pub(super) fn flush(&self) -> Result<(), String> {
        let (reply, replied) = channel();
        let result = self.0.send(reply).ok().and_then(|()| replied.recv_timeout(FLUSH_LIMIT).ok());
        result.ok_or_else(|| {
            format!("the volume did not store the TPM state within {} s", FLUSH_LIMIT.as_secs())
        })?
    }
}

struct Worker {
    from: WorkingCopy,
    to: PathBuf,
    owner: Weak<Sender<Reply>>,
    /// Kept for a retry, since libvirt may delete the working copy.
    latest: Option<Vec<u8>>,
    stored: Option<Vec<u8>>,
}

impl Worker {
    fn is_wanted(&self) -> bool {
        self.owner.strong_count() > 0
    }

    fn run(mut self, context: &Context, flushes: &Receiver<Reply>) {
        let mut is_failing = false;
        loop {
            let flush = flushes.recv_timeout(if is_failing { RETRY } else { POLL });
            if matches!(flush, Err(RecvTimeoutError::Disconnected)) || !self.is_wanted() {
                return;
            }
            let result = self.copy();
            match &result {
                Err(why) if !is_failing && self.is_wanted() => context.event(
                    EventLevel::Warning,
                    &format!(
                        "{why}; check the volume, because a failover would lose the TPM's latest changes"
                    ),
                ),
                Ok(()) if is_failing => {
                    context.event(EventLevel::Info, "the TPM state on the volume is current again")
                }
                Ok(()) | Err(_) => {}
            }
            is_failing = result.is_err();
            // The caller may have timed out.
            let _ = flush.map(|reply| reply.send(result));
        }
    }

    fn copy(&mut self) -> Result<(), String> {
        self.latest = self.from.read()?.or(self.latest.take());
        let Some(state) = self.latest.as_ref().filter(|_| self.latest != self.stored) else { return Ok(()) };
        let file = StateFile::at(&self.to)?;
        // After a failed write, the contents of the file are unknown.
        if self.stored.take().is_none() {
            file.revoke_writes()?;
        }
        file.write(state, || self.is_wanted())?;
        self.stored = Some(state.clone());
        Ok(())
    }
}
