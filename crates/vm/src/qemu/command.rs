//! QEMU's command line.
//!
//! It depends on nothing but the machine's name, its properties and [`Hardware`], and devices come in a fixed order, since both
//! ends of a migration must have made the same machine.
//!
//! QEMU opens next to nothing by itself, so that whoever breaks out of a guest has that guest's files, and of the node what
//! everybody may read: its user owns nothing, and images, sockets and taps are given to it open ([`Line::given`]). What QEMU takes by name
//! only lies in the machine's directory, which is given as well, since that user may not go through the directories above it.

use super::addresses::{Addresses, Kind, SATA_PORTS};
use super::config::{Config, Serial};
use super::disk::{Bus, Disk, Layer};
use super::heartbeat::CHARDEV;
use super::nic::{Link, NO_HOST_TUNNEL};
use super::preflight::Opened;
use crate::images::Format;
use crate::stable;
use csv_resource_api::api::{Failure, NodeInfo};
use csv_resource_api::settings::Properties;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The first descriptor that is given to QEMU: the machine's directory.
pub(crate) const GIVEN_FIRST: i32 = 3;
/// That directory by QEMU's own name for it.
const GIVEN_DIR: &str = "/proc/self/fd/3";

/// Longest path of a Unix socket (`sun_path` of unix(7), without the zero at its end).
const SOCKET_PATH_MAX: usize = 107;
/// An emulated guest has so much less memory, in KiB. Where memory is a multiple of 64 pages, QEMU before 8.2.2 (Debian 12's, too)
/// takes a shorter way when it collects what was written during a migration, on which it forgets to have the emulation tell
/// of later writes; the guest arrives with old pages among its memory, and dies of that sooner or later. With KVM all is well.
const ODD_KIB: u64 = 64;

/// The Hyper-V enlightenments that work on both Intel and AMD hosts and put no condition on a migration.
const ENLIGHTENMENTS: &str = "hv-relaxed=on,hv-vapic=on,hv-spinlocks=0xfff,hv-vpindex=on,hv-runtime=on,hv-time=on,\
    hv-synic=on,hv-stimer=on,hv-stimer-direct=on,hv-tlbflush=on,hv-ipi=on,hv-frequencies=on";
pub(crate) const VHOST_DEVICE: &str = "/dev/vhost-net";

/// Name of the socket of the guest's screen in its directory.
const SCREEN_SOCKET: &str = "vnc";

/// What must be the same wherever the machine goes on: at the other end of a migration, or out of a saved state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hardware {
    /// Chipset with its version, such as `pc-q35-7.2`.
    pub(crate) machine: String,
    /// `kvm` or `tcg`.
    pub(crate) accelerator: String,
    /// Model of the processors.
    pub(crate) cpu: String,
    /// The disks that are block devices of the kernel, see [`super::attach`].
    #[serde(default)]
    pub(crate) attached: std::collections::BTreeSet<usize>,
    /// The properties that the guest was started with, see [`super::pending`]. Absent in the records of earlier releases.
    #[serde(default)]
    pub(crate) properties: Option<Properties>,
    /// Changes with every cold start, and with nothing else.
    #[serde(default)]
    pub(crate) boot_id: Option<String>,
    /// The files that QEMU has open, see [`super::inodes`].
    #[serde(default)]
    pub(crate) inodes: super::inodes::Inodes,
    /// The guest was started with vhost-net. One that was not may use features that the kernel lacks, so it never gets it later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_vhost: bool,
    /// The guest was started without [`NO_HOST_TUNNEL`]'s features. One that may use them has to keep them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_host_tunnel: bool,
}

/// Files of a running machine, in the run directory.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    pub(crate) dir: PathBuf,
}

