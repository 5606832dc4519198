//! Directory delegations: this node changes the directories that it uses alone, logs that on the LUN, and tells the coordinator in
//! batches (decision 099).
//!
//! Every call passes through here ([`routing`]), so the rest of the client treats both kinds of replies alike. A log lasts for one burst
//! of changes and never outlives a connection.

mod backlog;
mod demand;
mod forwarding;
mod grants;
mod logger;
mod mirror;
mod plan;
mod routing;
mod sender;
mod tree;

use crate::client::cache::meta::MetaCache;
use crate::client::channel::Channel;
use crate::client::data::{Gatherer, Services};
use crate::client::inode::InodeTable;
use crate::client::io::blocks::BlockIo;
use crate::client::io::path::LunPath;
use crate::client::open::OpenFiles;
use crate::client::state::Base;
use crate::client::state::lease::SessionLease;
use crate::client::state::modes::Modes;
use crate::events::Events;
use crate::restart_file::RestartFile;
use backlog::Backlog;
use csv_proto::change_log::LogId;
use csv_proto::{self as proto, LayoutExtent, call::Op};
use csv_types::FileId;
use demand::Demand;
use mirror::{Inherited, Mirror};
use parking_lot::{Condvar, Mutex};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tree::{Object, Tree};

/// How long the last changes may delay a stop. After that, the coordinator replays them.
const STOP_LIMIT: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Log {
    id: LogId,
    /// Where it is on the LUN. The first grant tells.
    extents: Arc<[LayoutExtent]>,
    /// `None` once it is being closed.
    tree: Option<Tree>,
    /// The directories whose grants are on their way.
    requested: HashSet<FileId>,
    backlog: Backlog,
    mirror: Mirror,
}

#[derive(Debug, Default)]
struct State {
    log: Option<Log>,
    /// The last change of the previous log. Numbers are never used twice.
    last: u64,
    /// The changes of the previous log that are lost.
    lost: std::ops::Range<u64>,
    demand: Demand,
    /// How many calls are changing names in each directory that was delegated when they were sent.
    busy: HashMap<FileId, usize>,
    is_stopped: bool,
}

impl State {
    fn log(&mut self, id: LogId) -> Option<&mut Log> {
        self.log.as_mut().filter(|log| log.id == id)
    }

    fn tree(&mut self) -> Option<&mut Tree> {
        self.log.as_mut()?.tree.as_mut()
    }
}

pub(crate) struct Directories {
    state: Mutex<State>,
    /// Wakes the callers: a reply about the log has come, or it is being closed.
    progress: Condvar,
    /// Wake the log's two threads.
    to_send: Condvar,
    to_log: Condvar,
    /// Held during a write to the log.
    writing: Mutex<()>,
    me: Weak<Directories>,
    chan: Arc<Channel>,
    lease: Arc<SessionLease>,
    modes: Arc<Modes>,
    inodes: Arc<InodeTable>,
    events: Arc<Events>,
    restart_file: Arc<RestartFile>,
    meta: Arc<MetaCache>,
    files: Arc<OpenFiles>,
    path: Arc<LunPath>,
    blocks: Arc<BlockIo>,
    gatherer: Arc<Gatherer>,
}

impl std::fmt::Debug for Directories {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Directories").finish_non_exhaustive()
    }
}

impl Directories {
    /// Changes are numbered from `first_number`. What a previous csvfs has left is only sent.
    pub(crate) fn new(
        base: &Base,
        lower: &Services,
        gatherer: &Arc<Gatherer>,
        first_number: u64,
    ) -> Arc<Directories> {
        let directories = Arc::new_cyclic(|me| Directories {
            state: Mutex::new(State { last: first_number - 1, ..State::default() }),
            progress: Condvar::new(),
            to_send: Condvar::new(),
            to_log: Condvar::new(),
            writing: Mutex::default(),
            me: me.clone(),
            chan: base.chan.clone(),
            lease: base.lease.clone(),
            modes: base.modes.clone(),
            inodes: base.inodes.clone(),
            events: base.events.clone(),
            restart_file: base.restart_file.clone(),
            meta: lower.meta.clone(),
            files: lower.files.clone(),
            path: lower.path.clone(),
            blocks: lower.blocks.clone(),
            gatherer: gatherer.clone(),
        });
        base.chan.set_router(directories.me.clone());
        match Mirror::inherit(&base.restart_file) {
            Ok(inherited) => inherited.into_iter().for_each(|log| directories.inherit(log, lower)),
            Err(error) => {
                tracing::error!(%error, "cannot read the last changes of the previous csvfs, so only the logged ones are kept")
            }
        }
        directories
    }

