//! Deleting works on a volume without a free block, whatever features it was formatted with.

use super::rig::*;
use super::sharing::{BLOCK, MIB, ask, image, power_cut, snapshot};
use crate::FsKind;
use crate::backing::MountError;
use csv_proto::{Rename, call::Op};
use csv_types::FileId;
use csv_types::snapshot::Request;
use rustix::io::Errno;

const EXCHANGE_AND_PARENT: u32 = 0xc0;

pub(super) fn fill(rig: &Rig, filler: FileId) {
    let fs = rig.co().fs();
    for len in [16 * MIB, MIB, 16 * BLOCK, BLOCK] {
        while fs.fallocate(filler, 0, fs.attr(filler).unwrap().size, len).is_ok() {}
    }
}

fn with_parent_pointers(test: impl Fn(&mut Rig)) {
    on_unmounted(FsKind::Xfs, |rig| match rig.set_xfs_features(EXCHANGE_AND_PARENT) {
        Err(error @ MountError::KernelTooOld { .. }) => csv_test_support::because(error),
        mounted => {
            mounted.unwrap();
            rig.start();
            test(rig);
        }
    });
}

#[test]
fn a_kernel_that_lacks_a_feature_is_reported_as_too_old() {
    on_unmounted(FsKind::Xfs, |rig| {
        let error = rig.set_xfs_features(1 << 30).unwrap_err();
        assert!(matches!(error, MountError::KernelTooOld { .. }), "{error}");
    });
}

#[test]
fn snapshots_are_deleted_from_a_volume_that_was_mounted_full() {
    with_parent_pointers(|rig| {
        let b = rig.node(N2);
        image(&b, "f", MIB);
        let (keys, filler) = (["s", "t"].map(|name| snapshot(&b, name, &["f"])), b.create("filler", 1));
        fill(rig, filler);
        rig.co().fs().commit().unwrap();
        drop(b);
        power_cut(rig);
        let (b, fs) = (rig.node(N2), rig.co().fs());
        for key in keys {
            fill(rig, filler);
            assert_eq!(fs.names().rename(fs.root(), b"f", fs.root(), b"g", 0), Err(Errno::NOSPC));
            for is_held in [true, false] {
                ask(&b, &Request::Hold { key: key.clone(), is_held }).unwrap();
            }
            ask(&b, &Request::Delete(key)).unwrap();
        }
        assert_eq!(rig.co().snapshot_count(), Some(0));
    });
}

#[test]
fn more_open_files_are_deleted_than_fit_into_a_directory_block() {
    const FILES: usize = 200;
    let test = |rig: &mut Rig| {
        let (a, fs) = (rig.node(N1), rig.co().fs());
        let files: Vec<_> = (0..FILES).map(|number| a.create(&number.to_string(), a.new_id())).collect();
        a.write(files[0], 0, vec![7; 10]);
        image(&a, "closed", 1);
        let (filler, reserved) = (a.create("filler", a.new_id()), fs.reserved_blocks());
        fill(rig, filler);
        let (name, new_name) = ("closed".into(), "0".into());
        a.ok(Op::Rename(Rename {
            parent: a.root(),
            name,
            new_parent: a.root(),
            new_name,
            ..Rename::default()
        }));
        for number in (0..FILES).rev() {
            a.ok(a.unlink(&number.to_string()));
        }
        assert!(files.iter().all(|file| fs.orphans().contains(*file)));
        assert_eq!(a.read(files[0], 0, 10), [7; 10]);
        assert_eq!(fs.reserved_blocks(), reserved);
    };
    on_each_fs(test);
    with_parent_pointers(test);
}

#[test]
fn the_file_system_keeps_a_quarter_of_its_reserve() {
    on_each_fs(|rig| {
        let fs = rig.co().fs();
        let (reserved, least) = (fs.reserved_blocks(), std::cell::Cell::new(u64::MAX));
        let insatiable = || {
            least.set(fs.reserved_blocks());
            Err::<(), _>(Errno::NOSPC)
        };
        assert_eq!(fs.with_reserve(insatiable), Err(Errno::NOSPC));
        assert!((reserved / 4..reserved / 3).contains(&least.get()), "{least:?} of {reserved}");
        assert_eq!(fs.reserved_blocks(), reserved);
    });
}
