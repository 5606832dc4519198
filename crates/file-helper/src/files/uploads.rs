//! Resumable uploads. All their state is on the volume, so any node can continue one.
//!
//! An upload is the file `.csv-uploads/ID`, with a [`Record`] in an extended attribute. The record advances only after fsync: after a
//! crash, the size of a file proves nothing about its content. If the crash loses the newest record, the client sends more again.
//! A cluster-wide flock admits one writer. The last step is a rename that replaces nothing.

use super::volume::{
    At, UPLOADS_DIR, Volume, VolumePath, entry_metadata, if_exists, modified_unix_ms, open_beneath, path_of,
};
use super::{IO_BYTES, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{NewUpload, Problem, Upload};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;
use uuid::Uuid;

/// The name ends with the version of the format.
const RECORD_ATTRIBUTE: &str = "user.csv-upload.1";
const RECORD_BYTES_MAX: usize = 4096;
const SOURCE_BYTES_MAX: usize = 200;
const UPLOADS_MAX: usize = 100;
/// A long request records its progress at this interval.
const CHECKPOINT_BYTES: u64 = 256 << 20;
/// The writer of an aborted request keeps the lock until it has synced its data.
const LOCK_TRIES: u32 = 100;
const LOCK_RETRY: Duration = Duration::from_millis(100);
const THE_UPLOAD: &str = "the upload";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    upload: NewUpload,
    durable_bytes: u64,
}

/// An unfinished upload.
struct Partial {
    id: String,
    file: File,
    record: Record,
}

impl Partial {
    fn open(directory: &File, id: &str, flags: OFlags) -> Result<Option<Partial>> {
        if Uuid::try_parse(id).is_err() {
            return Ok(None);
        }
        let Some(file) = if_exists(open_beneath(directory, id, flags)).at(THE_UPLOAD)? else {
            return Ok(None);
        };
        Ok(Some(Partial { id: id.to_owned(), record: read_record(&file)?, file }))
    }

    fn locked(directory: &File, id: &str) -> Result<Option<Partial>> {
        let Some(mut partial) = Partial::open(directory, id, OFlags::WRONLY)? else { return Ok(None) };
        lock(&partial.file)?;
        // The previous holder of the lock may have advanced, completed or discarded it.
        partial.record = read_record(&partial.file)?;
        Ok(entry_metadata(directory, id).at(THE_UPLOAD)?.map(|_| partial))
    }

    fn checkpoint(&mut self, written_bytes: u64) -> io::Result<()> {
        self.file.sync_all()?;
        self.record.durable_bytes = written_bytes;
        let record = serde_json::to_vec(&self.record)?;
        Ok(rustix::fs::fsetxattr(&self.file, RECORD_ATTRIBUTE, &record, XattrFlags::empty())?)
    }

    /// Writes until `data` ends. A failed write or sync leaves the record at the last checkpoint.
    fn receive(&mut self, mut data: impl Read, path: &VolumePath) -> Result<()> {
        let (mut offset, size_bytes) = (self.record.durable_bytes, self.record.upload.size_bytes);
        let mut buffer = csv_lun::AlignedBuf::new(IO_BYTES);
        loop {
            // Only the first write after a resume is unaligned.
            let wanted = IO_BYTES as u64 - offset % IO_BYTES as u64;
            let count = std::io::copy(&mut data.by_ref().take(wanted), &mut &mut buffer[..])
                .map_err(Problem::internal)?;
            if count == 0 {
                return self.checkpoint(offset).at(path);
            }
            if offset + count > size_bytes {
                let detail = format!("the data is longer than the {size_bytes} bytes announced for {path}");
                return Err(Problem::new(
                    ProblemKind::TooLarge,
                    detail,
                    "Discard this upload, and start one with the right size.",
                ));
            }
            self.file
                .write_all_at(&buffer[..usize::try_from(count).map_err(Problem::internal)?], offset)
                .at(path)?;
            offset += count;
            if offset - self.record.durable_bytes >= CHECKPOINT_BYTES {
                self.checkpoint(offset).at(path)?;
            }
        }
    }

    fn shown(&self) -> Result<Upload> {
        Ok(Upload {
            id: self.id.clone(),
            path: self.record.upload.path.clone(),
            size_bytes: self.record.upload.size_bytes,
            offset_bytes: self.record.durable_bytes,
            modified_unix_ms: modified_unix_ms(&self.file.metadata().at(THE_UPLOAD)?),
            complete: false,
        })
    }
}

/// A missing record reads as one with an empty path.
fn read_record(file: &File) -> Result<Record> {
    let mut buffer = [0; RECORD_BYTES_MAX];
    match rustix::fs::fgetxattr(file, RECORD_ATTRIBUTE, &mut buffer) {
        Err(Errno::NODATA) => Ok(Record::default()),
        length => Ok(serde_json::from_slice(&buffer[..length.at(THE_UPLOAD)?]).unwrap_or_default()),
    }
}

fn lock(file: &File) -> Result<()> {
    for _ in 0..LOCK_TRIES {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => std::thread::sleep(LOCK_RETRY),
            locked => return locked.at(THE_UPLOAD),
        }
    }
    Err(Problem::new(
        ProblemKind::Busy,
        "another request is writing to this upload",
        "Stop it, or wait until it has finished.",
    ))
}

