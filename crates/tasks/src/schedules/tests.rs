//! The tasks of schedules, and which of them a node begins.

use super::due::{Situation, Work};
use super::prune_snapshots::PruneSnapshots;
use super::take_snapshot::TakeSnapshot;
use super::testbed::Leader;
use crate::backups::back_up_vm::BackUpVm;
use crate::config::schedule::tests::hourly;
use crate::config::schedule::{DEFINITIONS, Definition, Plan, Progress, following};
use crate::snapshots::sets;
use crate::snapshots::sets::tests::part;
use crate::vms::undo_snapshot;
use crate::vms::undo_snapshot::UndoSnapshot;
use crate::{Backend, Result, runner};
use csv_api_client::model::{Problem, ScheduleSpec};
use csv_cluster::db::{Command, OperationChange, Operations};
use csv_requests::testbed::{Bed, n};
use csv_types::snapshot::{Label, Owner, Reply, Request, Snapshot};
use serde_json::json;
use std::sync::Arc;
use uuid::Uuid;

fn leader() -> Arc<Leader> {
    Arc::new(Leader::new())
}

fn take(leader: &Arc<Leader>) -> Result<()> {
    leader.run(&TakeSnapshot::new(&leader.plan()))
}

fn make_room(leader: &Arc<Leader>, volume: &str, bytes: u64) {
    leader.run(&PruneSnapshots::Full { volume: volume.into(), bytes }).unwrap();
}

fn edit(leader: &Leader, change: impl FnOnce(&mut Definition)) {
    let mut definition = leader.plan().definition;
    change(&mut definition);
    leader
        .bed
        .lock()
        .db
        .properties
        .insert(DEFINITIONS.key("h").name().to_owned(), json!(definition).to_string());
}

#[test]
fn a_schedule_records_an_error_until_its_own_volume_can_be_listed() {
    let leader = leader();
    *leader.unlisted.lock() = "A";
    for _ in 0..2 {
        take(&leader).unwrap_err();
        assert_eq!(leader.plan().progress.error.unwrap(), "cannot list the snapshots of A: no reply");
        assert_eq!((leader.names().len(), leader.events.lock().len()), (5, 1));
    }
    *leader.unlisted.lock() = "B";
    take(&leader).unwrap();
    let Progress { slot_unix_ms, error, .. } = leader.plan().progress;
    assert_eq!(error, None);
    assert_eq!(leader.names(), ["s4", &leader.plan().snapshot_names(slot_unix_ms.unwrap())[0]]);
}

#[test]
fn a_new_schedule_with_an_old_name_takes_its_own_snapshot_and_prunes_no_other() {
    let leader = leader();
    take(&leader).unwrap();
    let before = leader.names();
    leader.bed.lock().db.properties.remove("snapshot-progress.h");
    edit(&leader, |definition| (definition.id, definition.spec.keep) = (Some(Uuid::from_u128(0xabcd)), 1));
    take(&leader).unwrap();
    assert_eq!(leader.names(), [&before[..], &[format!("{}-abcd", before[1])]].concat());
}

#[test]
fn an_incomplete_or_damaged_snapshot_displaces_no_good_one() {
    let flaws: [fn(&mut Snapshot); 2] =
        [|last| last.label.volumes = vec!["A".into(), "B".into()], |last| last.has_lost_files = true];
    for flaw in flaws {
        let leader = leader();
        flaw(&mut leader.snapshots.lock()[3]);
        take(&leader).unwrap();
        assert_eq!(leader.names()[..2], ["s3", "s4"]);
    }
}

#[test]
fn a_snapshot_that_a_task_reads_is_pruned_later() {
    let leader = leader();
    let mut reader =
        runner::new_record(&*leader, &crate::node::testbed::root(), &TakeSnapshot::new(&hourly())).unwrap();
    reader.stage.claims = vec![sets::reading("A", "s2")];
    leader.bed.lock().ok(Command::Operation(Box::new(OperationChange::Begin(reader))));
    take(&leader).unwrap();
    assert_eq!(leader.names()[..2], ["s2", "s4"]);
}

#[test]
fn a_schedule_prunes_among_the_maximum_of_snapshots() {
    let leader = leader();
    let model = leader.snapshots.lock()[0].clone();
    leader.snapshots.lock().extend((5..csv_types::snapshot::SNAPSHOTS_MAX as u64).map(|number| {
        let (id, name) = (Uuid::from_u128(number.into()), format!("s{number}"));
        Snapshot {
            label: Label { id, name, created_unix_ms: number, ..model.label.clone() },
            ..model.clone()
        }
    }));
    make_room(&leader, "A", 1000);
    assert_eq!((leader.names().len(), leader.names()[0].as_str()), (16_382, "s2"));
}