impl Place {
    /// The place of the machine `name`.
    pub(crate) fn of(node: &NodeInfo, name: &str) -> Result<Place, Failure> {
        let place = Place { dir: node.run_dir.join("vm").join(stable::directory(name)) };
        let longest = place.serial().as_os_str().len().max(place.admin().as_os_str().len());
        if longest > SOCKET_PATH_MAX {
            return Err(Failure::NotHere(format!(
                "this node's run directory {} is too long for Unix sockets: a socket path needs {longest} \
                 bytes, and the limit is {SOCKET_PATH_MAX}",
                node.run_dir.display()
            )));
        }
        Ok(place)
    }

    /// The monitor that belongs to this resource.
    pub(crate) fn qmp(&self) -> PathBuf {
        self.dir.join("qmp")
    }

    /// The monitor for administrators.
    pub(crate) fn admin(&self) -> PathBuf {
        self.dir.join("admin")
    }

    pub(crate) fn serial(&self) -> PathBuf {
        self.dir.join("serial")
    }

    pub(crate) fn agent(&self) -> PathBuf {
        self.dir.join("agent")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("qemu.log")
    }

    pub(crate) fn tls(&self) -> PathBuf {
        self.dir.join("tls")
    }

    /// The directory in which QEMU makes the socket of its screen; the only one that it may write to.
    pub(crate) fn screen(&self) -> PathBuf {
        self.dir.join("screen")
    }

    pub(crate) fn screen_socket(&self) -> PathBuf {
        self.screen().join(SCREEN_SOCKET)
    }
}

/// A file of the machine's directory as QEMU can open it.
pub(crate) fn given(path: &Path) -> String {
    format!("{GIVEN_DIR}/{}", path.file_name().unwrap_or_default().to_string_lossy())
}

/// What a QEMU is started for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// From its disks.
    Cold,
    /// From what another node sends to it.
    Incoming,
    /// From a saved state.
    Saved,
}

/// Arguments of QEMU, and what it inherits.
#[derive(Debug, Default)]
pub(crate) struct Line {
    pub(crate) words: Vec<String>,
    /// Descriptors, numbered from [`GIVEN_FIRST`] on.
    pub(crate) given: Vec<OwnedFd>,
    /// Files among them, as QEMU names them and as others do.
    pub(crate) files: Vec<(String, PathBuf)>,
}

impl Line {
    /// What QEMU said, with the names that others know.
    pub(crate) fn in_names(&self, said: String) -> String {
        // The last first: /dev/fdset/1 begins the name of /dev/fdset/10.
        self.files
            .iter()
            .rev()
            .fold(said, |said, (ours, theirs)| said.replace(ours, &theirs.to_string_lossy()))
    }

    /// The number that QEMU will have it under.
    fn give(&mut self, fd: impl Into<OwnedFd>) -> usize {
        self.given.push(fd.into());
        usize::try_from(GIVEN_FIRST).unwrap_or_default() + self.given.len() - 1
    }
}

/// A command line in the making.
struct Args<'a> {
    config: &'a Config,
    node: &'a NodeInfo,
    name: &'a str,
    addresses: Addresses,
    line: Line,
}

