//! What is granted: where it lies, that it is zeros, and that the page cache hides nothing.

use super::data::pattern;
use super::rig::run;
use super::{Rig, on_each_fs};
use crate::backing::{FsKind, MapError};
use csv_layout::Extent;
use csv_proto::{SetAttr, Time};
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

/// The file's bytes as another node sees them on the LUN; every piece must have a place.
fn bytes_on_lun(rig: &Rig, extents: &[Extent]) -> Vec<u8> {
    extents.iter().flat_map(|e| rig.lun_bytes(e.lun_offset.expect("has no place").0, e.len)).collect()
}

/// Fills the volume with rubbish.
fn fill_up(rig: &Rig, name: &[u8]) -> FileId {
    let file = rig.file(name);
    let rubbish = vec![0xee; 8 << 20];
    for i in 0.. {
        match rig.fs().write(file, i * rubbish.len() as u64, &rubbish) {
            Ok(()) => {}
            Err(Errno::NOSPC) => break,
            Err(errno) => panic!("{errno}"),
        }
    }
    rig.fs().fsync(file, true).ok();
    file
}

/// Puts rubbish into all free space, so that zeros found there later were written there.
fn soil_free_space(rig: &Rig) {
    let fs = rig.fs();
    fs.sizes().truncate(fill_up(rig, b"rubbish"), 0).unwrap();
    // So that the freed blocks may be given out again at once.
    fs.syncfs().unwrap();
}

fn total(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| extent.len).sum()
}

#[test]
fn written_space_is_grantable_zero_on_the_lun_and_spares_data() {
    on_each_fs(|rig| {
        soil_free_space(rig);
        let fs = rig.fs();
        let file = rig.file(b"f");
        let old = pattern(3, 100_000);
        fs.write(file, 5 * MIB, &old).unwrap();
        // FALLOC_FL_KEEP_SIZE: an unwritten piece beside holes and data.
        fs.fallocate(file, 1, 10 * MIB, MIB).unwrap();
        let range = ByteRange::new(MIB + 1, 70 * MIB);
        assert!(fs.space().map(file, range).unwrap().iter().any(|extent| extent.lun_offset.is_none()));
        fs.space().make_written(file, range).unwrap();
        let extents = fs.space().map(file, ByteRange::new(MIB, 70 * MIB)).unwrap();
        assert_eq!(total(&extents), 69 * MIB);
        let bytes = bytes_on_lun(rig, &extents);
        let at = usize::try_from(4 * MIB).unwrap();
        assert!(bytes[at..at + old.len()] == old);
        assert!(bytes[..at].iter().chain(&bytes[at + old.len()..]).all(|byte| *byte == 0));
        assert_eq!(fs.attr(file).unwrap().size, 70 * MIB);
        assert_eq!(fs.space().map(file, ByteRange::new(0, MIB)).unwrap()[0].lun_offset, None);
    });
}

#[test]
fn a_batch_zeroes_holes_and_unwritten_extents_and_leaves_no_pages() {
    on_each_fs(|rig| {
        soil_free_space(rig);
        let fs = rig.fs();
        let file = rig.file(b"f");
        fs.sizes().truncate(file, 16 * MIB).unwrap();
        fs.fallocate(file, 0, 4 * MIB, MIB).unwrap();
        fs.space().make_written(file, ByteRange::at(8 * MIB, 4096)).unwrap();
        let written = fs.space().map(file, ByteRange::at(8 * MIB, 4096)).unwrap()[0].lun_offset.unwrap().0;
        rig.lun.write_all_at(&[7; 4096], written).unwrap();
        let before = fs.attr(file).unwrap();
        let ranges = [MIB, 4 * MIB + 4096, 8 * MIB - 4096].map(|at| ByteRange::at(at, 3 * 4096));
        fs.space().make_all_written(file, &ranges).unwrap();
        let found = ranges.map(|range| bytes_on_lun(rig, &fs.space().map(file, range).unwrap()));
        assert!(found[0] == [0; 3 * 4096] && found[1] == [0; 3 * 4096]);
        assert!(found[2] == [[0; 4096], [7; 4096], [0; 4096]].concat());
        assert_eq!(csv_lun::sys::cachestat(fs.fds.data_fd(file).unwrap(), 0, 0).unwrap().cached_pages, 0);
        let after = fs.attr(file).unwrap();
        assert_eq!((after.size, after.mtime), (before.size, before.mtime));
        assert_eq!(fs.space().map(file, ByteRange::at(4 * MIB, 4096)).unwrap()[0].lun_offset, None);
    });
}

