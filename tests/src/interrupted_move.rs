//! Injects a fault at one step of a disk move, for either type of VM, and checks what is left.

use crate::groups::Groups;
use crate::lab::Lab;
use crate::libvirt;
use crate::membership::{kill_csvd, start_csvd};
use crate::vm_disks::{SECOND, files, settled_image};
use anyhow::{Result, ensure};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(180);
/// The steps of a move, in their order.
pub const STEPS: [&str; 11] = [
    "recorded",
    "prepared",
    "started",
    "copying",
    "ready",
    "paused",
    "pivoted",
    "committed",
    "switched",
    "configured",
    "cleaned",
];
/// The steps that run in the resource host.
const HOST_STEPS: [&str; 4] = ["started", "paused", "pivoted", "committed"];

/// What happens on the VM's node, which also drives the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The process that runs the step is killed.
    Process,
    PowerCut,
    /// QEMU is killed, and the move continues.
    Qemu,
    /// libvirtd is killed, and returns after the move has continued.
    Libvirtd,
}

/// The first disk of a running VM, in a lab with two volumes.
#[derive(Debug)]
pub struct Disk<'a> {
    pub lab: &'a Lab,
    pub vm: &'a str,
    pub name: &'a str,
    pub uses_libvirt: bool,
}

impl Disk<'_> {
    /// The volume that the disk is not on.
    ///
    /// # Errors
    /// A move stays recorded.
    pub fn other_volume(&self) -> Result<&'static str> {
        Ok(if settled_image(self.lab, "n1", self.vm)?.starts_with(SECOND) { "Volume1" } else { "Volume2" })
    }

    /// Interrupts a move to the other volume, and waits until the VM is online.
    ///
    /// # Errors
    /// The disk ends on the wrong volume, or a file is missing or left behind.
    pub fn interrupt_move(&self, step: &str, fault: Fault) -> Result<()> {
        let Disk { lab, vm, name, .. } = *self;
        let (node, to) = (&Groups::of(lab, "n1").owner(vm)?, self.other_volume()?);
        let (source, mut expected) = (settled_image(lab, "n1", vm)?, files(lab, node)?);
        let script = format!(
            "touch /run/csv/hold-{step}; csvctl vm move-disk {vm} {name} --to {to} --no-wait
             until test -e /run/csv/held-{step}; do sleep 0.05; done"
        );
        lab.sh(node, &script)?;
        self.inject(node, step, fault)?;
        let image = settled_image(lab, "n1", vm)?;
        println!("interrupted at {step} ({fault:?}); the disk is {image}");
        let is_committed =
            STEPS.iter().skip_while(|known| **known != "committed").any(|known| *known == step);
        // A switch that has begun may be completed, and so may any move once libvirtd is back.
        let may_complete = step == "pivoted" && fault != Fault::PowerCut || fault == Fault::Libvirtd;
        let is_allowed = if image.contains(to) { is_committed || may_complete } else { !is_committed };
        ensure!(is_allowed, "after {step}, the disk is {image}");
        expected.retain(|file| *file != source);
        expected.push(image);
        expected.sort();
        let mut left = files(lab, "n1")?;
        left.sort();
        ensure!(left == expected, "the volumes have {left:?} instead of {expected:?}");
        Groups::of(lab, "n1").wait_online(vm, DEADLINE).map(drop)
    }

    fn inject(&self, node: &str, step: &str, fault: Fault) -> Result<()> {
        let (lab, release) = (self.lab, format!("rm -f /run/csv/hold-{step} /run/csv/held-{step}"));
        let script = match fault {
            Fault::PowerCut => {
                lab.lab("crash", &[node])?;
                settled_image(lab, if node == "n1" { "n2" } else { "n1" }, self.vm)?;
                lab.lab("restart", &[node])?;
                if self.uses_libvirt {
                    libvirt::start_libvirt(lab, node)?;
                }
                format!("{release}; csvctl volume wait")
            }
            Fault::Process if HOST_STEPS.contains(&step) => {
                format!("pkill -STOP -x csv-rhs; {release}; pkill -KILL -x csv-rhs")
            }
            Fault::Process => {
                kill_csvd(lab, node)?;
                lab.sh(node, &release)?;
                return start_csvd(lab, node);
            }
            Fault::Qemu => format!("pkill -KILL -f '[q]emu-system-x86_64 '; {release}"),
            Fault::Libvirtd => {
                format!("kill -KILL $(cat /run/libvirt/libvirtd.pid); {release}; sleep 2; {}", libvirt::START)
            }
        };
        lab.sh(node, &script).map(drop)
    }
}
