//! Where the guest finds its devices: PCI slots, SCSI IDs, SATA ports, and the numbers from which default MAC addresses are derived.
//!
//! Without the property `addresses`, devices are numbered in the order of the command line, as QEMU does for PCI slots. An edit that
//! would renumber a device records all addresses in that property (see [`super::edit`]), and new devices follow the existing ones.

use super::config::Config;
use super::disk::Bus;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// Name of the property.
pub(crate) const ADDRESSES: &str = "addresses";
/// The disk for cloud-init.
const SEED: &str = "seed";
/// Disks on one AHCI controller.
pub(crate) const SATA_PORTS: usize = 6;

/// A kind of address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Pci,
    Scsi,
    Sata,
    Mac,
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::Pci, Kind::Scsi, Kind::Sata, Kind::Mac];

    fn name(self) -> &'static str {
        match self {
            Kind::Pci => "pci",
            Kind::Scsi => "scsi",
            Kind::Sata => "sata",
            Kind::Mac => "mac",
        }
    }

    /// Slot 0 is the host bridge. The chipset's other functions are in slot 1 on `pc`, and in slot 31 on `q35`.
    fn range(self, machine: &str) -> Range<usize> {
        match self {
            Kind::Pci if super::machine_type::is_i440fx(machine) => 2..32,
            Kind::Pci => 1..31,
            Kind::Scsi => 1..256,
            Kind::Sata => 0..3 * SATA_PORTS,
            Kind::Mac => 0..256,
        }
    }
}

/// Addresses by kind and device. A disk or network card is named after its property.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Addresses(BTreeMap<(Kind, String), usize>);

