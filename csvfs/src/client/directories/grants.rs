//! Requests directories and spares, and answers recalls.
//!
//! Replies are entered in the receiving thread, so that no recall can overtake its grant.

use super::tree::StockKey;
use super::{Directories, State, directory_call};
use csv_proto::change_log::LogId;
use csv_proto::directory_call::Kind;
use csv_proto::{ChangeBatch, DirectoryGet, DirectoryRecall, Reply, file_id, reply::Body};
use csv_types::FileId;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use std::time::Instant;

impl Directories {
    /// Counts a change that lacks the delegation of this directory. Returns true if it should wait for that.
    pub(super) fn wants(&self, state: &mut State, dir: FileId) -> bool {
        let is_closing = state.log.as_ref().is_some_and(|log| log.tree.is_none());
        let is_root = self.inodes.get(crate::client::inode::ROOT).is_some_and(|root| root.file == dir);
        // A call that is still on its way would take a new grant for the one under which it was sent.
        if is_closing
            || is_root
            || state.busy.contains_key(&dir)
            || state.tree().is_some_and(|tree| tree.get(dir).is_some())
        {
            return false;
        }
        let (bytes, has_log) = (
            self.meta.attr(dir).map_or(0, |attr| attr.size),
            state.log.as_ref().is_some_and(|log| !log.extents.is_empty()),
        );
        state.demand.count(dir, bytes, has_log, Instant::now())
    }

    pub(super) fn request_directory(&self, state: &mut MutexGuard<'_, State>, dir: FileId) {
        if state.log.is_none()
            && let Err(error) = self.open(state)
        {
            tracing::warn!(%error, "cannot open a change log, so changes of small files are slow");
            return state.demand.pause(Instant::now());
        }
        let Some(log) = state.log.as_mut().filter(|log| !log.requested.contains(&dir)) else { return };
        log.requested.insert(dir);
        let (id, get) = (log.id, DirectoryGet { dir: Some(dir.into()), last_change: log.backlog.last() });
        self.request(state, id, Kind::Get(get), move |state, reply| {
            let Some(log) = state.log(id) else { return };
            log.requested.remove(&dir);
            match (&reply.body, &mut log.tree) {
                (Some(Body::Directory(grant)), Some(tree)) => {
                    tree.enter(dir, grant);
                    log.extents = grant.log.as_slice().into();
                }
                _ if reply.errno == Errno::NOSYS.raw_os_error() => state.demand.pause(Instant::now()),
                _ => state.demand.refused(dir, Instant::now()),
            }
        });
    }

    /// Requests more spares if they are running out.
    pub(super) fn restock(&self, state: &mut MutexGuard<'_, State>, key: StockKey) {
        let Some((id, get)) =
            state.log.as_mut().and_then(|log| Some((log.id, log.tree.as_mut()?.restock(key)?)))
        else {
            return;
        };
        self.request(state, id, Kind::Spares(get), move |state, reply| {
            let spares =
                if let Some(Body::Spares(granted)) = reply.body { granted.spares } else { Vec::new() };
            state
                .log(id)
                .and_then(|log| log.tree.as_mut())
                .into_iter()
                .zip([spares])
                .for_each(|(tree, spares)| tree.restocked(get, spares));
        });
    }

    /// Releases the lock while it sends.
    fn request(
        &self,
        state: &mut MutexGuard<'_, State>,
        id: LogId,
        kind: Kind,
        enter: impl FnOnce(&mut State, Reply) + Send + 'static,
    ) {
        let me = self.me.clone();
        let done = move |outcome: Result<Reply, Errno>| {
            let Some(me) = me.upgrade() else { return };
            let state = &mut *me.state.lock();
            match outcome {
                Ok(reply) if state.log(id).is_some() => enter(state, reply),
                Ok(_) => me.abandon(&id),
                // It may have been granted.
                Err(_) if state.log(id).is_some() => me.begin_close(state),
                Err(_) => {}
            }
            me.progress.notify_all();
        };
        MutexGuard::unlocked(state, || self.chan.start_unrouted(directory_call(&id, kind), Box::new(done)));
    }

    /// Has the coordinator close a log that this node does not have, as when a late request has opened it again.
    fn abandon(&self, id: &[u8]) {
        let batch = ChangeBatch { is_abandoned: true, ..ChangeBatch::default() };
        self.chan.start_unrouted(directory_call(id, Kind::Apply(batch)), Box::new(drop));
    }

    pub(crate) fn recalled(&self, recall: &DirectoryRecall) {
        let state = &mut *self.state.lock();
        let Some(log) = state.log.as_mut().filter(|log| log.id[..] == recall.log) else {
            return self.abandon(&recall.log);
        };
        match file_id(recall.file) {
            Ok(file) if log.tree.as_ref().is_some_and(|tree| tree.get(file).is_some()) => {
                self.give_back(log, file);
                state.demand.refused(file, Instant::now());
            }
            // It is being returned, or it was deleted. A second return could end a later grant.
            Ok(_) => {
                log.backlog.request_checkpoint();
                self.to_send.notify_one();
            }
            Err(_) => self.begin_close(state),
        }
    }
}
