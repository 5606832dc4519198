//! Operations, their claims, batches, and the identity of VMs.

use super::{Bed, n, new_resource};
use crate::db::operation::{Ending, Failure, HISTORY_MAX, Hold, RUNNING_MAX, STAGE_BYTES_MAX, Stage};
use crate::db::{
    Answer, Batch, Claim, ClusterDb, Command, GroupPolicy, NewResource, Operation, OperationChange,
    Operations, Refused, ResourceChange,
};

fn operation(id: &str, claims: Vec<Claim>) -> Operation {
    Operation {
        id: id.into(),
        kind: "test".into(),
        title: format!("Title of {id}"),
        user: "root".into(),
        needs_administrator: true,
        begun_unix_ms: 0,
        request: None,
        awaits: None,
        driver: n(2),
        turn: 0,
        stage: Stage { claims, can_cancel: true, ..Stage::default() },
        is_cancelled: false,
        ending: None,
        is_routine: false,
    }
}

fn hold(turn: u64) -> Hold {
    Hold { id: "a".into(), turn }
}

fn apply(bed: &mut Bed, command: Command) -> Answer {
    let before = bed.db.clone();
    let answer = bed.db.apply(&command.by(n(1), bed.now));
    assert!(answer.is_ok() || bed.db == before, "a refusal has changed the database");
    assert_eq!(ClusterDb::decode_snapshot(&bed.db.encode_snapshot()).unwrap(), bed.db);
    answer
}

fn change(bed: &mut Bed, change: OperationChange) -> Answer {
    apply(bed, Command::Operation(Box::new(change)))
}

fn add_vm(bed: &mut Bed, name: &str) {
    bed.ok(Command::GroupAdd { name: name.into(), policy: GroupPolicy::default() });
    bed.ok(Command::ResourceAdd {
        resource: NewResource { kind: "VirtualMachine".into(), ..new_resource(name, name, "") },
    });
}

fn edit(value: &str) -> Command {
    let properties = [("cpus".into(), Some(value.into()))].into();
    Command::ResourceSet { name: "vm".into(), change: ResourceChange { properties, ..Default::default() } }
}

fn claimed(claim: Claim) -> Bed {
    let mut bed = Bed::nodes(3);
    add_vm(&mut bed, "vm");
    change(&mut bed, OperationChange::Begin(operation("a", vec![claim]))).unwrap();
    bed
}

#[test]
fn a_claim_refuses_others_and_names_its_holder() {
    let mut bed = claimed(Claim::Vm("vm".into()));
    for command in [
        edit("2"),
        Command::GroupOnline { name: "vm".into() },
        Command::ResourceOnline { name: "vm".into() },
        Command::ResourceRemove { name: "vm".into() },
        Command::VmRename { from: "vm".into(), to: "other".into() },
        Command::Operation(Box::new(OperationChange::Begin(operation(
            "b",
            vec![Claim::Restart("vm".into())],
        )))),
    ] {
        let refused = apply(&mut bed, command).unwrap_err().to_string();
        assert_eq!(refused, "VM vm is reserved by the task \"Title of a\" (a)");
    }
    apply(
        &mut bed,
        Command::Batch(Batch { hold: Some(hold(0)), commands: vec![edit("2")], ..Batch::default() }),
    )
    .unwrap();
}

#[test]
fn a_claim_blocks_neither_a_failover_nor_a_stop() {
    let mut bed = Bed::nodes(3);
    add_vm(&mut bed, "vm");
    bed.ok(Command::GroupOnline { name: "vm".into() });
    bed.assign_group("vm", 3);
    change(&mut bed, OperationChange::Begin(operation("a", vec![Claim::Vm("vm".into())]))).unwrap();
    bed.down(3);
    bed.ok(Command::GroupOnline { name: "vm".into() });
    bed.assign_group("vm", 1);
    bed.ok(Command::GroupOffline { name: "vm".into(), reason: String::new() });
    assert!(!bed.db.operations.running["a"].is_cancelled);
}

