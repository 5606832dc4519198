//! One writer per guest disk.

use super::rig::*;
use csv_proto::{Open, ReclaimDone, call::Op, client_message};
use csv_types::FileId;

fn open(file: FileId, flags: i32) -> Open {
    Open { file: Some(file.into()), handle: 7, flags: flags.cast_unsigned(), ..Open::default() }
}

/// n2 runs a guest and is fenced. n1 opens its disk with `flags`, and the coordinator crashes. Returns the errno of n2's reclaim.
fn reclaim_after(rig: &mut Rig, flags: i32) -> i32 {
    let (a, b) = (rig.node(N1), rig.node(N2));
    let file = b.create("disk", 1);
    let guest = Open { guest_disk: true, ..open(file, libc::O_RDWR) };
    b.ok(Op::Open(guest));
    rig.co().nodes_gone(&[N2]);
    a.ok(Op::Open(open(file, flags)));
    let epoch = rig.co().options().epoch.0;
    rig.coordinator.take().unwrap().crash();
    drop((a, b));
    rig.start();
    Node::connect(rig.co(), N1, [1; 16], epoch).send(client_message::Body::ReclaimDone(ReclaimDone {}));
    Node::connect(rig.co(), N2, [22; 16], epoch)
        .call(Op::Open(Open { reclaim: true, was_away: true, ..guest }))
        .errno
}

#[test]
fn a_writer_displaces_an_absent_guest_across_coordinators() {
    on_each_fs(|rig| assert_eq!(reclaim_after(rig, libc::O_RDWR), libc::ESTALE));
}

#[test]
fn a_reader_does_not() {
    on_each_fs(|rig| assert_eq!(reclaim_after(rig, libc::O_RDONLY), 0));
}

#[test]
fn a_guest_without_a_record_is_refused() {
    on(crate::FsKind::Ext4, |rig| {
        let node = rig.node(N2);
        let late = Open {
            guest_disk: true,
            was_away: true,
            is_open: true,
            ..open(node.create("disk", 7), libc::O_RDWR)
        };
        assert_eq!(node.call(Op::Open(late)).errno, libc::ESTALE);
    });
}
