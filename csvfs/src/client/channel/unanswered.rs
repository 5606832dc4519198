//! The calls of requests that the kernel has not been answered, for the next csvfs.
//!
//! When csvfs dies the kernel gives such requests to the next one, marked as sent again. Their calls may have
//! been done by then. So they go out once more under the numbers that they had, in the same session: the
//! coordinator answers them from its reply cache, or, if it is another one, finds out what became of them
//! (decision 025).
//!
//! A request does not come again when its program was killed in between. What its call may have taken is
//! given back then.

use crate::restart_file::{Key, Kind, RestartFile, Value};
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use proto::call::Op;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// `FUSE_UNIQUE_RESEND` in a request's number: the kernel has sent it before.
pub(crate) const SENT_AGAIN: u64 = 1 << 63;
/// `F_UNLCK`.
const UNLOCK: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    /// By this process.
    Here,
    /// By a previous one, and the request is not back yet.
    Before,
    /// The same, and the request has come again.
    Again,
}

#[derive(Debug, Clone, Copy)]
struct Noted {
    key: Key,
    call: NotedCall,
    sent: Sent,
}

/// What is noted of a call.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NotedCall {
    pub(crate) id: u64,
    first_sent_unix_ms: u64,
    file: FileId,
    /// Open file that it makes, or the owner of a lock.
    handle: u64,
    /// The file that was to be removed or renamed.
    expect: FileId,
    lock: proto::Lock,
    flock: bool,
}

/// A change that this node has made locally for a request, under a directory delegation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalChange {
    pub(crate) number: u64,
    pub(crate) file: FileId,
    /// The handle that it opens, or 0.
    pub(crate) handle: u64,
}

/// What a call may have taken for a program that does not know of it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Taken {
    Open { handle: u64, file: FileId },
    Lock { file: FileId, flock: bool, owner: u64, lock: proto::Lock },
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Unanswered {
    restart_file: Arc<RestartFile>,
    /// Requests with calls, for those who only look.
    any: AtomicUsize,
    by_request: Mutex<HashMap<u64, Vec<Noted>>>,
}

impl Unanswered {
    /// With the calls of the previous process, if the restart state file has any.
    pub(crate) fn of(restart_file: Arc<RestartFile>) -> Unanswered {
        let mut by_request: HashMap<u64, Vec<Noted>> = HashMap::new();
        for (of, value) in restart_file.all(Kind::Call) {
            let noted = Noted { key: Key(Kind::Call, of), call: NotedCall::read(value), sent: Sent::Before };
            by_request.entry(of[0]).or_default().push(noted);
        }
        Unanswered {
            restart_file,
            any: AtomicUsize::new(by_request.len()),
            by_request: Mutex::new(by_request),
        }
    }

    /// A call of a request is about to be sent. True when a previous process has sent it: it has the number of
    /// that time now.
    pub(crate) fn enter(&self, request: u64, call: &mut proto::Call) -> bool {
        if request == 0 || !self.restart_file.is_kept() {
            return false;
        }
        let Some(kind) = call.op.as_ref().and_then(kind_of) else { return false };
        let before = self.note(request, kind, NotedCall::of(call));
        before.map(|before| before.give(call)).is_some()
    }

    /// Call this before the change takes effect.
    pub(crate) fn note_change(&self, request: u64, LocalChange { number, file, handle }: LocalChange) {
        if request != 0 && self.restart_file.is_kept() {
            self.note(
                request,
                (LOCAL_CHANGE, 0),
                NotedCall { id: number, file, handle, ..NotedCall::default() },
            );
        }
    }

    /// The changes after number `last` were noted, but have not taken effect.
    pub(crate) fn forget_changes_after(&self, last: u64) {
        for calls in self.by_request.lock().values_mut() {
            let void = calls.extract_if(.., |noted| noted.key.1[1] == LOCAL_CHANGE && noted.call.id > last);
            void.for_each(|noted| self.restart_file.remove(noted.key));
        }
    }

