//! The LUN has grown on its storage, and the volume is to grow with it. All nodes look at the LUN, and only
//! when they see one size does the owner mount the volume anew, with its label at the new end. Nobody gets an error meanwhile.

use super::volumes;
use crate::Backend;
use crate::call::Call;
use crate::tasks::{Cancel, LOOK_EVERY, Running};
use anyhow::{Context, bail};
use csv_admin::model::{Change, Problem};
use csv_cluster::db::{
    ClusterDb, Command, Growth, NodeState, TAKES_ANEW_LEVEL, Volume, VolumeState, grow_key, rescan_key,
    seen_key,
};
use csv_types::NodeId;

use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// For the nodes to look at their paths.
const LOOK_LIMIT: Duration = Duration::from_secs(60);
/// For the file system: the kernel writes descriptors for each 128 MiB of an ext4.
const GROW_LIMIT: Duration = Duration::from_secs(600);
/// Less is no growth: mkfs.xfs leaves up to 16 MiB.
const GROWTH_BYTES_MIN: u64 = 32 << 20;

/// What a node sees of the LUN, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    /// Its size; 0 without a path to it.
    lun_bytes: u64,
    /// By how much the volume could grow.
    room_bytes: u64,
}

pub(crate) fn grow(call: &Call) -> crate::Result<Change> {
    let name = volumes::named(&*call.node().fresh_db()?, call.name())?.name.clone();
    call.single_task(format!("Grow {name}"), Cancel::Impossible, move |api, task| {
        let grown = carry_out(&*api.node, &name, task)
            .map_err(|error| error.downcast().unwrap_or_else(Problem::conflict))?;
        task.set_result(match grown {
            Some(seen) => {
                json!({ "volume": name, "lun_bytes": seen.lun_bytes, "grown_by_bytes": seen.room_bytes })
            }
            None => json!({ "volume": name }),
        });
        Ok(())
    })
}

/// `None` when the volume was growing already.
fn carry_out(backend: &dyn Backend, name: &str, task: &Running) -> anyhow::Result<Option<Seen>> {
    let db = backend.db()?;
    if db.feature_level < TAKES_ANEW_LEVEL {
        bail!(
            "growing a volume requires feature level {TAKES_ANEW_LEVEL}, but this cluster is at {}: \
             upgrade all nodes, then run `csvctl cluster update-level`",
            db.feature_level
        );
    }
    let volume = db.volumes.get(name).with_context(|| format!("volume {name} no longer exists"))?;
    if let Some(Growth::Wanted { after, .. }) = db.growth(name)
        && volume.epoch > after
    {
        wait_grown(backend, name, task)?;
        return Ok(None);
    }
    let seen = agree(backend, name, task);
    if seen.is_err() {
        set(backend, grow_key(name), None)?;
    }
    let seen = seen?;
    begin(backend, name, seen, task)?;
    wait_grown(backend, name, task)?;
    Ok(Some(seen))
}

/// Has all nodes look at the LUN. What they all see.
fn agree(backend: &dyn Backend, name: &str, task: &Running) -> anyhow::Result<Seen> {
    let question = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis()).to_string();
    set(backend, grow_key(name), Some(&Growth::Asked))?;
    backend.order(Command::Property { key: rescan_key(name), value: Some(question) })?;
    let seen = all_answers(backend, name, task)?;
    let db = backend.db()?;
    let left = db.nodes.keys().map(|node| seen_key(name, *node));
    left.filter(|key| db.properties.contains_key(key)).try_for_each(|key| set(backend, key, None))?;
    agreed(&seen)
}

/// Has the owner take the volume anew, and let it grow.
fn begin(backend: &dyn Backend, name: &str, seen: Seen, task: &Running) -> anyhow::Result<()> {
    let db = backend.db()?;
    let volume = db.volumes.get(name).with_context(|| format!("volume {name} no longer exists"))?;
    let owner = volume.owner.with_context(|| format!("{name} has no owner; bring it online first"))?;
    let wanted = Growth::Wanted { after: volume.epoch, lun_bytes: seen.lun_bytes };
    set(backend, grow_key(name), Some(&wanted))?;
    task.show(format!("{} is remounting {name}", db.node_name(owner)), None);
    if let Err(error) = volumes::release(backend, volume, owner, "its LUN has grown".to_owned()) {
        // Somebody else may have been faster, or the volume has just moved: the new owner lets it grow as well.
        if !is_taken_anew(&*backend.db()?, volume) {
            set(backend, grow_key(name), None)?;
            return Err(error.into());
        }
    }
    Ok(volumes::arrive(backend, volume, owner, task)?)
}

fn is_taken_anew(db: &ClusterDb, before: &Volume) -> bool {
    db.volumes.get(&before.name).is_some_and(|volume| {
        volume.epoch > before.epoch || matches!(volume.state, VolumeState::Releasing { to: Some(_), .. })
    })
}

