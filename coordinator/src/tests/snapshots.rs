//! Taking, listing, restoring and deleting snapshots.

use super::rig::*;
use super::sharing::*;
use crate::FsKind;
use csv_proto::{Access, Call, Link, MkDir, Open, Rename, RmDir, SetAttr, SetXattr, call::Op};
use csv_types::snapshot::{Change, RefusalKind, Reply, Request, Snapshot};

fn list(node: &Node) -> Vec<Snapshot> {
    let Ok(Reply::Page { mut snapshots, .. }) = ask(
        node,
        &Request::List { after: None, with_usage: false, vm: None, with_check: false, prefix: String::new() },
    ) else {
        panic!()
    };
    let mut cursor = Some(Default::default());
    while let Some(from) = cursor {
        let Ok(Reply::Usage { own_bytes, next }) = ask(node, &Request::Usage(from)) else { panic!() };
        for snapshot in &mut snapshots {
            *snapshot.own_bytes.get_or_insert(0) += own_bytes.get(&snapshot.label.name).unwrap_or(&0);
        }
        cursor = next;
    }
    snapshots
}

fn mkdir(node: &Node, name: &str) -> csv_types::FileId {
    id(&attr(&node.ok(Op::Mkdir(MkDir { parent: node.root(), name: name.to_owned().into(), mode: 0o750 }))))
}

fn rename(node: &Node, name: &str, new_parent: Option<csv_proto::FileId>, new_name: &str) -> Op {
    let (name, new_name) = (name.to_owned().into(), new_name.to_owned().into());
    Op::Rename(Rename { parent: node.root(), name, new_parent, new_name, ..Rename::default() })
}

#[test]
fn a_directory_keeps_its_owners_modes_times_links_and_attributes() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let (dir, (file, data)) = (mkdir(&b, "vm"), image(&b, "f", 5000));
        image(&b, "other", 10);
        b.ok(rename(&b, "f", Some(dir.into()), "disk"));
        fs.names().link(file, dir, b"alias").unwrap();
        fs.names().symlink(dir, b"link", b"disk").unwrap();
        fs.xattrs().setxattr(file, b"user.note", b"x", 0, false).unwrap();
        fs.setattr(file, &SetAttr { uid: Some(7), gid: Some(8), mode: Some(0o640), ..SetAttr::default() })
            .unwrap();
        snapshot(&b, "s", &["vm"]);
        for path in ["vm", "vm/disk", "vm/link"] {
            let [copy, source] =
                [format!(".snapshots/s/{path}"), path.into()].map(|path| fs.attr(at(rig, &path)).unwrap());
            let seen = |attr: csv_proto::Attr| (attr.mode, attr.uid, attr.gid, attr.mtime, attr.nlink);
            assert_eq!(seen(copy), seen(source), "{path}");
        }
        assert!(contents(rig, ".snapshots/s/vm/alias") == data);
        assert_eq!(fs.xattrs().getxattr(at(rig, ".snapshots/s/vm/disk"), b"user.note").unwrap(), b"x");
        assert_eq!(fs.names().readlink(at(rig, ".snapshots/s/vm/link")).unwrap(), b"disk");
        assert!(fs.names().lookup(at(rig, ".snapshots/s"), b"other").is_err());
        snapshot(&b, "whole", &[""]);
        assert!(fs.names().lookup(at(rig, ".snapshots/whole"), b".snapshots").is_err());
    });
}

#[test]
fn nothing_changes_a_snapshot_also_after_a_failover() {
    on_xfs(|rig| {
        image(&rig.node(N2), "f", MIB);
        snapshot(&rig.node(N3), "s", &["f"]);
        power_cut(rig);
        let b = rig.node(N2);
        mkdir(&b, "empty");
        let copy = at(rig, ".snapshots/s/f");
        let [all, dir, file] =
            [at(rig, ".snapshots"), at(rig, ".snapshots/s"), copy].map(|file| Some(file.into()));
        for op in [
            b.truncate(copy, 0),
            b.get(copy, 0, BLOCK, Access::Write),
            Op::Write(csv_proto::Write { file, data: vec![1].into(), ..Default::default() }),
            Op::Open(Open { file, flags: libc::O_RDWR.cast_unsigned(), handle: 9, ..Open::default() }),
            Op::Setattr(SetAttr { file: dir, mode: Some(0o777), ..SetAttr::default() }),
            Op::Setxattr(SetXattr { file, name: "user.a".into(), ..SetXattr::default() }),
            Op::Link(Link { file, new_parent: b.root(), new_name: "l".into() }),
            Op::Unlink(csv_proto::Unlink { parent: dir, name: "f".into(), expect: None }),
            Op::Mkdir(MkDir { parent: all, name: "d".into(), mode: 0o755 }),
            Op::Rmdir(RmDir { parent: b.root(), name: ".snapshots".into(), expect: None }),
            rename(&b, "f", dir, "f"),
            rename(&b, ".snapshots", b.root(), "gone"),
            rename(&b, "empty", b.root(), ".snapshots"),
        ] {
            assert_eq!(b.call(op.clone()).errno, libc::EROFS, "{op:?}");
        }
        b.ok(Op::Open(Open { file, handle: 9, ..Open::default() }));
    });
}

