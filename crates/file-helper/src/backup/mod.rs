//! Backups of VMs in a directory (docs/internals/formats.md). This is the part that `csvctl file-helper` runs.
//!
//! | module | job |
//! | --- | --- |
//! | `manifest` | what describes one backup |
//! | `shelf` | the directory of one VM: the commit point, deletion and verification |
//! | `target` | the directory that the user names |
//! | `image` | copies one file with qemu-img and qemu-io |

mod changes;
mod image;
mod manifest;
mod shelf;
mod target;
#[cfg(test)]
mod tests;

pub use changes::Changes;
pub use manifest::{Manifest, SavedFile};
pub use shelf::{Listed, Shelf};

use crate::import::Location;
use crate::pace::Pace;
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::io::Write;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// Each variant names the type of its reply.
#[derive(Debug, Serialize, Deserialize)]
pub enum BackupJob {
    /// `(Uuid, Shelf)`: the ID of the target, and the VM's directory in it. A target without its marker gets one if `may_create`.
    /// It must not be below one of `sources`, the mount points of the VM's volumes.
    Open { directory: PathBuf, may_create: bool, vm: (Uuid, String), sources: Vec<PathBuf> },
    /// `bool`: whether that was a change.
    Hold { shelf: Shelf, name: String, is_held: bool },
    /// `Vec<Listed>`, each VM's oldest first.
    List { directory: PathBuf, vm: Option<Uuid> },
    /// As `List`, without the backups of these VMs.
    ListOthers { directory: PathBuf, except: std::collections::BTreeSet<Uuid> },
    /// `()`. Removes the directory of a VM if it is empty, or with `and_unfinished` has only what interrupted backups have left.
    RemoveShelf { directory: PathBuf, vm: Uuid, and_unfinished: bool },
    /// `()`. Removes what interrupted backups have left, and announces a new one.
    Begin { shelf: Shelf, name: String },
    /// [`SavedFile`]: `file` with its sizes, attributes and checksum. With a parent, only `changes` are read.
    Save { shelf: Shelf, source: PathBuf, file: SavedFile, parent: Option<(String, Changes)> },
    /// `()`.
    Commit { shelf: Shelf, manifest: Manifest },
    /// `()`. A backup must come before its base.
    Delete { shelf: Shelf, names: Vec<String> },
    /// `Vec<Listed>`: all of the VM's backups, with what was found in these.
    Verify { shelf: Shelf, names: Vec<String>, mibps: Option<u32> },
    /// `u64`: the most data that an image has whose chain is these files.
    Measure { shelf: Shelf, files: Vec<String> },
    /// `()`. Creates `target` on a volume.
    Extract { shelf: Shelf, file: SavedFile, target: PathBuf },
}

/// Receives each new percentage. An error aborts the work.
type Report<'a> = &'a (dyn Fn(u8) -> std::io::Result<()> + Sync);

pub(crate) fn run(mount_dir: &Path, job: BackupJob) -> Result<Value, Problem> {
    let report = |percent| writeln!(std::io::stdout(), "{percent}");
    let done = || -> anyhow::Result<Value> {
        Ok(match job {
            BackupJob::Open { directory, may_create, vm, sources } => {
                target::check_apart(&directory, &sources)?;
                json!(target::open(&directory, may_create, vm)?)
            }
            BackupJob::Hold { shelf, name, is_held } => json!(shelf.hold(&name, is_held)?),
            BackupJob::List { directory, vm } => json!(target::list(&directory, vm)?),
            BackupJob::ListOthers { directory, except } => {
                json!(target::list_if(&directory, |vm| !except.contains(&vm))?)
            }
            BackupJob::RemoveShelf { directory, vm, and_unfinished } => {
                json!(target::remove_shelf(&directory, vm, and_unfinished)?)
            }
            BackupJob::Begin { shelf, name } => json!(shelf.begin(&name)?),
            BackupJob::Save { shelf, source, file, parent } => {
                json!(image::save(&shelf, &source, file, parent, &report)?)
            }
            BackupJob::Commit { shelf, manifest } => json!(shelf.commit(&manifest)?),
            BackupJob::Delete { shelf, names } => {
                json!(names.iter().try_for_each(|name| shelf.delete(name))?)
            }
            BackupJob::Verify { shelf, names, mibps } => {
                json!(shelf.verify(&names, &mut Pace::new(mibps), &report)?)
            }
            BackupJob::Measure { shelf, files } => json!(image::measure(&shelf, &files)?),
            BackupJob::Extract { shelf, file, target } => {
                json!(image::extract(&shelf, &file, Location::on_volume(mount_dir, &target)?, &report)?)
            }
        })
    };
    done().map_err(|error| {
        Problem::new(
            ProblemKind::Conflict,
            format!("{error:#}"),
            "Fix the cause, and try again. Earlier backups were not changed.",
        )
        .recognizing([Remedy::Initialize])
    })
}
