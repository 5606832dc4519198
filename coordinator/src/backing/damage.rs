//! Corruption that the kernel has reported for one mount.
//!
//! Both file systems fail the operation that meets it with `EUCLEAN` or `EBADMSG`. ext4 also records it in its
//! superblock, which covers errors that no caller sees, and those from earlier mounts.

use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// `EXT4_ERR_EFSBADCRC` and `EXT4_ERR_EFSCORRUPTED` in fs/ext4/ext4.h. Other codes, such as that of `EIO`, are not
/// corruption.
const EXT4_CORRUPTION_CODES: [u64; 2] = [4, 5];

/// See the module. It can be read after the unmount.
#[derive(Debug)]
pub struct Damage {
    first: OnceLock<String>,
    /// The mount's directory in `/sys/fs/ext4`; it does not exist for XFS.
    sysfs: Option<PathBuf>,
}

impl Damage {
    pub(super) fn new(device: &Path) -> Damage {
        let device = device.canonicalize().ok();
        let sysfs = device.and_then(|device| Some(Path::new("/sys/fs/ext4").join(device.file_name()?)));
        Damage { first: OnceLock::new(), sysfs }
    }

    /// Takes note of the errno of an operation, or 0.
    pub(crate) fn note(&self, errno: i32) {
        let what = match errno {
            _ if errno == Errno::UCLEAN.raw_os_error() => "corrupt metadata (EUCLEAN)",
            _ if errno == Errno::BADMSG.raw_os_error() => "a bad metadata checksum (EBADMSG)",
            _ => return,
        };
        self.first.get_or_init(|| format!("an operation encountered {what}"));
    }

    /// The first damage that was seen.
    #[must_use]
    pub fn found(&self) -> Option<String> {
        if let Some(first) = self.first.get() {
            return Some(first.clone());
        }
        let recorded = self.recorded_by_ext4()?;
        Some(self.first.get_or_init(|| recorded).clone())
    }

    fn recorded_by_ext4(&self) -> Option<String> {
        let number = |name: &str| -> Option<u64> {
            std::fs::read_to_string(self.sysfs.as_ref()?.join(name)).ok()?.trim().parse().ok()
        };
        // e2fsck resets the count, and leaves the code.
        number("errors_count").filter(|count| *count > 0)?;
        number("last_error_errcode").filter(|code| EXT4_CORRUPTION_CODES.contains(code))?;
        Some(match number("last_error_ino") {
            Some(0) | None => "ext4 has recorded corrupt metadata".to_owned(),
            Some(inode) => format!("ext4 has recorded corrupt metadata in inode {inode}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_counts() {
        let damage = Damage { first: OnceLock::new(), sysfs: None };
        [0, Errno::IO.raw_os_error()].into_iter().for_each(|errno| damage.note(errno));
        assert_eq!(damage.found(), None);
        damage.note(Errno::BADMSG.raw_os_error());
        assert!(damage.found().unwrap().contains("EBADMSG"));
    }

    #[test]
    fn the_record_of_ext4_counts_unless_it_is_an_io_error_or_was_reset() {
        for (count, code, is_damaged) in [("1", "2", false), ("0", "5", false), ("3", "5", true)] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("errors_count"), count).unwrap();
            std::fs::write(dir.path().join("last_error_errcode"), code).unwrap();
            let damage = Damage { first: OnceLock::new(), sysfs: Some(dir.path().into()) };
            assert_eq!(damage.found().is_some(), is_damaged, "{count} {code}");
        }
    }
}
