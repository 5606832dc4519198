//! The devices of a built-in VM as its properties have them, and the edits that change them. The same edits apply to the
//! configured properties and to those of the running guest.

use super::config::{Config, Firmware};
use super::copy::join_commas;
use super::disk::{Bus, Disk, EMPTY, split_commas};
use super::nic::Link;
use crate::devices::{Change, Devices, NIC_MODELS};
use crate::disk_move::NVRAM;
use crate::images::Format;
use csv_api_client::model::{DiskBus, DiskKind, VmDisk, VmNic};
use csv_api_client::text::word;
use csv_resource_api::settings::Properties;
use std::path::Path;

impl From<Bus> for DiskBus {
    fn from(bus: Bus) -> DiskBus {
        match bus {
            Bus::Virtio => DiskBus::Virtio,
            Bus::Scsi => DiskBus::Scsi,
            Bus::Sata => DiskBus::Sata,
        }
    }
}

fn describe(name: &str, disk: &Disk) -> VmDisk {
    VmDisk {
        path: Some(disk.path.display().to_string()),
        bus: Some(word(DiskBus::from(disk.bus))),
        format: Some(disk.format.name().to_owned()),
        readonly: disk.readonly,
        iops: disk.limits.iops,
        mibps: disk.limits.mibps,
        ..VmDisk::new(name, if disk.is_cd() { DiskKind::Cdrom } else { DiskKind::Disk })
    }
}

/// # Errors
/// The properties are invalid.
pub fn devices(properties: &Properties) -> Result<Devices, String> {
    let config = Config::read(properties)?;
    let mut disks =
        Vec::from_iter(config.disk_names.iter().zip(&config.disks).map(|(name, disk)| describe(name, disk)));
    disks.extend(config.empty_drives.iter().map(|(name, bus)| VmDisk {
        bus: Some(word(DiskBus::from(*bus))),
        readonly: true,
        ..VmDisk::new(name, DiskKind::Cdrom)
    }));
    disks.extend(variables(&config).map(|path| VmDisk {
        path: Some(path.display().to_string()),
        format: Some(Format::Raw.name().to_owned()),
        ..VmDisk::new(NVRAM, DiskKind::Nvram)
    }));
    let nics = config.nic_names.iter().zip(&config.nics).map(|(name, nic)| VmNic {
        mac: None,
        name: name.clone(),
        bridge: if let Link::Bridge(bridge) = &nic.link { Some(bridge.clone()) } else { None },
        model: nic.model.to_owned(),
        vlan: nic.vlan,
    });
    Ok(Devices { disks, nics: nics.collect() })
}

/// The MAC address of each network card of the VM `name`, in the order of [`devices`].
#[must_use]
pub fn mac_addresses(cluster: &str, name: &str, properties: &Properties) -> Vec<String> {
    let Ok(config) = Config::read(properties) else { return Vec::new() };
    let addresses = super::addresses::Addresses::assign(&config, &config.addresses);
    let cards = config.nic_names.iter().zip(&config.nics).enumerate();
    cards
        .map(|(index, (card, nic))| {
            nic.mac(
                cluster,
                config.identity(name),
                addresses.get(super::addresses::Kind::Mac, card).unwrap_or(index),
            )
        })
        .collect()
}

/// The bus for a new disk or CD drive: one that takes it while the guest runs, if the VM has that.
#[must_use]
pub fn pluggable_bus(properties: &Properties) -> Option<DiskBus> {
    Config::read(properties).ok().filter(Config::has_scsi).map(|_| DiskBus::Scsi)
}

fn variables(config: &Config) -> Option<std::path::PathBuf> {
    config.nvram_path().filter(|_| config.firmware != Firmware::Bios)
}

/// A disk or network card as a list: its path or kind, and then its options.
struct Parts(Vec<String>);

impl Parts {
    fn of(properties: &Properties, name: &str) -> Result<Parts, String> {
        let value = properties.get(name).ok_or_else(|| format!("it has no {name}"))?;
        Ok(Parts(split_commas(value.trim())))
    }

    /// `None` keeps the option, and `default` removes it.
    fn set<T: PartialEq + ToString>(&mut self, key: &str, value: Option<T>, default: T) {
        let Some(value) = value else { return };
        let prefix = format!("{key}=");
        self.0.retain(|part| !part.starts_with(&prefix));
        self.0.extend((value != default).then(|| prefix + &value.to_string()));
    }

    fn text(self) -> String {
        join_commas(self.0.into_iter())
    }
}

fn medium(properties: &Properties, name: &str, path: Option<&Path>, bus: DiskBus) -> Result<String, String> {
    let config = Config::read(properties)?;
    let empty = config.empty_drives.iter().find(|(drive, _)| drive == name).map(|(_, bus)| *bus);
    let bus = match config.disk(name) {
        Some(disk) if !disk.is_cd() => return Err(format!("{name} is not a CD drive")),
        disk => disk.map(|disk| disk.bus).or(empty).map_or(bus, DiskBus::from),
    };
    let mut parts =
        vec![path.map_or(EMPTY.to_owned(), |path| path.display().to_string()), format!("bus={}", word(bus))];
    if path.is_some() {
        parts.extend(
            ["readonly=on"]
                .into_iter()
                .chain((bus != DiskBus::Sata).then_some("media=cdrom"))
                .map(str::to_owned),
        );
    }
    Ok(Parts(parts).text())
}

