//! What another node was told is done stays done, whatever becomes of this node: names and attributes that a call of another
//! node changed are on the disk before it is answered. Else that node would go on with files that a power cut here has
//! undone, and its next call would fail. So it is with sizes that are committed: what lies in front of them is on
//! the LUN already, and the node that wrote it may have given up its right to tell them again.
//!
//! Calls from this node's own applications are made durable only if they create a name, truncate a file, or change a
//! guest disk. For the other calls, fsync(2) commits the change or reports its loss.
//!
//! Changes of names are committed in groups. The first call commits the journal; those that end meanwhile leave their answers
//! here, give their threads back, and are answered after the next commit.
//!
//! While other nodes make many files, those need no commit: they go into the intent log (decision 056).

mod change_log;
mod group_commit;
mod once;

pub(crate) use change_log::ChangeLog;
pub(crate) use once::Once;

use crate::backing::{BackingFs, Kind, OutcomeLog, Ownership, SET_ID_BITS};
use crate::journal::group_commit::GroupCommit;
use crate::options::Options;
use crate::request::rules::Changes;
use crate::request::{Call, Done, Fail};
use crate::state::State;
use csv_proto::{Attr, SetAttr};
use csv_types::FileId;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Answers a call, given what became of the commit that it has waited for.
type AfterCommit = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// Owns the outcome log and the group commit.
pub(crate) struct Durability {
    state: Arc<State>,
    fs: Arc<BackingFs>,
    pub(crate) outcomes: OutcomeLog,
    group_commit: GroupCommit<AfterCommit>,
}

impl Durability {
    pub(crate) fn new(state: Arc<State>, fs: Arc<BackingFs>, outcomes: OutcomeLog) -> Durability {
        Durability { state, fs, outcomes, group_commit: GroupCommit::default() }
    }

    /// Has `change` make all that a call changes by way of the intent log. False when it has not, or
    /// was not asked to.
    pub(crate) fn try_logged(&self, call: &Call, change: impl FnOnce(&BackingFs) -> bool) -> bool {
        // A name in a delegated directory may rest on changes that only its holder's log has.
        let is_allowed = call.at.node != self.state.options.own_node && call.held.is_empty();
        let is_logged = is_allowed && !self.state.options.read_only && change(&self.fs);
        call.is_logged.store(is_logged, Ordering::Relaxed);
        is_logged
    }

    /// Makes a file or directory by way of the intent log, if that can be done now.
    pub(crate) fn make_logged(
        &self,
        call: &Call,
        kind: Kind,
        at: (FileId, &[u8]),
        mode: u32,
    ) -> Option<Attr> {
        // The file system has rules of its own for set-id bits. And chown(2) takes the greatest id for
        // "unchanged", which would leave root as the owner.
        if mode & SET_ID_BITS != 0 || [call.cred.uid, call.cred.gid].contains(&u32::MAX) {
            return None;
        }
        let attr = SetAttr {
            mode: Some(mode & !(call.cred.umask & 0o777)),
            uid: Some(call.cred.uid),
            gid: Some(call.cred.gid),
            atime_now: true,
            mtime_now: true,
            ..SetAttr::default()
        };
        let mut made = None;
        self.try_logged(call, |fs| {
            made = fs.intents().make_logged((self.state.options.epoch, call.key), kind, at, &attr);
            made.is_some()
        });
        if made.as_ref()?.wants_restock {
            let fs = Arc::clone(&self.fs);
            self.state.pool.spawn(async move { fs.intents().restock(kind) });
        }
        made.map(|made| made.attr)
    }

    /// A guest on this node outlives a fence of the coordinator, so its changes must be durable too.
    pub(crate) fn changes_guest_disk(&self, changes: &Changes) -> bool {
        changes.files().any(|file| self.state.lock().opens.file(file).is_guest_disk)
    }

    /// Makes what a call has changed durable, and then gives `done` to `answer`; or EIO, when the LUN failed and
    /// what became of the changes is not known. May block.
    pub(crate) fn when_durable(
        &self,
        changes: &Changes,
        done: Done,
        answer: impl FnOnce(Result<Done, Fail>) + Send + 'static,
    ) {
        if self.state.options.read_only {
            return answer(Ok(done));
        }
        let mut needs_commit = !changes.dirs.is_empty();
        for file in &changes.files {
            match self.fs.fsync(*file, false) {
                // Somebody may have removed it meanwhile.
                Ok(()) | Err(Errno::STALE | Errno::NOENT) => {}
                // Of what is no regular file, everything is in the journal.
                Err(Errno::ISDIR | Errno::INVAL | Errno::LOOP) => needs_commit = true,
                Err(errno) => return answer(Err(errno.into())),
            }
        }
        if !needs_commit {
            return answer(Ok(done));
        }
        if self.fs.heartbeat().alive_at().is_none() && changes.files.is_empty() {
            // On a volume that had no room for that file, a commit would write everybody's data.
            let mut errors = changes.dirs.iter().filter_map(|dir| self.fs.fsync_dir(*dir).err());
            let failed = errors.find(|errno| !matches!(*errno, Errno::STALE | Errno::NOENT));
            return answer(failed.map_or(Ok(done), |errno| Err(errno.into())));
        }
        let waiter: AfterCommit = Box::new(|committed| answer(committed.map(|()| done).map_err(Fail::from)));
        self.group_commit.join(waiter, |group| {
            let committed = self.fs.commit();
            group.into_iter().for_each(|waiter| waiter(committed));
        });
    }
}

/// A log that cannot be opened, as on a full volume, must not keep the volume offline.
pub(crate) fn open_outcomes(fs: &BackingFs, options: &Options) -> OutcomeLog {
    let ownership = Ownership { epoch: options.epoch, unsynced_lost: options.unsynced_lost };
    if options.read_only {
        return OutcomeLog::disabled(ownership);
    }
    let members: Vec<_> = options.nodes.iter().map(|(node, _)| *node).collect();
    OutcomeLog::open(fs, ownership, &members).unwrap_or_else(|errno| {
        let text = format!(
            "cannot open the outcome log of {}: {errno}. Operations interrupted by the next failover will fail \
             with EIO. Free some space or run `csvctl volume check`, then move the volume",
            options.volume_name
        );
        (options.on_event)("outcomes-unavailable", text);
        OutcomeLog::disabled(ownership)
    })
}
