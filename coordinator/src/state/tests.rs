//! Each table on its own, without a file system or threads.

use super::callbacks::Callbacks;
use super::layouts::LayoutServer;
use super::leases::LeaseTable;
use super::locks::LockServer;
use super::opens::OpenTable;
use super::redirect::RedirectGate;
use super::sessions::SessionTable;
use super::*;
use crate::Outbox;
use crate::tests::rig::{N1, N2, options};
use csv_layout::Access;
use csv_locks::{Kind, LockRange, LockRequest, LockType, Owner};
use csv_proto::{Hello, Pong, ServerMessage, Welcome, server_message::Body};
use csv_types::{ByteRange, Epoch, FileId, LunOffset};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::oneshot::error::TryRecvError;

const FILE: FileId = FileId { ino: 12, generation: 1 };

#[derive(Default)]
pub(crate) struct Sent(Mutex<Vec<Body>>);

impl Outbox for Sent {
    fn send(&self, message: ServerMessage) {
        self.0.lock().extend(message.body);
    }
    fn close(&self, _why: &str) {}
}

impl Sent {
    fn take(&self) -> Vec<Body> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Sessions of N1 and N2, with what both are sent, and a call of each.
fn sessions() -> (SessionTable, Arc<Sent>, [CallRef; 2]) {
    let (mut table, sent) = (SessionTable::new(Epoch(1), Arc::default()), Arc::<Sent>::default());
    let calls = [N1, N2].map(|node| CallRef {
        node,
        session: table.attach(node, &"s".into(), sent.clone(), 4).session,
        id: 1,
    });
    (table, sent, calls)
}

#[test]
fn a_session_outlives_its_connection_and_a_reply_does_not_outlive_its_session() {
    let (mut sessions, sent, [call, _]) = sessions();
    let again = sessions.attach(N1, &"s".into(), sent.clone(), 4);
    assert_eq!(again.session, call.session);
    assert!(sessions.of_connection(&crate::SessionRef { connection: call.session, ..again }).is_none());
    sessions.remove(N1);
    sessions.attach(N1, &"t".into(), sent.clone(), 4);
    sessions.reply(call, Default::default(), true);
    assert!(sessions.is_withdrawn(call) && sent.take().is_empty());
}

#[test]
fn a_callback_is_resent_until_its_own_node_acknowledges_it() {
    let ((sessions, sent, _), mut callbacks) = (sessions(), Callbacks::default());
    let mut wait = callbacks.send(&sessions, N1, |ping| Body::Pong(Pong { ping })).unwrap();
    callbacks.finish(N2, wait.id);
    callbacks.resend(&sessions, N1);
    assert_eq!((sent.take().len(), wait.done.try_recv()), (2, Err(TryRecvError::Empty)));
    callbacks.finish(N1, wait.id);
    callbacks.resend(&sessions, N1);
    assert_eq!((sent.take().len(), wait.done.try_recv()), (0, Err(TryRecvError::Closed)));
}

#[test]
fn a_repeated_open_or_close_counts_once() {
    let mut opens = OpenTable::default();
    [N1, N1, N2].into_iter().for_each(|node| opens.open(node, 7, FILE, 2).unwrap());
    assert_eq!(opens.open(N1, 7, FileId::default(), 2).unwrap_err().0, Errno::INVAL);
    assert_eq!(opens.open(N1, 8, FILE, 1).unwrap_err().0, Errno::NFILE);
    assert_eq!([opens.close(N1, 7), opens.close(N1, 7)], [Some(FILE), None]);
    assert_eq!((opens.file(FILE).count, opens.is_open_on(N2, FILE)), (1, true));
}

#[test]
fn a_change_breaks_other_leases_and_confirms_no_earlier_reply() {
    let mut leases = LeaseTable::default();
    let notes = [N1, N2].map(|node| leases.grant(node, FILE, Subject::Attr, 1).unwrap());
    assert!(leases.confirms(&notes) && leases.grant(N1, FileId::default(), Subject::Names, 1).is_none());
    assert_eq!(leases.break_for(N1, Change::attr(FILE)), [(N2, [true, false])].into());
    assert!(!leases.confirms(&notes[..1]) && leases.has_other_holder(FILE, N2));
}

#[test]
fn a_guard_waits_for_the_return_of_a_grant() {
    let ((mut sessions, sent, [call, _]), mut layouts) = (sessions(), LayoutServer::new(Epoch(1), 60_000));
    let place = (FILE, ByteRange::new(0, 4096));
    let (get, _limit) = layouts.begin_get(&mut sessions, call, place, Access::Write).unwrap();
    assert!(layouts.end_get(&mut sessions, get, Some((place.1, Plan::default()))));
    let (_, mut held) = layouts.begin_guard(&mut sessions, place, None, false);
    let [Body::Reply(_), Body::Recall(recall)] = sent.take()[..] else { panic!() };
    assert_eq!(held.try_recv(), Err(TryRecvError::Empty));
    let (up_to_seq, recall_id) = (recall.up_to_seq, recall.recall_id);
    layouts.returned(
        &mut sessions,
        N1,
        place,
        csv_proto::LayoutReturn { up_to_seq, recall_id, ..Default::default() },
    );
    assert_eq!((held.try_recv(), layouts.is_active(FILE)), (Ok(()), false));
}

#[test]
fn the_locks_of_an_ended_session_stay_until_they_are_freed() {
    let ((mut sessions, sent, calls), mut locks) = (sessions(), LockServer::new());
    for at in calls {
        let owner = Owner { session: at.session, owner: 1, pid: 1, node: at.node };
        let (kind, range, lock_type) = (Kind::Flock, LockRange::ALL, LockType::Write);
        locks.set(
            &mut sessions,
            at,
            LockRequest { file: FILE, owner, kind, range, lock_type, wait: true },
            false,
        );
    }
    locks.end_session(N1, calls[0].session);
    locks.free_ended(&mut sessions, N1, Some(99));
    assert_eq!(sent.take().len(), 1);
    locks.free_ended(&mut sessions, N1, Some(calls[0].session));
    assert!(matches!(&sent.take()[..], [Body::Reply(reply)] if reply.errno == 0));
}

#[test]
fn a_wait_for_redirected_io_ignores_later_io() {
    let (mut gate, right) = (RedirectGate::default(), Right { node: N2, session: 1, number: 0 });
    let part = GrantedBytes { at: LunOffset(0), file: FILE, range: ByteRange::new(0, 4096) };
    let first = gate.begin(right, &[part]);
    assert!(gate.wait_for_range(FILE, part.range, N2).is_none() && gate.wait_for_older(right).is_none());
    let waits =
        [gate.wait_for_range(FILE, part.range, N1), gate.wait_for_older(Right { number: 1, ..right })];
    gate.begin(right, &[part]);
    gate.finish(first);
    assert!(waits.into_iter().all(|wait| wait.unwrap().try_recv() == Err(TryRecvError::Closed)));
}

#[tokio::test]
async fn a_file_lock_is_forgotten_with_its_last_holder() {
    let locks = file_locks::FileLocks::default();
    let (first, second) = (locks.shared(FILE).await, locks.shared(FILE).await);
    let lock = Arc::downgrade(&locks.lock_of(FILE));
    drop(first);
    assert!(locks.lock_of(FILE).try_write().is_err());
    drop(second);
    assert_eq!(lock.strong_count(), 0);
}

#[test]
fn an_orphan_is_freed_only_after_the_grace_period() {
    let (sender, jobs) = std::sync::mpsc::channel();
    let mut core = Core::new(options(), move |job| sender.send(job).unwrap());
    core.begin_grace(&[N2].into(), &[FILE]);
    core.connect(N2, &Hello::default(), Arc::<Sent>::default(), Welcome::default()).unwrap();
    assert!(core.phases.is_in_grace() && jobs.try_recv().is_err() && core.events.node_name(N2) == "n2");
    core.reclaim_done(N2);
    assert_eq!((core.phases.is_in_grace(), jobs.try_recv()), (false, Ok(Job::FreeOrphan(FILE))));
}
