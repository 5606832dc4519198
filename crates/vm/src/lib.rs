//! Virtual machines: their model, and the two resource types that run them.
//!
//! | module | job |
//! | --- | --- |
//! | [`qemu`] | the type `VirtualMachine`, which runs QEMU itself |
//! | [`libvirt`] | the type `LibvirtDomain` |
//! | [`verb`], [`reply`] | the verbs of both types, and their replies |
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
pub mod verb;
pub mod vm_copy;

const HURRIED: &str = "powering off the guest on request, before it has shut down";
