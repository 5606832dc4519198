//! A lab for one suite: brought up with a name of its own, taken down when the handle is dropped.
//!
//! A failed suite takes its lab down too, unless `CSV_TEST_KEEP=1`. [`Lab::finish`] is the good end: it stops the
//! nodes cleanly, checks the file system on the LUN, and only then takes the lab down.

use crate::lab_setup::Setup;
use crate::wait::{self, Ended};
use crate::{at_exit, fsck, tools};
use anyhow::{Context as _, bail};
use csv_types::admin::{ControlWay, IoCounts, MapExtent};
use rustix::fs::FlockOperation;
use serde::Deserialize;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Name of the lab's volume.
pub const VOLUME: &str = "Volume1";
/// Where it is mounted on every node.
pub const MOUNT: &str = "/ClusterStorage/Volume1";

/// One file for each lab that may be up at once.
const TURNS: &str = "/run/csv-test-labs";
/// Memory that every process can make files in (shm_overview(7)).
const MEMORY_DIR: &str = "/dev/shm";
/// Two labs with full volumes take 5 GiB.
const MEMORY_BYTES_MIN: u64 = 12 << 30;
const UP_DEADLINE: Duration = Duration::from_secs(180);
const DOWN_DEADLINE: Duration = Duration::from_secs(120);
/// For commands that only look or switch.
const COMMAND_DEADLINE: Duration = Duration::from_secs(120);
/// A change of mode shows at the next status exchange.
pub const MODE_DEADLINE: Duration = Duration::from_secs(30);

/// A row of `csvctl volume state --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Row {
    /// Node name.
    pub node: String,
    /// Volume name.
    pub volume: String,
    /// `coordinator` or `data-server`.
    pub role: String,
    /// Kebab-case mode.
    pub mode: String,
    /// Why, in words.
    pub reason: String,
    /// Ownership number.
    pub epoch: u64,
    /// Which way the control protocol goes.
    pub control: ControlWay,
    /// Why not by its port.
    pub control_reason: String,
    /// Counts since csvfs started.
    pub io: IoCounts,
}

/// A running lab.
#[derive(Debug)]
pub struct Lab {
    name: String,
    fs: String,
    csvctl: PathBuf,
    dir: PathBuf,
    nodes: Vec<String>,
    env: Vec<(String, String)>,
    up: bool,
    /// See [`take_turn`].
    _turn: Arc<File>,
}

/// Is this a property that a node notes by itself now and then? Whoever asks whether somebody has changed the
/// database leaves it out.
#[must_use]
pub fn is_note(key: &str) -> bool {
    ["addresses.", "cpu-models.", "machine-types."].iter().any(|start| key.starts_with(start))
        || key.starts_with("volume.") && [".sign", ".trimmed"].iter().any(|end| key.ends_with(end))
}

impl Lab {
    /// Three nodes: n2 coordinates, n1 has a path to the LUN, n3 has none.
    ///
    /// # Errors
    /// Not root, csvctl not built, or the lab did not come up.
    pub fn up(suite: &str) -> anyhow::Result<Lab> {
        Lab::start(Setup::new(suite, &["--size", "4G"]).any_fs())
    }

    /// With other nodes, paths or LUNs, and the defaults of a new cluster. See [`Setup::new`].
    ///
    /// # Errors
    /// See [`Lab::up`].
    pub fn up_with(suite: &str, shape: &[&str]) -> anyhow::Result<Lab> {
        Lab::start(Setup::new(suite, shape))
    }

