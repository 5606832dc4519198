//! Built-in VMs, and the guests of libvirt and Proxmox VE.

mod imports;
mod libvirt;
mod planned_stops;
mod proxmox_guests;
mod ride_through;
mod tpm;
mod vm_config;
mod vm_disks;
mod vms;
