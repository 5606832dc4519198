//! `csvctl lab`: a whole cluster on one machine, of real parts.
//!
//! Every node is a network, mount, PID, IPC and host-name namespace with its own csvd, csvfs and smbd; the LUN is one
//! file with a loop device per node. The commands here only choose; the work is done by the modules.

mod array;
mod cluster;
mod console;
mod down;
mod enter;
mod faults;
mod fuse;
mod lun;
mod net;
mod node;
mod ready;
mod spec;
mod sys;
mod up;

pub use enter::exec_csvctl;
pub use spec::{Lab, choose, names};

pub use lun::parse_size;

use anyhow::bail;
use clap::Subcommand;
use csv_types::admin::PathFault;
use csv_types::input::Unit;
use std::process::ExitCode;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Create a lab and wait until every node serves the volume.
    Up(up::UpArgs),
    /// Remove a lab and everything that it created.
    Down {
        /// Name of the lab; optional if there is only one.
        #[arg(long)]
        name: Option<String>,
        /// Remove every lab on this host.
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// List the labs on this host.
    List,
    /// Serve a lab's web console on this host, and print a sign-in address.
    Console {
        /// Name of the lab; optional if there is only one.
        #[arg(long)]
        name: Option<String>,
    },
    /// Forward connections from the socket on standard input into the lab; started by `lab console`.
    #[command(hide = true)]
    Forward {
        /// Destination address.
        to: std::net::SocketAddr,
    },
    /// Run a command on a lab node.
    Exec(enter::ExecArgs),
    /// Simulate a power cut: none of the node's unwritten data reaches the LUN.
    Crash(NodeArg),
    /// Stop nodes gracefully, keeping their LUN and state.
    Stop {
        /// Name of the lab; optional if there is only one.
        #[arg(long)]
        name: Option<String>,
        /// Nodes to stop [default: all].
        nodes: Vec<String>,
    },
    /// Restart a node. A running node is stopped gracefully first.
    Restart {
        #[command(flatten)]
        node: NodeArg,
        /// Wait this many seconds for the node to serve the volume; 0 waits for its csvd only.
        #[arg(long, default_value_t = 60, value_parser = Unit::Seconds.parser::<u64>())]
        wait_s: u64,
    },
    /// Partition a node from one or all other nodes by silently dropping packets.
    Partition {
        #[command(flatten)]
        node: NodeArg,
        /// Partition only from this node [default: all other nodes].
        #[arg(long)]
        from: Option<String>,
        /// Network number, starting at 1 [default: all networks].
        #[arg(long)]
        network: Option<u8>,
    },
    /// Block a node's control port, so that other nodes send metadata and redirected data over SMB.
    BlockControl(NodeArg),
    /// Remove all network partitions and unblock all ports.
    Heal {
        /// Name of the lab; optional if there is only one.
        #[arg(long)]
        name: Option<String>,
    },
    /// Fail all I/O from a node to the LUN.
    FailPath {
        #[command(flatten)]
        node: NodeArg,
        /// Apply to the witness LUN instead.
        #[arg(long)]
        witness: bool,
    },
    /// Fail a node's I/O to a byte range of the LUN, simulating a bad block.
    DamagePath {
        #[command(flatten)]
        node: NodeArg,
        /// Start offset on the LUN, in bytes; see `csvctl volume map FILE`.
        #[arg(long)]
        at: u64,
        /// Length in bytes.
        #[arg(long, default_value_t = 4096)]
        len: u64,
    },
    /// Stall a node's I/O to the LUN, or to a byte range of it, until heal-path.
    HangPath {
        #[command(flatten)]
        node: NodeArg,
        /// Start offset on the LUN, in bytes; see `csvctl volume map FILE`.
        #[arg(long, default_value_t = 0)]
        at: u64,
        /// Length in bytes [default: the whole LUN].
        #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
        len: u64,
    },
    /// Fail a node's next flush, simulating a LUN that has lost its write cache.
    LoseCache(NodeArg),
    /// Undo fail-path, delay-path, damage-path and hang-path.
    HealPath {
        #[command(flatten)]
        node: NodeArg,
        /// Apply to the witness LUN instead.
        #[arg(long)]
        witness: bool,
    },
    /// Add latency to all I/O from a node to the LUN.
    DelayPath {
        #[command(flatten)]
        node: NodeArg,
        /// Delay per I/O, in milliseconds.
        ms: u64,
    },
    /// Stall or fail the LUN for all nodes, including the coordinator's file system. Needs a lab with --array.
    Array {
        /// Name of the lab; optional if there is only one.
        #[arg(long)]
        name: Option<String>,
        /// What the array does from now on.
        action: array::Request,
    },
    /// Serve the LUN of a lab; started by `lab up`.
    #[command(hide = true)]
    ArrayServer {
        /// Directory of the lab.
        dir: std::path::PathBuf,
    },
    /// Run the init process of a node; started by `lab up`.
    #[command(hide = true)]
    NodeInit(node::InitArgs),
}

