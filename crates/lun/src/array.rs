//! The paths below a LUN's device, and how the array behind them identifies itself.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The SCSI vendor names of SCST and of the products that are built on it.
const SCST_VENDORS: [&str; 3] = ["SCST_BIO", "SCST_FIO", "TrueNAS"];
/// The default SCSI vendor name of Linux's own target, LIO.
const LIO_VENDOR: &str = "LIO-ORG";

fn sysfs(device: &Path) -> Option<PathBuf> {
    let number = fs::metadata(device).ok()?.rdev();
    Some(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)).into())
}

/// The disks that a multipath device combines; for any other device, the device itself.
#[must_use]
pub fn paths(device: &Path) -> Vec<PathBuf> {
    let disks = sysfs(device).map(|dir| crate::reservation::multipath_slaves(&dir)).unwrap_or_default();
    if disks.is_empty() {
        return vec![device.to_owned()];
    }
    disks.iter().map(|disk| Path::new("/dev").join(disk)).collect()
}

/// What an array reports about itself. Fields that it does not report are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Array {
    vendor: String,
    model: String,
    firmware: String,
}

impl Array {
    /// Reads what the kernel has cached, so it sends no command to the LUN.
    #[must_use]
    pub fn of(device: &Path) -> Array {
        let dir = paths(device).first().and_then(|disk| sysfs(disk));
        dir.map_or_else(Array::default, |dir| Array::read(&dir.join("device")))
    }

    /// An array of which only the SCSI vendor name is known.
    #[must_use]
    pub fn of_vendor(vendor: &str) -> Array {
        Array { vendor: vendor.to_owned(), ..Array::default() }
    }

    fn read(dir: &Path) -> Array {
        let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default().trim().to_owned();
        // SCSI has the first file, NVMe the second.
        Array { vendor: read("vendor"), model: read("model"), firmware: read("rev") + &read("firmware_rev") }
    }

    /// Whether PREEMPT AND ABORT may miss writes that another controller holds, as on a clustered SCST target.
    #[must_use]
    pub(crate) fn aborts_on_one_controller_only(&self) -> bool {
        SCST_VENDORS.contains(&self.vendor.as_str())
    }

    /// Whether the target attributes every command to the reservation's holder, as LIO does. PREEMPT AND ABORT of the holder then
    /// aborts the commands of all nodes, and that of another key aborts none.
    #[must_use]
    pub(crate) fn aborts_all_or_nothing(&self) -> bool {
        self.vendor == LIO_VENDOR
    }

    /// Whether the array is known to complete some writes of a fenced node, although it accepts PREEMPT AND ABORT.
    #[must_use]
    pub fn aborts_unreliably(&self) -> bool {
        self.aborts_all_or_nothing() || self.aborts_on_one_controller_only()
    }
}

impl fmt::Display for Array {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.model.is_empty() {
            return f.write_str("a device that reports no model or firmware");
        }
        write!(f, "{}, firmware {}", format!("{} {}", self.vendor, self.model).trim(), self.firmware)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(files: &[(&str, &str)]) -> Array {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Array::read(dir.path())
    }

    #[test]
    fn scsi_and_nvme_arrays_are_identified() {
        let scst = array(&[("vendor", "SCST_BIO\n"), ("model", "disk1           \n"), ("rev", "370 \n")]);
        assert_eq!(scst.to_string(), "SCST_BIO disk1, firmware 370");
        let nvme = array(&[("model", "Linux   \n"), ("firmware_rev", "6.18.15 \n")]);
        assert_eq!(nvme.to_string(), "Linux, firmware 6.18.15");
        assert!(scst.aborts_on_one_controller_only() && !nvme.aborts_on_one_controller_only());
        let lio = array(&[("vendor", "LIO-ORG \n"), ("model", "IBLOCK          \n")]);
        assert!(lio.aborts_all_or_nothing() && !scst.aborts_all_or_nothing());
        assert!(array(&[]).to_string().contains("no model"));
    }
}
