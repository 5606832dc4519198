//! Creates a file from another one, where a clone is not possible. The new file gets its name only when it is complete.

use super::volume::{At, Volume, VolumePath, entry_metadata, open_beneath};
use super::{IO_BYTES, Result};
use crate::bulk::{self, Batch};
use csv_api_client::model::Problem;
use csv_layout::UNIT_BYTES;
use csv_lun::BufPool;
use csv_types::ByteRange;
use csv_vm::attributes::Attributes;
use csv_vm::files::DEFINITION_BYTES_MAX;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, OFlags, RenameFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;

/// Detects a write to a file while it is being read. A volume reports the writes of all nodes in its size and modification time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Version(u64, std::time::SystemTime);

impl Version {
    pub(crate) fn of(file: &File) -> io::Result<Version> {
        let metadata = file.metadata()?;
        Ok(Version(metadata.len(), metadata.modified()?))
    }

    pub(crate) fn check(&self, file: &File) -> io::Result<()> {
        let why = "the source was written while it was being copied; stop what writes it, or copy it from a snapshot";
        if Version::of(file)? == *self { Ok(()) } else { Err(io::Error::other(why)) }
    }
}

/// Copies a regular file with its holes and its attributes. `report` gets each new percentage.
pub(super) fn file(
    (from, source): (&Volume, &VolumePath),
    to: &Volume,
    path: &VolumePath,
    report: impl Fn(u64) -> io::Result<()>,
) -> Result<()> {
    let content = from.content(source).map_err(|problem| Problem {
        next: "Only a regular file can be copied to another volume, or on one without snapshots.".to_owned(),
        ..problem
    })?;
    let original = content.into_inner();
    let version @ Version(size, _) = Version::of(&original).at(source)?;
    let mut reported = 0;
    let copied = |end: u64, _| {
        let percent = end / size.div_ceil(100);
        if std::mem::replace(&mut reported, percent) == percent { Ok(()) } else { report(percent) }
    };
    create(to, path, &original, |copy| {
        data(&original, copy, (size, bulk::BATCH_BYTES), copied).and_then(|()| version.check(&original))
    })
}

/// Copies all but the holes, in batches of about `batch_bytes`. `copied` gets the end and the length of each batch.
pub(super) fn data(
    original: &File,
    copy: &File,
    (size, batch_bytes): (u64, u64),
    mut copied: impl FnMut(u64, u64) -> io::Result<()>,
) -> io::Result<()> {
    copy.set_len(size)?;
    let buffers = BufPool::new();
    let mut write = |batch: Batch| {
        batch.write(copy, |index| {
            let piece = batch.pieces()[index];
            let mut buffer = buffers.get(bulk::length(piece));
            original.read_exact_at(&mut buffer, piece.start)?;
            copy.write_all_at(&buffer, piece.start)
        })?;
        batch.pieces().last().map_or(Ok(()), |last| copied(last.end, batch.bytes()))
    };
    let (mut batch, mut at) = (Batch::default(), 0);
    while let Some(start) = next_data(original, at)?.filter(|start| *start < size) {
        let end = rustix::fs::seek(original, SeekFrom::Hole(start))?.min(size);
        for piece in bulk::pieces(ByteRange::new(start, end)) {
            batch.add(piece);
            if batch.is_full(batch_bytes) {
                write(std::mem::take(&mut batch))?;
            }
        }
        at = end.max(start + 1);
    }
    write(batch)
}

pub(crate) fn next_data(file: &File, from: u64) -> io::Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(from)) {
        Err(Errno::NXIO) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// The space that the file's data takes if it is written as a guest's disk, in whole allocation units.
pub(super) fn bytes_in_units(file: &File) -> io::Result<u64> {
    let (mut bytes, mut end) = (0, 0);
    while let Some(start) = next_data(file, end)? {
        // A running guest may have discarded the data meanwhile.
        end = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1).next_multiple_of(UNIT_BYTES);
        bytes += end - start / UNIT_BYTES * UNIT_BYTES;
    }
    Ok(bytes)
}

/// Writes a copy of a libvirt guest's definition, as `edit` changes it.
pub(super) fn definition(
    (from, source): (&Volume, &VolumePath),
    volume: &Volume,
    path: &VolumePath,
    edit: impl FnOnce(&str) -> std::result::Result<String, String>,
) -> Result<()> {
    let (original, mut text) = (from.content(source)?.into_inner(), String::new());
    (&original).take(DEFINITION_BYTES_MAX).read_to_string(&mut text).at(source)?;
    let text = edit(&text).map_err(Problem::conflict)?;
    create(volume, path, &original, |mut copy| copy.write_all(text.as_bytes()))
}

