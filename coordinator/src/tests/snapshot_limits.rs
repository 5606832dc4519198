//! Snapshots of large files and in large numbers. These tests cross the limits in docs/internals/limits.md.

use super::rig::*;
use super::sharing::*;
use csv_proto::{Access, CopyRange, Open, SnapshotCall, call::Op, reply};
use csv_types::snapshot::{
    ENTRIES_MAX, Envelope, Refusal, RefusalKind, Reply, Request, SNAPSHOTS_MAX, SpaceCursor, UsageCursor,
};
use csv_types::{ByteRange, FileId};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const AGED_MIB: u64 = 36;
const AGED_EXTENTS: u64 = AGED_MIB * MIB / BLOCK / 2;

/// A closed file in which every second block is a hole. It has 18 windows of extents.
fn aged(rig: &Rig, node: &Node, name: &str) -> FileId {
    let (fs, file) = (rig.co().fs(), image(node, name, MIB).0);
    let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).cast_unsigned();
    (0..MIB / BLOCK).step_by(2).for_each(|block| fs.fallocate(file, punch, block * BLOCK, BLOCK).unwrap());
    fs.reflinks().prepare(file, |_| ()).unwrap();
    (1..AGED_MIB)
        .for_each(|mib| fs.reflinks().clone_range(file, ByteRange::new(0, MIB), file, mib * MIB).unwrap());
    file
}

fn poll(node: &Node, request: &Request, job: u128) -> Result<Reply, Refusal> {
    let envelope =
        Envelope { request: request.clone(), job: Some(Uuid::from_u128(job)), task: None, span: None };
    let request_json = serde_json::to_vec(&envelope).unwrap().into();
    decode(node.call(Op::Snapshot(SnapshotCall { request_json, read_only: request.is_read_only() })))
}

fn follow(node: &Node, request: &Request, job: u128) -> Reply {
    let mut replies = std::iter::repeat_with(|| poll(node, request, job).unwrap());
    replies.find(|reply| !matches!(reply, Reply::Working { .. })).unwrap()
}

fn hand_over(rig: &mut Rig) {
    assert_eq!(rig.coordinator.take().unwrap().hand_over(Duration::from_secs(10)).unfinished, 0);
    rig.gone = vec![N1, N2, N3];
    rig.start();
}

#[test]
fn a_restore_and_a_clone_report_progress_and_survive_a_move() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, data) = image(&b, "f", MIB);
        let restore = merging(snapshot(&b, "s", &["f"]));
        let clone = Request::Clone { source: ".snapshots/s/f".into(), target: "g".into() };
        b.write(file, 0, vec![0xee; 10]);
        let _suspended = rig.co().parts.turns.suspend();
        for (request, job) in [(&restore, 1), (&clone, 2), (&restore, 1)] {
            assert_eq!(poll(&b, request, job), Ok(Reply::Working { percent: 0 }));
        }
        drop(b);
        hand_over(rig);
        let b = rig.node(N2);
        assert_eq!((at(rig, "f"), b.call(b.lookup("g")).errno), (file, ENOENT));
        assert_eq!([follow(&b, &restore, 1), follow(&b, &clone, 2)], [Reply::Done, Reply::Done]);
        assert!(contents(rig, "f") == data && contents(rig, "g") == data);
        let restored = at(rig, "f");
        assert_eq!((follow(&b, &restore, 1), at(rig, "f")), (Reply::Done, restored), "it ran twice");
    });
}

#[test]
fn a_restore_names_the_snapshot_that_is_in_its_way() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        image(&b, "f", MIB);
        let restore = merging(snapshot(&b, "old", &["f"]));
        let (suspended, (key, request)) = (rig.co().parts.turns.suspend(), begin("new", &["f"], false));
        ask(&b, &request).unwrap();
        let refusal = ask(&b, &restore).unwrap_err();
        assert!(refusal.to_string().contains("is in progress"), "{refusal}");
        drop(suspended);
        finish(&b, &key).unwrap();
        ask(&b, &restore).unwrap();
    });
}

