//! The files, snapshots and operations of VMs.

pub mod backing;
pub mod clone_vm;
pub mod evacuate;
pub mod export_vm;
pub mod import_vm;
pub mod make_template;
pub mod move_disk;
pub(crate) mod new_copy;
pub mod proxmox;
pub mod reboot;
pub mod rename_vm;
pub mod restore_files;
pub mod restore_vm;
pub mod running_guests;
pub(crate) mod undo;
pub mod undo_snapshot;
pub mod usage;
pub mod vm_disks;
pub mod vm_snapshots;
