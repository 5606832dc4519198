//! Volumes and their modes.

use crate::alerts::in_words;
use crate::call::Call;
use crate::monitor::{Rows, space};
use crate::{Result, names};
use csv_api_client::model::DespiteGuests;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    Change, ModeSpec, NodeMode, Problem, Remedy, Volume, VolumeMember, VolumeMove, VolumeRemoval, VolumeSpec,
};
use csv_api_client::text::word;
use csv_cluster::db::{self, ClusterDb, Command, VolumeSetting, VolumeState, stays_key};
use csv_cluster::failover::PathState;
use csv_cluster::groups::manager::GroupView;
use csv_file_helper::files::{Intent, Subject};
use csv_requests::request;
use csv_tasks::node::paths;
use csv_tasks::runner::Job;
use csv_tasks::vms::running_guests;
use csv_tasks::vms::usage;
use csv_tasks::volumes::grow::Grow;
use csv_tasks::volumes::volume_contents;
use csv_tasks::volumes::{arrive, release, until};
use csv_types::admin::{self, Request};
use csv_types::{NodeId, input};
use std::time::{Duration, Instant};

pub(super) use csv_tasks::volumes::named;

/// A path that has just returned is reported within this time.
const PATH_REPORT_LIMIT: Duration = Duration::from_secs(5);

fn shown(call: &Call, db: &ClusterDb, rows: &Rows, volume: &db::Volume) -> Volume {
    let rows = rows.get(&volume.name).map_or(&[][..], |rows| rows);
    let mode = |node: &db::Node| {
        // The coordinator keeps the last word of a node for as long as its lease runs.
        let row: Option<&admin::VolumeState> =
            rows.iter().find(|row| row.node == node.name).filter(|_| node.is_up());
        let silent = if node.is_up() { "the node is not reporting" } else { "the node is not up" };
        NodeMode {
            node: node.name.clone(),
            mode: row.map_or(csv_types::ModeKind::Unavailable, |row| row.mode.kind).to_string(),
            reason: row.map_or_else(|| silent.to_owned(), |row| in_words(&row.mode.reason)),
            since_unix_ms: row.map_or(0, |row| row.since_unix_s * 1000),
        }
    };
    let member = |(node, of): (&NodeId, &db::Member)| VolumeMember {
        node: db.node_name(*node),
        node_id: node.0,
        generation: of.generation,
        incarnation: of.incarnation,
        state: word(of.state),
    };
    let settings = db::VolumeSettings::of(db, &volume.name);
    Volume {
        name: volume.name.clone(),
        path: call.node().config().mount_dir.join(volume.directory()).display().to_string(),
        renamed_to: Some(volume.directory().clone()).filter(|name| *name != volume.name),
        old_names: volume.directories.kept().cloned().collect(),
        subvolumes: volume.directories.subvolumes.iter().cloned().collect(),
        id: volume.id.0.to_string(),
        epoch: volume.epoch.0,
        since_unix_ms: volume.since_unix_ms,
        online: volume.want_online,
        members: volume.members.iter().map(member).collect(),
        control: word(settings.control),
        maintenance: settings.maintenance,
        redirected: settings.redirect_all,
        redirected_nodes: settings.redirect_nodes.iter().map(|node| db.node_name(*node)).collect(),
        fs: volume.fs.clone(),
        state: volume.state.to_string().to_lowercase(),
        reason: db
            .properties
            .get(&stays_key(&volume.name))
            .map_or(volume.state.reason(), String::as_str)
            .to_owned(),
        coordinator: volume.owner.map(|owner| db.node_name(owner)),
        preferred: volume.preferred.iter().map(|node| db.node_name(*node)).collect(),
        size_bytes: space(rows).map(|space| space.size_bytes),
        free_bytes: space(rows).map(|space| space.free_bytes),
        modes: db.nodes.values().map(mode).collect(),
    }
}

