//! How a host is set up for shared storage: facts only, which csvctl judges for one host and compares between
//! all (`csvctl cluster validate`).
//!
//! The facts come from the system's own programs, each of which has a time limit, and from sysfs. What a
//! program prints is understood by functions that take text, so that real answers are tested (`samples`).

mod command;
mod disks;
mod iscsi;
pub(crate) mod lvm;
mod multipath;
mod nvme;
pub(crate) mod proxmox;
pub(crate) mod selinux;
mod software;
mod system;

pub use command::{Asker, try_run};
pub(crate) use csv_requests::facts::*;
pub use multipath::{ISCSI_PROTOCOL, iscsi_recovery_s};
pub(crate) use system::System;

use std::path::Path;
use std::time::Duration;

/// A program that has not answered after this time counts as absent, since it may wait for a dead disk.
const ASK_LIMIT: Duration = Duration::from_secs(8);
/// The lowest priority that Linux has.
const NICE_MOST: i32 = 19;

/// Collects the facts of this host. Blocks for some seconds at most, also when storage or daemons hang.
///
/// It gives way to everything else: a node whose csvd got no processor meanwhile would be given up.
#[must_use]
pub fn facts() -> HostFacts {
    let collect = || {
        // For this thread alone, and for what it starts. Without it the check is only less gentle.
        let _nice = rustix::process::nice(NICE_MOST);
        collect()
    };
    std::thread::scope(|scope| scope.spawn(collect).join().unwrap_or_default())
}

/// The LUNs that the host sees, each with all ways to it. Blocks as [`facts`] does.
#[must_use]
pub fn luns() -> Vec<Lun> {
    disks::luns(&Asker::default())
}

fn collect() -> HostFacts {
    let asker = Asker::default();
    let facts = std::thread::scope(|scope| {
        let luns = scope.spawn(|| disks::luns(&asker));
        let targets = scope.spawn(|| iscsi::targets(&asker));
        let multipath = scope.spawn(|| multipath::facts(&asker));
        let proxmox = scope.spawn(|| proxmox::facts(&asker));
        HostFacts {
            boot_id: boot_id(),
            units: software::units(&asker),
            packages: software::packages(&asker),
            missing_modules: software::missing_modules(),
            fuse_timeouts_s: software::fuse_timeouts_s(Path::new("/proc/sys/fs/fuse")),
            initiators: iscsi::initiators(),
            multipath: multipath.join().unwrap_or_default(),
            iscsi_targets: targets.join().unwrap_or_default(),
            nvme_controllers: nvme::controllers(Path::new(nvme::SYSFS)),
            libvirt_selinux: selinux::of_libvirt(&asker),
            proxmox: proxmox.join().unwrap_or_default(),
            luns: luns.join().unwrap_or_default(),
            silent: Vec::new(),
        }
    });
    HostFacts { silent: asker.silent(), ..facts }
}

fn boot_id() -> String {
    std::fs::read_to_string(Path::new("/proc/sys/kernel/random/boot_id"))
        .unwrap_or_default()
        .trim()
        .to_owned()
}
