use super::*;
use crate::device::LunOptions;
use crate::testutil::{lun_file, run};
use csv_ondisk::FsKind;
use csv_types::VolumeId;
use std::fs::File;
use std::os::unix::fs::FileExt;
use uuid::Uuid;

const LUN_BYTES: u64 = 64 << 20;

fn label() -> Label {
    Label {
        seq: 0,
        volume_id: VolumeId(Uuid::from_u128(1)),
        cluster_id: Uuid::from_u128(2),
        name: "Volume1".into(),
        fs: FsKind::Ext4,
        fs_bytes: LUN_BYTES - AREA_BYTES,
        created_unix_s: 5,
        epoch: Epoch(0),
        owner: NodeId(0),
        in_use: false,
        alive_at: None,
    }
}

fn open(file: &tempfile::NamedTempFile) -> Lun {
    Lun::open(file.path(), LunOptions::default()).unwrap()
}

/// One MiB smaller than would fit, as mkfs.xfs may leave it.
fn make_fs(file: &tempfile::NamedTempFile) {
    let size = format!("{}k", (LUN_BYTES - AREA_BYTES) / 1024 - 1024);
    let path = file.path().to_str().unwrap();
    run("mkfs.ext4", &["-q", "-F", "-b", "4096", path], std::path::Path::new(&size));
}

fn slot_magics(file: &File, area: u64) -> [bool; 2] {
    SLOT_OFFSETS.map(|offset| {
        let mut magic = [0; 8];
        file.read_exact_at(&mut magic, area + offset).unwrap();
        magic == MAGIC
    })
}

#[test]
fn writes_alternate_between_the_slots_of_the_last_mib() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    let area = LUN_BYTES - AREA_BYTES;
    assert_eq!(read_label(&lun), Ok(None));
    assert_eq!(write_label(&lun, &label()).unwrap().seq, 1);
    assert_eq!(slot_magics(file.as_file(), area), [true, false]);
    assert_eq!(write_label(&lun, &label()).unwrap().seq, 2);
    assert_eq!(slot_magics(file.as_file(), area), [true, true]);
    assert_eq!(read_label(&lun), Ok(Some(Label { seq: 2, ..label() })));
}

#[test]
fn a_torn_second_write_leaves_the_first_label() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    write_label(&lun, &label()).unwrap();
    assert_eq!(bump_epoch(&lun, NodeId(2)), Ok(Epoch(1)));
    let at = LUN_BYTES - AREA_BYTES + SLOT_OFFSETS[1];
    file.as_file().write_all_at(&[0xff; 512], at + 512).unwrap();
    assert_eq!(read_label(&lun).unwrap().unwrap().epoch, Epoch(0));
    // The next write replaces the torn slot, not the good one.
    assert_eq!(bump_epoch(&lun, NodeId(3)), Ok(Epoch(1)));
    assert_eq!(slot_magics(file.as_file(), LUN_BYTES - AREA_BYTES), [true, true]);
    assert_eq!(read_label(&lun).unwrap().unwrap().owner, NodeId(3));
}

#[test]
fn ownership_moves_by_epoch_and_a_former_owner_is_refused() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    assert_eq!(bump_epoch(&lun, NodeId(1)), Err(LabelIoError::NoLabel));
    write_label(&lun, &label()).unwrap();
    let first = bump_epoch(&lun, NodeId(1)).unwrap();
    let before = read_label(&lun).unwrap().unwrap();
    assert!(before.in_use);
    assert_eq!(check_epoch(&lun, first), Ok(()));
    let second = bump_epoch(&lun, NodeId(2)).unwrap();
    let stale = LabelIoError::Stale { expected: first, found: second, owner: NodeId(2) };
    assert_eq!(check_epoch(&lun, first), Err(stale.clone()));
    assert_eq!(set_alive_at(&lun, first, None), Err(stale.clone()));
    assert_eq!(mark_unused(&lun, first), Err(stale));
    mark_unused(&lun, second).unwrap();
    let after = read_label(&lun).unwrap().unwrap();
    assert_eq!((after.in_use, after.epoch, after.owner), (false, second, NodeId(2)));
}