#[test]
fn a_users_own_snapshots_directory_is_left_alone() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let dir = mkdir(&b, ".snapshots");
        image(&b, "f", BLOCK);
        assert_eq!(ask(&b, &begin("s", &["f"], false).1).unwrap_err().kind, RefusalKind::Conflict);
        assert_eq!(list(&b), []);
        b.ok(rename(&b, "f", Some(dir.into()), "f"));
        b.ok(rename(&b, ".snapshots", b.root(), "mine"));
        snapshot(&b, "s", &["mine"]);
    });
}

#[test]
fn wrong_requests_are_refused_and_leave_nothing() {
    on(FsKind::Ext4, |rig| {
        let refusal = ask(&rig.node(N2), &begin("s", &[""], false).1).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::Unsupported);
    });
    on_xfs(|rig| {
        let b = rig.node(N2);
        image(&b, "f", BLOCK);
        rig.co().fs().names().symlink(rig.co().fs().root(), b"up", b"..").unwrap();
        let key = snapshot(&b, "s", &["f"]);
        for (name, path, kind) in [
            ("s", "f", RefusalKind::Conflict),
            ("a/b", "f", RefusalKind::Invalid),
            ("t", "missing", RefusalKind::NotFound),
            ("t", ".csvfs", RefusalKind::NotFound),
            ("t", "../f", RefusalKind::Invalid),
            ("t", "up/f", RefusalKind::Invalid),
            ("t", ".snapshots/s/f", RefusalKind::Invalid),
        ] {
            assert_eq!(ask(&b, &begin(name, &[path], false).1).unwrap_err().kind, kind, "{name} {path}");
        }
        assert_eq!(clone(&b, "f", "f").unwrap_err().kind, RefusalKind::Conflict);
        assert_eq!(clone(&b, "f", ".snapshots/s/g").unwrap_err().kind, RefusalKind::Invalid);
        ask(&b, &Request::Hold { key: key.clone(), is_held: true }).unwrap();
        assert_eq!(ask(&b, &Request::Delete(key.clone())).unwrap_err().kind, RefusalKind::Conflict);
        // A late deletion of an earlier snapshot with this name.
        ask(&b, &Request::Delete(begin("s", &[], false).0)).unwrap();
        assert_eq!(list(&b).iter().map(|snapshot| snapshot.label.key()).collect::<Vec<_>>(), [key]);
    });
}

#[test]
fn a_received_snapshot_comes_only_from_a_directory_of_root_alone() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        let inbox = mkdir(&b, "inbox");
        for (uid, mode, is_accepted) in [(1000, 0o700, false), (0, 0o770, false), (0, 0o700, true)] {
            let owner = csv_proto::SetAttr { uid: Some(uid), mode: Some(mode), ..Default::default() };
            fs.setattr(inbox, &owner).unwrap();
            let (key, Request::Begin { label, hold, .. }) = begin("s", &[], false) else { panic!() };
            let begun =
                ask(&b, &Request::Begin { label, from: Some("inbox".into()), hold, is_successor: false });
            assert_eq!(begun.and_then(|_| finish(&b, &key)).is_ok(), is_accepted, "{uid} {mode:o}");
        }
    });
}

#[test]
fn a_snapshot_that_a_crash_interrupts_is_reported_and_removed() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        image(&b, "f", MIB);
        let (done, (key, request)) = (snapshot(&b, "done", &["f"]), begin("s", &["f"], true));
        ask(&b, &request).unwrap();
        rig.co().fs().commit().unwrap();
        drop(b);
        power_cut(rig);
        let b = rig.node(N2);
        assert_eq!(ask(&b, &Request::Release(key.clone())).unwrap_err().kind, RefusalKind::Interrupted);
        assert_eq!(finish(&b, &key).unwrap_err().kind, RefusalKind::Interrupted);
        assert_eq!(finish(&b, &done).unwrap().bytes, MIB);
        let fs = rig.co().fs();
        let workspace = id(&fs.names().internal_lookup(fs.csvfs_dir(), b"copies").unwrap());
        wait_until(|| fs.names().readdir(workspace, 0, 4096).unwrap().entries.len() == 2);
    });
}