    /// With overrides of the defaults.
    ///
    /// # Errors
    /// See [`Lab::up`].
    pub fn start(setup: Setup) -> anyhow::Result<Lab> {
        let (Setup { suite, fs, .. }, args) = (&setup, setup.args()?);
        csv_test_support::unless_privileged();
        let turn = take_turn()?;
        // `cargo test` runs its tests as threads of one process.
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        // Names of interfaces and namespaces are made from it, and those are short.
        let name = format!("t{}{}", suite.chars().take(3).collect::<String>(), thread % 100_000);
        let csvctl = setup.csvctl.clone().map_or_else(tools::csvctl, Ok)?;
        let dir = labs_dir()?.join(&name);
        let count = args.iter().position(|arg| *arg == "--nodes").and_then(|at| args.get(at + 1));
        let count: usize = count.map_or(Ok(3), |count| count.parse()).context("--nodes")?;
        let nodes = (1..=count).map(|number| format!("n{number}")).collect();
        let env = setup.env.clone();
        let lab = Lab { name, fs: fs.to_owned(), csvctl, dir, nodes, env, up: true, _turn: turn };
        println!("{suite}: lab {} on {fs}", lab.name);
        for (what, reason) in &setup.overrides {
            println!("{suite}: {what}, because {reason}");
        }
        let mut command = lab.csvctl_command();
        command.args(["lab", "up", "--name", &lab.name, "--dir"]).arg(&lab.dir).args(args);
        wait::run(&mut command, UP_DEADLINE)?.ok("csvctl lab up")?;
        Ok(lab)
    }

    /// From now on nodes are started, and asked, by the programs beside that csvctl.
    pub fn use_programs(&mut self, csvctl: &Path) {
        csvctl.clone_into(&mut self.csvctl);
    }

    /// The lab's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The volume's file system: `ext4` or `xfs`.
    #[must_use]
    pub fn fs(&self) -> &str {
        &self.fs
    }

    /// Path of csvctl.
    #[must_use]
    pub fn csvctl(&self) -> &PathBuf {
        &self.csvctl
    }

    /// The lab's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The LUN's backing file on this machine.
    #[must_use]
    pub fn lun_image(&self) -> PathBuf {
        self.dir.join("lun.img")
    }

