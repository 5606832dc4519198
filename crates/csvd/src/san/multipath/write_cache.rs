//! Makes sure that the kernel knows about a LUN's volatile write cache.
//!
//! A booting node scans its disks before it registers, and a storage may refuse MODE SENSE from an unregistered host. Linux
//! then assumes "write through" and sends no flushes, so that fsync is not durable. A multipath device takes the mode from its
//! paths only when its table is loaded.

use super::paths::without_failed;
use super::{ask, map_name};
use crate::san::scanner::disks_below;
use std::fs;
use std::path::Path;

/// Has the kernel read the cache mode of a registered LUN again. The error is the text of an event.
pub(super) fn refresh(device: &Path) -> Result<(), String> {
    let Ok(device) = device.canonicalize() else { return Ok(()) };
    let Some(name) = device.file_name() else { return Ok(()) };
    let (map, own) = (map_name(&device), name.to_string_lossy());
    let disks =
        if map.is_some() { without_failed(&device, disks_below(name)) } else { vec![own.to_string()] };
    let reload = || map.as_ref().map_or(Ok(()), |map| ask(&["reload", "map", map]));
    refresh_in(Path::new("/sys/class/block"), &own, &disks, reload).map_err(|why| {
        format!(
            "fsync on {} may not be durable: {why}. Compare the nodes with `csvctl cluster validate`",
            device.display()
        )
    })
}

fn refresh_in(
    blocks: &Path,
    device: &str,
    disks: &[String],
    reload: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let says = |disk: &str, file: &str, value: &str| {
        fs::read_to_string(blocks.join(disk).join(file)).is_ok_and(|text| text.trim() == value)
    };
    let flushes = |disk: &str| says(disk, "queue/write_cache", "write back");
    let is_scsi_and_up = |disk: &str| disk.starts_with("sd") && says(disk, "device/state", "running");
    let mut rescanned = Ok(());
    for disk in disks.iter().filter(|disk| is_scsi_and_up(disk) && !flushes(disk)) {
        if let Err(error) = fs::write(blocks.join(disk).join("device/rescan"), "1") {
            rescanned = Err(format!("cannot rescan {disk} to read its cache mode ({error})"));
        }
    }
    if flushes(device) {
        return Ok(());
    }
    if !disks.iter().any(|disk| flushes(disk)) {
        return rescanned;
    }
    let problem = "the LUN has a volatile cache, but its multipath device sends no flushes";
    reload().map_err(|error| format!("{problem} and cannot be reloaded ({error})"))?;
    if flushes(device) { Ok(()) } else { Err(format!("{problem}, even after a reload")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_without_flushes_are_rescanned_and_the_map_follows_them() {
        let blocks = tempfile::tempdir().unwrap();
        let set = |file: &str, text: &str| {
            let file = blocks.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        for (disk, state) in [("sda", "running\n"), ("sdb", "blocked\n"), ("dm-0", "")] {
            set(&format!("{disk}/queue/write_cache"), "write through\n");
            set(&format!("{disk}/device/state"), state);
        }
        let disks = ["sda", "sdb"].map(String::from);
        let refresh =
            |reload: &dyn Fn() -> Result<(), String>| refresh_in(blocks.path(), "dm-0", &disks, reload);
        assert_eq!(refresh(&|| panic!("there is no volatile cache")), Ok(()));
        let rescanned = disks.clone().map(|disk| blocks.path().join(disk).join("device/rescan").exists());
        assert_eq!(rescanned, [true, false]);

        set("sda/queue/write_cache", "write back\n");
        assert!(refresh(&|| Ok(())).is_err(), "the reload changed nothing");
        let reload = || {
            set("dm-0/queue/write_cache", "write back\n");
            Ok(())
        };
        assert_eq!(refresh(&reload), Ok(()));
        assert_eq!(refresh(&|| panic!("the map flushes already")), Ok(()));
    }
}
