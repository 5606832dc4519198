//! Requests of `csvctl cluster`, `node`, `quorum` and the like.

use crate::canonical;
use crate::daemon::Daemon;
use crate::engine::{Engine, check, open_files, view};
use crate::groups::properties;
use crate::membership::backup;
use crate::node::proposer::Failed;
use crate::node::rpc::AskNode;
use crate::san::scanner::{self, LunScanner};
use anyhow::{Context, Result, bail};
use csv_api_client::model::{ClusterStatus, NodeStatus, QuorumStatus};
use csv_api_server::names;
use csv_cluster::db::volume::health::{damage_key, repair_key, sign_key};
use csv_cluster::db::{Applied, ClusterDb, Command, DisplayState, Node, Witness};
use csv_cluster::quorum::{VoterId as Voter, tolerates};
use csv_lun::{Lun, LunOptions};
use csv_node_tools::check::NodeRequest;
use csv_node_tools::request::{Ask, ClusterRequest, History};
use csv_raft::{Metrics, Role};
use csv_types::config::LocalConfig;
use csv_types::{NodeId, VolumeId, input};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

const LIMIT: Duration = Duration::from_secs(20);
const HISTORY_LIMIT: Duration = Duration::from_secs(10);
/// A voter that answered the leader within this time is there.
const ACK_AGE_MS_MAX: u64 = 2_000;

/// A resource's type does not take what a command would give it.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(crate) struct BadProperties(anyhow::Error);

/// Answers a request about the cluster.
pub(crate) fn answer(daemon: &Daemon, request: ClusterRequest) -> Result<Value> {
    use ClusterRequest as Is;
    let engine = || daemon.engine();
    match request {
        Is::Create(ask) => reply(ask, |ask| {
            let settings = ask
                .settings
                .iter()
                .map(|(key, value)| canonical::setting(key, value, daemon.config.cluster_port));
            daemon.create(&ask.name, ask.id, settings.collect::<Result<_>>()?)
        }),
        Is::Join(ask) => reply(ask, |ask| daemon.join(&ask.token)),
        Is::Leave(ask) => reply(ask, |_| daemon.leave()),
        Is::StopGroups(ask) => reply(ask, |_| daemon.stop_groups()),
        Is::Destroy(ask) => reply(ask, |_| daemon.destroy()),
        Is::Rejoin(ask) => reply(ask, |ask| daemon.rejoin(&ask.token, ask.discard)),
        Is::Token(ask) => reply(ask, |ask| {
            daemon.block_on(engine()?.admission.make_token(Duration::from_secs(ask.valid_s), ask.uses))
        }),
        Is::Status(ask) => reply(ask, |_| engine().map(|engine| status(&engine, witness_at(&engine)))),
        Is::Db(ask) => reply(ask, |_| Ok(engine()?.db.read().without_secrets())),
        Is::Command(ask) => reply(ask, |ask| order(daemon, *ask.command)),
        Is::Rehearse(ask) => reply(ask, |ask| rehearse(daemon, *ask.command)),
        Is::ResourceTypes(ask) => reply(ask, |ask| {
            let db = engine()?.db.read().clone();
            properties::describe(&db, ask.kind.as_deref())
        }),
        Is::CatchUp(ask) => {
            reply(ask, |_| daemon.block_on(engine()?.consensus.see_all(LIMIT)).map_err(anyhow::Error::msg))
        }
        Is::CatchUpBriefly(ask) => {
            reply(ask, |_| daemon.block_on(engine()?.see_all_briefly()).map_err(anyhow::Error::msg))
        }
        Is::TaskProgress(ask) => {
            reply(ask, |ask| daemon.block_on(engine()?.task_progress(ask.node)).map_err(anyhow::Error::msg))
        }
        Is::History(ask) => reply(ask, |ask| history(daemon, ask)),
        Is::Networks(ask) => reply(ask, |_| Ok(engine()?.routes.status())),
        Is::BalanceDryRun(ask) => reply(ask, |_| Ok(view::balance_dry_run(&*engine()?))),
        Is::Control(ask) => reply(ask, |ask| {
            daemon.block_on(engine()?.group_service.control_resource(&ask.resource, ask.verb, ask.arguments))
        }),
        Is::MoveProgress(ask) => {
            reply(ask, |ask| daemon.block_on(engine()?.group_service.move_progress(&ask.group)))
        }
        Is::GiveUpMove(ask) => {
            reply(ask, |ask| daemon.block_on(engine()?.group_service.cancel_move(ask.group)))
        }
        Is::Line(ask) => {
            reply(ask, |ask| daemon.block_on(engine()?.group_service.use_line(ask.node, ask.step)))
        }
        Is::MakeDiskWitness(ask) => reply(ask, |ask| {
            daemon.block_on(engine()?.witness_setup.make_disk_witness(ask.device, ask.name, ask.force))
        }),
        Is::SetWitnessNode(ask) => reply(ask, |ask| {
            let (engine, valid) = (engine()?, Duration::from_secs(ask.valid_s));
            daemon.block_on(engine.admission.name_witness_node(
                &engine.witness_setup,
                ask.name,
                ask.addr,
                valid,
            ))
        }),
        Is::ForceStart(ask) => reply(ask, |ask| daemon.force_start(&ask.name)),
        Is::AddVolume(ask) => reply(ask, |ask| add_volume(daemon, &ask.name, &ask.preferred, ask.lun)),
        Is::RemoveVolume(ask) => {
            reply(ask, |ask| daemon.block_on(engine()?.removal.remove_volume(&ask.name)))
        }
        Is::Backup(ask) => reply(ask, |_| backup::text(&engine()?.db.read())),
        Is::RecordRepair(ask) => reply(ask, |ask| record_repair(daemon, ask.key, ask.value)),
        Is::Restore(ask) => reply(ask, |ask| daemon.restore(&ask.path, ask.others_are_down)),
        Is::OpenFiles(ask) => {
            reply(ask, |ask| Ok(daemon.block_on(open_files::gather(engine()?, ask.volume, ask.limit))))
        }
        Is::Check(ask) => reply(ask, |_| Ok(daemon.block_on(check::check_cluster(&engine()?)))),
        Is::FenceTest(ask) => {
            reply(ask, |ask| daemon.block_on(check::fence_test_on(&*engine()?, ask.node, ask.step)))
        }
        Is::Reconnect(ask) => reply(ask, |ask| Ok(daemon.block_on(engine()?.book.reconnect(ask.addrs)))),
    }
}