    /// The registrations and the reservation on the LUN, as the lab's storage records them.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn registrations(&self) -> anyhow::Result<Vec<String>> {
        let registry = std::fs::read_to_string(self.lun_image().with_extension("img.pr"))?;
        let reserves = |line: &&str| line.starts_with("registration ") || line.starts_with("reservation ");
        Ok(registry.lines().filter(reserves).map(str::to_owned).collect())
    }

    /// The loop device that is a node's path to the LUN.
    ///
    /// # Errors
    /// The lab's notes do not tell; the node has none.
    pub fn lun_device(&self, node: &str) -> anyhow::Result<PathBuf> {
        #[derive(Deserialize)]
        struct Notes {
            nodes: Vec<NodeNotes>,
        }
        #[derive(Deserialize)]
        struct NodeNotes {
            name: String,
            lun: Option<PathBuf>,
        }
        let notes: Notes = serde_json::from_slice(&std::fs::read(self.dir.join("lab.json"))?)?;
        let node = notes.nodes.into_iter().find(|notes| notes.name == node).and_then(|notes| notes.lun);
        node.context("the node has no path to the LUN")
    }

    fn csvctl_command(&self) -> Command {
        let mut command = Command::new(&self.csvctl);
        // Servers have processors to spare, whatever the machine has that runs the tests.
        command.env("CSV_LAB_LANES", "2");
        command.envs(self.env.iter().map(|(key, value)| (key, value)));
        command
    }

    /// `csvctl lab exec ... node --`, to which a program is added.
    #[must_use]
    pub fn command(&self, node: &str) -> Command {
        let mut command = self.csvctl_command();
        command.args(["lab", "exec", "--name", &self.name, node, "--"]);
        command
    }

    /// Runs a program as on a node, to its end.
    ///
    /// # Errors
    /// It cannot be started or does not end in time. A failure of the program is in the result.
    pub fn exec(&self, node: &str, argv: &[impl AsRef<OsStr>], deadline: Duration) -> anyhow::Result<Ended> {
        wait::run(self.command(node).args(argv), deadline)
    }

    /// Runs a shell script as on a node and gives what it printed.
    ///
    /// # Errors
    /// It failed; with what it printed.
    pub fn sh(&self, node: &str, script: &str) -> anyhow::Result<String> {
        self.exec(node, &["sh", "-ec", script], COMMAND_DEADLINE)?.ok(&format!("{node}: {script}"))
    }

    /// `csvctl lab VERB --name LAB ARGS`.
    ///
    /// # Errors
    /// It failed.
    pub fn lab(&self, verb: &str, args: &[&str]) -> anyhow::Result<String> {
        let mut command = self.csvctl_command();
        command.args(["lab", verb, "--name", &self.name]).args(args);
        wait::run(&mut command, UP_DEADLINE)?.ok(&format!("csvctl lab {verb} {}", args.join(" ")))
    }

    /// csvctl as on a node, found as a user's is: by its name.
    ///
    /// # Errors
    /// It failed.
    pub fn ctl(&self, node: &str, args: &[&str]) -> anyhow::Result<String> {
        let argv: Vec<&str> = std::iter::once("csvctl").chain(args.iter().copied()).collect();
        self.exec(node, &argv, COMMAND_DEADLINE)?.ok(&format!("{node}: csvctl {}", args.join(" ")))
    }

    /// csvctl on the host, with `--lab` and `--on`.
    ///
    /// # Errors
    /// It failed.
    pub fn ctl_from_host(&self, node: &str, args: &[&str]) -> anyhow::Result<String> {
        let mut command = self.csvctl_command();
        command.args(["--lab", &self.name, "--on", node]).args(args);
        wait::run(&mut command, COMMAND_DEADLINE)?.ok(&format!("{node}: csvctl --lab {}", args.join(" ")))
    }

    /// State of all nodes, as seen from one.
    ///
    /// # Errors
    /// csvctl fails or prints something else.
    pub fn state_from(&self, node: &str) -> anyhow::Result<Vec<Row>> {
        let text = self.ctl(node, &["volume", "state", "--json"])?;
        serde_json::from_str(&text).with_context(|| format!("state: {text}"))
    }

    /// A node's own row.
    ///
    /// # Errors
    /// See [`Lab::state_from`]; or the node is missing in its own state.
    pub fn state(&self, node: &str) -> anyhow::Result<Row> {
        let rows = self.state_from(node)?;
        rows.into_iter().find(|row| row.node == node).with_context(|| format!("{node} has no row of its own"))
    }

    /// Waits until a node is in a mode.
    ///
    /// # Errors
    /// Not within [`MODE_DEADLINE`].
    pub fn wait_mode(&self, node: &str, mode: &str) -> anyhow::Result<Row> {
        wait::until(&format!("{node} in mode {mode}"), MODE_DEADLINE, || {
            let row = self.state(node)?;
            if row.mode != mode {
                bail!("it is {} ({})", row.mode, row.reason);
            }
            Ok(Some(row))
        })
    }

    /// Waits until the control protocol of a node goes this way.
    ///
    /// # Errors
    /// Not within [`MODE_DEADLINE`].
    pub fn wait_control(&self, node: &str, way: ControlWay) -> anyhow::Result<Row> {
        wait::until(&format!("control protocol of {node} by {way}"), MODE_DEADLINE, || {
            let row = self.state(node)?;
            if row.control != way {
                bail!("it goes by {} ({})", row.control, row.control_reason);
            }
            Ok(Some(row))
        })
    }

    /// Selects SMB for metadata and data, or lets the nodes choose, and waits until n3 has followed.
    ///
    /// # Errors
    /// Not in time.
    pub fn use_smb(&self, on: bool) -> anyhow::Result<()> {
        self.ctl("n3", &["volume", "control", if on { "smb" } else { "auto" }, "--volume", VOLUME])?;
        self.wait_control("n3", if on { ControlWay::Smb } else { ControlWay::Port }).map(drop)
    }

    /// Lets a node coordinate the volume, and waits until it does; nothing when it does already.
    ///
    /// # Errors
    /// Refused, or not in effect in time.
    pub fn move_volume(&self, node: &str) -> anyhow::Result<()> {
        wait::until(&format!("{VOLUME} to be moved to {node}"), MODE_DEADLINE, || {
            if self.owner(node)? == node {
                return Ok(Some(()));
            }
            // Refused while something else is being done to the volume.
            let asked = self.ctl(node, &["volume", "move", VOLUME, node]);
            if let Err(error) = &asked {
                println!("moving {VOLUME} to {node}: {error:#}");
            }
            Ok(None)
        })
    }

    /// Who coordinates the volume, as `node` has it; empty when nobody does.
    ///
    /// # Errors
    /// csvctl fails or prints something else.
    pub fn owner(&self, node: &str) -> anyhow::Result<String> {
        #[derive(Deserialize)]
        struct Volume {
            name: String,
            owner: Option<String>,
            state: String,
        }
        let volumes: Vec<Volume> = serde_json::from_str(&self.ctl(node, &["volume", "list", "--json"])?)?;
        let online = volumes.into_iter().find(|v| v.name == VOLUME && v.state == "Online");
        Ok(online.and_then(|v| v.owner).unwrap_or_default())
    }

    /// Switches fs-redirection of a node and waits for it.
    ///
    /// # Errors
    /// Refused, or not in effect in time.
    pub fn redirect(&self, node: &str, on: bool) -> anyhow::Result<()> {
        let word = if on { "on" } else { "off" };
        self.ctl(node, &["volume", "redirect", word, "--volume", VOLUME, "--node", node])?;
        wait::until(&format!("redirect {word} on {node}"), MODE_DEADLINE, || {
            Ok(((self.state(node)?.mode == "fs-redirected") == on).then_some(()))
        })
    }

    /// Where a file (relative to the mount point) lies on the LUN.
    ///
    /// # Errors
    /// csvctl fails or prints something else.
    pub fn map(&self, node: &str, path: &str) -> anyhow::Result<Vec<MapExtent>> {
        let text = self.ctl(node, &["volume", "map", &format!("{MOUNT}/{path}"), "--json"])?;
        serde_json::from_str(&text).with_context(|| format!("map of {path}: {text}"))
    }

    /// Bytes received and sent on the node's network, without loopback.
    ///
    /// # Errors
    /// The node's `/proc/net/dev` cannot be read.
    pub fn network_bytes(&self, node: &str) -> anyhow::Result<u64> {
        let text = self.sh(node, "cat /proc/net/dev")?;
        parse_network_bytes(&text).with_context(|| format!("/proc/net/dev of {node}: {text}"))
    }

    /// Stops every node cleanly (data servers first), checks the file system, takes the lab down.
    ///
    /// # Errors
    /// A node does not stop, the file system is not clean, or something is left behind.
    pub fn finish(mut self) -> anyhow::Result<()> {
        // Data servers first, so that the coordinator has nothing to take back.
        let others = self.nodes.iter().filter(|node| *node != "n2");
        for node in others.chain(self.nodes.iter().filter(|node| *node == "n2")) {
            self.lab("stop", &[node])?;
        }
        fsck::check(&self.lun_image(), &self.fs)?;
        self.down()
    }

    fn down(&mut self) -> anyhow::Result<()> {
        self.up = false;
        let mut command = Command::new(&self.csvctl);
        command.args(["lab", "down", "--name", &self.name]);
        wait::run(&mut command, DOWN_DEADLINE)?.ok("csvctl lab down")?;
        Ok(())
    }

    /// Names of the nodes.
    #[must_use]
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }
}