impl Addresses {
    /// Parses `pci.disk=2,mac.nic=0`.
    pub(crate) fn parse(text: &str) -> Result<Addresses, String> {
        let entry = |part: &str| {
            let (key, number) = part.trim().split_once('=')?;
            let (kind, device) = key.split_once('.')?;
            let kind = Kind::ALL.into_iter().find(|known| known.name() == kind)?;
            Some(((kind, device.to_owned()), number.parse().ok()?))
        };
        let entries = text.split(',').filter(|part| !part.trim().is_empty()).map(|part| {
            entry(part).ok_or_else(|| {
                format!(
                    "{ADDRESSES} takes pci|scsi|sata|mac.DEVICE=NUMBER, such as pci.nic=3, not \"{part}\""
                )
            })
        });
        entries.collect::<Result<_, _>>().map(Addresses)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `None` if the bus is full.
    pub(crate) fn get(&self, kind: Kind, device: &str) -> Option<usize> {
        self.0.get(&(kind, device.to_owned())).copied()
    }

    /// The addresses of all devices of `config`. Those in `kept` stay, if they are valid.
    pub(crate) fn assign(config: &Config, kept: &Addresses) -> Addresses {
        let mut all = Addresses::default();
        let on = |bus| config.drives().filter(|(_, on)| *on == bus).map(|(name, _)| name.clone()).collect();
        all.number(Kind::Scsi, on(Bus::Scsi), config, kept);
        all.number(Kind::Sata, on(Bus::Sata), config, kept);
        all.number(Kind::Mac, config.nic_names.clone(), config, kept);
        // In the order of the command line.
        let mut pci = vec!["rng".to_owned()];
        pci.extend(config.has_scsi().then(|| "scsi".to_owned()));
        for (name, bus) in config.drives() {
            let device = match bus {
                Bus::Virtio => Some(name.clone()),
                Bus::Sata => all.get(Kind::Sata, name).map(|port| format!("ahci{}", port / SATA_PORTS)),
                Bus::Scsi => None,
            };
            if let Some(device) = device.filter(|device| !pci.contains(device)) {
                pci.push(device);
            }
        }
        pci.extend(config.nic_names.iter().cloned());
        pci.extend(config.vnc.is_some().then(|| "vga".to_owned()));
        pci.extend(config.guest_agent.then(|| "agent".to_owned()));
        pci.extend(config.has_tablet().then(|| "usb".to_owned()));
        pci.extend(config.cloud_init.as_ref().map(|_| SEED.to_owned()));
        all.number(Kind::Pci, pci, config, kept);
        all
    }

    /// The addresses after an edit that leads to `config`, from a configuration with these addresses.
    ///
    /// A new virtio disk swaps slots with the disk for cloud-init, so that it is the guest's next disk. It does not if a disk follows
    /// that one already, because the guest would then rename that disk.
    pub(crate) fn edited(&self, config: &Config) -> Addresses {
        let mut all = Addresses::assign(config, self);
        let Some(mut seed) = all.get(Kind::Pci, SEED) else { return all };
        let disks = config.drives().filter(|(_, bus)| *bus == Bus::Virtio);
        let slots = disks.filter_map(|(name, _)| Some((all.get(Kind::Pci, name)?, name)));
        let later = BTreeMap::from_iter(slots.filter(|(slot, _)| *slot > seed));
        if later.values().all(|name| self.get(Kind::Pci, name).is_none()) {
            for (slot, name) in later {
                all.0.insert((Kind::Pci, name.clone()), std::mem::replace(&mut seed, slot));
            }
            all.0.insert((Kind::Pci, SEED.to_owned()), seed);
        }
        all
    }

    /// New devices go after the highest address, since guests name disks in the order of their addresses.
    fn number(&mut self, kind: Kind, devices: Vec<String>, config: &Config, kept: &Addresses) {
        let range = kind.range(&config.machine);
        let (mut taken, mut new) = (BTreeSet::new(), Vec::new());
        for device in devices {
            match kept.get(kind, &device).filter(|number| range.contains(number) && taken.insert(*number)) {
                Some(number) => drop(self.0.insert((kind, device), number)),
                None => new.push(device),
            }
        }
        // QEMU puts the devices of extra_args into the first free slots, which must stay free.
        let extra = config.extra_args.iter().filter(|word| kind == Kind::Pci && *word == "-device").count();
        let first = taken.last().map_or(range.start, |last| last + 1 + extra).min(range.end);
        let free = (first..range.end).chain(range.start..first).filter(|number| !taken.contains(number));
        self.0.extend(new.into_iter().map(|device| (kind, device)).zip(free));
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(|((kind, device), at)| format!("{}.{device}={at}", kind.name()));
        f.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    fn assign(pairs: &[(&str, &str)], kept: &str) -> String {
        let config = Config::read(&properties(pairs)).unwrap();
        Addresses::assign(&config, &Addresses::parse(kept).unwrap()).to_string()
    }

    #[test]
    fn without_a_record_devices_are_where_qemu_puts_them() {
        let pairs = [
            ("disk", "/a,bus=sata"),
            ("disk1", "/b"),
            ("disk2", "/c,bus=scsi"),
            ("disk3", "/d,bus=sata"),
            ("nic", "none"),
            ("nic1", "user"),
            ("vnc", "unix:/s"),
            ("guest_agent", "true"),
        ];
        assert_eq!(
            assign(&pairs, ""),
            "pci.agent=7,pci.ahci0=3,pci.disk1=4,pci.nic1=5,pci.rng=1,pci.scsi=2,pci.vga=6,scsi.disk2=1,\
             sata.disk=0,sata.disk3=1,mac.nic1=0"
        );
        assert_eq!(assign(&[("disk", "/a"), ("machine", "pc")], ""), "pci.disk=3,pci.rng=2");
        assert_eq!(assign(&[("disk", "/a"), ("machine", "pc-i440fx-7.2")], ""), "pci.disk=3,pci.rng=2");
    }

    #[test]
    fn invalid_addresses_are_replaced_and_extra_devices_keep_their_slots() {
        let pc = [("disk", "/a"), ("disk1", "/b"), ("machine", "pc")];
        assert_eq!(assign(&pc, "pci.rng=1,pci.disk=2,pci.disk1=2"), "pci.disk=2,pci.disk1=4,pci.rng=3");
        assert_eq!(assign(&pc, "pci.rng=31"), "pci.disk=2,pci.disk1=3,pci.rng=31");
        let extra = [("disk", "/a"), ("disk1", "/b"), ("extra_args", "-device e1000")];
        assert_eq!(assign(&extra, "pci.rng=1,pci.disk=2"), "pci.disk=2,pci.disk1=4,pci.rng=1");
        assert!(Addresses::parse("usb.a=1").is_err() && Addresses::parse("pci.a").is_err());
    }
}
