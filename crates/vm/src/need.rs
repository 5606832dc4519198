//! What a VM of either type needs of its node.

use std::path::PathBuf;

/// Something that a node must have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// libvirt also takes the bridges of Open vSwitch.
    Bridge {
        name: String,
        has_vlan: bool,
        may_be_any_device: bool,
    },
    Kvm {
        as_root: bool,
    },
    /// The guest is emulated only in a cluster without KVM.
    KvmIfAnyNodeHasIt {
        as_root: bool,
    },
    /// The property `cpu`.
    Cpu(String),
    Machine(String),
    File(PathBuf),
}
