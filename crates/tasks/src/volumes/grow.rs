//! The LUN has grown on its storage, and the volume is to grow with it. All nodes look at the LUN, and only
//! when they see one size does the owner mount the volume anew, with its label at the new end. Nobody gets an error meanwhile.

use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::{Backend, LOOK_EVERY, Result, Running, volumes};
use anyhow::bail;
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{
    Claim, ClusterDb, Command, Growth, NodeState, VolumeState, grow_key, rescan_key, seen_key,
};
use csv_types::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Seen {
    /// Its size; 0 without a path to it.
    lun_bytes: u64,
    /// By how much the volume could grow.
    room_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Grow {
    volume: String,
    /// What the nodes have agreed on, and the epoch at that time.
    agreed: Option<(Seen, Epoch)>,
}

impl Grow {
    pub fn new(db: &ClusterDb, volume: &str) -> Result<Grow> {
        Ok(Grow { volume: volumes::named(db, volume)?.name.clone(), agreed: None })
    }

    fn property(&self, value: Option<&Growth>) -> Command {
        Command::Property { key: grow_key(&self.volume), value: value.map(Growth::to_string) }
    }

    fn measure(&mut self, task: &Running) -> Result<Flow> {
        let (db, name) = (task.node().fresh_db()?, &self.volume);
        if matches!(db.growth(name), Some(Growth::Wanted { after, .. }) if volumes::named(&db, name)?.epoch > after)
        {
            return Ok(Flow::Goto("grow"));
        }
        let seen =
            agree(task, name, task).map_err(|error| error.downcast().unwrap_or_else(Problem::conflict))?;
        let db = task.node().fresh_db()?;
        let volume = volumes::named(&db, name)?;
        volume
            .owner
            .ok_or_else(|| Problem::conflict(format!("{name} has no owner; bring it online first")))?;
        self.agreed = Some((seen, volume.epoch));
        task.commit_with([
            self.property(Some(&Growth::Wanted { after: volume.epoch, lun_bytes: seen.lun_bytes }))
        ]);
        Ok(Flow::Next)
    }

    /// Whichever node mounts the volume next lets it grow.
    fn remount(&mut self, task: &Running) -> Result<Flow> {
        let (name, after) = (&self.volume, self.agreed.map_or(Epoch(0), |(_, epoch)| epoch));
        let volume = volumes::until(task, name, task, |volume| volume.state == VolumeState::Online)?;
        let Some(owner) = volume.owner.filter(|_| volume.epoch == after) else { return Ok(Flow::Next) };
        task.show(format!("{} is remounting {name}", task.db()?.node_name(owner)), None);
        let released = volumes::release(task, &volume, owner, "its LUN has grown".to_owned());
        if released.is_err() && volumes::named(&*task.node().fresh_db()?, name)? != &volume {
            return Ok(Flow::Goto("remount"));
        }
        released?;
        volumes::until(task, name, task, |volume| volume.state == VolumeState::Online)?;
        let has_remounted = volumes::named(&*task.db()?, name)?.epoch > after;
        has_remounted
            .then_some(Flow::Next)
            .ok_or_else(|| Problem::conflict(format!("{name} could not be remounted; see `csvctl events`")))
    }

    fn grow(&mut self, task: &Running) -> Result<Flow> {
        let (name, began) = (&self.volume, Instant::now());
        task.show(format!("growing the file system of {name}"), None);
        let mut db = task.node().fresh_db()?;
        while let Some(Growth::Wanted { .. }) = db.growth(name) {
            if began.elapsed() > GROW_LIMIT {
                return Err(Problem::conflict(format!(
                    "{name} is still growing after {} s; see `csvctl events`",
                    GROW_LIMIT.as_secs()
                )));
            }
            std::thread::sleep(LOOK_EVERY);
            db = task.check_wanted().and_then(|()| task.db())?;
        }
        task.commit_with([self.property(None)]);
        if let Some(Growth::Failed(why)) = db.growth(name) {
            return Ok(Flow::Fail(Problem::new(
                ProblemKind::Conflict,
                format!("{name} has not grown: {why}"),
                "Fix the cause, and request the growth again.",
            )));
        }
        task.set_result(self.agreed.map_or(json!({ "volume": name }), |(seen, _)| {
            json!({ "volume": name, "lun_bytes": seen.lun_bytes, "grown_by_bytes": seen.room_bytes })
        }));
        Ok(Flow::Next)
    }
}

impl Kind for Grow {
    const NAME: &'static str = "grow";
    const STEPS: &'static [Step<Self>] = &[
        Step::repeatable("measure", Self::measure),
        Step::repeatable("remount", Self::remount),
        Step::required("grow", Self::grow),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Grow {}", self.volume)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::on_volume("growth", &self.volume)]
    }

    /// A growth that a new owner has begun is left to it.
    fn undo(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        let epoch = db.volumes.get(&self.volume).map(|volume| volume.epoch);
        let has_begun =
            matches!(db.growth(&self.volume), Some(Growth::Wanted { after, .. }) if epoch > Some(after));
        task.commit_with((!has_begun).then(|| self.property(None)));
        Ok(Flow::Next)
    }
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
                 cause",
                LOOK_LIMIT.as_secs()
            );
        }
        task.show(format!("{silent}: checking the LUN size"), None);
        std::thread::sleep(LOOK_EVERY);
    }
}

/// The node's answer to the last question, or why its volume must not grow.
fn answer(db: &ClusterDb, volume: &str, node: NodeId) -> Option<std::result::Result<Seen, String>> {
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
             of them, and try again",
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
