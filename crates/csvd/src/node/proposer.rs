//! How a part changes the database. Any command may be repeated, because the database refuses what is out of date.

use super::LocalNode;
use csv_cluster::db::{Applied, ClusterDb, Command, Refused};
use csv_net::async_trait;
use csv_types::NodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Between attempts while there is no leader.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// For a mark to be committed, and again for it to be applied here.
const MARK_LIMIT: Duration = Duration::from_secs(3);

/// Why a command was not applied, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failed {
    /// Nothing happened.
    #[error("{0}")]
    Refused(Refused),
    /// It may have happened.
    #[error(
        "it is not known whether the request was applied: {0}; check with `csvctl cluster status` and retry if necessary"
    )]
    Unknown(String),
    /// Nothing happened.
    #[error("{0}")]
    NoLeader(String),
}

/// The log behind the database: Raft, or in tests a function call.
#[async_trait]
pub(crate) trait ReplicatedLog: std::fmt::Debug + Send + Sync {
    /// Submits a command, and waits for its outcome.
    async fn propose(&self, command: Command, limit: Duration) -> Result<Applied, Failed>;
    /// The cluster's time (Unix ms), see [`csv_cluster::clock`].
    fn cluster_ms(&self) -> u64;
}

#[derive(Debug, Clone)]
pub(crate) struct Proposer {
    node: LocalNode,
    log: Arc<dyn ReplicatedLog>,
    /// The last result of [`Proposer::next_mark`].
    mark: Arc<AtomicU64>,
}

impl Proposer {
    pub(crate) fn new(node: LocalNode, log: Arc<dyn ReplicatedLog>) -> Proposer {
        Proposer { node, log, mark: Arc::default() }
    }

    pub(crate) fn cluster_ms(&self) -> u64 {
        self.log.cluster_ms()
    }

    pub(crate) async fn propose(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        self.log.propose(command, limit).await
    }

    /// For threads outside the runtime.
    pub(crate) fn propose_blocking(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        self.node.runtime.block_on(self.propose(command, limit))
    }

    /// A number above all earlier ones, including those of previous csvd processes.
    pub(crate) fn next_mark(&self) -> u64 {
        // A wall clock may have been set back since.
        let known = self.node.db.read().properties.get(&mark_key(self.node.me())).map_or(0, |at| mark_of(at));
        let least = self.node.clock.unix_ms().max(known + 1);
        let next = |mark: u64| Some((mark + 1).max(least));
        let before = self.mark.fetch_update(Ordering::AcqRel, Ordering::Acquire, next).unwrap_or(least);
        (before + 1).max(least)
    }

    /// Repeats the command while its outcome is unknown, as after a change of leader. For commands that no loop would repeat.
    pub(crate) async fn insist(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        repeat_while_unknown(limit, |left| self.propose(command.clone(), left)).await
    }

    pub(crate) async fn comes_back(&self, mark: u64) -> bool {
        self.comes_back_as(&format!("awake.{}", self.node.me().0), mark).await
    }

    /// Returns true once this node has applied everything that was committed before the call.
    pub(crate) async fn catch_up(&self) -> bool {
        self.comes_back_as(&format!("groups.{}", self.node.me().0), self.next_mark()).await
    }

    /// Returns true once this mark, or a later one, has been committed under `key` and applied here.
    async fn comes_back_as(&self, key: &str, mark: u64) -> bool {
        let command = Command::Property { key: key.to_owned(), value: Some(mark.to_string()) };
        let is_older = |value: &String| value.parse::<u64>().is_ok_and(|value| value < mark);
        let is_applied = |db: &ClusterDb| !db.properties.get(key).is_none_or(is_older);
        self.propose(command, MARK_LIMIT).await.is_ok()
            && self.node.db.wait_until(MARK_LIMIT, is_applied).await
    }
}

/// The property in which a node's registrations are marked.
pub(crate) fn mark_key(node: NodeId) -> String {
    format!("registered.{}", node.0)
}

/// The mark in such a property, which follows the incarnation.
pub(crate) fn mark_of(value: &str) -> u64 {
    value.split_whitespace().nth(1).and_then(|mark| mark.parse().ok()).unwrap_or(0)
}

/// Calls `attempt`, with the time that is left, until its outcome is known or `limit` has passed.
async fn repeat_while_unknown<F: Future<Output = Result<Applied, Failed>>>(
    limit: Duration,
    mut attempt: impl FnMut(Duration) -> F,
) -> Result<Applied, Failed> {
    let deadline = Instant::now() + limit;
    let mut unknown = None;
    loop {
        match attempt(deadline.saturating_duration_since(Instant::now())).await {
            Err(error @ Failed::Unknown(_)) if Instant::now() + RETRY_PAUSE < deadline => {
                unknown = Some(error);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            // `NoLeader` promises that nothing happened, but an earlier attempt may have been applied.
            Err(error @ Failed::NoLeader(_)) => return Err(unknown.unwrap_or(error)),
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn repeated(outcomes: &[Result<Applied, Failed>]) -> Result<Applied, Failed> {
        let mut outcomes = outcomes.iter().cloned();
        repeat_while_unknown(Duration::from_secs(600), |_| std::future::ready(outcomes.next().unwrap())).await
    }

    #[tokio::test]
    async fn a_command_is_repeated_after_a_change_of_leader() {
        let unknown = || Err(Failed::Unknown("new leader".into()));
        let no_leader = || Err(Failed::NoLeader("no quorum".into()));
        assert_eq!(repeated(&[unknown(), unknown(), Ok(Applied::Unchanged)]).await, Ok(Applied::Unchanged));
        assert_eq!(repeated(&[no_leader()]).await, no_leader());
        assert_eq!(repeated(&[unknown(), no_leader()]).await, unknown());
    }
}
