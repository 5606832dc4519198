//! A guest of one boot sector, which appends a numbered record to its disk several times a second.
//!
//! The firmware negotiates no write cache, so QEMU syncs each record before the guest continues.

use crate::lab::{Lab, MOUNT};
use crate::wait;
use anyhow::{Result, ensure};
use std::time::Duration;

/// Room for nine minutes of records.
const IMAGE_BYTES: usize = 8 << 20;
const RECORD_BYTES: usize = 4096;
/// Offsets in the boot sector, which the guest also uses as its record.
const PACKET: usize = 0x40;
const NUMBER: usize = 0x100;
const ERRORS: usize = 0x104;

const CODE: [&[u8]; 9] = [
    &[0x31, 0xc0, 0x8e, 0xd8, 0xfb], // xor ax, ax; mov ds, ax; sti
    &[0xff, 0x06, 0x00, 0x7d],       // next: inc word [NUMBER]
    &[0x83, 0x06, 0x48, 0x7c, 0x08], // add word [PACKET.sector], 8
    &[0xc6, 0x06, 0x42, 0x7c, 0x01], // mov byte [PACKET.count], 1 (an error has cleared it)
    &[0xb8, 0x00, 0x43, 0xb2, 0x80], // mov ax, 0x4300 (write); mov dl, 0x80
    &[0xbe, 0x40, 0x7c, 0xcd, 0x13], // mov si, PACKET; int 0x13
    &[0x83, 0x16, 0x04, 0x7d, 0x00], // adc word [ERRORS], 0
    &[0xf4; 5],                      // hlt, for five timer ticks
    &[0xeb, 0xdc],                   // jmp next
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Image {
    Thick,
    Thin,
    Qcow2,
}

/// Who runs the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    BuiltIn,
    /// Needs a libvirtd on the node.
    Libvirt,
    /// A QEMU without image locks, as on Proxmox VE.
    Unmanaged,
}

#[derive(Debug)]
pub struct Recorder<'a> {
    lab: &'a Lab,
    pub name: String,
    pub node: &'a str,
    pub path: String,
    format: &'static str,
    manager: Manager,
    pid: String,
}

impl<'a> Recorder<'a> {
    /// # Errors
    /// The guest does not start.
    pub fn start(lab: &'a Lab, node: &'a str, manager: Manager, image: Image) -> Result<Recorder<'a>> {
        let name = format!("{manager:?}-{image:?}-{node}").to_lowercase();
        let format = if image == Image::Qcow2 { "qcow2" } else { "raw" };
        let path = format!("{MOUNT}/{name}.{format}");
        let mut disk = CODE.concat();
        disk.resize(IMAGE_BYTES, 0);
        disk[PACKET..][..6].copy_from_slice(&[16, 0, 1, 0, 0x00, 0x7c]);
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        let source = lab.dir().join(&name);
        std::fs::write(&source, disk)?;
        let sparse = if image == Image::Thick { "0" } else { "4k" };
        lab.sh(
            node,
            &format!("qemu-img convert -t none -S {sparse} -O {format} {} {path}", source.display()),
        )?;
        let mut guest = Recorder { lab, name, node, path, format, manager, pid: String::new() };
        guest.boot()?;
        guest.pid = guest.qemu()?;
        // The firmware spins while it waits for its disk.
        lab.sh(
            node,
            &format!(
                "renice 19 $(ls /proc/{0}/task); echo 19 >/proc/{0}/autogroup; test -d /proc/{0}/task",
                guest.pid
            ),
        )?;
        Ok(guest)
    }

    fn boot(&self) -> Result<()> {
        let Recorder { lab, name, node, path, format, .. } = self;
        match self.manager {
            Manager::BuiltIn => lab.ctl(node, &["vm", "add", name, "--disk", path, "--memory", "32", "--set", "accelerator=tcg", "--node", node, "--start"]),
            Manager::Libvirt => {
                let xml = format!(
                    "<domain type='qemu'><name>{name}</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
                     <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
                     <devices><disk type='file' device='disk'>
                     <driver name='qemu' type='{format}' cache='none'/><source file='{path}'/><target dev='vda' bus='virtio'/></disk>
                     <controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"
                );
                lab.sh(node, &format!("echo \"{xml}\" | virsh define /dev/stdin && virsh start {name}"))?;
                lab.ctl(node, &["vm", "import", name])
            }
            Manager::Unmanaged => lab.sh(node, &format!(
                "qemu-system-x86_64 -accel tcg -m 16 -nodefaults -display none -daemonize \
                 -drive if=virtio,format={format},cache=none,file.filename={path},file.locking=off"
            )),
        }.map(drop)
    }

    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.manager != Manager::Unmanaged
    }

    /// Watches its QEMU on the node to which it has migrated.
    ///
    /// # Errors
    /// The node is down.
    pub fn follow(&mut self, node: &'a str) -> Result<()> {
        self.node = node;
        self.pid = self.qemu()?;
        Ok(())
    }

    /// The guest has no shutdown.
    ///
    /// # Errors
    /// It does not end.
    pub fn power_off(&self) -> Result<()> {
        match self.manager {
            Manager::BuiltIn | Manager::Libvirt => {
                self.lab.ctl(self.node, &["vm", "stop", &self.name, "--kill"])
            }
            Manager::Unmanaged => self.lab.sh(self.node, &format!("kill -KILL {}", self.pid)),
        }
        .map(drop)
    }

    /// The process ID of its QEMU on `node`, or nothing.
    ///
    /// # Errors
    /// The node is down.
    pub fn qemu(&self) -> Result<String> {
        Ok(self
            .lab
            .sh(self.node, &format!("pgrep -f '^[^ ]*qemu-system.*{}' || true", self.name))?
            .trim()
            .to_owned())
    }

    /// Counts the records as `node` reads them.
    ///
    /// # Errors
    /// One is missing, or the guest has seen an I/O error.
    pub fn records(&self, node: &str) -> Result<usize> {
        let copy = self.lab.dir().join(&self.name);
        let read = || {
            self.lab.sh(
                node,
                &format!("qemu-img convert -U -T none -f {} {} {}", self.format, self.path, copy.display()),
            )?;
            anyhow::Ok(std::fs::read(&copy)?)
        };
        let word = |record: &[u8], at: usize| usize::from(u16::from_le_bytes([record[at], record[at + 1]]));
        // A copy is not atomic, so the first one only says how many records the second must have.
        let count = read()?.chunks(RECORD_BYTES).rposition(|record| word(record, NUMBER) > 0).unwrap_or(0);
        for (number, record) in read()?.chunks(RECORD_BYTES).enumerate().take(count + 1) {
            ensure!(word(record, NUMBER) == number, "{} has lost record {number} of {count}", self.name);
            ensure!(word(record, ERRORS) == 0, "{} had an I/O error before record {number}", self.name);
        }
        Ok(count)
    }

    /// # Errors
    /// The original QEMU does not append further records.
    pub fn continues(&self, deadline: Duration) -> Result<()> {
        let before = self.records(self.node)?;
        wait::until(&format!("{} to write", self.name), deadline, || {
            ensure!(self.qemu()? == self.pid, "{} was stopped or restarted", self.name);
            // One write may have been waiting since before the outage.
            Ok((self.records(self.node)? > before + 1).then_some(()))
        })
    }
}
