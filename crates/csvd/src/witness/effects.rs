//! Executes the effects of the arbitration: operations on the LUN in blocking threads, and the voter's start and stop.

use super::driver::{Message, Seat};
use super::lun::WitnessLun;
use crate::consensus::witness_voter::WitnessVoter;
use csv_cluster::db::Witness as Config;
use csv_cluster::witness::{Effect, Input, Op, Outcome};
use csv_raft::{BoxFuture, Gate, OpenStorage};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Concurrent operations on the LUN. Further ones fail, because the earlier ones hang.
const OPERATIONS_MAX: usize = 16;
/// For the previous voter to stop.
const ENDING_LIMIT: Duration = Duration::from_secs(10);

/// Has the reservation verified before each reply.
struct VerifyGate(Sender<Message>);

impl Gate for VerifyGate {
    fn verify(&self) -> BoxFuture<'_, bool> {
        let (answer, answered) = oneshot::channel();
        let asked = self.0.send(Message::Request(answer)).is_ok();
        Box::pin(async move { asked && answered.await.unwrap_or(false) })
    }
}

#[derive(Debug, Default)]
pub(super) struct Running {
    /// Read by the last `ReadState`, for the start that follows.
    pub(super) storage: Option<OpenStorage>,
    /// Number of the voter's start.
    pub(super) tenure: u64,
    ending: Option<JoinHandle<()>>,
    operations: Arc<AtomicUsize>,
}

/// An operation in progress.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn enter(count: &Arc<AtomicUsize>) -> Option<Counted> {
        let one = Counted(count.clone());
        (count.fetch_add(1, Ordering::AcqRel) < OPERATIONS_MAX).then_some(one)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Seat {
    pub(super) fn execute(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::ReadSlot { op } | Effect::ReadKeys { op } => {
                    self.operate(op, |lun| (lun.read_slot(), None));
                }
                Effect::Renew { op, counter } => {
                    self.operate(op, move |lun| (lun.renew(counter), None));
                }
                Effect::Verify { op } => self.operate(op, |lun| (lun.verify(), None)),
                Effect::ReadState { op } => self.operate(op, |lun| match lun.read_state() {
                    Ok(storage) => (Outcome::Ok, Some(storage)),
                    Err(error) => (Outcome::Failed(format!("{error:#}")), None),
                }),
                Effect::TakeOver { op, victim } => self.take_over(op, victim),
                Effect::StartVoter => self.start_voter(),
                Effect::StopVoter { reason } => {
                    self.stop_voter();
                    self.driver.node.event(
                        "",
                        "witness-lost",
                        format!("the disk witness is stopping on this node: {reason}"),
                    );
                }
                Effect::Answer { id } => self.answer(id, true),
                Effect::Deny { id } => self.answer(id, false),
                Effect::Release => self.release(),
                Effect::Lost { reason } => self.lost(reason),
            }
        }
    }

    fn answer(&mut self, id: u64, may: bool) {
        if let Some(waiting) = self.requests.remove(&id) {
            // The caller may have timed out.
            let _gone = waiting.send(may);
        }
    }

    /// Runs an operation where it may block; its end comes back as a message.
    fn operate(
        &mut self,
        op: Op,
        work: impl FnOnce(&WitnessLun) -> (Outcome, Option<OpenStorage>) + Send + 'static,
    ) {
        let (lun, messages) = (self.lun.clone(), self.driver.shared.messages.clone());
        let Some(counted) = Counted::enter(&self.running.operations) else {
            let outcome = Outcome::Failed("earlier operations are hung".to_owned());
            let _ended = messages.send(Message::Done { op, outcome, storage: None });
            return;
        };
        self.driver.node.runtime.spawn_blocking(move || {
            let (outcome, storage) = work(&lun);
            drop(counted);
            let _ended = messages.send(Message::Done { op, outcome, storage: storage.map(Box::new) });
        });
    }

    /// Waits until the previous voter can no longer write.
    fn take_over(&mut self, op: Op, victim: Option<u64>) {
        let Some(ending) = self.running.ending.take() else {
            self.operate(op, move |lun| (lun.take_over(victim), None));
            return;
        };
        let runtime = self.driver.node.runtime.clone();
        self.operate(op, move |lun| {
            if runtime.block_on(async { tokio::time::timeout(ENDING_LIMIT, ending).await }).is_err() {
                return (Outcome::Failed("the previous voter has not stopped".to_owned()), None);
            }
            (lun.take_over(victim), None)
        });
    }

    fn start_voter(&mut self) {
        let Some(storage) = self.running.storage.take() else {
            // Unreachable: the arbitration starts it only after a read.
            self.feed(Input::Yield);
            return;
        };
        for warning in &storage.warnings {
            tracing::warn!("{warning}");
        }
        self.running.tenure += 1;
        let tenure = self.running.tenure;
        let gate: Arc<dyn Gate> = Arc::new(VerifyGate(self.driver.shared.messages.clone()));
        let id = self.lun.id();
        let named = Arc::new(
            move |db: &csv_cluster::db::ClusterDb| matches!(&db.quorum.witness, Config::Disk { lun_id, .. } if *lun_id == id),
        );
        let start = WitnessVoter::start(storage, self.driver.transport.clone(), Some(gate), named);
        match self.driver.node.runtime.block_on(start) {
            Ok(voter) => {
                let (handle, messages) = (voter.handle().clone(), self.driver.shared.messages.clone());
                self.driver.slot.replace(Some(voter));
                self.driver.node.runtime.spawn(async move {
                    let stop = handle.fatal().await;
                    let _ended = messages.send(Message::VoterEnded { tenure, why: format!("{stop:?}") });
                });
                self.driver.node.event("", "witness-taken", "the disk witness runs here now".to_owned());
            }
            Err(error) => {
                self.failed(&format!("the witness's voter cannot be started: {error}"));
            }
        }
    }

    /// Afterwards no reply is sent, and no write begins.
    pub(super) fn stop_voter(&mut self) {
        let voter = self.driver.slot.replace(None);
        self.lun.revoke();
        if let Some(voter) = voter {
            let ending = async move { voter.handle().shutdown().await };
            self.running.ending = Some(self.driver.node.runtime.spawn(ending));
        }
    }

    /// Waits for the voter to stop, so that none of its writes meets another holder.
    fn release(&mut self) {
        let (lun, ending) = (self.lun.clone(), self.running.ending.take());
        let runtime = self.driver.node.runtime.clone();
        self.running.ending = Some(self.driver.node.runtime.spawn_blocking(move || {
            if let Some(ending) = ending {
                let _late = runtime.block_on(async { tokio::time::timeout(ENDING_LIMIT, ending).await });
            }
            if let Err(error) = lun.release() {
                tracing::info!("cannot release the witness LUN: {error:#}");
            }
        }));
    }

    pub(super) fn end(&mut self) {
        if let Some(ending) = self.running.ending.take() {
            let _late =
                self.driver.node.runtime.block_on(async { tokio::time::timeout(ENDING_LIMIT, ending).await });
        }
    }
}
