//! Virtual machines: their model, and the two resource types that run them.
//!
//! | module | job |
//! | --- | --- |
//! | [`qemu`] | the type `VirtualMachine`, which runs QEMU itself |
//! | [`libvirt`] | the type `LibvirtDomain` |
//! | [`reply`] | what both types reply to their verbs |
//! | [`agent`] | the state of a guest's agent: freezes, the heartbeat and the clock |
//! | [`fit`] | whether a VM can run on this node |
//! | [`devices`], [`files`], [`images`] | a VM's devices, the files that it needs, and their formats |
//! | [`chain`], [`disk_move`], [`vm_copy`] | their part in disk moves, snapshots and clones |

#![deny(unsafe_code)]

pub mod agent;
pub mod attributes;
mod bridge;
pub mod chain;
pub mod devices;
pub mod disk_move;
pub mod files;

pub mod fit;
mod guest_stats;
mod hang;
pub mod images;
pub mod libvirt;
mod lost_writes;
mod need;
mod pause;
pub mod qemu;
pub mod references;
pub mod reply;
mod stable;
mod stall;
mod template;
pub mod vm_copy;

const HURRIED: &str = "powering off the guest on request, before it has shut down";

/// The verb of both VM types by which a group waits for a guest to boot, and its help.
pub const PING_AGENT: (&str, &str) = ("ping-agent", "fail unless the guest agent responds: {}");