/// Lets the compiler see to it that an answer has the type that its asker expects.
fn reply<R: Ask>(request: R, work: impl FnOnce(R) -> Result<R::Answer>) -> Result<Value> {
    Ok(serde_json::to_value(work(request)?)?)
}

/// Reads the load history that one node has stored.
fn history(daemon: &Daemon, ask: History) -> Result<<History as Ask>::Answer> {
    let (engine, request) = (daemon.engine()?, NodeRequest::History { query: ask.query });
    anyhow::ensure!(engine.detector.hears(ask.node), "it sends no heartbeats");
    let read = daemon.block_on(engine.peers.ask(ask.node, request, HISTORY_LIMIT));
    read.and_then(|read| read).map_err(|why: String| anyhow::Error::msg(why))
}

fn order(daemon: &Daemon, command: Command) -> Result<Applied> {
    let command = checked(daemon, command)?;
    Ok(daemon.block_on(daemon.engine()?.consensus.order(command, LIMIT))?)
}

fn rehearse(daemon: &Daemon, command: Command) -> Result<()> {
    let (command, engine) = (checked(daemon, command)?, daemon.engine()?);
    let mut copy = engine.db.read().clone();
    Ok(copy.apply(&command.by(engine.me(), 0)).map(drop).map_err(Failed::Refused)?)
}

