//! Opens, continues, replays and closes the nodes' change logs.

use super::{Delegator, OpenLog, Slot};
use crate::backing::{Head, LogFile, is_device_error};
use crate::journal::ChangeLog;
use crate::request::{Call, Done, Fail};
use crate::state::{LogStage, wire_extent};
use csv_proto::change_log::{LOG_BYTES, LogId};
use csv_proto::{ChangeBatch, LayoutExtent, LogProgress, reply::Body};
use csv_types::NodeId;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A path may be back, or space may be free again, a moment later. A node repeats its batch after the same pause.
const TRIES_MAX: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Delegator {
    /// Takes over the logs of the previous coordinator. Call this before the grace period begins.
    pub(crate) fn load(self: &Arc<Self>) -> Result<(), Errno> {
        for (node, file) in self.fs.change_logs().all()? {
            let Some(head) = file.head()? else { continue };
            let slot = self.slot(node);
            let mut slot = slot.lock();
            self.state.lock().directories.set_applied(node, head.durable);
            if head.is_open {
                self.enter(node, &mut slot, (file, Vec::new()), head, LogStage::Inherited);
            } else {
                slot.closed = Some((head.log_id(), head.durable));
                slot.untidy = (!head.is_wiped).then_some((file, LOG_BYTES));
                self.sweep(node);
                self.tidy_soon(node);
            }
        }
        Ok(())
    }

    fn enter(
        &self,
        node: NodeId,
        slot: &mut Slot,
        (file, extents): (LogFile, Vec<LayoutExtent>),
        head: Head,
        stage: LogStage,
    ) {
        let (id, writable) = (head.log_id(), RwLock::new(Some(file.clone())));
        self.state.lock().directories.opened(node, id, stage);
        let changes = Mutex::new(ChangeLog::new(node, file, head));
        let log = OpenLog {
            id,
            extents,
            writable,
            changes,
            classes: Mutex::default(),
            failures: AtomicU32::new(0),
        };
        slot.open = Some(Arc::new(log));
    }

    /// The caller's log, which is opened if necessary. `None` if it is closed already, or an earlier one is still open.
    pub(super) fn open_for(
        &self,
        call: &Call,
        id: LogId,
        last_change: u64,
    ) -> Result<Option<Arc<OpenLog>>, Errno> {
        let (node, slot) = (call.at.node, self.slot(call.at.node));
        let mut slot = slot.lock();
        if slot.open.is_none() && slot.closed.is_none_or(|(closed, _)| closed != id) && !call.resent {
            self.tidy(node, &mut slot)?;
            let (file, extents) = self.fs.change_logs().prepare(node)?;
            let head = Head {
                id: id.into(),
                applied: last_change,
                durable: last_change,
                is_open: true,
                is_wiped: false,
            };
            file.set_head(&head)?;
            self.fs.commit()?;
            self.enter(
                node,
                &mut slot,
                (file, extents.iter().map(wire_extent).collect()),
                head,
                LogStage::Open,
            );
            let core = &mut *self.state.lock();
            core.directories.set_applied(node, last_change);
            if core.sessions.of_call(call.at).is_none() {
                core.abandon_log(node);
            }
        }
        Ok(slot.open.clone().filter(|log| log.id == id))
    }

    pub(super) async fn apply(
        self: &Arc<Self>,
        call: &Call,
        id: LogId,
        batch: ChangeBatch,
    ) -> Result<Done, Fail> {
        let node = call.at.node;
        let is_current = {
            let core = &mut *self.state.lock();
            // The node's open files must be known before any of them is deleted.
            if !core.sessions.of_call(call.at).ok_or(Errno::STALE)?.has_reclaimed && !batch.reclaim {
                return Err(Errno::AGAIN.into());
            }
            if batch.is_abandoned && core.directories.is_current(node, id) {
                core.abandon_log(node);
            }
            core.directories.is_current(node, id)
        };
        if let Some(log) = self.open_log(node).filter(|log| is_current && log.id == id)
            && let Some(progress) = self.advance(node, &log, &batch)?
        {
            return Ok(Body::Progress(progress).into());
        }
        self.directories.until(|table| (!table.is_abandoned(node)).then_some(())).await?;
        let durable = loop {
            if let Some(durable) = self.closed_at(node, id) {
                break durable;
            }
            // The first request for a grant has opened it meanwhile.
            self.state.lock().abandon_log(node);
            self.directories.until(|table| (!table.is_abandoned(node)).then_some(())).await?;
        };
        Ok(Body::Progress(LogProgress { applied: durable, durable, is_closed: true, is_full: false }).into())
    }

    /// The last durable change of a log, unless that is open.
    fn closed_at(&self, node: NodeId, id: LogId) -> Option<u64> {
        let slot = self.slot(node);
        let mut slot = slot.lock();
        // A late request for a grant must not open it.
        if slot.open.is_none() && slot.closed.is_none_or(|(closed, _)| closed != id) {
            slot.closed = Some((id, 0));
        }
        let durable = slot.closed.filter(|(closed, _)| *closed == id).map_or(0, |(_, durable)| durable);
        slot.open.as_ref().is_none_or(|log| log.id != id).then_some(durable)
    }

    /// `None` if the log is closed now.
    fn advance(
        self: &Arc<Self>,
        node: NodeId,
        log: &OpenLog,
        batch: &ChangeBatch,
    ) -> Result<Option<LogProgress>, Errno> {
        let (state, fs, changes) = (&*self.state, &*self.fs, &mut *log.changes.lock());
        if log.writable.read().is_none() {
            return Ok(None);
        }
        if let Err(errno) = changes.apply(state, fs, &batch.changes) {
            self.stop(node, log, changes, errno)?;
            return Ok(None);
        }
        log.failures.store(0, Ordering::Relaxed);
        if batch.close {
            return self.close(node, log, changes, Some(batch.used_bytes)).map(|()| None);
        }
        state.lock().directories.set_applied(node, changes.applied);
        if batch.checkpoint || !batch.returned.is_empty() {
            changes.checkpoint(state, fs, false)?;
            let returned = batch.returned.iter().filter_map(|file| csv_proto::file_id(Some(*file)).ok());
            state.lock().release_delegated(node, returned);
        }
        // Spares are made under that lock, and the next batch checks again.
        let stocks = log
            .classes
            .try_lock()
            .map(|all| Vec::from_iter(all.iter().filter_map(|(_, stock)| Some(stock.as_ref()?.dir))));
        let is_full = changes.has_used_credit
            || !stocks
                .into_iter()
                .flatten()
                .all(|dir| self.has_room(dir, super::grants::ROOM_BYTES - super::grants::CREDITS_BYTES));
        Ok(Some(LogProgress {
            applied: changes.applied,
            durable: changes.durable,
            is_closed: false,
            is_full,
        }))
    }

    /// Closes a log whose next change has failed, unless another attempt may succeed. Later changes may rest on it, so none is applied.
    fn stop(
        self: &Arc<Self>,
        node: NodeId,
        log: &OpenLog,
        changes: &mut ChangeLog,
        errno: Errno,
    ) -> Result<(), Errno> {
        let may_pass = is_device_error(errno)
            || matches!(errno, Errno::NOMEM | Errno::MFILE | Errno::NFILE | Errno::NOSPC | Errno::DQUOT);
        if may_pass && log.failures.fetch_add(1, Ordering::Relaxed) < TRIES_MAX {
            return Err(errno);
        }
        self.fs.damage().note(errno.raw_os_error());
        self.close(node, log, changes, None)?;
        let text = format!(
            "the last changes that {} has made to files on {} are lost, because one of them failed with: {errno}. Check the \
             files that were being copied, unpacked or deleted there, and run `csvctl volume check`",
            self.state.events.node_name(node),
            self.state.options.volume_name
        );
        self.state.events.report("changes-lost", text);
        Ok(())
    }

    /// `used_bytes` is known only if the node has sent all its changes.
    fn close(
        self: &Arc<Self>,
        node: NodeId,
        log: &OpenLog,
        changes: &mut ChangeLog,
        used_bytes: Option<u64>,
    ) -> Result<(), Errno> {
        changes.checkpoint(&self.state, &self.fs, true)?;
        let file = log.writable.write().take();
        log.classes.lock().clear();
        // The node may have a spare open under a name that is lost, and must not get a layout for it.
        if used_bytes.is_none() {
            self.sweep(node);
        }
        let untidy = file.map(|file| (file, used_bytes.unwrap_or(LOG_BYTES)));
        let slot = self.slot(node);
        let mut slot = slot.lock();
        *slot = Slot { open: None, closed: Some((log.id, changes.durable)), untidy };
        let core = &mut *self.state.lock();
        core.log_closed(node);
        core.directories.set_applied(node, changes.durable);
        self.tidy_soon(node);
        Ok(())
    }

    /// Applies what is in an abandoned log, and closes it.
    pub(crate) async fn replay(self: &Arc<Self>, node: NodeId) {
        while let Err(errno) = self.try_replay(node) {
            tracing::warn!(%node, %errno, "cannot replay a change log yet");
            self.state.pool.sleep_until(Instant::now() + RETRY_PAUSE).await;
        }
    }

    fn try_replay(self: &Arc<Self>, node: NodeId) -> Result<(), Errno> {
        let Some(log) = self.open_log(node) else { return Ok(()) };
        let changes = &mut *log.changes.lock();
        if log.writable.read().is_none() || !self.state.lock().directories.is_abandoned(node) {
            return Ok(());
        }
        match changes.replay(&self.state, &self.fs) {
            Ok(count) => {
                self.close(node, &log, changes, None)?;
                let text = format!(
                    "{count} changes that {} had logged are replayed",
                    self.state.events.node_name(node)
                );
                self.state.events.report("changes-replayed", text);
                Ok(())
            }
            Err(errno) => self.stop(node, &log, changes, errno),
        }
    }

    fn sweep(&self, node: NodeId) {
        if let Err(error) = self.fs.change_logs().sweep(node) {
            tracing::warn!(%error, %node, "cannot remove the spare files of a change log");
        }
    }

    fn tidy_soon(self: &Arc<Self>, node: NodeId) {
        let me = self.clone();
        self.state.pool.spawn(async move {
            if let Err(error) = me.tidy(node, &mut me.slot(node).lock()) {
                tracing::warn!(%error, %node, "cannot wipe a change log; that is repeated before its next use");
            }
        });
    }

    /// Removes what a closed log has left.
    fn tidy(&self, node: NodeId, slot: &mut Slot) -> Result<(), Errno> {
        let Some((file, used_bytes)) = &slot.untidy else { return Ok(()) };
        self.fs.change_logs().sweep(node)?;
        file.wipe(*used_bytes)?;
        file.head()?.map_or(Ok(()), |head| file.set_head(&Head { is_wiped: true, ..head }))?;
        slot.untidy = None;
        Ok(())
    }

    /// For fsync and syncfs.
    pub(crate) fn make_durable(&self, node: NodeId, number: u64) -> Result<(), Errno> {
        let Some(log) = self.open_log(node).filter(|_| number > 0) else { return Ok(()) };
        let changes = &mut *log.changes.lock();
        if changes.durable >= number { Ok(()) } else { changes.checkpoint(&self.state, &self.fs, false) }
    }
}
