//! Finds LUNs by their labels. Each disk is read in its own thread, with a time limit, and one that still hangs is not read again.
//!
//! The paths of a LUN and the array's copies of it have the same label, and the disk with the latest disk heartbeat counts. A copy that is
//! alone is detected later, by the volume's agent.

use super::multipath;
use csv_lun::{Lun, LunOptions};
use csv_types::config::LocalConfig;
use csv_types::{LifeSign, VolumeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

const QUERY_LIMIT: Duration = Duration::from_secs(5);
/// Between scans while no disk comes or goes. One that was unreadable may have recovered.
const AGAIN_EVERY: Duration = Duration::from_secs(30);

/// The most that the disk heartbeat advances between the reads of a LUN's paths.
const BEATS_APART: u64 = 10;

/// The volume and the disk heartbeat of each disk that has responded.
type Answers = BTreeMap<PathBuf, Option<(VolumeId, LifeSign)>>;

#[derive(Debug, Default)]
pub(crate) struct LunScanner {
    asked: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// The disks at the last scan, and its time.
    last: Mutex<Option<(Vec<PathBuf>, Instant)>>,
}

impl LunScanner {
    /// The devices of these volumes, from the configuration or by their labels. Takes up to [`QUERY_LIMIT`], plus a call of multipath.
    pub(crate) fn find(
        &self,
        local: &LocalConfig,
        wanted: &[(String, VolumeId)],
    ) -> BTreeMap<String, PathBuf> {
        let mut found = BTreeMap::new();
        let mut unknown = Vec::new();
        for (name, id) in wanted {
            match local.luns.get(name) {
                Some(device) => drop(found.insert(name.clone(), device.clone())),
                None => unknown.push((name, *id)),
            }
        }
        if unknown.is_empty() || !local.scan_luns {
            return found;
        }
        let disks = disks();
        let answers = self.ask(&disks, QUERY_LIMIT, label_of);
        *self.last.lock() = Some((disks.clone(), Instant::now()));
        for (name, id) in unknown {
            if let Some(device) = pick(&disks, &answers, id).map(multipath::combined) {
                show_to_udev(&device);
                found.insert(name.clone(), device);
            }
        }
        found
    }

    /// Whether another scan could find more.
    pub(crate) fn is_due(&self, local: &LocalConfig) -> bool {
        local.scan_luns
            && self
                .last
                .lock()
                .as_ref()
                .is_none_or(|(then, at)| at.elapsed() >= AGAIN_EVERY || *then != disks())
    }

    /// Whether the device responds, and has this volume's label.
    pub(crate) fn carries(&self, device: &Path, id: VolumeId) -> bool {
        self.carries_within(device, id, QUERY_LIMIT)
    }

    pub(crate) fn carries_within(&self, device: &Path, id: VolumeId, limit: Duration) -> bool {
        let answers = self.ask(&[device.to_owned()], limit, label_of);
        answers.get(device).is_some_and(|found| carries(*found, id))
    }

    /// Starts a read of the disk, unless the previous one still hangs, and does not wait for it.
    pub(crate) fn touch(&self, disk: &Path) {
        self.ask(&[disk.to_owned()], Duration::ZERO, label_of);
    }

    fn ask<R>(&self, disks: &[PathBuf], limit: Duration, read: R) -> Answers
    where
        R: Fn(&Path) -> Option<(VolumeId, LifeSign)> + Clone + Send + 'static,
    {
        let deadline = Instant::now() + limit;
        let (tell, answers) = mpsc::channel();
        for disk in disks {
            if !self.asked.lock().insert(disk.clone()) {
                continue;
            }
            let (asked, its_disk) = (self.asked.clone(), disk.clone());
            let (tell, read) = (tell.clone(), read.clone());
            let thread = std::thread::Builder::new().name("look-for-lun".into());
            let started = thread.spawn(move || {
                let found = read(&its_disk);
                asked.lock().remove(&its_disk);
                // The caller may have timed out.
                let _told = tell.send((its_disk, found));
            });
            if let Err(error) = started {
                tracing::warn!(disk = %disk.display(), %error, "it cannot be inspected");
                self.asked.lock().remove(disk);
            }
        }
        drop(tell);
        let mut all = Answers::new();
        // Ends when every thread has replied.
        while let Ok((disk, found)) = answers.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            all.insert(disk, found);
        }
        all
    }
}

