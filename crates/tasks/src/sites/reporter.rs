//! Sends the roster from the leader to each site that has replicas of its VMs, and stops the VMs that such a site has taken over.
//!
//! A roster and its reply are complete, so they can be lost or repeated. One that arrives late is corrected by the next.

use super::records::Lost;
use super::roster;
use crate::snapshots::schedule::{IN_USE_KEY, Plan, load};
use crate::worker::SHORT_LIMIT_S;
use crate::{Backend, Result};
use csv_api_client::model::{SiteRoster, TakenVms};
use csv_cluster::db::{ClusterDb, Command, FLEET_LEVEL};
use csv_cluster::groups::site_watch::{
    self, GUARD_KEY, RENEW_EVERY_MS, WATCH_KEY, Watch, guard_key, watch_key,
};
use csv_file_helper::replication::Destination;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_secs(1);
const REPEAT: Duration = Duration::from_millis(RENEW_EVERY_MS);
const RETRY: Duration = Duration::from_secs(5);
const COMMANDS_PER_COMMIT: usize = 64;

/// The last attempt for one site. Each has its own thread, so that one that hangs delays no other.
#[derive(Default)]
struct Attempt {
    roster: SiteRoster,
    next_at: Option<Instant>,
    thread: Option<JoinHandle<Result<()>>>,
    has_failed: bool,
}

/// What follows from one version of the database.
struct Duties {
    db: Arc<ClusterDb>,
    hosts: BTreeSet<String>,
    roster: SiteRoster,
    /// Make the records of the guards and watches match the schedules.
    commands: Vec<Command>,
}

/// The host to which a schedule replicates VMs.
fn second_site(plan: &Plan) -> Option<String> {
    let spec = &plan.definition.spec;
    let to = spec.replicate_to.as_ref().filter(|_| spec.vm.is_some() || spec.has_members())?;
    to.parse::<Destination>().ok()?.host
}

/// The command that guards a VM before its first replica is sent. This site may be lost before the leader's next look.
pub(crate) fn guarding(db: &ClusterDb, member: &Plan) -> Option<Command> {
    let key = guard_key(member.definition.vm_id.filter(|_| db.feature_level >= FLEET_LEVEL)?);
    let mut hosts: BTreeSet<String> = load(db, &key).unwrap_or_default();
    hosts
        .insert(second_site(member)?)
        .then(|| Command::Property { key, value: serde_json::to_string(&hosts).ok() })
}

impl Duties {
    fn of(db: Arc<ClusterDb>) -> Duties {
        let (mut hosts, mut guards) = (BTreeSet::new(), BTreeMap::<String, BTreeSet<String>>::new());
        for plan in Plan::all(&db) {
            let Some(host) = second_site(&plan) else { continue };
            let members = plan.members(&db, None).into_iter();
            let replicated =
                members.filter(|member| member.replica.base.is_some() || member.replica.sending.is_some());
            for id in replicated.filter_map(|member| member.definition.vm_id) {
                guards.entry(guard_key(id)).or_default().insert(host.clone());
            }
            hosts.insert(host);
        }
        let watches = BTreeSet::from_iter(hosts.iter().map(|host| watch_key(&db, host)));
        let stored = db.properties_with(GUARD_KEY).chain(db.properties_with(WATCH_KEY)).map(|(key, _)| key);
        let stale = stored
            .filter(|key| !guards.contains_key(*key) && !watches.contains(*key))
            .map(|key| (key.clone(), None));
        let wanted = guards.iter().map(|(key, hosts)| (key.clone(), serde_json::to_string(hosts).ok()));
        let changed = wanted.chain(stale).filter(|(key, value)| db.properties.get(key) != value.as_ref());
        let commands = changed.map(|(key, value)| Command::Property { key, value }).collect();
        let roster = if hosts.is_empty() { SiteRoster::default() } else { roster::of(&db) };
        Duties { db, hosts, roster, commands }
    }
}

