//! What the leader does for all: verdicts on nodes, the plans for volumes and groups, who votes. As csvd's `manager.rs`.

use super::{Csvd, Machine};
use crate::event::Ctx;
use crate::raft_model::Payload;
use csv_cluster::db::Command;
use csv_cluster::failover::{View, plan};
use csv_cluster::groups::manager::{self, GroupView};
use csv_cluster::membership::{Input, Observer, verdicts};
use csv_cluster::quorum::{VoterId, awaited_voters, patient_voters};
use csv_types::NodeId;
use std::collections::BTreeSet;
use std::rc::Rc;

const WAIT_MS: u64 = 3_000;
const ACK_AGE_MS_MAX: u64 = 2_000;
const LAG_MAX: usize = 500;
/// A leader that has not reached a majority for longer does not act.
const QUORUM_AGE_MS_MAX: u64 = 1_500;

impl Csvd {
    pub(super) fn manage(&mut self, ctx: &mut Ctx<'_>, machine: &Machine) {
        let now = ctx.mono_ms();
        let quorum = self.raft.quorum_age_ms(now).is_some_and(|age| age <= QUORUM_AGE_MS_MAX);
        if !self.raft.leads() || !quorum || !self.db.initialised() {
            self.managing.0.clear();
            self.quorum_since_ms = None;
            return;
        }
        let quorum_for_ms = now.saturating_sub(*self.quorum_since_ms.get_or_insert(now));
        let applied = self.applied;
        self.managing.0.retain(|index| *index > applied);
        if !self.managing.0.is_empty() && now < self.managing.1 {
            return;
        }
        self.clock.lead(&self.db, ctx.clock.unix_ms(ctx.now_ms), now);
        let now_unix_ms = self.cluster_ms(ctx);
        let incarnation = machine.incarnation.unwrap_or(0);
        let of_nodes = self.raft.ack_ages_ms(now).into_iter().filter(|(id, _)| VoterId(*id).node().is_some());
        if let Some(age_ms) = of_nodes.map(|(_, age_ms)| age_ms).min() {
            self.heartbeat(ctx, &Input::Acknowledged { age_ms, at_ms: now });
        }
        let observer = Observer { me: self.me, incarnation, now_unix_ms };
        let mut commands = verdicts(&self.db, &self.heartbeats, observer);
        if commands.is_empty() {
            let mut reports = self.reports.clone();
            reports.insert(self.me, self.own_report(machine));
            let view = GroupView {
                now_unix_ms,
                wall_unix_ms: ctx.clock.unix_ms(ctx.now_ms),
                utc_offset_min: 0,
                quorum_age_ms: None,
                alone_ms: None,
                led_ms: Some(quorum_for_ms),
                me: self.me,
                reports: reports.clone(),
            };
            commands = plan(&self.db, &View { now_unix_ms, me: self.me, reports });
            commands.extend(manager::plan(&self.db, &view));
            let (voters, index) = self.raft.voters();
            if commands.is_empty() && index <= self.applied {
                let voters = voters.into_iter().map(VoterId).collect();
                commands.extend(csv_cluster::stop::plan(&self.db, &view.reports, &voters, now_unix_ms));
            }
        }
        // csvd waits for a dismissal before it changes the voters.
        let dismisses = matches!(commands[..], [Command::NodesDismiss { .. }]);
        self.lead(ctx, commands);
        if !dismisses {
            self.keep_voters(ctx, quorum_for_ms);
        }
        self.managing.1 = now + WAIT_MS;
    }

    fn lead(&mut self, ctx: &mut Ctx<'_>, commands: Vec<Command>) {
        for command in commands {
            ctx.note(format!("leader {}: {command:?}", self.me));
            let envelope = Rc::new(command.by(self.me, self.cluster_ms(ctx)));
            let index = self.raft.propose(Payload::Command(envelope, None)).map(|(index, _)| index);
            self.managing.0.extend(index);
        }
        self.raft.tick(ctx.mono_ms(), ctx.rng);
    }

    /// An administrator's command, given on this node; only a leader takes it.
    pub fn admin(&mut self, ctx: &mut Ctx<'_>, command: Command) -> bool {
        let leads = self.raft.leads();
        if leads {
            self.lead(ctx, vec![command]);
        }
        leads
    }

    fn keep_voters(&mut self, ctx: &mut Ctx<'_>, quorum_for_ms: u64) {
        let now = ctx.mono_ms();
        let answering = self.raft.answering(now, ACK_AGE_MS_MAX, LAG_MAX);
        let heard = self.heartbeats.heard();
        let current: BTreeSet<VoterId> = self.raft.voters().0.into_iter().map(VoterId).collect();
        // Who votes already may be slow for a while.
        let slow = self.raft.answering(now, self.db.settings.contact_limit_ms(), usize::MAX);
        let can = |node: &NodeId| {
            let id = u64::from(node.0);
            answering.contains(&id) || (current.contains(&VoterId(id)) && slow.contains(&id))
        };
        let mut able: BTreeSet<NodeId> = heard.into_iter().filter(can).collect();
        able.insert(self.me);
        let witness = answering.contains(&VoterId::WITNESS.0);
        let ages_ms = self.raft.ack_ages_ms(now);
        let awaited =
            awaited_voters(&self.db, &current, |voter| ages_ms.get(&voter.0).copied(), quorum_for_ms);
        let decision = patient_voters(&self.db, &able, &current, witness, &awaited);
        if decision.voters != current {
            let voters = decision.voters.iter().map(|voter| voter.0).collect();
            if self.raft.change_voters(voters) {
                ctx.note(format!("leader {}: voters {:?}: {}", self.me, decision.voters, decision.reason));
            }
        }
    }
}
