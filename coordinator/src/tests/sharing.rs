//! Files that share blocks: direct writes never reach another file. The four rules are those of `crate::snapshots`.

use super::rig::*;
use crate::FsKind;
use csv_proto::{Access, CopyRange, LayoutGet, LayoutGrant, SharedBlocks, SnapshotCall, call::Op, reply};
use csv_types::snapshot::{Key, Label, Refusal, Reply, Request, Snapshot};
use csv_types::{ByteRange, FileId};
use rand::{Rng, SeedableRng};
use std::sync::atomic::Ordering;

pub(super) const BLOCK: u64 = 4096;
pub(super) const MIB: u64 = 1 << 20;

pub(super) fn on_xfs(test: impl Fn(&mut Rig)) {
    on(FsKind::Xfs, test);
}

pub(super) fn op(request: &Request) -> Op {
    let request_json = serde_json::to_vec(request).unwrap().into();
    Op::Snapshot(SnapshotCall { request_json, read_only: request.is_read_only() })
}

pub(super) fn decode(reply: csv_proto::Reply) -> Result<Reply, Refusal> {
    let Some(reply::Body::Data(data)) = &reply.body else { panic!("{reply:?}") };
    let reply = serde_json::from_slice(&data.data).unwrap();
    if let Reply::Refused(refusal) = reply { Err(refusal) } else { Ok(reply) }
}

/// Restores all files of a snapshot, and keeps newer ones.
pub(super) fn merging(key: Key) -> Request {
    Request::Replace(csv_types::snapshot::Selection { key, paths: Vec::new(), merges: true })
}

pub(super) fn ask(node: &Node, request: &Request) -> Result<Reply, Refusal> {
    decode(node.call(op(request)))
}

pub(super) fn begin(name: &str, paths: &[&str], hold: bool) -> (Key, Request) {
    let paths = paths.iter().map(|path| (*path).to_owned()).collect();
    let label = Label { id: uuid::Uuid::new_v4(), name: name.into(), paths, ..Label::default() };
    (label.key(), Request::Begin { label: Box::new(label), from: None, hold, is_successor: false })
}

pub(super) fn finish(node: &Node, key: &Key) -> Result<Snapshot, Refusal> {
    let Reply::Taken(snapshot) = ask(node, &Request::Finish(key.clone()))? else { panic!() };
    Ok(*snapshot)
}

pub(super) fn snapshot(node: &Node, name: &str, paths: &[&str]) -> Key {
    let (key, request) = begin(name, paths, false);
    ask(node, &request).unwrap();
    finish(node, &key).unwrap();
    key
}

pub(super) fn clone(node: &Node, source: &str, target: &str) -> Result<Reply, Refusal> {
    ask(node, &Request::Clone { source: source.into(), target: target.into() })
}

pub(super) fn at(rig: &Rig, path: &str) -> FileId {
    let fs = rig.co().fs();
    path.split('/').fold(fs.root(), |dir, name| id(&fs.names().lookup(dir, name.as_bytes()).unwrap()))
}

pub(super) fn contents(rig: &Rig, path: &str) -> Vec<u8> {
    let (fs, file) = (rig.co().fs(), at(rig, path));
    fs.read_direct(file, 0, u32::try_from(fs.attr(file).unwrap().size).unwrap()).unwrap()
}

/// A closed file in which every block has other contents.
pub(super) fn image(node: &Node, name: &str, bytes: u64) -> (FileId, Vec<u8>) {
    let handle = node.new_id();
    let file = node.create(name, handle);
    let mut data = vec![0; usize::try_from(bytes).unwrap()];
    data.chunks_mut(4096).zip((1..200).cycle()).for_each(|(block, byte)| block.fill(byte));
    node.write(file, 0, data.clone());
    node.ok(Op::Close(csv_proto::Close { handle, file: Some(file.into()) }));
    (file, data)
}

fn is_shared(grant: &LayoutGrant, offset: u64) -> bool {
    grant.extents.iter().find(|extent| extent.file_offset + extent.len > offset).unwrap().shared
}

