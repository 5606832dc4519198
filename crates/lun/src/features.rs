//! Recognises a kernel or tool that is too old for a file system. Their error codes are the same as for damage.

use crate::probe::parse_superblock;
use crate::{ALIGN_BYTES, AlignedBuf, Lun, LunOptions};
use csv_ondisk::FsKind;
use csv_types::LunOffset;
use std::path::Path;

/// `XFS_SB_FEAT_INCOMPAT_*` in fs/xfs/libxfs/xfs_format.h.
const XFS_INCOMPAT_NAMES: [(u32, &str); 4] = [
    (6, "exchange (Linux 6.10)"),
    (7, "parent (Linux 6.10)"),
    (8, "metadir (Linux 6.13)"),
    (9, "zoned (Linux 6.15)"),
];

/// The kernel has refused a file system with features that not every supported kernel has.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node's kernel is too old for the file system, which uses {features}; upgrade the kernel, or use a node that has \
     a newer one"
)]
pub struct KernelTooOld {
    features: String,
}

impl KernelTooOld {
    /// Explains a mount that failed with `EINVAL`. A superblock with a wrong checksum causes another errno.
    #[must_use]
    pub fn find(device: &Path, fs: FsKind) -> Option<KernelTooOld> {
        let lun = Lun::open(device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
        let mut head = AlignedBuf::new(ALIGN_BYTES);
        lun.read_at(&mut head, ALIGN_BYTES, LunOffset(0)).ok()?;
        parse_superblock(&head).filter(|found| found.kind == fs)?;
        let names = newer_than_linux_6_6(&head, fs)?;
        (!names.is_empty()).then(|| KernelTooOld { features: names.join(", ") })
    }
}

fn newer_than_linux_6_6(head: &[u8], fs: FsKind) -> Option<Vec<String>> {
    // For each field of the superblock: its name, its offset, the number of bits that Linux 6.6 defines, and later names.
    let fields = match fs {
        FsKind::Xfs => [("incompat", 216, 6, &XFS_INCOMPAT_NAMES[..]), ("ro_compat", 212, 4, &[])],
        FsKind::Ext4 => [("incompat", 0x460, 18, &[][..]), ("ro_compat", 0x464, 17, &[])],
    };
    let mut found = Vec::new();
    for (field, offset, old_bits, names) in fields {
        let bytes = *head.get(offset..)?.first_chunk()?;
        let flags = if fs == FsKind::Xfs { u32::from_be_bytes(bytes) } else { u32::from_le_bytes(bytes) };
        for bit in (old_bits..u32::BITS).filter(|bit| flags & (1 << bit) != 0) {
            let name = names.iter().find(|(known, _)| *known == bit).map(|(_, name)| (*name).to_owned());
            found.push(name.unwrap_or_else(|| format!("{field} feature {:#x}", 1_u32 << bit)));
        }
    }
    Some(found)
}

/// A checker has refused a file system before it examined or changed anything.
#[derive(Debug, thiserror::Error)]
#[error(
    "{program} on this node is too old for the features of the file system; nothing was checked or changed. Upgrade \
     {package}, or use a node that has a newer version"
)]
pub struct ToolTooOld {
    program: &'static str,
    package: &'static str,
}

impl ToolTooOld {
    /// Reads the output of a checker that has failed in the C locale. Its version would not do, because distributions
    /// backport features, and later features are unknown here.
    pub(crate) fn find(fs: FsKind, output: &str) -> Option<ToolTooOld> {
        let (program, package, refusal) = match fs {
            FsKind::Ext4 => ("e2fsck", "e2fsprogs", "e2fsck: Get a newer version of e2fsck!"),
            FsKind::Xfs => ("xfs_repair", "xfsprogs", "Using a more recent xfs_repair is recommended."),
        };
        output.lines().any(|line| line.ends_with(refusal)).then_some(ToolTooOld { program, package })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::correct_ext4;
    use crate::fsck::{Fsck, FsckError};
    use crate::testutil::{lun_file, run};
    use std::time::Duration;

    #[test]
    fn an_unknown_feature_is_not_reported_as_damage() {
        let xfs = ("xfs_db", &["-x", "-c", "sb 0", "-c", "write -d features_incompat 0x4000008b"][..]);
        let ext4 = ("debugfs", &["-w", "-R", "feature FEATURE_I30"][..]);
        for (fs, (editor, edit), features) in [
            (FsKind::Xfs, xfs, "parent (Linux 6.10), incompat feature 0x40000000"),
            (FsKind::Ext4, ext4, "incompat feature 0x40000000"),
        ] {
            let (file, transcript) = (lun_file(320 << 20), tempfile::tempfile().unwrap());
            run(&format!("mkfs.{}", fs.as_str()), &["-q"], file.path());
            run(editor, edit, file.path());
            assert_eq!(KernelTooOld::find(file.path(), fs).unwrap().features, features);
            let fsck = Fsck { device: file.path(), fs, transcript: &transcript, supervisor: None };
            for error in [fsck.is_clean().unwrap_err(), fsck.repair(true, &mut || ()).unwrap_err()] {
                assert!(matches!(error, FsckError::ToolTooOld(_)), "{fs}: {error}");
            }
            if fs == FsKind::Ext4 {
                let error = correct_ext4(file.path(), Duration::from_secs(60)).unwrap_err();
                assert!(error.downcast::<ToolTooOld>().is_ok());
            }
        }
    }
}
