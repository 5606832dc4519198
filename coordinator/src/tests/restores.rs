//! Restores by tasks: their reservations, their exactness, their undo snapshots, and the rejection of replaced drivers.

use super::rig::*;
use super::sharing::*;
use csv_proto::{Create, Open, Rename, SetAttr, SnapshotCall, call::Op};
use csv_types::FileId;
use csv_types::snapshot::{Envelope, Key, Label, Owner, Refusal, Reply, Request, Selection};
use csv_types::task::TaskRef;
use uuid::Uuid;

const TASK: TaskRef = TaskRef { id: Uuid::from_u128(7), turn: 3 };

/// N2 drives the task.
fn begin_task(rig: &Rig) {
    *rig.tasks.lock() = Some([(TASK.id, (N2, TASK.turn))].into());
}

fn end_task(rig: &Rig) {
    *rig.tasks.lock() = Some(Tasks::new());
}

fn for_task(node: &Node, request: Request) -> Result<Reply, Refusal> {
    let read_only = request.is_read_only();
    let request_json =
        serde_json::to_vec(&Envelope { request, job: None, task: Some(TASK), span: None }).unwrap().into();
    decode(node.call(Op::Snapshot(SnapshotCall { request_json, read_only })))
}

fn selection(key: &Key, paths: &[&str], merges: bool) -> Selection {
    Selection { key: key.clone(), paths: paths.iter().map(|path| (*path).to_owned()).collect(), merges }
}

fn reserve(node: &Node, selection: &Selection) -> Result<Reply, Refusal> {
    for_task(node, Request::Reserve { selection: Some(selection.clone()), files: Vec::new() })
}

/// The three steps of a task. Returns its undo snapshot.
fn restore(rig: &Rig, node: &Node, selection: Selection) -> Key {
    let id = Uuid::new_v4();
    let label = Label {
        id,
        name: id.to_string(),
        owner: Some(Owner::Undo { expires_unix_ms: 0 }),
        is_partial: selection.merges,
        paths: if selection.merges { selection.paths.clone() } else { Vec::new() },
        ..Label::default()
    };
    begin_task(rig);
    reserve(node, &selection).unwrap();
    for_task(
        node,
        Request::Begin { label: Box::new(label.clone()), from: None, hold: false, is_successor: true },
    )
    .unwrap();
    for_task(node, Request::Finish(label.key())).unwrap();
    for_task(node, Request::Replace(selection)).unwrap();
    end_task(rig);
    // The next task has the same ID, so this one's reservation must have lapsed.
    wait_until(|| !crate::snapshots::Reservations(&rig.co().snapshots).has(TASK.id));
    label.key()
}

/// Creates a directory for each path that ends with a slash, and otherwise a file of that many bytes.
fn build(rig: &Rig, node: &Node, entries: &[(&str, u64)]) {
    let fs = rig.co().fs();
    for (path, bytes) in entries {
        let whole = path.trim_end_matches('/');
        let (dir, name) =
            whole.rsplit_once('/').map_or((fs.root(), whole), |(dir, name)| (at(rig, dir), name));
        if path.ends_with('/') {
            fs.names().mkdir(dir, name.as_bytes(), 0o755).unwrap();
        } else {
            image(node, "new", *bytes);
            fs.names().rename(fs.root(), b"new", dir, name.as_bytes(), 0).unwrap();
        }
    }
}

/// Every entry below `dir`, with its mode, its extended attributes and the size of a file.
fn listing(rig: &Rig, dir: FileId, path: &str) -> Vec<String> {
    let (fs, mut all) = (rig.co().fs(), Vec::new());
    for entry in fs
        .names()
        .readdir(dir, 0, 1 << 16)
        .unwrap()
        .entries
        .iter()
        .filter(|entry| !entry.name.starts_with(b"."))
    {
        let (attr, path) = (
            fs.names().lookup(dir, &entry.name).unwrap(),
            format!("{path}/{}", String::from_utf8_lossy(&entry.name)),
        );
        let is_directory = attr.mode & libc::S_IFMT == libc::S_IFDIR;
        let (size, xattrs) =
            (if is_directory { 0 } else { attr.size }, fs.xattrs().listxattr(id(&attr), false).unwrap());
        all.push(format!("{path} {:o} {size} {xattrs:?}", attr.mode));
        all.extend(if is_directory { listing(rig, id(&attr), &path) } else { Vec::new() });
    }
    all.sort();
    all
}

fn state(rig: &Rig) -> Vec<String> {
    listing(rig, rig.co().fs().root(), "")
}

fn open(file: FileId, flags: i32, handle: u64) -> Op {
    Op::Open(Open { file: Some(file.into()), flags: flags.cast_unsigned(), handle, ..Open::default() })
}

