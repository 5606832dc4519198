//! Writes the stream of a snapshot.

use super::{Description, Sources};
use anyhow::{Context as _, Result};
use csv_api_client::model::{ChangedRange, FileChange, FileDiff, SnapshotOrigin};
use csv_ondisk::stream::{Content, DATA_BYTES_MAX, Encoder, Entry, Frame, PREAMBLE, Position};
use std::collections::{BTreeMap, HashMap};
use std::fs::{File, Metadata};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// A snapshot that is ready to be sent.
#[derive(Debug)]
pub struct Outgoing {
    root: PathBuf,
    entries: Vec<Listed>,
    sources: Sources,
    /// The device nodes, FIFOs and sockets, which are left out.
    pub skipped: Vec<PathBuf>,
}

impl Outgoing {
    /// `diff` compares the snapshot in `root` with the base of the stream, or with nothing.
    pub fn new(root: &Path, diff: &[FileDiff]) -> Result<Outgoing> {
        let diff = diff
            .iter()
            .filter(|file| file.change != FileChange::Removed)
            .map(|file| (file.path.as_str(), file))
            .collect();
        let mut listing =
            Listing { root, diff, entries: Vec::new(), inodes: HashMap::new(), skipped: Vec::new() };
        listing.add_all()?;
        Ok(Outgoing {
            root: root.to_owned(),
            entries: listing.entries,
            sources: Sources::new(),
            skipped: listing.skipped,
        })
    }

    /// The diff has compared these files with others of the base.
    #[must_use]
    pub fn with_sources(self, sources: Sources) -> Outgoing {
        Outgoing { sources, ..self }
    }

    /// The number of names of regular files.
    #[must_use]
    pub fn files(&self) -> u64 {
        self.entries
            .iter()
            .filter(|listed| matches!(listed.entry.content, Content::File { .. } | Content::Link(_)))
            .count() as u64
    }

    /// True if a receiver accepts it only with `--trust`.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        self.entries.iter().any(|listed| listed.entry.is_privileged())
    }

    /// Only a stream with the same fingerprint can continue an interrupted one. The receiver punches ranges before their data
    /// arrives, and two copies of a snapshot may differ from the base in different ranges.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for Listed { entry, ranges, .. } in &self.entries {
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            // Where a range is split depends on the extents at the time.
            let runs = ranges.chunk_by(|a, b| a.offset_bytes + a.length_bytes == b.offset_bytes);
            for run in runs.filter(|_| matches!(entry.content, Content::File { is_from_base: true, .. })) {
                bytes.extend(
                    [run[0].offset_bytes, run.iter().map(|range| range.length_bytes).sum()]
                        .map(u64::to_le_bytes)
                        .concat(),
                );
            }
            hasher.update(&(bytes.len() as u64).to_le_bytes()).update(&bytes);
        }
        for path in self.sources.iter().flat_map(|(path, source)| [path, source]) {
            hasher.update(path.as_bytes()).update(&[0]);
        }
        hasher.finalize().to_string()
    }

    /// The stream is completed only if `confirm` succeeds.
    pub fn send(
        &self,
        origin: &SnapshotOrigin,
        (base, resume): (Option<Uuid>, Position),
        mut output: impl Write,
        confirm: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        output.write_all(&PREAMBLE).context("cannot write the stream")?;
        let mut encoder = Encoder::default();
        let mut emit =
            |frame: Frame<'_>| output.write_all(encoder.encode(&frame)).context("cannot write the stream");
        let description = Description {
            origin: origin.clone(),
            fingerprint: self.fingerprint(),
            sources: self.sources.clone(),
        };
        emit(Frame::Begin { base, resume, origin: &serde_json::to_vec(&description)? })?;
        self.entries.iter().try_for_each(|listed| emit(Frame::Entry(listed.entry.clone())))?;
        for (entry, listed) in (0..)
            .zip(&self.entries)
            .filter(|(entry, listed)| *entry >= resume.entry && !listed.ranges.is_empty())
        {
            let from = Position { entry, offset: 0 }.max(resume);
            let path = self.root.join(&listed.path);
            send_file(&File::open(&path)?, listed, from, &mut emit)
                .with_context(|| format!("cannot send {}", path.display()))?;
        }
        confirm()?;
        emit(Frame::End)?;
        output.flush().context("cannot write the stream")
    }
}

