//! Samples the VMs and volumes that this node owns, and its attached disks, for its history and for `/metrics`.

mod deltas;
mod marks;

use crate::guest::Halt;
use crate::{Backend, names, views};
use csv_api_client::model::{MarkKind, VmStats};
use csv_cluster::db::{ClusterDb, Resource};
use csv_history::{AttachedDisks, Record};
use csv_types::NodeId;
use csv_types::admin::{Answer, Request, VolumeState};
use csv_vm::verb::Verb;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// With more VMs, a node samples each in every second round, because a sample costs 2 ms of CPU time.
const VMS_PER_ROUND_MAX: usize = 25;
/// For each round. One that waits for a guest or a volume stays with that, and the next round continues without them.
const WORKERS: usize = 4;
/// `/metrics` omits older counters.
const STALE: Duration = Duration::from_secs(60);
/// A csvd that starts marks the events of this time, which its predecessor may have missed.
const REPLAYED_MS: u64 = 120_000;

#[derive(Debug)]
enum Subject {
    Vm(Box<Resource>),
    Volume(String),
}

#[derive(Debug, Clone)]
enum Reading {
    Vm(String, Arc<VmStats>),
    Volume(Arc<Vec<VolumeState>>),
}

#[derive(Debug, Default)]
struct State {
    queue: BTreeMap<Uuid, Subject>,
    in_progress: BTreeSet<Uuid>,
    last: BTreeMap<Uuid, (Reading, Instant)>,
    has_failed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Recorder(Mutex<State>);

fn subjects(db: &ClusterDb, me: NodeId) -> BTreeMap<Uuid, Subject> {
    let is_here = |vm: &&Resource| db.groups.get(&vm.group).is_some_and(|group| group.owner == Some(me));
    let vms = names::machines(db)
        .filter(is_here)
        .filter(|vm| ["running", "moving"].contains(&views::vm_state(db, vm)));
    let volumes = db.volumes.values().filter(|volume| volume.owner == Some(me));
    let volumes = volumes.map(|volume| (volume.id.0, Subject::Volume(volume.name.clone())));
    vms.map(|vm| (db.vm_id(vm), Subject::Vm(Box::new(vm.clone())))).chain(volumes).collect()
}

impl Recorder {
    pub(crate) fn run(self: &Arc<Self>, node: &Arc<dyn Backend>) -> ! {
        node.ledger().history.open(&node.config().state_dir);
        let (mut last_event, mut attached) = (None, BTreeMap::<Uuid, AttachedDisks>::new());
        loop {
            std::thread::sleep(SAMPLE_EVERY);
            let Ok((db, view)) = node.db().and_then(|db| Ok((db, node.view()?))) else { continue };
            let is_new =
                |at_unix_ms: u64| last_event.is_some() || at_unix_ms + REPLAYED_MS > view.now_unix_ms;
            for event in db.events.after(last_event.unwrap_or(0)).filter(|event| is_new(event.at_unix_ms)) {
                for (id, kind) in marks::of(&db, event, view.me, &node.config().mount_dir) {
                    self.store(&**node, id, Record::at(event.at_unix_ms).marked(kind));
                }
            }
            last_event = Some(db.events.next.saturating_sub(1));
            self.begin_round(node, &db, view.me);
            attached.retain(|id, _| db.volumes.values().any(|volume| volume.id.0 == *id));
            let middle_unix_ms = view.now_unix_ms.saturating_sub(SAMPLE_EVERY.as_secs() * 500);
            for volume in db.volumes.values() {
                let record = attached.entry(volume.id.0).or_default().sample(&volume.name, middle_unix_ms);
                record.into_iter().for_each(|record| self.store(&**node, volume.id.0, record));
            }
        }
    }