    /// The change that a previous csvfs has made for this request.
    pub(crate) fn local_change(&self, request: u64) -> Option<LocalChange> {
        self.previous(request, |Noted { key, call, .. }| {
            (key.1[1] == LOCAL_CHANGE).then_some(LocalChange {
                number: call.id,
                file: call.file,
                handle: call.handle,
            })
        })
    }

    /// Returns the call of a previous process instead, if there is one.
    fn note(&self, request: u64, (kind, detail): (u64, u64), call: NotedCall) -> Option<NotedCall> {
        let request = request & !SENT_AGAIN;
        let key = Key(Kind::Call, [request, kind, detail, 0]);
        let mut by_request = self.by_request.lock();
        let calls = by_request.entry(request).or_insert_with(|| {
            self.any.fetch_add(1, Ordering::Relaxed);
            Vec::new()
        });
        if let Some(noted) = calls.iter_mut().find(|noted| noted.key == key && noted.sent != Sent::Here) {
            noted.sent = Sent::Here;
            return Some(noted.call);
        }
        let noted = Noted { key, call, sent: Sent::Here };
        calls.retain(|old| old.key != key);
        calls.push(noted);
        self.restart_file.put(key, noted.call.write());
        None
    }

    /// The kernel has been answered.
    pub(crate) fn answered(&self, request: u64) {
        if self.any.load(Ordering::Relaxed) == 0 {
            return;
        }
        let calls = self.by_request.lock().remove(&(request & !SENT_AGAIN));
        if let Some(calls) = calls {
            self.any.fetch_sub(1, Ordering::Relaxed);
            calls.iter().for_each(|noted| self.restart_file.remove(noted.key));
        }
    }

    /// The kernel has sent this request; perhaps not for the first time.
    pub(crate) fn came(&self, request: u64) {
        if request & SENT_AGAIN != 0
            && let Some(calls) = self.by_request.lock().get_mut(&(request & !SENT_AGAIN))
        {
            calls
                .iter_mut()
                .filter(|noted| noted.sent == Sent::Before)
                .for_each(|noted| noted.sent = Sent::Again);
        }
    }

    fn previous<T>(&self, request: u64, of: impl Fn(&Noted) -> Option<T>) -> Option<T> {
        if request & SENT_AGAIN == 0 {
            return None;
        }
        let by_request = self.by_request.lock();
        by_request
            .get(&(request & !SENT_AGAIN))?
            .iter()
            .filter(|noted| noted.sent == Sent::Again)
            .find_map(of)
    }

    /// The number of the open file that this request has made before, or was going to make.
    pub(crate) fn handle(&self, request: u64) -> Option<u64> {
        self.previous(request, |noted| (makes_handle(noted.key)).then_some(noted.call.handle))
            .or_else(|| self.local_change(request).map(|change| change.handle).filter(|handle| *handle != 0))
    }

    /// Was a name to be changed by this request when it was sent first? Then it may not stand for the same
    /// any more.
    pub(crate) fn has_renamed(&self, request: u64) -> bool {
        self.previous(request, |noted| matches!(noted.key.1[1], RENAME | LOCAL_CHANGE).then_some(0)).is_some()
    }

    /// Has the previous csvfs sent this write to the coordinator? Then only the coordinator knows its outcome.
    pub(crate) fn has_sent_write(&self, request: u64) -> bool {
        self.previous(request, |noted| (noted.key.1[1] == WRITE).then_some(0)).is_some()
    }

    /// All requests that the kernel sends again have come: calls of the others, with what they may have
    /// taken.
    pub(crate) fn not_back(&self) -> Vec<(u64, Taken)> {
        let mut by_request = self.by_request.lock();
        let mut left = Vec::new();
        by_request.retain(|_, calls| {
            let is_back = calls.iter().all(|noted| noted.sent != Sent::Before);
            if !is_back {
                self.any.fetch_sub(1, Ordering::Relaxed);
                left.append(calls);
            }
            is_back
        });
        drop(by_request);
        left.iter().for_each(|noted| self.restart_file.remove(noted.key));
        left.iter().filter_map(|noted| Some((noted.call.id, taken(noted)?))).collect()
    }
}

fn makes_handle(key: Key) -> bool {
    matches!(key.1[1], OPEN | CREATE)
}