    fn inherit(&self, Inherited { mirror, durable, changes }: Inherited, lower: &Services) {
        let (id, backlog) = (mirror.id(), Backlog::inherited(durable, changes, Instant::now()));
        self.chan.unanswered.forget_changes_after(backlog.last());
        // It is not recorded which of them the coordinator knows.
        let handles = self.files.handles.lock().clone();
        for (handle, open) in handles {
            self.register(open.file, handle, lower.delegations.needs_reclaim(open.file, handle));
        }
        self.state.lock().log =
            Some(Log { id, extents: [].into(), tree: None, requested: HashSet::new(), backlog, mirror });
        if let Err(error) = self.spawn("changes", id, Directories::send_until_closed) {
            tracing::error!(%error, "cannot start the thread that sends the last changes of the previous csvfs");
        }
    }

    /// Opens a log on this side. The coordinator does so with the first grant.
    fn open(&self, state: &mut State) -> std::io::Result<()> {
        let (mirror, backlog) =
            (Mirror::begin(&self.restart_file, state.last)?, Backlog::new(state.last, Instant::now()));
        let id = mirror.id();
        let started = self.spawn("changes", id, Directories::send_until_closed);
        match started.and_then(|()| self.spawn("change-log", id, Directories::log_until_closed)) {
            Ok(()) => {
                let (tree, requested) = (Some(Tree::default()), HashSet::new());
                state.log = Some(Log { id, extents: [].into(), tree, requested, backlog, mirror });
                Ok(())
            }
            Err(error) => {
                mirror.end();
                Err(error)
            }
        }
    }

    fn spawn(&self, name: &str, id: LogId, work: fn(&Directories, LogId)) -> std::io::Result<()> {
        let me = self.me.upgrade();
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || me.into_iter().for_each(|me| work(&me, id)))
            .map(drop)
    }

    /// Ends all delegations. The sender then closes the log.
    fn begin_close(&self, state: &mut State) {
        let Some(tree) = state.log.as_mut().and_then(|log| log.tree.take()) else { return };
        tree.into_objects().for_each(|(file, object)| self.release(file, &object));
        self.to_send.notify_one();
        self.progress.notify_all();
    }

    /// Ends the delegation of an object, if this node has it.
    fn give_back(&self, log: &mut Log, file: FileId) {
        for (file, object) in log.tree.as_mut().map(|tree| tree.remove(file)).unwrap_or_default() {
            self.release(file, &object);
            log.backlog.give_back(file);
            self.to_send.notify_one();
        }
    }

    /// Must precede the return of an object.
    fn release(&self, file: FileId, object: &Object) {
        object.handles.iter().for_each(|handle| self.register(file, *handle, *handle == object.writer));
        // Only the file system knows its size.
        if object.directory.is_some() {
            self.meta.changed(file);
        }
    }

    fn register(&self, file: FileId, handle: u64, delegate: bool) {
        let open = proto::Open {
            file: Some(file.into()),
            handle,
            is_open: true,
            delegate,
            ..proto::Open::default()
        };
        self.chan.start_unrouted(Op::Open(open), Box::new(drop));
    }

    pub(crate) fn holds(&self, dir: FileId) -> bool {
        self.state.lock().tree().is_some_and(|tree| tree.get(dir).is_some())
    }

    /// True while callers may be waiting for a log to be closed.
    pub(crate) fn is_closing(&self) -> bool {
        self.state.lock().log.as_ref().is_some_and(|log| log.tree.is_none())
    }

    /// True if no write to the log is in flight.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.writing.is_locked()
    }

    /// The connection or the session has ended.
    pub(crate) fn disconnected(&self) {
        let state = &mut *self.state.lock();
        self.begin_close(state);
        state.log.iter_mut().for_each(|log| log.backlog.rewind());
    }

    /// Calls go out again.
    pub(crate) fn connected(&self) {
        self.to_send.notify_one();
    }

    /// While it is stopped, nothing is delegated. Stopping waits for the last changes.
    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        let mut state = self.state.lock();
        state.is_stopped = is_stopped;
        if is_stopped {
            self.begin_close(&mut state);
            self.progress.wait_while_for(
                &mut state,
                |state| state.log.is_some() && self.chan.is_open(),
                STOP_LIMIT,
            );
        }
    }
}

fn directory_call(log: &[u8], kind: proto::directory_call::Kind) -> Op {
    Op::Directory(proto::DirectoryCall { log: bytes::Bytes::copy_from_slice(log), kind: Some(kind) })
}
