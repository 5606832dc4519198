//! Whether a VM can run on this node. Each node reports the answers, and the cluster goes by them alone.

pub use crate::need::Need;
use crate::{bridge, libvirt, qemu};
use csv_resource_api::settings::Properties;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The needs of a built-in VM.
#[must_use]
pub fn needs_of_machine(properties: &Properties) -> Vec<Need> {
    qemu::needs(properties)
}

/// The needs of a libvirt guest with this definition.
#[must_use]
pub fn needs_of_domain(definition: &str) -> Vec<Need> {
    libvirt::needs(definition)
}

/// Whether a VM with the default settings gets KVM on this node.
#[must_use]
pub fn has_kvm() -> bool {
    qemu::has_kvm(false)
}

/// The facts about this node that take time to find. What is not known rules nothing out.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// See [`qemu::cpu::usable_models`].
    pub cpu_models: Option<BTreeSet<String>>,
    /// See [`qemu::machine_type::available`].
    pub machine_types: Option<BTreeSet<String>>,
    pub has_peer_with_kvm: bool,
    /// Of the files outside the volumes.
    pub missing_files: BTreeSet<PathBuf>,
    /// The answers so far, since most VMs have the same needs.
    pub answers: BTreeMap<Need, Option<String>>,
}

impl Host {
    /// What keeps a VM with these needs from running here, as the end of a sentence about the node. Never waits for storage.
    #[must_use]
    pub fn obstacle(&mut self, needs: &[Need]) -> Option<String> {
        needs.iter().find_map(|need| {
            if !self.answers.contains_key(need) {
                self.answers.insert(need.clone(), self.lack(need));
            }
            self.answers.get(need)?.clone()
        })
    }

    fn lack(&self, need: &Need) -> Option<String> {
        match need {
            Need::Bridge { name, has_vlan, .. } if bridge::exists(name) => (*has_vlan
                && !bridge::filters_vlans(name))
            .then(|| format!("has no VLAN filtering on bridge {name}")),
            Need::Bridge { name, may_be_any_device, .. } => (!may_be_any_device
                || bridge::attribute(name, "mtu").is_empty())
            .then(|| format!("has no bridge {name}")),
            Need::KvmIfAnyNodeHasIt { .. } if !self.has_peer_with_kvm => None,
            Need::Kvm { as_root } | Need::KvmIfAnyNodeHasIt { as_root } => {
                (!qemu::has_kvm(*as_root)).then(|| "has no KVM".to_owned())
            }
            Need::Cpu(cpu) => qemu::cpu::missing(cpu, self.cpu_models.as_ref()?)
                .map(|part| format!("cannot run the CPU model or feature {part}")),
            Need::Machine(name) => {
                let types = self.machine_types.as_ref().filter(|types| !types.is_empty())?;
                (qemu::machine_type::is_versioned(name) && !types.contains(name))
                    .then(|| format!("has no QEMU with the machine type {name}"))
            }
            Need::File(path) => {
                self.missing_files.contains(path).then(|| format!("has no file {}", path.display()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    #[test]
    fn each_kind_of_need_is_named_when_the_node_lacks_it() {
        let names = |names: &[&str]| Some(names.iter().map(ToString::to_string).collect());
        let mut host = Host {
            cpu_models: names(&["Haswell-v4", "+ssbd"]),
            machine_types: names(&["pc-q35-7.2"]),
            missing_files: ["/local".into()].into(),
            ..Host::default()
        };
        for (property, expected) in [
            (("nic", "tap,bridge=no-such-br"), Some("has no bridge no-such-br")),
            (("nic", "tap,bridge=lo"), Some("has no bridge lo")),
            (("cpu", "Broadwell-v4,enforce"), Some("cannot run the CPU model or feature Broadwell-v4")),
            (("cpu", "Haswell-v4,+ssbd,+stibp,enforce"), Some("cannot run the CPU model or feature +stibp")),
            (("cpu", "Broadwell-v4"), None),
            (("machine", "pc-q35-10.0"), Some("has no QEMU with the machine type pc-q35-10.0")),
            (("kernel", "/local"), Some("has no file /local")),
            (("disk1", "/local,bus=sata,readonly=on"), None),
        ] {
            let needs = needs_of_machine(&properties(&[("disk", "/a"), property]));
            assert_eq!(host.obstacle(&needs).as_deref(), expected, "{property:?}");
        }
        let domain = |bridge| {
            format!("<domain><interface type='bridge'><source bridge='{bridge}'/></interface></domain>")
        };
        assert_eq!(
            [
                host.obstacle(&needs_of_domain(&domain("lo"))).is_some(),
                host.obstacle(&needs_of_domain(&domain("no-such-br"))).is_some()
            ],
            [false, true]
        );
    }
}
