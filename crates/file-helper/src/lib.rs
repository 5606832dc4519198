//! Work on the files of a volume. It runs in `csvctl file-helper`, because csvd must never wait for a volume that it serves.

pub mod backup;
mod bulk;
mod clusters;
pub mod files;
pub mod import;
pub mod libvirt;
pub mod pace;
pub mod proxmox;
pub mod replication;
pub mod services;
