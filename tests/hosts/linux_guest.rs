//! A guest of libvirt with a system: Linux, which keeps a journal on its ext4 and tells its console of every line that is durable.
//! It can take minutes to boot, so one of them goes from host to host.

use super::libvirt::{domain_type, image, move_command};
use anyhow::ensure;
use csv_tests::guest::{Rig, Vm};
use csv_tests::vmguest::{self, Line, console};
use std::fs;
use std::time::Duration;

const NAME: &str = "journal";
/// Without KVM on the host, its boot takes nine minutes of the host's processor.
const GUEST_LIMIT: Duration = Duration::from_secs(1500);
/// Each host has what the guest said while it ran there.
const CONSOLE: &str = "/var/log/libvirt/qemu/journal.console";
/// The guest says these besides its lines; its processor is too old for that module.
const HARMLESS: [&str; 2] = ["unmounted", "failed insmod crc32c-intel.ko"];
const DOMAIN: &str = "<domain type='TYPE'><name>NAME</name><memory unit='MiB'>128</memory><vcpu>1</vcpu>
    <os><type arch='x86_64' machine='pc'>hvm</type><kernel>IMAGE.kernel</kernel><initrd>IMAGE.initrd</initrd>
    <cmdline>console=ttyS0 quiet mitigations=off nowatchdog no_timer_check cryptomgr.notests</cmdline></os>
    <features><acpi/></features><cpu mode='custom' match='exact' check='none'><model fallback='allow'>qemu64</model></cpu>
    <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/>
    <source file='IMAGE'/><target dev='vda' bus='virtio'/></disk>
    <serial type='file'><source path='CONSOLE' append='on'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/><video><model type='none'/></video></devices></domain>";

/// See the module.
pub(crate) struct LinuxGuest<'a> {
    rig: &'a Rig,
    host: &'a Vm,
    /// The command of docs/libvirt.md that moves a guest.
    migrate: String,
}

impl<'a> LinuxGuest<'a> {
    /// Starts it on the first host, and waits for its first lines.
    pub(crate) fn start(rig: &'a Rig) -> anyhow::Result<LinuxGuest<'a>> {
        let guest = LinuxGuest { rig, host: &rig.nodes[0], migrate: move_command()? };
        let (system, own, image) = (vmguest::Guest::make()?, guest.host.own(), image(NAME));
        fs::copy(&system.kernel, own.join("kernel"))?;
        fs::copy(&system.initrd, own.join("initrd"))?;
        let domain = DOMAIN.replace("NAME", NAME).replace("IMAGE", &image).replace("CONSOLE", CONSOLE);
        fs::write(own.join("guest.xml"), domain.replace("TYPE", &domain_type(guest.host)?))?;
        guest.run(&format!(
            "cp /csv/own/kernel {image}.kernel && cp /csv/own/initrd {image}.initrd && mkfs.ext4 -q -F {image} 48M &&
             virsh define /csv/own/guest.xml && virsh start {NAME}"
        ))?;
        guest.writes_on()?;
        Ok(guest)
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        self.host.start(script, GUEST_LIMIT)?.ok()
    }

    /// Waits until it has made more lines durable.
    pub(crate) fn writes_on(&self) -> anyhow::Result<()> {
        self.run(&format!(
            "lines() {{ cat {CONSOLE} | grep -c 'csv-counter: tick' || true; }}
             from=$(lines); until [ $(lines) -gt $((from + 2)) ]; do sleep 2; done"
        ))
        .map(drop)
    }

    /// Moves it live, unless it is there.
    pub(crate) fn move_to(&mut self, host: &'a Vm) -> anyhow::Result<()> {
        if host.name != self.host.name {
            self.run(&self.migrate.replace(super::manual::WEB, NAME).replace("h2", &host.name))?;
            self.host = host;
        }
        self.writes_on()
    }

    /// Shuts it down. Its file system must be clean, and have every line that was durable; their number is returned.
    pub(crate) fn finish(self) -> anyhow::Result<usize> {
        let image = image(NAME);
        self.run(&format!(
            "virsh shutdown {NAME} && until virsh domstate {NAME} | grep -q 'shut off'; do sleep 2; done &&
             virsh undefine {NAME} && e2fsck -f -n {image}"
        ))?;
        let text = self.run(&format!("debugfs -R 'cat /journal' {image} && rm {image}*"))?;
        let journal: Vec<Line> = text.lines().filter_map(Line::parse).collect();
        console::follows(&journal)?;
        ensure!(journal.iter().all(|line| line.boot == 1), "the guest was started anew");
        for host in &self.rig.nodes {
            for said in host.sh(&format!("cat {CONSOLE} && rm {CONSOLE}"))?.lines().filter_map(console::said)
            {
                let is_kept =
                    HARMLESS.contains(&said) || Line::parse(said).is_some_and(|line| journal.contains(&line));
                ensure!(is_kept, "on {} the guest said {said:?}, which is no line of its journal", host.name);
            }
        }
        Ok(journal.len())
    }
}
