//! A voter that was made the only one by force, and one of before that had decided something alone.

use super::{ATTEMPT, Cluster, PATIENCE, Place, node};
use crate::error::Stop;
use crate::metrics::Role;
use crate::storage::force::sole_voter;
use crate::transport::Rpc;
use crate::types::{Identity, Vote, VoterId};
use crate::wire;
use openraft::raft::AppendEntriesRequest;
use std::collections::BTreeSet;
use std::path::Path;

async fn stop(cluster: &Cluster, id: VoterId) {
    let handle = cluster.net.running.lock().remove(&id).unwrap();
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_voter_leads_alone_and_what_was_given_up_is_noticed() {
    let dirs = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new();
    let path = |id: VoterId| dirs.path().join(id.to_string());
    cluster.create(1, Place::Directory(path(1)));
    cluster.start(1).await;
    cluster.initialize().await;
    cluster.create(2, Place::Directory(path(2)));
    cluster.start(2).await;
    cluster.leader().await.add_learner(2, node(2), PATIENCE).await.unwrap();
    cluster.propose(b"both know this").await;
    cluster.caught_up(2).await;
    stop(&cluster, 2).await;
    cluster.propose(b"only one knows this").await;
    stop(&cluster, 1).await;

    force(&cluster, &path(2), 2);
    cluster.start(2).await;
    let forced = cluster.leader().await;
    assert_eq!(forced.metrics().voters, [BTreeSet::from([2])]);
    cluster.propose(b"the forced one knows this").await;
    let known: [&[u8]; 3] = [b"both know this", b"forced", b"the forced one knows this"];
    assert_eq!(cluster.machines[&2].list(), known);

    // The one of before is a majority of its own membership; when the two meet, it stops.
    cluster.start(1).await;
    let former = cluster.handle(1);
    let fatal = async {
        loop {
            let forced = cluster.handle(2);
            if forced.metrics().role == Role::Leader && !forced.metrics().nodes.contains_key(&1) {
                // Refused while it is elected anew, because of the other one's term.
                let _again = forced.add_learner(1, node(1), ATTEMPT).await;
            }
            if let Ok(stop) = tokio::time::timeout(ATTEMPT, former.fatal()).await {
                return stop;
            }
        }
    };
    let stop = tokio::time::timeout(PATIENCE, fatal).await.expect("it notices");
    assert!(matches!(&stop, Stop::Fatal(why) if why.contains("cluster rejoin")), "{stop:?}");
}

/// Voter 1 gets an empty message from 2 as the leader of that term.
async fn heartbeat_to_former(cluster: &Cluster, term: u64) {
    let vote = Vote::new_committed(term, 2);
    let append = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let payload = wire::encode_append(Identity { cluster: cluster.id, voter: 2 }, 1, &append);
    cluster.handle(1).serve(Rpc::Append, &payload).await.unwrap();
}

/// Voter 1 is the only voter and 2 a learner. 1 goes on alone in a later term, then 2 is started by force.
async fn diverged(cluster: &mut Cluster, dirs: &Path) {
    let path = |id: VoterId| dirs.join(id.to_string());
    cluster.create(1, Place::Directory(path(1)));
    cluster.start(1).await;
    cluster.initialize().await;
    cluster.create(2, Place::Directory(path(2)));
    cluster.start(2).await;
    cluster.leader().await.add_learner(2, node(2), PATIENCE).await.unwrap();
    cluster.caught_up(2).await;
    stop(cluster, 2).await;
    let former = cluster.handle(1);
    heartbeat_to_former(cluster, 10).await;
    former.wait_for(PATIENCE, |m| m.term > 10 && m.role == Role::Leader).await.unwrap();
    for _ in 0..3 {
        cluster.propose(b"only the former voter knows this").await;
    }
    stop(cluster, 1).await;
    force(cluster, &path(2), 2);
    cluster.start(2).await;
    cluster.propose(b"the forced one knows this").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_voter_with_a_later_term_does_not_stop_the_forced_one() {
    let dirs = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new();
    diverged(&mut cluster, dirs.path()).await;
    let forced = cluster.handle(2);
    let term = forced.metrics().term;

    // The former voter leads its own membership and replicates to 2, which has not heard of it yet.
    cluster.start(1).await;
    let former = cluster.handle(1);
    former.wait_for(PATIENCE, |m| m.role == Role::Leader).await.unwrap();
    former.propose(b"the former voter goes on", PATIENCE).await.unwrap();
    assert!(tokio::time::timeout(ATTEMPT, forced.fatal()).await.is_err(), "{:?}", forced.failure());

    forced.add_learner(1, node(1), PATIENCE).await.unwrap();
    let stop = tokio::time::timeout(PATIENCE, former.fatal()).await.expect("it notices");
    assert!(matches!(&stop, Stop::Fatal(why) if why.contains("cluster rejoin")), "{stop:?}");
    forced.propose(b"the forced one goes on", PATIENCE).await.unwrap();
    assert_eq!(forced.metrics().term, term, "it was never deposed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_voter_does_not_campaign_in_the_new_era_with_its_old_log() {
    let dirs = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new();
    diverged(&mut cluster, dirs.path()).await;
    let term = cluster.handle(2).metrics().term;
    stop(&cluster, 2).await;

    // One message of the forced leader arrives, and shows no contradiction yet.
    cluster.start(1).await;
    heartbeat_to_former(&cluster, term).await;
    for restart in [false, true] {
        if restart {
            stop(&cluster, 1).await;
            cluster.start(1).await;
        }
        let campaigned = cluster.handle(1).wait_for(ATTEMPT / 2, |m| m.term > term).await;
        assert!(campaigned.is_err(), "{campaigned:?}");
    }
}

fn force(cluster: &Cluster, path: &Path, id: VoterId) {
    let me = Identity { cluster: cluster.id, voter: id };
    let foreign = Identity { voter: id + 1, ..me };
    assert!(sole_voter(path, foreign, node(id), b"forced", 0).is_err(), "not another's");
    sole_voter(path, me, node(id), b"forced", 0).unwrap();
}
