//! Properties of a virtual machine, read.

use super::addresses::{ADDRESSES, Addresses};
use super::cloud_init::CloudInit;
use super::disk::{Bus, Disk, empty_drive};
use super::edit::{self, PREVIOUS_NVRAM, PREVIOUS_SAVED_STATE};
use super::nic::Nic;
use super::screen;
use crate::stable;
use csv_resource_api::settings::{Properties, flag, number, path, text};
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

/// The property that gives a VM a SCSI controller although it has no SCSI disk.
pub const HOTPLUG: &str = "hotplug";
/// The property that replaces the name as the source of the UUID and the default MAC addresses.
pub const IDENTITY: &str = "identity";
/// The property that holds the VM generation ID. A new value tells the guest that it has gone back in time, or is a copy.
pub const GENERATION_ID: &str = "generation_id";
/// The property that lets the host's kernel serve virtio network cards.
pub const VHOST_NET: &str = "vhost_net";
/// Name of the property that gives a guest with a screen an absolute pointer.
pub const TABLET: &str = "tablet";
/// The default of the property `qemu`.
pub(crate) const QEMU: &str = "qemu-system-x86_64";
/// Disks and cards of one machine.
const NUMBERED_MAX: usize = 16;
/// Default of `migration_ports`: QEMU's and libvirt's usual range.
const PORTS: (u16, u16) = (49_152, 49_215);

/// How the guest's processors are made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accelerator {
    /// KVM where the node has it.
    Auto,
    Kvm,
    Tcg,
}

/// What starts the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Firmware {
    Bios,
    /// OVMF from where the distribution has it.
    Uefi,
    /// This image.
    Image(PathBuf),
}

/// What the guest's first serial port is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Serial {
    Socket,
    File(PathBuf),
    None,
}

/// How going offline ends the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OfflineAction {
    Shutdown,
    Save,
    Kill,
}

/// A virtual machine as its properties have it.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// What all other fields were read from.
    pub(crate) properties: Properties,
    pub(crate) disks: Vec<Disk>,
    /// The property of each disk, and of each network card.
    pub(crate) disk_names: Vec<String>,
    pub(crate) nic_names: Vec<String>,
    /// The CD drives without a CD, by property. They are not among `disks`.
    pub(crate) empty_drives: Vec<(String, Bus)>,
    pub(crate) hotplug: bool,
    identity: Option<String>,
    /// The recorded addresses only; see [`Addresses::assign`].
    pub(crate) addresses: Addresses,
    pub(crate) previous_nvram: Vec<PathBuf>,
    pub(crate) previous_states: Vec<PathBuf>,
    pub(crate) allow_block_devices: bool,
    pub(crate) memory_mib: u64,
    pub(crate) cpus: u64,
    pub(crate) machine: String,
    pub(crate) is_windows: bool,
    pub(crate) generation_id: Option<Uuid>,
    pub(crate) vhost_net: bool,
    pub(crate) accelerator: Accelerator,
    pub(crate) cpu: Option<String>,
    pub(crate) firmware: Firmware,
    pub(crate) nvram: Option<PathBuf>,
    pub(crate) kernel: Option<PathBuf>,
    pub(crate) initrd: Option<PathBuf>,
    pub(crate) cmdline: Option<String>,
    pub(crate) nics: Vec<Nic>,
    pub(crate) cloud_init: Option<CloudInit>,
    pub(crate) serial: Serial,
    pub(crate) vnc: Option<String>,
    pub(crate) vnc_password: Option<String>,
    tablet: bool,
    /// QEMU has a filter for system calls.
    pub(crate) sandbox: bool,
    /// QEMU runs as root, not as a user of its own.
    pub(crate) is_root: bool,
    pub(crate) guest_agent: bool,
    pub(crate) agent_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) offline_action: OfflineAction,
    pub(crate) stays_shut_down: bool,
    pub(crate) save_dir: Option<PathBuf>,
    pub(crate) bandwidth_mib: u64,
    pub(crate) downtime_ms: u64,
    pub(crate) ports: (u16, u16),
    pub(crate) qemu: String,
    pub(crate) extra_args: Vec<String>,
}