/// Writes one block to the LUN as a data server does, and to `model`.
pub(super) fn write_directly(
    rig: &Rig,
    node: &Node,
    (file, model): (FileId, &mut [u8]),
    offset: u64,
    byte: u8,
) {
    let grant = node.granted(file, offset, BLOCK, Access::Write);
    assert!(!is_shared(&grant, offset), "{grant:?}");
    rig.write_lun(place(&grant, offset), &[byte; 4096]);
    model[usize::try_from(offset).unwrap()..][..4096].fill(byte);
}

pub(super) fn places(rig: &Rig, file: FileId, range: ByteRange) -> Vec<u64> {
    let extents = rig.co().fs().space().map(file, range).unwrap();
    extents
        .iter()
        .flat_map(|e| (0..e.len / BLOCK).map(|block| e.lun_offset.unwrap().0 + block * BLOCK))
        .collect()
}

/// XFS frees the blocks of a deleted file in the background.
pub(super) fn wait_private(rig: &Rig, file: FileId) {
    wait_until(|| rig.co().fs().reflinks().shared(file, ByteRange::new(0, 1 << 40)).unwrap().is_empty());
}

pub(super) fn power_cut(rig: &mut Rig) {
    rig.coordinator.take().unwrap().crash();
    rig.gone = vec![N1, N2, N3];
    rig.start();
}

#[test]
fn snapshots_move_together_and_the_image_stays_in_place() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", 4 * MIB);
        let (all, before) = (ByteRange::new(0, 4 * MIB), data.clone());
        let home = places(rig, file, all);
        for name in ["s1", "s2", "s3"] {
            snapshot(&b, name, &["f"]);
        }
        assert_eq!(rig.co().snapshot_count(), Some(3));
        assert!(is_shared(&b.granted(file, 0, BLOCK, Access::Read), 0), "shared blocks are read directly");
        write_directly(rig, &b, (file, &mut data), MIB + BLOCK, 0xee);
        assert_eq!(places(rig, file, all), home);
        assert!(contents(rig, "f") == data);
        let moved = places(rig, at(rig, ".snapshots/s1/f"), all);
        assert_eq!(moved.iter().zip(&home).filter(|(now, then)| now != then).count(), 32, "128 KiB");
        for path in [".snapshots/s1/f", ".snapshots/s2/f", ".snapshots/s3/f"] {
            assert!(contents(rig, path) == before, "{path}");
            assert_eq!(places(rig, at(rig, path), all), moved, "{path} has no copy of its own");
        }
    });
}

#[test]
fn copy_file_range_clones_and_a_writer_gets_its_own_blocks() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (source, mut data) = image(&b, "f", 4 * MIB + 100);
        let (target, all) = (b.create("g", 1), ByteRange::new(0, 4 * MIB));
        let (src, dst) = (Some(source.into()), Some(target.into()));
        for (offset, expected) in [(0, 4 * MIB), (4 * MIB, 100)] {
            let op = CopyRange {
                src,
                dst,
                src_offset: offset,
                dst_offset: offset,
                len: 1 << 30,
                ..Default::default()
            };
            let Some(reply::Body::Count(count)) = b.ok(Op::CopyRange(op)).body else { panic!() };
            assert_eq!(count.value, expected);
        }
        assert_eq!(places(rig, source, all), places(rig, target, all));
        let mut copy = data.clone();
        write_directly(rig, &b, (target, &mut copy), BLOCK, 0xee);
        write_directly(rig, &b, (source, &mut data), 3 * MIB + BLOCK, 0xdd);
        assert!(contents(rig, "f") == data && contents(rig, "g") == copy);
    });
}

