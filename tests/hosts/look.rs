//! Checks of a newly installed cluster.

use super::manual::{COMMAND_LIMIT, type_page};
use csv_tests::guest::{Rig, Vm};
use csv_tests::page;

/// Types what pages say to somebody who wants to know how things are. All is well, and so each host has both ways to the LUN.
pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    for page in [include_str!("../../docs/multipath.md"), include_str!("../../docs/troubleshooting.md")] {
        let steps = page::steps(page);
        anyhow::ensure!(!steps.is_empty(), "a page has no command that is typed");
        type_page(rig, &steps)?;
    }
    for host in &rig.nodes {
        let ways = host.sh("multipath -ll | grep -c 'active ready running'")?;
        anyhow::ensure!(ways.trim() == "2", "{} has {} ways", host.name, ways.trim());
        looks_taken(host)?;
        has_proxmox_plugin(host)?;
        // The image had Samba before csvfs, so the package must leave it enabled.
        host.sh("systemctl is-enabled smbd.service")?;
    }
    let removal = rig.nodes[0].start("apt-get remove -y csvfs", COMMAND_LIMIT)?.wait()?;
    let said = removal.stdout + &removal.stderr;
    anyhow::ensure!(
        !removal.status.success() && said.contains("csvctl cluster leave"),
        "apt removes csvfs while a volume is mounted: {said}"
    );
    Ok(())
}

/// The plugin is installed, and belongs to its own package.
pub(crate) fn has_proxmox_plugin(host: &Vm) -> anyhow::Result<()> {
    let file = "/usr/share/perl5/PVE/Storage/Custom/CsvfsPlugin.pm";
    let owner = host.sh(&format!("test -f {file} && dpkg-query --search {file}"))?;
    anyhow::ensure!(owner.starts_with("csvfs-proxmox: "), "on {}, the plugin belongs to {owner}", host.name);
    Ok(())
}

/// Nothing on a host offers the LUN, or takes it.
fn looks_taken(host: &Vm) -> anyhow::Result<()> {
    let known = host.sh("udevadm settle; udevadm info /dev/mapper/mpatha")?;
    anyhow::ensure!(known.contains("UDISKS_IGNORE=1"), "udisks offers the LUN on {}:\n{known}", host.name);
    let said = host.start("mkfs.ext4 -n -F /dev/mapper/mpatha", COMMAND_LIMIT)?.wait()?.failed("mkfs")?;
    anyhow::ensure!(said.contains("in use"), "mkfs on {} says: {said}", host.name);
    Ok(())
}
