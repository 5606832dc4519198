//! Builds the files of a snapshot from a stream, in a directory that only root can enter.
//!
//! ```text
//! <volume>/.csv-receive/<snapshot ID>/tree/     the files
//!                                     entries   the entries that `tree` was built from
//!                                     source    the fingerprint of the stream
//!                                     progress   the resume token; everything before its position is durable
//! ```
//!
//! The stream is not trusted. The decoder confines its names to `tree`, and what could grant privileges needs the
//! administrator's consent.

use super::pending::Pending;
use super::{Description, Sources, Token};
use anyhow::{Context as _, Result, bail, ensure};
use csv_api_client::model::SnapshotOrigin;
use csv_ondisk::stream::{Content, Decoder, Entry, Frame, HEAD_BYTES, PREAMBLE, Position, check_preamble};
use csv_types::ByteRange;
use csv_types::snapshot::FULL_PERCENT;
use rustix::fs::{
    AtFlags, CWD, FlockOperation, Mode, OFlags, ResolveFlags, Timespec, Timestamps, XattrFlags,
};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use uuid::Uuid;

pub(crate) const DIRECTORY: &str = ".csv-receive";
/// After a crash, at most this much data is sent again.
const CHECKPOINT_BYTES: u64 = 256 << 20;
/// Free space is checked after this much data, so that a transfer cannot fill the volume under its VMs.
const SPACE_CHECK_BYTES: usize = 8 << 20;

/// The unfinished transfers of a volume.
#[derive(Debug)]
pub struct Inbox(File);

impl Inbox {
    pub fn open(volume: &Path) -> Result<Inbox> {
        let path = volume.join(DIRECTORY);
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other.with_context(|| format!("cannot create {}", path.display()))?,
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = rustix::fs::open(&path, flags, Mode::empty())
            .with_context(|| format!("cannot open {}", path.display()));
        let dir = File::from(dir?);
        let metadata = dir.metadata()?;
        let is_private =
            metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o077 == 0;
        ensure!(is_private, "other users can enter {}; remove it", path.display());
        // Received files would inherit it.
        match rustix::fs::fremovexattr(&dir, "system.posix_acl_default") {
            Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => {}
            other => other?,
        }
        Ok(Inbox(dir))
    }

    /// Leads to this directory even if a user renames it.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Fails if the volume is too full for another snapshot, which it would otherwise report after the transfer.
    pub fn check_space(&self) -> Result<()> {
        let space = rustix::fs::fstatvfs(&self.0)?;
        ensure!(
            space.f_bavail * 100 > space.f_blocks * (100 - FULL_PERCENT),
            "the volume is at least {FULL_PERCENT} % full; grow it, or delete files or snapshots"
        );
        Ok(())
    }

    pub fn tokens(&self) -> Result<Vec<Token>> {
        Ok(self.path().read_dir()?.filter_map(|entry| read_token(&entry.ok()?.path())).collect())
    }

    /// The fingerprint of the stream that an unfinished transfer has come from, if that had one.
    #[must_use]
    pub fn fingerprint(&self, snapshot: Uuid) -> Option<String> {
        fs::read_to_string(self.path().join(snapshot.to_string()).join("source"))
            .ok()
            .filter(|text| !text.is_empty())
    }

    /// Removes an unfinished transfer, unless it is running.
    pub fn discard(&self, snapshot: Uuid) -> Result<()> {
        let dir = self.path().join(snapshot.to_string());
        let _lock = lock(&dir)?;
        Ok(fs::remove_dir_all(dir)?)
    }
}

fn read_token(dir: &Path) -> Option<Token> {
    fs::read_to_string(dir.join("progress")).ok()?.parse().ok()
}

fn lock(dir: &Path) -> Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let file = File::options().create(true).append(true).open(dir.join("lock"))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .context("another process is receiving this snapshot")?;
    Ok(file)
}

