//! The disks, CD drives and network cards of a VM.

use super::typed::{self, Quantity};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A disk, a CD drive, or another file of a VM that can be moved, as configured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmDisk {
    /// Its property, such as `disk1`, or libvirt's target, such as `vda`; or `nvram`, `tpm` or `definition`.
    pub name: String,
    pub kind: DiskKind,
    /// Null for an empty CD drive.
    pub path: Option<String>,
    pub bus: Option<String>,
    pub format: Option<String>,
    pub readonly: bool,
    /// The limit of reads and writes per second.
    pub iops: Option<u64>,
    /// The limit in MiB per second.
    pub mibps: Option<u64>,
    /// The path that it is being moved to.
    pub moving_to: Option<String>,
    /// The size that the guest sees. Only lists have it, and only if the image can be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
}

impl VmDisk {
    /// One without a file and without options.
    #[must_use]
    pub fn new(name: &str, kind: DiskKind) -> VmDisk {
        let name = name.to_owned();
        VmDisk {
            name,
            kind,
            path: None,
            bus: None,
            format: None,
            readonly: false,
            iops: None,
            mibps: None,
            moving_to: None,
            size_bytes: None,
        }
    }
}

/// `nvram` stands for the UEFI variables, `tpm` for the state of a TPM, and `definition` for the XML of a libvirt guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DiskKind {
    Disk,
    Cdrom,
    Nvram,
    Definition,
    Tpm,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DiskBus {
    Virtio,
    Scsi,
    Sata,
}

/// A network card, as configured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmNic {
    /// Only lists have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// `nic`, `nic1` and so on.
    pub name: String,
    /// Its bridge, or libvirt's network.
    pub bridge: Option<String>,
    pub model: String,
    pub vlan: Option<u16>,
}

/// An existing image on a volume: qcow2 if its name ends in `.qcow2`, otherwise raw.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVmDisk {
    pub path: String,
    /// Defaults to scsi for a built-in VM that has a SCSI controller, otherwise to virtio.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub bus: Option<DiskBus>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmDiskSpec {
    /// The new size. A disk cannot shrink.
    #[serde(default, deserialize_with = "typed::mib")]
    #[schema(value_type = Option<Quantity>)]
    pub size_mib: Option<u32>,
    /// The limit of reads and writes per second; 0 removes it.
    pub iops: Option<u32>,
    /// The limit in MiB per second; 0 removes it.
    pub mibps: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCdSpec {
    /// An ISO image on a volume. Null ejects the CD.
    pub path: Option<String>,
    /// Needed if the VM has several CD drives. `new` adds a drive, which a VM without one gets anyway.
    pub drive: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmNicSpec {
    /// 1 to 4094; 0 removes the tag.
    pub vlan: Option<u16>,
    /// virtio, e1000, e1000e, rtl8139 or vmxnet3.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub model: Option<String>,
}

/// Takes effect at the next cold start. For a libvirt guest it also changes the definition.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSizeSpec {
    #[serde(default, deserialize_with = "typed::mib")]
    #[schema(value_type = Option<Quantity>)]
    pub memory_mib: Option<u32>,
    pub cpus: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskMove {
    /// A volume or subvolume, on which a file keeps its relative path; or the absolute path of a directory on one.
    pub to: String,
    /// The rate limit of the copy in MiB per second.
    pub mibps: Option<u32>,
}