/// Edits a definition that nothing uses yet.
pub(super) fn rewrite(
    path: &Path,
    edit: impl FnOnce(&str) -> std::result::Result<String, String>,
) -> Result<()> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let (file, mut text) = (
        File::from(rustix::fs::open(path, flags, rustix::fs::Mode::empty()).at(path.display())?),
        String::new(),
    );
    (&file).take(DEFINITION_BYTES_MAX).read_to_string(&mut text).at(path.display())?;
    let text = edit(&text).map_err(Problem::conflict)?;
    file.set_len(0)
        .and_then(|()| file.write_all_at(text.as_bytes(), 0))
        .and_then(|()| file.sync_all())
        .at(path.display())
}

/// Compares two files in these offsets and lengths, or everywhere. What is a hole in both is not read.
pub(super) fn differ([a, b]: &[PathBuf; 2], ranges: Option<Vec<(u64, u64)>>) -> io::Result<bool> {
    let (a, b) = (File::open(a)?, File::open(b)?);
    let size = a.metadata()?.len();
    if size != b.metadata()?.len() {
        return Ok(true);
    }
    let (mut ours, mut theirs) = (vec![0; IO_BYTES], vec![0; IO_BYTES]);
    for (mut at, len) in ranges.unwrap_or_else(|| vec![(0, size)]) {
        let end = size.min(at + len);
        while let Some(start) =
            [next_data(&a, at)?, next_data(&b, at)?].into_iter().flatten().min().filter(|start| *start < end)
        {
            let len = usize::try_from(end - start).unwrap_or(IO_BYTES).min(IO_BYTES);
            a.read_exact_at(&mut ours[..len], start)?;
            b.read_exact_at(&mut theirs[..len], start)?;
            if ours[..len] != theirs[..len] {
                return Ok(true);
            }
            at = start + len as u64;
        }
    }
    Ok(false)
}

/// Shares the blocks of a file of the same volume, where that is possible.
pub(super) fn within(volume: &Volume, mut original: &File, path: &VolumePath) -> Result<()> {
    create(volume, path, original, |mut copy| io::copy(&mut original, &mut copy).map(drop))
}

fn create(
    volume: &Volume,
    path: &VolumePath,
    original: &File,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> Result<()> {
    let (parent, name) = volume.parent(path)?;
    if entry_metadata(&parent, name).at(path)?.is_some() {
        return Err(Errno::EXIST).at(path);
    }
    // An operation finds the partial file of its own temporary name. Other names may be in use by several writers.
    let part = if name.starts_with(".csv-") {
        crate::import::partial_name(name)
    } else {
        format!(".csv-copy-{}", uuid::Uuid::new_v4().simple())
    };
    let copy = open_beneath(&parent, &part, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY).at(path)?;
    let complete = || {
        fill(&copy)?;
        Attributes::of(original)?.apply(&copy)?;
        copy.sync_all()?;
        rustix::fs::renameat_with(&parent, &part, &parent, name, RenameFlags::NOREPLACE)?;
        parent.sync_all()
    };
    complete().inspect_err(|_| _ = rustix::fs::unlinkat(&parent, &part, AtFlags::empty())).at(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    #[test]
    fn a_source_that_is_written_meanwhile_is_not_copied() {
        let (dir, volume) = super::super::tests::volume();
        let source = File::create(dir.path().join("a")).unwrap();
        source
            .write_all_at(&vec![1; 3 * IO_BYTES], 0)
            .and_then(|()| source.set_modified(std::time::UNIX_EPOCH))
            .unwrap();
        let [from, to] = ["a", "b"].map(|name| VolumePath::parse(name).unwrap());
        let refusal = file((&volume, &from), &volume, &to, |_| source.write_all_at(&[2], 0)).unwrap_err();
        assert!(refusal.detail.contains("was written while"), "{refusal}");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn each_unit_with_data_counts_once() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1 << 30).unwrap();
        for offset in [0, UNIT_BYTES / 2, 10 * UNIT_BYTES - 1, 500 * UNIT_BYTES + 8192] {
            file.write_all_at(b"ab", offset).unwrap();
        }
        assert_eq!(bytes_in_units(&file).unwrap(), 4 * UNIT_BYTES);
    }

    #[test]
    fn a_copy_keeps_holes_and_mode_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume { root: File::open(dir.path()).unwrap(), mount_point: dir.path().into() };
        let original = File::create(dir.path().join("a")).unwrap();
        original.write_all_at(&vec![7; IO_BYTES + 5], 8 << 20).unwrap();
        original.set_len(32 << 20).unwrap();
        original.set_permissions(PermissionsExt::from_mode(0o4640)).unwrap();
        let [a, b] = ["a", "b"].map(|name| VolumePath::parse(name).unwrap());
        file((&volume, &a), &volume, &b, |_| Ok(())).unwrap();
        let [before, after] = ["a", "b"].map(|name| std::fs::read(dir.path().join(name)).unwrap());
        let metadata = dir.path().join("b").metadata().unwrap();
        assert!(before == after && metadata.blocks() * 512 < 4 << 20);
        assert_eq!(metadata.mode() & 0o7777, 0o4640);
        assert_eq!(file((&volume, &a), &volume, &b, |_| Ok(())).unwrap_err().status(), 409);
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
