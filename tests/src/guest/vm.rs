//! One guest: a QEMU process, its channel, what can happen to it.

use super::channel::{Channel, Running};
use super::net::{self, Network};
use super::qmp;
use crate::wait;
use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A guest alone is up in 6 s, three on a busy machine in half a minute.
const BOOT_LIMIT: Duration = Duration::from_secs(300);
/// A shutdown waits for guests and volumes first.
const REBOOT_LIMIT: Duration = Duration::from_secs(600);
const EXIT_LIMIT: Duration = Duration::from_secs(20);
/// For scripts that only look or switch.
const SCRIPT_LIMIT: Duration = Duration::from_secs(120);
/// So much of each log is printed after a failure, in lines.
const LOG_TAIL: usize = 60;

/// Words that save the kernel of an emulated machine work: its processor does not speculate, and it has no secrets.
const EMULATED: &str = "norandmaps mitigations=off init_on_alloc=0";

/// x86-64-v2 with AMD-V for nested guests. It lacks what is slow to emulate: AVX, XSAVE, SMAP and fast string operations.
const HOST_CPU: &str = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq,+rdrand,+arat,+npt,+vgif";

/// The CPU model of the nodes and their arrays.
pub(super) fn host_cpu() -> String {
    std::env::var("CSV_TEST_HOST_CPU").unwrap_or_else(|_| HOST_CPU.to_owned())
}

/// What a guest is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A node of the cluster.
    Node,
    /// A node with a system of its own: Debian with systemd, multipath and libvirt, and two ways to the storage.
    Host,
    /// The iSCSI target.
    Storage,
}

impl Role {
    fn word(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Host => "host",
            Role::Storage => "storage",
        }
    }

    /// Kernel arguments with which it boots the host image.
    fn image_args(self) -> &'static str {
        match self {
            Role::Storage => "root=/dev/vda rw cryptomgr.notests no_timer_check init=/csv/array-init",
            Role::Node | Role::Host => "root=/dev/vda rw cryptomgr.notests no_timer_check",
        }
    }

    /// First program of the guest's own root.
    fn init(self) -> &'static str {
        match self {
            Role::Node => include_str!("node-init.sh"),
            Role::Host => include_str!("host-init.sh"),
            Role::Storage => include_str!("storage-init.sh"),
        }
    }
}

/// What all guests of a rig share.
#[derive(Debug)]
pub struct Common {
    /// Directory of the rig.
    pub dir: PathBuf,
    /// Directory with `vmlinux` and `initrd.gz`.
    pub kernel: PathBuf,
    /// The same for real hosts, with `vmlinuz`, `initrd.img` and the disk `base.img`.
    pub hosts: Option<PathBuf>,
    /// The product's programs.
    pub bin: PathBuf,
    /// The agent that serves the channel.
    pub agent: PathBuf,
    /// Name of the network namespace.
    pub namespace: String,
    /// Words that the guests' kernel command line has besides.
    pub kernel_args: &'static str,
}

impl Common {
    /// Creates the directory for the disks of a guest.
    pub(super) fn create_disk_dir(&self, guest: &str) -> anyhow::Result<PathBuf> {
        let dir = self.dir.join(guest).join("disks");
        fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        Ok(dir)
    }

    /// Creates an overlay of the host image, if this rig has one, and returns QEMU's arguments for it.
    pub(super) fn create_system_disk(&self, guest: &str) -> anyhow::Result<Vec<String>> {
        let Some(hosts) = &self.hosts else { return Ok(Vec::new()) };
        let disk = self.create_disk_dir(guest)?.join("system.qcow2");
        let mut create = Command::new("qemu-img");
        create
            .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"])
            .arg(hosts.join("base.img"))
            .arg(&disk);
        wait::run(&mut create, SCRIPT_LIMIT)?.ok("qemu-img create")?;
        // What the guest has synced must survive its own power cut, not that of this machine.
        Ok(vec!["-drive".to_owned(), format!("file={},if=virtio,format=qcow2,cache=unsafe", disk.display())])
    }
}

/// See the module.
#[derive(Debug)]
pub struct Vm {
    /// Also the name of its tap device.
    pub name: String,
    number: u8,
    role: Role,
    dir: PathBuf,
    /// Arguments of QEMU for the guest's disks.
    disks: Vec<String>,
    running: Mutex<Option<(Child, Arc<Channel>)>>,
}

impl Vm {
    /// A guest that is not started yet. Its number is the last byte of its address.
    ///
    /// # Errors
    /// Its directory cannot be made.
    pub fn new(
        common: &Common,
        name: &str,
        number: u8,
        role: Role,
        disks: Vec<String>,
    ) -> anyhow::Result<Vm> {
        let dir = common.dir.join(name);
        let own = dir.join("own");
        fs::create_dir_all(own.join("log")).with_context(|| format!("making {}", own.display()))?;
        // The guest reads it over 9p, which with debug information takes longer than a service may need to start.
        let mut strip = Command::new("strip");
        strip.arg("--strip-debug").arg(&common.agent).arg("-o").arg(own.join("agent"));
        wait::run(&mut strip, Duration::from_secs(120))?.ok("copying the agent")?;
        fs::write(own.join("init"), role.init())?;
        fs::set_permissions(own.join("init"), fs::Permissions::from_mode(0o755))?;
        let fabrics =
            if common.hosts.is_some() { Network::fabric_addrs(number).join(" ") } else { String::new() };
        let addr = Network::addr(number);
        fs::write(own.join("env"), format!("NAME={name}\nADDR={addr}\nFABRICS=\"{fabrics}\"\n"))?;
        Ok(Vm { name: name.to_owned(), number, role, dir, disks, running: Mutex::default() })
    }

