//! Creates, imports and measures disk images for the API.

use super::Result;
use super::volume::{At, if_exists};
use crate::import::{Import, Location, Progress, create_empty};
use csv_api_client::model::{ImageFormat, Problem};
use csv_api_client::text::word;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The offset of the guest's size in the header of a qcow2 image.
const QCOW2_SIZE_AT: u64 = 24;

/// Each variant names the type of its reply. The paths are absolute.
#[derive(Debug, Serialize, Deserialize)]
pub enum ImageJob {
    /// `()`.
    Create { path: PathBuf, bytes: u64, sparse: bool },
    /// `DiskImport`.
    Import { source: PathBuf, target: PathBuf, format: Option<ImageFormat>, sparse: bool },
    /// `Vec<Option<u64>>`: the size that a guest sees of each existing image, which comes with whether it is qcow2.
    Sizes(Vec<(PathBuf, bool)>),
}

pub(super) fn run(mount_dir: &Path, job: ImageJob) -> Result<Value> {
    let locate = |path: &Path| Location::on_volume(mount_dir, path).map_err(Problem::conflict);
    match job {
        ImageJob::Create { path, bytes, sparse } => {
            let last = std::cell::Cell::new(None);
            let show = |percent| match last.replace(Some(percent)) == Some(percent) {
                true => Ok(()),
                false => writeln!(io::stdout(), "{percent} writing zeros"),
            };
            create_empty(&locate(&path)?, bytes, sparse, show).map(|()| Value::Null).map_err(|error| {
                Problem::conflict(format!(
                    "cannot allocate {} MiB for {}: {error:#}",
                    bytes >> 20,
                    path.display()
                ))
            })
        }
        ImageJob::Import { source, target, format, sparse } => {
            let show = |Progress { step, percent }| {
                writeln!(
                    io::stdout(),
                    "{} {}",
                    percent.map_or("-".to_owned(), |percent| percent.to_string()),
                    word(step)
                )
            };
            let import = Import { source: locate(&source)?, target: locate(&target)?, format, sparse };
            Ok(json!(import.run(&show).map_err(Problem::conflict)?))
        }
        ImageJob::Sizes(images) => {
            let sizes =
                images.iter().map(|(path, is_qcow2)| if_exists(size(path, *is_qcow2)).at(path.display()));
            Ok(json!(sizes.collect::<Result<Vec<_>>>()?))
        }
    }
}

fn size(path: &Path, is_qcow2: bool) -> io::Result<u64> {
    let (file, mut size) = (path.metadata()?, [0; 8]);
    if !is_qcow2 || !file.is_file() || file.len() < QCOW2_SIZE_AT + 8 {
        return Ok(file.len());
    }
    File::open(path)?.read_exact_at(&mut size, QCOW2_SIZE_AT)?;
    Ok(u64::from_be_bytes(size))
}