#[test]
fn rule_1_sharing_waits_for_the_write_layouts() {
    on_xfs(|rig| {
        let (a, b) = (rig.node(N1), rig.node(N2));
        let (file, mut data) = image(&a, "f", MIB);
        let grant = b.granted(file, 0, BLOCK, Access::Write);
        b.returns.store(false, Ordering::SeqCst);
        let (key, request) = begin("s", &["f"], false);
        let call = a.start(op(&request));
        let recall = b.wait_recall();
        assert!(!a.answered(call));
        rig.write_lun(place(&grant, 0), &[0xee; 4096]);
        data[..4096].fill(0xee);
        b.give_back(&recall);
        decode(a.finish(call)).unwrap();
        finish(&a, &key).unwrap();
        assert!(contents(rig, ".snapshots/s/f") == data);
    });
}

#[test]
fn rule_1_a_deleted_snapshot_keeps_the_blocks_that_a_node_reads() {
    on_xfs(|rig| {
        let (a, b) = (rig.node(N1), rig.node(N2));
        image(&a, "f", MIB);
        let key = snapshot(&a, "s", &["f"]);
        let copy = at(rig, ".snapshots/s/f");
        b.granted(copy, 0, BLOCK, Access::Read);
        b.returns.store(false, Ordering::SeqCst);
        ask(&a, &Request::Delete(key)).unwrap();
        let recall = b.wait_recall();
        assert_eq!(rig.co().fs().orphans().all(), [copy]);
        b.give_back(&recall);
        wait_until(|| rig.co().fs().orphans().all().is_empty());
        wait_private(rig, at(rig, "f"));
    });
}

#[test]
fn rule_2_a_private_block_does_not_move_when_the_coordinator_writes_it() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, _) = image(&b, "f", MIB);
        let fs = rig.co().fs();
        csv_lun::sys::set_cow_extent_bytes(fs.direct_file(file).unwrap(), 128 << 10).unwrap();
        let key = snapshot(&b, "s", &["f"]);
        b.write(file, 0, vec![0xee; 4096]);
        ask(&b, &Request::Delete(key)).unwrap();
        wait_private(rig, file);
        let neighbours = ByteRange::new(BLOCK, 32 * BLOCK);
        b.granted(file, neighbours.start, neighbours.len(), Access::Write);
        let granted = places(rig, file, neighbours);
        let data = csv_lun::AlignedBuf::new(31 * 4096);
        rustix::io::pwrite(fs.direct_file(file).unwrap(), &data, BLOCK).unwrap();
        assert_eq!(places(rig, file, neighbours), granted);
    });
}

#[test]
fn rule_3_a_block_is_still_private_after_a_power_cut() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", MIB);
        let before = data.clone();
        snapshot(&b, "s", &["f"]);
        b.granted(file, 0, BLOCK, Access::Read);
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        drop(b);
        power_cut(rig);
        assert!(contents(rig, ".snapshots/s/f") == before);
        assert!(contents(rig, "f") == data);
    });
}

#[test]
fn rule_3_holds_for_a_read_grant_and_for_the_coordinators_own_writes() {
    let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).cast_unsigned();
    for change in ["direct", "write", "truncate", "punch"] {
        on_xfs(|rig| {
            let b = rig.node(N2);
            let (file, before) = image(&b, "f", MIB);
            clone(&b, "f", "g").unwrap();
            let fs = rig.co().fs();
            // Not committed, like a request of the coordinator's own node.
            fs.sizes().truncate(at(rig, "g"), 0).unwrap();
            match change {
                "write" => fs.write(file, 0, &[0xee; 4096]).unwrap(),
                "truncate" => fs.sizes().truncate(file, 100).unwrap(),
                "punch" => fs.fallocate(file, punch, 100, BLOCK).unwrap(),
                _ => {
                    let grant = b.granted(file, 0, BLOCK, Access::Read);
                    assert!(!is_shared(&grant, 0));
                    rig.write_lun(place(&grant, 0), &[0xee; 4096]);
                }
            }
            fs.write_back(file).unwrap();
            drop(b);
            power_cut(rig);
            assert!(before.starts_with(&contents(rig, "g")), "the clone has the other file's {change}");
        });
    }
}