#[test]
fn nothing_is_pruned_early_while_space_is_being_freed() {
    let snapshots = Leader::new().snapshots.into_inner();
    let leader = Arc::new(Leader::scripted(move |_, request| {
        assert!(matches!(request, Request::List { .. }), "{request:?}");
        let (snapshots, damaged) = (snapshots.clone(), Vec::new());
        Reply::Page {
            is_supported: true,
            snapshots,
            damaged,
            has_more: false,
            is_freeing: true,
            room_bytes: 0,
        }
    }));
    make_room(&leader, "A", 1000);
    assert!(leader.events.lock().is_empty());
}

#[test]
fn a_snapshot_that_holds_little_is_not_deleted_early() {
    let leader = leader();
    make_room(&leader, "A", 1 << 30);
    assert_eq!(leader.names().len(), 4);
}

fn extra(name: &str, id: u128, change: impl FnOnce(&mut Label)) -> Snapshot {
    let mut snapshot = part("A", name, id).snapshot;
    change(&mut snapshot.label);
    snapshot
}

#[test]
fn a_full_volume_loses_spare_snapshots_then_the_bases_of_backups_and_never_an_undo() {
    let leader = leader();
    leader.snapshots.lock()[0].is_held = true;
    leader.snapshots.lock().extend([
        extra("received", 8, |label| (label.is_received, label.schedule) = (true, Some("h".into()))),
        extra("manual", 9, |_| {}),
        extra("base", 10, |label| label.schedule = Some("backup:1".into())),
        extra("undo", 11, |label| label.owner = Some(Owner::Undo { expires_unix_ms: u64::MAX })),
    ]);
    make_room(&leader, "B", 1000);
    assert_eq!(leader.names().len(), 8, "another volume was full");
    (0..6).for_each(|_| make_room(&leader, "A", 1000));
    assert_eq!(leader.names(), ["s1", "s4", "received", "manual", "undo"]);
    let event = |name| format!("snapshot-pruned: snapshot {name} was deleted early, because A is 95 % full");
    assert_eq!(*leader.events.lock(), ["s2", "s3", "base"].map(event));
}

#[test]
fn what_a_restore_has_kept_expires_unless_it_is_held() {
    let leader = leader();
    let record = json!({ "key": "undo-snapshot.1", "name": "undo", "volumes": ["A"], "expires_unix_ms": 50 });
    serde_json::from_value::<UndoSnapshot>(record).unwrap().record(&*leader).unwrap();
    let snapshot = extra("undo", 11, |label| label.owner = Some(Owner::Undo { expires_unix_ms: 50 }));
    leader.snapshots.lock().push(Snapshot { is_held: true, ..snapshot });
    let prune = |now_unix_ms| {
        let due = undo_snapshot::expired(&leader.db().unwrap(), now_unix_ms);
        due.into_iter().map(|undo| leader.run(&PruneSnapshots::Expired(undo)).unwrap()).count()
    };
    assert_eq!([prune(49), prune(50), prune(50), leader.names().len()], [0, 1, 0, 5]);
    leader.snapshots.lock()[4].is_held = false;
    assert_eq!([prune(u64::MAX), prune(u64::MAX), leader.names().len()], [1, 0, 4]);
}

#[test]
fn a_long_error_is_truncated() {
    let failure = Err(Problem::conflict("ä".repeat(1000)));
    assert_eq!(hourly().report(&Leader::new(), None, &failure), Some("ä".repeat(500)));
}

#[test]
fn a_schedule_follows_a_disk_that_moves_or_refuses_the_move() {
    let leader = leader();
    let path = |below: &str| leader.config().mount_dir.join(below);
    let follow = |to| following(&*leader, &leader.db().unwrap(), &path("A/d/disk"), &path(to));
    assert!(follow("B/disk").unwrap_err().detail.contains("replicates the paths of only one volume"));
    edit(&leader, |definition| definition.spec.replicate_to = None);
    assert!(follow("A/d/other").unwrap().is_empty());
    let [(command, _)] = &follow("B/disk").unwrap()[..] else { panic!() };
    leader.bed.lock().ok(command.clone());
    assert_eq!(
        leader.plan().definition.spec.paths,
        ["A/d", "B/disk"].map(|below| path(below).display().to_string())
    );
}

