//! Every pair of kinds. A new kind needs a row here.

use super::*;
use crate::node::testbed::{Node, root};
use crate::runner::steps::Recovery;
use csv_cluster::db::operation::{Ending, Stage};
use csv_cluster::db::{Command, Operation, OperationChange};
use csv_requests::testbed::Bed;
use serde_json::{Value, json};
use std::sync::Arc;

/// For each kind in the order of [`ALL`], which kinds cannot run beside it (`x`) when all concern the VM `web` and its disk.
const EXCLUSIONS: [(&str, &str); 20] = [
    ("back-up-vm", "x..................."),
    ("clone-vm", ".x.................."),
    ("evacuate", "..x................."),
    ("export-vm", "...x..xxx..xxxx.xx.."),
    ("format", "....x..............."),
    ("grow", ".....x.............."),
    ("import-vm", "...x..xxx..xxxx.xx.."),
    ("make-template", "...x..xxxx.xxxx.xx.."),
    ("move-disk", "...x..xxxx.xxxx.xx.."),
    ("new-file", ".......xxx..xx..xx.."),
    ("prune-snapshots", "..........x........."),
    ("reboot", "...x..xxx..xxxx.xx.."),
    ("recover-vm", "...x..xxxx.xxxx.xx.."),
    ("remove-vm", "...x..xxxx.xxxx.xx.."),
    ("rename-vm", "...x..xxx..xxxx.xx.."),
    ("replicate", "...............x...."),
    ("restore-files", "...x..xxxx.xxxx.xx.."),
    ("restore-vm", "...x..xxxx.xxxx.xx.."),
    ("rolling-update", "..................x."),
    ("take-snapshot", "...................x"),
];

/// Each kind with all of its claims. The states are stored formats: later releases must read them.
fn samples(node: &Node) -> Vec<Operation> {
    fn of<K: Kind>(node: &Node, state: Value) -> Operation {
        runner::new_record(node, &root(), &serde_json::from_value::<K>(state).unwrap()).unwrap()
    }
    let disk = |access| json!([{ "path": { "volume": "A", "path": "web.img", "access": access } }]);
    let staged =
        json!({ "volume": "A", "path": "copy.img", "temporary": ".t", "inode": null, "replaces": false });
    let label = json!({ "name": "web", "kind": "VirtualMachine", "properties": {}, "files": {}, "is_quiesced": false });
    let in_place = json!({ "key": { "name": "s", "id": uuid::Uuid::nil() }, "paths": { "A": ["web.img"] } });
    let plan = json!({ "schedule": "h", "vm": uuid::Uuid::nil(), "key": "vm-progress.1", "title": "web for schedule h" });
    let files = json!({ "/A/web.img": ["web.img", staged] });
    vec![
        of::<back_up_vm::BackUpVm>(
            node,
            json!({ "vm": "web", "id": uuid::Uuid::nil(), "order": { "directory": "/b" }, "verify_mibps": 1, "volumes": ["A"],
    "place": { "target": uuid::Uuid::nil(), "shelf": { "directory": "/b/web", "vm": uuid::Uuid::nil() }, "name": "b", "snapshot": "s" } }),
        ),
        of::<clone_vm::CloneVm>(
            node,
            json!({ "source": "web", "name": "copy", "snapshot": "s", "is_temporary": true, "label": label,
            "files": files, "renames": {} }),
        ),
        of::<evacuate::Evacuate>(
            node,
            json!({ "volume": "A", "directory": "A", "to": "B", "mibps": 0, "vm": "web", "visited": [],
            "current": ["disk", "id"], "moved": [] }),
        ),
        of::<export_vm::ExportVm>(node, json!({ "name": "web", "node": "n1", "group": "web" })),
        of::<format::Format>(
            node,
            json!({ "name": "C", "spec": { "lun": "/dev/sdb" }, "adds": [], "has_claim": true }),
        ),
        of::<grow::Grow>(node, json!({ "volume": "A", "agreed": [{ "lun_bytes": 2, "room_bytes": 1 }, 3] })),
        of::<import_vm::ImportVm>(node, json!({ "name": "web", "group": null })),
        of::<make_template::MakeTemplate>(
            node,
            json!({ "name": "web", "is_on": true, "files": [["A", "web.img"]] }),
        ),
        of::<move_disk::MoveDisk>(
            node,
            json!({ "vm": "web", "disk": "disk", "to": "B", "target": "/B/web.img", "mibps": 0,
            "is_live": true, "plan": null, "files": disk("remove"), "is_announced": false, "pause_ms": null }),
        ),
        of::<new_file::NewFile>(
            node,
            json!({ "target": "/A/new.img", "contents": { "clone": { "source": "/A/web.img" } },
            "from": ["A", "web.img"], "to": ["A", "new.img"], "file": null, "result": null }),
        ),
        of::<prune_snapshots::PruneSnapshots>(node, json!({ "full": { "volume": "A", "bytes": 1 } })),
        of::<reboot::Reboot>(node, json!({ "vm": "web", "group": "web" })),
        of::<recover_vm::RecoverVm>(
            node,
            json!({ "name": "web", "mode": "original", "source": { "replica": { "volume": "A", "key": in_place["key"] } }, "label": label, "saved": [],
    "files": { "/A/web.img": { "volume": "A", "path": "web.img", "temporary": ".t", "inode": null, "replaces": true } }, "renames": {} }),
        ),
        of::<remove_vm::RemoveVm>(
            node,
            json!({ "name": "web", "id": uuid::Uuid::nil(), "files": [{ "path": "/A/web.img", "inode": 1 }],
            "paths": disk("remove") }),
        ),
        of::<rename_vm::RenameVm>(node, json!({ "from": "web", "to": "www" })),
        of::<replicate::Replicate>(node, json!({ "plan": plan, "sent": ["A", in_place["key"]] })),
        of::<restore_files::RestoreFiles>(node, json!({ "files": in_place, "vms": ["web"] })),
        of::<restore_vm::RestoreVm>(
            node,
            json!({ "name": "web", "snapshot": "s", "label": label, "volumes": ["A"],
            "in_place": in_place, "copies": [], "renames": {} }),
        ),
        of::<rolling_update::RollingUpdate>(node, json!({ "client": "id" })),
        of::<take_snapshot::TakeSnapshot>(node, json!({ "plan": plan })),
    ]
}

