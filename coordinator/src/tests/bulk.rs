//! The calls of bulk copies: many ranges in one commit, and large writes without zeros before them.

use super::rig::*;
use super::sharing::{BLOCK, MIB, contents, power_cut};
use csv_proto::call::Op;
use csv_proto::{Access, ChangeRanges, Range, Write};
use csv_types::{ByteRange, FileId};

fn change(file: FileId, discard: bool, blocks: &[(u64, u64)]) -> Op {
    let ranges = blocks.iter().map(|(start, end)| Range { start: start * BLOCK, end: end * BLOCK }).collect();
    Op::ChangeRanges(ChangeRanges { file: Some(file.into()), ranges, discard })
}

fn written_blocks(rig: &Rig, file: FileId) -> Vec<u64> {
    let extents = rig.co().fs().space().map(file, ByteRange::new(0, 2 * MIB)).unwrap();
    let written = extents.iter().filter(|extent| extent.lun_offset.is_some());
    written.flat_map(|extent| extent.file_offset / BLOCK..extent.end() / BLOCK).collect()
}

#[test]
fn ranges_are_filled_and_discarded_durably_and_data_and_size_stay() {
    on_each_fs(|rig| {
        let b = rig.node(N2);
        let file = b.create("f", 1);
        b.ok(b.truncate(file, MIB));
        b.write(file, 2 * BLOCK, vec![7; 8192]);
        b.granted(file, 0, MIB, Access::Read);
        b.ok(change(file, false, &[(1, 5), (100, 200), (255, 300)]));
        assert!(!b.recalls().is_empty(), "the node's map still has the holes");
        b.ok(change(file, true, &[(3, 4), (101, 200)]));
        assert_eq!(b.call(change(file, false, &[(9, 10), (7, 8)])).errno, libc::EINVAL);
        drop(b);
        power_cut(rig);
        assert_eq!(written_blocks(rig, file), [1, 2, 4, 100, 255]);
        let mut expected = vec![0; 1 << 20];
        expected[8192..12_288].fill(7);
        assert!(contents(rig, "f") == expected);
    });
}

#[test]
fn a_direct_write_of_the_own_node_survives_a_power_cut() {
    on_each_fs(|rig| {
        let a = rig.node(N1);
        let file = a.create("f", 1);
        let write = |offset| {
            Op::Write(Write {
                file: Some(file.into()),
                offset,
                data: vec![5; 1 << 20].into(),
                direct: true,
                ..Write::default()
            })
        };
        assert!(a.ok(write(0)).is_durable);
        assert_eq!(a.call(write(512)).errno, libc::EINVAL);
        drop(a);
        power_cut(rig);
        assert!(contents(rig, "f") == vec![5; 1 << 20]);
    });
}
