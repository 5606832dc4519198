//! Subvolumes. The volume holds their directories and limits, and the database their names. The volume is changed first, so a
//! request that was interrupted can be repeated.

use super::renames::await_path;
use crate::call::Call;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Problem, Subvolume, SubvolumeSpec};
use csv_cluster::db::{ClusterDb, Command, DirectoryChange, Volume};
use csv_tasks::snapshots::store::Store;
use csv_tasks::volumes;
use csv_types::subvolume::{Listing, Quotas, Request};
use csv_types::{NodeId, snapshot};

fn ask(node: &dyn Backend, volume: &Volume, request: Request) -> Result<Listing> {
    if !volume.state.owned() {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} is not online", volume.directory()),
            "Bring it online first.",
        ));
    }
    let reply = Store { node, volume: &volume.name }.ask(snapshot::Request::Subvolumes { request })?;
    let snapshot::Reply::Subvolumes(listing) = reply else {
        return Err(Problem::internal("csvfs has sent a reply of the wrong kind"));
    };
    Ok(listing)
}

fn shown(node: &dyn Backend, volume: &Volume, listing: &Result<Listing>, name: &String) -> Subvolume {
    let space = listing.as_ref().ok().and_then(|listing| listing.subvolumes.get(name));
    let warning = match listing.as_ref().map(|listing| listing.quotas) {
        Err(problem) => Some(problem.detail.as_str()),
        Ok(_) if space.is_none() => {
            Some("it is missing on the volume; remove it, or set its size to create it again")
        }
        Ok(Quotas::NeedRemount) => Some("space is not limited yet; set its size again, or move the volume"),
        Ok(Quotas::Unsupported) => Some("space is not limited: the coordinator's kernel has no XFS quotas"),
        Ok(Quotas::On) => None,
    };
    Subvolume {
        name: name.clone(),
        volume: volume.name.clone(),
        path: node.config().mount_dir.join(name).display().to_string(),
        size_bytes: space.map(|space| space.limit_bytes).filter(|bytes| *bytes > 0),
        used_bytes: space.and_then(|space| space.used_bytes),
        warning: warning.map(str::to_owned),
    }
}

fn named<'a>(db: &'a ClusterDb, typed: &str) -> Result<(&'a Volume, &'a String)> {
    let found = db.find_directory(typed).and_then(|(volume, name)| Some((volume, name?)));
    found.ok_or_else(|| {
        Problem::not_found(format!("there is no subvolume {typed:?}; see `csvctl subvolume list`"))
    })
}

pub(crate) fn list(call: &Call) -> Result<Vec<Subvolume>> {
    let (node, db, mut all) = (call.node(), call.node().db()?, Vec::new());
    for volume in db.volumes.values().filter(|volume| !volume.directories.subvolumes.is_empty()) {
        let listing = ask(node, volume, Request::List);
        all.extend(volume.directories.subvolumes.iter().map(|name| shown(node, volume, &listing, name)));
    }
    Ok(all)
}

pub(crate) fn put(call: &Call, spec: SubvolumeSpec) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let (volume, name) = match &spec.volume {
        Some(volume) => (volumes::named(&db, volume)?.clone(), call.name().to_owned()),
        None => named(&db, call.name()).map(|(volume, name)| (volume.clone(), name.clone()))?,
    };
    let is_named = volume.directories.subvolumes.contains(&name);
    match call.exists()? {
        Some(false) if is_named => return Err(Problem::conflict(format!("subvolume {name} already exists"))),
        Some(true) => drop(named(&db, &name)?),
        Some(false) | None => {}
    }
    let command = Command::VolumeDirectory {
        name: volume.name.clone(),
        change: DirectoryChange::AddSubvolume(name.clone()),
    };
    ClusterDb::clone(&db).apply(&command.clone().by(NodeId(0), 0)).map_err(crate::refusal)?;
    let (limit_bytes, reason) = (spec.size_mib.map(|mib| u64::from(mib) << 20), call.reason());
    let before = ask(node, &volume, Request::List)?.subvolumes.remove(&name);
    let listing = ask(node, &volume, Request::Put { name: name.clone(), limit_bytes })?;
    let changed =
        !is_named || before.is_none_or(|before| limit_bytes.is_some_and(|bytes| bytes != before.limit_bytes));
    let task = call.task(format!("Set up subvolume {name}"), move |api, task| {
        let (node, db) = (&*api.node, api.node.fresh_db()?);
        let volume = volumes::named(&db, &volume.name)?;
        if let Some(owner) = volume.owner.filter(|_| listing.quotas == Quotas::NeedRemount) {
            volumes::release(node, volume, owner, reason)?;
            volumes::arrive(node, volume, owner, task)?;
        }
        node.order(command)?;
        task.note(Vec::from_iter(await_path(node, &name, format!("{}/{name}", volume.mount_name()))));
        Ok(())
    })?;
    Ok(Change { changed, ..task })
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let Ok((volume, name)) = named(&db, call.name()) else { return Ok(false.into()) };
    ask(node, volume, Request::Remove(name.clone()))?;
    node.order(Command::VolumeDirectory {
        name: volume.name.clone(),
        change: DirectoryChange::RemoveSubvolume(name.clone()),
    })?;
    Ok(Change::from(true).with_notes(await_path(node, name, name)))
}