fn taken(noted: &Noted) -> Option<Taken> {
    let NotedCall { file, handle, lock, flock, .. } = noted.call;
    if makes_handle(noted.key) {
        return Some(Taken::Open { handle, file });
    }
    let is_lock = noted.key.1[1] == SETLK && lock.r#type != UNLOCK;
    is_lock.then_some(Taken::Lock { file, flock, owner: handle, lock })
}

const OPEN: u64 = 1;
const CREATE: u64 = 2;
const SETLK: u64 = 3;
const RENAME: u64 = 4;
const WRITE: u64 = 16;
const LOCAL_CHANGE: u64 = 17;

/// A number for each operation that is not to be done twice, and what else tells it from others of its
/// request. It is written down, so a number keeps its meaning.
fn kind_of(op: &Op) -> Option<(u64, u64)> {
    let kind = match op {
        Op::Open(op) if op.reclaim || op.is_open => return None,
        Op::Setlk(op) if op.reclaim => return None,
        // Clearing set-id bits is idempotent, and may precede another change of attributes in one request.
        Op::Setattr(op) if is_only_kill(op) => return None,
        Op::Open(_) => OPEN,
        Op::Create(_) => CREATE,
        Op::Setlk(_) => SETLK,
        Op::Rename(_) => RENAME,
        Op::Mknod(_) => 5,
        Op::Mkdir(_) => 6,
        Op::Symlink(_) => 7,
        Op::Link(_) => 8,
        Op::Unlink(_) => 9,
        Op::Rmdir(_) => 10,
        Op::Setattr(_) => 11,
        Op::Setxattr(_) => 12,
        Op::Removexattr(_) => 13,
        Op::Fallocate(_) => 14,
        Op::CopyRange(_) => 15,
        Op::Write(op) => return Some((WRITE, op.offset)),
        Op::Lookup(_)
        | Op::Getattr(_)
        | Op::Readlink(_)
        | Op::Close(_)
        | Op::Readdir(_)
        | Op::Statfs(_)
        | Op::Getxattr(_)
        | Op::Listxattr(_)
        | Op::Fsync(_)
        | Op::Syncfs(_)
        | Op::Seek(_)
        | Op::Read(_)
        | Op::LayoutGet(_)
        | Op::LayoutCommit(_)
        | Op::Getlk(_)
        | Op::LayoutReclaim(_)
        | Op::AdminOrder(_)
        | Op::ListStates(_)
        | Op::MapFile(_)
        | Op::RedirectRight(_)
        | Op::Snapshot(_)
        | Op::ChangeRanges(_)
        | Op::Directory(_)
        | Op::Trim(_) => return None,
    };
    Some((kind, 0))
}

fn is_only_kill(op: &proto::SetAttr) -> bool {
    let (file, kill_sgid) = (op.file, op.kill_sgid);
    *op == proto::SetAttr { file, kill_suidgid: true, kill_sgid, ..proto::SetAttr::default() }
}

impl NotedCall {
    fn of(call: &proto::Call) -> NotedCall {
        let id = |file: Option<proto::FileId>| proto::file_id(file).unwrap_or_default();
        let mut noted =
            NotedCall { id: call.id, first_sent_unix_ms: call.first_sent_unix_ms, ..NotedCall::default() };
        if let Some(Op::Open(op)) = &call.op {
            (noted.file, noted.handle) = (id(op.file), op.handle);
        } else if let Some(Op::Create(op)) = &call.op {
            noted.handle = op.handle;
        } else if let Some(Op::Setlk(op)) = &call.op {
            (noted.file, noted.handle, noted.flock) = (id(op.file), op.owner, op.flock);
            noted.lock = op.lock.unwrap_or_default();
        }
        if let Some(
            Op::Unlink(proto::Unlink { expect, .. })
            | Op::Rmdir(proto::RmDir { expect, .. })
            | Op::Rename(proto::Rename { expect, .. }),
        ) = &call.op
        {
            noted.expect = id(*expect);
        }
        noted
    }

