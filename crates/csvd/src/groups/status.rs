//! Proposes the differences between what the driver sees and the database: states of groups and resources, and releases.
//!
//! A recent proposal gets time to arrive. A refusal needs no handling: the group then has another owner, which the driver sees.

use super::{Groups, Observed};
use crate::node::{EventForwarder, LocalNode, Proposer};
use csv_cluster::db::{Command, Group, GroupState, ResourceState, ResourceStatus};
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_secs(1);
const BATCH: usize = 32;

pub(super) struct Publisher {
    pub(super) node: LocalNode,
    pub(super) proposer: Proposer,
    pub(super) groups: Arc<Groups>,
    pub(super) forwarder: Arc<EventForwarder>,
    /// What was proposed last for each group, and when.
    pub(super) sent: BTreeMap<String, (Observed, Instant)>,
}

impl Publisher {
    pub(super) async fn run(mut self) {
        while !self.node.is_stopping() {
            self.publish().await;
            let _changed = tokio::time::timeout(AGAIN, self.groups.observed_changed.notified()).await;
        }
    }

    pub(super) async fn publish(&mut self) {
        let observed = self.groups.observed.lock().clone();
        self.sent.retain(|group, _| observed.contains_key(group));
        if self.node.quorum.cut_off().is_none() {
            for (name, observed) in observed {
                self.publish_group(&name, observed).await;
            }
        }
    }

    async fn publish_group(&mut self, name: &str, observed: Observed) {
        if self
            .sent
            .get(name)
            .is_some_and(|(last, at)| *last == observed && self.node.clock.since(*at) < AGAIN)
        {
            return;
        }
        let commands = {
            let db = self.node.db.read();
            let Some(group) = db.groups.get(name) else { return };
            if group.owner != Some(self.node.me()) || group.generation != observed.generation {
                return;
            }
            let changed: BTreeMap<String, ResourceStatus> = observed
                .resources
                .iter()
                .filter(|(name, status)| {
                    db.resources.get(*name).is_some_and(|known| known.status != **status)
                })
                .map(|(name, status)| (name.clone(), status.clone()))
                .collect();
            status_commands(self.node.me(), group, &observed, changed)
        };
        if commands.is_empty() {
            return;
        }
        // Whoever waits for a stop also learns what has happened during it, such as a forced power-off.
        if observed.released
            || observed.resources.values().any(|status| status.state == ResourceState::Offline)
        {
            self.forwarder.forward().await;
        }
        for command in commands {
            if let Err(error) = self.proposer.propose(command, PROPOSE_LIMIT).await {
                tracing::debug!(group = name, %error, "the state of a group could not be told");
                return;
            }
        }
        self.sent.insert(name.to_owned(), (observed, self.node.clock.now()));
    }
}

fn status_commands(
    node: NodeId,
    group: &Group,
    observed: &Observed,
    changed: BTreeMap<String, ResourceStatus>,
) -> Vec<Command> {
    let moving = matches!(group.state, GroupState::Releasing { .. });
    let state = (!moving && group.state != observed.state).then(|| observed.state.clone());
    let status = |state, resources| Command::GroupStatus {
        name: group.name.clone(),
        generation: observed.generation,
        node,
        state,
        resources,
    };
    let changed: Vec<(String, ResourceStatus)> = changed.into_iter().collect();
    let mut parts = changed.chunks(BATCH).map(|part| part.iter().cloned().collect::<BTreeMap<_, _>>());
    // The group's state goes with the last resources, so whoever waits for one of them finds the other up to date.
    let last = parts.next_back();
    let mut commands: Vec<Command> = parts.map(|part| status(None, part)).collect();
    if last.is_some() || state.is_some() {
        commands.push(status(state, last.unwrap_or_default()));
    }
    if moving && observed.released {
        let (name, generation) = (group.name.clone(), observed.generation);
        commands.push(Command::GroupReleased { name, generation, node });
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::GroupPolicy;

    #[test]
    fn a_group_changes_its_state_in_one_command_with_its_last_resources() {
        let group = Group { state: GroupState::Pending, ..Group::new("g", GroupPolicy::default(), 0) };
        let sent = |state, count: usize| {
            let observed = Observed { generation: 1, state, resources: BTreeMap::new(), released: false };
            let changed = (0..count).map(|number| (number.to_string(), ResourceStatus::default())).collect();
            Vec::from_iter(status_commands(NodeId(1), &group, &observed, changed).into_iter().map(
                |command| {
                    let Command::GroupStatus { state, resources, .. } = command else {
                        panic!("{command:?}")
                    };
                    (state.is_some(), resources.len())
                },
            ))
        };
        assert_eq!(sent(GroupState::Online, 0), [(true, 0)]);
        assert_eq!(sent(GroupState::Online, 1), [(true, 1)]);
        assert_eq!(sent(GroupState::Online, BATCH + 1), [(false, BATCH), (true, 1)]);
        assert_eq!(sent(GroupState::Pending, 1), [(false, 1)]);
        assert_eq!(sent(GroupState::Pending, 0), []);
    }
}