    /// Is it switched on?
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.running().is_some()
    }

    fn running(&self) -> MutexGuard<'_, Option<(Child, Arc<Channel>)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A directory that the guest sees as `/csv/own`, for files that must survive it.
    #[must_use]
    pub fn own(&self) -> PathBuf {
        self.dir.join("own")
    }

    pub(super) fn disk_dir(&self) -> PathBuf {
        self.dir.join("disks")
    }

    pub(super) fn qmp(&self, command: &str, arguments: &Value) -> anyhow::Result<Value> {
        qmp::execute(&self.dir.join("qmp"), command, arguments)
            .with_context(|| format!("{}: {command}", self.name))
    }

    /// Its address.
    #[must_use]
    pub fn addr(&self) -> String {
        Network::addr(self.number)
    }

    /// Its addresses in the fabrics.
    #[must_use]
    pub fn fabric_addrs(&self) -> [String; 2] {
        Network::fabric_addrs(self.number)
    }

    /// Switches the guest on, without waiting for it. It ends with the thread that does this, at the latest.
    ///
    /// # Errors
    /// QEMU does not start.
    pub fn power_on(&self, common: &Common) -> anyhow::Result<()> {
        self.power_on_with(common, &[])
    }

    /// The same with further arguments for QEMU.
    pub(super) fn power_on_with(&self, common: &Common, args: &[&str]) -> anyhow::Result<()> {
        let socket = self.dir.join("channel");
        fs::remove_file(&socket).ok();
        let log = File::options().create(true).append(true).open(self.dir.join("qemu.log"))?;
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &common.namespace, "setpriv", "--pdeathsig", "KILL", "--"]);
        command.args(self.qemu(common, &socket)).args(args);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = command.spawn().context("starting QEMU")?;
        match Channel::connect(&self.name, &socket) {
            Ok(channel) => *self.running() = Some((child, Arc::new(channel))),
            Err(error) => {
                child.kill().ok();
                child.wait().ok();
                let log = fs::read_to_string(self.dir.join("qemu.log")).unwrap_or_default();
                return Err(error.context(format!("QEMU of {} says: {log}", self.name)));
            }
        }
        Ok(())
    }

    fn qemu(&self, common: &Common, socket: &Path) -> Vec<String> {
        // When its room for translated code is full, QEMU forgets all of it; a whole system has much code.
        let (memory, accel) = match self.role {
            Role::Storage => ("384", "tcg,thread=multi,tb-size=128"),
            Role::Node => ("512", "tcg,thread=multi,tb-size=128"),
            Role::Host => ("1536", "tcg,thread=multi,tb-size=1536"),
        };
        let share = |tag: &str, path: &Path, options: &str| {
            let path = path.display();
            format!("local,path={path},mount_tag={tag},security_model=none,multidevs=remap{options}")
        };
        let (kernel, initrd, root) = match &common.hosts {
            Some(hosts) => (hosts.join("vmlinuz"), hosts.join("initrd.img"), self.role.image_args()),
            None => (common.kernel.join("vmlinux"), common.kernel.join("initrd.gz"), ""),
        };
        let append = format!(
            "console=ttyS0 loglevel=5 panic=-1 net.ifnames=0 {EMULATED} csv.role={} {root} {}",
            self.role.word(),
            common.kernel_args
        );
        let cpu = host_cpu();
        let mut args: Vec<String> = ["qemu-system-x86_64", "-accel", accel]
            .into_iter()
            .chain(["-cpu", &cpu, "-smp", "1", "-m", memory, "-nodefaults", "-display", "none"])
            .map(str::to_owned)
            .collect();
        // A node's root is in memory: it has nothing to come back to.
        if self.role != Role::Host {
            args.push("-no-reboot".to_owned());
        }
        let mut add = |key: &str, value: String| args.extend([key.to_owned(), value]);
        add("-serial", format!("file:{}", self.dir.join("console.log").display()));
        add("-kernel", kernel.display().to_string());
        add("-initrd", initrd.display().to_string());
        add("-append", append);
        // Before the channel's socket, so that both exist once that one does.
        add("-qmp", format!("unix:{},server=on,wait=off", self.dir.join("qmp").display()));
        if common.hosts.is_none() {
            add("-virtfs", share("host", Path::new("/"), ",readonly=on"));
            add("-virtfs", share("bin", &common.bin, ",readonly=on"));
        }
        add("-virtfs", share("own", &self.own(), ""));
        add("-device", "virtio-rng-pci".into());
        let networks = if common.hosts.is_some() { net::BRIDGES.len() } else { 1 };
        for (index, tap) in Network::taps(&self.name).into_iter().enumerate().take(networks) {
            let mac = format!("52:54:00:c5:f{index}:{:02x}", self.number);
            add("-netdev", format!("tap,id=net{index},ifname={tap},script=no,downscript=no"));
            add("-device", format!("virtio-net-pci,netdev=net{index},mac={mac}"));
        }
        add("-device", "virtio-serial-pci".into());
        add("-chardev", format!("socket,id=ctl,path={},server=on,wait=off", socket.display()));
        add("-device", "virtserialport,chardev=ctl,name=csv".into());
        args.extend(self.disks.iter().cloned());
        args
    }

    /// Waits until the guest answers.
    ///
    /// # Errors
    /// It does not; its console is printed.
    pub fn wait_up(&self) -> anyhow::Result<()> {
        self.channel()?.wait_ready(BOOT_LIMIT).inspect_err(|_| self.print_logs())
    }

    /// Prints the ends of its logs: QEMU's, its console, and what programs left in `/csv/own/log`.
    pub fn print_logs(&self) {
        println!("{}", self.logs(LOG_TAIL));
    }

    /// The last `count` lines of each of these logs.
    #[must_use]
    pub fn logs(&self, count: usize) -> String {
        let mut tails = Vec::new();
        let mut logs = vec![self.dir.join("qemu.log"), self.dir.join("console.log")];
        let own = fs::read_dir(self.own().join("log")).into_iter().flatten().filter_map(Result::ok);
        logs.extend(own.map(|entry| entry.path()));
        for path in logs {
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            tails.push(format!("--- {}: end of {}", self.name, path.display()));
            tails.push(lines[lines.len().saturating_sub(count)..].join("\n"));
        }
        tails.join("\n")
    }

    fn channel(&self) -> anyhow::Result<Arc<Channel>> {
        let running = self.running();
        let (_, channel) = running.as_ref().with_context(|| format!("{} is off", self.name))?;
        Ok(channel.clone())
    }

    /// Runs a shell script in the guest and gives what it printed.
    ///
    /// # Errors
    /// It failed; with what it printed.
    pub fn sh(&self, script: &str) -> anyhow::Result<String> {
        self.start(script, SCRIPT_LIMIT)?.ok()
    }

    /// Starts a shell script in the guest.
    ///
    /// # Errors
    /// The guest is off.
    pub fn start(&self, script: &str, limit: Duration) -> anyhow::Result<Running> {
        self.channel()?.start(script, limit)
    }

    /// The power of a host is gone for a moment: nothing is written, nobody is told, and it boots anew. [`Vm::wait_up`] waits for it.
    ///
    /// # Errors
    /// The host is off already, so nobody takes the order.
    pub fn reset(&self) -> anyhow::Result<()> {
        let channel = self.channel()?;
        channel.expect_ready()?;
        // Nobody is left to answer. proc(5), sysrq-trigger.
        drop(channel.start("echo b > /proc/sysrq-trigger", SCRIPT_LIMIT)?);
        Ok(())
    }

    /// Has a host reboot by itself, in good order, and waits until it is up again.
    ///
    /// # Errors
    /// It does not come back.
    pub fn reboot(&self) -> anyhow::Result<()> {
        let channel = self.channel()?;
        channel.expect_ready()?;
        // Nobody is left to answer.
        drop(channel.start("systemctl reboot", SCRIPT_LIMIT)?);
        channel.wait_ready(REBOOT_LIMIT).inspect_err(|_| self.print_logs())
    }

    /// Waits until a host has switched itself off.
    ///
    /// # Errors
    /// It is off already, or stays on.
    pub fn wait_off(&self) -> anyhow::Result<()> {
        let Some((mut child, _channel)) = self.running().take() else { bail!("{} is off", self.name) };
        wait::exit_within(&mut child, REBOOT_LIMIT).map(drop).inspect_err(|_| self.print_logs())
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let running = self.running();
        let (child, _) = running.as_ref().with_context(|| format!("{} is off", self.name))?;
        kill(Pid::from_raw(i32::try_from(child.id())?), signal).context("signalling QEMU")
    }

    /// Power cut: what the guest had not given to its disks is lost.
    ///
    /// # Errors
    /// QEMU cannot be killed.
    pub fn power_cut(&self) -> anyhow::Result<()> {
        let Some((mut child, channel)) = self.running().take() else { bail!("{} is off", self.name) };
        child.kill().context("killing QEMU")?;
        wait::exit_within(&mut child, EXIT_LIMIT)?;
        drop(channel);
        Ok(())
    }

    /// The guest stands still, and its clock jumps when it goes on.
    ///
    /// # Errors
    /// It is off.
    pub fn freeze(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Goes on after [`Vm::freeze`].
    ///
    /// # Errors
    /// It is off.
    pub fn thaw(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGCONT)
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        if self.is_on()
            && let Err(error) = self.power_cut()
        {
            println!("guests: {}: {error:#}", self.name);
        }
    }
}
