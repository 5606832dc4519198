//! A libvirt guest with swtpm (`tpm/guest.s`). After each operation, it reads from its TPM what it stored before that operation.

use anyhow::{Result, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::libvirt::start_libvirt;
use csv_tests::vm_disks::refused;
use csv_tests::wait;
use std::fs;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const UUID: &str = "5f1cda2c-0000-4000-8000-00000000000a";

/// Starts the guest `win` with libvirt on n1.
fn define(lab: &Lab) -> Result<()> {
    let dir = lab.dir().display();
    let xml = format!(
        "<domain type='qemu'><name>win</name><uuid>{UUID}</uuid><memory unit='MiB'>32</memory>
         <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features><devices>
         <disk type='file'><driver name='qemu' type='raw' cache='none'/><source file='{MOUNT}/win.img'/>
         <target dev='vda' bus='virtio'/></disk>
         <serial type='file'><source path='{dir}/win.serial' append='on'/></serial>
         <tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>
         <controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"
    );
    fs::write(lab.dir().join("win.xml"), xml)?;
    fs::write(lab.dir().join("guest.s"), include_str!("../tpm/guest.s"))?;
    let script = format!(
        "set -e; cd {dir}; as --32 -o guest.o guest.s; ld -m elf_i386 -Ttext 0x7c00 -o guest.elf guest.o
         objcopy -O binary -j .text guest.elf guest.bin; truncate -s 1M guest.bin
         dd if=guest.bin of={MOUNT}/win.img bs=1M conv=fsync; virsh define win.xml; virsh start win"
    );
    lab.sh("n1", &script).map(drop)
}

struct Guest<'a> {
    lab: &'a Lab,
    name: &'a str,
    /// How much of its serial output has been checked.
    seen_bytes: usize,
}

impl Guest<'_> {
    fn prints(&mut self, expected: char) -> Result<()> {
        let serial = self.lab.dir().join(format!("{}.serial", self.name));
        let output = wait::until(&format!("{} to print {expected}", self.name), DEADLINE, || {
            Ok(fs::read_to_string(&serial).ok().filter(|output| output.len() > self.seen_bytes))
        })?;
        ensure!(
            output.ends_with(expected),
            "{} printed {output:?}, which should end with {expected}",
            self.name
        );
        self.seen_bytes = output.len();
        Ok(())
    }

    /// Waits for the cluster to start it, and returns its node.
    fn boots(&mut self) -> Result<String> {
        self.prints('>')?;
        let groups = Groups::of(self.lab, "n1");
        groups.wait_online(self.name, DEADLINE)?;
        groups.owner(self.name)
    }

    fn swaps(&mut self, node: &str, old: char, new: char) -> Result<()> {
        self.lab.sh(node, &format!("virsh send-key {} KEY_{}", self.name, new.to_ascii_uppercase()))?;
        self.prints(old)
    }
}

/// Waits until the cluster has copied the last change, and its rename is durable.
fn wait_stored(lab: &Lab, node: &str) -> Result<()> {
    let script = format!(
        "cmp /var/lib/libvirt/swtpm/{UUID}/tpm2/tpm2-00.permall {MOUNT}/win.img.tpm && sync {MOUNT}/"
    );
    wait::until("the TPM state to reach the volume", DEADLINE, || Ok(lab.sh(node, &script).ok().map(drop)))
}

/// n2 is down already. No node keeps libvirt's files.
fn total_outage(lab: &Lab, owner: &str) -> Result<()> {
    // The owner is last, so that the guest cannot fail over.
    for node in [if owner == "n1" { "n3" } else { "n1" }, owner] {
        lab.lab("crash", &[node])?;
    }
    for node in NODES {
        lab.lab("restart", &[node, "--wait-s", "0"])?;
        start_libvirt(lab, node)?;
    }
    NODES.iter().try_for_each(|node| lab.wait_mode(node, "direct").map(drop))?;
    // Unlike a host, a lab node starts csvd before libvirt, so the automatic start may have failed.
    lab.ctl("n1", &["vm", "start", "win"]).map(drop)
}

#[test]
fn a_tpm_keeps_its_contents() -> Result<()> {
    let lab = Lab::start(
        Setup::new("tpm", &["--size", "512M", "--all-paths"]).with_early_failover().without_restart_delay(),
    )?;
    NODES.iter().try_for_each(|node| start_libvirt(&lab, node))?;
    define(&lab)?;
    let mut guest = Guest { lab: &lab, name: "win", seen_bytes: 0 };
    guest.prints('>')?;
    guest.swaps("n1", '-', 'a')?;

    lab.ctl("n1", &["vm", "import", "win"])?;
    Groups::of(&lab, "n1").set("win", "migration_uri", Some("qemu+tcp://ADDRESS/system"))?;
    lab.ctl("n1", &["vm", "snapshot", "win", "imported"])?;
    guest.swaps("n1", 'a', 'b')?;
    lab.ctl("n1", &["vm", "move", "win", "--to", "n2", "--live"])?;
    guest.swaps("n2", 'b', 'c')?;

    wait_stored(&lab, "n2")?;
    lab.lab("crash", &["n2"])?;
    let node = guest.boots()?;
    guest.swaps(&node, 'c', 'd')?;

    wait_stored(&lab, &node)?;
    total_outage(&lab, &node)?;
    let node = guest.boots()?;
    guest.swaps(&node, 'd', 'e')?;

    let move_state = format!("vm move-disk win tpm --to {MOUNT}/moved");
    lab.sh("n1", &format!("mkdir {MOUNT}/moved"))?;
    refused(&lab, "n1", &move_state, "running guest")?;
    let script = format!(
        "set -e; csvctl vm stop win --kill; csvctl {move_state}; test $(stat -c %a {MOUNT}/moved/win.img.tpm) = 600
         csvctl vm clone win copy; test $(stat -c %a {MOUNT}/moved/copy.img.tpm) = 600; csvctl vm start copy"
    );
    lab.sh("n1", &script)?;
    let mut copy = Guest { lab: &lab, name: "copy", seen_bytes: 0 };
    let node = copy.boots()?;
    copy.swaps(&node, 'e', 'x')?;

    lab.sh("n1", "set -e; csvctl vm stop copy --kill; csvctl vm restore win imported; csvctl vm start win")?;
    let node = guest.boots()?;
    guest.swaps(&node, 'a', 'f')?;

    lab.sh(&node, "set -e; csvctl vm export win; virsh destroy win; virsh start win")?;
    guest.prints('>')?;
    guest.swaps(&node, 'f', 'g')?;
    lab.sh(&node, "virsh destroy win")?;
    lab.finish()
}
