//! Checks that the files in a VM's snapshot still belong to that VM.

use super::Result;
use csv_admin::model::Problem;
use csv_cluster::db::Resource;
use csv_resource::types::files::{Location, Locator};
use csv_resource::types::vm_copy::Renames;
use csv_types::mount_point;
use std::path::Path;

/// `files` has the real path of each file at the time of the snapshot, by its configured path.
pub(super) fn check(
    locator: &Locator<'_>,
    mount_dir: &Path,
    files: &Renames,
    others: &[Resource],
) -> Result<()> {
    for (configured, real) in files {
        if ![Location::Missing, Location::OnVolume(real.into())]
            .contains(&locator.locate(Path::new(configured)))
        {
            let detail =
                format!("{configured} no longer leads to {real}, so the VM would not use the restored file");
            return Err(Problem::new(
                409,
                detail,
                "Correct the symbolic link on that path, or give the volume that name again; nothing was changed.",
            ));
        }
    }
    for other in others {
        for used in locator.used_paths(&other.name, &other.kind, &other.properties, &other.checkpoints) {
            let used = if let Location::OnVolume(real) = locator.locate(&used) {
                real
            } else {
                mount_point::follow(mount_dir, &used)
            };
            if files.values().any(|real| used == Path::new(real)) {
                let detail =
                    format!("the restore would replace {}, which VM {} uses", used.display(), other.name);
                let next = "Use `csvctl vm clone --snapshot`, or restore single files with `csvctl snapshot restore`; \
                            nothing was changed.";
                return Err(Problem::new(409, detail, next));
            }
        }
    }
    Ok(())
}
