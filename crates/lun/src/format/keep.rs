//! Makes a volume of its own of a copy of another one, such as a snapshot or a clone: what is on the disk stays, and gets an
//! identity of its own. A file system that has lost its label becomes a volume again in the same way.

use super::mkfs::clear_mmp;
use super::{CreateError, CreateRequest, new_label, refuse_alive, refuse_in_use};
use crate::device::{Lun, LunOptions};
use crate::error::LunError;
use crate::label::{LabelIoError, label_area_at, read_label, replace_lost_label, write_label};
use crate::probe::{FsInfo, probe_fs};
use crate::reservation::Reservations;
use csv_ondisk::{FsKind, Label, LabelError, check_volume_name};
use csv_types::{FS_BLOCK_BYTES, VolumeId};

/// CLEAR needs a registration, which it removes with the others.
const CLEARING_KEY: u64 = 0x636c_6561_7200_0001;

/// What decides whether a file system without a label may get a new one.
#[derive(Debug, Clone, Default)]
pub struct Adoption {
    /// Names and ids of the volumes in this node's cluster.
    pub listed: Vec<(String, VolumeId)>,
    /// The administrator confirms that the nodes which have keys on the LUN are shut down for good.
    pub clear_keys: bool,
}

/// Gives the volume on a disk a new identity and the name and cluster of the request, whose file system does not count.
/// `progress` is told each step in a few words.
///
/// # Errors
/// `NoVolume` when the disk has neither a label nor a file system, `InUse` when a node has the volume on it mounted; nothing was changed then.
pub fn keep_volume(
    request: &CreateRequest,
    adoption: &Adoption,
    progress: &mut dyn FnMut(&str),
) -> Result<Label, CreateError> {
    check_volume_name(&request.name).map_err(CreateError::Name)?;
    progress("inspecting the disk");
    refuse_in_use(request)?;
    let lun = Lun::open(&request.lun, LunOptions::default())?;
    if lun.is_read_only() {
        return Err(LunError::ReadOnly { path: request.lun.clone().into() }.into());
    }
    let old = match read_label(&lun) {
        Ok(Some(old)) => old,
        Ok(None) | Err(LabelIoError::Label(LabelError::Damaged)) => {
            return adopt(request, adoption, &lun, progress);
        }
        Err(error) => return Err(error.into()),
    };
    refuse_alive(request, &lun, &old, progress)?;
    if old.fs == FsKind::Ext4 {
        // Whoever had the original mounted when it was copied does not have the copy. Failing this, the first mount waits to see that
        // for itself.
        let _cleared = clear_mmp(&request.lun);
    }
    progress("writing the label");
    let label = Label { alive_at: old.alive_at, ..new_label(request, old.fs, old.fs_bytes) };
    Ok(write_label(&lun, &label)?)
}

/// Labels a file system that has no usable label.
fn adopt(
    request: &CreateRequest,
    adoption: &Adoption,
    lun: &Lun,
    progress: &mut dyn FnMut(&str),
) -> Result<Label, CreateError> {
    let fs = probe_fs(lun)?.ok_or_else(|| CreateError::NoVolume { lun: request.lun.clone() })?;
    check_room_for_label(lun, &fs)?;
    // Without a label there is no disk heartbeat to watch, so the cluster's list and registered keys are the only signs
    // of other users. A volume that was created from a copy has another id than its file system, hence the name.
    if let Some((name, _)) =
        adoption.listed.iter().find(|(name, id)| id.0 == fs.uuid || *name == request.name)
    {
        let by = format!(
            "it may be the LUN of volume {name}, which is in the cluster. If so, run `csvctl volume offline {name}` and \
             `csvctl volume repair {name}` to rewrite its label"
        );
        return Err(CreateError::InUse { lun: request.lun.clone(), by });
    }
    let keys = match Reservations::open(&request.lun).and_then(|lun| lun.read_keys()) {
        Ok(found) => found.keys,
        Err(error) if error.is_unsupported() => Vec::new(),
        Err(error) => {
            return Err(CreateError::InUseUnknown {
                lun: request.lun.clone(),
                error: std::io::Error::other(error),
            });
        }
    };
    if !keys.is_empty() && !adoption.clear_keys {
        let by = "nodes have reservation keys on it. If `csvctl volume list` shows the volume, `csvctl volume repair` \
                  rewrites its label. If their cluster is shut down for good, add --clear-keys";
        return Err(CreateError::InUse { lun: request.lun.clone(), by: by.to_owned() });
    }
    if !keys.is_empty() {
        progress("removing the reservation keys");
        let cleared = Reservations::open(&request.lun)
            .and_then(|lun| lun.register_ignore(CLEARING_KEY).and_then(|_| lun.clear(CLEARING_KEY)));
        cleared.map_err(|error| CreateError::KeysNotCleared { lun: request.lun.clone(), error })?;
    }
    progress("writing the label");
    Ok(replace_lost_label(lun, &new_label(request, fs.kind, fs.fs_bytes))?)
}

/// Checks that this file system can be a volume, and that a label would overwrite no part of it.
///
/// # Errors
/// `CannotLabel`.
pub fn check_room_for_label(lun: &Lun, fs: &FsInfo) -> Result<(), CreateError> {
    let why = if u64::from(fs.block_bytes) != FS_BLOCK_BYTES {
        format!(
            "its file system has a block size of {} bytes, but a volume needs {FS_BLOCK_BYTES}. Copy the files to a volume on another LUN",
            fs.block_bytes
        )
    } else if label_area_at(lun.capacity_bytes()).is_none_or(|area| area.0 < fs.fs_bytes) {
        format!(
            "its file system has {} bytes and leaves no free MiB at the end of the LUN ({} bytes). Enlarge the LUN, or rescan \
             it if this node still sees an old size",
            fs.fs_bytes,
            lun.capacity_bytes()
        )
    } else {
        return Ok(());
    };
    Err(CreateError::CannotLabel { lun: lun.path().to_owned(), why })
}
