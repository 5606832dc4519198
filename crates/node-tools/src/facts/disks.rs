//! LUNs that the host sees: which disks are ways to one and the same, whether multipath combines them, and
//! what is on them.
//!
//! A LUN is known by what the storage says of it (SPC-4 7.8: identity and serial number), as the kernel read
//! it. Only what may be shared counts: a disk without an identity is left out, and so are those inside a
//! machine (SATA, USB).

use super::command::Asker;
use super::{Lun, LunPath, NVME, Registrations};
use csv_lun::reservation::Reservations;
use csv_lun::{Lun as Device, LunOptions, read_label};
use csv_sys::child::Output;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const LSBLK: [&str; 4] = ["-J", "-b", "-o", "NAME,KNAME,TYPE,SIZE,TRAN,HCTL,STATE,MOUNTPOINT"];
/// For what is read from the LUNs themselves, all at once.
const READ_LIMIT: Duration = Duration::from_secs(6);
/// Buses that no other machine reaches.
const INSIDE: [&str; 3] = ["sata", "ata", "usb"];
/// lsblk's word for it. The kernel combines the ways by itself.
/// Serial numbers begin after the page's header.
const SERIAL_AT: usize = 4;

/// LUNs that are being read. One that hangs is not asked again by the next check.
static BUSY: LazyLock<Mutex<BTreeSet<String>>> = LazyLock::new(Mutex::default);

/// What the storage says of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Identity {
    /// As the kernel writes it: `naa.6001405...`.
    wwid: String,
    /// Serial number of the LUN.
    serial: String,
    /// Maker and model, as the storage names them.
    model: String,
}

/// All LUNs, with what could be read from them in time.
pub(super) fn luns(asker: &Asker) -> Vec<Lun> {
    let said = asker.ask("lsblk", &LSBLK).and_then(Output::ok).unwrap_or_default();
    let maps = asker.ask("multipathd", &["show", "maps", "json"]).and_then(Output::ok);
    let mut luns = parse(&said, &failed_paths(&maps.unwrap_or_default()), identity);
    for lun in luns.iter_mut().filter(|lun| lun.transport == NVME) {
        let ways = nvme_ways(Path::new("/sys/block"), &lun.paths[0].disk);
        if !ways.is_empty() {
            lun.paths = ways;
        }
    }
    for lun in &mut luns {
        lun.write_cache = lun.device().and_then(|device| write_cache(&device));
    }
    read(&mut luns);
    luns
}

/// Does the kernel take the cache of a block device for volatile, so that it sends flushes?
fn write_cache(device: &Path) -> Option<bool> {
    let dir = Path::new("/sys/block").join(device.canonicalize().ok()?.file_name()?);
    Some(fs::read_to_string(dir.join("queue/write_cache")).ok()?.trim() == "write back")
}

fn identity(disk: &str) -> Identity {
    let dir = Path::new("/sys/block").join(disk);
    let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default().trim().to_owned();
    // NVMe has the identity beside the device.
    let wwid = [read("device/wwid"), read("wwid")].into_iter().find(|wwid| !wwid.is_empty());
    let page = fs::read(dir.join("device/vpd_pg80")).unwrap_or_default();
    let serial = String::from_utf8_lossy(page.get(SERIAL_AT..).unwrap_or_default());
    let serial = serial.trim_matches(|c: char| c == '\0' || c.is_whitespace()).to_owned();
    let model = format!("{} {}", read("device/vendor"), read("device/model"));
    Identity { wwid: wwid.unwrap_or_default(), serial, model: model.trim().to_owned() }
}

/// Ways to an NVMe namespace: `nvme0n1` has `nvme0c0n1` and `nvme0c1n1`, which nobody sees but in sysfs. None
/// where the kernel does not combine them.
fn nvme_ways(sys_block: &Path, disk: &str) -> Vec<LunPath> {
    let Some((subsystem, namespace)) = disk.rsplit_once('n') else { return Vec::new() };
    let (begin, end) = (format!("{subsystem}c"), format!("n{namespace}"));
    let names = fs::read_dir(sys_block).into_iter().flatten().flatten();
    let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut ways: Vec<LunPath> = names
        .filter(|name| name.starts_with(&begin) && name.ends_with(&end))
        .map(|name| LunPath {
            is_working: fs::read_to_string(sys_block.join(&name).join("device/state"))
                .is_ok_and(|state| state.trim() == "live"),
            disk: name,
            address: String::new(),
            multipath: Some(disk.to_owned()),
        })
        .collect();
    ways.sort_by(|a, b| a.disk.cmp(&b.disk));
    ways
}

