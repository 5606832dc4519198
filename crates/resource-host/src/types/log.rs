//! The log of a resource's programs, `log/NAME.log` in the node's state directory. It is a file, so that what outlives the
//! host can write on: a pipe to the host would end with it, and its writer by SIGPIPE.

use crate::api::{Failure, NodeInfo};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

/// A log file longer than this is put aside when it is opened.
const LOG_BYTES_MAX: u64 = 8 << 20;

const DIRECTORY: &str = "log";
const TAIL_BYTES: u64 = 8 << 10;

pub(super) fn path(node: &NodeInfo, name: &str) -> PathBuf {
    node.state_dir.join(DIRECTORY).join(format!("{}.log", crate::host::file_name(name)))
}

/// The end of the log.
pub(super) fn tail(node: &NodeInfo, name: &str) -> Result<String, Failure> {
    let (mut file, mut bytes) = (open(node, name)?, Vec::new());
    let start = file.metadata().map_err(Failure::new)?.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(start))
        .and_then(|_| file.take(TAIL_BYTES).read_to_end(&mut bytes))
        .map_err(Failure::new)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// To be written at its end, and read.
///
/// # Errors
/// It cannot be opened.
pub(super) fn open(node: &NodeInfo, name: &str) -> Result<File, Failure> {
    let path = path(node, name);
    let open = || {
        fs::create_dir_all(node.state_dir.join(DIRECTORY))?;
        if fs::metadata(&path).is_ok_and(|meta| meta.len() > LOG_BYTES_MAX) {
            fs::rename(&path, path.with_extension("log.1"))?;
        }
        OpenOptions::new().create(true).append(true).read(true).open(&path)
    };
    open().map_err(|error| {
        Failure::new(format!(
            "its log {} cannot be opened: {error}; check the node's state directory",
            path.display()
        ))
    })
}