/// Makes the command line, and the sockets that QEMU listens on.
pub(crate) fn arguments(
    config: &Config,
    node: &NodeInfo,
    name: &str,
    place: &Place,
    hardware: &Hardware,
    start: Start,
    mut opened: Opened,
) -> Result<Line, Failure> {
    let addresses = Addresses::assign(config, &config.addresses);
    let mut args = Args { config, node, name, addresses, line: Line::default() };
    let dir = rustix::fs::open(&place.dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    args.line.give(dir.map_err(|errno| Failure::new(format!("{}: {errno}", place.dir.display())))?);
    args.machine(hardware, &mut opened);
    for (id, path) in [("qmp", place.qmp()), ("admin", place.admin())] {
        args.socket(id, &path)?;
        args.add(["-qmp", &format!("chardev:{id}")]);
    }
    args.disks(opened.disks);
    args.cards(opened.taps, opened.vhosts, hardware.lacks_host_tunnel && opened.knows_host_tunnel);
    args.ports(place, opened.console)?;
    args.seed()?;
    if start != Start::Cold {
        args.add(["-incoming", "defer"]);
    }
    args.line.words.extend(config.extra_args.iter().cloned());
    Ok(args.line)
}

impl Args<'_> {
    fn add<const N: usize>(&mut self, words: [&str; N]) {
        self.line.words.extend(words.map(str::to_owned));
    }

    /// The option that places a PCI device. Without recorded addresses QEMU chooses the slots, as with earlier releases.
    fn slot(&self, device: &str) -> String {
        let slot = self.addresses.get(Kind::Pci, device).filter(|_| !self.config.addresses.is_empty());
        slot.map_or_else(String::new, |slot| format!(",addr={slot:#x}"))
    }

    /// Gives QEMU an open file; its name there.
    fn file(&mut self, file: impl Into<OwnedFd>, path: &Path) -> String {
        let number = self.line.give(file);
        self.add(["-add-fd", &format!("fd={number},set={number},opaque={}", comma(path))]);
        let name = format!("/dev/fdset/{number}");
        self.line.files.push((name.clone(), path.to_owned()));
        name
    }

    fn machine(&mut self, hardware: &Hardware, opened: &mut Opened) {
        let (config, cluster) = (self.config, self.node.cluster_id.as_str());
        let short: String = self.name.chars().filter(char::is_ascii_alphanumeric).take(12).collect();
        self.add(["-name", &format!("guest={},process=vm-{short}", comma(self.name))]);
        // -S: nothing runs before everything has been found well.
        self.add(["-no-user-config", "-nodefaults", "-S", "-msg", "timestamp=off"]);
        if config.sandbox {
            self.add(["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"]);
        }
        self.add(["-uuid", &stable::uuid(cluster, self.config.identity(self.name))]);
        let mut machine = hardware.machine.clone();
        if let Some(firmware) = opened.firmware.take() {
            let files = [
                (firmware.code, firmware.files.code, true),
                (firmware.variables, firmware.files.variables, false),
            ];
            for (index, (file, path, readonly)) in files.into_iter().enumerate() {
                let path = self.file(file, &path);
                let node = format!("pflash{index}");
                machine.push_str(&format!(",{node}={node}"));
                let blockdev = json!({
                    "driver": "raw", "node-name": node, "read-only": readonly,
                    "cache": { "direct": !readonly, "no-flush": false },
                    "file": {
                        "driver": "file", "filename": path, "read-only": readonly, "locking": "on",
                        "cache": { "direct": !readonly, "no-flush": false },
                    },
                });
                self.add(["-blockdev", &blockdev.to_string()]);
            }
        }
        let mut cpu = Vec::from_iter(hardware.cpu.split(','));
        if config.is_windows {
            // They come first, so that the property `cpu` can turn one off.
            cpu.splice(1..1, (hardware.accelerator == "kvm").then_some(ENLIGHTENMENTS));
            self.add(["-rtc", "base=localtime,driftfix=slew"]);
        }
        self.add(["-machine", &machine, "-cpu", &cpu.join(",")]);
        if let Some(id) = config.generation_id {
            self.add(["-device", &format!("vmgenid,guid={id}")]);
        }
        let accelerator = if hardware.accelerator == "tcg" { "tcg,thread=multi" } else { "kvm" };
        self.add(["-accel", accelerator]);
        let memory_kib = config.memory_mib * 1024 - if hardware.accelerator == "tcg" { ODD_KIB } else { 0 };
        self.add(["-smp", &config.cpus.to_string(), "-m", &format!("{memory_kib}K")]);
        for (option, file) in [("-kernel", opened.kernel.take()), ("-initrd", opened.initrd.take())] {
            if let Some(file) = file {
                let number = self.line.give(file);
                self.add([option, &format!("/proc/self/fd/{number}")]);
            }
        }
        if let Some(cmdline) = &config.cmdline {
            self.add(["-append", cmdline]);
        }
        // A panic is told by pvpanic, and the guest is left as it is, to be looked at until it is ended.
        self.add(["-action", "panic=pause", "-device", "pvpanic"]);
        self.add(["-object", "rng-random,id=rng0,filename=/dev/urandom"]);
        self.add(["-device", &format!("virtio-rng-pci,rng=rng0{}", self.slot("rng"))]);
    }

    /// A socket that QEMU can answer on, and not put another one in the place of.
    fn socket(&mut self, id: &str, path: &Path) -> Result<(), Failure> {
        let listener = UnixListener::bind(path)
            .map_err(|error| Failure::new(format!("cannot create the socket {}: {error}", path.display())))?;
        let number = self.line.give(listener);
        self.add(["-chardev", &format!("socket,id={id},fd={number},server=on,wait=off")]);
        Ok(())
    }

    fn disks(&mut self, opened: Vec<Vec<Layer>>) {
        let config = self.config;
        if config.has_scsi() {
            self.add(["-device", &format!("virtio-scsi-pci,id=scsi{}", self.slot("scsi"))]);
        }
        let (mut controllers, mut opened) = (std::collections::BTreeSet::new(), opened.into_iter());
        for (index, (name, bus)) in config.drives().enumerate() {
            let (node, disk) = (format!("disk{index}"), config.disks.get(index));
            let mut drive = String::new();
            if let Some((disk, layers)) = disk.zip(opened.next()).filter(|(_, layers)| !layers.is_empty()) {
                let mut blockdev =
                    image_node(&config.qemu, disk, layers, false, |layer| self.file(layer.file, &layer.path));
                blockdev["node-name"] = node.clone().into();
                self.add(["-blockdev", &blockdev.to_string()]);
                drive = format!("drive={node},");
            }
            // A request that fails stops the guest, which goes on with the same request once its storage is back.
            let common = format!("{drive}id={node}-device,bootindex={},werror=stop,rerror=stop", index + 1);
            let device = match bus {
                // With an I/O thread, a pause can lose an interrupt and so hang the disk (decision 069).
                Bus::Virtio => format!("virtio-blk-pci,{common}{}", self.slot(name)),
                Bus::Scsi => {
                    let scsi = self.addresses.get(Kind::Scsi, name).unwrap_or_default();
                    format!("{},bus=scsi.0,scsi-id={scsi},{common}", scsi_driver(disk))
                }
                Bus::Sata => {
                    let sata = self.addresses.get(Kind::Sata, name).unwrap_or_default();
                    let (controller, port) = (sata / SATA_PORTS, sata % SATA_PORTS);
                    if controllers.insert(controller) {
                        let slot = self.slot(&format!("ahci{controller}"));
                        self.add(["-device", &format!("ich9-ahci,id=ahci{controller}{slot}")]);
                    }
                    let kind = if disk.is_none_or(Disk::is_cd) { "ide-cd" } else { "ide-hd" };
                    format!("{kind},bus=ahci{controller}.{port},{common}")
                }
            };
            self.add(["-device", &device]);
        }
    }

    fn mac(&self, card: usize) -> String {
        let number = self.addresses.get(Kind::Mac, &self.config.nic_names[card]).unwrap_or(card);
        self.config.nics[card].mac(&self.node.cluster_id, self.config.identity(self.name), number)
    }

    /// The disk for cloud-init is the last device, so that the guest's own disks keep their names. Some cloud kernels have only virtio.
    fn seed(&mut self) -> Result<(), Failure> {
        let Some(settings) = &self.config.cloud_init else { return Ok(()) };
        let uuid = stable::uuid(&self.node.cluster_id, self.config.identity(self.name));
        let mac = self.config.nics.first().map(|_| self.mac(0));
        let seed = settings.seed(self.name, &uuid, mac.as_deref());
        let seed =
            seed.map_err(|error| Failure::new(format!("cannot build the disk for cloud-init: {error}")))?;
        let file = json!({ "driver": "file", "filename": self.file(seed, Path::new("seed")), "read-only": true, "locking": "off" });
        let node = json!({ "driver": "raw", "node-name": "seed", "read-only": true, "file": file });
        self.add(["-blockdev", &node.to_string()]);
        self.add(["-device", &format!("virtio-blk-pci,drive=seed,id=seed-device{}", self.slot("seed"))]);
        Ok(())
    }

    fn cards(&mut self, taps: Vec<OwnedFd>, mut vhosts: Vec<OwnedFd>, disables_host_tunnel: bool) {
        let mut taps = taps.into_iter();
        for (index, nic) in self.config.nics.iter().enumerate() {
            let tap = if matches!(nic.link, Link::Bridge(_)) { taps.next() } else { None };
            let netdev = match tap {
                Some(tap) => {
                    let vhost = if nic.can_use_vhost() { vhosts.pop() } else { None };
                    let vhost = vhost.map(|fd| format!(",vhost=on,vhostfd={}", self.line.give(fd)));
                    format!("tap,id=nic{index},fd={}{}", self.line.give(tap), vhost.unwrap_or_default())
                }
                None => format!("user,id=nic{index}"),
            };
            let (mac, slot) = (self.mac(index), self.slot(&self.config.nic_names[index]));
            self.add(["-netdev", &netdev]);
            // No boot from the network, whose program would have to be of one size on all nodes.
            let driver = nic.driver();
            let features = if disables_host_tunnel && nic.can_use_vhost() { NO_HOST_TUNNEL } else { "" };
            self.add([
                "-device",
                &format!(
                    "{driver},id=nic{index}-device,netdev=nic{index},mac={mac}{features},romfile={slot}"
                ),
            ]);
        }
    }

    fn ports(&mut self, place: &Place, console: Option<File>) -> Result<(), Failure> {
        match (&self.config.serial, console) {
            (Serial::Socket, _) => {
                self.socket("serial0", &place.serial())?;
                self.add(["-serial", "chardev:serial0"]);
            }
            (Serial::File(path), Some(console)) => {
                let path = self.file(console, path);
                self.add(["-chardev", &format!("file,id=serial0,path={path},append=on")]);
                self.add(["-serial", "chardev:serial0"]);
            }
            (Serial::None | Serial::File(_), _) => {}
        }
        match &self.config.vnc {
            Some(vnc) => {
                // Nobody gets in before the password is set, by the monitor, where no other user sees it.
                let password = if self.config.locks_screen() { ",password=on" } else { "" };
                let vnc = match self.config.screen_socket() {
                    Some(_) => format!("unix:{}/{SCREEN_SOCKET}", given(&place.screen())),
                    None => vnc.clone(),
                };
                self.add([
                    "-vnc",
                    &format!("{vnc}{password}"),
                    "-device",
                    &format!("VGA{}", self.slot("vga")),
                ]);
            }
            None => self.add(["-display", "none"]),
        }
        if self.config.guest_agent {
            self.socket(CHARDEV, &place.agent())?;
            self.add(["-device", &format!("virtio-serial-pci{}", self.slot("agent"))]);
            self.add(["-device", &format!("virtserialport,chardev={CHARDEV},name=org.qemu.guest_agent.0")]);
        }
        if self.config.has_tablet() {
            self.add(["-device", &format!("qemu-xhci,id=usb{}", self.slot("usb"))]);
            self.add(["-device", "usb-tablet,bus=usb.0"]);
        }
        Ok(())
    }
}

