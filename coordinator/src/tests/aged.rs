//! Large, fragmented files and guest disks.

use super::rig::*;
use crate::FsKind;
use csv_proto::{Access, LayoutGet, LayoutGrant, LayoutReclaim, MapFile, MapWindow, call::Op, reply};
use csv_types::{ByteRange, FileId};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
const SIZE: u64 = 2 << 40;

/// A file of 2 TiB whose first `blocks` even blocks are written.
fn image(rig: &Rig, node: &Node, blocks: u64) -> FileId {
    let file = node.create("image", 1);
    node.ok(node.truncate(file, SIZE));
    let ranges: Vec<_> = (0..blocks).map(|number| ByteRange::at(2 * number * BLOCK, BLOCK)).collect();
    rig.co().fs().space().make_all_written(file, &ranges).unwrap();
    file
}

fn get(node: &Node, file: FileId, offset: u64, access: Access, redirected: bool) -> Op {
    let Op::LayoutGet(get) = node.get(file, offset, BLOCK, access) else { unreachable!() };
    let window = Some(MapWindow { start: 0, end: u64::MAX, extents_max: u32::MAX, redirected });
    Op::LayoutGet(LayoutGet { window, guest_disk: true, ..get })
}

fn for_writing(node: &Node, file: FileId, offset: u64) -> LayoutGrant {
    grant(node.ok(get(node, file, offset, Access::Write, false)))
}

#[test]
fn a_writer_gets_the_whole_file_and_a_bounded_part_of_its_map() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 3000);
        let wide = for_writing(&b, file, 3000 * BLOCK);
        assert_eq!((wide.offset, wide.end, wide.never_shared), (0, SIZE, true));
        assert!((1024..=2048).contains(&wide.extents.len()), "{}", wide.extents.len());
        assert_eq!(
            rig.co().state.lock().sessions.get(N2).unwrap().extents.count(),
            0,
            "direct I/O needs no index"
        );
    });
}

#[test]
fn a_writer_that_does_not_know_the_size_allocates_only_its_blocks() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 1);
        let Op::LayoutGet(get) = b.get(file, MIB, BLOCK, Access::Exclusive) else { unreachable!() };
        let granted = grant(b.ok(Op::LayoutGet(LayoutGet { extend: true, ..get })));
        assert_eq!((granted.size, granted.eof), (SIZE, false));
        place(&granted, MIB);
        assert_eq!(rig.co().fs().attr(file).unwrap().blocks * 512, 2 * BLOCK);
    });
}

#[test]
fn a_guest_disk_filled_in_random_order_has_one_extent_per_unit() {
    on(FsKind::Xfs, |rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 0);
        let all = ByteRange::new(0, 4 * MIB);
        let is_written =
            |at| rig.co().fs().space().map(file, ByteRange::at(at, BLOCK)).unwrap()[0].lun_offset.is_some();
        rig.write_lun(place(&for_writing(&b, file, 8 * BLOCK), 8 * BLOCK), &[7; 4096]);
        assert_eq!(rig.co().fs().attr(file).unwrap().blocks * 512, MIB);
        assert!(!is_written(0), "an isolated write zeroes only its own block");
        let misses = (0..1024).map(|number| number * 907 % 1024 * BLOCK).filter(|at| !is_written(*at));
        assert!(misses.inspect(|at| drop(for_writing(&b, file, *at))).count() < 4 * 4);
        assert!(rig.co().fs().space().map(file, all).unwrap().len() <= 4);
        assert!(b.read(file, 7 * BLOCK, 3 * 4096) == [[0; 4096], [7; 4096], [0; 4096]].concat());
    });
}

#[test]
fn reserved_space_is_not_reported_as_a_hole() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 0);
        let extents = for_writing(&b, file, MIB).extents;
        let kinds: Vec<_> =
            extents.iter().map(|extent| (extent.file_offset, extent.zeros, extent.hole)).collect();
        assert_eq!(
            kinds,
            [(0, true, true), (MIB, false, false), (MIB + BLOCK, true, false), (2 * MIB, true, true)]
        );
    });
}

#[test]
fn isolated_writes_do_not_fill_the_volume_with_reservations() {
    on(FsKind::Xfs, |rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 0);
        for unit in 0..500 {
            for_writing(&b, file, unit * MIB);
        }
        let space = rig.co().fs().statfs().unwrap();
        assert!(space.bavail > space.blocks * 2 / 5, "{space:?}");
    });
}

#[test]
fn a_redirected_node_with_a_full_index_uses_the_file_system() {
    on(FsKind::Xfs, |rig| {
        rig.coordinator.take().unwrap().crash();
        rig.limits.indexed_extents_per_session_max = 100;
        rig.start();
        let b = rig.node(N2);
        let file = image(rig, &b, 200);
        let first = grant(b.ok(get(&b, file, 0, Access::Read, true)));
        assert!(rig.co().block_begin(&b.redirect_right(0), place(&first, 0), BLOCK, false).is_ok());
        let next = b.ok(get(&b, file, 0, Access::Write, true)).body;
        assert!(matches!(next, Some(reply::Body::Redirect(_))), "{next:?}");
        place(&for_writing(&b, file, 0), 0);
    });
}

#[test]
fn a_range_that_is_reclaimed_without_a_map_is_recalled() {
    on(FsKind::Xfs, |rig| {
        let b = rig.node(N2);
        let file = image(rig, &b, 200);
        let grants = vec![LayoutGrant { extents: Vec::new(), ..for_writing(&b, file, 0) }];
        rig.co().fs().syncfs().unwrap();
        rig.coordinator.take().unwrap().crash();
        drop(b);
        rig.start();
        let b = Node::connect(rig.co(), N2, [2; 16], rig.epoch - 1);
        b.ok(Op::LayoutReclaim(LayoutReclaim { file: Some(file.into()), grants, rights_only: true }));
        b.send(csv_proto::client_message::Body::ReclaimDone(csv_proto::ReclaimDone {}));
        assert_eq!(rig.co().state.lock().sessions.get(N2).unwrap().extents.count(), 0);
        let a = rig.node(N1);
        a.ok(a.truncate(file, SIZE / 2));
        assert_eq!(b.wait_recall().offset, SIZE / 2);
    });
}

#[test]
fn a_long_map_comes_in_pages() {
    on(FsKind::Xfs, |rig| {
        let b = rig.node(N2);
        image(rig, &b, 9000);
        let ask = |offset| b.call(Op::MapFile(MapFile { path: "image".into(), offset }));
        let (mut next, mut written) = (Some(0), 0);
        while next.is_some() {
            let Some(reply::Body::Map(page)) = ask(next).body else { panic!("no map") };
            written += page.extents.iter().filter(|extent| !extent.zeros).count();
            next = page.next;
        }
        assert_eq!(written, 9000);
    });
}

#[test]
fn a_long_copy_returns_a_short_count() {
    // XFS would clone.
    on(FsKind::Ext4, |rig| {
        let a = rig.node(N1);
        let (src, dst) = (Some(image(rig, &a, 0).into()), a.create("copy", 2));
        a.ok(Op::CopyRange(csv_proto::CopyRange {
            src,
            dst: Some(dst.into()),
            len: SIZE,
            ..Default::default()
        }));
        assert_eq!(a.size(dst), 64 * MIB);
    });
}