#[test]
fn making_space_twice_changes_nothing() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        let range = ByteRange::new(0, 8 * MIB);
        fs.space().make_written(file, range).unwrap();
        let extents = fs.space().map(file, range).unwrap();
        // Another node writes under its grant.
        let place = extents[0].lun_offset.unwrap().0;
        rig.lun.write_all_at(&[7; 4096], place).unwrap();
        fs.space().make_written(file, range).unwrap();
        assert_eq!(fs.space().map(file, range).unwrap(), extents);
        assert_eq!(rig.lun_bytes(place, 4096), [7; 4096]);
        assert_eq!(fs.read_direct(file, 0, 4096).unwrap(), [7; 4096]);
    });
}

#[test]
fn zeros_are_written_where_the_device_cannot_make_them() {
    on_each_fs(|rig| {
        soil_free_space(rig);
        let fs = rig.fs();
        fs.no_write_zeroes.store(true, std::sync::atomic::Ordering::Relaxed);
        let file = rig.file(b"f");
        let range = ByteRange::new(0, 37 * MIB + 4096);
        fs.space().make_written(file, range).unwrap();
        let extents = fs.space().map(file, range).unwrap();
        assert_eq!(total(&extents), range.len());
        assert!(bytes_on_lun(rig, &extents).iter().all(|byte| *byte == 0));
    });
}

#[test]
fn making_space_keeps_the_modification_time() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        let mtime = Some(Time { s: 1_234_567_890, ns: 123_456_789 });
        fs.setattr(file, &SetAttr { mtime, ..SetAttr::default() }).unwrap();
        fs.sizes().set_logical_size(file, 0).unwrap();
        fs.space().make_written(file, ByteRange::new(0, MIB)).unwrap();
        assert_eq!(fs.attr(file).unwrap().mtime, mtime);
        fs.sizes().settle_size(file, 1000).unwrap();
        let attr = fs.attr(file).unwrap();
        assert_eq!((attr.mtime, attr.size), (mtime, 1000));
    });
}

#[test]
fn times_stay_while_space_is_made_and_settled() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        fs.setattr(file, &SetAttr { mtime: Some(Time { s: 7, ns: 0 }), ..SetAttr::default() }).unwrap();
        let before = fs.attr(file).unwrap();
        std::thread::scope(|scope| {
            let changes = scope.spawn(|| {
                for _ in 0..30 {
                    fs.sizes().set_logical_size(file, 0).unwrap();
                    fs.space().make_written(file, ByteRange::new(0, MIB)).unwrap();
                    fs.sizes().settle_size(file, 0).unwrap();
                }
            });
            while !changes.is_finished() {
                let attr = fs.attr(file).unwrap();
                assert_eq!((attr.mtime, attr.ctime), (before.mtime, before.ctime));
            }
        });
    });
}

fn free_bytes(rig: &Rig) -> u64 {
    let stat = rig.fs().statfs().unwrap();
    stat.bfree * u64::from(stat.frsize)
}

