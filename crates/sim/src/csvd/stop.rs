//! The graceful stop of a node. As csvd's `stop.rs` and `Daemon::stop`.

use super::{Csvd, Machine};
use crate::event::{Action, Ctx};
use csv_cluster::db::{Command, Node, StopStage};
use csv_cluster::stop::{Local, Next, Stop};

const GOODBYE_MS: u64 = 3_000;
const UNMOUNT_MS: u64 = 60_000;
const LINGER_MS: u64 = 1_500;

#[derive(Debug)]
pub(super) enum Stopping {
    Groups(Stop),
    /// What is left goes offline.
    Finishing,
    Release(Stop),
    /// Its volumes have ended, at that time.
    Goodbye(u64),
    /// It exits at that time.
    Lingering(u64),
}

impl Csvd {
    pub fn begin_stop(&mut self) {
        self.stopping.get_or_insert_with(|| Stopping::Groups(Stop::default()));
    }

    /// Whether no leader has confirmed this node's contact lately.
    #[must_use]
    pub fn has_no_leader(&self, now_ms: u64) -> bool {
        let limit_ms = csv_cluster::timers::Timers::of(&self.db).self_fence_ms;
        self.last_contact_ms.is_none_or(|at_ms| now_ms + 5 * super::WATCH_MS >= at_ms + limit_ms)
    }

    pub(super) fn has_volumes(&self) -> bool {
        !matches!(self.stopping, Some(Stopping::Goodbye(_) | Stopping::Lingering(_)))
    }

    pub(super) fn drive_stop(&mut self, ctx: &mut Ctx<'_>, machine: &Machine) {
        let (me, incarnation, now_ms) = (self.me, machine.incarnation.unwrap_or(0), ctx.mono_ms());
        let has_quorum = self.cut_off.is_none();
        let own = self.db.nodes.get(&me).filter(|node| node.incarnation == incarnation);
        let (stands, is_with_all) =
            (own.is_some_and(Node::stands), own.is_some_and(|node| node.stops_with_all));
        if has_quorum
            && stands
            && (is_with_all || own.is_some_and(|node| node.stop_stage != StopStage::Working))
        {
            self.begin_stop();
        }
        let local = Local { me, incarnation, has_quorum, has_resources: self.groups.has_resources(), now_ms };
        let next = match &mut self.stopping {
            None => return,
            Some(Stopping::Groups(stop)) => stop.groups(&self.db, local),
            Some(Stopping::Finishing) if local.has_resources => Next::Wait,
            Some(Stopping::Finishing) => Next::Done,
            Some(Stopping::Release(_)) if ctx.bugs.stops_without_dismissal => Next::Done,
            Some(Stopping::Release(stop)) => stop.release(&self.db, local),
            Some(Stopping::Goodbye(since_ms)) if stands && now_ms < *since_ms + GOODBYE_MS => {
                Next::Propose(Box::new(Command::NodeDown {
                    node: me,
                    incarnation,
                    reason: String::new(),
                    planned: true,
                }))
            }
            Some(Stopping::Goodbye(since_ms)) => {
                let are_stopping = self.db.nodes.values().any(|node| node.stops_with_all && node.stands());
                let waits =
                    !stands && is_with_all && are_stopping && has_quorum && now_ms < *since_ms + UNMOUNT_MS;
                if waits { Next::Wait } else { Next::Done }
            }
            Some(Stopping::Lingering(until_ms)) => {
                return ctx.out.extend((now_ms >= *until_ms).then_some(Action::PowerOff));
            }
        };
        match next {
            Next::Propose(command)
                if self.pending.values().all(|pending| pending.envelope.command != *command) =>
            {
                self.propose(ctx, *command);
            }
            Next::Propose(_) | Next::Wait => {}
            Next::Done | Next::GiveUp => self.next_stage(ctx, is_with_all),
        }
    }

    fn next_stage(&mut self, ctx: &mut Ctx<'_>, is_with_all: bool) {
        self.groups.is_finishing = true;
        self.stopping = self.stopping.take().map(|stage| match stage {
            Stopping::Groups(_) => Stopping::Finishing,
            Stopping::Finishing => Stopping::Release(Stop::default()),
            Stopping::Release(_) => {
                ctx.out.push(Action::EndVolumes);
                Stopping::Goodbye(ctx.mono_ms())
            }
            Stopping::Goodbye(_) | Stopping::Lingering(_) => {
                Stopping::Lingering(ctx.mono_ms() + if is_with_all { LINGER_MS } else { 0 })
            }
        });
        ctx.note(format!("{} stops: {:?}", self.me, self.stopping));
    }
}
