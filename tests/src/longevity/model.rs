//! What the cluster should look like after the steps so far.

use super::guest::{Image, Report, Serial};
use super::hardware::Hardware;
use super::snapshots::Copies;
use anyhow::{Context as _, Result, bail, ensure};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Up,
    /// A member without power.
    Down,
    /// It runs, but has left the cluster.
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Power {
    Running,
    Stopped,
    Saved,
}

/// Whether a guest may boot in the current step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Boot {
    Never,
    /// It was started, and boots from the configured image.
    Started,
    /// A fault affected its node.
    Excused,
}

#[derive(Debug)]
pub(super) struct Vm {
    pub(super) name: String,
    pub(super) power: Power,
    pub(super) boot: Boot,
    /// An edit switches between these.
    pub(super) images: [Image; 2],
    /// What the next boot uses.
    pub(super) configured: Hardware,
    /// What the guest has while it is running or saved.
    pub(super) running: Hardware,
    pub(super) serial: Serial,
    /// Records that the guest has synced since the cluster began to settle.
    pub(super) fresh_records: u64,
    /// Where it last ran. The cluster chooses this, so it is observed and not predicted.
    pub(super) node: String,
}

impl Vm {
    /// Checks what the guest has reported since the last call.
    pub(super) fn follow(&mut self) -> Result<()> {
        self.serial.read()?.into_iter().try_for_each(|report| self.apply(report))
    }

    fn apply(&mut self, report: Report) -> Result<()> {
        let name = &self.name;
        match report {
            Report::DiskError => bail!("the guest of {name} got a disk error"),
            Report::Booted { image } => {
                ensure!(
                    self.boot != Boot::Never,
                    "the guest of {name} (last on {}) was restarted, although no fault affected its node and no command stopped it",
                    self.node
                );
                let configured = &self.images[self.configured.side];
                ensure!(
                    image == configured.id,
                    "the guest of {name} booted from image {image}, but its disk is {} (image {})",
                    configured.path,
                    configured.id
                );
                self.running = self.configured.clone();
                if self.boot == Boot::Started {
                    self.boot = Boot::Never;
                }
            }
            Report::Synced { image, number } => {
                let own = self.images.iter_mut().find(|own| own.id == image);
                own.with_context(|| format!("the guest of {name} runs from image {image} of another VM"))?
                    .note(number)?;
                self.fresh_records += 1;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) has_witness: bool,
    /// Growing ext4 needs `CAP_SYS_RESOURCE`.
    pub(super) can_grow: bool,
    /// The volume supports snapshots.
    pub(super) can_share: bool,
    pub(super) copies: Copies,
    pub(super) rival: super::rival::Rival,
    pub(super) vms: Vec<Vm>,
    /// VMs that were ever added; names and paths are reused, but image ids are not.
    pub(super) vms_added: u32,
    /// Name of the VM that was edited last, until another operation has picked a VM.
    pub(super) just_edited: Option<String>,
    /// Nodes that a fault of the current step affected.
    pub(super) affected: BTreeSet<String>,
}

impl Model {
    pub(super) fn nodes_that_are(&self, state: Node) -> Vec<String> {
        self.nodes.iter().filter(|(_, is)| **is == state).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn count(&self, state: Node) -> usize {
        self.nodes.values().filter(|is| **is == state).count()
    }

    pub(super) fn vms_that_are(&self, states: &[Power]) -> Vec<usize> {
        (0..self.vms.len()).filter(|index| states.contains(&self.vms[*index].power)).collect()
    }

    /// How many members may be down with quorum guaranteed. Three of the members and the witness vote, so this is one or none.
    pub(super) fn tolerates(&self) -> usize {
        let members = self.nodes.len() - self.count(Node::Removed);
        usize::from(members + usize::from(self.has_witness) >= 3)
    }

    pub(super) fn may_lose_a_node(&self) -> bool {
        self.count(Node::Down) < self.tolerates()
    }

    pub(super) fn is_whole(&self) -> bool {
        self.count(Node::Up) == self.nodes.len()
    }

    /// A node that a fault affected may get any error. The others may get EIO, for a request with unknown outcome.
    pub(super) fn may_fail(&self, node: &str, errno: Option<i32>) -> bool {
        self.affected.contains(node) || (!self.affected.is_empty() && errno == Some(libc::EIO))
    }

    pub(super) fn end_step(&mut self) {
        self.affected.clear();
        self.vms.iter_mut().for_each(|vm| vm.boot = Boot::Never);
    }
}