impl Config {
    /// Reads properties.
    ///
    /// # Errors
    /// What is wrong, in words that name the property.
    pub(crate) fn read(properties: &Properties) -> Result<Config, String> {
        let (mut disks, mut disk_names, mut empty_drives) = (Vec::new(), Vec::new(), Vec::new());
        for (name, value) in numbered(properties, "disk")? {
            if let Some(bus) = empty_drive(name, value)? {
                empty_drives.push((name.to_owned(), bus));
                continue;
            }
            disks.push(Disk::parse(name, value)?);
            disk_names.push(name.to_owned());
        }
        let (mut nics, mut nic_names) = (Vec::new(), Vec::new());
        for (name, value) in numbered(properties, "nic")? {
            if let Some(nic) = Nic::parse(name, value)? {
                nics.push(nic);
                nic_names.push(name.to_owned());
            }
        }
        let config = Config {
            properties: properties.clone(),
            disks,
            disk_names,
            nic_names,
            empty_drives,
            hotplug: flag(properties, HOTPLUG, false),
            identity: text(properties, IDENTITY).map(str::to_owned),
            addresses: Addresses::parse(text(properties, ADDRESSES).unwrap_or_default())?,
            previous_nvram: edit::paths(properties, PREVIOUS_NVRAM)?,
            previous_states: edit::paths(properties, PREVIOUS_SAVED_STATE)?,
            allow_block_devices: flag(properties, "allow_block_devices", false),
            cloud_init: CloudInit::read(properties, !nics.is_empty())?,
            nics,
            memory_mib: number(properties, "memory_mib", 1024),
            cpus: number(properties, "cpus", 1),
            machine: super::machine_type::parse(text(properties, "machine").unwrap_or("q35"))?,
            is_windows: text(properties, "os") == Some("windows"),
            generation_id: generation_id(properties)?,
            vhost_net: flag(properties, VHOST_NET, false),
            accelerator: match text(properties, "accelerator") {
                Some("kvm") => Accelerator::Kvm,
                Some("tcg") => Accelerator::Tcg,
                _ => Accelerator::Auto,
            },
            cpu: text(properties, "cpu").map(str::to_owned),
            firmware: firmware(properties)?,
            nvram: path(properties, "nvram"),
            kernel: path(properties, "kernel"),
            initrd: path(properties, "initrd"),
            cmdline: text(properties, "cmdline").map(str::to_owned),
            serial: serial(properties)?,
            vnc: text(properties, "vnc").filter(|value| *value != "none").map(str::to_owned),
            vnc_password: text(properties, "vnc_password").map(str::to_owned),
            tablet: flag(properties, TABLET, false),
            sandbox: flag(properties, "sandbox", true),
            is_root: text(properties, "user") == Some("root"),
            guest_agent: flag(properties, "guest_agent", false),
            agent_timeout: Duration::from_secs(number(properties, "agent_timeout_s", 60)),
            shutdown_timeout: Duration::from_secs(number(properties, "shutdown_timeout_s", 120)),
            offline_action: offline_action(properties),
            stays_shut_down: text(properties, "on_guest_shutdown") == Some("stay"),
            save_dir: path(properties, "save_dir"),
            bandwidth_mib: number(properties, "migration_bandwidth_mib", 0),
            downtime_ms: number(properties, "migration_downtime_ms", 300),
            ports: ports(properties)?,
            qemu: text(properties, "qemu").unwrap_or(QEMU).to_owned(),
            extra_args: split_arguments(text(properties, "extra_args").unwrap_or_default())?,
        };
        config.fits_together()?;
        Ok(config)
    }

    /// The disk of that property.
    pub(crate) fn disk(&self, name: &str) -> Option<&Disk> {
        self.disks.get(self.disk_names.iter().position(|known| known == name)?)
    }

    /// The property and bus of each disk, and then of each empty CD drive.
    pub(crate) fn drives(&self) -> impl Iterator<Item = (&String, Bus)> {
        let empty = self.empty_drives.iter().map(|(name, bus)| (name, *bus));
        self.disk_names.iter().zip(self.disks.iter().map(|disk| disk.bus)).chain(empty)
    }