/// Paths that multipathd has given up, by `multipathd show maps json`.
fn failed_paths(json: &str) -> BTreeSet<String> {
    let maps: Value = serde_json::from_str(json).unwrap_or_default();
    let list = |value: &Value, key: &str| value[key].as_array().cloned().unwrap_or_default();
    let groups = list(&maps, "maps").into_iter().flat_map(|map| list(&map, "path_groups"));
    let paths = groups.flat_map(|group| list(&group, "paths"));
    let failed = paths.filter(|path| path["dm_st"] == "failed" || path["chk_st"] == "faulty");
    failed.filter_map(|path| Some(path["dev"].as_str()?.to_owned())).collect()
}

/// LUNs by what `lsblk -J` prints, without what is on them.
fn parse(lsblk: &str, failed: &BTreeSet<String>, identity: impl Fn(&str) -> Identity) -> Vec<Lun> {
    let tree: Value = serde_json::from_str(lsblk).unwrap_or_default();
    let mut luns: Vec<Lun> = Vec::new();
    for disk in tree["blockdevices"].as_array().into_iter().flatten() {
        let text = |key: &str| disk[key].as_str().unwrap_or_default().to_owned();
        let (name, transport) = (text("kname"), text("tran"));
        let Identity { wwid, serial, model } = identity(&name);
        if disk["type"] != "disk" || wwid.is_empty() || INSIDE.contains(&transport.as_str()) {
            continue;
        }
        let bytes = number(&disk["size"]);
        let children = disk["children"].as_array().map_or(&[][..], |children| children);
        let map = children.iter().find(|child| child["type"] == "mpath");
        let path = LunPath {
            is_working: matches!(text("state").as_str(), "running" | "live" | "") && !failed.contains(&name),
            disk: name,
            address: text("hctl"),
            multipath: map.and_then(|map| Some(map["name"].as_str()?.to_owned())),
        };
        let used_by = user(disk);
        let known = luns
            .iter_mut()
            .find(|lun| (&lun.wwid, &lun.serial, &lun.model, lun.bytes) == (&wwid, &serial, &model, bytes));
        if let Some(lun) = known {
            lun.paths.push(path);
            lun.used_by = lun.used_by.take().or(used_by);
        } else {
            let paths = vec![path];
            luns.push(Lun { wwid, serial, model, bytes, transport, paths, used_by, ..Lun::default() });
        }
    }
    luns
}

/// Old releases of lsblk write numbers as text.
fn number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(0)
}

/// What the host itself uses a disk for, in words.
fn user(device: &Value) -> Option<String> {
    if let Some(point) = device["mountpoint"].as_str() {
        return Some(format!("it is mounted at {point}"));
    }
    let kind = device["type"].as_str().unwrap_or_default();
    if !matches!(kind, "disk" | "part" | "mpath") {
        return Some(format!("{kind} device {} uses it", device["name"].as_str().unwrap_or_default()));
    }
    device["children"].as_array()?.iter().find_map(user)
}

/// What is read from one LUN.
type Found = (Option<String>, Result<Registrations, String>);

/// Reads label and registrations of each LUN in a thread of its own.
fn read(luns: &mut [Lun]) {
    let deadline = Instant::now() + READ_LIMIT;
    let (tell, found) = channel();
    for (index, lun) in luns.iter().enumerate() {
        let Some(device) = lun.device() else { continue };
        let name = device.display().to_string();
        if !BUSY.lock().unwrap_or_else(PoisonError::into_inner).insert(name.clone()) {
            continue;
        }
        let tell = tell.clone();
        thread::spawn(move || {
            let found: Found = (label_volume(&device), registrations(&device));
            BUSY.lock().unwrap_or_else(PoisonError::into_inner).remove(&name);
            // Nobody waits any more when it took too long.
            let _told = tell.send((index, found));
        });
    }
    drop(tell);
    while let Ok((index, (volume, registrations))) =
        found.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        let lun = &mut luns[index];
        lun.volume = volume;
        match registrations {
            Ok(found) => lun.registrations = Some(found),
            Err(why) => lun.no_reservations = Some(why).filter(|why| !why.is_empty()),
        }
    }
}