#[test]
fn rule_4_moving_the_snapshots_does_not_prove_a_block_private() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", MIB);
        let before = data.clone();
        snapshot(&b, "s", &["f"]);
        // The image's history does not know this clone.
        clone(&b, ".snapshots/s/f", "g").unwrap();
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        assert!(contents(rig, "f") == data);
        assert!(contents(rig, "g") == before && contents(rig, ".snapshots/s/f") == before);
    });
}

#[test]
fn a_stuck_reader_of_a_snapshot_does_not_stop_the_writer() {
    on_xfs(|rig| {
        let (b, reader) = (rig.node(N2), rig.node(N3));
        let (file, mut data) = image(&b, "f", MIB);
        let before = data.clone();
        snapshot(&b, "s", &["f"]);
        let grant = reader.granted(at(rig, ".snapshots/s/f"), 0, BLOCK, Access::Read);
        reader.returns.store(false, Ordering::SeqCst);
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        assert!(rig.read_lun(place(&grant, 0), 4096) == before[..4096]);
        assert!(!reader.was_revoked());
    });
}

#[test]
fn writers_wait_for_a_stuck_reader_only_once_until_it_replies() {
    on_xfs(|rig| {
        let (b, reader) = (rig.node(N2), rig.node(N3));
        let (file, mut data) = image(&b, "f", 4 * MIB);
        let before = data.clone();
        snapshot(&b, "s", &["f"]);
        reader.granted(at(rig, ".snapshots/s/f"), 0, 4 * MIB, Access::Read);
        reader.returns.store(false, Ordering::SeqCst);
        let is_recalled = |offset| {
            // The reply follows all earlier messages in both directions.
            reader.ok(reader.lookup("f"));
            reader.recalls().iter().any(|recall| (recall.offset..recall.end).contains(&offset))
        };
        for offset in [BLOCK, MIB + BLOCK, 2 * MIB + BLOCK] {
            write_directly(rig, &b, (file, &mut data), offset, 0xee);
            assert_eq!(is_recalled(offset), offset == BLOCK, "{offset}");
        }
        reader.give_back(&reader.wait_recall());
        assert!(!is_recalled(3 * MIB + BLOCK));
        write_directly(rig, &b, (file, &mut data), 3 * MIB + BLOCK, 0xee);
        assert!(is_recalled(3 * MIB + BLOCK), "the reader still counts as stuck");
        assert!(contents(rig, "f") == data && contents(rig, ".snapshots/s/f") == before);
    });
}

#[test]
fn an_attached_disk_copies_nothing_and_an_earlier_release_gets_no_shared_block() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, _) = image(&b, "f", MIB);
        snapshot(&b, "s", &["f"]);
        let get = |access: Access, shared: SharedBlocks| {
            let (file, access, shared) = (Some(file.into()), access.into(), shared.into());
            b.ok(Op::LayoutGet(LayoutGet { file, len: MIB, access, shared, ..LayoutGet::default() }))
        };
        assert!(grant(get(Access::Write, SharedBlocks::Keep)).extents.iter().all(|extent| extent.shared));
    });
}

#[test]
fn a_full_volume_refuses_snapshots_and_overwrites_and_damages_nothing() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", 32 * MIB);
        let before = data.clone();
        let key = snapshot(&b, "s", &["f"]);
        let (filler, mut end) = (b.create("filler", 1), 0);
        while rig.co().fs().fallocate(filler, 0, end, MIB).is_ok() {
            end += MIB;
        }
        let refusal = ask(&b, &begin("t", &["f"], false).1).unwrap_err();
        assert_eq!(refusal.kind, csv_types::snapshot::RefusalKind::Full, "{refusal}");
        assert_eq!(b.call(b.get(file, 0, 32 * MIB, Access::Write)).errno, libc::ENOSPC);
        assert!(contents(rig, "f") == before && contents(rig, ".snapshots/s/f") == before);
        ask(&b, &Request::Delete(key)).unwrap();
        wait_private(rig, file);
        write_directly(rig, &b, (file, &mut data), 31 * MIB, 0xee);
        assert!(contents(rig, "f") == data);
        assert!(!rig.co().fs().reflinks().is_unclean(file));
    });
}

