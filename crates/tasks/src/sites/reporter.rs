//! Sends the roster from the leader to each site that has replicas of its VMs, and stops the VMs that such a site has taken over.
//!
//! A roster and its reply are complete, so they can be lost or repeated. One that arrives late is corrected by the next.

use super::{map, roster};
use crate::config::guards;
use crate::config::schedule::IN_USE;
use crate::{Backend, Result};
use csv_api_client::model::{SiteRequest, SiteRoster, TakenVms};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::site_watch::{RENEW_EVERY_MS, Watch, watch_key};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_secs(1);
const REPEAT: Duration = Duration::from_millis(RENEW_EVERY_MS);
const RETRY: Duration = Duration::from_secs(5);
/// For the reports that a command waits for.
const URGENT_LIMIT_S: u32 = 10;
const COMMANDS_PER_COMMIT: usize = 64;

/// The last attempt for one site. Each has its own thread, so that one that hangs delays no other.
#[derive(Default)]
struct Attempt {
    roster: SiteRoster,
    next_at: Option<Instant>,
    thread: Option<JoinHandle<Result<Vec<SiteRequest>>>>,
    has_failed: bool,
}

/// What follows from one version of the database.
struct Duties {
    db: Arc<ClusterDb>,
    hosts: BTreeSet<String>,
    roster: SiteRoster,
}

/// `hand_over` gets the host and each of its requests, again with every reply until the request has ended. `saved` returns the
/// names of the VMs that have a saved state.
pub fn run(
    node: &Arc<dyn Backend>,
    saved: impl Fn(&ClusterDb) -> BTreeSet<String>,
    hand_over: impl Fn(&str, SiteRequest),
) -> ! {
    let (mut attempts, mut known) = (BTreeMap::<String, Attempt>::new(), None::<Duties>);
    loop {
        std::thread::sleep(POLL);
        let leads = node.load(&IN_USE).is_some()
            && node
                .status()
                .is_ok_and(|status| status.cut_off.is_none() && status.leader.as_ref() == Some(&status.node));
        let intact = || node.db().ok().filter(|db| node.check_records(db).is_ok());
        let Some((db, view)) = leads.then(intact).flatten().and_then(|db| Some((db, node.view().ok()?)))
        else {
            (attempts, known) = Default::default();
            continue;
        };
        known.take_if(|duties| !Arc::ptr_eq(&duties.db, &db));
        let Duties { db, hosts, roster } = &*known.get_or_insert_with(|| {
            let _retried =
                node.order_all(&db, guards::pruning(&db).into_iter().take(COMMANDS_PER_COMMIT).collect());
            let hosts = guards::hosts(&db);
            let mut roster =
                if hosts.is_empty() { SiteRoster::default() } else { roster::of(&db, view.now_unix_ms) };
            let saved = if hosts.is_empty() { BTreeSet::new() } else { saved(&db) };
            roster.vms.iter_mut().for_each(|vm| vm.is_saved = !vm.online && saved.contains(&vm.name));
            Duties { db, hosts, roster }
        });
        attempts.retain(|host, _| hosts.contains(host));
        for Watch { host, .. } in guards::watches(db).filter(|watch| !hosts.contains(&watch.host)) {
            take_leave(node, db, host);
        }
        for host in hosts {
            let attempt = attempts.entry(host.clone()).or_default();
            let watch = Watch::of(db, host).unwrap_or(Watch { host: host.clone(), ..Watch::default() });
            attempt.collect(&**node, host).into_iter().for_each(|request| hand_over(host, request));
            let renewed = watch.renewed(db, &view, attempt.has_failed);
            let _retried = renewed.map(|new| node.replace(db, &watch_key(db, host), &new));
            attempt.begin(node, &watch, roster);
        }
    }
}

/// Tells a site once that none of the VMs is left of which it has replicas.
fn take_leave(node: &Arc<dyn Backend>, db: &ClusterDb, host: String) {
    let (key, roster) = (watch_key(db, &host), SiteRoster { vms: Vec::new(), ..roster::of(db, 0) });
    // A new guard does not change the watch, but the next look adds that again.
    if node.order(key.remove()).is_ok() {
        let node = node.clone();
        let _only_once = std::thread::Builder::new()
            .name("roster".into())
            .spawn(move || exchange(&*node, &host, &roster, URGENT_LIMIT_S));
    }
}

/// Reports the VMs as `db` has them, for a command that must not return before that site knows.
pub fn report_now(node: &dyn Backend, host: &str, db: &ClusterDb) -> Result<()> {
    exchange(node, host, &roster::of(db, node.view()?.now_unix_ms), URGENT_LIMIT_S).map(drop)
}

/// Tells a site that this one no longer waits for it, so that a failover there needs consent.
pub fn report_unguarded(node: &dyn Backend, host: &str) -> Result<()> {
    let mut roster = roster::of(&*node.fresh_db()?, node.view()?.now_unix_ms);
    roster.vms.iter_mut().for_each(|vm| vm.is_unguarded = true);
    exchange(node, host, &roster, URGENT_LIMIT_S).map(drop)
}

/// The watch is renewed last, because that lets the remaining VMs start.
fn exchange(node: &dyn Backend, host: &str, roster: &SiteRoster, limit_s: u32) -> Result<Vec<SiteRequest>> {
    let sent_unix_ms = node.view()?.now_unix_ms;
    let reply: TakenVms = super::post(node, (host, "/v1/site-rosters"), roster, limit_s)?;
    let db = node.fresh_db()?;
    roster::taken(&reply, host).iter().try_for_each(|(id, lost)| super::give_up(node, *id, lost))?;
    let map = reply
        .cluster
        .parse::<uuid::Uuid>()
        .ok()
        .and_then(|id| node.to_store(&map::OF_PEERS.key(id), &reply.map));
    let view = node.view()?;
    let renewed =
        Watch::of(&db, host).and_then(|old| old.answered(&db, &view, sent_unix_ms, reply.is_taking_over));
    let renewal = renewed.and_then(|new| node.to_store(&watch_key(&db, host), &new));
    node.order_all(&db, map.into_iter().chain(renewal).collect()).map(|_| reply.requests)
}

impl Attempt {
    /// The requests in the reply, if the attempt has just ended.
    fn collect(&mut self, node: &dyn Backend, host: &str) -> Vec<SiteRequest> {
        let Some(Ok(outcome)) = self.thread.take_if(|thread| thread.is_finished()).map(JoinHandle::join)
        else {
            return Vec::new();
        };
        if let (Err(problem), false) = (&outcome, self.has_failed) {
            let text = format!(
                "the states of the VMs were not sent to {host}, and will be retried: {}",
                problem.detail
            );
            node.event("snapshot-failed", text);
        }
        self.has_failed = outcome.is_err();
        self.next_at = self.next_at.filter(|_| !self.has_failed).or(Some(Instant::now() + RETRY));
        outcome.unwrap_or_default()
    }

    fn begin(&mut self, node: &Arc<dyn Backend>, watch: &Watch, roster: &SiteRoster) {
        let has_news = !self.has_failed && (self.roster != *roster || watch.is_holding);
        if self.thread.is_some() || !has_news && self.next_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        self.roster.clone_from(roster);
        let (node, host, roster) = (node.clone(), watch.host.clone(), roster.clone());
        self.next_at = Some(Instant::now() + REPEAT - POLL);
        self.thread = std::thread::Builder::new()
            .name("roster".into())
            .spawn(move || exchange(&*node, &host, &roster, crate::node::worker::SHORT_LIMIT_S))
            .ok();
    }
}