fn no_space(rig: &Rig, file: FileId, range: ByteRange) {
    let before = free_bytes(rig);
    assert_eq!(rig.fs().space().make_written(file, range).unwrap_err(), Errno::NOSPC);
    rig.fs().syncfs().unwrap();
    // Extent trees may have grown a little; the data space is back.
    let lost = before.saturating_sub(free_bytes(rig));
    assert!(lost < MIB, "{lost} bytes lost of {before}");
}

#[test]
fn a_full_volume_keeps_its_data_and_gives_back_what_was_taken() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        let old = pattern(4, 300_000);
        fs.write(file, 0, &old).unwrap();
        fs.write(file, 2 * MIB, &old).unwrap();
        fs.syncfs().unwrap();
        let size = fs.attr(file).unwrap().size;
        no_space(rig, file, ByteRange::new(0, 2 * super::rig::IMAGE_BYTES));
        assert_eq!(fs.attr(file).unwrap().size, size);
        fs.drop_cache(file).unwrap();
        assert!(fs.read(file, 0, 300_000).unwrap() == old);
        assert!(fs.read(file, 2 * MIB, 300_000).unwrap() == old);
        assert!(fs.read(file, MIB, 4096).unwrap().iter().all(|byte| *byte == 0));
        // And not as a state: smaller wishes are granted.
        fs.space().make_written(file, ByteRange::new(0, 4 * MIB)).unwrap();
    });
}

#[test]
fn a_hole_that_finds_no_space_leaves_the_last_block_alone() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        let last = 8 * MIB;
        fs.write(file, last, &[1; 100]).unwrap();
        fs.make_grantable(file).unwrap();
        let place = fs.space().map(file, ByteRange::at(last, 4096)).unwrap()[0].lun_offset.unwrap().0;
        fill_up(rig, b"rubbish");
        assert_eq!(fs.space().make_written(file, ByteRange::new(0, 4 * MIB)).unwrap_err(), Errno::NOSPC);
        // Another node holds the last block meanwhile.
        rig.lun.write_all_at(&[9; 100], place).unwrap();
        fs.syncfs().unwrap();
        assert_eq!(rig.lun_bytes(place, 100), [9; 100], "a page of the last block was written back over it");
        fs.make_grantable(file).unwrap();
        assert_eq!(fs.read(file, last, 100).unwrap(), [9; 100]);
    });
}

#[test]
fn a_dropped_cache_hides_nothing() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        fs.write(file, 0, &pattern(5, 4 << 20)).unwrap();
        fs.drop_cache(file).unwrap();
        assert!(fs.read(file, 0, 4 << 20).unwrap() == pattern(5, 4 << 20));
        fs.drop_cache(file).unwrap();
        let fd = fs.fds.data_fd(file).unwrap();
        assert_eq!(csv_lun::sys::cachestat(&*fd, 0, 0).unwrap(), csv_lun::sys::CacheStat::default());
        let place = fs.space().map(file, ByteRange::new(MIB, MIB + 4096)).unwrap()[0].lun_offset.unwrap().0;
        rig.lun.write_all_at(&[9; 4096], place).unwrap();
        assert_eq!(fs.read(file, MIB, 4096).unwrap(), [9; 4096]);
    });
}

#[test]
fn data_inside_the_inode_is_not_granted() {
    csv_test_support::unless_privileged();
    let mut rig = Rig::formatted(FsKind::Ext4, &["-O", "inline_data"]);
    rig.mount();
    let fs = rig.fs();
    let file = rig.file(b"f");
    fs.write(file, 0, b"tiny").unwrap();
    let refused = fs.space().map(file, ByteRange::new(0, 4096)).unwrap_err();
    assert_eq!(refused, MapError::NotGrantable("its data is stored inline in the inode"));
    // Blocks bring it out of the inode.
    fs.space().make_written(file, ByteRange::new(0, 8192)).unwrap();
    let extents = fs.space().map(file, ByteRange::new(0, 8192)).unwrap();
    assert_eq!(bytes_on_lun(&rig, &extents)[..6], *b"tiny\0\0");
}

