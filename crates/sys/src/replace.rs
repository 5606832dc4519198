//! Replaces a file as a whole: a reader sees the old contents or the new, whatever happens to the writer.
//!
//! The new contents are written to `NAME.part`. The name is fixed, so that writers that are killed leave at most one file behind.
//! A file must therefore have one writer at a time.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file that everybody may read.
pub const PUBLIC: u32 = 0o644;

/// For a file that need not survive a crash of the host.
pub fn atomically(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    replace(path, bytes.as_ref(), mode, false)
}

/// The new contents are on stable storage when this returns.
pub fn durably(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    replace(path, bytes.as_ref(), mode, true)
}

fn replace(path: &Path, bytes: &[u8], mode: u32, is_durable: bool) -> io::Result<()> {
    let mut name = path.file_name().ok_or(ErrorKind::InvalidInput)?.to_owned();
    name.push(".part");
    let directory = path.parent().filter(|parent| parent != &Path::new("")).unwrap_or(Path::new("."));
    // If a leftover cannot be removed, the creation reports it.
    let _absent = fs::remove_file(directory.join(&name));
    let mut builder = tempfile::Builder::new();
    builder.prefix(&name).rand_bytes(0).permissions(Permissions::from_mode(mode));
    let mut part = builder.tempfile_in(directory)?;
    part.as_file_mut().write_all(bytes)?;
    if is_durable {
        part.as_file().sync_all()?;
    }
    part.persist(path)?;
    if is_durable { File::open(directory)?.sync_all() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_gives_the_new_file_neither_its_contents_nor_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        atomically(&path, "old", PUBLIC).unwrap();
        atomically(&dir.path().join("key.pem.part"), "half of something", PUBLIC).unwrap();
        durably(&path, "new", PRIVATE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_failure_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        assert!(durably(&dir.path().join("a"), "new", PUBLIC).is_err());
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