#[test]
fn a_stop_wins_over_the_start_of_a_reboot() {
    let mut bed = claimed(Claim::Restart("vm".into()));
    bed.ok(Command::GroupOffline { name: "vm".into(), reason: String::new() });
    let advance = OperationChange::Advance { hold: hold(0), stage: Stage::default(), unless_cancelled: true };
    let commands = vec![Command::GroupOnline { name: "vm".into() }, Command::Operation(Box::new(advance))];
    apply(&mut bed, Command::Batch(Batch { hold: Some(hold(0)), commands, ..Batch::default() })).unwrap_err();
    assert!(!bed.db.groups["vm"].want_online);
}

#[test]
fn an_adopted_operation_refuses_its_earlier_driver() {
    let mut bed = claimed(Claim::Vm("vm".into()));
    let adopt = OperationChange::Adopt { hold: hold(0), driver: n(1) };
    change(&mut bed, adopt.clone()).unwrap_err();
    bed.down(2);
    change(&mut bed, adopt.clone()).unwrap();
    change(&mut bed, adopt).unwrap_err();
    apply(
        &mut bed,
        Command::Batch(Batch { hold: Some(hold(0)), commands: vec![edit("2")], ..Batch::default() }),
    )
    .unwrap_err();
    change(&mut bed, OperationChange::End { hold: hold(0), stage: Stage::default(), ending: Ending::Done })
        .unwrap_err();
}

#[test]
fn a_pinned_operation_waits_for_its_node_or_an_administrator() {
    let mut bed = claimed(Claim::Vm("vm".into()));
    let stage = Stage { is_pinned: true, ..bed.db.operations.running["a"].stage.clone() };
    change(&mut bed, OperationChange::Advance { hold: hold(0), stage, unless_cancelled: false }).unwrap();
    let abandon = OperationChange::Abandon { id: "a".into(), user: "root".into() };
    change(&mut bed, abandon.clone()).unwrap_err();
    bed.down(2);
    change(&mut bed, OperationChange::Adopt { hold: hold(1), driver: n(1) }).unwrap_err();
    apply(&mut bed, edit("2")).unwrap_err();
    change(&mut bed, abandon).unwrap();
    assert!(bed.db.events.ring.back().unwrap().message.contains("root has abandoned"));
    apply(&mut bed, edit("2")).unwrap();
}

#[test]
fn records_are_bounded_in_number_and_size() {
    let (mut all, up) = (Operations::default(), |_| Some(true));
    let end = |all: &mut Operations, id: usize, bytes: usize| {
        let failure = Some(Failure { detail: "x".repeat(bytes), ..Failure::default() });
        let (hold, stage) = (Hold { id: id.to_string(), turn: 0 }, Stage { failure, ..Stage::default() });
        all.apply(&OperationChange::End { hold, stage, ending: Ending::Failed }, &up)
    };
    for id in 0..=RUNNING_MAX {
        let begun = all.apply(&OperationChange::Begin(operation(&id.to_string(), Vec::new())), &up);
        assert_eq!(begun.is_ok(), id < RUNNING_MAX);
    }
    (0..=HISTORY_MAX).for_each(|id| assert!(end(&mut all, id, 1).unwrap()));
    assert_eq!((all.ended.len(), all.ended[0].id.as_str()), (HISTORY_MAX, "1"));
    end(&mut all, 1000, STAGE_BYTES_MAX + 1).unwrap_err();
    (1000..1010).for_each(|id| assert!(end(&mut all, id, STAGE_BYTES_MAX).unwrap()));
    assert_eq!(all.ended.len(), 5);
}

#[test]
fn a_batch_is_applied_whole_and_only_to_the_expected_revision() {
    let mut bed = Bed::nodes(1);
    add_vm(&mut bed, "vm");
    let expect = [("vm".to_owned(), bed.db.resources["vm"].revision)].into();
    let batch = Batch { expect, commands: vec![edit("2")], ..Batch::default() };
    let commands = vec![edit("3"), Command::GroupRemove { name: "none".into() }];
    apply(&mut bed, Command::Batch(Batch { commands, ..batch.clone() })).unwrap_err();
    apply(&mut bed, Command::Batch(batch.clone())).unwrap();
    assert_eq!(apply(&mut bed, Command::Batch(batch)), Err(Refused::Changed { name: "vm".into() }));
}

