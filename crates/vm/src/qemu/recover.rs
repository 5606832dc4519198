//! The running configuration of a QEMU that a release without such a record has started.
//!
//! The properties may have been edited since, so disks, network cards, memory, CPUs and optional devices are read back from QEMU's
//! command line. Any other edit changes no disk, and QEMU itself rejects memory that does not fit the machine.

use super::addresses::ADDRESSES;
use super::config::Config;
use super::disk::{Disk, split_commas};
use super::nic::{Link, Nic};
use csv_resource_base::settings::Properties;
use serde_json::Value;

/// The arguments of a QEMU.
#[derive(Debug)]
pub(crate) struct CommandLine(pub(crate) Vec<String>);

impl CommandLine {
    pub(crate) fn of(pid: i32) -> std::io::Result<CommandLine> {
        let words = procfs::process::Process::new(pid).and_then(|process| process.cmdline());
        words.map(CommandLine).map_err(std::io::Error::other)
    }

    fn values<'a>(&'a self, option: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.windows(2).filter(move |pair| pair[0] == option).map(|pair| pair[1].as_str())
    }

    /// The parts of the argument of `option` that includes `part`.
    fn with(&self, option: &str, part: &str) -> Option<Vec<String>> {
        self.values(option).map(split_commas).find(|parts| parts.iter().any(|known| known == part))
    }

    /// The block node of that name, and the path of its file.
    fn node(&self, name: &str) -> Option<(Value, String)> {
        let mut nodes = self.values("-blockdev").filter_map(|text| serde_json::from_str::<Value>(text).ok());
        let node = nodes.find(|node| node["node-name"] == name)?;
        let file = node["file"]["filename"].as_str()?;
        let path = match file.strip_prefix("/dev/fdset/") {
            Some(set) => value(&self.with("-add-fd", &format!("set={set}"))?, "opaque=")?.to_owned(),
            None => file.to_owned(),
        };
        Some((node, path))
    }

    fn disk(&self, index: usize) -> Option<String> {
        let (node, path) = self.node(&format!("disk{index}"))?;
        let bus = match self.with("-device", &format!("drive=disk{index}"))?.first()?.as_str() {
            "virtio-blk-pci" => "virtio",
            "scsi-hd" => "scsi",
            _ => "sata",
        };
        let readonly = if node["read-only"] == true { ",readonly=on" } else { "" };
        Some(format!("{},format={},bus={bus}{readonly}", path.replace(',', ",,"), node["driver"].as_str()?))
    }

    /// Whether the card has a tap, and its MAC address.
    fn card(&self, index: usize) -> Option<(bool, String)> {
        let is_tap = self.with("-netdev", &format!("id=nic{index}"))?.first()? == "tap";
        Some((is_tap, value(&self.with("-device", &format!("netdev=nic{index}"))?, "mac=")?.to_owned()))
    }
}

fn value<'a>(parts: &'a [String], key: &str) -> Option<&'a str> {
    parts.iter().find_map(|part| part.strip_prefix(key))
}

/// The configured properties, corrected where the command line contradicts them.
///
/// `mac` returns the address of a configured card, and `bridge` the bridge of a running one, both by position.
pub(crate) fn properties(
    line: &CommandLine,
    configured: &Config,
    mac: impl Fn(&Nic, usize) -> String,
    bridge: impl Fn(usize) -> Option<String>,
) -> Properties {
    let mut found = configured.properties.clone();
    found.remove(ADDRESSES);
    let disks: Vec<String> = (0..).map_while(|index| line.disk(index)).collect();
    let essence = |disk: &Disk| (disk.path.clone(), disk.format, disk.bus, disk.readonly);
    let running = disks.iter().filter_map(|text| Disk::parse("disk", text).ok()).map(|disk| essence(&disk));
    if !running.eq(configured.disks.iter().map(essence)) {
        replace(&mut found, "disk", &configured.disk_names, disks);
    }
    let card = |index| {
        let (is_tap, mac) = line.card(index)?;
        let link = if is_tap { Link::Bridge(bridge(index)?) } else { Link::User };
        Some((link, mac))
    };
    let cards: Vec<_> = (0..).map_while(card).collect();
    let expected = configured.nics.iter().enumerate().map(|(index, nic)| (nic.link.clone(), mac(nic, index)));
    // A tap that is on no bridge any more cannot be described.
    if line.card(cards.len()).is_none() && !expected.eq(cards.iter().cloned()) {
        let texts = cards.into_iter().map(|(link, mac)| match link {
            Link::Bridge(bridge) => format!("tap,bridge={bridge},mac={mac}"),
            Link::User => format!("user,mac={mac}"),
        });
        replace(&mut found, "nic", &configured.nic_names, texts.collect());
    }
    let memory_kib = line.values("-m").next().and_then(|size| size.strip_suffix('K')?.parse::<u64>().ok());
    found.extend(memory_kib.map(|kib| ("memory_mib".to_owned(), kib.div_ceil(1024).to_string())));
    found.extend(line.values("-smp").next().map(|count| ("cpus".to_owned(), count.to_owned())));
    found.insert("guest_agent".to_owned(), line.with("-chardev", "id=agent0").is_some().to_string());
    match line.values("-vnc").next() {
        None => drop(found.remove("vnc")),
        Some(vnc) if configured.vnc.is_none() => {
            found.insert("vnc".to_owned(), vnc.trim_end_matches(",password=on").to_owned());
        }
        Some(_) => {}
    }
    firmware(line, &mut found);
    found
}

fn firmware(line: &CommandLine, found: &mut Properties) {
    let (Some((_, code)), Some((_, variables))) = (line.node("pflash0"), line.node("pflash1")) else {
        found.remove("firmware");
        return;
    };
    if found.get("firmware").is_none_or(|firmware| firmware != "uefi") {
        found.insert("firmware".to_owned(), code);
    }
    if Config::read(found).ok().and_then(|config| config.nvram_path()) != Some(variables.clone().into()) {
        found.insert("nvram".to_owned(), variables);
    }
}

fn replace(properties: &mut Properties, prefix: &str, names: &[String], values: Vec<String>) {
    properties.retain(|name, _| !names.contains(name));
    let name = |index| if index == 0 { prefix.to_owned() } else { format!("{prefix}{index}") };
    properties.extend((0..).map(name).zip(values));
}