#[test]
fn an_owner_that_is_alive_is_seen() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    write_label(&lun, &label()).unwrap();
    let epoch = bump_epoch(&lun, NodeId(1)).unwrap();
    assert!(!is_alive(&lun, Duration::ZERO, || ()).unwrap(), "nobody beats");
    let alive_at = LunOffset(8 << 20);
    set_alive_at(&lun, epoch, Some(alive_at)).unwrap();
    let beat = || lun.write_at(&AlignedBuf::copy_padded(b"1", ALIVE_BYTES), ALIVE_BYTES, alive_at).unwrap();
    assert!(is_alive(&lun, Duration::ZERO, beat).unwrap());
    assert!(!is_alive(&lun, Duration::ZERO, || ()).unwrap(), "it stopped");
}

#[test]
fn the_label_is_found_and_stays_behind_the_file_system_when_the_lun_grows() {
    let file = lun_file(LUN_BYTES);
    make_fs(&file);
    write_label(&open(&file), &label()).unwrap();
    file.as_file().set_len(2 * LUN_BYTES).unwrap();
    let lun = open(&file);
    assert_eq!(read_label(&lun).unwrap().unwrap().seq, 1);
    assert_eq!(bump_epoch(&lun, NodeId(1)), Ok(Epoch(1)));
    assert_eq!(slot_magics(file.as_file(), LUN_BYTES - AREA_BYTES), [true, true]);
    assert_eq!(slot_magics(file.as_file(), 2 * LUN_BYTES - AREA_BYTES), [false, false]);

    wipe_labels(&lun).unwrap();
    assert_eq!(slot_magics(file.as_file(), LUN_BYTES - AREA_BYTES), [false, false]);
    assert_eq!(read_label(&lun), Ok(None));
}

#[test]
fn a_lun_without_room_has_no_label() {
    assert_eq!(label_area_at(AREA_BYTES), None);
    assert_eq!(label_area_at(AREA_BYTES + 4096), Some(LunOffset(4096)));
    assert_eq!(label_area_at(LUN_BYTES + 512), Some(LunOffset(LUN_BYTES - AREA_BYTES)));
    let file = lun_file(AREA_BYTES);
    assert_eq!(read_label(&open(&file)), Ok(None));
    assert_eq!(write_label(&open(&file), &label()), Err(LabelIoError::TooSmall));
}

#[test]
fn a_path_failure_is_reported_as_one() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    lun.set_fault(csv_types::admin::PathFault::Fail);
    assert!(matches!(read_label(&lun), Err(LabelIoError::Lun(error)) if error.is_path_failure()));
}

#[test]
fn the_sign_of_life_is_that_of_the_present_ownership() {
    let file = lun_file(LUN_BYTES);
    let lun = open(&file);
    assert_eq!(read_sign(&lun), Ok(None));
    let at = LunOffset(8 << 20);
    write_label(&lun, &Label { alive_at: Some(at), epoch: Epoch(3), ..label() }).unwrap();
    let sign = |epoch, beat| LifeSign { epoch: Epoch(epoch), beat };
    let seen = || read_sign(&lun).unwrap().unwrap().1;
    assert_eq!(seen(), sign(3, 0), "the block holds something else");
    let block = AlignedBuf::copy_padded(sign_text(NodeId(2), sign(3, 12)).as_bytes(), ALIVE_BYTES);
    lun.write_at(&block, ALIVE_BYTES, at).unwrap();
    assert_eq!(seen(), sign(3, 12));
    begin_epoch(&lun, NodeId(1), Epoch(4)).unwrap();
    assert_eq!(seen(), sign(4, 0), "the next owner has not given a sign yet");
}

#[test]
fn the_label_of_a_lun_that_has_grown_goes_to_its_new_end() {
    let file = lun_file(LUN_BYTES);
    make_fs(&file);
    let lun = open(&file);
    write_label(&lun, &Label { epoch: Epoch(7), ..label() }).unwrap();
    let before = move_to_end(&lun).unwrap();
    assert_eq!(Some(before), label_area_at(LUN_BYTES), "it is there already");
    let mib = 1 << 20;
    assert_eq!(room(&lun), Ok(Some(mib)));
    file.as_file().set_len(3 * LUN_BYTES).unwrap();
    assert_eq!(room(&lun), Ok(Some(2 * LUN_BYTES + mib)));
    let after = move_to_end(&lun).unwrap();
    assert_eq!(Some(after), label_area_at(3 * LUN_BYTES));
    assert_eq!(room(&lun), Ok(Some(2 * LUN_BYTES + mib)), "the file system has not grown yet");
    begin_epoch(&open(&file), NodeId(1), Epoch(8)).unwrap();
    // It grows again, before the file system has.
    file.as_file().set_len(8 * LUN_BYTES).unwrap();
    assert_eq!(read_label(&lun).unwrap().map(|label| label.epoch), Some(Epoch(8)));
    begin_epoch(&lun, NodeId(1), Epoch(9)).unwrap();
    assert_eq!(Some(move_to_end(&lun).unwrap()), label_area_at(8 * LUN_BYTES));
    assert_eq!(read_label(&open(&file)).unwrap().map(|label| label.epoch), Some(Epoch(9)));
    // A node that does not know of the new size must not take what lies there now for a label.
    file.as_file().set_len(LUN_BYTES).unwrap();
    assert_eq!(read_label(&open(&file)), Ok(None));
}