/// Identity of the volume whose label a LUN carries. Reading alone: a disk that was open for writing is
/// looked at by udev when it is closed.
fn label_volume(device: &Path) -> Option<String> {
    let lun = Device::open(device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
    read_label(&lun).ok()?.map(|label| label.volume_id.to_string())
}

/// Who is registered. An error says why the LUN has no persistent reservations; an empty one, that it is not known.
fn registrations(device: &Path) -> Result<Registrations, String> {
    let keys = Reservations::open(device).and_then(|lun| lun.read_keys());
    match keys {
        Ok(keys) => {
            let generation = keys.generation;
            let keys: BTreeSet<u64> = keys.keys.into_iter().collect();
            Ok(Registrations { generation, keys: keys.into_iter().collect() })
        }
        Err(error) if error.is_unsupported() => Err(error.to_string()),
        Err(_) => Err(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two LUNs by two ways each, as Linux's own target describes them.
    fn described(disk: &str) -> Identity {
        let number = if matches!(disk, "sda" | "sdb") { 1 } else { 2 };
        if disk == "vda" {
            return Identity::default();
        }
        Identity {
            wwid: format!("naa.6001405{number}5f5000000004000800000000"),
            serial: format!("{number}5f50000-0000-4000-8000-000000000001"),
            model: "LIO-ORG FILEIO".into(),
        }
    }

    #[test]
    fn ways_to_one_lun_are_put_together() {
        let failed = failed_paths(include_str!("samples/multipathd-maps.json"));
        assert_eq!(failed, BTreeSet::from(["sda".to_owned()]));
        let luns = parse(include_str!("samples/lsblk.json"), &failed, described);
        let [single, combined] = luns.as_slice() else { panic!("{luns:?}") };
        assert_eq!((single.bytes, single.transport.as_str(), &single.used_by), (99_999_744, "iscsi", &None));
        assert_eq!(single.device().unwrap(), Path::new("/dev/sdb"), "the way that works");
        let ways: Vec<_> = single.paths.iter().map(|path| (path.disk.as_str(), path.is_working)).collect();
        assert_eq!(ways, [("sda", false), ("sdb", true)]);
        assert_eq!(combined.device().unwrap(), Path::new("/dev/mapper/mpathb"));
        assert_eq!(combined.used_by.as_deref(), Some("it is mounted at /mnt/x"));
        assert_eq!(parse("lsblk: unknown column", &failed, described), []);
    }

    #[test]
    fn two_luns_under_one_identity_stay_two() {
        let one_identity = |disk: &str| {
            let wwid = "naa.6001405c5f5000000004000800000000".to_owned();
            if disk == "vda" { Identity::default() } else { Identity { wwid, ..described(disk) } }
        };
        assert_eq!(parse(include_str!("samples/lsblk.json"), &BTreeSet::new(), one_identity).len(), 2);
    }

    #[test]
    fn the_kernel_knows_the_ways_to_an_nvme_namespace() {
        let sys = tempfile::tempdir().unwrap();
        for (name, state) in
            [("nvme0c0n1", "live"), ("nvme0c1n1", "connecting"), ("nvme0c1n11", "live"), ("nvme0n1", "")]
        {
            let device = sys.path().join(name).join("device");
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("state"), format!("{state}\n")).unwrap();
        }
        let paths = nvme_ways(sys.path(), "nvme0n1");
        let ways: Vec<_> = paths.iter().map(|path| (path.disk.as_str(), path.is_working)).collect();
        assert_eq!(ways, [("nvme0c0n1", true), ("nvme0c1n1", false)]);
        let lun = Lun { transport: NVME.into(), paths, ..Lun::default() };
        assert_eq!(lun.device().unwrap(), Path::new("/dev/nvme0n1"));
    }

    #[test]
    fn what_lies_on_a_disk_uses_it() {
        let json = r#"{"blockdevices": [{"name": "sda", "kname": "sda", "type": "disk", "size": "512", "tran": "fc",
            "children": [{"name": "sda1", "type": "part", "mountpoint": null,
                "children": [{"name": "vg-root", "type": "lvm", "mountpoint": null}]}]}]}"#;
        let luns = parse(json, &BTreeSet::new(), described);
        assert_eq!(luns[0].used_by.as_deref(), Some("lvm device vg-root uses it"));
        assert_eq!(luns[0].bytes, 512);
    }
}