/// A user who could write to this directory could choose where root puts a file.
fn open_directory(volume: &Volume) -> Result<Option<File>> {
    let directory = if_exists(open_beneath(&volume.root, UPLOADS_DIR, OFlags::DIRECTORY)).at(UPLOADS_DIR)?;
    let Some(directory) = directory else { return Ok(None) };
    let metadata = directory.metadata().at(UPLOADS_DIR)?;
    if metadata.uid() != rustix::process::geteuid().as_raw()
        || Mode::from(metadata.mode()).intersects(Mode::WGRP | Mode::WOTH)
    {
        let detail =
            format!("users other than root can write to {}", volume.mount_point.join(UPLOADS_DIR).display());
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Remove that directory on a node, and upload again.",
        ));
    }
    Ok(Some(directory))
}

fn partials(directory: &File) -> Result<Vec<Partial>> {
    let mut found = Vec::new();
    for entry in path_of(directory).read_dir().at(UPLOADS_DIR)?.take(UPLOADS_MAX) {
        let name = entry.at(UPLOADS_DIR)?.file_name();
        found.extend(Partial::open(directory, &name.to_string_lossy(), OFlags::RDONLY)?);
    }
    found.sort_by(|a, b| a.record.upload.path.cmp(&b.record.upload.path));
    Ok(found)
}

pub(super) fn list(volume: &Volume) -> Result<Vec<Upload>> {
    let Some(directory) = open_directory(volume)? else { return Ok(Vec::new()) };
    partials(&directory)?.iter().map(Partial::shown).collect()
}

pub(super) fn start(volume: &Volume, upload: NewUpload) -> Result<Upload> {
    let path = VolumePath::parse(&upload.path)?;
    path.check_new()?;
    if upload.source.as_ref().is_some_and(|source| !(1..=SOURCE_BYTES_MAX).contains(&source.len())) {
        return Err(Problem::invalid(format!("source takes 1 to {SOURCE_BYTES_MAX} bytes")));
    }
    let upload = NewUpload { path: path.as_str().to_owned(), ..upload };
    let (parent, name) = volume.parent(&path)?;
    if entry_metadata(&parent, name).at(&path)?.is_some() {
        return Err(Errno::EXIST).at(&path);
    }
    match rustix::fs::mkdirat(&volume.root, UPLOADS_DIR, Mode::RWXU) {
        Err(Errno::EXIST) => {}
        created => created.and_then(|()| rustix::fs::fsync(&volume.root)).at(&path)?,
    }
    let directory = open_directory(volume)?.ok_or(Errno::NOENT).at(UPLOADS_DIR)?;
    let unfinished = partials(&directory)?;
    if let Some(same) = unfinished.iter().find(|it| upload.source.is_some() && it.record.upload == upload) {
        return same.shown();
    }
    if unfinished.len() >= UPLOADS_MAX {
        let detail = format!("the volume already has {UPLOADS_MAX} unfinished uploads");
        return Err(Problem::new(ProblemKind::Conflict, detail, "Finish or discard some of them."));
    }
    create(&directory, &parent, upload).at(&path)?.shown()
}

fn create(directory: &File, destination: &File, upload: NewUpload) -> io::Result<Partial> {
    let space = rustix::fs::fstatvfs(destination)?;
    if upload.size_bytes > space.f_bavail.saturating_mul(space.f_frsize) {
        return Err(Errno::NOSPC.into());
    }
    let id = Uuid::new_v4().to_string();
    let file = open_beneath(directory, &id, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
    let mut partial = Partial { id, file, record: Record { upload, durable_bytes: 0 } };
    partial.checkpoint(0)?;
    partial.file.sync_all()?;
    directory.sync_all()?;
    Ok(partial)
}

pub(super) fn write(volume: &Volume, id: &str, offset_bytes: u64, data: impl Read) -> Result<Upload> {
    let missing = || {
        Problem::new(
            ProblemKind::NotFound,
            "there is no such upload",
            "It was completed or discarded. List its directory to check.",
        )
    };
    let directory = open_directory(volume)?.ok_or_else(missing)?;
    let mut partial = Partial::locked(&directory, id)?.ok_or_else(missing)?;
    let (path, durable_bytes) =
        (VolumePath::parse(&partial.record.upload.path)?, partial.record.durable_bytes);
    if offset_bytes != durable_bytes {
        let detail = format!("the upload of {path} continues at byte {durable_bytes}, not {offset_bytes}");
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Send the data from that offset; nothing was written.",
        ));
    }
    partial.receive(data, &path)?;
    let upload = partial.shown()?;
    if upload.offset_bytes < upload.size_bytes {
        return Ok(upload);
    }
    let (parent, name) = volume.parent(&path)?;
    match rustix::fs::renameat_with(&directory, id, &parent, name, RenameFlags::NOREPLACE) {
        // The path is in a subvolume.
        Err(Errno::XDEV) => {
            super::copy::within(
                volume,
                &open_beneath(&directory, id, OFlags::RDONLY).at(THE_UPLOAD)?,
                &path,
            )?;
            rustix::fs::unlinkat(&directory, id, AtFlags::empty()).at(THE_UPLOAD)?;
        }
        renamed => renamed.at(&path)?,
    }
    let _harmless_if_left = rustix::fs::fremovexattr(&partial.file, RECORD_ATTRIBUTE);
    parent.sync_all().at(&path)?;
    Ok(Upload { complete: true, ..upload })
}

pub(super) fn discard(volume: &Volume, id: &str) -> Result<bool> {
    let Some(directory) = open_directory(volume)? else { return Ok(false) };
    let Some(_locked) = Partial::locked(&directory, id)? else { return Ok(false) };
    rustix::fs::unlinkat(&directory, id, AtFlags::empty()).map(|()| true).at(THE_UPLOAD)
}