/// The device for a SCSI disk, or for an empty CD drive.
pub(crate) fn scsi_driver(disk: Option<&Disk>) -> &'static str {
    if disk.is_none_or(Disk::is_cd) { "scsi-cd" } else { "scsi-hd" }
}

/// An image, past the node's page cache: another node must see at once what was written, and a power cut must lose nothing
/// that the guest was told is written. `give` hands each file to QEMU, the last one first, and returns its name there.
pub(crate) fn image_node(
    qemu: &str,
    disk: &Disk,
    layers: Vec<Layer>,
    stays_thick: bool,
    mut give: impl FnMut(Layer) -> String,
) -> Value {
    let cache = json!({ "direct": true, "no-flush": false });
    let mut whole = Value::Null;
    // What it is based on comes first, and is never written.
    for (index, layer) in layers.into_iter().enumerate().rev() {
        let (readonly, format) = (disk.readonly || index > 0, layer.format);
        let driver = if layer.is_block_device { "host_device" } else { "file" };
        // The kernel ends an asynchronous read at the size that it knows. Images of QEMU's own format grow, and after a migration
        // they have done so on another node.
        let aio = match format {
            Format::Raw if layer.is_block_device => "native",
            Format::Raw => super::aio::for_files(qemu),
            Format::Qcow2 => "threads",
        };
        // Zeros that may be unmapped would make holes in an attached image, which cannot be attached again then.
        let discard = if layer.is_block_device || stays_thick { "ignore" } else { "unmap" };
        let mut image = json!({
            "driver": format.name(), "read-only": readonly, "discard": discard, "cache": cache,
            "file": {
                "driver": driver, "filename": give(layer), "read-only": readonly, "locking": "on",
                "aio": aio, "discard": discard, "cache": cache,
            },
        });
        if format == Format::Qcow2 {
            image["backing"] = whole;
        }
        whole = image;
    }
    whole
}