/// The names of the host's disks that could be shared.
pub(crate) fn shareable_disks() -> std::io::Result<Vec<String>> {
    let names =
        fs::read_dir("/sys/block")?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|disk| may_be_shared(disk)).collect())
}

fn may_be_shared(disk: &str) -> bool {
    !["loop", "ram", "sr", "zram", "fd"].iter().any(|prefix| disk.starts_with(prefix))
}

/// The disks that may be LUNs and that udev has released, with multipath devices before their paths.
fn disks() -> Vec<PathBuf> {
    let mut disks = shareable_disks().unwrap_or_default();
    disks.retain(|disk| is_settled(disk));
    disks.sort_by_key(|disk| (!disk.starts_with("dm-"), disk.clone()));
    disks.into_iter().map(|disk| Path::new("/dev").join(disk)).collect()
}

/// Whether udev has seen the disk, and nothing claims it. At boot a path appears before its multipath device.
fn is_settled(disk: &str) -> bool {
    !Path::new("/run/udev/control").exists() || known_to_udev(disk).is_some_and(|known| is_free(&known))
}

/// Has udev reread a LUN that another node has labelled since, or it would be offered as empty (packaging/69-csvfs.rules).
fn show_to_udev(device: &Path) {
    let Some(disk) = device.file_name().and_then(OsStr::to_str) else { return };
    if known_to_udev(disk).is_some_and(|known| !known.lines().any(|line| line == "E:UDISKS_IGNORE=1"))
        && let Err(error) = fs::write(Path::new("/sys/block").join(disk).join("uevent"), "change")
    {
        tracing::debug!(disk, %error, "udev learns of the label at the next boot");
    }
}

fn known_to_udev(disk: &str) -> Option<String> {
    let number = fs::read_to_string(Path::new("/sys/block").join(disk).join("dev")).ok()?;
    fs::read_to_string(format!("/run/udev/data/b{}", number.trim())).ok()
}

/// By what udev knows of a disk: multipath marks its paths, and what is not ready is to be left alone (systemd.device(5)).
fn is_free(known: &str) -> bool {
    !known.lines().any(|line| matches!(line, "E:DM_MULTIPATH_DEVICE_PATH=1" | "E:SYSTEMD_READY=0"))
}

fn carries(found: Option<(VolumeId, LifeSign)>, id: VolumeId) -> bool {
    found.is_some_and(|(volume, _)| volume == id)
}

/// The first disk with the label that is no copy. A path is not chosen while a multipath device has not responded.
fn pick(disks: &[PathBuf], answers: &Answers, id: VolumeId) -> Option<PathBuf> {
    let multipath =
        |disk: &Path| disk.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"dm-"));
    let signs = || answers.values().flatten().filter(|(volume, _)| *volume == id).map(|(_, sign)| *sign);
    let newest = signs().max()?;
    let is_lun = |(volume, sign): (VolumeId, LifeSign)| {
        volume == id && sign.epoch == newest.epoch && sign.beat + BEATS_APART >= newest.beat
    };
    let found = disks.iter().find(|disk| answers.get(*disk).copied().flatten().is_some_and(is_lun))?;
    let open = disks.iter().any(|disk| multipath(disk) && !answers.contains_key(disk));
    (multipath(found) || !open).then(|| found.clone())
}