fn send_file(
    file: &File,
    listed: &Listed,
    from: Position,
    emit: &mut impl FnMut(Frame<'_>) -> Result<()>,
) -> Result<()> {
    let mut buffer = vec![0; DATA_BYTES_MAX];
    for range in &listed.ranges {
        let (start, end) = (range.offset_bytes.max(from.offset), range.offset_bytes + range.length_bytes);
        // Punching first keeps the receiver from copying shared blocks that it is about to overwrite.
        if start < end && matches!(listed.entry.content, Content::File { is_from_base: true, .. }) {
            emit(Frame::Hole(Position { offset: start, ..from }, end - start))?;
        }
        for offset in (start..end).step_by(DATA_BYTES_MAX).filter(|_| !range.hole) {
            let data =
                &mut buffer[..usize::try_from(end - offset).unwrap_or(DATA_BYTES_MAX).min(DATA_BYTES_MAX)];
            file.read_exact_at(data, offset)?;
            // It is all zeros if its first byte is zero and it equals itself shifted by one.
            if data[0] != 0 || data[1..] != data[..data.len() - 1] {
                emit(Frame::Data(Position { offset, ..from }, data))?;
            }
        }
    }
    Ok(())
}

#[derive(Debug)]
struct Listed {
    entry: Entry,
    path: PathBuf,
    ranges: Vec<ChangedRange>,
}

/// The entries, in an order that is the same for every send of the snapshot.
struct Listing<'a> {
    root: &'a Path,
    diff: BTreeMap<&'a str, &'a FileDiff>,
    entries: Vec<Listed>,
    inodes: HashMap<u64, u32>,
    skipped: Vec<PathBuf>,
}

impl Listing<'_> {
    fn add_all(&mut self) -> Result<()> {
        self.add(0, PathBuf::new())?;
        let mut next = 0;
        while let Some(Listed { entry, path, .. }) = self.entries.get(next) {
            if entry.content == Content::Directory {
                let children =
                    self.root.join(path).read_dir()?.map(|child| Ok(path.join(child?.file_name())));
                let mut children = children.collect::<Result<Vec<_>>>()?;
                children.sort();
                children.into_iter().try_for_each(|child| self.add(u32::try_from(next)?, child))?;
            }
            next += 1;
        }
        Ok(())
    }

    fn add(&mut self, parent: u32, path: PathBuf) -> Result<()> {
        let whole = self.root.join(&path);
        let metadata =
            whole.symlink_metadata().with_context(|| format!("cannot read {}", whole.display()))?;
        let (content, ranges) = match metadata.file_type() {
            kind if kind.is_dir() => (Content::Directory, Vec::new()),
            kind if kind.is_symlink() => {
                (Content::Symlink(whole.read_link()?.as_os_str().as_bytes().into()), Vec::new())
            }
            kind if kind.is_file() => self.file(&path, &metadata)?,
            _ => {
                self.skipped.push(path);
                return Ok(());
            }
        };
        let entry = Entry {
            parent,
            name: path.file_name().unwrap_or_default().as_bytes().into(),
            xattrs: if metadata.is_symlink() {
                Vec::new()
            } else {
                csv_vm::attributes::xattrs_of(&File::open(&whole)?)?
            },
            content,
            mode: metadata.mode() & 0o7777,
            owner: (metadata.uid(), metadata.gid()),
            modified: (metadata.mtime(), u32::try_from(metadata.mtime_nsec())?),
        };
        self.entries.push(Listed { entry, path, ranges });
        Ok(())
    }

    fn file(&mut self, path: &Path, metadata: &Metadata) -> Result<(Content, Vec<ChangedRange>)> {
        let (index, size) = (u32::try_from(self.entries.len())?, metadata.len());
        let first = *self.inodes.entry(metadata.ino()).or_insert(index);
        if first != index {
            return Ok((Content::Link(first), Vec::new()));
        }
        let (is_from_base, ranges) =
            match path.to_str().filter(|path| !path.contains(char::REPLACEMENT_CHARACTER)) {
                // The diff cannot name this file exactly.
                None => (false, vec![ChangedRange { offset_bytes: 0, length_bytes: size, hole: false }]),
                Some(path) => match self.diff.get(path) {
                    Some(diff) => (diff.change == FileChange::Modified, diff.ranges.clone()),
                    None => (true, Vec::new()),
                },
            };
        Ok((Content::File { size, is_from_base }, ranges))
    }
}
