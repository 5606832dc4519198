//! No host reaches the array for a while. A VM on an attached disk and an unmanaged libvirt guest continue afterwards. Both stop
//! writing for good at their first I/O error.

use super::disks::{AWAIT_DIRECT, qemu_pid, start_vm};
use super::libvirt::{Guest, check, image, writes_on};
use super::manual::WEB;
use super::writer::{await_all_direct, set_coordinator};
use anyhow::ensure;
use csv_tests::guest::Rig;
use csv_tests::guest::net::Network;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy)]
enum Outage {
    /// The array answers nothing, but its links stay up.
    Stall,
    /// Both paths of every host are cut.
    NoPath,
}

impl Outage {
    fn begin(self, rig: &Rig) -> anyhow::Result<()> {
        match self {
            Outage::Stall => rig.storage.vm.freeze(),
            Outage::NoPath => rig.nodes.iter().try_for_each(|host| {
                Network::taps(&host.name)[1..].iter().try_for_each(|tap| rig.network.cut(tap))
            }),
        }
    }

    fn end(self, rig: &Rig) -> anyhow::Result<()> {
        match self {
            Outage::Stall => rig.storage.vm.thaw(),
            Outage::NoPath => rig.nodes.iter().try_for_each(|host| rig.network.plug(&host.name)),
        }
    }
}

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let (coordinator, host, disk) = (&rig.nodes[0], &rig.nodes[1], image(WEB));
    set_coordinator(rig, "Volume1", coordinator)?;
    start_vm(rig, host)?;
    let (guest, pid) = (Guest::start(rig, coordinator)?, qemu_pid(host)?);
    let mut sectors = writes_on(host, &disk)?;
    for seconds in csv_tests::outage_seconds()? {
        for outage in [Outage::Stall, Outage::NoPath] {
            outage.begin(rig)?;
            std::thread::sleep(Duration::from_secs(seconds));
            outage.end(rig)?;
            let ended = Instant::now();
            sectors = writes_on(host, &disk)?;
            guest.writes_on()?;
            println!("hosts: {outage:?} for {seconds} s: both guests verified {:.1?} later", ended.elapsed());
            ensure!(qemu_pid(host)? == pid, "{WEB} was restarted");
            await_all_direct(rig)?;
            // The volume may have failed over to the VM's host, and a coordinator has no direct tables.
            set_coordinator(rig, "Volume1", coordinator)?;
            host.sh(AWAIT_DIRECT)?;
        }
    }
    host.sh(&format!("csvctl vm stop {WEB} --kill && csvctl vm remove {WEB}"))?;
    check(coordinator, &disk, sectors)?;
    guest.finish()
}
