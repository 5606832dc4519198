//! Compaction and deduplication change where a file is stored, and nothing else.

use super::rig::*;
use super::sharing::*;
use csv_proto::Access;
use csv_types::compaction::{Progress, Step};
use csv_types::deduplication::{self, Pair};
use csv_types::snapshot::{RefusalKind, Reply, Request};
use csv_types::{ByteRange, FileId};
use std::sync::atomic::Ordering;

const FRAGMENT: u64 = 128 << 10;

/// The file `f`, with eight extents per MiB.
fn fragmented(rig: &Rig, node: &Node, bytes: u64) -> (FileId, Vec<u8>) {
    let (file, count) = (image(node, "f", bytes + bytes / FRAGMENT * BLOCK).0, bytes / FRAGMENT);
    for number in 0..count {
        let collapse = libc::FALLOC_FL_COLLAPSE_RANGE.cast_unsigned();
        rig.co().fs().fallocate(file, collapse, number * FRAGMENT, BLOCK).unwrap();
    }
    (file, contents(rig, "f"))
}

fn first() -> Step {
    Step { path: "f".into(), offset: 0, unshare: false, dry_run: false }
}

fn step(node: &Node, step: Step) -> Progress {
    let reply = ask(node, &Request::Compact(step));
    let Ok(Reply::Compacted(progress)) = reply else { panic!("{reply:?}") };
    progress
}

#[test]
fn a_step_copies_one_window_and_the_next_coordinator_continues() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, data) = fragmented(rig, &b, 10 * MIB + 5);
        let attr = rig.co().fs().attr(file).unwrap();
        let estimate = step(&b, Step { dry_run: true, ..first() });
        assert_eq!((estimate.extents, estimate.copied_bytes, estimate.next), (80, 10 * MIB, None));
        let done = step(&b, first());
        assert_eq!((done.removed_extents, done.copied_bytes, done.next), (63, 8 * MIB, Some(8 * MIB)));
        drop(b);
        power_cut(rig);
        let b = rig.node(N2);
        assert_eq!(step(&b, first()).copied_bytes, 2 * MIB, "the first window is not copied again");
        let last = step(&b, first());
        assert!(last.extents <= 3 && last.copied_bytes == 0 && last.next.is_none(), "{last:?}");
        assert_eq!(step(&b, Step { offset: u64::MAX, ..first() }).next, None);
        assert!(contents(rig, "f") == data);
        assert_eq!(rig.co().fs().attr(file).unwrap().mtime, attr.mtime);
        drop(b);
        rig.check_file_system();
    });
}

#[test]
fn a_direct_write_during_the_recall_is_copied() {
    on_xfs(|rig| {
        let (a, b) = (rig.node(N1), rig.node(N2));
        let (file, mut data) = fragmented(rig, &a, MIB);
        let grant = b.granted(file, 0, BLOCK, Access::Write);
        b.returns.store(false, Ordering::SeqCst);
        let call = a.start(op(&Request::Compact(first())));
        let recall = b.wait_recall();
        rig.write_lun(place(&grant, 0), &[0xee; 4096]);
        data[..4096].fill(0xee);
        b.give_back(&recall);
        decode(a.finish(call)).unwrap();
        let map = rig.co().fs().space().map(file, ByteRange::new(0, MIB)).unwrap();
        assert!(map.len() == 1 && !map[0].is_shared, "{map:?}");
        assert!(contents(rig, "f") == data);
    });
}

#[test]
fn shared_blocks_are_copied_only_on_request_and_not_on_a_full_volume() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = fragmented(rig, &b, MIB);
        let (before, unshare) = (data.clone(), Step { unshare: true, ..first() });
        snapshot(&b, "s", &["f"]);
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        write_directly(rig, &b, (file, &mut data), MIB / 8 + BLOCK, 0xee);
        let cost = |progress: Progress| (progress.copied_bytes, progress.unshared_bytes);
        assert_eq!(cost(step(&b, first())), (MIB / 4, 0));
        let filler = b.create("filler", 1);
        super::full_volume::fill(rig, filler);
        b.ok(b.truncate(filler, b.size(filler) - 8 * MIB));
        assert_eq!(ask(&b, &Request::Compact(unshare.clone())).unwrap_err().kind, RefusalKind::Full);
        b.ok(b.truncate(filler, 0));
        for dry_run in [true, false] {
            assert_eq!(cost(step(&b, Step { dry_run, ..unshare.clone() })), (MIB, 3 * MIB / 4));
        }
        assert!(contents(rig, "f") == data && contents(rig, ".snapshots/s/f") == before);
        for path in [".snapshots/s/f", "", "../f"] {
            let refusal = ask(&b, &Request::Compact(Step { path: path.into(), ..first() })).unwrap_err();
            assert_eq!(refusal.kind, RefusalKind::Invalid, "{path}");
        }
    });
}

#[test]
fn a_sparse_image_is_examined_in_bounded_steps_and_keeps_its_holes() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let file = b.create("f", 1);
        for (stride, limit) in [(1 << 30, 1024), (2 * BLOCK, 4096)] {
            fs.sizes().truncate(file, 0).unwrap();
            fs.sizes().truncate(file, 2 << 40).unwrap();
            (0..=limit).for_each(|number| fs.write(file, number * stride, &[1; 4096]).unwrap());
            let begun = step(&b, first());
            let ended = step(&b, Step { offset: begun.next.unwrap(), ..first() });
            assert_eq!((begun.extents, begun.copied_bytes, ended.extents, ended.next), (limit, 0, 1, None));
        }
    });
}

#[test]
fn only_equal_blocks_become_shared_despite_writes_during_and_after_the_recall() {
    on_xfs(|rig| {
        let (a, b, fs) = (rig.node(N1), rig.node(N2), rig.co().fs());
        let ((source, mut theirs), target) = (image(&a, "f", MIB), image(&a, "g", MIB).0);
        fs.write(target, 0, &theirs).unwrap();
        let (mut own, grant) = (theirs.clone(), b.granted(target, 0, BLOCK, Access::Write));
        b.returns.store(false, Ordering::SeqCst);
        let request = |target: &str, len| {
            let pairs = vec![Pair { source: 0, target: 0, len }];
            Request::Deduplicate(deduplication::Step { source: "f".into(), target: target.into(), pairs })
        };
        let call = a.start(op(&request("g", 2 * MIB)));
        let recall = b.wait_recall();
        rig.write_lun(place(&grant, 0), &[0xee; 4096]);
        own[..4096].fill(0xee);
        b.give_back(&recall);
        b.returns.store(true, Ordering::SeqCst);
        decode(a.finish(call)).unwrap();
        let shared = fs.reflinks().shared(target, ByteRange::new(0, MIB)).unwrap();
        assert_eq!(shared.iter().map(|piece| piece.range.len()).sum::<u64>(), MIB - BLOCK);
        write_directly(rig, &b, (source, &mut theirs), MIB / 2, 0xaa);
        write_directly(rig, &b, (target, &mut own), MIB / 4, 0xbb);
        assert!(contents(rig, "f") == theirs && contents(rig, "g") == own);
        snapshot(&a, "s", &["g"]);
        for (target, len) in [("f", MIB), (".snapshots/s/g", MIB), ("g", 5), ("g", 9 * MIB)] {
            assert_eq!(
                ask(&a, &request(target, len)).unwrap_err().kind,
                RefusalKind::Invalid,
                "{target} {len}"
            );
        }
        drop((a, b));
        rig.check_file_system();
    });
}