fn create(dir: FileId, name: &str) -> Op {
    Op::Create(Create {
        delegate: false,
        parent: Some(dir.into()),
        name: name.to_owned().into(),
        mode: 0o644,
        flags: 0,
        handle: 800,
    })
}

fn rename(node: &Node, from: &str, to: &str) -> Op {
    let (name, new_name) = (from.to_owned().into(), to.to_owned().into());
    Op::Rename(Rename { parent: node.root(), name, new_parent: node.root(), new_name, ..Rename::default() })
}

#[test]
fn a_restored_directory_equals_its_snapshot_and_the_undo_brings_everything_back() {
    on_xfs(|rig| {
        let (b, fs) = (rig.node(N2), rig.co().fs());
        build(
            rig,
            &b,
            &[
                ("db/", 0),
                ("db/a", 10),
                ("db/was-file", 1),
                ("db/was-dir/", 0),
                ("db/was-dir/x", 2),
                ("gone", 3),
            ],
        );
        let (key, earlier, db) = (snapshot(&b, "s", &["db", "gone"]), state(rig), at(rig, "db"));
        fs.names().unlink(at(rig, "db/was-dir"), b"x").unwrap();
        fs.names()
            .rmdir(db, b"was-dir")
            .and(fs.names().unlink(db, b"was-file"))
            .and(fs.names().unlink(fs.root(), b"gone"))
            .unwrap();
        build(
            rig,
            &b,
            &[
                ("db/a", 20),
                ("db/a-wal", 5),
                ("db/was-dir", 6),
                ("db/was-file/", 0),
                ("db/new/", 0),
                ("db/new/y", 7),
            ],
        );
        fs.setattr(db, &SetAttr { mode: Some(0o700), ..SetAttr::default() }).unwrap();
        fs.xattrs().setxattr(db, b"user.later", b"1", 0, false).unwrap();
        let later = state(rig);
        let undo = restore(rig, &b, selection(&key, &[], false));
        assert_eq!((state(rig), at(rig, "db")), (earlier.clone(), db));
        let redo = restore(rig, &b, selection(&undo, &[], false));
        assert_eq!(state(rig), later);
        restore(rig, &b, selection(&redo, &[], false));
        assert_eq!(state(rig), earlier);
    });
}

#[test]
fn nothing_is_removed_that_the_snapshot_does_not_cover_or_by_a_merge() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        build(rig, &b, &[("db/", 0), ("db/a", 10), ("db/b", 11)]);
        let (one, all) = (snapshot(&b, "one", &["db/a"]), snapshot(&b, "all", &["db"]));
        build(rig, &b, &[("db/new", 12), ("other", 13)]);
        let expected = state(rig);
        for chosen in [
            selection(&one, &["db"], false),
            selection(&one, &[], false),
            selection(&all, &["db/a"], false),
            selection(&all, &[], true),
        ] {
            build(rig, &b, &[("db/a", 99)]);
            let (before, undo) = (state(rig), restore(rig, &b, chosen));
            assert_eq!(state(rig), expected);
            restore(rig, &b, selection(&undo, &[], false));
            assert_eq!(state(rig), before);
        }
    });
}

#[test]
fn the_undo_of_a_merge_names_only_the_paths_that_it_has() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        build(rig, &b, &[("a", 1), ("b", 2)]);
        let chosen = selection(&snapshot(&b, "s", &["a", "b"]), &["a", "b"], true);
        b.ok(b.unlink("b"));
        let undo = restore(rig, &b, chosen);
        assert_eq!(finish(&b, &undo).unwrap().label.paths, ["a"]);
    });
}

#[test]
fn no_node_changes_reserved_files_until_the_task_ends_also_after_a_failover() {
    on_xfs(|rig| {
        build(rig, &rig.node(N2), &[("db/", 0), ("db/a", 10), ("other", 1)]);
        let chosen = selection(&snapshot(&rig.node(N3), "s", &["db"]), &[], false);
        begin_task(rig);
        reserve(&rig.node(N2), &chosen).unwrap();
        power_cut(rig);
        let (b, c, db, file) = (rig.node(N2), rig.node(N3), at(rig, "db"), at(rig, "db/a"));
        for op in [
            open(file, libc::O_RDWR, 900),
            c.truncate(file, 0),
            create(db, "a-wal"),
            rename(&c, "db", "moved"),
        ] {
            assert_eq!(c.call(op.clone()).errno, libc::EBUSY, "{op:?}");
        }
        c.ok(open(at(rig, "other"), libc::O_RDWR, 901));
        c.ok(open(file, libc::O_RDONLY, 902));
        for_task(&b, Request::Replace(chosen)).unwrap();
        assert_eq!(c.read(file, 0, 100).len(), 10, "the reader has lost its file");
        let write = || c.call(open(at(rig, "db/a"), libc::O_WRONLY, 903)).errno;
        assert_eq!(write(), libc::EBUSY);
        *rig.tasks.lock() = None;
        assert_eq!(write(), libc::EBUSY, "the cluster has not answered");
        end_task(rig);
        assert_eq!(write(), 0);
    });
}

