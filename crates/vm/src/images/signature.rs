//! Recognizes the images of other hypervisors by their signatures.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

const SECTOR_BYTES: u64 = 512;
/// Begins a dynamic VHD, and the last sector of every VHD.
const VHD_COOKIE: &[u8] = b"conectix";
/// Offset and bytes in the first sector, with the name of the format for people and for qemu-img.
const SIGNATURES: [(usize, &[u8], (&str, &str)); 7] = [
    (0, b"vhdxfile", ("VHDX", "vhdx")),
    (0, b"KDMV", ("VMDK", "vmdk")),
    (0, b"COWD", ("VMDK", "vmdk")),
    (0, b"# Disk DescriptorFile", ("VMDK", "vmdk")),
    (0, VHD_COOKIE, ("VHD", "vpc")),
    (0x40, b"\x7f\x10\xda\xbe", ("VDI", "vdi")),
    (0, b"QED\0", ("QED", "qed")),
];

/// The name of the format for people, and for qemu-img.
pub(crate) fn recognize(file: &mut File) -> io::Result<Option<(&'static str, &'static str)>> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut sector = |at| {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(at))?;
        file.by_ref().take(SECTOR_BYTES).read_to_end(&mut bytes).map(|_| bytes)
    };
    let (first, last) = (sector(0)?, sector(length.saturating_sub(SECTOR_BYTES))?);
    let has = |bytes: &[u8], at: usize, magic| bytes.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let header = SIGNATURES.into_iter().find(|(at, magic, _)| has(&first, *at, magic));
    // Virtual PC before 2004 wrote a footer of 511 bytes.
    let footer = has(&last, 0, VHD_COOKIE) || has(&last, 1, VHD_COOKIE);
    Ok(header.map(|(.., format)| format).or(footer.then_some(("VHD", "vpc"))))
}
