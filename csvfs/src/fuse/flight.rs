//! The I/O of the hot path that one thread has on the LUN, through an io_uring of its own.

use super::ends::Ends;
use super::hot::Hot;
use csv_lun::{AlignedBuf, Lun, LunError, Ring, RingIo};
use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// I/Os in flight at once, at most: as many as the kernel sends by itself, see [`super::fs`].
const RING_ENTRIES: u32 = 1024;
/// Answers in a row, at most. The requests that programs make upon them are taken before the next ones, so
/// that the LUN has work.
const ANSWERS_MAX: usize = 8;

/// From this size on an I/O is submitted and answered by itself and not with its batch, in bytes: copying its data takes
/// as long as the LUN needs for it, and the LUN should have something to do meanwhile.
pub(super) const LARGE_BYTES: usize = 128 << 10;

/// It may be used only by the thread that made it. Without a ring everything goes the blocking way.
#[derive(Debug, Default)]
pub(super) struct Flight {
    ring: Option<Ring>,
    jobs: Vec<Option<Hot>>,
    free_jobs: Vec<usize>,
    /// These are finished, and not answered yet.
    done: VecDeque<RingIo>,
}

impl Flight {
    pub(super) fn new(lun: Arc<Lun>) -> Flight {
        let ring = Ring::new(lun, RING_ENTRIES).inspect_err(
            |error| tracing::warn!(%error, "io_uring is unavailable: direct I/O performance is reduced"),
        );
        Flight { ring: ring.ok(), ..Flight::default() }
    }

    /// I/Os that are not answered yet.
    pub(super) fn len(&self) -> usize {
        self.jobs.len() - self.free_jobs.len()
    }

    /// What is readable when an I/O has finished, if there is one to wait for.
    pub(super) fn waits_for(&self) -> Option<BorrowedFd<'_>> {
        self.ring.as_ref().filter(|ring| ring.in_flight() > 0).map(AsFd::as_fd)
    }

    /// Queues an I/O for the next submission.
    pub(super) fn push(&mut self, mut hot: Hot, ends: &Ends) {
        let Some(ring) = self.ring.as_mut().filter(|ring| ring.has_room()) else { return ends.redo(hot) };
        let slot = self.free_jobs.pop().unwrap_or_else(|| {
            self.jobs.push(None);
            self.jobs.len() - 1
        });
        let buf = std::mem::replace(&mut hot.buf, AlignedBuf::new(0));
        let pushed = match hot.write {
            true => ring.write(slot as u64, buf, hot.block_len, hot.place.clone()),
            false if hot.len < LARGE_BYTES => {
                let forward = ends.slow.device.forward(hot.unique, hot.skip..hot.skip + hot.len);
                ring.read_and_forward(slot as u64, buf, hot.block_len, hot.place.clone(), forward)
            }
            false => ring.read(slot as u64, buf, hot.block_len, hot.place.clone()),
        };
        match pushed {
            Ok(()) => self.jobs[slot] = Some(hot),
            Err(refused) => {
                self.free_jobs.push(slot);
                hot.buf = refused.buf;
                tracing::debug!(error = %refused.error, "not taken by the ring");
                ends.redo(hot);
            }
        }
    }

    pub(super) fn submit(&mut self) {
        // What is not taken now stays queued for `complete`.
        if let Some(Err(error)) = self.ring.as_mut().map(Ring::submit) {
            tracing::debug!(%error, "io_uring does not take more now");
        }
    }

    /// Submits what is queued and gives some of what is over to `finish`. True when something was.
    pub(super) fn complete(&mut self, mut finish: impl FnMut(Hot, Result<(), LunError>)) -> bool {
        let Some(ring) = &mut self.ring else { return false };
        if let Err(error) = ring.completions(&mut self.done) {
            tracing::error!(%error, "io_uring");
        }
        let any = !self.done.is_empty();
        for io in std::iter::from_fn(|| self.done.pop_front()).take(ANSWERS_MAX) {
            let slot = usize::try_from(io.token).unwrap_or(usize::MAX);
            if let Some(hot) = self.jobs.get_mut(slot).and_then(Option::take) {
                self.free_jobs.push(slot);
                let is_large = hot.len >= LARGE_BYTES;
                finish(Hot { buf: io.buf, is_answered: io.is_forwarded, ..hot }, io.result);
                if is_large {
                    break;
                }
            }
        }
        any
    }

    /// Waits until everything is answered.
    pub(super) fn drain(&mut self, ends: &Ends) {
        while self.len() > 0 {
            if let Some(ring) = self.ring.as_mut().filter(|_| self.done.is_empty()) {
                let _ = ring.wait();
            }
            self.complete(|hot, result| {
                ends.finish(hot, result);
            });
        }
    }
}