/// The command in its stored spelling, after the checks that the database cannot make.
fn checked(daemon: &Daemon, mut command: Command) -> Result<Command> {
    let engine = daemon.engine()?;
    // A handler that read the database before the witness changed must not restore the previous one.
    if let Command::QuorumSet { config } = &command
        && config.witness != Witness::None
        && config.witness != engine.db.read().quorum.witness
    {
        bail!("another request has changed the witness; check `csvctl quorum show`, and try again");
    }
    // An operation has checked its addresses while it could still be undone.
    let is_step = command.parts_mut().iter().any(|part| matches!(part, Command::Operation(_)));
    for part in command.parts_mut() {
        canonical::names(&engine.db.read(), part)?;
        let kind_of = |name: &str| engine.db.read().resources.get(name).map(|resource| resource.kind.clone());
        canonical::values(part, daemon.config.cluster_port, kind_of).map_err(BadProperties)?;
        properties::complete_new(&engine.db.read(), part);
        *part = properties::complete_edit(&engine.db.read(), part.clone());
        daemon.block_on(properties::check_resource(&engine.group_service, part)).map_err(BadProperties)?;
        if !is_step {
            properties::check_addresses(&engine.db.read(), part).map_err(BadProperties)?;
        }
    }
    Ok(command)
}

fn record_repair(daemon: &Daemon, key: String, value: Option<String>) -> Result<()> {
    let node = key.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    let is_of = |volume: &String| {
        [damage_key(volume), sign_key(volume), repair_key(volume, NodeId(node))].contains(&key)
    };
    if !daemon.engine()?.db.read().volumes.keys().any(is_of) {
        bail!("{key} is not a repair record of any volume");
    }
    order(daemon, Command::Property { key, value }).map(drop)
}

fn add_volume(daemon: &Daemon, name: &str, preferred: &[String], lun: Option<PathBuf>) -> Result<Applied> {
    let engine = daemon.engine()?;
    let cluster = engine.identity.cluster_id;
    let preferred = names::node_ids(&engine.db.read(), preferred)?;
    let device = match lun.or_else(|| daemon.config.luns.get(name).cloned()) {
        Some(device) => device,
        None if !daemon.config.scan_luns => bail!(
            "this node does not scan its disks (scan_luns = false): set the device of {name} in [local.luns] \
             of /etc/csv/csv.toml and restart csvd"
        ),
        None => labelled(&daemon.config, name, cluster)?,
    };
    let lun = Lun::open(&device, LunOptions::default())?;
    let label = csv_lun::label::read_label(&lun)?.with_context(|| {
        format!("{} contains no csvfs volume; {}", device.display(), relabel_advice(name))
    })?;
    if label.cluster_id != cluster {
        bail!("{} belongs to another cluster (id {})", device.display(), label.cluster_id);
    }
    let name = input::find([&label.name], name)
        .with_context(|| format!("{} is volume {}, not {name}", device.display(), label.name))?;
    input::check_not_taken("volume", engine.db.read().volumes.keys(), name).map_err(anyhow::Error::msg)?;
    let command = Command::VolumeAdd {
        name: name.to_owned(),
        id: label.volume_id,
        fs: label.fs.as_str().to_owned(),
        preferred,
        label_epoch: label.epoch,
    };
    Ok(daemon.block_on(engine.consensus.order(command, LIMIT))?)
}

