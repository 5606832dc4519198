//! Reads what a LUN or a path holds, before a request relies on it.

use csv_api_client::model::Problem;
use csv_lun::{Lun, LunOptions};
use std::io::ErrorKind;
use std::path::Path;

/// Reads the device itself, because udev knows nothing of what another node has written.
pub(super) fn lun(device: &Path) -> Option<String> {
    let options = LunOptions { read_only: true, ..LunOptions::default() };
    let Ok(found) = Lun::open(device, options).and_then(|lun| csv_lun::probe::probe_before_format(&lun))
    else {
        return Some("unknown, because it cannot be read".to_owned());
    };
    if let Some(Ok(label)) = &found.label {
        return Some(format!("the data of a volume named {}", label.name));
    }
    (!found.is_blank()).then(|| found.describe())
}

/// `None` if nothing is at the path.
pub(super) fn is_directory(path: &Path) -> Result<Option<bool>, Problem> {
    match path.metadata() {
        Ok(found) => Ok(Some(found.is_dir())),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(Problem::conflict(format!("cannot read {}: {error}", path.display()))),
    }
}