/// A stream whose first frame has been read.
#[derive(Debug)]
pub struct Receiver<R> {
    frames: Frames<R>,
    pub origin: SnapshotOrigin,
    fingerprint: String,
    sources: Sources,
    /// Where this stream starts.
    pub token: Token,
    /// Set-user-ID programs and privileged attributes are accepted.
    pub is_trusted: bool,
}

#[derive(Debug)]
struct Frames<R> {
    input: R,
    decoder: Decoder,
    payload: Vec<u8>,
}

impl<R: Read> Frames<R> {
    /// The next frame, and the place up to which data has been read with it.
    fn next(&mut self) -> Result<(Frame<'_>, Position)> {
        let ended = |error: io::Error| {
            if error.kind() == io::ErrorKind::UnexpectedEof {
                anyhow::anyhow!("the stream ends early")
            } else {
                anyhow::Error::new(error).context("cannot read the stream")
            }
        };
        let mut head = [0; HEAD_BYTES];
        self.input.read_exact(&mut head).map_err(ended)?;
        self.payload.resize(self.decoder.payload_len(&head)?, 0);
        self.input.read_exact(&mut self.payload).map_err(ended)?;
        Ok((self.decoder.decode(&head, &self.payload)?, self.decoder.reached()))
    }
}

impl<R: Read> Receiver<R> {
    pub fn open(mut input: R) -> Result<Receiver<R>> {
        let mut preamble = Vec::new();
        input
            .by_ref()
            .take(PREAMBLE.len() as u64)
            .read_to_end(&mut preamble)
            .context("cannot read the stream")?;
        check_preamble(&preamble)?;
        let mut frames = Frames { input, decoder: Decoder::default(), payload: Vec::new() };
        let (Frame::Begin { base, resume, origin }, _) = frames.next()? else {
            bail!("the stream has no first frame")
        };
        let Description { origin, fingerprint, sources } =
            serde_json::from_slice(origin).context("the stream's description is invalid")?;
        csv_types::snapshot::check_name(&origin.name).map_err(anyhow::Error::msg)?;
        let snapshot = origin.id.parse().context("the stream's snapshot ID is invalid")?;
        Ok(Receiver {
            frames,
            origin,
            fingerprint,
            sources,
            token: Token { snapshot, base, position: resume },
            is_trusted: false,
        })
    }

    /// Reads the rest. `base` is the directory of the snapshot that [`Token::base`] names.
    pub fn receive(mut self, inbox: &Inbox, base: Option<&Path>) -> Result<Staged> {
        let dir = inbox.path().join(self.token.snapshot.to_string());
        let mut stage = Stage {
            _lock: lock(&dir)?,
            dir,
            token: self.token,
            entries: Vec::new(),
            open: None,
            pending: Pending::default(),
            pending_until: None,
            unsynced: 0,
        };
        let (mut is_built, mut unchecked) = (false, 0);
        let outcome = loop {
            let step = self.frames.next().and_then(|(frame, reached)| {
                if let Frame::Entry(entry) = frame {
                    let is_accepted = self.is_trusted || !entry.is_privileged();
                    stage.add(entry);
                    ensure!(
                        is_accepted,
                        "{:?} is set-user-ID or set-group-ID, or has a privileged attribute; if you trust the stream, add --trust",
                        stage.path_of(u32::try_from(stage.entries.len() - 1)?)
                    );
                    return Ok(false);
                }
                if !is_built {
                    stage.build(base, &self.sources, &self.fingerprint)?;
                    is_built = true;
                }
                if let Frame::Data(_, data) = frame {
                    unchecked += data.len();
                }
                if unchecked >= SPACE_CHECK_BYTES {
                    inbox.check_space()?;
                    unchecked = 0;
                }
                stage.apply(frame, reached)
            });
            if !matches!(step, Ok(false)) {
                break step;
            }
        };
        match outcome {
            Ok(_) => Ok(Staged(stage)),
            Err(error) if is_built && stage.checkpoint().is_ok() => Err(error.context(format!(
                "interrupted; pipe `csvctl snapshot send --resume {0}` into the same receive command, or free its space \
                 by adding `--discard {0}` to that command",
                stage.token
            ))),
            Err(error) => {
                // What an earlier transfer has received is kept.
                if read_token(&stage.dir).is_none() {
                    let _retried_by_the_next_transfer = fs::remove_dir_all(&stage.dir);
                }
                Err(error)
            }
        }
    }
}

