//! What a built-in VM needs of a node.

use super::config::{Accelerator, Config, QEMU};
use super::nic::{Link, Nic};
use crate::need::Need;
use csv_resource_api::settings::Properties;

pub(crate) fn needs(properties: &Properties) -> Vec<Need> {
    let Ok(config) = Config::read(properties) else { return Vec::new() };
    let bridge = |nic: &Nic| {
        let Link::Bridge(name) = &nic.link else { return None };
        Some(Need::Bridge { name: name.clone(), has_vlan: nic.vlan.is_some(), may_be_any_device: false })
    };
    let mut needs = Vec::from_iter(config.nics.iter().filter_map(bridge));
    needs.extend(match config.accelerator {
        Accelerator::Kvm => Some(Need::Kvm { as_root: true }),
        Accelerator::Auto => Some(Need::KvmIfAnyNodeHasIt { as_root: config.is_root }),
        Accelerator::Tcg => None,
    });
    // Another executable has other models and types.
    if config.qemu == QEMU {
        needs.push(Need::Machine(config.machine.clone()));
        needs.extend(config.cpu.clone().filter(|_| config.accelerator != Accelerator::Tcg).map(Need::Cpu));
    }
    let disks = config.disks.iter().filter(|disk| !disk.is_cd()).map(|disk| &disk.path);
    needs.extend(disks.chain(&config.kernel).chain(&config.initrd).cloned().map(Need::File));
    needs
}
