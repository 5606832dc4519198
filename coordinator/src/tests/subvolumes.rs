//! Subvolumes. Projects work with every kernel; `tests/subvolume-quotas.sh` tests the limits in a guest.

use super::rig::*;
use super::sharing::{MIB, ask, at, clone, contents, image, on_xfs, power_cut, snapshot};
use csv_proto::{Link, Rename, RmDir, call::Op};
use csv_types::FileId;
use csv_types::snapshot::{self, RefusalKind, Reply};
use csv_types::subvolume::{Listing, Quotas, Request};

fn send(node: &Node, request: Request) -> Result<Listing, RefusalKind> {
    let reply = ask(node, &snapshot::Request::Subvolumes { request }).map_err(|refusal| refusal.kind)?;
    let Reply::Subvolumes(listing) = reply else { panic!("{reply:?}") };
    Ok(listing)
}

fn put(node: &Node, name: &str, limit_bytes: Option<u64>) -> Result<Listing, RefusalKind> {
    send(node, Request::Put { name: name.into(), limit_bytes })
}

fn rename(node: &Node, from: (FileId, &'static str), to: (FileId, &'static str)) -> i32 {
    let (parent, new_parent) = (Some(from.0.into()), Some(to.0.into()));
    node.call(Op::Rename(Rename {
        parent,
        name: from.1.into(),
        new_parent,
        new_name: to.1.into(),
        ..Rename::default()
    }))
    .errno
}

#[test]
fn every_file_of_a_subvolume_has_its_project_and_no_other_file_has() {
    on_xfs(|rig| {
        let b = rig.node(N2);
        let (_, data) = image(&b, "f", MIB);
        put(&b, "A", None).and(put(&b, "B", None)).unwrap();
        clone(&b, "f", "A/f").and(clone(&b, "A", "B/tree")).and(clone(&b, "A/f", "g")).unwrap();
        rig.co().fs().names().symlink(at(rig, "A"), b"link", b"f").unwrap();
        let key = snapshot(&b, "s", &[""]);
        ask(&b, &super::sharing::merging(key)).unwrap();
        drop(b);
        power_cut(rig);
        for (path, project) in [("f", 0), ("g", 0), ("A/f", 1), ("B/tree/f", 2), (".snapshots/s/A/f", 0)] {
            assert_eq!(rig.co().fs().projects().of(at(rig, path)), Ok(Some(project)), "{path}");
            assert!(contents(rig, path) == data, "{path}");
        }

        let (b, root, inside) = (rig.node(N2), rig.co().fs().root(), at(rig, "A"));
        assert_eq!(rename(&b, (inside, "f"), (root, "out")), libc::EXDEV);
        assert_eq!(rename(&b, (root, "g"), (inside, "in")), libc::EXDEV);
        assert_eq!(rename(&b, (root, "A"), (root, "C")), libc::EBUSY);
        let link = Link { file: Some(at(rig, "A/f").into()), new_parent: b.root(), new_name: "out".into() };
        assert_eq!(b.call(Op::Link(link)).errno, libc::EXDEV);
        assert_eq!(rename(&b, (at(rig, "B/tree"), "f"), (at(rig, "B"), "f")), 0);
        assert_eq!(send(&b, Request::Remove("A".into())), Err(RefusalKind::Conflict));
    });
}

#[test]
fn requests_can_be_repeated_and_leave_other_files_alone() {
    on_xfs(|rig| {
        let (b, projects) = (rig.node(N2), rig.co().fs().projects());
        let (_, data) = image(&b, "f", MIB);
        assert_eq!(put(&b, "f", None), Err(RefusalKind::Conflict));
        // As after a crash between the record and the directory.
        projects.put("A", None).unwrap();
        assert_eq!(put(&b, "A", None).unwrap(), put(&b, "A", None).unwrap());
        assert_eq!(
            b.call(Op::Rmdir(RmDir { parent: b.root(), name: "A".into(), expect: None })).errno,
            libc::EBUSY
        );
        assert_eq!(put(&b, "A", Some(MIB)).is_err(), projects.quotas() == Quotas::Unsupported);
        for name in ["A", "A", "f"] {
            assert!(send(&b, Request::Remove(name.into())).unwrap().subvolumes.is_empty());
        }
        assert!(contents(rig, "f") == data);
        put(&b, "A", None).unwrap();
        assert_eq!(projects.named(b"A"), Some(2));
    });
}
