//! Images of other hypervisors, which would run as raw disks with their own metadata as content.
//!
//! A signature only ever leads to a refusal, never to opening the image in that format: a guest can write one into its raw disk.

use super::disk::{Disk, Format};
use csv_resource_api::api::Failure;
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

/// Refuses such an image, unless the disk has `format=raw`. May hang with its storage.
pub(crate) fn refuse(disk: &Disk) -> Result<(), Failure> {
    if disk.format != Format::Raw || disk.format_given {
        return Ok(());
    }
    let path = disk.path.display();
    let found = File::open(&disk.path).and_then(|mut file| recognize(&mut file));
    let found = found.map_err(|error| Failure::new(format!("the image {path} cannot be read: {error}")))?;
    let Some((name, driver)) = found else { return Ok(()) };
    Err(Failure::Config(format!(
        "the image {path} is in the format {name}, which is not supported; convert it with `csvctl \
         disk import --format {driver} {path} NEW.img` and use the new file, or set format=raw to present \
         the file to the guest as it is"
    )))
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::sh;

    #[test]
    fn images_of_other_hypervisors_are_refused_unless_raw_is_given() {
        csv_test_support::unless_installed("qemu-img");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.img").display().to_string();
        let check = |options: &str| refuse(&Disk::parse("disk", &format!("{path}{options}")).unwrap());
        for (driver, option) in [
            ("vhdx", "subformat=dynamic"),
            ("vmdk", "subformat=monolithicSparse"),
            ("vmdk", "subformat=monolithicFlat"),
            ("vpc", "subformat=dynamic"),
            ("vpc", "subformat=fixed"),
            ("vdi", "static=off"),
        ] {
            sh("qemu-img", &["create", "-q", "-f", driver, "-o", option, &path, "4M"]);
            let error = check("").unwrap_err().to_string();
            assert!(error.contains(&format!("csvctl disk import --format {driver} ")), "{option}: {error}");
            assert_eq!(check(",format=raw"), Ok(()));
        }
        std::fs::write(&path, b"raw").unwrap();
        assert_eq!(check(""), Ok(()));
    }
}
