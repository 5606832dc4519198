//! Holes read as zeros and take no space, and nothing that was cut comes back.

use super::rig::*;
use csv_proto::{Access, LayoutCommit, Recall, SetXattr, call::Op, reply};
use csv_types::FileId;
use std::sync::Arc;

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;

/// The file's end is granted to n2, which writes behind the size that it told and dies with the coordinator.
fn dead_writer(rig: &mut Rig) -> FileId {
    let b = rig.node(N2);
    let file = b.create("f", 1);
    b.write(file, 0, vec![1; 100]);
    let grant = b.extend(file, 100, 2 * BLOCK);
    rig.write_lun(place(&grant, 0), &[9; 4096]);
    rig.write_lun(place(&grant, BLOCK), &[9; 8192]);
    rig.coordinator.take().unwrap().crash();
    drop(b);
    rig.gone = vec![N1, N2, N3];
    rig.start();
    file
}

#[test]
fn what_a_dead_writer_left_behind_the_end_is_in_no_hole() {
    on_each_fs(|rig| {
        let file = dead_writer(rig);
        let a = rig.node(N1);
        assert_eq!(a.size(file), 100);
        // Another block is written; what lies between becomes a hole.
        let grant = a.extend(file, 2 * BLOCK, BLOCK);
        a.grew(file, 3 * BLOCK);
        let bytes = rig.read_lun(place(&grant, 2 * BLOCK), 4096);
        assert!(bytes.iter().all(|byte| *byte == 0), "what is lent behind the end: {}", bytes[0]);
        let seen = rig.node(N3).read(file, 0, 3 * 4096);
        assert!(seen[100..].iter().all(|byte| *byte == 0), "{:?}", seen.iter().position(|byte| *byte == 9));
    });
}

#[test]
fn a_size_from_an_earlier_right_does_not_count() {
    on_each_fs(|rig| {
        let (a, b) = (rig.node(N1), rig.node(N2));
        let file = b.create("f", 1);
        let old = b.extend(file, 0, BLOCK);
        a.ok(a.truncate(file, 0));
        let new = b.extend(file, 0, BLOCK);
        let commit = |size, seen_seq| {
            let file = Some(file.into());
            b.ok(Op::LayoutCommit(LayoutCommit {
                file,
                size: Some(size),
                seen_seq,
                ..LayoutCommit::default()
            }));
            rig.co().fs().sizes().logical_size(csv_proto::file_id(file).unwrap()).unwrap()
        };
        assert_eq!(commit(4000, old.seq), Some(0), "told late");
        assert_eq!(commit(3000, new.seq), Some(3000));
    });
}

#[test]
fn writes_here_and_there_leave_a_file_sparse_and_one_that_goes_on_asks_seldom() {
    on_each_fs(|rig| {
        let a = rig.node(N1);
        let file = a.create("f", 1);
        a.ok(a.truncate(file, 256 * MIB));
        for at in 0..32 {
            a.granted(file, at * 4 * MIB, BLOCK, Access::Write);
        }
        let used = rig.co().fs().attr(file).unwrap().blocks * 512;
        assert!(used < MIB, "{used} bytes for 32 blocks");
        let mut at = 128 * MIB;
        for _ in 0..8 {
            let grant = a.granted(file, at, BLOCK, Access::Write);
            let written = grant.extents.iter().find(|e| e.file_offset <= at && at < e.file_offset + e.len);
            at = written.map(|extent| extent.file_offset + extent.len).unwrap();
        }
        assert_eq!(at, 128 * MIB + 255 * BLOCK, "what is written doubles each time");
    });
}

#[test]
fn concurrent_first_writes_survive_a_crash_of_the_coordinator() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = b.create("f", 1);
        b.ok(b.truncate(file, 64 * MIB));
        let offsets: Vec<u64> = (1..=8).map(|number| number * 4 * MIB).collect();
        let lock = rig.lock_of(file);
        wait_until(|| Arc::strong_count(&lock) == 2);
        let held = Arc::clone(&lock).try_write_owned().unwrap();
        let calls: Vec<u64> =
            offsets.iter().map(|at| b.start(b.get(file, *at, BLOCK, Access::Write))).collect();
        wait_until(|| rig.co().granter.fill_queue.waiting(file) == calls.len());
        drop((held, lock));
        for (at, call) in offsets.iter().zip(calls) {
            rig.write_lun(place(&grant(b.finish(call)), *at), &[7; 4096]);
        }
        rig.coordinator.take().unwrap().crash();
        drop(b);
        rig.gone = vec![N1, N2, N3];
        rig.start();
        let a = rig.node(N1);
        for at in offsets {
            assert!(
                a.read(file, at - BLOCK, 3 * 4096) == [[0; 4096], [7; 4096], [0; 4096]].concat(),
                "at {at}"
            );
        }
        let used = rig.co().fs().attr(file).unwrap().blocks * 512;
        assert!(used <= 10 * BLOCK, "{used} bytes for 8 blocks");
    });
}