#[test]
fn an_id_survives_a_rename_and_is_not_given_to_a_namesake() {
    let mut bed = Bed::nodes(1);
    let level = std::mem::replace(&mut bed.db.feature_level, 9);
    add_vm(&mut bed, "vm");
    assert!(!String::from_utf8(bed.db.encode_snapshot()).unwrap().contains("revision"));
    bed.db.feature_level = level;
    let policy = GroupPolicy { start_after: vec!["vm".into()], ..GroupPolicy::default() };
    bed.ok(Command::GroupAdd { name: "later".into(), policy });
    apply(&mut bed, Command::VmRename { from: "vm".into(), to: "old".into() }).unwrap();
    add_vm(&mut bed, "vm");
    let adopted = bed.db.adopted_id("vm");
    assert_eq!(bed.db.vm_by_id(adopted).unwrap().group, "old");
    assert_ne!(bed.db.vm_id(&bed.db.resources["vm"]), adopted);
    assert_eq!(bed.db.groups["later"].policy.start_after, ["old"]);
    apply(&mut bed, Command::VmIdentify { name: "vm".into(), id: adopted }).unwrap_err();
}

#[test]
fn an_older_database_does_not_continue_its_operations() {
    let mut forced = claimed(Claim::Vm("vm".into()));
    let mut restored = forced.db.clone();
    restored.restore_on(forced.now, &super::new_node(1)).unwrap();
    forced.ok(Command::ForceStart { node: n(1) });
    for mut db in [restored, forced.db.clone()] {
        let stranded = &db.operations.running["a"];
        assert!(stranded.kind == crate::db::operation::STRANDED && stranded.is_blocked(&|_| Some(true)));
        assert!(db.operations.held(&hold(0)).is_err());
        assert!(db.check_claims(&db.operations, None, &Command::GroupOnline { name: "vm".into() }).is_err());
        let abandon = OperationChange::Abandon { id: "a".into(), user: "root".into() };
        assert_eq!(db.operations.apply(&abandon, &|_| Some(true)), Ok(true));
        assert!(db.operations.running.is_empty());
    }
}

#[test]
fn routine_tasks_displace_only_each_other_from_the_history() {
    let mut all = Operations::default();
    for number in 0..2 * HISTORY_MAX {
        let new = Operation { is_routine: number > 0, ..operation(&number.to_string(), Vec::new()) };
        let ending = if number == 1 { Ending::Failed } else { Ending::Done };
        let end = OperationChange::End { hold: new.hold(), stage: Stage::default(), ending };
        [OperationChange::Begin(new), end]
            .iter()
            .for_each(|change| assert!(all.apply(change, &|_| Some(true)).unwrap()));
    }
    assert_eq!(
        (all.ended.len(), [&all.ended[0].id, &all.ended[1].id]),
        (130, [&"0".to_owned(), &"1".to_owned()])
    );
}

#[test]
fn a_coordinator_learns_who_drives_a_task_and_whether_it_replaces_files() {
    use csv_types::task::Query;
    let mut db = ClusterDb { feature_level: crate::migrate::BASE_LEVEL, ..ClusterDb::default() };
    let claims = vec![
        Claim::path("A", "f", crate::db::Access::Replace),
        Claim::path("B", "f", crate::db::Access::Read),
    ];
    db.operations.running.insert("a".into(), operation("a", claims));
    let drives = |id, node, turn| db.answer_about_task("A", id, Query::IsDrivenBy { node: n(node), turn });
    assert_eq!(
        [
            drives("a", 2, Some(0)),
            drives("a", 2, None),
            drives("a", 2, Some(1)),
            drives("a", 1, None),
            drives("b", 2, None)
        ],
        [true, true, false, false, false]
    );
    assert_eq!(["A", "B"].map(|volume| db.answer_about_task(volume, "a", Query::IsReplacing)), [true, false]);
}