/// The complete files of a snapshot.
#[derive(Debug)]
pub struct Staged(Stage);

impl Staged {
    /// Relative to the root of the volume.
    pub fn directory(&self) -> String {
        format!("{DIRECTORY}/{}/tree", self.0.token.snapshot)
    }

    pub fn remove(self) -> Result<()> {
        fs::remove_file(self.0.dir.join("progress"))?;
        Ok(fs::remove_dir_all(&self.0.dir)?)
    }
}

#[derive(Debug)]
struct Stage {
    _lock: File,
    dir: PathBuf,
    /// How far the frames have been applied.
    token: Token,
    /// Each with its path below `tree`.
    entries: Vec<(Entry, PathBuf)>,
    /// The file that is being written, and its index.
    open: Option<(u32, File)>,
    /// Frames for that file, and the position after them.
    pending: Pending,
    pending_until: Option<Position>,
    unsynced: u64,
}

impl Stage {
    fn path_of(&self, entry: u32) -> &Path {
        self.entries.get(entry as usize).map_or(Path::new(""), |(_, path)| path)
    }

    fn in_tree(&self, path: &Path) -> PathBuf {
        self.dir.join("tree").join(path)
    }

    fn add(&mut self, entry: Entry) {
        let path = self.path_of(entry.parent).join(OsStr::from_bytes(&entry.name));
        self.entries.push((entry, path));
    }

    /// Creates all entries, unless this stream continues an earlier one with exactly the same entries.
    fn build(&mut self, base: Option<&Path>, sources: &Sources, fingerprint: &str) -> Result<()> {
        let mut listed = Vec::new();
        for (entry, _) in &self.entries {
            let start = listed.len();
            entry.encode(&mut listed);
            listed.extend((listed.len() - start).to_le_bytes());
        }
        if self.token.position != Position::default() {
            let fits = |kept: Token| kept.base == self.token.base && kept.position >= self.token.position;
            let is_same =
                read_token(&self.dir).is_some_and(fits) && fs::read(self.dir.join("entries"))? == listed;
            ensure!(
                is_same,
                "the stream resumes a transfer that this volume does not have; send it without --resume"
            );
            let source = fs::read_to_string(self.dir.join("source")).unwrap_or_default();
            ensure!(
                self.token.base.is_none() || !source.is_empty() && source == fingerprint,
                "the transfer was begun from another copy of the snapshot, or by an earlier release; select that copy with --volume, or send it without --resume"
            );
            // An older token rewrites data that the stored position counts as complete.
            return self.checkpoint();
        }
        for removed in [fs::remove_file(self.dir.join("progress")), fs::remove_dir_all(self.dir.join("tree"))]
        {
            removed
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
        }
        let base = base.map(File::open).transpose()?;
        for (entry, path) in &self.entries {
            let source = path.to_str().and_then(|path| sources.get(path)).map_or(&**path, Path::new);
            self.create(entry, path, base.as_ref().zip(Some(source)))
                .with_context(|| format!("cannot create {path:?}"))?;
        }
        write_durably(&self.dir.join("entries"), &listed)?;
        write_durably(&self.dir.join("source"), fingerprint.as_bytes())?;
        self.checkpoint()
    }

