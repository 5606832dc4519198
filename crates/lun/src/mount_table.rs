//! The mounts of a process, from its mountinfo (proc_pid_mountinfo(5)). No mounted file system is accessed, so a hung one
//! does no harm.
//!
//! procfs parses the lines. Its reader for the whole file fails if any path is not UTF-8, and it does not decode escapes.

pub use procfs::process::MountInfo;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// The mounts of this process.
///
/// # Errors
/// As [`read`].
pub fn own() -> io::Result<Vec<MountInfo>> {
    read("/proc/self/mountinfo")
}

/// The mounts in a mountinfo file.
///
/// # Errors
/// The file cannot be read.
pub fn read(mountinfo: impl AsRef<Path>) -> io::Result<Vec<MountInfo>> {
    Ok(std::fs::read(mountinfo)?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Parses one line. `mount_point` is the exact path, and so is `mount_source` if it is UTF-8. The other fields have octal
/// escapes, also for non-ASCII bytes.
#[must_use]
pub fn parse(line: &[u8]) -> Option<MountInfo> {
    let mut ascii = String::with_capacity(line.len());
    for &byte in line {
        match byte.is_ascii() {
            true => ascii.push(char::from(byte)),
            false => ascii.push_str(&format!("\\{byte:03o}")),
        }
    }
    let mut mount = MountInfo::from_line(&ascii).ok()?;
    mount.mount_point = unescape(mount.mount_point.as_os_str().as_bytes()).into();
    mount.mount_source =
        mount.mount_source.map(|source| unescape(source.as_bytes()).into_string().unwrap_or(source));
    Some(mount)
}

/// The name of the cluster volume that is mounted there, if it is one.
#[must_use]
pub fn volume_name(mount: &MountInfo) -> Option<&str> {
    mount.mount_source.as_deref()?.strip_prefix("csvfs:").filter(|_| mount.fs_type.ends_with(".csvfs"))
}

fn unescape(mut text: &[u8]) -> OsString {
    let octal = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok();
    let mut bytes = Vec::with_capacity(text.len());
    while let [first, rest @ ..] = text {
        let escaped = rest.get(..3).filter(|_| *first == b'\\').and_then(octal);
        bytes.push(escaped.unwrap_or(*first));
        text = &rest[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_exact() {
        let mount =
            parse(b"90 22 7:3 / /a\\040b\\011\\012\\134040\xff\xc3\xa4 rw shared:1 - xfs /dev/\xfe rw")
                .unwrap();
        assert_eq!(mount.mount_point.as_os_str().as_bytes(), b"/a b\t\n\\040\xff\xc3\xa4");
        assert_eq!((mount.majmin.as_str(), mount.fs_type.as_str()), ("7:3", "xfs"));
        assert!(parse(b"").is_none() && parse(b"90 22 7:3").is_none());
    }

    #[test]
    fn volumes_are_recognized_by_type_and_source() {
        let name = |end: &str| {
            volume_name(&parse(format!("1 2 0:5 / /v rw - {end} rw").as_bytes()).unwrap()).map(str::to_owned)
        };
        assert_eq!(name("fuse.csvfs csvfs:V").as_deref(), Some("V"));
        assert_eq!(name("fuseblk.csvfs csvfs:V").as_deref(), Some("V"));
        assert_eq!(name("fuse.csvfs csvfs:Daten_ä\\0402").as_deref(), Some("Daten_ä 2"));
        assert_eq!((name("nfs csvfs:V"), name("tmpfs ")), (None, None));
    }

    #[test]
    fn this_process_has_proc_mounted() {
        assert!(own().unwrap().iter().any(|mount| mount.mount_point == Path::new("/proc")));
    }
}