/// The properties after a change.
///
/// # Errors
/// The device does not exist, or the result is invalid.
pub fn changed(before: &Properties, change: &Change) -> Result<Properties, String> {
    let mut after = before.clone();
    match change {
        Change::AddDisk { disk, path, bus } => {
            let value = Parts(vec![path.display().to_string(), format!("bus={}", word(bus))]).text();
            if after.insert(disk.clone(), value.clone()).is_some_and(|old| old != value) {
                return Err(format!("it has another {disk} already"));
            }
        }
        Change::RemoveDisk { disk } => drop(after.remove(disk)),
        Change::Medium { disk, path, bus } => {
            after.insert(disk.clone(), medium(before, disk, path.as_deref(), *bus)?);
        }
        Change::Limit { disk, iops, mibps } => {
            let mut parts = Parts::of(before, disk)?;
            parts.set("iops", *iops, 0);
            parts.set("mibps", *mibps, 0);
            after.insert(disk.clone(), parts.text());
        }
        Change::Nic { nic, vlan, model } => {
            let mut parts = Parts::of(before, nic)?;
            parts.set("vlan", *vlan, 0);
            parts.set("model", model.as_deref(), NIC_MODELS[0]);
            after.insert(nic.clone(), parts.text());
        }
        Change::Size { memory_mib, cpus } => {
            let sizes = [("memory_mib", memory_mib), ("cpus", cpus)];
            after.extend(
                sizes.into_iter().filter_map(|(key, value)| Some((key.to_owned(), (*value)?.to_string()))),
            );
        }
    }
    keeping_variables(before, after)
}

/// The properties with one more disk, on the bus of the first.
///
/// # Errors
/// The result is invalid.
pub fn with_data_disk(before: &Properties, path: std::path::PathBuf) -> Result<Properties, String> {
    let bus = Config::read(before)?
        .disks
        .iter()
        .find(|disk| !disk.is_cd())
        .map_or(DiskBus::Virtio, |disk| disk.bus.into());
    let numbers = before.keys().filter_map(|name| name.strip_prefix("disk")?.parse::<u64>().ok());
    let disk = format!("disk{}", numbers.max().unwrap_or(0).saturating_add(1));
    let mut after = changed(before, &Change::AddDisk { disk, path, bus })?;
    after.extend(super::preserved_by_edit("", before, &after).remove_entry(super::addresses::ADDRESSES));
    Ok(after)
}

/// The properties after the file of `disk`, or the UEFI variables, have moved to `target`.
///
/// # Errors
/// The VM has no such disk.
pub fn moved(before: &Properties, disk: &str, target: &Path) -> Result<Properties, String> {
    let (mut after, target) = (before.clone(), target.display().to_string());
    if disk == NVRAM {
        after.insert(NVRAM.to_owned(), target);
        return Ok(after);
    }
    let mut parts = Parts::of(before, disk)?;
    parts.0[0] = target;
    after.insert(disk.to_owned(), parts.text());
    keeping_variables(before, after)
}

/// The UEFI variables are next to the first disk by default. A running guest keeps its file when that disk changes.
fn keeping_variables(before: &Properties, mut after: Properties) -> Result<Properties, String> {
    if let Some(path) = variables(&Config::read(before)?)
        && Config::read(&after).ok().and_then(|config| config.nvram_path()).as_ref() != Some(&path)
    {
        after.insert(NVRAM.to_owned(), path.display().to_string());
    }
    Config::read(&after).map(|_| after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    #[test]
    fn a_change_keeps_the_other_options() {
        let before = properties(&[("disk", "/a,,b,bus=scsi,iops=5"), ("nic", "tap,bridge=br0,model=e1000")]);
        let limit = |iops, mibps| changed(&before, &Change::Limit { disk: "disk".into(), iops, mibps });
        assert_eq!(limit(None, Some(9)).unwrap()["disk"], "/a,,b,bus=scsi,iops=5,mibps=9");
        assert_eq!(limit(Some(0), None).unwrap()["disk"], "/a,,b,bus=scsi");
        assert!(limit(Some(u64::MAX), None).is_err());
        let nic = Change::Nic { nic: "nic".into(), vlan: Some(7), model: Some("virtio".into()) };
        assert_eq!(changed(&before, &nic).unwrap()["nic"], "tap,bridge=br0,vlan=7");
        assert_eq!(moved(&before, "disk", "/v/a,b".as_ref()).unwrap()["disk"], "/v/a,,b,bus=scsi,iops=5");
    }

    #[test]
    fn a_drive_keeps_its_bus_without_a_cd() {
        let medium = |properties: &Properties, disk: &str, path: Option<&str>| {
            let (disk, path) = (disk.to_owned(), path.map(Into::into));
            changed(properties, &Change::Medium { disk, path, bus: DiskBus::Scsi })
        };
        let before = properties(&[("disk", "/a"), ("disk1", "/cd,bus=sata,readonly=on")]);
        let ejected = medium(&before, "disk1", None).unwrap();
        let drive = devices(&ejected).unwrap().disks.remove(1);
        assert_eq!((drive.kind, drive.path, drive.bus.unwrap()), (DiskKind::Cdrom, None, "sata".into()));
        assert_eq!(medium(&ejected, "disk1", Some("/cd")).unwrap(), before);
        assert_eq!(
            medium(&before, "disk2", Some("/x")).unwrap()["disk2"],
            "/x,bus=scsi,readonly=on,media=cdrom"
        );
        assert!(medium(&before, "disk", None).unwrap_err().contains("not a CD drive"));
    }

    #[test]
    fn the_variables_stay_when_the_first_disk_goes() {
        let before = properties(&[("disk", "/a"), ("disk1", "/b"), ("firmware", "uefi")]);
        assert_eq!(moved(&before, "disk", "/v/a".as_ref()).unwrap()[NVRAM], "/a.nvram");
        assert!(!moved(&before, "disk1", "/v/b".as_ref()).unwrap().contains_key(NVRAM));
        assert_eq!(changed(&before, &Change::RemoveDisk { disk: "disk".into() }).unwrap()[NVRAM], "/a.nvram");
    }
}
