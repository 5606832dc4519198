//! Volumes and their modes.

use crate::alerts::in_words;
use crate::call::Call;
use crate::monitor::{Rows, space};
use crate::tasks::{Cancel, LOOK_EVERY, Running};
use crate::{Backend, Result, formatting, programs};
use csv_admin::model::{
    Change, FileSystem, ModeSpec, NodeMode, Problem, Sample, Volume, VolumeMove, VolumeSpec,
};
use csv_admin::text::word;
use csv_admin::{names, request};
use csv_cluster::db::{self, ClusterDb, Command, VolumeState, stays_key};
use csv_types::admin::{self, Request};
use csv_types::config::LocalConfig;
use csv_types::input;
use std::path::Path;
use std::time::{Duration, Instant};

/// A move takes no longer than a release and a start.
const ARRIVE_LIMIT: Duration = Duration::from_secs(150);
const MOUNT_LIMIT_S: u32 = 150;

fn shown(db: &ClusterDb, rows: &Rows, volume: &db::Volume) -> Volume {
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
    Volume {
        name: volume.name.clone(),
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

pub(super) fn named<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Volume> {
    db.volumes
        .get(&names::volume_name(db, name))
        .ok_or_else(|| Problem::not_found(format!("there is no volume \"{name}\"")))
}

pub(crate) fn list(call: &Call) -> Result<Vec<Volume>> {
    let db = call.node().db()?;
    let rows = call.api.monitor.rows(&call.api.node, &db);
    Ok(db.volumes.values().map(|volume| shown(&db, &rows, volume)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Volume> {
    let db = call.node().db()?;
    Ok(shown(&db, &call.api.monitor.rows(&call.api.node, &db), named(&db, call.name())?))
}

pub(crate) fn history(call: &Call) -> Result<Vec<Sample>> {
    Ok(call.api.monitor.history(&named(&*call.node().db()?, call.name())?.name))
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
    }
    let Some(volume) = db.volumes.get(&name) else { return make(call, &db, spec) };
    if spec.fs.is_some_and(|fs| word(fs) != volume.fs) {
        return Err(Problem::conflict(format!("{name} already exists, with {}", volume.fs)));
    }
    let mut commands = Vec::from_iter(
        preferred
            .filter(|nodes| *nodes != volume.preferred)
            .map(|preferred| Command::VolumePreferred { name: name.clone(), preferred }),
    );
    let is_so = |volume: &db::Volume, online| {
        if online { volume.state == VolumeState::Online } else { !volume.state.owned() }
    };
    let Some(online) = spec.online.filter(|online| *online != volume.want_online || !is_so(volume, *online))
    else {
        return Ok(call.node().order_all(&db, commands)?.into());
    };
    commands.push(match online {
        true => Command::VolumeBringOnline { name: name.clone() },
        false => Command::VolumeOffline { name: name.clone(), reason: call.reason() },
    });
    call.node().order_all(&db, commands)?;
    let title = if online { format!("Bring {name} online") } else { format!("Take {name} offline") };
    call.task(title, Cancel::Impossible, move |api, task| {
        until(&*api.node, &name, task, |volume| is_so(volume, online)).map(drop)
    })
}

/// Formats and adds. After a failure in between, the same request finds the label and goes on from there.
fn make(call: &Call, db: &ClusterDb, spec: VolumeSpec) -> Result<Change> {
    let (name, here, cluster) = (call.name().to_owned(), &call.node().config().node, db.id);
    let lun = spec.lun.ok_or_else(|| {
        Problem::not_found(format!("there is no volume \"{name}\", and no LUN was specified to create it"))
    })?;
    if let Some(there) = spec.lun_node.filter(|there| there != here) {
        return Err(Problem::new(
            409,
            format!("{lun} was chosen on {there}, but {here} is handling this request"),
            "Choose the LUN again.",
        ));
    }
    if spec.online == Some(false) {
        return Err(Problem::invalid("a new volume cannot be created offline"));
    }
    let (lun, fs, preferred) = (
        super::disks::device(&lun)?,
        word(spec.fs.unwrap_or(FileSystem::Ext4)),
        spec.preferred.unwrap_or_default(),
    );
    let trial = Command::VolumeAdd {
        name: name.clone(),
        id: csv_types::VolumeId(uuid::Uuid::new_v4()),
        fs: fs.clone(),
        preferred: names::node_ids(db, &preferred).map_err(Problem::invalid)?,
        label_epoch: csv_types::Epoch(0),
    };
    db.clone().apply(&trial.by(csv_types::NodeId(0), 0))?;
    check_findable(call.node().config(), &name, &lun)?;
    input::check_new_volume_name(&name).map_err(Problem::invalid)?;
    let title = format!("Create volume {name}");
    if let Some(task) = call.api.tasks.running(&title) {
        return Ok(Change { changed: false, task: Some(task) });
    }
    call.task(title, Cancel::Impossible, move |api, task| {
        let csvctl = |limit_s, args: &[&str]| {
            programs::finish(programs::start(
                programs::csvctl(&*api.node, limit_s).arg("volume").args(args),
                &(),
            )?)
        };
        task.show("waiting for other volumes to be created".to_owned(), None);
        api.formatting.alone(&*api.node, || {
            if has_label(&lun) {
                return Ok(());
            }
            let (cluster, lun) = (cluster.to_string(), lun.to_string_lossy());
            task.show(format!("creating {fs} on {lun}"), None);
            let args = ["create", "--name", &name, "--fs", &fs, "--cluster-id", &cluster, "--lun", &lun];
            csvctl(formatting::LIMIT_S, &args).map(drop)
        })?;
        api.node.ask(request::AddVolume { name: name.clone(), preferred, lun: Some(lun) })?;
        until(&*api.node, &name, task, |volume| volume.state == VolumeState::Online)?;
        csvctl(MOUNT_LIMIT_S, &["wait", &name]).map(drop)
    })
}

/// Refuses a LUN that this node would not use for the volume after formatting it.
fn check_findable(config: &LocalConfig, name: &str, lun: &Path) -> Result<()> {
    let why = match config.luns.get(name) {
        None if config.scan_luns => return Ok(()),
        None => "it does not scan its disks (scan_luns = false)".to_owned(),
        Some(device) if device.canonicalize().ok() == lun.canonicalize().ok() => return Ok(()),
        Some(device) => format!("its configuration assigns {} to that name", device.display()),
    };
    Err(Problem::new(
        409,
        format!("{} would not find volume {name} on {}: {why}", config.node, lun.display()),
        "Use the name that the device has in [local.luns] of csv.toml, or add the volume there and restart csvd. Nothing was changed.",
    ))
}

fn has_label(device: &Path) -> bool {
    let lun = csv_lun::Lun::open(device, csv_lun::LunOptions { read_only: true, ..Default::default() });
    lun.is_ok_and(|lun| matches!(csv_lun::read_label(&lun), Ok(Some(_))))
}

/// Waits until a volume is so, and returns it.
fn until(
    node: &dyn Backend,
    name: &str,
    task: &Running,
    is_so: impl Fn(&db::Volume) -> bool,
) -> Result<db::Volume> {
    let (begun, mut db) = (Instant::now(), node.fresh_db()?);
    loop {
        let volume = named(&db, name)?;
        if is_so(volume) {
            return Ok(volume.clone());
        }
        let text = format!("{name} is {}: {}", volume.state, volume.state.reason());
        if begun.elapsed() > ARRIVE_LIMIT || matches!(volume.state, VolumeState::Failed { .. }) {
            return Err(Problem::conflict(text));
        }
        task.show(text, None);
        std::thread::sleep(LOOK_EVERY / 4);
        db = node.db()?;
    }
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let is_there = call.node().fresh_db()?.volumes.contains_key(call.name());
    if is_there {
        // What is left on the LUN is told by an event too.
        call.node().ask(request::RemoveVolume { name: call.name().to_owned() })?;
    }
    Ok(is_there.into())
}

pub(crate) fn move_to(call: &Call, order: VolumeMove) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let name = names::volume_name(&db, call.name());
    let (&db::Volume { epoch, owner, .. }, to) =
        (named(&db, &name)?, Some(names::node_id(&db, &order.to).map_err(Problem::invalid)?));
    if owner == to {
        return Ok(false.into());
    }
    call.node().order(Command::VolumeRelease { name: name.clone(), epoch, to, reason: call.reason() })?;
    call.task(format!("Move {name} to {}", order.to), Cancel::Impossible, move |api, task| {
        match until(&*api.node, &name, task, |volume| volume.state == VolumeState::Online)?.owner {
            Some(other) if Some(other) != to => {
                Err(Problem::conflict(format!("{name} is on {}: the move was aborted", db.node_name(other))))
            }
            Some(_) | None => Ok(()),
        }
    })
}

pub(crate) fn put_mode(call: &Call, spec: ModeSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let volume = &named(&db, call.name())?.name;
    let set = db::VolumeSettings::of(&db, volume);
    let redirect = spec.redirected.filter(|on| *on != set.redirect_all || !set.redirect_nodes.is_empty());
    let maintenance = spec.maintenance.filter(|on| *on != set.maintenance);
    if let Some(on) = redirect {
        call.node().volume(&Request::Redirect { volume: volume.clone(), on, node: None })?;
    }
    if let Some(on) = maintenance {
        call.node().volume(&Request::Maintenance { volume: volume.clone(), on })?;
    }
    Ok(redirect.or(maintenance).is_some().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_that_would_not_be_found_is_not_formatted() {
        let is_found = |scan_luns, name, lun: &str| {
            let luns = [("spare".to_owned(), "/dev/null".into())].into();
            check_findable(&LocalConfig { scan_luns, luns, ..Default::default() }, name, lun.as_ref()).is_ok()
        };
        assert!(is_found(true, "new", "/dev/null") && is_found(false, "spare", "/dev/../dev/null"));
        assert!(!is_found(false, "new", "/dev/null") && !is_found(true, "spare", "/dev/zero"));
    }
}
