//! The metrics of the VMs that run on this node. Counters restart when a VM starts or migrates.

use super::{Counters, Page};
use csv_api_client::model::{DiskStats, GuestInterface, VmStats};
use std::time::Duration;

fn seconds(time: Duration) -> String {
    time.as_secs_f64().to_string()
}

pub(super) fn add(page: &mut Page, node: &str, own: &Counters) {
    let mut each_vm = |name, help, value: fn(&VmStats) -> String| {
        page.family(name, help);
        own.iter().for_each(|(vm, stats)| page.put(&[("vm", vm), ("node", node)], value(stats)));
    };
    each_vm("vm_cpu_seconds_total", "CPU time of the guest and its QEMU.", |vm| {
        seconds(Duration::from_millis(vm.cpu_time_ms))
    });
    each_vm("vm_memory_bytes", "Memory that the VM occupies on its node.", |vm| {
        vm.resident_bytes.to_string()
    });
    each_vm("vm_paused", "1 while the guest is paused.", |vm| u8::from(vm.paused).to_string());
    let mut each_card = |name, help, value: fn(&GuestInterface) -> Option<u64>| {
        page.family(name, help);
        for (vm, card) in
            own.iter().flat_map(|(vm, stats)| stats.interfaces.iter().map(move |card| (vm, card)))
        {
            value(card)
                .into_iter()
                .for_each(|bytes| page.put(&[("vm", vm), ("node", node), ("nic", &card.name)], bytes));
        }
    };
    each_card(
        "vm_network_received_bytes_total",
        "Bytes that the guest has received through a bridge.",
        |card| card.received_bytes,
    );
    each_card("vm_network_sent_bytes_total", "Bytes that the guest has sent through a bridge.", |card| {
        card.sent_bytes
    });
    let mut each_disk = |name, help, values: fn(&DiskStats) -> [String; 2]| {
        page.family(name, help);
        for (vm, disk) in own.iter().flat_map(|(vm, stats)| stats.disks.iter().map(move |disk| (vm, disk))) {
            for (op, value) in ["read", "write"].into_iter().zip(values(disk)) {
                page.put(&[("vm", vm), ("node", node), ("disk", &disk.name), ("op", op)], value);
            }
        }
    };
    each_disk("vm_disk_operations_total", "Reads and writes of the guest, also on attached disks.", |disk| {
        [disk.reads, disk.writes].map(|count| count.to_string())
    });
    each_disk("vm_disk_bytes_total", "Bytes that the guest has read and written.", |disk| {
        [disk.read_bytes, disk.written_bytes].map(|bytes| bytes.to_string())
    });
    each_disk(
        "vm_disk_seconds_total",
        "Sum of their latencies; divide its rate by that of the operations.",
        |disk| [disk.read_time_ns, disk.write_time_ns].map(|ns| seconds(Duration::from_nanos(ns))),
    );
}