pub(crate) fn list(call: &Call) -> Result<Vec<Volume>> {
    let db = call.node().db()?;
    let rows = call.api.monitor.rows(&call.api.node, &db);
    Ok(db.volumes.values().map(|volume| shown(call, &db, &rows, volume)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Volume> {
    let db = call.node().db()?;
    Ok(shown(call, &db, &call.api.monitor.rows(&call.api.node, &db), named(&db, call.name())?))
}

pub(crate) fn put(call: &Call, spec: VolumeSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let name = names::volume_name(&db, call.name());
    let preferred = spec
        .preferred
        .as_ref()
        .map(|nodes| names::node_ids(&db, nodes))
        .transpose()
        .map_err(Problem::invalid)?;
    if spec.lun.is_some() {
        input::check_not_taken("volume", db.volumes.keys(), call.name()).map_err(Problem::conflict)?;
        db.check_not_reserved(call.name()).map_err(crate::refusal)?;
    }
    let Some(volume) = db.volumes.get(&name) else { return super::new_volume::create(call, &db, spec) };
    if spec.fs.is_some_and(|fs| word(fs) != volume.fs) {
        return Err(Problem::conflict(format!("{name} already exists, with {}", volume.fs)));
    }
    let commands = Vec::from_iter(
        preferred
            .filter(|nodes| *nodes != volume.preferred)
            .map(|preferred| Command::VolumePreferred { name: name.clone(), preferred }),
    );
    match spec.online.filter(|online| *online != volume.want_online || !is_settled(volume, *online)) {
        Some(online) => switch(call, &db, commands, online),
        None => Ok(call.node().order_all(&db, commands)?.into()),
    }
}

fn is_settled(volume: &db::Volume, online: bool) -> bool {
    if online { volume.state == VolumeState::Online } else { !volume.state.owned() }
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, Vec::new(), true)
}

pub(crate) fn stop(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, Vec::new(), false)
}

fn switch(call: &Call, db: &ClusterDb, mut commands: Vec<Command>, online: bool) -> Result<Change> {
    let volume = named(db, call.name())?;
    let name = volume.name.clone();
    if online {
        commands.extend(volume_contents::forgetting(db, volume));
    } else if volume.want_online {
        if call.query::<DespiteGuests>()?.force != Some(true) {
            running_guests::refuse_under(
                call.node(),
                &format!("take {} offline", volume.directory()),
                [volume],
                |_, _| true,
                true,
            )?;
        }
        commands.extend(volume_contents::recording(call.node(), db, volume));
        // Its images cannot be read afterwards. One may have been rebased since it was last read.
        let _recorded_earlier =
            usage::review(call.node(), csv_tasks::vms::backing::with_images(db).cloned().collect());
    }
    commands.push(match online {
        true => Command::VolumeBringOnline { name: name.clone() },
        false => Command::VolumeOffline { name: name.clone(), reason: call.reason() },
    });
    let changed = call.node().order_all(db, commands)?;
    let shown = volume.directory();
    let title = if online { format!("Bring {shown} online") } else { format!("Take {shown} offline") };
    let task = call.watch(Job { title, ..Job::default() }, move |api, task| {
        until(&*api.node, &name, task, |volume| is_settled(volume, online)).map(drop)
    })?;
    Ok(Change { changed, ..task })
}

/// Needs the exact name. An older cluster may have both `data` and `Data`, and a repeated removal must not hit the other.
pub(crate) fn remove(call: &Call) -> Result<Change> {
    let is_forced = call.query::<VolumeRemoval>()?.force == Some(true);
    let db = call.node().fresh_db()?;
    let Some(volume) =
        db.volumes.values().find(|volume| volume.name == call.name() || volume.directory() == call.name())
    else {
        return Ok(false.into());
    };
    // The database reports a volume that is not offline.
    if !is_forced && !volume.want_online {
        let root = Subject::Paths(vec![paths::absolute(call.node(), &volume.name, "")]);
        let mut usage = usage::users_of(call.node(), root, Intent::Move, &[])?;
        // Its own images and snapshots cannot be read, and leave with it.
        usage.unknown.retain(|_| usage.former_backing.is_empty());
        if let Err(Problem { detail: why, .. }) = usage.check() {
            let next =
                "Move or remove what uses the volume. If you will add the volume again afterwards, {}.";
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("cannot remove {}: {why}", volume.directory()),
                next,
            )
            .with_remedy(Remedy::ForceRemoval));
        }
    }
    let stays = (!volume.want_online)
        .then(|| volume_contents::check_removal(call.node(), volume, is_forced))
        .transpose()?;
    let left = call.node().ask(request::RemoveVolume { name: volume.name.clone() })?;
    let _only_takes_room = volume_contents::forgetting(&db, volume).map(|command| call.node().order(command));
    let stays = stays.into_iter().flatten().map(|what| format!("its LUN still has {what}"));
    Ok(Change::from(true)
        .with_notes(left.iter().map(|text| format!("the volume is removed, but {text}")).chain(stays)))
}

