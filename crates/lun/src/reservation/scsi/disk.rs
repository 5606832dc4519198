//! One path to a SCSI LUN, and what the kernel knows about its health.

use super::overdue::Overdue;
use super::{Health, Transport};
use crate::sys::raw::{SgData, SgReply, scsi_command};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The kernel's default for a disk, used if sysfs does not report the actual value.
const TIMEOUT_S_DEFAULT: u32 = 30;
/// How long a caller waits for a command that changes nothing.
const QUERY_WAIT: Duration = Duration::from_secs(20);
/// The kernel's host status for a command that timed out.
const DID_TIME_OUT: u16 = 3;

/// Shared, because a path is opened again after each failure.
static OVERDUE: Overdue = Overdue::new();

/// An open SCSI disk.
#[derive(Debug)]
pub(crate) struct Disk {
    device: Arc<OwnedFd>,
    sysfs: PathBuf,
    /// UUID of the multipath device that it is a path of.
    map: Option<String>,
}

impl Disk {
    /// `name` is the disk's name in `/sys/class/block`.
    pub(crate) fn new(device: OwnedFd, name: &str, map: Option<&str>) -> Disk {
        let sysfs = Path::new("/sys/class/block").join(name);
        Disk { device: Arc::new(device), sysfs, map: map.map(str::to_owned) }
    }

    /// The timeout of data I/O. When a command expires, the kernel may block and reset the whole adapter, so reservation
    /// commands must not expire earlier.
    fn timeout_ms(&self) -> u32 {
        let text = fs::read_to_string(self.sysfs.join("device/timeout")).unwrap_or_default();
        text.trim().parse().unwrap_or(TIMEOUT_S_DEFAULT).saturating_mul(1000)
    }
}

impl Transport for Disk {
    fn send(&self, cdb: &[u8], data: SgData<'_>) -> io::Result<SgReply> {
        let timeout_ms = self.timeout_ms();
        // A change is never abandoned: a registration that landed after its caller had moved on could undo a fence.
        let SgData::FromDevice(out) = data else {
            return scsi_command(self.device.as_fd(), cdb, data, timeout_ms);
        };
        let (device, cdb, mut buffer) = (Arc::clone(&self.device), cdb.to_vec(), out.to_vec());
        let query =
            move || (scsi_command(device.as_fd(), &cdb, SgData::FromDevice(&mut buffer), timeout_ms), buffer);
        let Some((reply, buffer)) = OVERDUE.run(&self.sysfs, QUERY_WAIT, query)? else {
            return Ok(SgReply { status: 0, host_status: DID_TIME_OUT, sense: Vec::new(), transferred: 0 });
        };
        out.copy_from_slice(&buffer);
        reply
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
