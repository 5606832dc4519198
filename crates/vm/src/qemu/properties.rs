//! Properties of a virtual machine, described.

use csv_resource_api::api::{Form, Property, TypeInfo};
use csv_resource_api::settings::{optional, words};
use std::time::Duration;

/// What the type says of itself.
pub(crate) fn info() -> TypeInfo {
    let mut properties = hardware();
    properties.extend(devices());
    properties.extend(process());
    properties.extend(behaviour());
    properties.extend(super::cloud_init::properties());
    properties.extend(records());
    properties.push(crate::template::property());
    TypeInfo {
        name: csv_types::groups::MACHINE.into(),
        help: "A QEMU virtual machine with failover and live migration".into(),
        properties,
        verbs: super::control::VERBS.described().collect(),
        looks_alive: Duration::from_secs(5),
        is_alive: Duration::from_secs(5),
        shared: false,
    }
}

fn several(name: &str, default: Option<&str>, help: &str) -> Property {
    Property { numbered: true, ..optional(name, Form::Text, default, help) }
}

fn hardware() -> Vec<Property> {
    let number = |min, max| Form::Number { min, max };
    vec![
        several(
            "disk",
            None,
            "disk, disk1, ..: PATH[,format=raw|qcow2][,bus=virtio|scsi|sata][,readonly=on][,attach=off][,iops=N][,mibps=N]; \
             PATH is an image (on a cluster volume, where its lock applies to all nodes) or a block \
             device (see allow_block_devices); double any comma in it. A read-only sata disk is a CD-ROM, and so is a read-only scsi disk with \
             media=cdrom; none[,bus=sata|scsi] is an empty CD drive. \
             The format defaults to qcow2 for names with that extension, otherwise raw",
        ),
        optional(
            "allow_block_devices",
            Form::Bool,
            Some("false"),
            "allow a block device as a writable disk; QEMU's locks on it apply to one node only, so only \
             the cluster prevents concurrent writes by two VMs, or by a frozen node that resumes",
        ),
        optional(
            super::HOTPLUG,
            Form::Bool,
            Some("false"),
            "add a SCSI controller, so that disks and CD drives can be added while the guest runs; set for new VMs",
        ),
        optional("memory_mib", number(16, 16 << 20), Some("1024"), "memory, in MiB; 64 KiB less without KVM"),
        optional("cpus", number(1, 512), Some("1"), "number of virtual CPUs"),
        optional(
            "machine",
            Form::Text,
            Some("q35"),
            "machine type, such as pc-q35-10.0; a new VM gets the newest one that all nodes have. With q35 or pc, \
             the version is that of the QEMU that starts the VM",
        ),
        optional(
            "os",
            words(&["linux", "windows", "other"]),
            Some("other"),
            "operating system of the guest; windows adds Hyper-V enlightenments, with KVM, and a clock in the node's local time",
        ),
        optional(
            super::GENERATION_ID,
            Form::Text,
            None,
            "VM generation ID, a UUID; set for new VMs, and renewed by a restore, a clone and a site failover",
        ),
        optional(
            "accelerator",
            words(&["auto", "kvm", "tcg"]),
            Some("auto"),
            "auto: KVM if the node supports it, otherwise emulation (tcg); a migrated VM keeps its accelerator",
        ),
        optional(
            "cpu",
            Form::Text,
            Some("max (tcg), Westmere (kvm)"),
            "CPU model; a new VM gets the best one that all nodes support with KVM, so that it \
             can migrate between them; \"host\" exposes all CPU features and allows migration \
             only between identical CPUs",
        ),
    ]
}

