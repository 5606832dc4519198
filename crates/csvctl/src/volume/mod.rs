//! `csvctl volume`.

mod create;
mod files;
mod repair;
pub(crate) mod select;
mod show;

use crate::api::{Api, action, path};
use crate::args::Switch;
use crate::output;
use crate::target::Target;
use anyhow::{Context, ensure};
use clap::Subcommand;
use csv_api_client::client;
use csv_api_client::model::{ModeSpec, VolumeAdd, VolumeMove, VolumeRename, VolumeSpec};
use csv_node_tools::node;
use csv_types::admin::{ControlChoice, Request};
use csv_types::input::{self, Unit};
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use select::locate;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume on a LUN.
    Create(create::Args),
    /// List this node's LUNs, and what is on each.
    Luns,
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
    /// Choose the transport of metadata and redirected data: its control port, or SMB if a firewall blocks that port.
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
    /// Show a volume's I/O, used space and events, for up to a week.
    History {
        /// Name of the volume; optional if there is only one.
        volume: Option<String>,
        #[command(flatten)]
        period: crate::history::PeriodArgs,
    },
    /// Show a volume's state, space and settings, and each node's I/O mode.
    Show {
        /// Name of the volume; optional if there is only one.
        volume: Option<String>,
    },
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
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the volume.
        name: String,
        /// Remove it although VMs, resources or schedules use it, as before adding it again.
        #[arg(long)]
        force: bool,
    },
    /// Rename a volume on all nodes while it is in use. Its old path keeps working.
    Rename {
        /// Name of the volume.
        old: String,
        /// Its new name under /ClusterStorage.
        new: String,
    },
    /// Drop the paths that a volume had before it was renamed. Its VMs and resources must be stopped.
    DropOldPaths {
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
    /// Move the disks of all virtual machines to another volume, also while they run.
    Evacuate {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        options: crate::vm::devices::MoveArgs,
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
    /// Take a volume offline on all nodes. Refused while guests, shares or other resources run from it.
    Offline {
        /// Name of the volume.
        name: String,
        /// Go ahead although running guests lose their storage.
        #[arg(long)]
        force: bool,
        /// Do not wait until it is offline.
        #[arg(long)]
        no_wait: bool,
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

fn control_choice(word: &str) -> Result<ControlChoice, String> {
    ControlChoice::from_word(&input::keyword(word)).ok_or_else(|| "expected auto, port or smb".to_owned())
}

pub(crate) fn run(command: VolumeCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let api = || target.api(json);
    let set_mode = |volume, spec: ModeSpec| {
        let api = api()?;
        api.order("PUT", &path("volumes", &select::volume(&api, volume)?, "/mode"), &spec).map(drop)
    };
    let post = |path: String| api()?.order("POST", &path, &()).map(drop);
    let same = ModeSpec::default();
    match command {
        VolumeCommand::Create(args) => create::run(args, target, json),
        VolumeCommand::List => show::list(&api()?),
        VolumeCommand::Luns => show::luns(&api()?),
        VolumeCommand::Show { volume } => show::one(&api()?, volume),
        VolumeCommand::History { volume, period } => history(&api()?, volume, &period),
        VolumeCommand::State { volume } => show::state(&api()?, volume),
        VolumeCommand::Redirect { switch, node, volume } => {
            set_mode(volume, ModeSpec { redirected: Some(switch.is_on()), node, ..same })
        }
        VolumeCommand::Control { way, volume } => set_mode(volume, ModeSpec { control: Some(way), ..same }),
        VolumeCommand::Maintenance { switch, volume } => {
            set_mode(volume, ModeSpec { maintenance: Some(switch.is_on()), ..same })
        }
        VolumeCommand::Map { path, volume } => files::map(&api()?, &path, volume),
        VolumeCommand::Locks { path, volume } => files::locks(&api()?, path, volume),
        VolumeCommand::Trim { volume } => trim(&api()?, volume),
        VolumeCommand::Grow { volume } => grow(&api()?, volume),
        VolumeCommand::Check(args) => repair::check(target, args, json),
        VolumeCommand::Repair(args) => repair::repair(&target.enter()?, args, json),
        VolumeCommand::Add { name, preferred, lun } => {
            let api = api()?;
            let lun = lun.map(|lun| api.node_path(&lun)).transpose()?;
            api.order("POST", &path("volumes", &name, "/add"), &VolumeAdd { lun, preferred }).map(drop)
        }
        VolumeCommand::Remove { name, force } => {
            api()?.remove_with("volumes", &name, if force { "?force=true" } else { "" }).map(drop)
        }
        VolumeCommand::Rename { old, new } => {
            api()?.order("POST", &path("volumes", &old, "/rename"), &VolumeRename { to: new }).map(drop)
        }
        VolumeCommand::DropOldPaths { name } => {
            api()?.order("DELETE", &path("volumes", &name, "/old-paths"), &()).map(drop)
        }
        VolumeCommand::Move { name, node, to, no_wait } => {
            let order = VolumeMove { to: node.or(to).context("no destination node was specified")? };
            let change = api()?.order("POST", &action("volumes", &name, "move", no_wait), &order)?;
            ensure!(change.changed, "{} already owns {name}", order.to);
            Ok(())
        }
        VolumeCommand::Evacuate { name, options } => evacuate(&api()?, &name, options),
        VolumeCommand::Online { name } => post(action("volumes", &name, "start", true)),
        VolumeCommand::Offline { name, force, no_wait } => {
            post(action("volumes", &name, "stop", no_wait) + if force { "&force=true" } else { "" })
        }
        VolumeCommand::Preferred { name, nodes } => {
            let spec = VolumeSpec { preferred: Some(nodes), ..VolumeSpec::default() };
            api()?.order("PUT", &path("volumes", &name, ""), &spec).map(drop)
        }
        VolumeCommand::Wait { volumes, timeout_s } => {
            csv_node_tools::volume_wait::run(&target.enter()?, &volumes, Duration::from_secs(timeout_s))
        }
        VolumeCommand::Renew { volume } => {
            let config = target.enter()?;
            let request = Request::Renew { volume: select::local_volume(&config, volume)? };
            client::ask_socket(&node::socket(&config), &request, client::LIMIT).map(drop)
        }
    }
}

fn history(api: &Api, volume: Option<String>, period: &crate::history::PeriodArgs) -> anyhow::Result<()> {
    crate::history::of_volume(api, &select::volume(api, volume)?, period)
}

fn evacuate(api: &Api, name: &str, options: crate::vm::devices::MoveArgs) -> anyhow::Result<()> {
    options.run(api, &path("volumes", name, "/evacuate"), |result| {
        let count = result["moved"].as_array().map_or(0, Vec::len);
        format!("moved {count} files; no VM or resource uses {name} any more")
    })
}

fn trim(api: &Api, volume: Option<String>) -> anyhow::Result<()> {
    let name = select::volume(api, volume)?;
    let result = api.order("POST", &path("volumes", &name, "/trim"), &())?.result();
    let mib = result["bytes"].as_u64().unwrap_or(0) >> 20;
    output::line(api.json, &result, &format!("{name}: discarded {mib} MiB of free space"));
    Ok(())
}

fn grow(api: &Api, volume: Option<String>) -> anyhow::Result<()> {
    let name = select::volume(api, volume)?;
    let result = api.order("POST", &path("volumes", &name, "/grow"), &())?.result();
    let text = match result["grown_by_bytes"].as_u64().zip(result["lun_bytes"].as_u64()) {
        Some((by, size)) => {
            format!("{name} has grown by {} MiB; its LUN size is {} MiB", by >> 20, size >> 20)
        }
        None => format!("{name} has grown as previously requested"),
    };
    output::line(api.json, &result, &text);
    Ok(())
}