#[test]
fn a_restore_notices_a_snapshot_that_is_still_paused() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let file = image(&b, "f", MIB).0;
        let restore = merging(snapshot(&b, "old", &["f"]));
        let (_suspended, (key, request)) = (rig.co().parts.turns.suspend(), begin("new", &["f"], true));
        ask(&b, &request).unwrap();
        let lock = rig.lock_of(file);
        let references = Arc::strong_count(&lock);
        let call = b.start(op(&restore));
        wait_until(|| Arc::strong_count(&lock) > references);
        ask(&b, &Request::Release(key)).unwrap();
        let refusal = decode(b.finish(call)).unwrap_err();
        assert!(refusal.to_string().contains("is in progress"), "{refusal}");
    });
}

#[test]
fn unfinished_snapshots_delay_no_writer_and_appear_only_on_request() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", 4 * MIB);
        let suspended = rig.co().parts.turns.suspend();
        let [deleted, _abandoned, first, second] = [0xe1, 0xe2, 0xe3, 0xe4].map(|byte| {
            let ((key, request), before) = (begin(&format!("s{byte}"), &["f"], false), data.clone());
            ask(&b, &request).unwrap();
            write_directly(rig, &b, (file, &mut data), BLOCK, byte);
            (key, before)
        });
        let cloned = rig.co().fs().reflinks().shared(file, ByteRange::at(3 * MIB, MIB)).unwrap();
        assert!(cloned.is_empty(), "a pause has waited for an earlier snapshot");
        ask(&b, &Request::Delete(deleted.0.clone())).unwrap();
        drop(suspended);
        assert_eq!(finish(&b, &deleted.0).unwrap_err().kind, RefusalKind::NotFound);
        for (key, expected) in [first, second] {
            assert!(matches!(follow(&b, &Request::Finish(key.clone()), 1), Reply::Taken(_)));
            assert!(contents(rig, &format!(".snapshots/{}/f", key.name)) == expected);
        }
        assert_eq!(rig.co().snapshot_count(), Some(2));
    });
}

#[test]
fn an_image_is_released_first_and_all_files_keep_one_instant() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let small: Vec<_> = (0..20).map(|number| image(&b, &number.to_string(), 1).0).collect();
        let (file, mut data) = image(&b, "z", MIB);
        let (before, mode, (key, request)) =
            (data.clone(), fs.attr(small[19]).unwrap().mode, begin("s", &[""], false));
        ask(&b, &request).unwrap();
        b.ok(Op::Setattr(csv_proto::SetAttr {
            file: Some(small[19].into()),
            mode: Some(0o400),
            ..Default::default()
        }));
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        b.write(small[18], 0, vec![0xee]);
        finish(&b, &key).unwrap();
        assert!(contents(rig, ".snapshots/s/z") == before && contents(rig, ".snapshots/s/18") == [1]);
        let copy = |name: &str| at(rig, &format!(".snapshots/s/{name}"));
        assert_eq!(fs.attr(copy("19")).unwrap().mode, mode);
        // A new XFS numbers the files of a directory in the order of their creation.
        assert!(copy("z").ino < copy("0").ino);
    });
}

#[test]
fn a_cancelled_call_publishes_nothing() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        image(&b, "f", BLOCK);
        let (suspended, (key, request)) = (rig.co().parts.turns.suspend(), begin("s", &["f"], false));
        ask(&b, &request).unwrap();
        let call_id = b.start(op(&Request::Finish(key)));
        b.send(csv_proto::client_message::Body::Cancel(csv_proto::Cancel { call_id }));
        drop(suspended);
        assert_eq!(b.finish(call_id).errno, libc::EINTR);
        let workspace = id(&fs.names().internal_lookup(fs.csvfs_dir(), b"copies").unwrap());
        wait_until(|| fs.names().readdir(workspace, 0, 4096).unwrap().entries.len() == 2);
        assert_eq!(rig.co().snapshot_count(), Some(0));
    });
}