/// Of each log of a suite that failed, so much is printed, in lines. What differs from an earlier line only in the time
/// (the first word) counts once.
const LOG_TAIL: usize = 100;

fn log_tails(dir: &Path, nodes: &[String]) -> String {
    let mut tails = String::new();
    for node in nodes {
        for log in ["csvd.log", "node.log"] {
            let Ok(text) = std::fs::read_to_string(dir.join(node).join("log").join(log)) else { continue };
            let mut seen = std::collections::HashSet::new();
            let lines: Vec<&str> = text
                .lines()
                .filter(|line| seen.insert(line.split_once(' ').map_or(*line, |(_, rest)| rest)))
                .collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n");
            tails.push_str(&format!("--- {node}: end of {log}\n{tail}\n"));
        }
    }
    tails
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.up {
            return;
        }
        at_exit::print(log_tails(&self.dir, &self.nodes));
        if std::env::var_os("CSV_TEST_KEEP").is_some() {
            println!("lab {} is left up; csvctl lab down --name {}", self.name, self.name);
        } else if let Err(error) = self.down() {
            println!("taking lab {} down: {error:#}", self.name);
        }
    }
}

/// The labs of one test share a turn. If it waited for a second, it could wait for itself, or for a test that does the same.
fn take_turn() -> anyhow::Result<Arc<File>> {
    thread_local!(static OWN: RefCell<Weak<File>> = const { RefCell::new(Weak::new()) });
    let turn = OWN.with_borrow(Weak::upgrade).map_or_else(|| await_turn().map(Arc::new), Ok)?;
    OWN.set(Arc::downgrade(&turn));
    Ok(turn)
}

