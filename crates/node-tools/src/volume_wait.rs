//! `csvctl volume wait`: until the volumes can be used on this node. At boot a unit calls it before what lies on them starts.

use crate::node::{self, NotStarted};
use crate::terminal::Bar;
use anyhow::{Context, bail};
use csv_api_client::client::ClientError;
use csv_cluster::db::{ClusterDb, Volume, VolumeState};
use csv_requests::request;
use csv_types::config::LocalConfig;
use csv_types::{input, mount_point};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// How often it is looked.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Waits for those volumes, or for all that are not offline.
pub fn run(config: &LocalConfig, names: &[String], limit: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + limit;
    let bar = Bar::new();
    // A volume that was added on another node a moment ago is waited for as well.
    let mut knows_all = false;
    loop {
        knows_all = knows_all || node::ask(config, request::CatchUp {}).is_ok();
        let missing = match node::database(config) {
            Ok(_) if !knows_all => vec!["a response from the cluster leader".to_owned()],
            Ok(db) => {
                let wanted = wanted(&db, names)?;
                // A mount that has no coordinator still answers for its root, from memory.
                let (online, others): (Vec<String>, Vec<String>) =
                    wanted.keys().cloned().partition(|name| db.volumes[name].state == VolumeState::Online);
                [others, missing(config, &online, deadline), missing_paths(&config.mount_dir, &wanted)]
                    .concat()
            }
            // csvd has an answer: this machine is in no cluster, say.
            Err(error) if matches!(error.downcast_ref(), Some(ClientError::Refused(_))) => return Err(error),
            Err(error) if error.is::<NotStarted>() => return Err(error),
            Err(error) => vec![format!("{error:#}")],
        };
        if missing.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "not available on this node after {} s: {}; see `csvctl volume list` and `csvctl events`",
                limit.as_secs(),
                missing.join(", ")
            );
        }
        bar.show(format!("waiting for {}", missing.join(", ")), None);
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Each volume, with its names in the mount directory that must lead to it.
type Wanted = BTreeMap<String, BTreeSet<String>>;

fn wanted(db: &ClusterDb, names: &[String]) -> anyhow::Result<Wanted> {
    if names.is_empty() {
        let online = db.volumes.values().filter(|volume| volume.want_online);
        return Ok(online.map(|volume| (volume.name.clone(), paths(volume).cloned().collect())).collect());
    }
    let mut wanted = Wanted::new();
    for typed in names {
        let (volume, _) =
            db.find_directory(typed).with_context(|| format!("there is no volume \"{typed}\""))?;
        let name = &volume.name;
        if !volume.want_online {
            bail!("{name} is offline; bring it online with `csvctl volume online {name}`");
        }
        // A name whose path was dropped stands for the current one.
        let path = input::find(paths(volume), typed).unwrap_or(volume.directory().as_str());
        wanted.entry(name.clone()).or_default().insert(path.to_owned());
    }
    Ok(wanted)
}

fn paths(volume: &Volume) -> impl Iterator<Item = &String> {
    volume.directories.kept().chain([volume.directory()]).chain(&volume.directories.subvolumes)
}

/// The paths that do not lead to their volume, for example because this node has a local directory of that name.
fn missing_paths(mount_dir: &Path, wanted: &Wanted) -> Vec<String> {
    let all = wanted.iter().flat_map(|(volume, names)| names.iter().map(move |name| (volume, name)));
    all.filter(|(volume, name)| !mount_point::leads_into(mount_dir, name, volume))
        .map(|(volume, name)| format!("the link from {} to volume {volume}", mount_dir.join(name).display()))
        .collect()
}

/// Those whose mount does not answer yet. One that waits for its coordinator keeps whoever asks waiting, too.
fn missing(config: &LocalConfig, names: &[String], deadline: Instant) -> Vec<String> {
    let (answer, answers) = channel();
    for name in names {
        let (path, name, answer) = (mount_point::of(&config.mount_dir, name), name.clone(), answer.clone());
        std::thread::spawn(move || {
            if is_there(&path) {
                let _ = answer.send(name);
            }
        });
    }
    drop(answer);
    // Without any time, even a volume that is there could not respond.
    let deadline = deadline.max(Instant::now() + LOOK_EVERY);
    let mut missing = names.to_vec();
    while let Ok(name) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        missing.retain(|other| *other != name);
    }
    missing
}

fn is_there(mount_point: &Path) -> bool {
    let root = statx(CWD, mount_point, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
    root.is_ok_and(|root| root.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
