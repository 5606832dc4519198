//! `csvctl volume`: state, redirection, maintenance, where a file lies.

mod repair;

use crate::admin::{self, Target};
use crate::args::Switch;
use crate::output::{Bar, rfc3339, table};
use crate::{volume_create, volume_grow, volume_locks, volume_wait};
use anyhow::{Context, bail};
use clap::Subcommand;
use csv_admin::names::{node_id, node_ids, volume_name};
use csv_admin::request;
use csv_cluster::db::{ClusterDb, Command, Volume, VolumeSetting, VolumeState as DbState, stays_key};
use csv_types::NodeId;
use csv_types::admin::{Answer, ControlChoice, Request, VolumeState};
use csv_types::config::LocalConfig;
use csv_types::input::{self, Unit};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A planned move takes no longer than draining and a start.
const MOVE_LIMIT: Duration = Duration::from_secs(150);
const MOVE_LOOK: Duration = Duration::from_millis(50);

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume on a LUN.
    Create(volume_create::Args),
    /// Show the I/O mode of every node for each volume, and the reason.
    State {
        /// Show only this volume.
        volume: Option<String>,
    },
    /// Redirect all file I/O through the coordinator's file system.
    Redirect {
        /// On or off.
        switch: Switch,
        /// Apply to this node only [default: all nodes].
        #[arg(long)]
        node: Option<String>,
        /// Name of the volume; optional if there is only one.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Choose the transport to the coordinator: its control port, or SMB if a firewall blocks that port.
    Control {
        /// Transport: auto, port or smb. `auto` uses SMB while the port cannot be reached.
        #[arg(value_parser = control_choice)]
        way: ControlChoice,
        /// Name of the volume; optional if there is only one.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Turn maintenance mode on or off. In maintenance, data I/O is paused and metadata stays readable.
    Maintenance {
        /// On or off.
        switch: Switch,
        /// Name of the volume; optional if there is only one.
        #[arg(long)]
        volume: Option<String>,
    },
    /// List the volumes with their owner, state and reservations.
    List,
    /// Add a volume from `volume create` to the cluster, and mount it on every node.
    Add {
        /// Name of the volume.
        name: String,
        /// Preferred owners, best first.
        #[arg(long, value_delimiter = ',')]
        preferred: Vec<String>,
        /// Device of the volume on this node [default: found by its label].
        #[arg(long, value_name = "DEVICE")]
        lun: Option<PathBuf>,
    },
    /// Remove an offline volume from the cluster. Its data stays on the LUN, which any host can then access.
    Remove {
        /// Name of the volume.
        name: String,
    },
    /// Move the coordinator role of a volume to another node, without I/O errors.
    Move {
        /// Name of the volume.
        name: String,
        /// Destination node.
        #[arg(required_unless_present = "to")]
        node: Option<String>,
        /// Destination node, as an option like that of `group move` and `vm move`.
        #[arg(long, value_name = "NODE", conflicts_with = "node")]
        to: Option<String>,
        /// Do not wait for the move to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Bring a volume online.
    Online {
        /// Name of the volume.
        name: String,
    },
    /// Wait until volumes can be used on this node.
    Wait {
        /// Names of the volumes [default: all that are not offline].
        volumes: Vec<String>,
        /// Timeout in seconds.
        #[arg(long, default_value_t = 120, value_parser = Unit::Seconds.parser::<u64>())]
        timeout_s: u64,
    },
    /// Take a volume offline on all nodes.
    Offline {
        /// Name of the volume.
        name: String,
    },
    /// Set the preferred owners of a volume, best first. Without nodes, clear the preference.
    Preferred {
        /// Name of the volume.
        name: String,
        /// Names of nodes.
        nodes: Vec<String>,
    },
    /// List the nodes and processes that hold or wait for file locks on a volume.
    Locks {
        /// Show only this file, given as a path under /ClusterStorage or relative to the volume.
        path: Option<PathBuf>,
        /// Name of the volume; optional if the path identifies it or there is only one.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Discard free space on a thin-provisioned LUN, like fstrim.
    Trim {
        /// Name of the volume; optional if there is only one.
        volume: Option<String>,
    },
    /// Restart this node's csvfs with the installed version after an upgrade, keeping files open.
    Renew {
        /// Name of the volume; optional if there is only one.
        volume: Option<String>,
    },
    /// Grow a volume online after its LUN was expanded on the storage.
    Grow {
        /// Name of the volume; optional if there is only one.
        volume: Option<String>,
    },
    /// Check a volume for damage without changing it. The check is complete only if the volume is offline.
    Check(repair::CheckArgs),
    /// Repair the file system and the label of a volume that is offline, saving its metadata first.
    Repair(repair::RepairArgs),
    /// Show where a file's data is stored on the LUN.
    Map {
        /// File, given as a path under /ClusterStorage or relative to the volume.
        path: PathBuf,
        /// Name of the volume; optional if the path identifies it or there is only one.
        #[arg(long)]
        volume: Option<String>,
    },
}

/// Carries the command out.
pub(crate) fn run(command: VolumeCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Create(args) => {
            target.enter_named()?;
            volume_create::run(args)
        }
        VolumeCommand::State { volume } => {
            let config = target.enter()?;
            print_state(&config, volume, json)
        }
        VolumeCommand::Redirect { switch, node, volume } => {
            let config = target.enter()?;
            let db = admin::database(&config)?;
            let node = node.map(|name| node_id(&db, &name).map(|id| db.node_name(id))).transpose()?;
            let volume = only_volume(&db, volume)?;
            admin::ask(&config, &Request::Redirect { volume, on: switch.is_on(), node }).map(drop)
        }
        VolumeCommand::Control { way, volume } => {
            let config = target.enter()?;
            let volume = only_volume(&admin::database(&config)?, volume)?;
            admin::command(&config, &VolumeSetting::Control(way).command(&volume))
        }
        VolumeCommand::Maintenance { switch, volume } => {
            let config = target.enter()?;
            let volume = only_volume(&admin::database(&config)?, volume)?;
            admin::ask(&config, &Request::Maintenance { volume, on: switch.is_on() }).map(drop)
        }
        VolumeCommand::Map { path, volume } => {
            let config = target.enter()?;
            map(&config, &path, volume, json)
        }
        VolumeCommand::Trim { volume } => trim(&target.enter()?, volume, json),
        VolumeCommand::Renew { volume } => {
            let config = target.enter()?;
            let volume = only_volume(&admin::database(&config)?, volume)?;
            admin::ask(&config, &Request::Renew { volume }).map(drop)
        }
        VolumeCommand::Grow { volume } => volume_grow::run(&target.enter()?, volume, json),
        VolumeCommand::Check(args) => repair::check(&target.enter()?, args, json),
        VolumeCommand::Repair(args) => repair::repair(&target.enter()?, args, json),
        VolumeCommand::Locks { path, volume } => volume_locks::run(&target.enter()?, path, volume, json),
        VolumeCommand::List => print_list(&admin::database(&target.enter()?)?, json),
        VolumeCommand::Add { name, preferred, lun } => add(&target.enter()?, &name, preferred, lun),
        VolumeCommand::Remove { name } => remove(&target.enter()?, name),
        VolumeCommand::Move { name, node, to, no_wait } => {
            let node = node.or(to).context("no destination node was specified")?;
            move_to(&target.enter()?, &name, &node, no_wait)
        }
        VolumeCommand::Online { name } => {
            admin::command(&target.enter()?, &Command::VolumeBringOnline { name })
        }
        VolumeCommand::Wait { volumes, timeout_s } => {
            volume_wait::run(&target.enter()?, &volumes, Duration::from_secs(timeout_s))
        }
        VolumeCommand::Offline { name } => {
            let reason = "on request".to_owned();
            admin::command(&target.enter()?, &Command::VolumeOffline { name, reason })
        }
        VolumeCommand::Preferred { name, nodes } => {
            let config = target.enter()?;
            let preferred = node_ids(&admin::database(&config)?, &nodes)?;
            admin::command(&config, &Command::VolumePreferred { name, preferred })
        }
    }
}

fn add(config: &LocalConfig, name: &str, preferred: Vec<String>, lun: Option<PathBuf>) -> anyhow::Result<()> {
    let lun = lun.map(std::path::absolute).transpose()?;
    admin::ask_cluster(config, request::AddVolume { name: name.to_owned(), preferred, lun })?;
    if !config.scan_luns && !config.luns.contains_key(name) {
        eprintln!(
            "csvctl: warning: this node will not find the LUN of {name} (scan_luns = false), and the volume stays \
             offline unless another node does; set its device in [local.luns] of csv.toml and restart csvd"
        );
    }
    Ok(())
}

fn remove(config: &LocalConfig, name: String) -> anyhow::Result<()> {
    let left: Vec<String> = admin::ask_cluster(config, request::RemoveVolume { name })?;
    for text in left {
        eprintln!("csvctl: the volume is removed, but {text}");
    }
    Ok(())
}

fn control_choice(word: &str) -> Result<ControlChoice, String> {
    ControlChoice::from_word(&input::keyword(word)).ok_or_else(|| "expected auto, port or smb".to_owned())
}

/// Orders the move and waits until the volume is online there, or elsewhere.
fn move_to(config: &LocalConfig, name: &str, node: &str, no_wait: bool) -> anyhow::Result<()> {
    let db = admin::database(config)?;
    let to = node_id(&db, node)?;
    let volume =
        db.volumes.get(&volume_name(&db, name)).with_context(|| format!("there is no volume \"{name}\""))?;
    if volume.owner == Some(to) {
        bail!("{node} already owns {name}");
    }
    release(config, volume, to, "on request")?;
    if no_wait { Ok(()) } else { wait_online(config, volume, to) }
}

/// Orders that a volume goes to a node, which may be the one that has it.
pub(crate) fn release(config: &LocalConfig, volume: &Volume, to: NodeId, reason: &str) -> anyhow::Result<()> {
    let (name, epoch, reason) = (volume.name.clone(), volume.epoch, reason.to_owned());
    admin::command(config, &Command::VolumeRelease { name, epoch, to: Some(to), reason })
}

/// Waits until a volume that was released is online on that node.
pub(crate) fn wait_online(config: &LocalConfig, before: &Volume, to: NodeId) -> anyhow::Result<()> {
    let name = &before.name;
    let deadline = Instant::now() + MOVE_LIMIT;
    loop {
        let db = admin::database(config)?;
        let volume = db.volumes.get(name).with_context(|| format!("volume {name} no longer exists"))?;
        if volume.state == DbState::Online && (volume.epoch > before.epoch || volume.owner != Some(to)) {
            if volume.owner == Some(to) {
                return Ok(());
            }
            let owner = volume.owner.map_or_else(|| "no node".to_owned(), |owner| db.node_name(owner));
            bail!("the move was aborted and {name} is on {owner}; see `csvctl events`");
        }
        if Instant::now() >= deadline {
            bail!("{name} is still {} after {} s; see `csvctl events`", volume.state, MOVE_LIMIT.as_secs());
        }
        std::thread::sleep(MOVE_LOOK);
    }
}

fn print_list(db: &ClusterDb, json: bool) -> anyhow::Result<()> {
    if json {
        let rows: Vec<Value> = db
            .volumes
            .values()
            .map(|volume| {
                json!({
                    "name": volume.name,
                    "id": volume.id,
                    "fs": volume.fs,
                    "state": volume.state.to_string(),
                    "reason": reason(db, volume),
                    "owner": volume.owner.map(|owner| db.node_name(owner)),
                    "epoch": volume.epoch,
                    "preferred": volume.preferred.iter().map(|node| db.node_name(*node)).collect::<Vec<_>>(),
                    "members": volume.members,
                })
            })
            .collect();
        println!("{}", serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    let head = ["VOLUME", "FS", "STATE", "OWNER", "EPOCH", "SINCE", "WRITERS", "REASON"];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    for volume in db.volumes.values() {
        let members = volume.members.iter().map(|(node, member)| match member.state {
            csv_cluster::db::MemberState::Admitted => db.node_name(*node),
            other @ (csv_cluster::db::MemberState::FencePending | csv_cluster::db::MemberState::Fenced) => {
                format!("{} ({other:?})", db.node_name(*node))
            }
        });
        cells.push(vec![
            volume.name.clone(),
            volume.fs.clone(),
            volume.state.to_string(),
            volume.owner.map_or_else(|| "-".to_owned(), |owner| db.node_name(owner)),
            volume.epoch.to_string(),
            rfc3339(volume.since_unix_ms / 1000 * 1000),
            members.collect::<Vec<_>>().join(", "),
            reason(db, volume).to_owned(),
        ]);
    }
    print!("{}", table(&cells));
    Ok(())
}

/// Why the volume is in its state, or stays with an owner that has trouble.
fn reason<'a>(db: &'a ClusterDb, volume: &'a Volume) -> &'a str {
    db.properties.get(&stays_key(&volume.name)).map_or_else(|| volume.state.reason(), String::as_str)
}

pub(crate) fn only_volume(db: &ClusterDb, name: Option<String>) -> anyhow::Result<String> {
    let names: Vec<&str> = db.volumes.keys().map(String::as_str).collect();
    choose(&names, name)
}

fn choose(names: &[&str], name: Option<String>) -> anyhow::Result<String> {
    if let Some(found) = name.as_ref().and_then(|name| input::find(names, name)) {
        return Ok(found.to_owned());
    }
    match (name, names) {
        (Some(name), []) => bail!("there is no volume \"{name}\": the cluster has none"),
        (Some(name), names) => bail!("there is no volume \"{name}\"; volumes: {}", names.join(", ")),
        (None, [only]) => Ok((*only).to_owned()),
        (None, []) => {
            bail!(
                "the cluster has no volumes; create one with `csvctl volume create` and add it with `csvctl volume add`"
            )
        }
        (None, names) => bail!("there are several volumes ({}); select one with --volume", names.join(", ")),
    }
}

fn print_state(config: &LocalConfig, volume: Option<String>, json: bool) -> anyhow::Result<()> {
    // Asked in any case: that answer says when this node is cut off, and the rows do not.
    let db = admin::database(config)?;
    let volume = volume.map(|name| only_volume(&db, Some(name))).transpose()?;
    let Answer::State { mut rows } = admin::ask(config, &Request::State { volume })? else {
        bail!(
            "unexpected response from csvd (expected a volume state); csvctl and csvd must be the same version"
        );
    };
    rows.sort_by(|a, b| (&a.volume, &a.node).cmp(&(&b.volume, &b.node)));
    if json {
        let rows: Vec<Value> = rows.iter().map(state_object).collect();
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print!("{}", state_table(&rows));
    }
    Ok(())
}

fn state_object(row: &VolumeState) -> Value {
    json!({
        "node": row.node,
        "volume": row.volume,
        "role": row.role,
        "mode": row.mode.kind.to_string(),
        "reason": row.mode.reason.to_string(),
        "since": rfc3339(row.since_unix_s.saturating_mul(1000)),
        "epoch": row.epoch,
        "control": row.control,
        "control_reason": row.control_reason,
        "io": row.io,
    })
}

fn state_table(rows: &[VolumeState]) -> String {
    let head = [
        "NODE",
        "VOLUME",
        "ROLE",
        "MODE",
        "REASON",
        "SINCE",
        "DIRECT R/W",
        "BLOCK R/W",
        "FS R/W",
        "OPEN",
        "CONTROL",
    ];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    for row in rows {
        let reason = row.mode.reason.to_string();
        cells.push(vec![
            row.node.clone(),
            row.volume.clone(),
            row.role.clone(),
            row.mode.kind.to_string(),
            if reason.is_empty() { "-".to_owned() } else { reason },
            rfc3339(row.since_unix_s.saturating_mul(1000)),
            format!("{}/{}", row.io.direct_reads, row.io.direct_writes),
            format!("{}/{}", row.io.block_reads, row.io.block_writes),
            format!("{}/{}", row.io.fs_reads, row.io.fs_writes),
            row.io.open_files.to_string(),
            match row.control_reason.as_str() {
                "" => row.control.to_string(),
                why => format!("{}: {why}", row.control),
            },
        ]);
    }
    table(&cells)
}

fn trim(config: &LocalConfig, volume: Option<String>, json: bool) -> anyhow::Result<()> {
    let volume = only_volume(&admin::database(config)?, volume)?;
    let bar = Bar::new();
    let (mut told, mut from) = (0, Some(0));
    while let Some(at) = from {
        let request = Request::Trim { volume: volume.clone(), from: at };
        let answer = admin::ask(config, &request).inspect_err(|_| bar.clear())?;
        let Answer::Trimmed { bytes, next, size } = answer else {
            bail!(
                "unexpected response from csvd (expected a trim result); csvctl and csvd must be the same version"
            );
        };
        (told, from) = (told + bytes, next);
        let percent = next.and_then(|next| (next * 100).checked_div(size));
        bar.show(
            format!("{volume}: {}", told_free(told)),
            percent.and_then(|percent| u8::try_from(percent).ok()),
        );
    }
    bar.clear();
    if json {
        println!("{}", json!({ "volume": volume, "bytes": told }));
    } else {
        println!("{volume}: {}", told_free(told));
    }
    Ok(())
}

fn told_free(bytes: u64) -> String {
    format!("discarded {} MiB of free space", bytes >> 20)
}

fn map(config: &LocalConfig, path: &Path, volume: Option<String>, json: bool) -> anyhow::Result<()> {
    let db = admin::database(config)?;
    let names: Vec<&str> = db.volumes.keys().map(String::as_str).collect();
    let (volume, path) = split_path(&config.mount_dir, &names, path, volume)?;
    let path = path.to_str().context("the path must be valid UTF-8")?.to_owned();
    let Answer::Map { extents } = admin::ask(config, &Request::Map { volume, path })? else {
        bail!(
            "unexpected response from csvd (expected an extent map); csvctl and csvd must be the same version"
        );
    };
    if json {
        println!("{}", serde_json::to_string_pretty(&extents)?);
        return Ok(());
    }
    let mut cells = vec![["FILE OFFSET", "LUN OFFSET", "LENGTH"].map(str::to_owned).to_vec()];
    for extent in extents {
        cells.push(vec![
            extent.file_offset.to_string(),
            extent.lun_offset.to_string(),
            extent.len.to_string(),
        ]);
    }
    print!("{}", table(&cells));
    Ok(())
}

/// Volume and path below it. A path under the mount directory tells the volume; symbolic links are followed, as
/// programs would.
pub(crate) fn split_path(
    mount_dir: &Path,
    names: &[&str],
    path: &Path,
    volume: Option<String>,
) -> anyhow::Result<(String, PathBuf)> {
    let whole = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if let Ok(below) = whole.strip_prefix(mount_dir) {
        let mut parts = below.components();
        if let Some(first) = parts.next() {
            let name = first.as_os_str().to_string_lossy().into_owned();
            return Ok((choose(names, Some(name))?, parts.as_path().to_owned()));
        }
    }
    let below = path.strip_prefix("/").unwrap_or(path);
    Ok((choose(names, volume)?, below.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::admin::{ControlWay, IoCounts};
    use csv_types::{Epoch, Mode, ModeKind, Reason};

    #[test]
    fn state_in_json_has_the_promised_fields() {
        let row = VolumeState {
            node: "n3".into(),
            volume: "Volume1".into(),
            role: "data-server".into(),
            mode: Mode { kind: ModeKind::BlockRedirected, reason: Reason::NoDiskConnectivity },
            since_unix_s: 951_782_400,
            epoch: Epoch(7),
            control: ControlWay::Smb,
            control_reason: "10.0.0.2:7450 does not answer".into(),
            io: IoCounts { block_reads: 3, ..IoCounts::default() },
            load: Default::default(),
        };
        let object = state_object(&row);
        assert_eq!(object["mode"], "block-redirected");
        assert_eq!(object["reason"], "NoDiskConnectivity");
        assert_eq!(object["since"], "2000-02-29T00:00:00Z");
        assert_eq!(object["epoch"], 7);
        assert_eq!(
            (&object["control"], &object["control_reason"]),
            (&json!("smb"), &json!(row.control_reason))
        );
        assert_eq!(object["io"]["block_reads"], 3);
        let direct = VolumeState { mode: Mode::DIRECT, ..row };
        assert_eq!(state_object(&direct)["reason"], "");
        assert!(state_table(&[direct]).lines().nth(1).unwrap().contains("direct  -"));
    }

    #[test]
    fn paths_and_names_lead_to_the_volume() {
        let split = |path: &str, volume: Option<&str>| {
            let mount_dir = Path::new("/ClusterStorage");
            split_path(mount_dir, &["Volume1"], Path::new(path), volume.map(str::to_owned))
        };
        let expected = ("Volume1".to_owned(), PathBuf::from("vm/disk.img"));
        assert_eq!(split("/ClusterStorage/Volume1/vm/disk.img", None).unwrap(), expected);
        assert_eq!(split("vm/disk.img", None).unwrap(), expected);
        assert_eq!(split("/vm/disk.img", Some("Volume1")).unwrap(), expected);
        let error = split("/ClusterStorage/Volume9/x", None).unwrap_err().to_string();
        assert!(error.contains("Volume9") && error.contains("Volume1"), "{error}");
    }
}