/// A node of a lab.
#[derive(Debug, clap::Args)]
pub struct NodeArg {
    /// Name of the lab; optional if there is only one.
    #[arg(long)]
    name: Option<String>,
    /// Node, for example n1.
    node: String,
}

impl NodeArg {
    fn load(&self) -> anyhow::Result<Lab> {
        load(self.name.as_deref())
    }

    fn load_to_change(&self) -> anyhow::Result<(Lab, spec::LabLock)> {
        Lab::load_to_change(&choose(self.name.as_deref())?)
    }
}

fn load(name: Option<&str>) -> anyhow::Result<Lab> {
    Lab::load(&choose(name)?)
}

impl LabCommand {
    /// Without a `--name` it is about that lab.
    fn mean(&mut self, lab: Option<&str>) {
        if let (Some(name @ None), Some(lab)) = (self.name_mut(), lab) {
            *name = Some(lab.to_owned());
        }
    }

    /// Where its `--name` stands; not of those that name a new lab, or none.
    fn name_mut(&mut self) -> Option<&mut Option<String>> {
        match self {
            LabCommand::Down { name, .. }
            | LabCommand::Stop { name, .. }
            | LabCommand::Heal { name }
            | LabCommand::Array { name, .. }
            | LabCommand::Console { name } => Some(name),
            LabCommand::Crash(node)
            | LabCommand::BlockControl(node)
            | LabCommand::LoseCache(node)
            | LabCommand::Restart { node, .. }
            | LabCommand::Partition { node, .. }
            | LabCommand::FailPath { node, .. }
            | LabCommand::DamagePath { node, .. }
            | LabCommand::HangPath { node, .. }
            | LabCommand::HealPath { node, .. }
            | LabCommand::DelayPath { node, .. } => Some(&mut node.name),
            LabCommand::Exec(args) => Some(&mut args.name),
            LabCommand::Up(_)
            | LabCommand::List
            | LabCommand::NodeInit(_)
            | LabCommand::Forward { .. }
            | LabCommand::ArrayServer { .. } => None,
        }
    }
}