/// The paths of a multipath device. A plain disk has none.
pub(crate) fn disks_below(device: &OsStr) -> Vec<String> {
    let below = fs::read_dir(Path::new("/sys/class/block").join(device).join("slaves"));
    let names = below.into_iter().flatten().flatten();
    names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// The disk heartbeat, if the device has a label.
pub(crate) fn disk_heartbeat(device: &Path) -> Option<LifeSign> {
    label_of(device).map(|(_volume, sign)| sign)
}

/// Read-only, because udev rescans a disk that was open for writing.
fn label_of(device: &Path) -> Option<(VolumeId, LifeSign)> {
    let lun = Lun::open(device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
    csv_lun::label::read_sign(&lun).ok()?.map(|(label, sign)| (label.volume_id, sign))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::Epoch;

    const MULTIPATH: &str = "/dev/dm-0";
    const PATH: &str = "/dev/sda";

    #[test]
    fn virtual_disks_of_this_host_cannot_be_shared() {
        let disks =
            ["loop0", "sda", "dm-0", "zram0", "nvme0n1"].into_iter().filter(|disk| may_be_shared(disk));
        assert_eq!(Vec::from_iter(disks), ["sda", "dm-0", "nvme0n1"]);
    }

    #[test]
    fn a_path_that_multipath_claims_is_left_to_it() {
        assert!(is_free("S:disk/by-id/x\nI:60850467\nE:ID_FS_TYPE=ext4\nE:DM_MULTIPATH_DEVICE_PATH=0\n"));
        assert!(!is_free("I:60850467\nE:DM_MULTIPATH_DEVICE_PATH=1\nE:SYSTEMD_READY=0\n"));
    }

    fn id() -> VolumeId {
        VolumeId(uuid::Uuid::from_u128(7))
    }

    fn at(epoch: u64, beat: u64) -> Option<(VolumeId, LifeSign)> {
        Some((id(), LifeSign { epoch: Epoch(epoch), beat }))
    }

    #[test]
    fn a_disk_that_hangs_holds_nobody_and_is_asked_once() {
        let scanner = LunScanner::default();
        let (release, held) = mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let (begun, begins) = mpsc::channel();
        let read = move |disk: &Path| {
            begun.send(disk.to_owned()).unwrap();
            if disk == Path::new(MULTIPATH) {
                let _ended = held.lock().recv();
            }
            at(1, 1)
        };
        let disks = [PathBuf::from(MULTIPATH), PathBuf::from(PATH)];
        for _ in 0..2 {
            // The other one may not be told in so short a time; what counts is that this returns.
            scanner.ask(&disks, Duration::from_millis(10), read.clone());
        }
        let asked = || begins.recv_timeout(Duration::from_secs(20)).unwrap();
        let mut first = [asked(), asked()];
        first.sort();
        assert_eq!(first, disks);
        assert!(scanner.asked.lock().contains(Path::new(MULTIPATH)));
        drop(release);
        let deadline = Instant::now() + Duration::from_secs(20);
        while !scanner.asked.lock().is_empty() {
            assert!(Instant::now() < deadline);
            std::thread::yield_now();
        }
        let answers = scanner.ask(&disks, Duration::from_secs(20), read);
        assert_eq!(answers.len(), 2);
        assert_eq!(pick(&disks, &answers, id()), Some(MULTIPATH.into()));
        assert!(begins.try_iter().filter(|disk| disk == Path::new(MULTIPATH)).count() == 1);
    }

    #[test]
    fn a_path_is_not_taken_before_its_multipath_device_has_answered() {
        let disks = [PathBuf::from(MULTIPATH), PathBuf::from(PATH)];
        let mut answers = Answers::from([(PATH.into(), at(1, 1))]);
        assert_eq!(pick(&disks, &answers, id()), None);
        answers.insert(MULTIPATH.into(), None);
        assert_eq!(pick(&disks, &answers, id()), Some(PATH.into()), "that one is something else");
        answers.insert(MULTIPATH.into(), at(1, 2));
        assert_eq!(pick(&disks, &answers, id()), Some(MULTIPATH.into()));
        assert_eq!(pick(&disks, &answers, VolumeId(uuid::Uuid::nil())), None);
    }

    #[test]
    fn a_copy_beside_the_lun_is_not_taken_for_it() {
        let disks = [PathBuf::from("/dev/sda"), PathBuf::from("/dev/sdb")];
        for (first, second, found) in [
            (at(4, 900), at(5, 3), "/dev/sdb"),
            (at(5, 3), at(4, 900), "/dev/sda"),
            (at(5, 100), at(5, 300), "/dev/sdb"),
            (at(5, 299), at(5, 300), "/dev/sda"),
        ] {
            let answers = Answers::from([(disks[0].clone(), first), (disks[1].clone(), second)]);
            assert_eq!(pick(&disks, &answers, id()), Some(found.into()), "{first:?} {second:?}");
        }
    }
}