#[test]
fn a_tree_that_keeps_growing_is_refused() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let top = id(&fs.names().mkdir(fs.root(), b"d", 0o755).unwrap());
        let locked_directory = |number: u8| {
            let dir = id(&fs.names().mkdir(top, number.to_string().as_bytes(), 0o755).unwrap());
            rig.lock_of(dir).try_write_owned().unwrap()
        };
        let mut held = locked_directory(0);
        let call = b.start(op(&begin("s", &["d"], false).1));
        for number in 1..=16 {
            // The third reference is that of the waiting snapshot.
            wait_until(|| Arc::strong_count(tokio::sync::OwnedRwLockWriteGuard::rwlock(&held)) > 2);
            held = locked_directory(number);
        }
        assert!(decode(b.finish(call)).unwrap_err().message.contains("kept being created"));
    });
}

#[test]
fn a_hold_that_is_not_released_lets_writers_continue() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, (key, request)) = (image(&b, "f", BLOCK).0, begin("s", &["f"], true));
        ask(&b, &request).unwrap();
        b.granted(file, 0, BLOCK, Access::Write);
        assert_eq!(ask(&b, &Request::Release(key)).unwrap_err().kind, RefusalKind::Interrupted);
    });
}

#[test]
fn a_fragmented_file_is_freed_in_steps_across_a_move() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (replaced, data) = (aged(rig, &b, "f"), contents(rig, "f"));
        let key = snapshot(&b, "s", &["f"]);
        clone(&b, "f", "kept").unwrap();
        ask(&b, &merging(key.clone())).unwrap();
        wait_until(|| !rig.co().fs().orphans().contains(replaced));
        let (files, _suspended) = ([at(rig, "f"), at(rig, ".snapshots/s/f")], rig.co().parts.turns.suspend());
        b.ok(b.unlink("f"));
        ask(&b, &Request::Delete(key)).unwrap();
        for file in files {
            wait_until(|| rig.co().fs().attr(file).is_err());
            assert!(rig.co().fs().orphans().contains(file));
            let open = Op::Open(Open { file: Some(file.into()), handle: 99, ..Open::default() });
            assert_eq!(b.call(open).errno, libc::ESTALE);
        }
        // A crash during a rename can leave an orphan that still has its name.
        rig.co().fs().orphans().link(at(rig, "kept")).unwrap();
        drop(b);
        hand_over(rig);
        wait_until(|| rig.co().fs().orphans().all().is_empty());
        assert!(contents(rig, "kept") == data);
    });
}

#[test]
fn a_fragmented_file_is_compared_measured_and_copied_in_pages() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let file = aged(rig, &b, "f");
        let own = [0, 20 * MIB, (AGED_MIB - 1) * MIB];
        own.iter().for_each(|offset| drop(b.write(file, offset + BLOCK, vec![0xee; 4096])));
        snapshot(&b, "s", &["f"]);
        b.ok(b.truncate(file, 0));
        let (mut pages, mut from) = (Vec::new(), Some(0));
        while let Some(offset) = from {
            let reply = ask(&b, &Request::Compare { old: None, new: ".snapshots/s/f".into(), offset });
            let Ok(Reply::Changes { changes, next }) = reply else { panic!("{reply:?}") };
            pages.push(changes.len() as u64);
            from = next;
        }
        assert_eq!((pages.len(), pages.iter().sum()), (2, AGED_EXTENTS));
        let (mut pages, mut from) = (Vec::new(), Some(UsageCursor::default()));
        while let Some(cursor) = from {
            let Ok(Reply::Usage { own_bytes, next }) = ask(&b, &Request::Usage(cursor)) else { panic!() };
            pages.push(own_bytes["s"]);
            from = next;
        }
        assert!(pages.len() > 2 && pages.iter().sum::<u64>() == 3 * BLOCK, "{pages:?}");
        let (mut pages, mut from) = (Vec::new(), Some(SpaceCursor::default()));
        while let Some(cursor) = from {
            let request =
                Request::Space { paths: vec!["missing".into(), ".snapshots/s".into()], from: cursor };
            let Ok(Reply::Space { blocks, next, .. }) = ask(&b, &request) else { panic!() };
            pages.push((blocks[1].own_bytes, blocks[1].shared_bytes));
            from = next;
        }
        let sums = pages.iter().fold((0, 0), |sum, page| (sum.0 + page.0, sum.1 + page.1));
        assert!(pages.len() > 2 && sums == (3 * BLOCK, (AGED_EXTENTS - 3) * BLOCK), "{pages:?}");
        let (src, dst) = (Some(at(rig, ".snapshots/s/f").into()), Some(file.into()));
        let copied = b.ok(Op::CopyRange(CopyRange { src, dst, len: AGED_MIB * MIB, ..Default::default() }));
        assert!(matches!(copied.body, Some(reply::Body::Count(count)) if count.value == 16 * MIB));
    });
}

