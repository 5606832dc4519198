//! The extent lines of a VMDK descriptor. QEMU silently skips those that it does not support, which shifts or shortens the disk,
//! and it reads zeros past the end of a flat extent. A comparison with the source detects neither.

use anyhow::Context;

const SECTOR_BYTES: u64 = 512;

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