/// The disk whose label has that name, of this cluster. Two volumes may carry one name, such as one that was made anew beside the old
/// one: then the administrator has to choose.
fn labelled(config: &LocalConfig, name: &str, cluster: Uuid) -> Result<PathBuf> {
    let disks = scanner::shareable_disks().context("the disks of this node cannot be listed")?;
    let volume_of = |disk: String| {
        let device = Path::new("/dev").join(disk);
        let lun = Lun::open(&device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
        let label = csv_lun::label::read_label(&lun).ok()??;
        (label.cluster_id == cluster).then_some((label, device))
    };
    let volumes: Vec<_> = disks.into_iter().filter_map(volume_of).collect();
    let labels: BTreeSet<&String> = volumes.iter().map(|(label, _)| &label.name).collect();
    let name = input::find(labels, name).unwrap_or(name);
    let mut found: BTreeMap<VolumeId, Vec<PathBuf>> = BTreeMap::new();
    for (label, device) in volumes.iter().filter(|(label, _)| label.name == name) {
        found.entry(label.volume_id).or_default().push(device.clone());
    }
    // Of several paths to one LUN, and of its copies, the right one is taken.
    let device =
        LunScanner::default().find(config, &[(name.to_owned(), only_one(name, &found)?)]).remove(name);
    device.with_context(|| format!("the disk of volume {name} is no longer responding"))
}

fn relabel_advice(name: &str) -> String {
    format!(
        "if its label was lost, `csvctl volume create --lun DEVICE --name {name} --keep-data` writes a new one and keeps the files"
    )
}

fn only_one(name: &str, found: &BTreeMap<VolumeId, Vec<PathBuf>>) -> Result<VolumeId> {
    let mut ids = found.keys();
    match (ids.next(), ids.next()) {
        (Some(id), None) => Ok(*id),
        (None, _) => bail!(
            "no disk of this node has the label of volume {name} of this cluster; {}",
            relabel_advice(name)
        ),
        (Some(_), Some(_)) => {
            let shown = |(id, devices): (&VolumeId, &Vec<PathBuf>)| {
                let devices: Vec<String> =
                    devices.iter().map(|device| device.display().to_string()).collect();
                format!("{} (id {id})", devices.join(", "))
            };
            let shown: Vec<String> = found.iter().map(shown).collect();
            bail!(
                "{} volumes are named {name}: {}; select one with `csvctl volume add {name} --lun DEVICE`",
                found.len(),
                shown.join(" and ")
            )
        }
    }
}

/// Who holds the witness is found out before, and only for those who want it: its LUN may take its time.
pub(crate) fn status(engine: &Engine, witness_at: Option<String>) -> ClusterStatus {
    let metrics = engine.consensus.raft().metrics();
    let has_had_quorum = engine.quorum.cut_off().is_none() || engine.quorum.last_contact().is_some();
    let seen = Seen { me: engine.me(), incarnation: engine.incarnation(), has_had_quorum };
    let db = engine.db.read();
    let voters = metrics.voter_ids();
    let now = engine.proposer.cluster_ms();
    let nodes = db
        .nodes
        .values()
        .map(|node| (node, observed(node, now, &seen, engine.detector.hears(node.id))))
        .map(|(node, (state, reason))| NodeStatus {
            id: node.id,
            name: node.name.clone(),
            addr: node.addr.to_string(),
            state: state.to_string(),
            reason: reason.to_owned(),
            since_unix_ms: node.since_unix_ms,
            votes: voters.contains(&u64::from(node.id.0)),
            volumes: db.volumes_of(node.id).into_iter().map(str::to_owned).collect(),
            version: node.version.clone(),
        })
        .collect();
    ClusterStatus {
        name: db.name.clone(),
        id: db.id,
        node: engine.identity.name.clone(),
        cut_off: engine.quorum.cut_off(),
        stale_since_unix_ms: engine.stale_since_unix_ms(),
        feature_level: db.feature_level,
        leader: metrics.leader.map(|leader| voter_name(&db, Voter(leader))),
        term: metrics.term,
        applied: metrics.applied.unwrap_or(0),
        nodes,
        quorum: QuorumStatus { witness_at, ..quorum(engine, &db, &metrics) },
    }
}

/// What this node knows besides its database.
struct Seen {
    me: NodeId,
    incarnation: u64,
    /// Since csvd started. Until then, the database is from an earlier run.
    has_had_quorum: bool,
}

/// A node's state and its reason. It is up only if the database can know that.
fn observed<'a>(node: &'a Node, now_unix_ms: u64, seen: &Seen, is_heard: bool) -> (DisplayState, &'a str) {
    let is_old_self = node.id == seen.me && node.incarnation != seen.incarnation;
    if !node.is_up() || seen.has_had_quorum && !is_old_self {
        (node.display_state(now_unix_ms), &node.down_reason)
    } else if node.id == seen.me {
        (DisplayState::Joining, "it has started, and has not rejoined the cluster yet")
    } else if is_heard {
        (DisplayState::Joining, "it sends heartbeats, but this node has not had quorum since it started")
    } else {
        (DisplayState::Isolated, "no heartbeat since this node started")
    }
}