#[test]
fn a_cut_while_the_label_moves_leaves_one() {
    let file = lun_file(LUN_BYTES);
    make_fs(&file);
    write_label(&open(&file), &Label { epoch: Epoch(7), ..label() }).unwrap();
    let area = LUN_BYTES - AREA_BYTES;
    let mut old = vec![0; SLOT_BYTES];
    file.as_file().read_exact_at(&mut old, area).unwrap();
    file.as_file().set_len(2 * LUN_BYTES).unwrap();
    // Only the first sector has landed.
    file.as_file().write_all_at(&old[..512], 2 * LUN_BYTES - AREA_BYTES).unwrap();
    assert_eq!(read_label(&open(&file)).unwrap().map(|label| label.epoch), Some(Epoch(7)));
    let end = move_to_end(&open(&file)).unwrap();
    assert_eq!(end.0, 2 * LUN_BYTES - AREA_BYTES);
    // The old one was not taken away any more.
    file.as_file().write_all_at(&old, area).unwrap();
    begin_epoch(&open(&file), NodeId(1), Epoch(8)).unwrap();
    assert_eq!(move_to_end(&open(&file)), Ok(end));
    assert_eq!(slot_magics(file.as_file(), area), [false, false]);
    assert_eq!(read_label(&open(&file)).unwrap().map(|label| label.epoch), Some(Epoch(8)));
}

#[test]
fn the_label_is_found_when_ext4_has_grown_halfway_and_the_lun_grows_again() {
    let file = lun_file(LUN_BYTES);
    make_fs(&file);
    write_label(&open(&file), &Label { epoch: Epoch(7), ..label() }).unwrap();
    let epoch = || read_label(&open(&file)).unwrap().map(|label| label.epoch);
    for (round, lun_bytes) in [(0, 4 * LUN_BYTES), (1, 8 * LUN_BYTES)] {
        file.as_file().set_len(lun_bytes).unwrap();
        move_to_end(&open(&file)).unwrap();
        begin_epoch(&open(&file), NodeId(1), Epoch(8 + round)).unwrap();
        let halfway = format!("{}k", lun_bytes / 2 / 1024);
        // resize2fs truncates a file to the new size, which would remove the label.
        let mut area = vec![0; 128 << 10];
        file.as_file().read_exact_at(&mut area, lun_bytes - AREA_BYTES).unwrap();
        run("resize2fs", &["-f", file.path().to_str().unwrap()], std::path::Path::new(&halfway));
        file.as_file().write_all_at(&area, lun_bytes - AREA_BYTES).unwrap();
        file.as_file().set_len(lun_bytes + LUN_BYTES).unwrap();
        assert_eq!(epoch(), Some(Epoch(8 + round)));
    }
    run("e2fsck", &["-f", "-n"], file.path());
    wipe_labels(&open(&file)).unwrap();
    assert_eq!(epoch(), None);
}

#[test]
fn the_label_is_found_when_xfs_has_overwritten_a_signpost_and_the_lun_grows_again() {
    const FS_BYTES: u64 = 320 << 20;
    let file = lun_file(FS_BYTES + AREA_BYTES);
    run("mkfs.xfs", &["-q", "-d", "size=320m"], file.path());
    write_label(&open(&file), &Label { epoch: Epoch(7), ..label() }).unwrap();
    for times in [2, 4] {
        file.as_file().set_len(times * FS_BYTES).unwrap();
        move_to_end(&open(&file)).unwrap();
        begin_epoch(&open(&file), NodeId(1), Epoch(7 + times)).unwrap();
        // The headers of the first new allocation group were written, and the superblock was not.
        file.as_file().write_all_at(&vec![0x58; 64 << 10], FS_BYTES).unwrap();
        file.as_file().set_len((times + 1) * FS_BYTES).unwrap();
        assert_eq!(read_label(&open(&file)).unwrap().map(|label| label.epoch), Some(Epoch(7 + times)));
    }
}
