//! Brings into the database what the driver sees: states of groups and resources, and that a group was released.
//!
//! Compared, not queued: whatever is not in the database yet is proposed; what was proposed a moment ago is given time to
//! arrive. Refusals need nothing: the group has another owner by then, and the driver sees that.

use super::Observed;
use crate::engine::Engine;
use csv_cluster::db::{Command, Group, GroupState, ResourceState, ResourceStatus};
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// A proposal that has not arrived in the database after so long is repeated.
const AGAIN: Duration = Duration::from_secs(1);
/// Resources in one command.
const BATCH: usize = 32;

/// What was proposed last, of one group.
type Sent = BTreeMap<String, (Observed, Instant)>;

/// The loop.
pub(super) async fn tell_groups(engine: Arc<Engine>) {
    let mut sent = Sent::new();
    while !engine.is_stopping() {
        let told = engine.groups.told.lock().clone();
        sent.retain(|group, _| told.contains_key(group));
        if engine.quorum.cut_off().is_none() {
            for (name, told) in told {
                tell_group(&engine, &name, told, &mut sent).await;
            }
        }
        let _news = tokio::time::timeout(AGAIN, engine.groups.tell.notified()).await;
    }
}

async fn tell_group(engine: &Engine, name: &str, told: Observed, sent: &mut Sent) {
    if sent.get(name).is_some_and(|(last, at)| *last == told && at.elapsed() < AGAIN) {
        return;
    }
    let commands = {
        let db = engine.db.read();
        let Some(group) = db.groups.get(name) else { return };
        if group.owner != Some(engine.me()) || group.generation != told.generation {
            return;
        }
        let news: BTreeMap<String, ResourceStatus> = told
            .resources
            .iter()
            .filter(|(name, status)| db.resources.get(*name).is_some_and(|known| known.status != **status))
            .map(|(name, status)| (name.clone(), status.clone()))
            .collect();
        status_commands(engine.me(), group, &told, news)
    };
    if commands.is_empty() {
        return;
    }
    // Whoever waits for a stop also learns what has happened during it, such as a forced power-off.
    if told.released || told.resources.values().any(|status| status.state == ResourceState::Offline) {
        engine.forwarder.forward().await;
    }
    for command in commands {
        if let Err(error) = engine.proposer.propose(command, PROPOSE_LIMIT).await {
            tracing::debug!(group = name, %error, "the state of a group could not be told");
            return;
        }
    }
    sent.insert(name.to_owned(), (told, Instant::now()));
}

fn status_commands(
    node: NodeId,
    group: &Group,
    told: &Observed,
    news: BTreeMap<String, ResourceStatus>,
) -> Vec<Command> {
    let moving = matches!(group.state, GroupState::Releasing { .. });
    let state = (!moving && group.state != told.state).then(|| told.state.clone());
    let status = |state, resources| Command::GroupStatus {
        name: group.name.clone(),
        generation: told.generation,
        node,
        state,
        resources,
    };
    let news: Vec<(String, ResourceStatus)> = news.into_iter().collect();
    let mut parts = news.chunks(BATCH).map(|part| part.iter().cloned().collect::<BTreeMap<_, _>>());
    // The group's state goes with the last resources, so whoever waits for one of them finds the other up to date.
    let last = parts.next_back();
    let mut commands: Vec<Command> = parts.map(|part| status(None, part)).collect();
    if last.is_some() || state.is_some() {
        commands.push(status(state, last.unwrap_or_default()));
    }
    if moving && told.released {
        let (name, generation) = (group.name.clone(), told.generation);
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
            let told = Observed { generation: 1, state, resources: BTreeMap::new(), released: false };
            let news = (0..count).map(|number| (number.to_string(), ResourceStatus::default())).collect();
            Vec::from_iter(status_commands(NodeId(1), &group, &told, news).into_iter().map(|command| {
                let Command::GroupStatus { state, resources, .. } = command else { panic!("{command:?}") };
                (state.is_some(), resources.len())
            }))
        };
        assert_eq!(sent(GroupState::Online, 0), [(true, 0)]);
        assert_eq!(sent(GroupState::Online, 1), [(true, 1)]);
        assert_eq!(sent(GroupState::Online, BATCH + 1), [(false, BATCH), (true, 1)]);
        assert_eq!(sent(GroupState::Pending, 1), [(false, 1)]);
        assert_eq!(sent(GroupState::Pending, 0), []);
    }
}