/// Carries the command out; `lab` is the lab of other commands, which counts where no `--name` is given. Labs nest in nobody:
/// inside a node there are none.
pub fn run(mut command: LabCommand, lab: Option<&str>, json: bool) -> anyhow::Result<ExitCode> {
    command.mean(lab);
    if !rustix::process::geteuid().is_root() {
        bail!("labs need namespaces, mounts and loop devices; run this as root (sudo csvctl lab ...)");
    }
    match command {
        LabCommand::Up(args) => {
            let lab = up::run(&args)?;
            // In a new process, since one that has started a thread may be unable to enter a node.
            std::process::Command::new(std::env::current_exe()?)
                .args(["--lab", &lab.name, "--on", &lab.coordinator, "volume", "state"])
                .args(json.then_some("--json"))
                .status()?;
            if !json {
                print_hints(&lab);
            }
        }
        LabCommand::Down { all: true, .. } => down::run_all()?,
        LabCommand::Down { name, .. } => down::run(&choose(name.as_deref())?)?,
        LabCommand::List => list(json)?,
        LabCommand::Console { name } => console::run(&load(name.as_deref())?, json)?,
        LabCommand::Forward { to } => console::forward(to)?,
        LabCommand::Exec(args) => {
            let lab = load(args.name.as_deref())?;
            return enter::exec(&lab, &args.node, &args.command).map(ExitCode::from);
        }
        LabCommand::Crash(arg) => {
            let (mut lab, _lock) = arg.load_to_change()?;
            faults::crash(&mut lab, &arg.node)?;
        }
        LabCommand::Stop { name, nodes } => {
            let (mut lab, _lock) = Lab::load_to_change(&choose(name.as_deref())?)?;
            faults::stop_many(&mut lab, &nodes)?;
        }
        LabCommand::Restart { node, wait_s } => {
            let (mut lab, lock) = node.load_to_change()?;
            faults::restart(&mut lab, &node.node)?;
            drop(lock);
            faults::wait_started(&lab, &node.node, wait_s)?;
        }
        LabCommand::Partition { node, from, network } => {
            faults::partition(&node.load()?, &node.node, from.as_deref(), network)?;
        }
        LabCommand::BlockControl(node) => faults::block_control(&node.load()?, &node.node)?,
        LabCommand::Heal { name } => net::heal(&load(name.as_deref())?)?,
        LabCommand::FailPath { node, witness } => {
            faults::path_fault(&node.load()?, &node.node, PathFault::Fail, witness)?;
        }
        LabCommand::HealPath { node, witness } => {
            faults::path_fault(&node.load()?, &node.node, PathFault::Heal, witness)?;
        }
        LabCommand::DamagePath { node, at, len } => {
            faults::path_fault(&node.load()?, &node.node, PathFault::Damaged { at, len }, false)?;
        }
        LabCommand::LoseCache(node) => {
            faults::path_fault(&node.load()?, &node.node, PathFault::LoseCache, false)?;
        }
        LabCommand::HangPath { node, at, len } => {
            faults::path_fault(&node.load()?, &node.node, PathFault::Hang { at, len }, false)?;
        }
        LabCommand::DelayPath { node, ms } => {
            faults::path_fault(&node.load()?, &node.node, PathFault::DelayMs(ms), false)?;
        }
        LabCommand::Array { name, action } => array::run(&load(name.as_deref())?.dir, action)?,
        LabCommand::ArrayServer { dir } => array::serve(&dir)?,
        LabCommand::NodeInit(args) => node::init(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn print_hints(lab: &Lab) {
    let name = if lab.name == "lab" { String::new() } else { format!(" --name {}", lab.name) };
    println!("\nlab {} is up in {}", lab.name, lab.dir.display());
    println!("  csvctl lab exec{name} n1 -- COMMAND   runs a command as on n1");
    println!("  csvctl lab console{name}              shows it in a browser");
    println!("  csvctl lab down{name}                 removes the lab");
}

fn list(json: bool) -> anyhow::Result<()> {
    let mut table = vec![["LAB", "NODES", "RUNNING", "COORDINATOR", "DIRECTORY"].map(str::to_owned).to_vec()];
    let mut objects = Vec::new();
    for name in names()? {
        let Ok(lab) = Lab::load(&name) else {
            table.push(vec![name, "?".into(), "?".into(), "?".into(), "incomplete; remove it".into()]);
            continue;
        };
        let running = down::running_nodes(&lab);
        table.push(vec![
            lab.name.clone(),
            lab.nodes.len().to_string(),
            running.to_string(),
            lab.coordinator.clone(),
            lab.dir.display().to_string(),
        ]);
        let mut object = serde_json::to_value(&lab)?;
        object["running"] = running.into();
        object["image"] = lab.lun_image().display().to_string().into();
        objects.push(object);
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&objects)?);
    } else if table.len() == 1 {
        println!("no labs; create one with `csvctl lab up`");
    } else {
        print!("{}", csv_api_client::text::table(&table));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(subcommand)]
        command: LabCommand,
    }

    #[test]
    fn the_lab_of_other_commands_counts_where_none_is_named() {
        let lines = [
            "down",
            "stop n1",
            "heal",
            "crash n1",
            "restart n1",
            "partition n1",
            "block-control n1",
            "fail-path n1",
            "exec n1 -- ls",
        ];
        for line in lines {
            let parse = |line: &str| Cli::try_parse_from(["x"].into_iter().chain(line.split(' '))).unwrap();
            let mut command = parse(line).command;
            command.mean(None);
            assert_eq!(command.name_mut(), Some(&mut None), "{line}");
            command.mean(Some("a"));
            assert_eq!(command.name_mut(), Some(&mut Some("a".into())), "{line}");
            let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
            let mut command = parse(format!("{verb} --name b {rest}").trim()).command;
            command.mean(Some("a"));
            assert_eq!(command.name_mut(), Some(&mut Some("b".into())), "{line}");
        }
        assert_eq!(Cli::try_parse_from(["x", "list"]).unwrap().command.name_mut(), None);
    }
}
