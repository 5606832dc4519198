//! Whether the storage has lost what a guest wrote, as the csvfs of its images says (decision 043).

use csv_resource_api::api::Failure;
use csv_resource_api::run::Bounded;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The images of the disks that QEMU's `query-block` reports as failed; `None` if that cannot be determined.
/// `images` has them by device.
pub(crate) fn failed_in_qemu(blocks: &Value, images: &BTreeMap<&str, PathBuf>) -> Option<Vec<PathBuf>> {
    let has_failed = |block: &&Value| block["io-status"].as_str().is_some_and(|status| status != "ok");
    let image = |block: &Value| images.get(block["qdev"].as_str()?).cloned();
    let failed: Vec<PathBuf> =
        blocks.as_array()?.iter().filter(has_failed).map(image).collect::<Option<_>>()?;
    (!failed.is_empty()).then_some(failed)
}

/// The same from the output of `virsh domblkerror`, with the `sources` of the disks by target.
pub(crate) fn failed_in_libvirt(errors: &str, sources: &BTreeMap<String, String>) -> Option<Vec<PathBuf>> {
    let targets = errors.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
    let failed: Vec<PathBuf> =
        targets.map(|target| sources.get(target).map(PathBuf::from)).collect::<Option<_>>()?;
    (!failed.is_empty()).then_some(failed)
}

/// Looks whether a guest that stands at a failed request may go on. When an image does not answer it may: its flushes fail as before.
/// Pass only the `images` that have failed, where known: csvfs takes the question as the report of an error on an attached disk.
///
/// # Errors
/// What it wrote and had not flushed may be lost. That is a power cut to it, which only a start anew tells it of.
pub(crate) fn check_nothing_lost(hanging: &mut Bounded, images: Vec<PathBuf>) -> Result<(), Failure> {
    const ASK_LIMIT: Duration = Duration::from_secs(5);
    let is_lost = |image: &PathBuf| csv_lun::disk::has_lost_data(image).unwrap_or(false);
    let lost =
        hanging.call(ASK_LIMIT, "checking the guest's images", move || Ok(images.into_iter().find(is_lost)));
    let Ok(Some(image)) = lost else { return Ok(()) };
    Err(Failure::new(format!(
        "data that the guest had written to {} and not yet flushed may be lost, as in a power failure; \
         see `csvctl events --local` for the cause",
        image.display()
    )))
}

/// Flushes the image of a running guest, and returns true if none of its writes has been lost. The guest still gets its own report
/// of a loss. Blocks while the volume does.
pub(crate) fn is_intact(mount_dir: &Path, image: &Path) -> io::Result<bool> {
    let Some(disk) = csv_lun::disk::attached_here(mount_dir, image)? else {
        File::open(image)?.sync_all()?;
        return Ok(!csv_lun::disk::has_lost_data(image)?);
    };
    if File::open(disk.path())?.sync_all().is_ok() {
        return Ok(true);
    }
    // The flush has bypassed csvfs, which records the loss when it gets this query.
    csv_lun::disk::has_lost_data(image).map(|_| false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_failed_disks_are_named_unless_they_are_unknown() {
        let images = BTreeMap::from([("disk0", "/a".into()), ("disk1", "/b".into())]);
        let second = Some(vec![PathBuf::from("/b")]);
        let block = |node: &str, status: &str| json!({ "qdev": node, "io-status": status });
        let qemu = |other: Value| failed_in_qemu(&json!([{}, block("disk0", "ok"), other]), &images);
        assert_eq!(qemu(block("disk1", "nospace")), second);
        assert_eq!((qemu(block("disk1", "ok")), qemu(block("extra", "failed"))), (None, None));
        let sources = BTreeMap::from([("vda".into(), "/a".into()), ("vdb".into(), "/b".into())]);
        let libvirt = |errors: &str| failed_in_libvirt(errors, &sources);
        assert_eq!(libvirt("vdb: no space\n\n"), second);
        assert_eq!((libvirt("No errors found\n"), libvirt("sda: unspecified error\n")), (None, None));
    }
}
