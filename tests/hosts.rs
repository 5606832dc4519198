//! The product on real hosts (`make test-hosts`): three VMs with Debian, systemd, open-iscsi, multipath and libvirt, each with
//! two paths to the LUN of a fourth. They are set up by the commands of docs/quick-start.md and then saved. Each part starts
//! from its own copy of that state. docs/internals/testing.md lists the parts and the variables.

#[path = "hosts/array_restart.rs"]
mod array_restart;
#[path = "hosts/disk_move.rs"]
mod disk_move;
#[path = "hosts/disks.rs"]
mod disks;
#[path = "hosts/faults.rs"]
mod faults;
#[path = "hosts/images.rs"]
mod images;
#[path = "hosts/libvirt.rs"]
mod libvirt;
#[path = "hosts/linux_guest.rs"]
mod linux_guest;
#[path = "hosts/look.rs"]
mod look;
#[path = "hosts/manual.rs"]
mod manual;
#[path = "hosts/outage.rs"]
mod outage;
#[path = "hosts/power.rs"]
mod power;
#[path = "hosts/poweroff.rs"]
mod poweroff;
#[path = "hosts/replace.rs"]
mod replace;
#[path = "hosts/runner.rs"]
mod runner;
#[path = "hosts/setup.rs"]
mod setup;
#[path = "hosts/snapshots.rs"]
mod snapshots;
#[path = "hosts/timers.rs"]
mod timers;
#[path = "hosts/upgrade.rs"]
mod upgrade;
#[path = "hosts/validate.rs"]
mod validate;
#[path = "hosts/vlan.rs"]
mod vlan;
#[path = "hosts/writer.rs"]
mod writer;

use images::Image;
use runner::Part;

const PARTS: [Part; 21] = [
    Part::new("look", look::run),
    Part::new("vlan", vlan::run),
    Part::new("update", upgrade::reinstall),
    Part { package: Some(manual::RPM_PACKAGE), ..Part::new("node", replace::node) },
    Part {
        image: Image::Previous,
        package: Some(manual::PREVIOUS_PACKAGE),
        ..Part::new("upgrade", upgrade::from_previous)
    },
    Part::new("reboot", faults::reboot),
    Part::new("validate", validate::name_faults),
    Part::new("power", power::cut),
    Part::new("poweroff", poweroff::run),
    Part::new("disks", disks::attach),
    Part::new("snapshots", snapshots::run),
    Part::new("move", disk_move::run),
    Part::new("libvirt", libvirt::migrate),
    Part::new("import", libvirt::join_cluster),
    Part::new("grow", faults::grow),
    Part::new("late", faults::late_fabric),
    Part::new("fabrics", faults::pull_fabrics),
    Part::new("outage", outage::run),
    Part::new("restart", array_restart::run),
    Part::new("stop", faults::stop),
    Part::new("array", replace::array),
];

#[test]
fn three_servers_become_a_cluster_by_the_book() -> anyhow::Result<()> {
    runner::run(&PARTS)
}
