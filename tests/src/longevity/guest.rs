//! The smallest guest (`guest.s`), and the check of what it reported against what its image holds.

use crate::wait;
use anyhow::{Context as _, Result, bail, ensure};
use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SECTOR_BYTES: usize = 512;
/// First sector of the ring of records.
const FIRST: usize = 8;
/// Records in the ring: almost three minutes of writing. A power of two.
const SLOTS: usize = 1024;
/// Where the boot sector holds the image's id.
const ID_OFFSET: usize = 440;
/// The part of an image that the guest uses.
pub(super) const USED_BYTES: usize = (FIRST + SLOTS) * SECTOR_BYTES;
/// The size of an image until it is resized.
const NEW_IMAGE_BYTES: u64 = 16 << 20;

/// The assembled guest.
#[derive(Debug)]
pub(super) struct BootSector(Vec<u8>);

impl BootSector {
    /// Assembles the guest in `dir` with binutils.
    pub(super) fn assemble(dir: &Path) -> Result<BootSector> {
        std::fs::write(dir.join("guest.s"), include_str!("guest.s"))?;
        let script = format!(
            "as --32 --defsym FIRST={FIRST} --defsym SLOTS={SLOTS} --defsym ID_OFFSET={ID_OFFSET} -o guest.o guest.s
             ld -m elf_i386 -Ttext 0x7c00 -o guest.elf guest.o
             objcopy -O binary -j .text guest.elf guest.bin"
        );
        let mut shell = Command::new("sh");
        wait::run(shell.args(["-ec", &script]).current_dir(dir), Duration::from_secs(60))?
            .ok("assembling the guest")?;
        Ok(BootSector(std::fs::read(dir.join("guest.bin"))?))
    }

    /// The first sector of the image with this id.
    pub(super) fn with_id(&self, id: u32) -> Vec<u8> {
        let mut sector = self.0.clone();
        sector[ID_OFFSET..ID_OFFSET + 4].copy_from_slice(&id.to_le_bytes());
        sector
    }
}

/// A line on the guest's serial port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// The guest booted from this image.
    Booted { image: u32 },
    /// The record is durable.
    Synced { image: u32, number: u32 },
    /// The BIOS returned an error for a disk request.
    DiskError,
}

impl Report {
    /// `None` for a line that a power cut interrupted.
    fn parse(line: &str) -> Option<Report> {
        let word = |range| u32::from_str_radix(line.get(range)?, 16).ok();
        let (image, number) = (word(1..9)?, word(9..17)?);
        match (line.get(..1)?, line.len()) {
            ("B", 17) => Some(Report::Booted { image }),
            ("R", 17) => Some(Report::Synced { image, number }),
            ("E", 17) => Some(Report::DiskError),
            _ => None,
        }
    }
}

/// The file to which every QEMU of one VM appends its serial output.
#[derive(Debug)]
pub(super) struct Serial {
    pub(super) path: PathBuf,
    read_bytes: u64,
}

impl Serial {
    pub(super) fn new(path: PathBuf) -> Serial {
        Serial { path, read_bytes: 0 }
    }

    /// The complete lines since the last call.
    pub(super) fn read(&mut self) -> Result<Vec<Report>> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened.with_context(|| format!("opening {}", self.path.display()))?,
        };
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.read_bytes))?;
        file.read_to_end(&mut bytes)?;
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        self.read_bytes += bytes.len() as u64;
        Ok(String::from_utf8_lossy(&bytes).lines().filter_map(Report::parse).collect())
    }
}

/// A disk image, and what guests have synced to it.
#[derive(Debug, Clone)]
pub(super) struct Image {
    pub(super) id: u32,
    pub(super) path: String,
    pub(super) size_bytes: u64,
    /// The newest synced record in each slot; 0 for none.
    synced: Vec<u32>,
    newest: u32,
}

impl Image {
    pub(super) fn new(id: u32, path: String) -> Image {
        Image { id, path, size_bytes: NEW_IMAGE_BYTES, synced: vec![0; SLOTS], newest: 0 }
    }

    /// Notes a record that a guest reported as synced.
    pub(super) fn note(&mut self, number: u32) -> Result<()> {
        ensure!(
            number > self.newest,
            "{}: record {number} was reported after record {}: a guest booted from an image that had lost synced \
             records, resumed from old memory, or ran twice",
            self.path,
            self.newest
        );
        self.newest = number;
        self.synced[number as usize % SLOTS] = number;
        Ok(())
    }

    /// Checks the first [`USED_BYTES`] of the image, which were read after the last [`Image::note`].
    pub(super) fn check(&self, bytes: &[u8]) -> Result<()> {
        let Image { id, path, .. } = self;
        ensure!(bytes.len() == USED_BYTES, "{path} has only {} bytes", bytes.len());
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        ensure!(
            word(ID_OFFSET) == *id,
            "{path} (image {id}) has the boot sector of image {}",
            word(ID_OFFSET)
        );
        for (slot, synced) in self.synced.iter().enumerate() {
            let at = (FIRST + slot) * SECTOR_BYTES;
            let (writer, number) = (word(at), word(at + 4));
            if (writer, number) != (0, 0) && (writer != *id || number as usize % SLOTS != slot) {
                bail!(
                    "{path} (image {id}) holds record {number} of the guest of image {writer} at byte {at}"
                );
            }
            // The guest keeps writing, so the slot may hold a newer record.
            ensure!(
                number >= *synced,
                "{path}: synced record {synced} is missing; byte {at} holds record {number}"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image_with(records: &[(u32, u32)]) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = BootSector::assemble(dir.path()).unwrap().with_id(7);
        assert_eq!(bytes[510..], [0x55, 0xaa]);
        bytes.resize(USED_BYTES, 0);
        for (writer, number) in records {
            let at = (FIRST + *number as usize % SLOTS) * SECTOR_BYTES;
            bytes[at..at + 8].copy_from_slice(&[writer.to_le_bytes(), number.to_le_bytes()].concat());
        }
        bytes
    }

    #[test]
    fn lost_repeated_and_foreign_records_are_found() {
        let mut image = Image::new(7, "a.img".into());
        image.note(1).unwrap();
        image.note(2).unwrap();
        image.check(&image_with(&[(7, 1), (7, 2), (7, 3)])).unwrap();
        image.check(&image_with(&[(7, 1025), (7, 2)])).unwrap();
        assert!(image.check(&image_with(&[(7, 1)])).is_err());
        assert!(image.check(&image_with(&[(7, 1), (7, 2), (8, 3)])).is_err());
        assert!(image.note(2).is_err());
    }

    #[test]
    fn only_complete_lines_are_reports() {
        let dir = tempfile::tempdir().unwrap();
        let mut serial = Serial::new(dir.path().join("serial"));
        assert_eq!(serial.read().unwrap(), []);
        let text = "R0000000700\nB0000000700000009\nR000000070000000A";
        std::fs::write(&serial.path, text).unwrap();
        assert_eq!(serial.read().unwrap(), [Report::Booted { image: 7 }]);
        std::fs::write(&serial.path, format!("{text}\n")).unwrap();
        assert_eq!(serial.read().unwrap(), [Report::Synced { image: 7, number: 10 }]);
    }
}