/// Could QEMU open the device? One that is not root gets at it by the device's group.
pub(super) fn may_use(device: &Path, as_root: bool) -> bool {
    use std::os::unix::fs::MetadataExt;
    const GROUP_READ_WRITE: u32 = 0o060;
    let meta = std::fs::File::options().read(true).write(true).open(device).and_then(|file| file.metadata());
    meta.is_ok_and(|meta| as_root || meta.mode() & GROUP_READ_WRITE == GROUP_READ_WRITE)
}

pub(crate) fn has_kvm(as_root: bool) -> bool {
    may_use(Path::new("/dev/kvm"), as_root)
}

/// What a cold start gives the machine: as its properties say and this node has it.
pub(crate) fn hardware(config: &Config) -> Hardware {
    use super::config::Accelerator;
    let kvm = match config.accelerator {
        Accelerator::Kvm => true,
        Accelerator::Tcg => false,
        Accelerator::Auto => has_kvm(config.is_root),
    };
    let (accelerator, cpu) = if kvm { ("kvm", "Westmere") } else { ("tcg", "max") };
    Hardware {
        machine: config.machine.clone(),
        accelerator: accelerator.to_owned(),
        cpu: config.cpu.clone().unwrap_or_else(|| cpu.to_owned()),
        has_vhost: kvm && config.vhost_net && may_use(Path::new(VHOST_DEVICE), true),
        lacks_host_tunnel: true,
        ..Hardware::default()
    }
}