pub(crate) fn grow(call: &Call) -> Result<Change> {
    call.begin(&Grow::new(&*call.fresh_db()?, call.name())?)
}

pub(crate) fn move_to(call: &Call, order: VolumeMove) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let (volume, to) =
        (named(&db, call.name())?.clone(), names::node_id(&db, &order.to).map_err(Problem::invalid)?);
    if volume.owner == Some(to) {
        return Ok(false.into());
    }
    check_path(call, &volume, to, &order.to)?;
    release(call.node(), &volume, to, call.reason())?;
    let title = format!("Move {} to {}", volume.directory(), order.to);
    call.watch(Job { title, ..Job::default() }, move |api, task| arrive(&*api.node, &volume, to, task))
}

/// Refuses a node that reports no path to the LUN. The database refuses one that is not up.
fn check_path(call: &Call, volume: &db::Volume, to: NodeId, node: &str) -> Result<()> {
    let began = Instant::now();
    let lacks_path = |view: GroupView| {
        view.reports
            .get(&to)
            .and_then(|report| report.volumes.get(&volume.name))
            .is_some_and(|of| of.path != PathState::Good)
    };
    while lacks_path(call.node().view()?) {
        if began.elapsed() > PATH_REPORT_LIMIT {
            let detail =
                format!("cannot move {} to {node}, which has no path to its LUN", volume.directory());
            return Err(Problem::refusal(
                ProblemKind::Conflict,
                detail,
                "Choose a node that `csvctl volume state` shows as direct.",
            ));
        }
        std::thread::sleep(csv_tasks::LOOK_EVERY);
    }
    Ok(())
}

pub(crate) fn put_mode(call: &Call, spec: ModeSpec) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let volume = &named(&db, call.name())?.name;
    let only = spec.node.map(|name| names::node_id(&db, &name)).transpose().map_err(Problem::invalid)?;
    let set = db::VolumeSettings::of(&db, volume);
    let shown = db.volumes[volume].directory();
    if only.is_some() && spec.redirected == Some(false) && set.redirect_all {
        let detail = format!("{shown} is redirected on all nodes, so one node cannot be direct");
        let next = "Turn redirection off for all nodes, and then on for those that need it.";
        return Err(Problem::refusal(ProblemKind::Conflict, detail, next));
    }
    let still_waits = spec.redirected.is_some() && spec.maintenance.is_none() && set.maintenance;
    let note =
        still_waits.then(|| format!("reads and writes keep waiting until the maintenance of {shown} ends"));
    // The coordinator applies a request, and its successors read the stored setting.
    let store = |setting: VolumeSetting| node.order(setting.command(volume));
    let control = spec.control.filter(|way| *way != set.control);
    let mut changed = control.map_or(Ok(false), |way| store(VolumeSetting::Control(way)))?;
    // An earlier request may have reached the coordinator but not the database, so an online volume gets unchanged values too.
    let is_online = db.volumes[volume].state == VolumeState::Online;
    let differs = |on: bool| match only {
        Some(id) => on != set.redirect_nodes.contains(&id),
        None => on != set.redirect_all || !set.redirect_nodes.is_empty(),
    };
    if let Some(on) = spec.redirected.filter(|on| is_online || differs(*on)) {
        let name = only.map(|id| db.node_name(id));
        node.volume(&Request::Redirect { volume: volume.clone(), on, node: name })?;
        // A concurrent request may have changed the other nodes.
        let mut nodes = db::VolumeSettings::of(&*node.db()?, volume).redirect_nodes;
        nodes.retain(|other| only.is_some_and(|id| id != *other));
        nodes.extend(only.filter(|_| on));
        store(VolumeSetting::RedirectNodes(nodes))?;
        if only.is_none() {
            store(VolumeSetting::RedirectAll(on))?;
        }
        changed |= differs(on);
    }
    if let Some(on) = spec.maintenance.filter(|on| is_online || *on != set.maintenance) {
        node.volume(&Request::Maintenance { volume: volume.clone(), on })?;
        store(VolumeSetting::Maintenance(on))?;
        changed |= on != set.maintenance;
    }
    Ok(Change::from(changed).with_notes(note))
}
