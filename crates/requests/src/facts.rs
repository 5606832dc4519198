//! How a host is set up for shared storage. Releases know more or fewer facts, so every field has a default, which means unknown.

use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// A value of [`Lun::transport`].
pub const NVME: &str = "nvme";

/// All that csvd tells of its host; what is not known has its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFacts {
    /// Which start of which kernel this is. Nodes of a lab have one between them, and with it disks and
    /// initiators.
    pub boot_id: String,
    /// Services; empty without systemd.
    pub units: Vec<Unit>,
    /// Packages; empty without dpkg.
    pub packages: Vec<Package>,
    /// Kernel modules that are wanted and cannot be loaded; absent when nobody can say.
    pub missing_modules: Option<Vec<String>>,
    /// The kernel's limits on the time of a FUSE request that are set: their names below `fs.fuse`, and seconds.
    pub fuse_timeouts_s: Vec<(String, u32)>,
    /// Names by which storage knows the host.
    pub initiators: Vec<Initiator>,
    /// What the configuration of multipath says where csvfs depends on it.
    pub multipath: MultipathFacts,
    /// Targets of iSCSI; the first may be nameless and stands for those that are found from now on.
    pub iscsi_targets: Vec<IscsiTarget>,
    /// Controllers of NVMe over Fabrics.
    pub nvme_controllers: Vec<NvmeController>,
    /// Absent unless the host has both libvirt and SELinux.
    pub libvirt_selinux: Option<LibvirtSelinux>,
    /// Absent unless the host has Proxmox VE.
    pub proxmox: Option<ProxmoxFacts>,
    /// LUNs.
    pub luns: Vec<Lun>,
    /// Programs that did not answer in time: what they would have told is missing in the rest.
    pub silent: Vec<String>,
}

/// A service as systemd sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unit {
    /// Its own name, which may not be the one that it was asked for by.
    pub name: String,
    /// Is there such a unit?
    pub is_installed: bool,
    /// Does it run now, whatever happens at boot?
    pub is_active: bool,
    /// Is it started at boot?
    pub is_enabled: bool,
    /// When its process was started.
    pub started_unix_s: Option<u64>,
}

/// A package as dpkg sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Package {
    /// Its name, as dpkg has it.
    pub name: String,
    /// `installed`, or the word of dpkg for what is wrong.
    pub state: String,
    /// When it came to the machine, updates aside, if dpkg's log goes back so far.
    pub first_installed_unix_s: Option<u64>,
}

/// A name by which storage knows the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Initiator {
    /// Names of different kinds may be alike and harm nobody.
    pub kind: InitiatorKind,
    /// The name as the storage is told it.
    pub name: String,
}

/// By what kind of name a storage knows a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InitiatorKind {
    /// Name of the iSCSI initiator.
    Iscsi,
    /// NQN of the NVMe host.
    NvmeHost,
    /// Identity of the NVMe host, to which its reservations belong.
    NvmeHostId,
    /// Name of a Fibre Channel port.
    FibreChannel,
    /// One that this release does not know.
    #[serde(other)]
    Other,
}

/// How multipath is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MultipathFacts {
    /// Who said it; empty when there is no configuration.
    pub source: String,
    /// Settings that csvfs has an opinion about.
    pub settings: Vec<MultipathSetting>,
}

/// A setting of multipath.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MultipathSetting {
    /// `defaults`, `overrides`, or the maker, identity or protocol of the devices that it is for.
    pub section: String,
    /// Its name, as in multipath.conf(5).
    pub key: String,
    /// Its value, without quotes.
    pub value: String,
}

/// A target of iSCSI by one portal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IscsiTarget {
    /// Its name (IQN); empty for what `iscsid.conf` gives to new targets.
    pub name: String,
    /// Address of the portal.
    pub portal: String,
    /// Does the host log in by itself when it boots?
    pub starts_at_boot: bool,
    /// Until I/O fails after the connection is lost; negative for ever.
    pub replacement_timeout_s: Option<i64>,
    /// Between two questions whether the target is there; 0 for none.
    pub noop_interval_s: Option<i64>,
    /// So long the target has for its answer, before the connection is given up.
    pub noop_timeout_s: Option<i64>,
}

/// A LUN by all its ways.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lun {
    /// Its identity as the kernel writes it, such as `naa.6001405...`.
    pub wwid: String,
    /// Its serial number, if it has one.
    pub serial: String,
    /// Maker and model, as the storage names them.
    pub model: String,
    /// Its size as this host sees it, which may be behind after it has grown.
    pub bytes: u64,
    /// `iscsi`, `fc`, `nvme` and the like.
    pub transport: String,
    /// The ways to it.
    pub paths: Vec<LunPath>,
    /// What the host itself uses it for, in words.
    pub used_by: Option<String>,
    /// Identity of the volume of csvfs on it.
    pub volume: Option<String>,
    /// Who is registered on it; absent when that cannot be read.
    pub registrations: Option<Registrations>,
    /// Why it has no persistent reservations, if so.
    pub no_reservations: Option<String>,
    /// Does this host send it cache flushes? Absent when that is not known.
    pub write_cache: Option<bool>,
}

/// One way to a LUN.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LunPath {
    /// Name of the disk, such as `sda`.
    pub disk: String,
    /// Host, channel, target and LUN.
    pub address: String,
    /// Does it take I/O?
    pub is_working: bool,
    /// Name of the multipath device that has it.
    pub multipath: Option<String>,
}

/// Persistent reservations of a LUN as one host reads them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Registrations {
    /// The storage counts changes of the registrations here.
    pub generation: u32,
    /// The keys, each once.
    pub keys: Vec<u64>,
}

impl Lun {
    /// The multipath device, or else a path that works.
    #[must_use]
    pub fn device(&self) -> Option<PathBuf> {
        let map = self.paths.iter().find_map(|path| path.multipath.as_ref());
        let path =
            || self.paths.iter().find(|path| path.is_working).map(|path| Path::new("/dev").join(&path.disk));
        let dir = Path::new(if self.transport == NVME { "/dev" } else { "/dev/mapper" });
        map.map(|map| dir.join(map)).or_else(path)
    }
}

/// One path to an NVMe subsystem over a fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NvmeController {
    /// Such as `nvme0`.
    pub name: String,
    /// After this time without a connection the kernel deletes the controller. Absent if it never does.
    pub ctrl_loss_tmo_s: Option<u32>,
    /// After this time without a connection I/O fails. Absent if it waits until the controller is deleted.
    pub fast_io_fail_tmo_s: Option<u32>,
}

/// Proxmox VE on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxmoxFacts {
    /// The csvfs storages of its cluster.
    pub storages: Vec<ProxmoxStorage>,
    /// Are containers assigned to this node?
    pub has_containers: bool,
    /// `tmpdir` of `/etc/vzdump.conf`.
    pub vzdump_tmpdir: Option<String>,
    /// The patterns of LVM's `global_filter`; absent if they cannot be read.
    pub lvm_filter: Option<Vec<String>>,
}

/// An entry of the type csvfs in `storage.cfg`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxmoxStorage {
    /// Its ID.
    pub name: String,
    /// Is `csvfs-attach` on?
    pub attaches_disks: bool,
    /// Does its content include backups?
    pub holds_backups: bool,
}

/// SELinux on a host with libvirt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LibvirtSelinux {
    /// False in permissive mode.
    pub is_enforcing: bool,
    /// The current value of the boolean `virt_use_fusefs`.
    pub allows_fuse: bool,
}