    pub(crate) fn has_scsi(&self) -> bool {
        self.hotplug || self.drives().any(|(_, bus)| bus == Bus::Scsi)
    }

    pub(crate) fn has_tablet(&self) -> bool {
        self.tablet && self.vnc.is_some()
    }

    /// Does the guest's screen ask for a password? Whoever reaches a port, any user of the node too, would have the keyboard.
    pub(crate) fn locks_screen(&self) -> bool {
        self.vnc.is_some() && (self.screen_socket().is_none() || self.vnc_password.is_some())
    }

    /// The path under which the guest's screen is found, if it is a socket.
    pub(crate) fn screen_socket(&self) -> Option<&Path> {
        self.vnc.as_ref()?.strip_prefix("unix:").map(Path::new)
    }

    /// Where to create a link to the socket of the screen.
    pub(crate) fn screen_link(&self) -> Option<&Path> {
        self.screen_socket().filter(|_| self.vnc.as_deref() != Some(screen::PRIVATE_SOCKET))
    }

    /// Where the UEFI variables are stored.
    pub(crate) fn nvram_path(&self) -> Option<PathBuf> {
        self.nvram.clone().or_else(|| self.next_to_first_disk(".nvram"))
    }

    /// What the UUID and the default MAC addresses of the VM `name` are derived from.
    pub(crate) fn identity<'a>(&'a self, name: &'a str) -> &'a str {
        self.identity.as_deref().unwrap_or(name)
    }

    /// Where the state of the VM `name` is saved.
    pub(crate) fn state_path(&self, name: &str) -> Option<PathBuf> {
        match &self.save_dir {
            Some(dir) => Some(dir.join(format!("{}.vmstate", stable::directory(name)))),
            None => self.next_to_first_disk(".vmstate"),
        }
    }

    fn next_to_first_disk(&self, suffix: &str) -> Option<PathBuf> {
        let mut path = self.disks.first()?.path.clone().into_os_string();
        path.push(suffix);
        Some(path.into())
    }

    fn fits_together(&self) -> Result<(), String> {
        if self.kernel.is_none() && (self.initrd.is_some() || self.cmdline.is_some()) {
            return Err("initrd and cmdline require direct kernel boot; set kernel too".into());
        }
        if self.kernel.is_none() && self.disks.is_empty() {
            return Err("a virtual machine needs a disk or a kernel to boot from".into());
        }
        for (index, disk) in self.disks.iter().enumerate() {
            if self.disks.iter().skip(index + 1).any(|other| other.path == disk.path) {
                return Err(format!("{} is specified twice as a disk", disk.path.display()));
            }
        }
        if self.offline_action == OfflineAction::Save && self.save_dir.is_none() && self.disks.is_empty() {
            return Err("offline_action=save needs save_dir because the VM has no disk to store the saved state next to".into());
        }
        if self.firmware != Firmware::Bios && self.nvram.is_none() && self.disks.is_empty() {
            return Err(
                "firmware needs nvram because the VM has no disk to store the UEFI variables next to".into(),
            );
        }
        if let Some(vnc) = self.vnc.as_deref().filter(|vnc| !vnc.contains(':')) {
            return Err(screen::refusal(vnc));
        }
        Ok(())
    }
}

/// Values of a numbered property in the order of their numbers; the one without a number comes first.
fn numbered<'a>(properties: &'a Properties, prefix: &str) -> Result<Vec<(&'a str, &'a str)>, String> {
    let mut found: Vec<(u64, &str, &str)> = properties
        .iter()
        .filter_map(|(name, value)| {
            let number = name.strip_prefix(prefix)?;
            let number = if number.is_empty() { 0 } else { number.parse().ok()? };
            Some((number, name.as_str(), value.as_str()))
        })
        .collect();
    found.sort_unstable();
    if found.len() > NUMBERED_MAX {
        return Err(format!("{prefix} is specified {} times; the maximum is {NUMBERED_MAX}", found.len()));
    }
    Ok(found.into_iter().map(|(_, name, value)| (name, value)).collect())
}