/// Waits until each node that is up has said what it sees, by its name.
fn all_answers(backend: &dyn Backend, name: &str, task: &Running) -> anyhow::Result<BTreeMap<String, Seen>> {
    let deadline = Instant::now() + LOOK_LIMIT;
    loop {
        let db = backend.db()?;
        let (mut seen, mut silent) = (BTreeMap::new(), Vec::new());
        for node in db.nodes.values().filter(|node| node.state == NodeState::Up) {
            match answer(&db, name, node.id) {
                Some(Ok(answer)) => drop(seen.insert(node.name.clone(), answer)),
                Some(Err(why)) => bail!("cannot grow {name} because of a problem on {}: {why}", node.name),
                None => silent.push(node.name.clone()),
            }
        }
        if silent.is_empty() {
            return Ok(seen);
        }
        let silent = silent.join(", ");
        if Instant::now() >= deadline {
            bail!(
                "{silent}: no LUN size reported within {} s; run `csvctl events --local` there for the \
                 cause. Nothing was changed",
                LOOK_LIMIT.as_secs()
            );
        }
        task.show(format!("{silent}: checking the LUN size"), None);
        std::thread::sleep(LOOK_EVERY);
    }
}

/// The node's answer to the last question, or why its volume must not grow.
fn answer(db: &ClusterDb, volume: &str, node: NodeId) -> Option<Result<Seen, String>> {
    let question = db.properties.get(&rescan_key(volume))?;
    let (answered, seen) = db.properties.get(&seen_key(volume, node))?.split_once(' ')?;
    let (first, rest) = seen.split_once(' ').filter(|_| answered == question)?;
    if first == "-" {
        return Some(Err(rest.to_owned()));
    }
    Some(Ok(Seen { lun_bytes: first.parse().ok()?, room_bytes: rest.parse().ok()? }))
}

/// What all nodes with a path see, if it is the same and there is something to grow into.
fn agreed(seen: &BTreeMap<String, Seen>) -> anyhow::Result<Seen> {
    let with_path = || seen.iter().filter(|(_, seen)| seen.lun_bytes > 0);
    let Some((_, first)) = with_path().next() else { bail!("no node has a path to the LUN") };
    if with_path().any(|(_, seen)| seen.lun_bytes != first.lun_bytes) {
        let sizes: Vec<_> =
            with_path().map(|(node, seen)| format!("{node} {}", mib(seen.lun_bytes))).collect();
        bail!(
            "the nodes see different sizes of the LUN ({}): make the storage present the new size to all \
             of them, and try again. Nothing was changed",
            sizes.join(", ")
        );
    }
    if first.room_bytes < GROWTH_BYTES_MIN {
        bail!(
            "the LUN size is {} on all nodes, and the volume uses all of it: expand the LUN on the storage first",
            mib(first.lun_bytes)
        );
    }
    Ok(*first)
}

fn wait_grown(backend: &dyn Backend, name: &str, task: &Running) -> anyhow::Result<()> {
    task.show(format!("growing the file system of {name}"), None);
    let deadline = Instant::now() + GROW_LIMIT;
    loop {
        match backend.db()?.growth(name) {
            Some(Growth::Wanted { .. }) if Instant::now() < deadline => std::thread::sleep(LOOK_EVERY),
            Some(Growth::Wanted { .. }) => {
                bail!(
                    "{name} is still growing after {} s; request the growth again to keep waiting, or see `csvctl events`",
                    GROW_LIMIT.as_secs()
                )
            }
            Some(Growth::Done) => return set(backend, grow_key(name), None),
            // Somebody else has seen it first.
            None => return Ok(()),
            Some(Growth::Failed(why)) => {
                set(backend, grow_key(name), None)?;
                bail!("{name} has not grown: {why}. Fix the cause and request the growth again")
            }
            Some(Growth::Asked) => {
                bail!("another request to grow {name} has started; request the growth again")
            }
        }
    }
}

fn set(backend: &dyn Backend, key: String, value: Option<&Growth>) -> anyhow::Result<()> {
    Ok(backend.order(Command::Property { key, value: value.map(Growth::to_string) }).map(drop)?)
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_grows_when_all_nodes_with_a_path_see_the_same() {
        let seen = |sizes: &[(&str, u64, u64)]| -> BTreeMap<String, Seen> {
            let seen = |(node, lun, behind): &(&str, u64, u64)| {
                ((*node).to_owned(), Seen { lun_bytes: lun << 20, room_bytes: behind << 20 })
            };
            sizes.iter().map(seen).collect()
        };
        let growth = agreed(&seen(&[("n1", 768, 256), ("n2", 768, 256), ("n3", 0, 0)])).unwrap();
        assert_eq!(growth.room_bytes, 256 << 20);
        for (sizes, word) in [
            (&[("n1", 768, 256), ("n2", 512, 0)][..], "n1 768 MiB, n2 512 MiB"),
            (&[("n1", 512, 0), ("n2", 512, 0)], "on the storage first"),
            (&[("n3", 0, 0)], "no node has a path"),
        ] {
            let error = agreed(&seen(sizes)).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
