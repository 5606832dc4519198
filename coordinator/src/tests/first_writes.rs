//! What the first write to a shared block copies, and which file gets the copy.

use super::rig::*;
use super::sharing::*;
use csv_proto::Access;
use csv_types::ByteRange;
use std::collections::BTreeSet;

const UNIT: u64 = 128 << 10;
const FIRST_MIB: ByteRange = ByteRange { start: 0, end: MIB };

/// The space that the first MiB of these files takes together.
fn space(rig: &Rig, paths: &[&str]) -> u64 {
    let blocks: BTreeSet<_> = paths.iter().flat_map(|path| places(rig, at(rig, path), FIRST_MIB)).collect();
    blocks.len() as u64 * BLOCK
}

#[test]
fn a_clone_and_its_template_with_snapshots_copy_a_block_once() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let before = image(&b, "template", MIB).1;
        clone(&b, "template", "clone").unwrap();
        snapshot(&b, "s", &["template", "clone"]);
        let all = ["template", "clone", ".snapshots/s/template", ".snapshots/s/clone"];
        for (path, copies) in [("clone", 1), ("template", 2)] {
            let mut data = before.clone();
            write_directly(rig, &b, (at(rig, path), &mut data), BLOCK, 0xee);
            assert_eq!(space(rig, &all), MIB + copies * UNIT, "{path}");
            assert!(contents(rig, path) == data);
        }
        assert!(all[2..].iter().all(|path| contents(rig, path) == before));
    });
}

#[test]
fn a_restored_file_that_knows_one_of_its_snapshots_copies_a_block_once() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let mut data = image(&b, "f", MIB).1;
        let [_, key] = ["s", "t"].map(|name| snapshot(&b, name, &["f"]));
        b.ok(b.unlink("f"));
        ask(&b, &super::sharing::merging(key)).unwrap();
        write_directly(rig, &b, (at(rig, "f"), &mut data), BLOCK, 0xee);
        assert_eq!(space(rig, &["f", ".snapshots/s/f", ".snapshots/t/f"]), MIB + UNIT);
        assert_eq!(space(rig, &[".snapshots/s/f", ".snapshots/t/f"]), MIB, "a diff stays empty");
    });
}

#[test]
fn the_image_moves_only_where_more_than_eight_snapshots_share_a_block() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", 4 * MIB);
        let mut versions = Vec::new();
        for (count, offset, moves) in [(8, 0, false), (9, MIB, true), (16, 0, false), (20, 2 * MIB, true)] {
            while versions.len() < count {
                snapshot(&b, &format!("s{}", versions.len()), &["f"]);
                versions.push(data.clone());
            }
            let home = places(rig, file, ByteRange::at(offset, UNIT));
            write_directly(rig, &b, (file, &mut data), offset, u8::try_from(200 + count).unwrap());
            assert_eq!(places(rig, file, ByteRange::at(offset, UNIT)) != home, moves, "{count}");
        }
        let fd = rig.co().fs().direct_file(file).unwrap();
        let stored = rustix::fs::fgetxattr(fd, "trusted.csv.shared", &mut [0; 1024][..]).unwrap();
        assert!(stored < 9 * 16, "the history takes {stored} bytes");
        for (number, version) in versions.iter().enumerate() {
            assert!(contents(rig, &format!(".snapshots/s{number}/f")) == *version, "{number}");
        }
    });
}

#[test]
fn unwritten_extents_are_neither_shared_nor_copied() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let (file, mut data) = (b.create("f", 1), vec![0; 1 << 20]);
        fs.fallocate(file, 0, 0, MIB).unwrap();
        for block in [3, 9] {
            write_directly(rig, &b, (file, &mut data), block * BLOCK, 0xdd);
        }
        let before = data.clone();
        snapshot(&b, "s", &["f"]);
        for block in [20, 3] {
            write_directly(rig, &b, (file, &mut data), block * BLOCK, 0xee);
        }
        assert_eq!(fs.attr(at(rig, ".snapshots/s/f")).unwrap().blocks * 512, 2 * BLOCK);
        b.granted(file, 0, MIB, Access::Write);
        assert_eq!(fs.space().map(file, FIRST_MIB).unwrap().len(), 1, "the unit ends as one extent");
        assert!(contents(rig, "f") == data && contents(rig, ".snapshots/s/f") == before);
    });
}

#[test]
fn a_sequential_writer_gets_at_most_8_mib_ahead_and_the_partial_last_block() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, before) = image(&b, "f", 20 * MIB + 5);
        snapshot(&b, "s", &["f"]);
        let first_shared = || {
            rig.co()
                .fs()
                .reflinks()
                .shared(file, ByteRange::new(0, 21 * MIB))
                .unwrap()
                .first()
                .map(|piece| piece.range.start)
        };
        b.granted(file, 0, 10 * MIB, Access::Write);
        b.granted(file, 10 * MIB, BLOCK, Access::Write);
        assert_eq!(first_shared(), Some(18 * MIB + UNIT));
        b.granted(file, 18 * MIB, 3 * MIB, Access::Write);
        assert_eq!(first_shared(), None);
        assert!(contents(rig, "f") == before && contents(rig, ".snapshots/s/f") == before);
    });
}

#[test]
fn rule_3_holds_for_blocks_that_are_shared_again_or_were_not_copied() {
    for is_shared_again in [false, true] {
        on_xfs(|rig| {
            let b = rig.node(N2);
            let (file, mut data) = image(&b, "f", MIB);
            clone(&b, "f", "g").unwrap();
            write_directly(rig, &b, (file, &mut data), 0, 0xdd);
            let (other, offset) = if is_shared_again { ("h", 0) } else { ("g", 2 * UNIT) };
            if is_shared_again {
                clone(&b, "f", "h").unwrap();
                write_directly(rig, &b, (file, &mut data), 3 * UNIT, 0xdd);
            }
            let before = contents(rig, other);
            // Not committed, like a request of the coordinator's own node.
            rig.co().fs().sizes().truncate(at(rig, other), 0).unwrap();
            write_directly(rig, &b, (file, &mut data), offset, 0xee);
            drop(b);
            power_cut(rig);
            assert!(before.starts_with(&contents(rig, other)) && contents(rig, "f") == data, "{other}");
        });
    }
}
