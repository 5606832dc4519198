//! One path to a SCSI LUN, and what the kernel knows about its health.

use super::{Health, TIMEOUT_MS, Transport};
use crate::sys::raw::{SgData, SgReply, scsi_command};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// An open SCSI disk.
#[derive(Debug)]
pub(crate) struct Disk {
    device: OwnedFd,
    sysfs: PathBuf,
    /// UUID of the multipath device that it is a path of.
    map: Option<String>,
}

impl Disk {
    /// `name` is the disk's name in `/sys/class/block`.
    pub(crate) fn new(device: OwnedFd, name: &str, map: Option<&str>) -> Disk {
        Disk { device, sysfs: Path::new("/sys/class/block").join(name), map: map.map(str::to_owned) }
    }
}

impl Transport for Disk {
    fn send(&self, cdb: &[u8], data: SgData<'_>) -> io::Result<SgReply> {
        scsi_command(self.device.as_fd(), cdb, data, TIMEOUT_MS)
    }

    fn health(&self) -> Health {
        let Some(map) = &self.map else { return Health::Active };
        let read = |file: &str| fs::read_to_string(self.sysfs.join(file)).unwrap_or_default();
        if crate::multipath::failed_paths(map).is_ok_and(|failed| failed.contains(read("dev").trim())) {
            Health::Failed
        } else if read("device/state").trim() == "running" {
            Health::Active
        } else {
            Health::Suspect
        }
    }
}
