//! Making and removing a rig.

use super::net::{self, Network};
use super::saved;
use super::storage::Storage;
use super::vm::{Common, Role, Vm};
use crate::{tools, wait};
use anyhow::{Context as _, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Names of the nodes.
pub const NODES: [&str; 3] = ["g1", "g2", "g3"];
/// Names of real hosts.
pub const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
/// Size of the LUN, in bytes. It takes no room on this machine until it is written.
pub const LUN_BYTES: u64 = 1 << 30;
const STATE_BYTES: u64 = 256 << 20;
/// Fetching and unpacking a kernel, or a whole system.
const IMAGE_LIMIT: Duration = Duration::from_secs(1200);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// Exit status of `guest-kernel.sh` for "cannot be had here".
const UNAVAILABLE: i32 = 3;
/// Namespaces and directories of rigs are called so, followed by the process ID and a serial number.
const PREFIX: &str = "csv-guests-";

/// Which kernel the guests run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// The oldest that the distribution has and on which csvfs runs.
    Own,
    /// One that refuses to write a disk that is mounted, and to mount one that is open for writing.
    Guarded,
}

impl Kernel {
    fn dir(self) -> anyhow::Result<PathBuf> {
        Ok(tools::target_dir()?.join(format!("guests{}", self.needs().0)))
    }

    /// Oldest version (empty: any), and what goes on its command line.
    fn needs(self) -> (&'static str, &'static str) {
        match self {
            Kernel::Own => ("", ""),
            Kernel::Guarded => ("6.8", "bdev_allow_write_mounted=0"),
        }
    }
}

/// Outcome of [`Rig::start`].
#[derive(Debug)]
pub enum Start {
    /// All guests are up.
    Up(Box<Rig>),
    /// Why this machine cannot run guests.
    Skipped(String),
}

/// Three nodes and a storage.
#[derive(Debug)]
pub struct Rig {
    /// The nodes, in the order of [`NODES`].
    pub nodes: Vec<Vm>,
    /// The storage.
    pub storage: Storage,
    /// The network between the guests.
    pub network: Network,
    /// What they share.
    pub common: Common,
    finished: bool,
}

impl Rig {
    /// Makes a rig and waits until its guests are up.
    ///
    /// # Errors
    /// Something fails that could work here.
    pub fn start(kernel: Kernel) -> anyhow::Result<Start> {
        Rig::start_of(kernel, false)
    }

    /// The same, and g1 has two paths to the LUN. Its multipathd is this machine's, and is not started yet.
    ///
    /// # Errors
    /// Something fails that could work here.
    pub fn start_with_two_paths() -> anyhow::Result<Start> {
        if !Path::new("/sbin/multipathd").exists() {
            return Ok(Start::Skipped("multipathd is missing; install multipath-tools".into()));
        }
        Rig::start_of(Kernel::Own, true)
    }

    fn start_of(kernel: Kernel, two_paths: bool) -> anyhow::Result<Start> {
        let (version, _) = kernel.needs();
        if let Some(why) = prepare("guest-kernel.sh", &kernel.dir()?, version)? {
            return Ok(Start::Skipped(why));
        }
        let mut rig = Rig::new(kernel, None)?;
        rig.storage.vm.power_on(&rig.common)?;
        rig.storage.vm.wait_up()?;
        for (number, name) in (1..).zip(NODES) {
            let node = rig.new_node(name, number, two_paths && number == 1)?;
            node.power_on(&rig.common)?;
            rig.nodes.push(node);
        }
        rig.nodes.iter().try_for_each(Vm::wait_up)?;
        Ok(Start::Up(Box::new(rig)))
    }

    /// Creates real hosts and their array, all switched off. Call [`prepare_hosts`] first.
    ///
    /// # Errors
    /// Their disks or networks cannot be created.
    pub fn with_hosts() -> anyhow::Result<Rig> {
        let mut rig = Rig::new(Kernel::Own, Some(host_image_dir()?))?;
        for (number, name) in (1..).zip(HOSTS) {
            rig.network.plug(name)?;
            let disks = rig.common.create_system_disk(name)?;
            rig.nodes.push(Vm::new(&rig.common, name, number, Role::Host, disks)?);
        }
        Ok(rig)
    }