/// Waits until fewer than [`labs_max`] labs are up on this machine. The lock goes when the file is closed, also when the
/// process dies.
fn await_turn() -> anyhow::Result<File> {
    let path = Path::new(TURNS);
    std::fs::create_dir_all(path).with_context(|| format!("making {}", path.display()))?;
    let places = (0..labs_max())
        .map(|place| File::create(path.join(place.to_string())))
        .collect::<std::io::Result<Vec<File>>>()
        .with_context(|| format!("making files in {}", path.display()))?;
    for place in &places {
        if rustix::fs::flock(place, FlockOperation::NonBlockingLockExclusive).is_ok() {
            return Ok(place.try_clone()?);
        }
    }
    // Those who wait spread over the places.
    let mine = std::process::id() as usize % places.len();
    rustix::fs::flock(&places[mine], FlockOperation::LockExclusive)
        .context("waiting for another lab to end")?;
    Ok(places[mine].try_clone()?)
}

/// Where labs are: `CSV_TEST_DIR`, else in memory where there is plenty, else on the disk. A lab flushes all the time, and on a
/// disk each flush waits for what other labs write.
fn labs_dir() -> anyhow::Result<PathBuf> {
    if let Some(dir) = std::env::var_os("CSV_TEST_DIR") {
        return Ok(dir.into());
    }
    let is_plenty = |bytes: u64| bytes >= MEMORY_BYTES_MIN;
    let shared = rustix::fs::statfs(MEMORY_DIR)?;
    let free = shared.f_bavail * u64::try_from(shared.f_bsize)?;
    let in_memory = shared.f_type == libc::TMPFS_MAGIC && is_plenty(free) && is_plenty(memory_available()?);
    Ok(if in_memory { Path::new(MEMORY_DIR).join("csv-lab") } else { "/var/tmp/csv-lab".into() })
}

/// Bytes that programs can have without swapping (proc_meminfo(5)).
fn memory_available() -> anyhow::Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib: u64 = line.and_then(|line| line.split_whitespace().next()).context("MemAvailable")?.parse()?;
    Ok(kib * 1024)
}

/// Labs that may be up at once: `CSV_TEST_LABS`, else two for each processor, since many of them mostly wait. Which run together
/// is for the runner to say; this is for those who call `cargo test`.
fn labs_max() -> usize {
    let wanted = std::env::var("CSV_TEST_LABS").ok().and_then(|labs| labs.parse().ok());
    wanted.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |cpus| 2 * cpus.get())).max(1)
}

fn parse_network_bytes(text: &str) -> Option<u64> {
    let mut sum = 0;
    for line in text.lines().filter_map(|line| line.split_once(':')) {
        let (name, counters) = line;
        let counters: Vec<u64> = counters.split_ascii_whitespace().map_while(|n| n.parse().ok()).collect();
        if name.trim() != "lo" && counters.len() >= 9 {
            sum += counters[0] + counters[8];
        }
    }
    (sum > 0).then_some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_bytes_leave_loopback_out() {
        let text = "Inter-|   Receive                |  Transmit\n face |bytes packets errs drop fifo frame\n\
                    lo: 999 1 0 0 0 0 0 0 999 1 0 0 0 0 0 0\n  eth0: 100 2 0 0 0 0 0 0 30 1 0 0 0 0 0 0\n";
        assert_eq!(parse_network_bytes(text), Some(130));
        assert_eq!(parse_network_bytes("lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n"), None);
    }
}