/// Who holds the disk witness, in words.
fn witness_at(engine: &Engine) -> Option<String> {
    let holder = engine.disk_witness.holder()?;
    Some(match holder {
        Ok(Some(node)) => engine.db.read().node_name(node),
        Ok(None) => "nobody".to_owned(),
        Err(error) => format!("unknown on this node: {error:#}"),
    })
}

fn voter_name(db: &ClusterDb, voter: Voter) -> String {
    voter.node().map_or_else(|| "witness".to_owned(), |node| db.node_name(node))
}

fn quorum(engine: &Engine, db: &ClusterDb, metrics: &Metrics) -> QuorumStatus {
    let voters: BTreeSet<Voter> = metrics.voter_ids().into_iter().map(Voter).collect();
    let cut_off = engine.quorum.cut_off();
    let answers = |voter: &&Voter| {
        if voter.0 == metrics.id {
            return true;
        }
        let acked = metrics.followers.get(&voter.0).and_then(|follower| follower.ack_age_ms);
        match metrics.role {
            Role::Leader => acked.is_some_and(|age| age <= ACK_AGE_MS_MAX),
            // What the others answer only the leader knows; heartbeats tell of nodes.
            Role::Learner | Role::Follower | Role::Candidate | Role::Stopped => voter
                .node()
                .map_or(cut_off.is_none() && metrics.has_quorum(), |node| engine.detector.hears(node)),
        }
    };
    let live: BTreeSet<Voter> = voters.iter().filter(answers).copied().collect();
    let names = |set: &BTreeSet<Voter>| set.iter().map(|voter| voter_name(db, *voter)).collect();
    QuorumStatus {
        witness: db.quorum.witness.to_string(),
        witness_at: None,
        witness_problem: engine.disk_witness.problem(),
        dynamic: db.quorum.dynamic,
        voters: names(&voters),
        live: names(&live),
        // Whoever reaches no majority cannot know better, whatever it last heard of the others.
        tolerates: if cut_off.is_some() { None } else { tolerates(&voters, &live) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_volumes_with_one_name_the_administrator_chooses() {
        let (first, second) = (VolumeId(Uuid::from_u128(1)), VolumeId(Uuid::from_u128(2)));
        let paths = vec![PathBuf::from("/dev/dm-0"), PathBuf::from("/dev/sda")];
        let mut found = BTreeMap::from([(first, paths)]);
        assert_eq!(only_one("Data", &found).unwrap(), first, "paths of one LUN");
        found.insert(second, vec!["/dev/sdb".into()]);
        let refused = only_one("Data", &found).unwrap_err().to_string();
        for word in ["/dev/dm-0, /dev/sda", "/dev/sdb", &second.to_string(), "--lun DEVICE"] {
            assert!(refused.contains(word), "no {word} in: {refused}");
        }
        assert!(only_one("Data", &BTreeMap::new()).unwrap_err().to_string().contains("volume create"));
    }

    #[test]
    fn no_node_is_up_by_the_database_of_an_earlier_run() {
        use DisplayState::{Down, Isolated, Joining, Up};
        let mut bed = csv_node_tools::testbed::Bed::nodes(4);
        bed.down(4);
        let states = |newer: u64, has_had_quorum| {
            let seen = Seen {
                me: NodeId(1),
                incarnation: bed.db.nodes[&NodeId(1)].incarnation + newer,
                has_had_quorum,
            };
            Vec::from_iter(bed.db.nodes.values().map(|node| observed(node, bed.now, &seen, node.id.0 < 3).0))
        };
        assert_eq!(states(0, false), [Joining, Joining, Isolated, Down]);
        assert_eq!(states(1, true), [Joining, Up, Up, Down]);
        assert_eq!(states(0, true), [Up, Up, Up, Down]);
    }
}