fn devices() -> Vec<Property> {
    vec![
        optional(
            "firmware",
            Form::Text,
            Some("bios"),
            "bios, uefi (the distribution's OVMF) or the path of a UEFI image",
        ),
        optional(
            "nvram",
            Form::Path,
            Some("<disk>.nvram"),
            "file for the UEFI variables; created at the first start",
        ),
        optional("kernel", Form::Path, None, "kernel to boot directly, without a boot loader"),
        optional("initrd", Form::Path, None, "initial RAM disk for direct kernel boot"),
        optional("cmdline", Form::Text, None, "kernel command line for direct kernel boot"),
        several(
            "nic",
            Some("none"),
            "nic, nic1, ..: tap,bridge=NAME[,vlan=ID], user (outbound only) or none, and then \
             [,mac=..][,model=virtio|e1000|e1000e|rtl8139|vmxnet3]; the default \
             MAC address is derived from the cluster and VM names, so it is stable",
        ),
        optional(
            super::VHOST_NET,
            Form::Bool,
            Some("false"),
            "serve virtio cards on a bridge in the kernel, if the node has KVM and vhost-net; set for new VMs",
        ),
        optional(
            "serial",
            Form::Text,
            Some("socket"),
            "first serial port: socket (in the run directory), file:/PATH or none",
        ),
        optional(
            "vnc",
            Form::Text,
            Some("none"),
            "VNC display: socket, for the web console only; \
             ADDRESS:DISPLAY, which refuses connections unless vnc_password is set, or \
             unix:PATH, which only root can open; adds a VGA card to the guest",
        ),
        optional(
            "vnc_password",
            Form::Text,
            None,
            "VNC password; only the first 8 characters are significant",
        ),
        optional(
            super::TABLET,
            Form::Bool,
            Some("false"),
            "with vnc, add a USB tablet, so that the guest's pointer follows the viewer's; set for new VMs",
        ),
        optional(
            "guest_agent",
            Form::Bool,
            Some("false"),
            "add a channel for the QEMU guest agent and monitor its heartbeat",
        ),
    ]
}

fn process() -> Vec<Property> {
    vec![
        optional("qemu", Form::Text, Some("qemu-system-x86_64"), "QEMU executable, by name or path"),
        optional(
            "sandbox",
            Form::Bool,
            Some("true"),
            "prevent QEMU from spawning processes, gaining privileges and using obsolete system calls; \
             set to false if QEMU was built without seccomp",
        ),
        optional(
            "user",
            words(&["own", "root"]),
            Some("own"),
            "user that QEMU runs as: own is a dedicated user that can access only this VM's files; use \
             root if extra_args refers to files or devices on the node",
        ),
        optional(
            "extra_args",
            Form::Text,
            None,
            "extra arguments for QEMU, passed unchanged; use quotes to preserve spaces",
        ),
    ]
}

/// See [`super::edit`].
fn records() -> Vec<Property> {
    let record = |name, help| optional(name, Form::Text, None, help);
    vec![
        record(
            super::addresses::ADDRESSES,
            "set automatically when an edit would renumber devices: their PCI slots, SCSI IDs, SATA ports and default MAC \
             addresses; remove it to number them in order again",
        ),
        record(
            super::IDENTITY,
            "set automatically when a VM is renamed, takes a renamed VM's name or comes from another cluster: the text from which its UUID and \
             default MAC addresses are derived in the place of its name",
        ),
        record(
            super::edit::PREVIOUS_NVRAM,
            "set automatically: earlier paths of the UEFI variables, from which missing variables are copied",
        ),
        record(
            super::edit::PREVIOUS_SAVED_STATE,
            "set automatically: earlier paths of the saved state, which a start checks too",
        ),
    ]
}

fn behaviour() -> Vec<Property> {
    let number = |min, max| Form::Number { min, max };
    vec![
        optional(
            "agent_timeout_s",
            number(5, 86_400),
            Some("60"),
            "how long a previously responsive guest agent may be silent before the VM counts as failed, in seconds",
        ),
        optional(
            "shutdown_timeout_s",
            number(0, 86_400),
            Some("120"),
            "how long the guest may take to shut down before it is killed, in seconds",
        ),
        optional(
            "offline_action",
            words(&["shutdown", "save", "kill"]),
            Some("shutdown"),
            "how the guest is stopped when it goes offline: shut down with the power button, saved to a \
             file to resume later, or powered off immediately",
        ),
        optional(
            "on_guest_shutdown",
            words(&["restart", "stay"]),
            Some("restart"),
            "action when the guest shuts itself down: restart treats it as failed and restarts it; stay \
             leaves it off, with the resource online until it is taken offline",
        ),
        optional(
            "save_dir",
            Form::Path,
            Some("next to the first disk"),
            "directory for the saved state; must be on storage shared by all nodes",
        ),
        optional(
            "migration_bandwidth_mib",
            number(0, 1 << 20),
            Some("0"),
            "bandwidth limit for live migration, in MiB/s; 0 means unlimited",
        ),
        optional(
            "migration_downtime_ms",
            number(1, 60_000),
            Some("300"),
            "target downtime of the guest during live migration, in ms",
        ),
        optional("migration_ports", Form::Text, Some("49152-49215"), "TCP ports for incoming migrations"),
    ]
}
