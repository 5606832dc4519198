//! The extent lines of a VMDK descriptor. QEMU silently skips those that it does not support, which shifts or shortens the disk,
//! and it reads zeros past the end of a flat extent. A comparison with the source detects neither.

use anyhow::Context;
use std::io::Read;
use std::path::Path;

const SECTOR_BYTES: u64 = 512;
/// Holds a descriptor, also one that is embedded in a sparse extent.
const TEXT_BYTES_MAX: u64 = 256 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) name: String,
    /// The file is truncated if it is shorter.
    pub(super) bytes_min: u64,
}

/// The extents of the file that begins with `head`. Empty if it is not a descriptor.
pub(super) fn extents(head: &[u8]) -> anyhow::Result<Vec<Extent>> {
    let text = String::from_utf8_lossy(head.split(|byte| *byte == 0).next().unwrap_or_default());
    if !text.contains("createType") {
        return Ok(Vec::new());
    }
    let is_extent =
        |line: &&str| matches!(line.split_whitespace().next(), Some("RW" | "RDONLY" | "NOACCESS"));
    let parsed = |line: &str| {
        parse(line).with_context(|| {
            format!(
                "the extent `{}` is not supported; clone the disk to a plain VMDK in its hypervisor first",
                line.trim()
            )
        })
    };
    text.lines().filter(is_extent).map(parsed).collect()
}

fn head_of(path: &Path) -> Option<Vec<u8>> {
    // Opening a FIFO would block.
    path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let mut head = Vec::new();
    std::fs::File::open(path).ok()?.take(TEXT_BYTES_MAX).read_to_end(&mut head).ok()?;
    Some(head)
}

/// The value of a line such as `key = "value"`.
fn value<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let (name, value) = line.split_once('=')?;
    name.trim().eq_ignore_ascii_case(key).then(|| value.trim().trim_matches('"'))
}

/// A descriptor as QEMU needs it: in UTF-8 without a byte order mark, and without the directories of a Windows host. `None` if the
/// bytes are no descriptor.
fn normalized(bytes: &[u8]) -> Option<String> {
    let bytes = bytes.split(|byte| *byte == 0).next()?;
    let lossy = String::from_utf8_lossy(bytes);
    let label = lossy.lines().find_map(|line| value(line, "encoding"));
    // Some editors convert the text and leave the label.
    let named = label
        .and_then(|label| encoding_rs::Encoding::for_label(label.as_bytes()))
        .filter(|_| str::from_utf8(bytes).is_err());
    let text = named.unwrap_or(encoding_rs::UTF_8).decode(bytes).0;
    let line = |line: &str| match line.split('"').collect::<Vec<_>>()[..] {
        [before, path, after] if before.starts_with("RW") || value(line, "parentFileNameHint").is_some() => {
            format!("{before}\"{}\"{after}\n", path.rsplit('\\').next().unwrap_or(path))
        }
        _ => format!("{line}\n"),
    };
    text.contains("createType").then(|| text.lines().map(line).collect())
}

/// The text that QEMU must read in the place of the descriptor file at `path`, if that differs.
pub(super) fn replacement(path: &Path) -> Option<String> {
    let head = head_of(path).filter(|head| (head.len() as u64) < TEXT_BYTES_MAX)?;
    normalized(&head).filter(|text| !head.starts_with(text.as_bytes()))
}

/// The file name of the parent of the VMDK at `path`.
pub(super) fn parent_of(path: &Path) -> Option<String> {
    let head = head_of(path)?;
    let text = normalized(if head.starts_with(b"KDMV") { head.get(512..)? } else { &head })?;
    Some(text.lines().find_map(|line| value(line, "parentFileNameHint"))?.rsplit('/').next()?.to_owned())
}

/// Parses `RW 2048 FLAT "name" 0`.
fn parse(line: &str) -> Option<Extent> {
    let (before, rest) = line.split_once('"')?;
    let (name, offset) = rest.split_once('"').filter(|(name, _)| !name.is_empty())?;
    let ["RW", sectors, kind] = before.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let sectors: u64 = sectors.parse().ok().filter(|sectors| *sectors > 0)?;
    let end_sector = match kind {
        "FLAT" => sectors.checked_add(offset.split_whitespace().next()?.parse().ok()?)?,
        "VMFS" => sectors,
        "SPARSE" | "VMFSSPARSE" | "SESPARSE" => 0,
        _ => return None,
    };
    Some(Extent { name: name.to_owned(), bytes_min: end_sector.checked_mul(SECTOR_BYTES)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(lines: &str) -> anyhow::Result<Vec<Extent>> {
        extents(format!("version=1\r\ncreateType=\"vmfs\"\r\n{lines}\r\n\0RW after the end").as_bytes())
    }

    #[test]
    fn extents_have_their_names_and_lengths() {
        let found = of("RW 4 FLAT \"a b\" 2\r\n RW 8 VMFS \"c\"\r\nRW 16 SESPARSE \"d\"").unwrap();
        let found = Vec::from_iter(found.iter().map(|extent| (extent.name.as_str(), extent.bytes_min)));
        assert_eq!(found, [("a b", 3072), ("c", 4096), ("d", 0)]);
        assert_eq!(extents(b"KDMV\x01\0createType\nRW 4 ZERO").unwrap(), []);
    }

    #[test]
    fn lines_that_qemu_would_skip_are_refused() {
        for line in ["RW 4 ZERO", "RDONLY 4 FLAT \"a\" 0", "RW 4 VMFSRDM \"a\"", "RW 0 SPARSE \"a\""] {
            assert!(of(line).unwrap_err().to_string().contains(line));
        }
    }
}