    /// The storage and the nodes.
    #[must_use]
    pub fn guests(&self) -> Vec<&Vm> {
        [&self.storage.vm].into_iter().chain(&self.nodes).collect()
    }

    /// Saves real hosts and their array in `dir`. They cannot continue afterwards.
    ///
    /// # Errors
    /// A guest uses its share, or the state cannot be written.
    pub fn save(&self, dir: &Path) -> anyhow::Result<()> {
        saved::save(&self.guests(), dir)
    }

    /// Starts the guests of a new rig from the state that [`Rig::save`] wrote.
    ///
    /// # Errors
    /// QEMU rejects the state, or a guest does not respond.
    pub fn restore(&self, dir: &Path) -> anyhow::Result<()> {
        saved::restore(&self.guests(), &self.common, dir)
    }

    /// A rig without nodes, whose storage is off.
    fn new(kernel: Kernel, hosts: Option<PathBuf>) -> anyhow::Result<Rig> {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        let bin = tools::csvctl()?.parent().context("csvctl is in no directory")?.to_owned();
        let (kernel, (_, kernel_args)) = (kernel.dir()?, kernel.needs());
        remove_stale();
        // A machine that still writes back what a build left keeps its guests waiting for seconds, and QEMU's initiators give up
        // their sessions then.
        nix::unistd::sync();
        let name = format!("{PREFIX}{}-{}", std::process::id(), SERIAL.fetch_add(1, Ordering::Relaxed));
        let dir = PathBuf::from("/var/tmp").join(&name);
        fs::create_dir(&dir).with_context(|| format!("making {}", dir.display()))?;
        let network = Network::create(&name)?;
        let common = Common { dir, kernel, bin, agent: tools::agent()?, namespace: name, kernel_args, hosts };
        let storage = Storage::first(&common, LUN_BYTES)?;
        let rig = Rig { nodes: Vec::new(), storage, network, common, finished: false };
        rig.network.plug(&rig.storage.vm.name)?;
        Ok(rig)
    }

    fn new_node(&self, name: &str, number: u8, two_paths: bool) -> anyhow::Result<Vm> {
        self.network.plug(name)?;
        let state = self.common.dir.join(format!("{name}.state"));
        fs::File::create(&state)?.set_len(STATE_BYTES)?;
        let mut mkfs = Command::new("mkfs.ext4");
        wait::run(mkfs.args(["-q", "-F"]).arg(&state), COMMAND_LIMIT)?.ok("mkfs.ext4")?;
        let mut disks = Storage::disk_of(name);
        if two_paths {
            disks.extend(Storage::second_path());
        }
        let drive = format!("file={},if=virtio,format=raw,cache=none", state.display());
        disks.extend(["-drive".to_owned(), drive]);
        Vm::new(&self.common, name, number, Role::Node, disks)
    }

    /// A host is lost, and a new machine gets its name and its address. It starts from the state saved in `dir`.
    ///
    /// # Errors
    /// The new one does not come up.
    pub fn replace_host(&self, host: &Vm, dir: &Path) -> anyhow::Result<()> {
        host.power_cut()?;
        saved::restore(&[host], &self.common, dir)
    }

    /// Connects another storage to the fabrics, with LUNs of these sizes.
    ///
    /// # Errors
    /// It does not come up.
    pub fn add_storage(&self, luns_bytes: &[u64]) -> anyhow::Result<Storage> {
        let storage = Storage::second(&self.common, luns_bytes)?;
        self.network.plug(&storage.vm.name)?;
        storage.vm.power_on(&self.common)?;
        storage.vm.wait_up()?;
        Ok(storage)
    }

    /// A node by its name.
    ///
    /// # Errors
    /// There is none of that name.
    pub fn node(&self, name: &str) -> anyhow::Result<&Vm> {
        self.nodes.iter().find(|node| node.name == name).with_context(|| format!("no node {name}"))
    }

    /// Power cut of a node.
    ///
    /// # Errors
    /// It is off.
    pub fn power_cut(&self, name: &str) -> anyhow::Result<()> {
        self.node(name)?.power_cut()
    }

    /// Switches a node on and waits until it is up.
    ///
    /// # Errors
    /// It does not come up.
    pub fn power_on(&self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        node.power_on(&self.common)?;
        node.wait_up()
    }