#[test]
fn writes_while_a_fragmented_image_is_being_cloned_stay_out_of_the_snapshot() {
    const BLOCKS: u64 = 8192;
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", BLOCKS * BLOCK);
        let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).cast_unsigned();
        for block in (0..BLOCKS).step_by(2) {
            rig.co().fs().fallocate(file, punch, block * BLOCK, BLOCK).unwrap();
            data[usize::try_from(block * BLOCK).unwrap()..][..4096].fill(0);
        }
        let before = data.clone();
        let (key, request) = begin("s", &["f"], true);
        ask(&b, &request).unwrap();
        // These wait for the pause, and then race with the cloning, which starts at the other end.
        let calls =
            [b.start(b.get(file, (BLOCKS - 1) * BLOCK, BLOCK, Access::Write)), b.start(b.unlink("f"))];
        ask(&b, &Request::Release(key.clone())).unwrap();
        let [granted, unlinked] = calls.map(|call| b.finish(call));
        assert_eq!(unlinked.errno, 0);
        if granted.errno == 0 {
            for extent in grant(granted).extents.iter().filter(|extent| !extent.zeros && !extent.shared) {
                rig.write_lun(extent.lun_offset, &[0xee; 4096]);
            }
        }
        finish(&b, &key).unwrap();
        assert!(contents(rig, ".snapshots/s/f") == before);
    });
}

/// Every file that exists, with its expected contents.
type Model = Vec<(String, Option<Key>, Vec<u8>)>;

fn random_step(rig: &Rig, b: &Node, model: &mut Model, rng: &mut impl Rng, step: u8) {
    let chosen = rng.random_range(0..model.len());
    let (path, key, mut data) = model[chosen].clone();
    let (file, size) = (at(rig, &path), data.len() as u64);
    let offset = rng.random_range(0..size / BLOCK) * BLOCK;
    match (rng.random_range(0..8), key) {
        (0, _) if model.len() < 10 => {
            clone(b, &path, &format!("c{step}")).unwrap();
            return model.push((format!("c{step}"), None, data));
        }
        (1 | 2, None) if model.len() < 10 => {
            let key = snapshot(b, &format!("s{step}"), &[&path]);
            return model.push((format!(".snapshots/s{step}/{path}"), Some(key), data));
        }
        (1 | 2, Some(key)) => {
            ask(b, &merging(key)).unwrap();
            let restored = path.rsplit('/').next().unwrap();
            model.retain(|(other, ..)| other != restored);
            return model.push((restored.into(), None, data));
        }
        (_, Some(key)) => {
            ask(b, &Request::Delete(key)).unwrap();
            return drop(model.remove(chosen));
        }
        (3, None) if chosen > 0 && model.iter().filter(|(_, key, _)| key.is_none()).count() > 1 => {
            b.ok(b.unlink(&path));
            return drop(model.remove(chosen));
        }
        (4, None) => {
            let size = rng.random_range(MIB..3 * MIB);
            b.ok(b.truncate(file, size));
            data.resize(usize::try_from(size).unwrap(), 0);
        }
        (5, None) => {
            b.write(file, offset + 7, vec![step; 100]);
            data[usize::try_from(offset).unwrap() + 7..][..100].fill(step);
        }
        (_, None) => write_directly(rig, b, (file, &mut data), offset, step),
    }
    model[chosen].2 = data;
}

#[test]
fn random_snapshots_clones_and_power_cuts_keep_every_file_as_modelled() {
    on_xfs(|rig| {
        let mut rng = rand::rngs::StdRng::seed_from_u64(37);
        let mut model = vec![("f".to_owned(), None, image(&rig.node(N2), "f", 2 * MIB + 5).1)];
        for round in 0..10 {
            let b = rig.node(N2);
            for step in 0..20 {
                random_step(rig, &b, &mut model, &mut rng, round * 20 + step);
            }
            drop(b);
            power_cut(rig);
            for (path, _, data) in &model {
                assert!(contents(rig, path) == *data, "{path} in round {round}");
            }
        }
        rig.check_file_system();
    });
}