fn generation_id(properties: &Properties) -> Result<Option<Uuid>, String> {
    let wrong = |typed| format!("{GENERATION_ID} takes a UUID, as `uuidgen` prints one, not \"{typed}\"");
    text(properties, GENERATION_ID).map(|typed| typed.parse().map_err(|_| wrong(typed))).transpose()
}

fn offline_action(properties: &Properties) -> OfflineAction {
    match text(properties, "offline_action") {
        Some("save") => OfflineAction::Save,
        Some("kill") => OfflineAction::Kill,
        _ => OfflineAction::Shutdown,
    }
}

fn firmware(properties: &Properties) -> Result<Firmware, String> {
    Ok(match text(properties, "firmware") {
        None | Some("bios") => Firmware::Bios,
        Some("uefi") => Firmware::Uefi,
        Some(path) if path.starts_with('/') => Firmware::Image(path.into()),
        Some(other) => {
            return Err(format!("firmware takes bios, uefi or the path of an image, not \"{other}\""));
        }
    })
}

fn serial(properties: &Properties) -> Result<Serial, String> {
    Ok(match text(properties, "serial") {
        None | Some("socket") => Serial::Socket,
        Some("none") => Serial::None,
        Some(other) => match other.strip_prefix("file:") {
            Some(path) if path.starts_with('/') => Serial::File(path.into()),
            _ => return Err(format!("serial takes socket, none or file:/PATH, not \"{other}\"")),
        },
    })
}

fn ports(properties: &Properties) -> Result<(u16, u16), String> {
    let Some(value) = text(properties, "migration_ports") else { return Ok(PORTS) };
    value
        .split_once('-')
        .and_then(|(first, last)| Some((first.trim().parse().ok()?, last.trim().parse().ok()?)))
        .filter(|(first, last)| 0 < *first && first <= last)
        .ok_or_else(|| format!("migration_ports takes FIRST-LAST, such as 49152-49215, not \"{value}\""))
}

/// Words apart by blanks; quotes, single or double, keep blanks.
fn split_arguments(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for char in text.chars() {
        match (quote, char) {
            (Some(open), _) if char == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(char);
                word.get_or_insert_default();
            }
            (None, _) if char.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(char),
        }
    }
    words.extend(word);
    if quote.is_some() { Err("extra_args has an unclosed quote".into()) } else { Ok(words) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<Config, String> {
        Config::read(&csv_resource_api::testbed::properties(pairs))
    }

    #[test]
    fn defaults_are_those_that_are_told() {
        let config = read(&[("disk", "/a")]).unwrap();
        assert_eq!((config.memory_mib, config.cpus, config.downtime_ms), (1024, 1, 300));
        assert_eq!((config.ports, config.machine.as_str()), (PORTS, "q35"));
        assert_eq!(
            (config.shutdown_timeout, config.offline_action),
            (Duration::from_secs(120), OfflineAction::Shutdown)
        );
    }

    #[test]
    fn disks_come_in_the_order_of_their_numbers() {
        let config = read(&[("disk10", "/k"), ("disk2", "/c"), ("disk", "/a"), ("nic", "none")]).unwrap();
        let paths: Vec<_> = config.disks.iter().map(|disk| disk.path.to_str().unwrap()).collect();
        assert_eq!((paths, config.nics.len()), (vec!["/a", "/c", "/k"], 0));
    }

    #[test]
    fn what_does_not_fit_together_is_refused() {
        for bad in [
            &[("memory_mib", "64")][..],
            &[("disk", "/a"), ("disk1", "/a")],
            &[("disk", "/a"), ("initrd", "/i")],
            &[("kernel", "/k"), ("offline_action", "save")],
            &[("disk", "/a"), ("firmware", "coreboot")],
            &[("disk", "/a"), ("serial", "file:x")],
            &[("disk", "/a"), ("migration_ports", "5-4")],
            &[("disk", "/a"), ("vnc", "1")],
            &[("disk", "/a"), ("extra_args", "-device 'x")],
        ] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn arguments_keep_what_is_quoted() {
        assert_eq!(split_arguments(" -a 'b c'\"d\"  -e '' ").unwrap(), ["-a", "b cd", "-e", ""]);
    }
}