/// The intact and the damaged snapshots in each page of the list.
fn list_pages(node: &Node, prefix: &str) -> Vec<(usize, usize)> {
    let (mut pages, mut after) = (Vec::new(), None);
    loop {
        let reply = node.call(op(&Request::List {
            after,
            with_usage: false,
            vm: None,
            with_check: false,
            prefix: prefix.into(),
        }));
        assert!(prost::Message::encoded_len(&reply) < 1 << 20);
        let Ok(Reply::Page { snapshots, damaged, has_more, .. }) = decode(reply) else { panic!() };
        pages.push((snapshots.len(), damaged.len()));
        after = snapshots.last().map(|snapshot| snapshot.label.name.clone());
        if !has_more {
            return pages;
        }
    }
}

#[test]
fn a_volume_holds_and_lists_its_maximum_of_snapshots() {
    const INTACT: usize = 4000;
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        image(&b, "f", BLOCK);
        let (first, all) = (snapshot(&b, "first", &["f"]), at(rig, ".snapshots"));
        let record = fs.reflinks().snapshot_record(at(rig, ".snapshots/first")).unwrap().unwrap();
        let record = String::from_utf8(record).unwrap();
        for number in 0..SNAPSHOTS_MAX - 2 {
            let name =
                if number < INTACT { format!("intact{number}") } else { format!("damaged{number:0100}") };
            let dir = id(&fs.names().mkdir(all, name.as_bytes(), 0o755).unwrap());
            if number < INTACT {
                fs.reflinks().set_snapshot_record(dir, record.replace("first", &name).as_bytes()).unwrap();
            }
        }
        snapshot(&b, "last", &["f"]);
        assert_eq!(rig.co().snapshot_count(), Some(16_384));
        assert_eq!(ask(&b, &begin("more", &["f"], false).1).unwrap_err().kind, RefusalKind::Full);
        let pages = list_pages(&b, "");
        assert!(pages.len() > 2 && pages[0].1 > 4000, "{pages:?}");
        assert_eq!(pages.iter().map(|page| page.0).sum::<usize>(), INTACT + 2);
        assert_eq!(list_pages(&b, "la"), [(1, 0)]);
        ask(&b, &Request::Delete(first)).unwrap();
        snapshot(&b, "more", &["f"]);
    });
}

#[test]
fn many_files_are_listed_in_pages_and_too_many_are_refused() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let file = image(&b, "f", 1).0;
        let link = |name: String| assert!(fs.names().link(file, fs.root(), name.as_bytes()).is_ok());
        (1..2200).for_each(|number| link(format!("{number:0250}")));
        let key = snapshot(&b, "s", &[""]);
        let page = |skip| ask(&b, &Request::Files { key: key.clone(), skip }).unwrap();
        let Reply::Files { files: first, next: Some(skip) } = page(0) else { panic!("one page") };
        let Reply::Files { files: second, next: None } = page(skip) else { panic!("three pages") };
        assert_eq!(first.len() + second.len(), 2200);
        (2200..=ENTRIES_MAX).for_each(|number| link(number.to_string()));
        let refusal = |paths: &[&str]| ask(&b, &begin("t", paths, false).1).unwrap_err().message;
        assert!(refusal(&[""]).contains("more than 10000 files"));
        assert!(refusal(&[format!("{:0250}", 1).as_str(); 250]).contains("too long"));
    });
}