/// QEMU takes a comma in a value when it is written twice.
fn comma(text: impl AsRef<Path>) -> String {
    text.as_ref().to_string_lossy().replace(',', ",,")
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::{Bed, properties};

    fn line(bed: &Bed, pairs: &[(&str, &str)], accelerator: &str, start: Start) -> Line {
        let config = Config::read(&properties(pairs)).unwrap();
        let place = Place::of(bed.node(), "vm").unwrap();
        let _ = std::fs::remove_dir_all(&place.dir);
        std::fs::create_dir_all(&place.dir).unwrap();
        let null = || OwnedFd::from(File::open("/dev/null").unwrap());
        let layers = |disk: &Disk| {
            let based = if disk.format == Format::Qcow2 { vec![PathBuf::from("/base")] } else { Vec::new() };
            let paths = [disk.path.clone()].into_iter().chain(based);
            paths
                .map(|path| Layer { path, format: disk.format, is_block_device: false, file: null() })
                .collect()
        };
        let disks = config.disks.iter().map(layers).collect();
        let bridged = config.nics.iter().filter(|nic| matches!(nic.link, Link::Bridge(_)));
        let vhosts = config
            .nics
            .iter()
            .filter(|nic| config.vhost_net && nic.can_use_vhost())
            .map(|_| null())
            .collect();
        let opened = Opened { disks, taps: bridged.map(|_| null()).collect(), vhosts, ..Opened::default() };
        let hardware = Hardware {
            machine: "pc-q35-7.2".into(),
            accelerator: accelerator.into(),
            cpu: "max".into(),
            ..Hardware::default()
        };
        arguments(&config, bed.node(), "vm", &place, &hardware, start, opened).unwrap()
    }

    #[test]
    fn disks_go_past_the_page_cache_with_locks_and_stop_at_errors() {
        let bed = Bed::new();
        let pairs = [("disk", "/a,,b"), ("disk1", "/c,bus=sata"), ("disk2", "/d,bus=scsi,format=qcow2")];
        let whole = line(&bed, &pairs, "tcg", Start::Cold);
        let line = &whole.words;
        let blockdev = |node: &str| -> Value {
            serde_json::from_str(line.iter().find(|word| word.contains(node)).unwrap()).unwrap()
        };
        let first = blockdev("\"disk0\"");
        assert_eq!((&first["cache"]["direct"], &first["file"]["locking"]), (&json!(true), &json!("on")));
        assert!(
            first["file"]["aio"] == "io_uring" || first["file"]["aio"] == "threads",
            "io_submit would block"
        );
        let name = first["file"]["filename"].as_str().unwrap();
        assert_eq!(whole.in_names(format!("cannot open {name}")), "cannot open /a,b");
        let base = &blockdev("\"disk2\"")["backing"];
        assert_eq!((&base["read-only"], &base["backing"]), (&json!(true), &Value::Null));
        assert_eq!(blockdev("\"disk2\"")["file"]["aio"], "threads", "it may have grown on another node");
        let devices: Vec<_> = line.iter().filter(|word| word.contains("werror=stop,rerror=stop")).collect();
        assert_eq!(devices.len(), 3, "{devices:?}");
        assert!(devices[0].starts_with("virtio-blk-pci") && !devices[0].contains("iothread"), "{devices:?}");
        assert!(devices[1].contains("bus=ahci0.0") && devices[2].contains("bus=scsi.0"), "{devices:?}");
        assert!(!line.contains(&"-incoming".to_owned()));
    }

    #[test]
    fn both_ends_of_a_migration_make_the_same_machine() {
        let bed = Bed::new();
        let pairs = [("disk", "/a"), ("nic", "tap,bridge=br0"), ("nic1", "user"), ("guest_agent", "true")];
        let mut there = line(&bed, &pairs, "tcg", Start::Incoming).words;
        there.retain(|word| word != "-incoming" && word != "defer");
        assert_eq!(line(&bed, &pairs, "tcg", Start::Cold).words, there);
    }

    #[test]
    fn only_a_cold_start_turns_the_tunnel_offload_off() {
        let bed = Bed::new();
        let cards = [("nic", "tap,bridge=br0"), ("nic1", "tap,bridge=br0,model=e1000"), ("disk", "/a")];
        let (config, place) =
            (Config::read(&properties(&cards)).unwrap(), Place::of(bed.node(), "vm").unwrap());
        let count = |hardware: &Hardware, knows_host_tunnel| {
            let _ = std::fs::remove_dir_all(&place.dir);
            std::fs::create_dir_all(&place.dir).unwrap();
            let opened = Opened { knows_host_tunnel, ..Opened::default() };
            let line = arguments(&config, bed.node(), "vm", &place, hardware, Start::Incoming, opened);
            line.unwrap().words.join(" ").matches(NO_HOST_TUNNEL).count()
        };
        let sent: Hardware = serde_json::from_value(json!(hardware(&config))).unwrap();
        let earlier =
            serde_json::from_str(r#"{"machine":"pc-q35-10.2","accelerator":"kvm","cpu":"max"}"#).unwrap();
        assert_eq!([count(&sent, true), count(&sent, false), count(&earlier, true)], [1, 0, 0]);
    }

    #[test]
    fn new_hardware_is_only_added_on_request() {
        let (bed, id) = (Bed::new(), "324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87");
        let plain = [("disk", "/a"), ("nic", "tap,bridge=br0,model=e1000"), ("nic1", "tap,bridge=br0")];
        let all = [&plain[..], &[("os", "windows"), ("generation_id", id), ("vhost_net", "true")]].concat();
        let text = |pairs, accelerator| line(&bed, pairs, accelerator, Start::Cold).words.join(" ");
        for part in ["-cpu max,hv-relaxed=on,", "base=localtime", &format!("vmgenid,guid={id}"), "vhost=on"] {
            assert_eq!(text(&all, "kvm").matches(part).count(), 1, "{part}");
            assert!(!text(&plain, "kvm").contains(part), "{part}");
        }
        assert!(
            text(&all, "kvm").split(' ').any(|word| word.contains("id=nic1,") && word.contains("vhostfd="))
        );
        assert!(!text(&all, "tcg").contains("hv-"));
    }

    #[test]
    fn qemu_knows_every_enlightenment() {
        csv_test_support::unless_installed("qemu-system-x86_64");
        let script = "echo quit | qemu-system-x86_64 -nodefaults -display none -S -accel tcg -monitor stdio -cpu \"$0\" && echo started";
        assert!(
            csv_resource_api::testbed::sh("sh", &["-c", script, &format!("max,{ENLIGHTENMENTS}")])
                .contains("started")
        );
    }

    #[test]
    fn recorded_addresses_are_given_to_qemu() {
        let bed = Bed::new();
        let card = |pairs: &[(&str, &str)]| {
            let words = line(&bed, pairs, "tcg", Start::Cold).words;
            let card = words.into_iter().rfind(|word| word.starts_with("virtio-net-pci")).unwrap();
            card.split_once(",mac=").unwrap().1.to_owned()
        };
        let before = card(&[("disk", "/a"), ("nic", "user"), ("nic1", "user")]);
        let after = card(&[("disk", "/a"), ("nic1", "user"), ("addresses", "pci.nic1=26,mac.nic1=1")]);
        assert_eq!(after, before + ",addr=0x1a");
    }

    #[test]
    fn memory_of_an_emulated_guest_is_never_a_multiple_of_64_pages() {
        let bed = Bed::new();
        for (accelerator, memory) in [("tcg", "262080K"), ("kvm", "262144K")] {
            let pairs = [("disk", "/a"), ("memory_mib", "256")];
            let line = line(&bed, &pairs, accelerator, Start::Cold).words;
            let at = line.iter().position(|word| word == "-m").unwrap();
            assert_eq!(line[at + 1], memory);
        }
    }

    #[test]
    fn a_run_directory_that_is_too_long_for_sockets_is_refused() {
        let bed = Bed::changed(1, |node| node.run_dir = PathBuf::from("/").join("x".repeat(100)));
        assert!(matches!(Place::of(bed.node(), "vm"), Err(Failure::NotHere(_))));
    }

    #[test]
    fn a_kvm_that_only_root_may_open_is_none_for_others() {
        use std::os::unix::fs::PermissionsExt;
        let device = tempfile::NamedTempFile::new().unwrap();
        assert!(may_use(device.path(), true) && !may_use(device.path(), false));
        device.as_file().set_permissions(std::fs::Permissions::from_mode(0o660)).unwrap();
        assert!(may_use(device.path(), false));
    }
}
