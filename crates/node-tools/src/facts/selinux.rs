//! Whether SELinux lets libvirt's guests open files on volumes, which it labels as FUSE files.

use super::{LibvirtSelinux, System};
use csv_vm::libvirt::CONFIG;
use std::fs;

/// The policy's boolean. It is off by default.
pub(crate) const BOOLEAN: &str = "virt_use_fusefs";

/// `None` without libvirt, without SELinux, or with a policy that lacks the boolean.
pub(crate) fn of_libvirt(system: &dyn System) -> Option<LibvirtSelinux> {
    // A boolean's file has the current value, then the pending one.
    let is_on = |file: &str| {
        Some(fs::read_to_string(system.path(&format!("/sys/fs/selinux/{file}"))).ok()?.starts_with('1'))
    };
    if !system.path(CONFIG).exists() {
        return None;
    }
    Some(LibvirtSelinux {
        is_enforcing: is_on("enforce")?,
        allows_fuse: is_on(&format!("booleans/{BOOLEAN}"))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_host::FakeHost;

    #[test]
    fn the_current_value_counts_where_libvirt_is_installed() {
        let host = FakeHost::new();
        host.write(CONFIG, "");
        assert_eq!(of_libvirt(&host), None);
        host.write("/sys/fs/selinux/enforce", "1");
        for (file, allows_fuse) in [("0 1", false), ("1 1", true)] {
            host.write("/sys/fs/selinux/booleans/virt_use_fusefs", file);
            assert_eq!(of_libvirt(&host), Some(LibvirtSelinux { is_enforcing: true, allows_fuse }));
        }
        fs::remove_file(host.path(CONFIG)).unwrap();
        assert_eq!(of_libvirt(&host), None);
    }
}