#[test]
fn an_open_file_refuses_the_reservation_and_a_changed_one_the_restore() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        build(rig, &b, &[("db/", 0), ("db/a", 10)]);
        let (chosen, db) = (selection(&snapshot(&b, "s", &["db"]), &[], false), at(rig, "db"));
        let newer = id(&attr(&b.ok(create(db, "a-wal"))));
        begin_task(rig);
        assert!(reserve(&b, &chosen).unwrap_err().message.contains("\"db/a-wal\" is open"));
        b.ok(Op::Close(csv_proto::Close { handle: 800, file: Some(newer.into()) }));
        assert!(
            for_task(&b, Request::Replace(chosen.clone()))
                .unwrap_err()
                .message
                .contains("no longer reserved")
        );
        reserve(&b, &chosen).unwrap();
        // As a coordinator of an earlier release would allow.
        rig.co().fs().sizes().truncate(at(rig, "db/a"), 77).unwrap();
        assert!(for_task(&b, Request::Replace(chosen)).unwrap_err().message.contains("have changed"));
        assert_eq!(contents(rig, "db/a").len(), 77);
    });
}

#[test]
fn only_its_own_task_renames_a_file_over_a_reserved_one() {
    on_xfs(|rig| {
        let (b, c, own) = (rig.node(N2), rig.node(N3), format!(".csv-task-{}-0", TASK.id));
        begin_task(rig);
        [("disk", 1), ("foreign", 2), (&own, 3)]
            .into_iter()
            .for_each(|(name, bytes)| drop(image(&b, name, bytes)));
        for_task(&b, Request::Reserve { selection: None, files: vec!["disk".into()] }).unwrap();
        assert_eq!(
            [b.call(rename(&b, "foreign", "disk")).errno, c.call(rename(&c, &own, "disk")).errno],
            [libc::EBUSY, libc::ECANCELED]
        );
        b.ok(rename(&b, &own, "disk"));
        assert_eq!(
            (contents(rig, "disk").len(), c.call(open(at(rig, "disk"), libc::O_RDWR, 900)).errno),
            (3, libc::EBUSY)
        );
    });
}

#[test]
fn a_driver_that_was_replaced_changes_nothing() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        image(&b, "f", 10);
        let key = snapshot(&b, "s", &["f"]);
        build(rig, &b, &[("f", 20)]);
        let (late, request) = begin("late", &["f"], false);
        begin_task(rig);
        reserve(&b, &selection(&key, &[], false)).and_then(|_| for_task(&b, request)).unwrap();
        let states = [
            Some([(TASK.id, (N3, TASK.turn + 1))].into()),
            Some([(TASK.id, (N2, TASK.turn + 1))].into()),
            Some(Tasks::new()),
            None,
        ];
        for now in states {
            *rig.tasks.lock() = now;
            for request in [
                Request::Replace(selection(&key, &[], false)),
                Request::Clone { source: "f".into(), target: "g".into() },
                Request::Finish(late.clone()),
                Request::Delete(key.clone()),
                Request::Hold { key: key.clone(), is_held: true },
                Request::Reserve { selection: None, files: vec!["f".into()] },
            ] {
                assert!(for_task(&b, request.clone()).unwrap_err().message.contains("task"), "{request:?}");
            }
        }
        assert_eq!(
            b.call(create(rig.co().fs().root(), &format!(".csv-task-{}-0", TASK.id))).errno,
            libc::ECANCELED
        );
        assert_eq!((state(rig).len(), contents(rig, "f").len(), rig.co().snapshot_count()), (1, 20, Some(1)));
    });
}

#[test]
fn a_reservation_of_format_1_holds() {
    on_xfs(|rig| {
        let fs = rig.co().fs();
        image(&rig.node(N2), "f", 10);
        std::fs::create_dir(fs.internal_path("reservations")).unwrap();
        std::fs::write(
            fs.internal_path("reservations").join(TASK.id.to_string()),
            r#"{"version":1,"targets":[[102]],"phase":"replacing"}"#,
        )
        .unwrap();
        fs.syncfs().unwrap();
        begin_task(rig);
        power_cut(rig);
        assert_eq!(rig.node(N3).call(open(at(rig, "f"), libc::O_RDWR, 900)).errno, libc::EBUSY);
    });
}
