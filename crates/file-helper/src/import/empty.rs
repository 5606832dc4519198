//! Creates an empty image.

use super::{Location, Partial};
use anyhow::{Context, ensure};
use csv_types::FS_BLOCK_BYTES;
use std::path::Path;

/// The image gets its name when it is complete. `show` gets the progress in percent, and aborts with an error.
pub fn create(
    target: &Location,
    bytes: u64,
    sparse: bool,
    show: impl Fn(u8) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    ensure!(bytes > 0 && bytes.is_multiple_of(FS_BLOCK_BYTES), "the size must be a multiple of 4K");
    let partial = Partial::create(target)?;
    if target.name.ends_with(".qcow2") {
        format_qcow2(&partial.path(), bytes, sparse)?;
    } else if sparse {
        partial.file().set_len(bytes)?;
    } else {
        crate::bulk::allocate(partial.file(), bytes, show)?;
    }
    partial.file().sync_all()?;
    partial.publish()
}

fn format_qcow2(path: &Path, bytes: u64, sparse: bool) -> anyhow::Result<()> {
    let allocation = if sparse { "preallocation=off" } else { "preallocation=falloc" };
    let output = std::process::Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-o", allocation])
        .arg(path)
        .arg(bytes.to_string())
        .output()
        .context("cannot run qemu-img, which creates qcow2 images; install the package qemu-utils")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bulk::PIECE_BYTES;
    use std::io::ErrorKind;
    use std::os::unix::fs::MetadataExt as _;

    fn create_at(
        path: &Path,
        bytes: u64,
        sparse: bool,
        show: impl Fn(u8) -> std::io::Result<()>,
    ) -> anyhow::Result<()> {
        create(&Location::anywhere(Path::new("/none"), path)?, bytes, sparse, show)
    }

    #[test]
    fn a_name_that_ends_in_qcow2_gets_that_format() {
        csv_test_support::unless_installed("qemu-img");
        let (dir, bytes) = (tempfile::tempdir().unwrap(), 4 * PIECE_BYTES);
        for sparse in [false, true] {
            let path = dir.path().join(format!("{sparse}.qcow2"));
            create_at(&path, bytes, sparse, |_| Ok(())).unwrap();
            let image = std::fs::read(&path).unwrap();
            assert!(image.starts_with(b"QFI\xfb") && image[24..32] == bytes.to_be_bytes());
            assert_eq!(path.metadata().unwrap().blocks() * 512 < bytes, sparse);
        }
    }

    #[test]
    fn an_image_has_all_of_its_space_unless_asked_and_replaces_nothing() {
        let (dir, bytes) = (tempfile::tempdir().unwrap(), PIECE_BYTES + 4096);
        for sparse in [false, true] {
            let path = dir.path().join(sparse.to_string());
            create_at(&path, bytes, sparse, |_| Ok(())).unwrap();
            assert!(create_at(&path, 4096, sparse, |_| Ok(())).is_err());
            let meta = path.metadata().unwrap();
            assert_eq!((meta.len(), meta.blocks() * 512 < bytes), (bytes, sparse));
        }
        assert!(create_at(&dir.path().join("odd"), 1000, false, |_| Ok(())).is_err());
        assert!(
            create_at(&dir.path().join("cut"), bytes, false, |_| Err(ErrorKind::BrokenPipe.into())).is_err()
        );
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
