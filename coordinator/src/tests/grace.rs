//! Grace that ends while nodes still reclaim.

use super::rig::*;
use csv_proto::{Access, LayoutReclaim, Lock, ReclaimDone, SetLock, StatFs, call::Op, client_message};
use csv_types::FileId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A short lease, a file of which n2 holds a piece, a crash, and n2 at the next coordinator.
fn crashed(rig: &mut Rig) -> (Arc<Node>, FileId, Op) {
    crashed_with_lease(rig, 1000)
}

fn crashed_with_lease(rig: &mut Rig, lease_ms: u64) -> (Arc<Node>, FileId, Op) {
    rig.coordinator.take().unwrap().crash();
    rig.lease_ms = lease_ms;
    rig.recall_ms = 500;
    rig.start();
    let b = rig.node(N2);
    let file = b.create("f", 1);
    b.write(file, 0, vec![1; 8192]);
    let grant = b.granted(file, 0, 8192, Access::Write);
    let epoch = rig.co().options().epoch.0;
    rig.co().fs().syncfs().unwrap();
    rig.coordinator.take().unwrap().crash();
    drop(b);
    rig.start();
    let b = Node::connect(rig.co(), N2, [2; 16], epoch);
    assert!(b.welcome().grace);
    (
        b,
        file,
        Op::LayoutReclaim(LayoutReclaim { file: Some(file.into()), grants: vec![grant], rights_only: false }),
    )
}

#[test]
fn attributes_are_not_told_before_their_writer_has_reclaimed() {
    on(crate::FsKind::Ext4, |rig| {
        let (writer, _, reclaim) = crashed(rig);
        let a = rig.node(N1);
        let lookup = a.start(a.lookup("f"));
        a.ok(Op::Statfs(StatFs::default()));
        writer.ok(reclaim);
        assert!(!a.answered(lookup));
        writer.send(client_message::Body::ReclaimDone(ReclaimDone {}));
        assert!(!a.finish(lookup).lease);
        assert_eq!(writer.queries(), 1, "it may have written since it last told the time");
    });
}

#[test]
fn a_node_that_goes_on_reclaiming_is_waited_for() {
    on(crate::FsKind::Ext4, |rig| {
        let (b, file, reclaim) = crashed(rig);
        let begun = Instant::now();
        let a = rig.node(N1);
        let cut = a.start(a.truncate(file, 0));
        let time = rig.co().options().lease_with_margin() + Duration::from_secs(1);
        while begun.elapsed() < time {
            a.ping();
            b.ok(reclaim.clone());
        }
        assert!(!rig.events.0.lock().iter().any(|(kind, _)| kind == "grace-end"));
        assert!(!a.answered(cut));
        b.send(client_message::Body::ReclaimDone(ReclaimDone {}));
        assert!(rig.event("grace-end").contains("every node"));
        assert_eq!(a.finish(cut).errno, 0);
        assert_eq!(csv_proto::file_id(b.wait_recall().file).unwrap(), file);
    });
}

#[test]
fn a_node_that_stops_reclaiming_is_given_up_and_ended_before_grace_ends() {
    on(crate::FsKind::Ext4, |rig| {
        rig.fences.store(false, Ordering::SeqCst);
        let (b, _file, reclaim) = crashed(rig);
        wait_until(|| {
            b.ping();
            rig.events.0.lock().iter().any(|(kind, _)| kind == "grace-end")
        });
        assert!(b.wait_revoked().contains("reclaim"));
        let events = rig.events.0.lock();
        let at = |what: &str| events.iter().rposition(|(kind, _)| kind == what);
        assert!(at("session-expired").is_some() && at("session-expired") < at("grace-end"), "{events:?}");
        drop(events);
        let back = Node::connect(rig.co(), N2, [2; 16], 2);
        assert_eq!(back.call(reclaim).errno, libc::ESTALE);
    });
}

#[test]
fn locks_that_are_waited_for_are_no_calls_in_grace_either() {
    on(crate::FsKind::Ext4, |rig| {
        rig.limits.calls_per_session_max = 3;
        let (b, file, _reclaim) = crashed(rig);
        let a = rig.node(N1);
        let lock = Lock { start: 0, end: u64::MAX, r#type: libc::F_WRLCK.cast_unsigned(), pid: 10 };
        let set = SetLock { file: Some(file.into()), lock: Some(lock), wait: true, ..SetLock::default() };
        let waiting: Vec<u64> = (0..5).map(|owner| a.start(Op::Setlk(SetLock { owner, ..set }))).collect();
        a.ok(Op::Statfs(StatFs::default()));
        assert!(waiting.iter().all(|call| !a.answered(*call)));
        b.send(client_message::Body::ReclaimDone(ReclaimDone {}));
        a.send(client_message::Body::ReclaimDone(ReclaimDone {}));
        // What has waited for the end of grace begins in no certain order.
        wait_until(|| waiting.iter().any(|call| a.answered(*call)));
    });
}

/// `is_held` stays true while fences fail, and not after one has succeeded.
fn held_until_fenced(rig: &Rig, is_held: impl Fn() -> bool) {
    wait_until(|| !is_held() || rig.fences_asked.load(Ordering::SeqCst) >= 2);
    assert!(is_held(), "the clock has freed it");
    rig.fences.store(true, Ordering::SeqCst);
    wait_until(|| !is_held());
}

#[test]
fn blocks_of_a_silent_writer_are_freed_by_a_fence_and_not_by_its_lease() {
    on(crate::FsKind::Ext4, |rig| {
        rig.has_reservations = true;
        rig.fences.store(false, Ordering::SeqCst);
        let (writer, file, reclaim) = crashed(rig);
        writer.ok(reclaim);
        writer.send(client_message::Body::ReclaimDone(ReclaimDone {}));
        held_until_fenced(rig, || rig.co().state.lock().layouts.table.has_grants(file));
    });
}

#[test]
fn grace_lasts_until_a_node_that_stays_away_is_fenced() {
    on(crate::FsKind::Ext4, |rig| {
        rig.has_reservations = true;
        rig.fences.store(false, Ordering::SeqCst);
        let (writer, ..) = crashed(rig);
        rig.coordinator.take().unwrap().crash();
        drop(writer);
        rig.start();
        held_until_fenced(rig, || rig.co().is_in_grace());
    });
}

#[test]
fn grace_lasts_until_a_node_that_hangs_before_its_reclaim_is_fenced() {
    on(crate::FsKind::Ext4, |rig| {
        rig.has_reservations = true;
        rig.fences.store(false, Ordering::SeqCst);
        let (_writer, ..) = crashed(rig);
        held_until_fenced(rig, || rig.co().is_in_grace());
    });
}

#[test]
fn a_reclaim_that_keeps_restarting_does_not_hold_up_other_nodes() {
    on(crate::FsKind::Xfs, |rig| {
        rig.has_reservations = true;
        let (b, file, reclaim) = crashed_with_lease(rig, 3_600_000);
        for _ in 0..5 {
            b.ok(reclaim.clone());
            b.plug([2; 16], rig.epoch);
        }
        let a = rig.node(N1);
        a.ok(a.truncate(file, 0));
        assert!(rig.event("fenced").contains("n2"));
    });
}

#[test]
fn a_stalled_reclaim_is_not_given_its_whole_lease() {
    on(crate::FsKind::Xfs, |rig| {
        rig.has_reservations = true;
        let (_b, ..) = crashed_with_lease(rig, 8000);
        rig.co().state.lock().grace.as_mut().unwrap().until += Duration::from_secs(3600);
        assert!(rig.event("fence").contains("reclaiming"));
        rig.event("grace-end");
    });
}