#[test]
fn a_restore_replaces_closed_files_only_and_runs_once() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", MIB);
        let (before, deleted) = (data.clone(), image(&b, "g", 10).1);
        let key = snapshot(&b, "s", &["f", "g"]);
        write_directly(rig, &b, (file, &mut data), 0, 0xee);
        b.ok(b.unlink("g"));
        b.ok(Op::Open(Open { file: Some(file.into()), handle: 9, ..Open::default() }));
        let restore = op(&merging(key));
        assert_eq!(decode(b.call(restore.clone())).unwrap_err().kind, RefusalKind::Conflict);
        assert!(contents(rig, "f") == data && b.call(b.lookup("g")).errno == ENOENT);
        b.ok(Op::Close(csv_proto::Close { handle: 9, file: Some(file.into()) }));
        let call = b.start(restore.clone());
        decode(b.finish(call)).unwrap();
        assert!(contents(rig, "f") == before && contents(rig, "g") == deleted);

        let mut data = before.clone();
        write_directly(rig, &b, (at(rig, "f"), &mut data), BLOCK, 0xdd);
        drop(b);
        power_cut(rig);
        let b = Node::connect(rig.co(), N2, [2; 16], rig.epoch - 1);
        b.start_as(Call { id: call, cred: Some(root()), resent: true, op: Some(restore), ..Call::default() });
        decode(b.finish(call)).unwrap();
        assert!(contents(rig, "f") == data, "the resent restore has replaced newer data");
        assert!(contents(rig, ".snapshots/s/f") == before);
    });
}

#[test]
fn changes_and_usage_come_from_the_block_addresses() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (file, mut data) = image(&b, "f", 4 * MIB);
        snapshot(&b, "old", &["f"]);
        write_directly(rig, &b, (file, &mut data), MIB + BLOCK, 0xee);
        b.ok(b.truncate(file, 3 * MIB));
        b.ok(b.truncate(file, 4 * MIB));
        snapshot(&b, "new", &["f"]);
        // Both snapshots move, and stay equal there.
        write_directly(rig, &b, (file, &mut data), 2 * MIB + BLOCK, 0xdd);
        drop(b);
        power_cut(rig);
        let b = rig.node(N2);
        let compare = Request::Compare {
            old: Some(".snapshots/old/f".into()),
            new: ".snapshots/new/f".into(),
            offset: 0,
        };
        let changes = vec![
            Change { offset: MIB, len: MIB / 8, is_hole: false },
            Change { offset: 3 * MIB, len: MIB, is_hole: true },
        ];
        assert_eq!(ask(&b, &compare), Ok(Reply::Changes { changes, next: None }));
        let usage: Vec<_> = list(&b).iter().map(|snapshot| snapshot.own_bytes).collect();
        assert_eq!(usage, [Some(0), Some(MIB + MIB / 8)], "new, old");
    });
}

#[test]
fn the_list_for_a_vm_leaves_out_the_others() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        image(&b, "f", BLOCK);
        let [wanted, other] = [1, 2].map(uuid::Uuid::from_u128);
        for (name, id) in [("a", Some(wanted)), ("b", Some(other)), ("c", None), ("d", Some(wanted))] {
            let (key, mut request) = begin(name, &["f"], false);
            let Request::Begin { label, .. } = &mut request else { panic!() };
            label.vm = Some(csv_types::snapshot::VmLabel { id, ..Default::default() });
            ask(&b, &request).unwrap();
            finish(&b, &key).unwrap();
        }
        let request = Request::List {
            after: None,
            with_usage: false,
            vm: Some(wanted),
            with_check: false,
            prefix: String::new(),
        };
        let Ok(Reply::Page { snapshots, .. }) = ask(&b, &request) else { panic!() };
        assert_eq!(Vec::from_iter(snapshots.iter().map(|snapshot| &snapshot.label.name)), ["a", "d"]);
    });
}

#[test]
fn a_damaged_record_is_reported_and_affects_only_its_own_snapshot() {
    on_xfs(|rig| {
        let (b, reflinks) = (rig.node(N2), rig.co().fs().reflinks());
        let data = image(&b, "f", BLOCK).1;
        let [intact, garbled, ..] = ["a", "b", "c", "d", "e"].map(|name| snapshot(&b, name, &["f"]));
        let foreign = reflinks.snapshot_record(at(rig, ".snapshots/a")).unwrap().unwrap();
        for (name, record) in [("b", b"{\"vers".to_vec()), ("c", Vec::new()), ("d", foreign)] {
            reflinks.set_snapshot_record(at(rig, &format!(".snapshots/{name}")), &record).unwrap();
        }
        let page = ask(
            &b,
            &Request::List {
                after: None,
                with_usage: false,
                vm: None,
                with_check: false,
                prefix: String::new(),
            },
        );
        let Ok(Reply::Page { snapshots, damaged, .. }) = page else { panic!("{page:?}") };
        assert_eq!(snapshots.iter().map(|snapshot| &snapshot.label.name).collect::<Vec<_>>(), ["a", "e"]);
        assert_eq!(damaged, ["b", "c", "d"]);

        b.ok(b.unlink("f"));
        let refusal = ask(&b, &merging(garbled.clone())).unwrap_err();
        assert!(refusal.message.contains("csvctl snapshot delete b"), "{refusal}");
        assert_eq!(ask(&b, &Request::Delete(garbled)).unwrap_err().kind, RefusalKind::Invalid);
        ask(&b, &merging(intact)).unwrap();
        assert!(contents(rig, "f") == data);

        for name in ["a", "b", "c", "d", "missing", ".."] {
            ask(&b, &Request::DeleteDamaged { name: name.into() }).unwrap();
        }
        assert_eq!((list(&b).len(), rig.co().snapshot_count()), (2, Some(2)));
    });
}