    /// Makes `call` the one that was sent before.
    fn give(&self, call: &mut proto::Call) {
        (call.id, call.first_sent_unix_ms) = (self.id, self.first_sent_unix_ms);
        if let Some(
            Op::Unlink(proto::Unlink { expect, .. })
            | Op::Rmdir(proto::RmDir { expect, .. })
            | Op::Rename(proto::Rename { expect, .. }),
        ) = &mut call.op
        {
            *expect = (self.expect != FileId::default()).then(|| self.expect.into());
        }
    }

    fn write(&self) -> Value {
        let (file, expect, lock) = (self.file, self.expect, self.lock);
        let generations = u64::from(file.generation) | u64::from(expect.generation) << 32;
        let kind = u64::from(lock.r#type) | u64::from(self.flock) << 32;
        crate::restart_file::value([
            self.id,
            self.first_sent_unix_ms,
            file.ino,
            expect.ino,
            generations,
            self.handle,
            lock.start,
            lock.end,
            kind,
            lock.pid.into(),
        ])
    }

    fn read(value: Value) -> NotedCall {
        let [id, first_sent_unix_ms, file, expect, generations, handle, start, end, kind, pid, _] = value;
        let low = |word: u64| u32::try_from(word & u64::from(u32::MAX)).unwrap_or(0);
        NotedCall {
            id,
            first_sent_unix_ms,
            file: FileId { ino: file, generation: low(generations) },
            handle,
            expect: FileId { ino: expect, generation: low(generations >> 32) },
            lock: proto::Lock { start, end, r#type: low(kind), pid: low(pid) },
            flock: kind >> 32 != 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(id: u64, op: Op) -> proto::Call {
        proto::Call { id, op: Some(op), first_sent_unix_ms: 1000 + id, ..proto::Call::default() }
    }

    fn unlink(expect: Option<FileId>) -> Op {
        Op::Unlink(proto::Unlink { expect: expect.map(Into::into), ..proto::Unlink::default() })
    }

    #[test]
    fn a_request_that_comes_again_has_the_calls_that_it_had() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "v");
        let file = FileId { ino: 12, generation: 7 };
        let lock = proto::Lock { start: 3, end: 9, r#type: 1, pid: 55 };
        let setlk = proto::SetLock {
            file: Some(file.into()),
            owner: 8,
            lock: Some(lock),
            flock: true,
            ..Default::default()
        };
        {
            let calls = Unanswered::of(Arc::new(RestartFile::begin(&path).unwrap()));
            assert!(!calls.enter(10, &mut call(1, unlink(Some(file)))));
            assert!(!calls.enter(12, &mut call(2, unlink(None))));
            calls.answered(12);
            assert!(
                !calls.enter(14, &mut call(3, Op::Open(proto::Open { handle: 77, ..Default::default() })))
            );
            assert!(!calls.enter(16, &mut call(4, Op::Setlk(setlk))));
            assert!(!calls.enter(0, &mut call(5, unlink(None))), "no request");
        }
        let calls = Unanswered::of(Arc::new(RestartFile::go_on(&path).unwrap()));
        assert_eq!(calls.handle(14 | SENT_AGAIN), None, "it has not come");
        [10, 14].into_iter().for_each(|request| calls.came(request | SENT_AGAIN));
        assert_eq!(calls.handle(14 | SENT_AGAIN), Some(77));
        let mut again = call(100, unlink(None));
        assert!(calls.enter(10 | SENT_AGAIN, &mut again));
        assert_eq!((again.id, again.first_sent_unix_ms), (1, 1001));
        assert_eq!(again.op, Some(unlink(Some(file))));
        assert!(!calls.enter(12 | SENT_AGAIN, &mut call(101, unlink(None))), "that one was answered");
        let left = calls.not_back();
        assert!(
            matches!(left[..], [(4, Taken::Lock { file: of, flock: true, owner: 8, lock: had })] if (of, had) == (file, lock)),
            "{left:?}"
        );
        calls.answered(10 | SENT_AGAIN);
        let kept = calls.restart_file.all(Kind::Call).len();
        assert_eq!(kept, 2, "the open that has come, and the second unlink");
    }
}
