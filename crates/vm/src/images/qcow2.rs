//! The header of a qcow2 image, as far as it names other files (QEMU, docs/interop/qcow2.txt).
//!
//! QEMU would open these by their names, as its user cannot. What the header says is only as good as who made the image,
//! so `qemu::disk` decides what may be opened.

use super::Format;
use std::io::Read;
use std::path::{Path, PathBuf};

/// First bytes of an image.
pub(crate) const MAGIC: [u8; 4] = *b"QFI\xfb";
/// So much of an image holds all that is read here: the names stand in its first cluster, right behind the header.
pub(crate) const HEADER_BYTES: u64 = 64 << 10;
/// Longest name of a base.
const NAME_BYTES_MAX: usize = 1023;
/// Length of the header of version 2, which does not tell it.
const VERSION_2_BYTES: usize = 72;
/// Bit of the incompatible features: the guest's data are in another file.
const DATA_FILE: u64 = 1 << 2;
/// Type of the extension that names the format of the base.
const BASE_FORMAT: u32 = 0xe279_2aca;

/// What an image is based on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base {
    /// As the header has it: a path, relative to the image's directory if it does not begin with a slash.
    pub(crate) name: String,
    pub(crate) format: Format,
}

/// Reads the header; `None` for an image that stands alone.
///
/// # Errors
/// What is wrong, as the end of a sentence about the image.
pub(crate) fn base(header: &[u8]) -> Result<Option<Base>, String> {
    let cut = || "has a truncated header".to_owned();
    let number = |at: usize| -> Result<u32, String> {
        let bytes = header.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map(u32::from_be_bytes).ok_or_else(cut)
    };
    let long = |at: usize| Ok::<_, String>(u64::from(number(at)?) << 32 | u64::from(number(at + 4)?));
    let length = |at: usize| Ok::<_, String>(usize::try_from(number(at)?).unwrap_or(usize::MAX));
    let mut at = VERSION_2_BYTES;
    if number(4)? > 2 {
        if long(VERSION_2_BYTES)? & DATA_FILE != 0 {
            return Err("keeps its data in another file (data_file), which is not supported".into());
        }
        at = length(100)?;
    }
    let (name_at, name_bytes) = (usize::try_from(long(8)?).unwrap_or(usize::MAX), length(16)?);
    if name_at == 0 {
        return Ok(None);
    }
    let name = name_at.checked_add(name_bytes.min(NAME_BYTES_MAX)).and_then(|end| header.get(name_at..end));
    let name = String::from_utf8_lossy(name.ok_or_else(cut)?).into_owned();
    while at < name_at {
        let (kind, bytes) = (number(at)?, length(at + 4)?);
        let text = (at + 8).checked_add(bytes).and_then(|end| header.get(at + 8..end)).ok_or_else(cut)?;
        match (kind, text) {
            (0, _) => break,
            (BASE_FORMAT, b"raw") => return Ok(Some(Base { name, format: Format::Raw })),
            (BASE_FORMAT, b"qcow2") => return Ok(Some(Base { name, format: Format::Qcow2 })),
            (BASE_FORMAT, other) => {
                let other = String::from_utf8_lossy(other);
                return Err(format!(
                    "is based on {name} in the format {other}; only raw and qcow2 are supported"
                ));
            }
            _ => at += 8 + bytes.next_multiple_of(8),
        }
    }
    Err(format!(
        "is based on {name} but does not record its format; set it with qemu-img rebase -u -b {name} -F raw|qcow2 IMAGE"
    ))
}

/// The backing file of the file at `path`, if that is a qcow2 image with one.
pub(crate) fn backing_file(path: &Path) -> Option<PathBuf> {
    let mut header = Vec::new();
    std::fs::File::open(path).ok()?.take(HEADER_BYTES).read_to_end(&mut header).ok()?;
    let base = header.starts_with(&MAGIC).then(|| base(&header))?.ok()??;
    Some(path.parent()?.join(base.name))
}

/// A header as qemu-img writes it, without the program.
#[cfg(test)]
pub(crate) fn header(name: &str, format: Option<&str>, features: u64) -> Vec<u8> {
    let mut bytes = vec![0; 104];
    bytes[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    bytes[72..80].copy_from_slice(&features.to_be_bytes());
    bytes[100..104].copy_from_slice(&104_u32.to_be_bytes());
    // An extension that nobody here knows.
    bytes.extend([0x68, 0x03, 0xf8, 0x57, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0]);
    if let Some(format) = format {
        bytes.extend(BASE_FORMAT.to_be_bytes());
        bytes.extend(u32::try_from(format.len()).unwrap().to_be_bytes());
        bytes.extend(format.as_bytes());
        bytes.resize(bytes.len().next_multiple_of(8), 0);
    }
    bytes.extend([0; 8]);
    if !name.is_empty() {
        let at = u64::try_from(bytes.len()).unwrap();
        bytes[8..16].copy_from_slice(&at.to_be_bytes());
        bytes[16..20].copy_from_slice(&u32::try_from(name.len()).unwrap().to_be_bytes());
        bytes.extend(name.as_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::sh;

    #[test]
    fn a_base_is_named_with_its_format() {
        assert_eq!(base(&header("", None, 0)), Ok(None));
        let raw = base(&header("a.img", Some("raw"), 0)).unwrap().unwrap();
        assert_eq!(raw, Base { name: "a.img".into(), format: Format::Raw });
        let qcow2 = base(&header("/b", Some("qcow2"), 0)).unwrap().unwrap();
        assert_eq!(qcow2, Base { name: "/b".into(), format: Format::Qcow2 });
    }

    #[test]
    fn what_would_have_to_be_guessed_is_refused() {
        for (bytes, text) in [
            (header("a.img", None, 0), "rebase"),
            (header("a.img", Some("vmdk"), 0), "vmdk"),
            (header("", None, DATA_FILE), "data_file"),
        ] {
            let error = base(&bytes).unwrap_err();
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn a_header_that_is_cut_or_changed_never_panics() {
        let whole = header("a.img", Some("qcow2"), 0);
        for end in 0..whole.len() {
            let _ = base(&whole[..end]);
            let mut changed = whole.clone();
            changed[end] = 0xff;
            let _ = base(&changed);
        }
    }

    #[test]
    fn headers_of_qemu_are_read() {
        csv_test_support::unless_installed("qemu-img");
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        sh("qemu-img", &["create", "-q", "-f", "raw", &path("base"), "1M"]);
        for compat in ["compat=0.10", "compat=1.1"] {
            let (alone, based) = (path("alone"), path("based"));
            sh("qemu-img", &["create", "-q", "-f", "qcow2", "-o", compat, &alone, "1M"]);
            sh("qemu-img", &["create", "-q", "-f", "qcow2", "-o", compat, "-b", "base", "-F", "raw", &based]);
            assert_eq!(base(&std::fs::read(&alone).unwrap()), Ok(None));
            let found = base(&std::fs::read(&based).unwrap()).unwrap().unwrap();
            assert_eq!(found, Base { name: "base".into(), format: Format::Raw });
        }
    }
}