#[test]
fn every_pair_of_kinds_is_refused_or_admitted_as_in_the_table_and_admitted_in_turn() {
    let bed = Arc::new(parking_lot::Mutex::new(Bed::nodes(1)));
    let node = Node::new(&bed, 1);
    let names = Vec::from_iter(ALL.iter().map(|kind| kind.name));
    assert_eq!(names, EXCLUSIONS.map(|(name, _)| name), "add a row and a column for the new kind");
    assert_eq!(names, Vec::from_iter(samples(&node).into_iter().map(|sample| sample.kind)));
    let change = |change| node.backend().order(Command::Operation(Box::new(change)));
    let end = |of: &Operation| {
        change(OperationChange::End { hold: of.hold(), stage: Stage::default(), ending: Ending::Done })
    };
    for (row, (name, expected)) in EXCLUSIONS.iter().enumerate() {
        let mut found = String::new();
        for second in samples(&node) {
            let first = samples(&node).swap_remove(row);
            change(OperationChange::Begin(first.clone())).unwrap();
            let refusal = change(OperationChange::Begin(second.clone())).err();
            found.push(if refusal.is_some() { 'x' } else { '.' });
            assert!(refusal.is_none_or(
                |problem| problem.detail.contains(&first.title) && problem.detail.contains(&first.id)
            ));
            end(&first)
                .and_then(|_| change(OperationChange::Begin(second.clone())))
                .and_then(|_| end(&second))
                .unwrap();
        }
        assert_eq!(found, *expected, "{name}");
    }
}

#[test]
fn no_step_after_a_commit_point_can_be_undone_or_cancelled() {
    for kind in ALL {
        let rules = (kind.rules)();
        let committed = rules.iter().skip_while(|rule| rule.recovery != Recovery::Finish);
        assert!(
            committed.into_iter().all(|rule| rule.recovery == Recovery::Finish && !rule.can_cancel),
            "{}",
            kind.name
        );
        let names = std::collections::BTreeSet::from_iter(
            rules.iter().map(|rule| rule.name).chain([crate::runner::steps::UNDO]),
        );
        assert_eq!(names.len(), rules.len() + 1, "{} has two steps of one name", kind.name);
    }
}
