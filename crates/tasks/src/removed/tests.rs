use super::purge::Purge;
use super::{Owners, expiry, list, remote};
use crate::config::edits;
use crate::config::removal::Removal;
use crate::config::schedule::{DEFINITIONS, IN_USE};
use crate::config::site_records::VmRecord as _;
use crate::schedules::testbed::Leader;
use crate::{Backend, Result};
use csv_api_client::model::{ReplicaRemoval, Retention, ScheduleRetention, VmStanding};
use csv_cluster::db::Command;
use csv_types::snapshot::{Label, VmLabel};
use serde_json::json;
use std::sync::Arc;
use uuid::Uuid;

/// `s1` and `s2` are the schedule's snapshots of the VM `web`, `s3` is a manual one, and `s4` is of the VM `other`.
fn leader() -> Arc<Leader> {
    let leader = Leader::new();
    let (mut definition, owner) = (leader.plan().definition, leader.plan().owner);
    (definition.spec.all_vms, definition.spec.paths) = (Some(true), Vec::new());
    let mut bed = leader.bed.lock();
    bed.db.properties.extend([
        (DEFINITIONS.key("h").name().to_owned(), json!(definition).to_string()),
        (IN_USE.name().into(), "true".into()),
    ]);
    ["web", "other"].into_iter().for_each(|name| bed.group(name, &[(name, crate::node::names::MACHINE, "")]));
    // In the middle of an interval.
    bed.now = bed.now.next_multiple_of(3_600_000) + 1_800_000;
    for (snapshot, name) in leader.snapshots.lock().iter_mut().zip(["web", "web", "web", "other"]) {
        let (id, label) = (Some(bed.db.vm_id(&bed.db.resources[name])), &mut snapshot.label);
        label.vm = Some(VmLabel { name: name.into(), id, cluster: Some(bed.db.id), ..VmLabel::default() });
        label.schedule.take_if(|_| label.name == "s3");
        label.owner = label.schedule.as_ref().map(|_| owner.clone());
    }
    drop(bed);
    Arc::new(leader)
}

fn remove(leader: &Leader, name: &str) {
    let mut bed = leader.bed.lock();
    let commands = edits::removal(&bed.db, &bed.db.resources[name]).unwrap();
    commands.into_iter().for_each(|command| _ = bed.ok(command));
}

fn purge(leader: &Arc<Leader>, name: &str, is_forced: bool) -> Result<()> {
    let Some(purge) = Purge::new(&**leader, name, is_forced)? else { return Ok(()) };
    leader.run_job(purge.job(), move |task| purge.run(task))
}

fn records(leader: &Leader) -> usize {
    Removal::all(&leader.db().unwrap()).len()
}

/// Lets the next interval begin.
fn expire(leader: &Arc<Leader>, run_unix_ms: u64) -> Vec<String> {
    let key = "snapshot-run.h".to_owned();
    let now_unix_ms = leader.view().unwrap().now_unix_ms;
    leader.bed.lock().db.properties.insert(key, (now_unix_ms - 100 + run_unix_ms).to_string());
    if expiry::is_due(&leader.db().unwrap(), now_unix_ms) {
        leader.run_job(expiry::job(), expiry::run).unwrap();
    }
    assert!(!expiry::is_due(&leader.db().unwrap(), now_unix_ms));
    leader.names()
}

#[test]
fn scheduled_snapshots_expire_one_in_each_whole_interval() {
    let leader = leader();
    remove(&leader, "web");
    assert_eq!([1, 2, 2, 3, 4].map(|run| expire(&leader, run).len()), [4, 4, 4, 3, 2]);
    assert_eq!((leader.names(), records(&leader)), (vec!["s3".into(), "s4".into()], 1));
    assert_eq!(
        Vec::from_iter(list(&*leader).unwrap().iter().map(|vm| (&*vm.name, vm.snapshots))),
        [("web", 1)]
    );
}

#[test]
fn a_restored_vm_keeps_its_snapshots() {
    let leader = leader();
    let web = leader.db().unwrap().resources["web"].clone();
    remove(&leader, "web");
    expire(&leader, 1);
    leader.bed.lock().db.resources.insert("web".into(), web);
    assert_eq!(([2, 3, 4].map(|run| expire(&leader, run).len()), records(&leader)), ([4; 3], 0));
}

#[test]
fn a_purge_goes_by_the_last_name_and_spares_the_vm_that_has_it_now() {
    let leader = leader();
    let rename =
        |from: &str, to: &str| leader.bed.lock().ok(Command::VmRename { from: from.into(), to: to.into() });
    rename("web", "old");
    purge(&leader, "web", false).unwrap();
    assert!(purge(&leader, "old", false).unwrap_err().detail.contains("it exists"));
    remove(&leader, "old");
    purge(&leader, "web", false).unwrap();
    assert_eq!(leader.names().len(), 4);
    rename("other", "old");
    purge(&leader, "old", false).unwrap();
    assert_eq!((leader.names(), records(&leader)), (vec!["s4".into()], 0));
}

#[test]
fn a_purge_reports_what_is_held_or_cannot_be_listed() {
    let leader = leader();
    remove(&leader, "web");
    leader.snapshots.lock()[0].is_held = true;
    assert!(purge(&leader, "web", true).unwrap_err().detail.ends_with("snapshot s1 on A"));
    leader.snapshots.lock()[0].is_held = false;
    *leader.unlisted.lock() = "B";
    assert!(purge(&leader, "web", false).unwrap_err().detail.contains("B cannot be listed"));
    assert_eq!((leader.names().len(), records(&leader)), (1, 1));
    purge(&leader, "web", true).unwrap();
    assert_eq!(records(&leader), 0);
}

#[test]
fn only_their_sender_deletes_the_replicas_of_a_vm_that_is_not_here() {
    let (leader, sender) = (leader(), Uuid::from_u128(77));
    let mut ids = Vec::new();
    for Label { is_received, vm, .. } in leader.snapshots.lock().iter_mut().map(|of| &mut of.label) {
        *is_received = true;
        vm.iter_mut().for_each(|vm| vm.cluster = Some(sender));
        ids.extend(vm.as_ref().and_then(|vm| vm.id).map(|id| id.to_string()));
    }
    leader.bed.lock().db.resources.remove("web");
    let first = leader.snapshots.lock()[0].label.clone();
    assert_eq!(Owners::new(&leader.db().unwrap()).of(&first), Some(("web".into(), VmStanding::Elsewhere)));
    purge(&leader, "web", false).unwrap();
    let ask = |cluster: Uuid, kept: Option<Vec<ScheduleRetention>>| {
        let vms = ids.iter().map(|id| (id.clone(), kept.clone())).collect();
        let request = remote::Request::new(ReplicaRemoval { cluster: cluster.to_string(), vms }).unwrap();
        leader.run_job(Default::default(), |task| request.serve(task)).unwrap();
        leader.names().concat()
    };
    let one = ScheduleRetention { owner: leader.plan().owner, retention: Retention::newest(1) };
    assert_eq!(
        [ask(Uuid::nil(), None), ask(sender, Some(vec![one])), ask(sender, None)],
        ["s1s2s3s4", "s2s3s4", "s4"]
    );
}
