//! Disks that QEMU gets as block devices of the kernel instead of files (decision 052). They go away by themselves when it ends.
//!
//! Such a disk keeps its image locked until then, while QEMU hands its own locks over during a migration. So both ends of one have to do
//! the same, and which disks are attached belongs to the machine's hardware.

use super::disk::{Disk, Layer};
use crate::images::Format;
use csv_lun::disk::{AttachError, Image, Sharing};
use csv_resource_api::api::Failure;
use std::collections::BTreeSet;
use std::path::Path;

/// Which disks are attached, by their place among the machine's.
#[derive(Debug, Clone)]
pub(crate) enum Choice {
    /// Those whose I/O would go straight to the LUN. Through csvfs, a device is slower than the file and passes no discards.
    Fitting,
    /// Those that the source of a migration has attached.
    Same(BTreeSet<usize>),
}

/// What came of it.
#[derive(Debug, Default)]
pub(crate) struct Attached {
    pub(crate) disks: BTreeSet<usize>,
    /// Why some that fit are used as files.
    pub(crate) warnings: Vec<String>,
}

/// Puts devices in the place of the images that were opened for `disks`. May hang with their storage.
///
/// # Errors
/// `NotHere` when the destination of a migration cannot do as its source does.
pub(crate) fn attach(
    mount_dir: &Path,
    disks: &[Disk],
    opened: &mut [Vec<Layer>],
    choice: &Choice,
) -> Result<Attached, Failure> {
    let mut attached = Attached::default();
    for (index, (disk, layers)) in disks.iter().zip(opened).enumerate() {
        let [layer] = layers.as_mut_slice() else { continue };
        let sharing = match choice {
            Choice::Fitting if disk.attach && disk.format == Format::Raw && !disk.readonly => Sharing::Alone,
            Choice::Same(same) if same.contains(&index) => Sharing::Shared,
            Choice::Fitting | Choice::Same(_) => continue,
        };
        let path = disk.path.display();
        match device_of(mount_dir, &disk.path, sharing) {
            Ok(Some(device)) => {
                (layer.file, layer.is_block_device) = (device.into(), true);
                attached.disks.insert(index);
            }
            Err(error) if sharing == Sharing::Shared => {
                return Err(Failure::NotHere(format!(
                    "the image {path} is attached as a block device on the source node, but cannot be attached on this node: {error}"
                )));
            }
            Err(error @ (AttachError::Io(_) | AttachError::Devices(_))) => {
                attached
                    .warnings
                    .push(format!("the image {path} is used as a file, which is slower: {error}"));
            }
            // An image that is in use is refused by QEMU too, whose words are explained.
            Ok(None) | Err(_) => {}
        }
    }
    Ok(attached)
}

fn device_of(mount_dir: &Path, path: &Path, sharing: Sharing) -> Result<Option<std::fs::File>, AttachError> {
    let image = Image::open(mount_dir, path)?;
    if sharing == Sharing::Alone && !image.would_be_direct()? {
        return Ok(None);
    }
    Ok(Some(image.attach(sharing)?.open_once()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_that_cannot_be_attached_stays_a_file_unless_its_guest_comes_with_a_device() {
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        file.as_file().set_len(4096).unwrap();
        let disks = [Disk::parse("disk", file.path().to_str().unwrap()).unwrap()];
        let with = |choice| attach(Path::new("/usr"), &disks, &mut [disks[0].open(false).unwrap()], &choice);
        assert!(with(Choice::Fitting).is_ok_and(|done| done.disks.is_empty() && done.warnings.is_empty()));
        assert!(matches!(with(Choice::Same([0].into())), Err(Failure::NotHere(_))));
    }
}