    /// The good end: power cut of all guests, check of a file system on the LUN, everything removed. Who mounted it has
    /// unmounted it before.
    ///
    /// # Errors
    /// The file system is not clean.
    pub fn finish(mut self, fs: Option<&str>) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_on()) {
            node.power_cut()?;
        }
        if self.storage.vm.is_on() {
            self.storage.vm.power_cut()?;
        }
        if let Some(fs) = fs {
            self.storage.check(fs)?;
        }
        self.finished = true;
        Ok(())
    }

    /// Prints the ends of the guests' logs.
    pub fn print_logs(&self) {
        for vm in self.nodes.iter().chain([&self.storage.vm]) {
            vm.print_logs();
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.nodes.clear();
        if self.storage.vm.is_on()
            && let Err(error) = self.storage.vm.power_cut()
        {
            println!("guests: {error:#}");
        }
        let dir = &self.common.dir;
        if !self.finished && std::env::var_os("CSV_TEST_KEEP").is_some() {
            println!("guests: logs are kept in {}", dir.display());
        } else if let Err(error) = fs::remove_dir_all(dir) {
            println!("guests: removing {}: {error}", dir.display());
        }
    }
}

/// The directory of the image that real hosts boot.
///
/// # Errors
/// The test does not run from a target directory.
pub fn host_image_dir() -> anyhow::Result<PathBuf> {
    Ok(tools::target_dir()?.join("hosts"))
}

/// Builds the host image if necessary. Returns the reason if real hosts cannot run here.
///
/// # Errors
/// Something fails that could work here.
pub fn prepare_hosts() -> anyhow::Result<Option<String>> {
    prepare("host-image.sh", &host_image_dir()?, "")
}

/// Runs the script that builds what guests boot. Returns the reason if they cannot run here.
fn prepare(script: &str, dir: &Path, version: &str) -> anyhow::Result<Option<String>> {
    if let Some(why) = missing()? {
        return Ok(Some(why));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts").join(script);
    let version = Some(version).filter(|version| !version.is_empty());
    let built = wait::run(Command::new(path).arg(dir).args(version), IMAGE_LIMIT)?;
    if built.status.code() == Some(UNAVAILABLE) {
        return Ok(Some(built.stderr.trim().to_owned()));
    }
    built.ok(script).map(|_| None)
}

/// Why guests cannot run here.
fn missing() -> anyhow::Result<Option<String>> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the guests need root: they make a network namespace and tap devices");
    }
    if !Path::new("/dev/net/tun").exists() {
        return Ok(Some("there is no /dev/net/tun".into()));
    }
    // Refused either way; without its module QEMU does not even know the word.
    let mut probe = Command::new("qemu-img");
    probe.args(["info", "iscsi://127.0.0.1:1/iqn.2024-01.org.csvfs:none/1"]);
    let Ok(probed) = wait::run(&mut probe, COMMAND_LIMIT) else {
        return Ok(Some("qemu-img cannot be run; install qemu-utils".into()));
    };
    if probed.stderr.contains("Unknown protocol") {
        return Ok(Some("QEMU has no iSCSI initiator; install qemu-block-extra".into()));
    }
    if wait::run(Command::new("qemu-system-x86_64").arg("-version"), COMMAND_LIMIT).is_err() {
        return Ok(Some("qemu-system-x86_64 cannot be run; install qemu-system-x86".into()));
    }
    Ok(None)
}

/// Removes what rigs left whose processes are gone.
fn remove_stale() {
    let gone = |name: &str| {
        let pid = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        pid.is_some_and(|pid| !Path::new("/proc").join(pid).join("exe").exists())
    };
    let names = |dir: &str| -> Vec<String> {
        let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
        let names = entries.filter_map(Result::ok).map(|entry| entry.file_name().to_string_lossy().into());
        names.filter(|name: &String| gone(name)).collect()
    };
    for name in names("/run/netns") {
        net::remove(&name).ok();
    }
    if std::env::var_os("CSV_TEST_KEEP").is_none() {
        for name in names("/var/tmp") {
            fs::remove_dir_all(Path::new("/var/tmp").join(name)).ok();
        }
    }
}
