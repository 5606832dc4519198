//! The runner, with a kind that adds a group for each step and fails or waits where properties tell it to.

use super::kind::Step;
use super::steps::Flow;
use super::*;
use crate::adoption;
use crate::node::testbed::{Node, root};
use csv_api_client::model::TaskState;
use csv_requests::testbed::Bed;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Toy;

fn work(task: &Running, name: &str) -> Result<Flow> {
    while task.property("wait").as_deref() == Some(name) {
        task.show(format!("waiting in {name}"), None);
        task.check_wanted()?;
        std::thread::yield_now();
    }
    if task.property("fail").as_deref() == Some(name)
        || task.property("once").is_some() && task.is_repetition()
    {
        return Err(Problem::conflict(format!("{name} has failed")));
    }
    task.commit_with([Command::GroupAdd { name: name.into(), policy: Default::default() }]);
    Ok(Flow::Next)
}

impl Kind for Toy {
    const NAME: &'static str = "toy";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("first", |_, task| work(task, "first")),
        Step::required("second", |_, task| work(task, "second")),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        "Toy".into()
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::Vm("vm".into()), crate::volumes::format::formatting()]
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        work(task, "undone")
    }
}

fn nodes() -> [Arc<Node>; 2] {
    let mut bed = Bed::nodes(3);
    bed.group("g", &[("vm", "VirtualMachine", "")]);
    let bed = Arc::new(Mutex::new(bed));
    [1, 2].map(|number| Node::new(&bed, number))
}

fn set(node: &Node, key: &str, value: &str) {
    node.bed.lock().db.properties.insert(key.into(), value.into());
}

fn groups(node: &Node) -> Vec<String> {
    node.bed.lock().db.groups.keys().filter(|name| *name != "g").cloned().collect()
}

fn start(node: &Arc<Node>) -> String {
    begin(&node.backend(), &root(), &Toy).unwrap().task.unwrap().id
}

fn start_and_hold(node: &Arc<Node>, step: &str) -> String {
    set(node, "wait", step);
    let id = start(node);
    while tasks::get(&**node, &id).unwrap().progress != format!("waiting in {step}") {
        std::thread::yield_now();
    }
    id
}

#[test]
fn each_step_takes_effect_once_whichever_replies_are_lost() {
    for lost in [&[true][..], &[false], &[true, true, true, true], &[false, true, false, true, false, true]] {
        let [node, _] = nodes();
        let id = start_and_hold(&node, "first");
        node.lost_replies.lock().extend(lost);
        set(&node, "wait", "");
        assert_eq!(
            (node.ended(&id).state, groups(&node)),
            (TaskState::Done, vec!["first".into(), "second".into()]),
            "{lost:?}"
        );
    }
}

#[test]
fn a_claim_holds_and_a_cancellation_undoes() {
    let [node, other] = nodes();
    let id = start_and_hold(&node, "first");
    assert_eq!(start(&node), id, "a repetition joins");
    let refused = node.backend().order(Command::GroupOnline { name: "g".into() }).unwrap_err();
    assert!(refused.detail.contains("\"Toy\"") && refused.next.contains(&id), "{refused}");
    tasks::cancel(&*other, &id, Role::Administer).unwrap();
    assert_eq!((node.ended(&id).state, groups(&node)), (TaskState::Cancelled, vec!["undone".into()]));
    node.backend().order(Command::GroupOnline { name: "g".into() }).unwrap();
}

#[test]
fn a_new_driver_undoes_before_the_commit_point_and_finishes_after_it() {
    for (step, state, expected) in
        [("first", TaskState::Failed, &["undone"][..]), ("second", TaskState::Done, &["first", "second"])]
    {
        let [leader, lost] = nodes();
        let id = start_and_hold(&lost, step);
        leader.bed.lock().down(2);
        let record = leader.db().unwrap().operations.running[&id].clone();
        adoption::take_over(&leader.backend(), &record, |task| drive::<Toy>(task, true)).unwrap();
        set(&leader, "wait", "");
        assert_eq!(leader.ended(&id).state, state);
        while !lost.ledger().live().is_empty() {
            std::thread::yield_now();
        }
        assert_eq!(groups(&leader), expected);
    }
}

#[test]
fn a_blocked_operation_keeps_its_vm_stopped_until_it_finishes_or_is_abandoned() {
    for is_abandoned in [false, true] {
        let [node, other] = nodes();
        set(&node, "fail", "second");
        let id = start(&node);
        let task = other.ended(&id);
        assert!(task.blocked && task.problem.unwrap().detail.ends_with("second has failed"));
        other.backend().order(Command::GroupOnline { name: "g".into() }).unwrap_err();
        if is_abandoned {
            tasks::abandon(&*other, &id, "anna").unwrap();
        }
        set(&node, "fail", "");
        while !node.ledger().live().is_empty() {
            std::thread::yield_now();
        }
        assert_eq!(
            (other.ended(&id).state == TaskState::Done, groups(&node).len() == 2),
            (!is_abandoned, !is_abandoned)
        );
        other.backend().order(Command::GroupOnline { name: "g".into() }).unwrap();
    }
}

#[test]
fn a_task_waits_while_a_record_is_damaged() {
    let [leader, _] = nodes();
    let kinds = vec![crate::config::backup_state::TARGETS.kind()];
    *leader.ledger().records.lock() = csv_cluster::db::record::RecordCheck::new(kinds);
    set(&leader, "backup-targets", "{");
    set(&leader, "once", "");
    let id = start(&leader);
    while leader.bed.lock().db.operations.running[&id].stage.obstacle.is_none() {
        std::thread::yield_now();
    }
    assert!(groups(&leader).is_empty());
    set(&leader, "backup-targets", "[]");
    while leader.bed.lock().db.operations.running.contains_key(&id) {
        std::thread::yield_now();
    }
    assert_eq!(leader.ended(&id).state, TaskState::Done);
}

#[test]
fn the_property_of_an_interrupted_format_is_removed() {
    let [leader, _] = nodes();
    set(&leader, "formatting.n2", "1");
    assert!(super::leftovers::is_pending(&leader.backend().db().unwrap()));
    adoption::look(&leader.backend()).unwrap();
    assert!(!super::leftovers::is_pending(&leader.backend().db().unwrap()));
    assert_eq!(leader.ended(&start(&leader)).state, TaskState::Done);
}

#[test]
fn a_job_of_an_earlier_csvd_is_reported_as_interrupted() {
    let [node, _] = nodes();
    let (release, held) = std::sync::mpsc::channel::<()>();
    let work = move |_: &Running| held.recv().map_err(Problem::internal);
    let id = spawn(&node.backend(), &root(), Job::default(), work).unwrap().task.unwrap().id;
    let restarted = Node::new(&node.bed, 1);
    adoption::look(&node.backend()).unwrap();
    assert_eq!(node.db().unwrap().operations.running[&id].turn, 0, "its own thread drives it");
    adoption::look(&restarted.backend()).unwrap();
    assert!(restarted.ended(&id).problem.unwrap().detail.contains("interrupted"));
    drop(release);
}
