//! `csvctl volume wait`: until the volumes can be used on this node. At boot a unit calls it before what lies on them starts.

use crate::node::{self, NotStarted};
use crate::request;
use crate::terminal::Bar;
use anyhow::{Context, bail};
use csv_admin::client::ClientError;
use csv_cluster::db::ClusterDb;
use csv_types::config::LocalConfig;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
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
            Ok(db) => missing(config, &wanted(&db, names)?, deadline),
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

fn wanted(db: &ClusterDb, names: &[String]) -> anyhow::Result<Vec<String>> {
    if names.is_empty() {
        let online = db.volumes.values().filter(|volume| volume.want_online);
        return Ok(online.map(|volume| volume.name.clone()).collect());
    }
    let names: Vec<String> = names
        .iter()
        .map(|name| db.find_directory(name).map_or(name, |(volume, _)| &volume.name).clone())
        .collect();
    for name in &names {
        let volume = db.volumes.get(name).with_context(|| format!("there is no volume \"{name}\""))?;
        if !volume.want_online {
            bail!("{name} is offline; bring it online with `csvctl volume online {name}`");
        }
    }
    Ok(names)
}

/// Those whose mount does not answer yet. One that waits for its coordinator keeps whoever asks waiting, too.
fn missing(config: &LocalConfig, names: &[String], deadline: Instant) -> Vec<String> {
    let (answer, answers) = channel();
    for name in names {
        let (path, name, answer) =
            (csv_types::mount_point::of(&config.mount_dir, name), name.clone(), answer.clone());
        std::thread::spawn(move || {
            if is_there(&path) {
                let _ = answer.send(name);
            }
        });
    }
    drop(answer);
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