#[test]
fn a_node_that_has_the_surrounding_map_is_granted_only_the_filled_hole() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = b.create("f", 1);
        b.ok(b.truncate(file, 64 * MIB));
        let first = b.granted(file, MIB, BLOCK, Access::Write);
        assert_eq!((first.offset, first.end), (0, 64 * MIB));
        let Op::LayoutGet(get) = b.get(file, 8 * MIB, BLOCK, Access::Write) else { unreachable!() };
        let window =
            csv_proto::MapWindow { start: 8 * MIB, end: 8 * MIB + BLOCK, extents_max: 64, redirected: false };
        let second = grant(b.ok(Op::LayoutGet(csv_proto::LayoutGet { window: Some(window), ..get })));
        assert_eq!((second.offset, second.end), (8 * MIB, 8 * MIB + BLOCK));
    });
}

#[test]
fn a_node_with_too_many_separate_layouts_still_gets_one() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = b.create("f", 1);
        b.ok(b.truncate(file, 64 * MIB));
        let up_to_seq = b.granted(file, 0, BLOCK, Access::Write).seq;
        for offset in (1..=4096).map(|number| 2 * number * BLOCK) {
            b.give_back(&Recall {
                file: Some(file.into()),
                offset,
                end: offset + BLOCK,
                up_to_seq,
                ..Recall::default()
            });
        }
        wait_until(|| rig.co().state.lock().layouts.table.is_full(N2, file));
        let grant = b.granted(file, 2 * BLOCK, BLOCK, Access::Write);
        assert_eq!((grant.offset, grant.end), (0, 64 * MIB));
    });
}

#[test]
fn a_hole_is_filled_ahead_only_for_a_node_that_writes_before_it() {
    on_each_fs(|rig| {
        let (b, c) = (rig.node(N2), rig.node(N3));
        let file = b.create("f", 1);
        b.ok(b.truncate(file, 64 * MIB));
        b.granted(file, 0, MIB, Access::Write);
        let Op::LayoutGet(get) = b.get(file, MIB, BLOCK, Access::Write) else { unreachable!() };
        let ahead = Op::LayoutGet(csv_proto::LayoutGet { ahead: true, ..get });
        assert_eq!(c.call(ahead.clone()).errno, libc::EAGAIN);
        assert!(rig.co().fs().attr(file).unwrap().blocks * 512 < 2 * MIB);
        b.ok(ahead);
        assert!(rig.co().fs().attr(file).unwrap().blocks * 512 >= 2 * MIB);
    });
}

#[test]
fn a_file_without_room_for_its_size_grows_through_the_coordinator() {
    on_each_fs(|rig| {
        let a = rig.node(N1);
        let file = a.create("f", 1);
        let mut full = false;
        for (i, len) in (0..2000).zip([500, 50, 8, 1].into_iter().flat_map(|len| [len; 500])) {
            let op = SetXattr {
                file: Some(file.into()),
                name: format!("user.{i}").into(),
                value: vec![1; len].into(),
                ..SetXattr::default()
            };
            full |= a.call(Op::Setxattr(op)).errno == libc::ENOSPC;
        }
        // XFS finds room for any number of them.
        let get =
            csv_proto::LayoutGet { file: Some(file.into()), len: BLOCK, extend: true, ..Default::default() };
        let got = a.ok(Op::LayoutGet(get)).body;
        assert_eq!(matches!(got, Some(reply::Body::Redirect(_))), full, "{got:?}");
        a.write(file, 5000, vec![3; 5000]);
        assert_eq!(a.read(file, 4999, 2), [0, 3]);
        place(&a.granted(file, 5000, BLOCK, Access::Exclusive), 5000);
    });
}
