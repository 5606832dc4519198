//! The timeouts of this host's NVMe over Fabrics controllers.

use super::NvmeController;
use std::fs;
use std::path::Path;

pub(super) const SYSFS: &str = "/sys/class/nvme";
const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// The I/O controllers below `sysfs`, sorted by name. PCIe controllers have no such timeouts.
pub(super) fn controllers(sysfs: &Path) -> Vec<NvmeController> {
    let entries = fs::read_dir(sysfs).into_iter().flatten().flatten();
    let mut found: Vec<NvmeController> = entries.filter_map(|entry| controller(&entry.path())).collect();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found
}

fn controller(dir: &Path) -> Option<NvmeController> {
    let read = |file: &str| Some(fs::read_to_string(dir.join(file)).ok()?.trim().to_owned());
    let is = |file: &str, value: &str| read(file).as_deref() == Some(value);
    if is("transport", "loop") || is("cntrltype", "discovery") || is("subsysnqn", DISCOVERY_NQN) {
        return None;
    }
    // The kernel prints a number of seconds, or `off`.
    Some(NvmeController {
        name: dir.file_name()?.to_string_lossy().into_owned(),
        ctrl_loss_tmo_s: read("ctrl_loss_tmo")?.parse().ok(),
        fast_io_fail_tmo_s: read("fast_io_fail_tmo")?.parse().ok(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_io_controllers_on_a_fabric_count() {
        let sysfs = tempfile::tempdir().unwrap();
        let add = |name: &str, files: &[(&str, &str)]| {
            let dir = sysfs.path().join(name);
            fs::create_dir(&dir).unwrap();
            for (file, value) in files {
                fs::write(dir.join(file), format!("{value}\n")).unwrap();
            }
        };
        let (loss, fast) = (("ctrl_loss_tmo", "600"), ("fast_io_fail_tmo", "off"));
        add("nvme0", &[("transport", "pcie")]);
        add("nvme1", &[("transport", "tcp"), loss, fast]);
        add("nvme2", &[("transport", "rdma"), ("ctrl_loss_tmo", "off"), ("fast_io_fail_tmo", "5")]);
        add("nvme3", &[("cntrltype", "discovery"), loss, fast]);
        add("nvme4", &[("subsysnqn", DISCOVERY_NQN), loss, fast]);
        add("nvme5", &[("transport", "loop"), loss, fast]);
        let expected = [
            NvmeController { name: "nvme1".into(), ctrl_loss_tmo_s: Some(600), fast_io_fail_tmo_s: None },
            NvmeController { name: "nvme2".into(), ctrl_loss_tmo_s: None, fast_io_fail_tmo_s: Some(5) },
        ];
        assert_eq!(controllers(sysfs.path()), expected);
        assert_eq!(controllers(&sysfs.path().join("missing")), []);
    }
}