pub fn run(node: &Arc<dyn Backend>) -> ! {
    let (mut attempts, mut known) = (BTreeMap::<String, Attempt>::new(), None::<Duties>);
    loop {
        std::thread::sleep(POLL);
        let leads = node.property(IN_USE_KEY).is_some()
            && node.status().is_ok_and(|status| {
                status.cut_off.is_none()
                    && status.leader.as_ref() == Some(&status.node)
                    && status.feature_level >= FLEET_LEVEL
            });
        let Some(db) = leads.then(|| node.db().ok()).flatten() else {
            (attempts, known) = Default::default();
            continue;
        };
        known.take_if(|duties| !Arc::ptr_eq(&duties.db, &db));
        let Duties { db, hosts, roster, commands } = &*known.get_or_insert_with(|| Duties::of(db));
        let _retried = commands
            .chunks(COMMANDS_PER_COMMIT)
            .try_for_each(|some| node.order_all(db, some.to_vec()).map(drop));
        attempts.retain(|host, _| hosts.contains(host));
        for host in hosts {
            let attempt = attempts.entry(host.clone()).or_default();
            attempt.poll(node, host, roster);
            let _retried = renew_unanswered(&**node, db, host, attempt.has_failed);
        }
    }
}

/// Renews a watch that no response has renewed, unless the cluster still has to wait for one.
fn renew_unanswered(node: &dyn Backend, db: &ClusterDb, host: &str, has_failed: bool) -> Result<()> {
    let (view, old) = (node.view()?, Watch::of(db, host).unwrap_or_default());
    let has_lapsed = !old.is_current(db, &view);
    let is_due = match has_lapsed {
        true => has_failed && !site_watch::has_just_returned(&view),
        false => view.now_unix_ms.abs_diff(old.unix_ms) > RENEW_EVERY_MS + RENEW_EVERY_MS / 5,
    };
    let is_unanswered =
        old.is_unanswered || has_lapsed && db.properties_with(GUARD_KEY).next().is_some() && old.unix_ms > 0;
    let silent_since_unix_ms = old.silent_since_unix_ms.or(Some(old.unix_ms));
    let new = Watch { host: host.to_owned(), unix_ms: view.now_unix_ms, is_unanswered, silent_since_unix_ms };
    if is_due { node.replace(db, &watch_key(db, host), &new).map(drop) } else { Ok(()) }
}

/// The watch is renewed last, because that lets the remaining VMs start.
fn exchange(node: &dyn Backend, host: &str, roster: &SiteRoster) -> Result<()> {
    let TakenVms { site_failovers } = super::post(node, (host, "/v1/site-rosters"), roster, SHORT_LIMIT_S)?;
    let db = node.fresh_db()?;
    let taken = site_failovers.into_iter().filter_map(|(id, count)| Some((id.parse().ok()?, count)));
    for (id, site_failovers) in taken {
        super::give_up(node, id, &Lost::to(host, site_failovers))?;
    }
    let watch = Watch { host: host.to_owned(), unix_ms: node.view()?.now_unix_ms, ..Watch::default() };
    node.store(&watch_key(&db, host), &watch).map(drop)
}

impl Attempt {
    fn poll(&mut self, node: &Arc<dyn Backend>, host: &str, roster: &SiteRoster) {
        if let Some(Ok(outcome)) = self.thread.take_if(|thread| thread.is_finished()).map(JoinHandle::join) {
            if let (Err(problem), false) = (&outcome, self.has_failed) {
                let why = &problem.detail;
                node.event(
                    "snapshot-failed",
                    format!("the states of the VMs were not sent to {host}, and will be retried: {why}"),
                );
            }
            self.has_failed = outcome.is_err();
            self.next_at = self.next_at.filter(|_| !self.has_failed).or(Some(Instant::now() + RETRY));
        }
        let is_due =
            self.next_at.is_none_or(|at| Instant::now() >= at) || !self.has_failed && self.roster != *roster;
        if self.thread.is_some() || !is_due {
            return;
        }
        self.roster.clone_from(roster);
        let (node, host, roster) = (node.clone(), host.to_owned(), roster.clone());
        self.next_at = Some(Instant::now() + REPEAT - POLL);
        self.thread = std::thread::Builder::new()
            .name("roster".into())
            .spawn(move || exchange(&*node, &host, &roster))
            .ok();
    }
}