    fn begin_round(self: &Arc<Self>, node: &Arc<dyn Backend>, db: &ClusterDb, me: NodeId) {
        let (mut subjects, mut state) = (subjects(db, me), self.0.lock());
        state.last.retain(|id, _| subjects.contains_key(id));
        node.ledger().history.retain_current(|id| subjects.contains_key(id));
        // A query would wait for the move, and then delay its last steps.
        let is_moving =
            |subject: &Subject| matches!(subject, Subject::Vm(vm) if views::vm_state(db, vm) == "moving");
        subjects.retain(|id, subject| !state.in_progress.contains(id) && !is_moving(subject));
        let is_vm = |subject: &Subject| matches!(subject, Subject::Vm(_));
        if subjects.values().filter(|subject| is_vm(subject)).count() > VMS_PER_ROUND_MAX {
            let is_recent =
                |id: &Uuid| state.last.get(id).is_some_and(|(_, at)| at.elapsed() < SAMPLE_EVERY * 3 / 2);
            subjects.retain(|id, subject| !(is_vm(subject) && is_recent(id)));
        }
        state.queue = subjects;
        for _ in 0..WORKERS.min(state.queue.len()) {
            let (own, node) = (self.clone(), node.clone());
            let _next_round =
                std::thread::Builder::new().name("api-sample".into()).spawn(move || own.work(&*node));
        }
    }

    fn work(&self, node: &dyn Backend) {
        let mut state = self.0.lock();
        while let Some((id, subject)) = state.queue.pop_first() {
            state.in_progress.insert(id);
            let before = state.last.get(&id).cloned();
            let reading =
                parking_lot::MutexGuard::unlocked(&mut state, || self.sample(node, id, &subject, before));
            state.last.extend(reading.map(|reading| (id, (reading, Instant::now()))));
            state.in_progress.remove(&id);
        }
    }

    fn sample(
        &self,
        node: &dyn Backend,
        id: Uuid,
        subject: &Subject,
        before: Option<(Reading, Instant)>,
    ) -> Option<Reading> {
        let reading = read(node, id, subject)?;
        let now_unix_ms = node.view().ok()?.now_unix_ms;
        let record = match (&before, &reading) {
            (Some((Reading::Vm(_, old), _)), Reading::Vm(_, new)) => {
                deltas::of_vm(Some(old), new, now_unix_ms)
            }
            (_, Reading::Vm(_, new)) => deltas::of_vm(None, new, now_unix_ms),
            (Some((Reading::Volume(old), at)), Reading::Volume(new)) => deltas::of_volume(
                old,
                new,
                at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
                now_unix_ms,
            ),
            (_, Reading::Volume(_)) => None,
        };
        record.into_iter().for_each(|record| self.store(node, id, record));
        Some(reading)
    }

    fn store(&self, node: &dyn Backend, id: Uuid, record: Record) {
        let failure = node.ledger().history.add(id, record).err();
        let had_failed = std::mem::replace(&mut self.0.lock().has_failed, failure.is_some());
        if let Some(error) = failure.filter(|_| !had_failed) {
            tracing::warn!(%error, directory = %node.config().state_dir.display(), "cannot record the history of VMs and volumes");
        }
    }

    /// The last counters of this node's VMs, by name.
    pub(crate) fn counters(&self) -> BTreeMap<String, Arc<VmStats>> {
        let state = self.0.lock();
        let fresh = state.last.values().filter(|(_, at)| at.elapsed() < STALE);
        fresh
            .filter_map(|(last, _)| {
                if let Reading::Vm(name, stats) = last { Some((name.clone(), stats.clone())) } else { None }
            })
            .collect()
    }
}

fn read(node: &dyn Backend, id: Uuid, subject: &Subject) -> Option<Reading> {
    match subject {
        Subject::Volume(name) => {
            let Ok(Answer::State { rows }) = node.volume(&Request::State { volume: Some(name.clone()) })
            else {
                return None;
            };
            Some(Reading::Volume(Arc::new(rows)))
        }
        Subject::Vm(vm) => {
            let arguments = serde_json::json!({ "brief": true });
            let stats = node.call(&vm.name, Verb::Stats, arguments).ok();
            // A guest that is paused for its storage reports only its status.
            if stats.is_none() && matches!(Halt::of(vm, &node.guest_status(&vm.name)?), Some(Halt::Paused(_)))
            {
                node.mark(id, MarkKind::Pause);
            }
            Some(Reading::Vm(vm.name.clone(), Arc::new(stats?)))
        }
    }
}