#[test]
fn mapping_far_behind_the_end_is_a_hole_and_making_too_much_is_refused() {
    on_each_fs(|rig| {
        let fs = rig.fs();
        let file = rig.file(b"f");
        let extents = fs.space().map(file, ByteRange::new(0, 1 << 40)).unwrap();
        assert_eq!(
            extents,
            [Extent { file_offset: 0, len: 1 << 40, lun_offset: None, is_shared: false, is_reserved: false }]
        );
        assert_eq!(fs.space().map(file, ByteRange::new(7, 7)).unwrap(), []);
        assert_eq!(fs.space().make_written(file, ByteRange::ALL).unwrap_err(), Errno::FBIG);
        assert_eq!(fs.space().make_written(rig.root(), ByteRange::new(0, 1)).unwrap_err(), Errno::ISDIR);
    });
}

/// An XFS whose files can exchange blocks, with a full store over what was rubbish.
fn with_store() -> Rig {
    const EXCHANGE_RANGE: u32 = 1 << 6;
    csv_test_support::unless_privileged();
    let mut rig = Rig::formatted(FsKind::Xfs, &[]);
    // mkfs.xfs knows the feature only since 6.10, and it is nothing but this bit.
    let xfs_db =
        |command: &str| run("xfs_db", &["-x", "-c", "sb 0", "-c", command, rig.device.to_str().unwrap()]);
    let features = xfs_db("print features_incompat");
    let features = u32::from_str_radix(features.rsplit("0x").next().unwrap(), 16).unwrap();
    xfs_db(&format!("write -d features_incompat {}", features | EXCHANGE_RANGE));
    if let Err(error) = rig.try_mount(false) {
        csv_test_support::because(format!("needs Linux 6.10: {error}"));
    }
    rig.mount();
    rig.fs().sizes().truncate(fill_up(&rig, b"rubbish"), 0).unwrap();
    rig.fs().no_write_zeroes.store(true, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(tend(&rig), 0, "nobody has needed it yet");
    rig.fs().space().make_written(rig.file(b"first"), ByteRange::new(0, MIB)).unwrap();
    assert!(tend(&rig) > 1);
    rig
}

/// Lets the store do what it does after a quiet while, and counts the steps.
fn tend(rig: &Rig) -> usize {
    let later = Instant::now() + Duration::from_secs(60);
    (0..100).take_while(|_| rig.fs().space().tend_zeroed(later).unwrap()).count()
}

fn bytes_written(rig: &Rig) -> u64 {
    let path = std::path::Path::new("/sys/block").join(rig.device.file_name().unwrap()).join("stat");
    512 * std::fs::read_to_string(path).unwrap().split_whitespace().nth(6).unwrap().parse::<u64>().unwrap()
}

#[test]
fn blocks_from_the_store_are_zeros_that_are_not_written_again() {
    let mut rig = with_store();
    let (file, before) = (rig.file(b"image"), bytes_written(&rig));
    rig.fs().space().make_written(file, ByteRange::new(0, 10 * MIB)).unwrap();
    assert!(bytes_written(&rig) - before < MIB);
    // The store runs out in the middle of this.
    let all = ByteRange::new(0, 40 * MIB);
    rig.fs().space().make_written(file, all).unwrap();
    let granted = rig.fs().space().map(file, all).unwrap();
    assert!(bytes_on_lun(&rig, &granted).iter().all(|byte| *byte == 0));
    assert!(tend(&rig) > 0);
    rig.fs().crash().unwrap();
    rig.remount();
    assert_eq!(rig.fs().space().map(file, all).unwrap(), granted);
}

#[test]
fn a_full_volume_gets_the_store_back() {
    let rig = with_store();
    fill_up(&rig, b"all");
    assert_eq!(tend(&rig), 1);
    rig.fs().write(rig.file(b"more"), 0, &vec![1; 8 << 20]).unwrap();
}
