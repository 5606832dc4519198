//! Writes the changes to this node's log on the LUN. If that fails, a checkpoint takes its place.

use super::{Directories, State};
use crate::client::channel::Caller;
use csv_proto::LayoutExtent;
use csv_proto::change_log::{self, LogId};
use csv_types::LunOffset;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use std::time::{Duration, Instant};

/// An unlink or a change of attributes is written this long after its reply, together with those that have followed.
const WRITE_AFTER: Duration = Duration::from_millis(4);
/// No change is acknowledged while an unwritten one is older than this.
pub(super) const UNLOGGED_LIMIT: Duration = Duration::from_millis(10);
/// How often a caller that waits checks whether its process was killed.
const KILLED_CHECK: Duration = Duration::from_millis(100);

impl Directories {
    pub(super) fn log_until_closed(&self, id: LogId) {
        let mut state = self.state.lock();
        while let Some(log) = state.log(id) {
            match log.backlog.unsafe_since() {
                None => self.to_log.wait(&mut state),
                Some(since) if since.elapsed() < WRITE_AFTER => {
                    _ = self.to_log.wait_until(&mut state, since + WRITE_AFTER)
                }
                Some(_) => {
                    let last = log.backlog.last();
                    let _checked_by_the_next_round = self.secure(&mut state, Caller::default(), id, last);
                }
            }
        }
    }

    /// Waits until the changes up to `number` survive this node. Fails with EIO if they are lost, or it is not known in time.
    pub(super) fn secure(
        &self,
        state: &mut MutexGuard<'_, State>,
        caller: Caller,
        id: LogId,
        number: u64,
    ) -> Result<(), Errno> {
        let (deadline, mut may_write) = (Instant::now() + self.chan.timeout(caller), true);
        while state.log(id).is_some_and(|log| log.backlog.safe() < number) {
            if may_write {
                may_write = MutexGuard::unlocked(state, || self.write_next(id, number));
                if let Some(log) = state.log(id).filter(|_| !may_write) {
                    log.backlog.request_checkpoint();
                    self.to_send.notify_one();
                }
            } else if self.chan.is_killed(caller) {
                return Err(Errno::INTR);
            } else if Instant::now() >= deadline {
                return Err(Errno::IO);
            } else {
                self.progress.wait_for(state, KILLED_CHECK);
            }
        }
        if state.lost.contains(&number) { Err(Errno::IO) } else { Ok(()) }
    }

    /// Writes the next batch, unless another thread has written change `number` meanwhile. Returns false if that is not possible.
    fn write_next(&self, id: LogId, number: u64) -> bool {
        // The other write may hang on a path that the coordinator does not need.
        let Some(_writing) = self.writing.try_lock_for(10 * KILLED_CHECK) else { return false };
        let changes = self
            .state
            .lock()
            .log(id)
            .filter(|log| log.backlog.safe() < number)
            .map(|log| log.backlog.unlogged());
        let Some((last, changes)) = changes.and_then(|changes| Some((changes.last()?.number, changes)))
        else {
            return true;
        };
        let (blocks, tenure) = (change_log::encode(id, changes), self.chan.tenure());
        let place =
            |log: &mut super::Log| Some((log.extents.clone(), log.backlog.place(last, blocks.len() as u64)?));
        let Some((extents, offset)) = self.state.lock().log(id).and_then(place) else { return false };
        // After the lease, the log may have been replayed already.
        let is_own = || self.lease.lasts() && self.chan.tenure() == tenure;
        let is_written = is_own() && self.write(id, &extents, offset, &blocks) && is_own();
        if let Some(log) = self.state.lock().log(id).filter(|_| is_written) {
            log.backlog.logged(last);
            // A change that was made during this write has woken nobody.
            if log.backlog.unsafe_since().is_some() {
                self.to_log.notify_one();
            }
        }
        is_written
    }

    fn write(&self, id: LogId, extents: &[LayoutExtent], offset: u64, blocks: &[u8]) -> bool {
        if let Some(coordinator) = self.path.reach.owner() {
            return coordinator.write_change_log(id, offset, blocks).is_ok();
        }
        let Some(lun) = self.modes.lun().filter(|_| self.modes.is_direct() && self.path.reach.is_device())
        else {
            return false;
        };
        let (mut offset, mut rest) = (offset, blocks);
        for extent in extents {
            let Some(skip) =
                offset.checked_sub(extent.file_offset).filter(|skip| *skip < extent.len && !rest.is_empty())
            else {
                continue;
            };
            let len = rest.len().min(usize::try_from(extent.len - skip).unwrap_or(usize::MAX));
            let mut buf = self.blocks.bufs.get(len);
            buf[..len].copy_from_slice(&rest[..len]);
            if let Err(error) = lun.write_at(&buf, len, LunOffset(extent.lun_offset + skip)) {
                let _a_checkpoint_follows = self.path.direct_failed(&error, false);
                return false;
            }
            (offset, rest) = (offset + len as u64, &rest[len..]);
        }
        rest.is_empty()
    }
}