    fn create(&self, entry: &Entry, path: &Path, base: Option<(&File, &Path)>) -> Result<()> {
        let whole = self.in_tree(path);
        match &entry.content {
            Content::Directory => DirBuilder::new().mode(0o700).create(whole)?,
            Content::Symlink(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), whole)?,
            Content::Link(first) => fs::hard_link(self.in_tree(self.path_of(*first)), whole)?,
            Content::File { size, is_from_base } => {
                let file = File::options().write(true).create_new(true).mode(0o600).open(whole)?;
                if let Some((base, source)) = base.filter(|_| *is_from_base) {
                    clone_from_base(base, source, &file, *size)
                        .context("cannot clone it from the base snapshot")?;
                }
                file.set_len(*size)?;
                file.sync_all()?;
            }
        }
        Ok(())
    }

    /// Returns true after the last frame.
    fn apply(&mut self, frame: Frame<'_>, reached: Position) -> Result<bool> {
        match frame {
            Frame::Hole(at, len) => self.pending_for(at.entry)?.add_hole(ByteRange::at(at.offset, len)),
            Frame::Data(at, data) => {
                self.pending_for(at.entry)?.add_data(at.offset, data);
                self.unsynced += data.len() as u64;
            }
            Frame::End => {
                self.checkpoint()?;
                for (entry, path) in &self.entries {
                    set_attributes(&self.in_tree(path), entry)
                        .with_context(|| format!("cannot set the attributes of {path:?}"))?;
                }
                return Ok(true);
            }
            Frame::Begin { .. } | Frame::Entry(_) => bail!("a frame is out of order"),
        }
        self.pending_until = Some(reached);
        if self.unsynced >= CHECKPOINT_BYTES {
            self.checkpoint()?;
        } else if self.pending.is_full() {
            self.apply_pending()?;
        }
        Ok(false)
    }

    fn pending_for(&mut self, entry: u32) -> Result<&mut Pending> {
        if self.open.as_ref().is_none_or(|(index, _)| *index != entry) {
            self.sync()?;
            self.open = Some((entry, File::options().write(true).open(self.in_tree(self.path_of(entry)))?));
        }
        Ok(&mut self.pending)
    }

    fn apply_pending(&mut self) -> Result<()> {
        if let Some(((_, file), reached)) = self.open.as_ref().zip(self.pending_until.take()) {
            self.pending.apply(file).context("cannot write to the volume")?;
            self.token.position = reached;
        }
        Ok(())
    }

    /// A lost write is reported only once, so the position falls back to the last checkpoint.
    fn sync(&mut self) -> Result<()> {
        self.apply_pending()?;
        let synced = self.open.as_ref().map_or(Ok(()), |(_, file)| file.sync_all());
        if synced.is_err() {
            self.token.position = read_token(&self.dir).map(|kept| kept.position).unwrap_or_default();
        }
        synced.context("cannot write to the volume")
    }

    fn checkpoint(&mut self) -> Result<()> {
        self.sync()?;
        self.unsynced = 0;
        write_durably(&self.dir.join("progress"), self.token.to_string().as_bytes())
    }
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<()> {
    Ok(csv_sys::replace::durably(path, bytes, csv_sys::replace::PUBLIC)?)
}

/// The base came from a stream too, so none of its symbolic links is followed.
fn clone_from_base(base: &File, path: &Path, file: &File, size: u64) -> Result<()> {
    let (flags, resolve) =
        (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    let handle = File::from(rustix::fs::openat2(base, path, flags, Mode::empty(), resolve)?);
    let metadata = handle.metadata()?;
    ensure!(metadata.is_file(), "it is not a regular file there");
    let source = File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))?;
    let (end, mut at) = (metadata.len().min(size), 0);
    while at < end {
        let (mut to, len) = (at, usize::try_from(end - at).unwrap_or(usize::MAX));
        ensure!(
            rustix::fs::copy_file_range(&source, Some(&mut at), file, Some(&mut to), len)? > 0,
            "it ends early"
        );
    }
    Ok(())
}

fn set_attributes(path: &Path, entry: &Entry) -> Result<()> {
    if matches!(entry.content, Content::Link(_)) {
        return Ok(());
    }
    std::os::unix::fs::lchown(path, Some(entry.owner.0), Some(entry.owner.1))?;
    if !matches!(entry.content, Content::Symlink(_)) {
        for (name, value) in &entry.xattrs {
            rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty())?;
        }
        fs::set_permissions(path, PermissionsExt::from_mode(entry.mode))?;
    }
    let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