/// Three nodes, on which each schedule backs its VMs up to the directory of its name. All have had their snapshots.
fn with_backups(schedules: &[(&str, std::ops::Range<u32>)]) -> Bed {
    let mut bed = Bed::nodes(3);
    for (name, numbers) in schedules {
        let vms = Vec::from_iter(numbers.clone().map(|number| format!("vm{number:04}")));
        vms.iter().for_each(|vm| bed.machine(vm, 1));
        let vm_ids = vms.iter().map(|vm| bed.db.vm_id(&bed.db.resources[vm])).collect();
        let spec = ScheduleSpec {
            vms,
            every_s: 3600,
            keep: 1,
            backup_to: Some(format!("/{name}")),
            ..ScheduleSpec::default()
        };
        bed.db.properties.insert(
            DEFINITIONS.key(name).name().to_owned(),
            json!(Definition { spec, vm_ids, ..Definition::default() }).to_string(),
        );
    }
    for plan in Plan::all_members(&bed.db) {
        let progress = Progress { first_unix_ms: Some(0), slot_unix_ms: Some(0), ..Progress::default() };
        bed.db.properties.insert(plan.id().to_owned(), json!(progress).to_string());
    }
    bed.db.properties.insert("backup-targets".into(), json!(["/nas", "/disk"]).to_string());
    bed
}

/// Begins what is due on a node, and returns the VMs.
fn begin_backups(bed: &Bed, running: &mut Operations, node: u32) -> Vec<String> {
    let plans = Plan::all_members(&bed.db);
    let situation = Situation {
        db: &bed.db,
        running,
        mount_dir: "/cs".as_ref(),
        me: n(node),
        leads: node == 1,
        now_unix_ms: 1,
    };
    let due = situation.due(&Vec::from_iter(&plans), |_, _, _| false).start;
    let begin = |(work, plan): (Work, &Plan)| {
        assert_eq!(work, Work::Backup);
        let kind = BackUpVm::scheduled(&bed.db, plan, 1).unwrap();
        let mut record = runner::new_record(&Leader::new(), &crate::node::testbed::root(), &kind).unwrap();
        record.driver = n(node);
        running.apply(&OperationChange::Begin(record), &|_| Some(true)).unwrap();
        plan.definition.spec.vm.clone().unwrap()
    };
    due.into_iter().map(begin).collect()
}

#[test]
fn backups_are_spread_over_the_nodes_and_a_hanging_target_delays_only_its_own() {
    let (mut bed, mut running) = (with_backups(&[("nas", 0..30), ("disk", 30..33)]), Operations::default());
    let backups_of_disk = bed.db.properties.remove(DEFINITIONS.key("disk").name()).unwrap();
    assert_eq!([1, 2, 3].map(|node| begin_backups(&bed, &mut running, node).len()), [2; 3]);
    running.running.values_mut().for_each(|task| task.stage.is_stalled = true);
    bed.db.properties.insert(DEFINITIONS.key("disk").name().to_owned(), backups_of_disk);
    assert_eq!(
        [1, 2, 3].map(|node| begin_backups(&bed, &mut running, node)),
        [["vm0030"], ["vm0031"], ["vm0032"]]
    );
}

#[test]
fn only_the_leader_backs_up_to_a_new_directory_and_a_lost_node_has_no_share() {
    let (mut bed, mut running) = (with_backups(&[("new", 0..3), ("disk", 3..5)]), Operations::default());
    bed.down(3);
    assert_eq!([3, 2, 1].map(|node| begin_backups(&bed, &mut running, node).len()), [0, 1, 3]);
}

#[test]
fn the_database_has_room_for_three_schedules_of_a_thousand_vms() {
    let mut bed = Bed::nodes(1);
    bed.db.properties.extend((0..9000).map(|number| (number.to_string(), String::new())));
    bed.ok(Command::Property { key: "one-more".into(), value: Some(String::new()) });
    bed.db.properties.insert(DEFINITIONS.key("h").name().to_owned(), json!(hourly().definition).to_string());
    assert_eq!(crate::schedules::alerts(&bed.db, 0), []);
    let room = csv_cluster::db::PROPERTIES_MAX;
    bed.db.properties.extend((9000..room).map(|number| (number.to_string(), String::new())));
    assert!(crate::schedules::alerts(&bed.db, 0)[0].text.contains("too many properties"));
}
