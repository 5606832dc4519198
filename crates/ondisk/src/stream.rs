//! The stream of `csvctl snapshot send` (docs/internals/formats.md), and the checks that make a hostile one harmless.
//!
//! ```text
//! preamble  Begin  Entry...  (Hole | Data)...  End
//! ```

use csv_types::snapshot::ENTRIES_MAX;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The magic and the version, which is 1.
pub const PREAMBLE: [u8; 12] = *b"CSVSEND\0\x01\0\0\0";
/// A frame starts with its kind, the length of its payload and a checksum.
pub const HEAD_BYTES: usize = 12;
/// The most file data in one frame.
pub const DATA_BYTES_MAX: usize = 1 << 20;
const PAYLOAD_BYTES_MAX: usize = DATA_BYTES_MAX + 64;
/// A receiver keeps all entries in memory.
const ENTRY_BYTES_MAX: usize = 64 << 20;
const PATH_BYTES_MAX: usize = 3072;

/// Why a stream is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// It has no preamble.
    #[error("the input is not a snapshot stream; it must come from `csvctl snapshot send`")]
    Foreign,
    /// It has another version.
    #[error("the stream has a newer format; upgrade this node")]
    Version,
    /// The frame with this number has a wrong checksum, or does not belong at this place.
    #[error("frame {0} of the stream is damaged")]
    Damaged(u64),
    /// A frame is intact, and breaks a rule.
    #[error("the stream is invalid: {0}")]
    Invalid(&'static str),
}

type Result<T> = std::result::Result<T, StreamError>;

fn require(holds: bool, otherwise: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(StreamError::Invalid(otherwise)) }
}

/// A place in the file data of a stream. Data is sent in ascending order of places.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The index of an entry.
    pub entry: u32,
    /// An offset in its file.
    pub offset: u64,
}

/// What an entry is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A directory.
    Directory,
    /// A regular file.
    File {
        /// In bytes.
        size: u64,
        /// It starts as the file with the same path in the base snapshot, and not as a hole.
        is_from_base: bool,
    },
    /// A symbolic link with this target.
    Symlink(Vec<u8>),
    /// Another name of the regular file with this index.
    Link(u32),
}

/// A file or directory. The first entry is the root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The index of an earlier entry that is a directory.
    pub parent: u32,
    /// One component of a path.
    pub name: Vec<u8>,
    /// What it is.
    pub content: Content,
    /// The permission bits.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// In seconds and nanoseconds.
    pub modified: (i64, u32),
    /// Names and values; see [`is_sent_xattr`].
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// True for the extended attributes that belong to a file's copies. The others describe its use on one host.
#[must_use]
pub fn is_sent_xattr(name: &[u8]) -> bool {
    const LOCAL: [&str; 5] =
        ["trusted.csv", "trusted.SGI_ACL_", "trusted.libvirt.", "security.selinux", "security.capability"];
    const SENT: [&str; 5] =
        ["user.", "system.posix_acl_access", "system.posix_acl_default", "security.", "trusted."];
    let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    !name.contains(&0) && is_in(&SENT) && !is_in(&LOCAL)
}

/// True if a regular file with this mode, or any file with these attributes, could grant privileges. A copy from outside the cluster
/// gets them only if the administrator trusts it.
pub fn is_privileged<'a>(file_mode: u32, mut xattrs: impl Iterator<Item = &'a [u8]>) -> bool {
    file_mode & 0o6000 != 0
        || xattrs.any(|name| {
            name.starts_with(b"trusted.") || name.starts_with(b"security.") && name != b"security.NTACL"
        })
}

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame<'a> {
    /// The first frame.
    Begin {
        /// The snapshot that the receiver must have already.
        base: Option<Uuid>,
        /// The data before this place is left out.
        resume: Position,
        /// JSON that describes the snapshot.
        origin: &'a [u8],
    },
    /// The next entry.
    Entry(Entry),
    /// This many bytes become a hole. Data may follow for them.
    Hole(Position, u64),
    /// File data.
    Data(Position, &'a [u8]),
    /// The last frame.
    End,
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend(bytes);
}

fn put_position(out: &mut Vec<u8>, at: Position) {
    out.extend(at.entry.to_le_bytes());
    out.extend(at.offset.to_le_bytes());
}

impl Entry {
    /// See [`is_privileged`].
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        let mode = if matches!(self.content, Content::File { .. }) { self.mode } else { 0 };
        is_privileged(mode, self.xattrs.iter().map(|(name, _)| &name[..]))
    }

    /// Appends the payload of its frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, number, target): (u32, u64, &[u8]) = match &self.content {
            Content::Directory => (1, 0, &[]),
            Content::File { size, is_from_base } => (2 + u32::from(*is_from_base), *size, &[]),
            Content::Symlink(target) => (4, 0, target),
            Content::Link(entry) => (5, (*entry).into(), &[]),
        };
        out.extend(
            [self.parent, kind, self.mode, self.owner.0, self.owner.1, self.modified.1]
                .map(u32::to_le_bytes)
                .concat(),
        );
        out.extend(self.modified.0.to_le_bytes());
        out.extend(number.to_le_bytes());
        let pairs = self.xattrs.iter().flat_map(|(name, value)| [&name[..], &value[..]]);
        [&self.name[..], target].into_iter().chain(pairs).for_each(|bytes| put_bytes(out, bytes));
    }

    fn decode(mut from: Fields<'_>) -> Result<Entry> {
        let (parent, kind, mode, owner, nanos) =
            (from.u32()?, from.u32()?, from.u32()?, (from.u32()?, from.u32()?), from.u32()?);
        let (seconds, number, name, target) =
            (from.u64()?.cast_signed(), from.u64()?, from.bytes()?, from.bytes()?);
        let content = match kind {
            1 => Content::Directory,
            2 | 3 => Content::File { size: number, is_from_base: kind == 3 },
            4 => Content::Symlink(target),
            5 => Content::Link(u32::try_from(number).unwrap_or(u32::MAX)),
            _ => return Err(StreamError::Invalid("an entry has an unknown type")),
        };
        let mut xattrs = Vec::new();
        while !from.0.is_empty() {
            xattrs.push((from.bytes()?, from.bytes()?));
            require(
                xattrs.last().is_some_and(|(name, _)| is_sent_xattr(name)),
                "an extended attribute is not allowed",
            )?;
        }
        Ok(Entry { parent, name, content, mode, owner, modified: (seconds, nanos), xattrs })
    }
}

struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    const SHORT: StreamError = StreamError::Invalid("a frame is too short");

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk().ok_or(Self::SHORT)?;
        self.0 = rest;
        Ok(*first)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn position(&mut self) -> Result<Position> {
        Ok(Position { entry: self.u32()?, offset: self.u64()? })
    }

    fn bytes(&mut self) -> Result<Vec<u8>> {
        let len = usize::try_from(self.u32()?).map_err(|_| Self::SHORT)?;
        let (first, rest) = self.0.split_at_checked(len).ok_or(Self::SHORT)?;
        self.0 = rest;
        Ok(first.to_vec())
    }
}

/// The checksum covers the frame's number, so a missing, repeated or moved frame is noticed.
fn checksum(number: u64, head: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    [&number.to_le_bytes()[..], head, payload].into_iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Encodes the frames of one stream.
#[derive(Debug, Default)]
pub struct Encoder {
    frames: u64,
    buffer: Vec<u8>,
}

impl Encoder {
    /// The bytes of the next frame.
    pub fn encode(&mut self, frame: &Frame<'_>) -> &[u8] {
        let out = &mut self.buffer;
        out.clear();
        out.extend([0; HEAD_BYTES]);
        let kind: u32 = match frame {
            Frame::Begin { base, resume, origin } => {
                out.extend(base.unwrap_or_default().as_bytes());
                put_position(out, *resume);
                out.extend_from_slice(origin);
                1
            }
            Frame::Entry(entry) => {
                entry.encode(out);
                2
            }
            Frame::Hole(at, len) => {
                put_position(out, *at);
                out.extend(len.to_le_bytes());
                3
            }
            Frame::Data(at, data) => {
                put_position(out, *at);
                out.extend_from_slice(data);
                4
            }
            Frame::End => 5,
        };
        let head =
            [kind, u32::try_from(out.len() - HEAD_BYTES).unwrap_or(u32::MAX)].map(u32::to_le_bytes).concat();
        let sum = checksum(self.frames, &head, &out[HEAD_BYTES..]);
        out[..HEAD_BYTES].copy_from_slice(&[&head[..], &sum.to_le_bytes()].concat());
        self.frames += 1;
        out
    }
}

/// Checks the first bytes of a stream.
///
/// # Errors
/// It is no stream, or one of another version.
pub fn check_preamble(bytes: &[u8]) -> Result<()> {
    match bytes {
        _ if bytes == PREAMBLE => Ok(()),
        _ if bytes.starts_with(&PREAMBLE[..8]) => Err(StreamError::Version),
        _ => Err(StreamError::Foreign),
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Start,
    Entries,
    Data,
    Ended,
}

/// Decodes the frames of one stream. What it accepts names only places inside its own tree, and inside its files.
#[derive(Debug, Default)]
pub struct Decoder {
    frames: u64,
    stage: Stage,
    has_base: bool,
    /// What each entry is, and the length of its path.
    entries: Vec<(Content, usize)>,
    names: BTreeSet<(u32, Vec<u8>)>,
    entry_bytes: usize,
    reached: Position,
}

impl Decoder {
    /// The length of the payload that follows `head`.
    ///
    /// # Errors
    /// It is beyond the limit.
    pub fn payload_len(&self, head: &[u8; HEAD_BYTES]) -> Result<usize> {
        let len = usize::try_from(Fields(&head[4..]).u32()?).ok();
        len.filter(|len| *len <= PAYLOAD_BYTES_MAX).ok_or(StreamError::Damaged(self.frames))
    }

    /// The next frame.
    ///
    /// # Errors
    /// It is damaged or invalid. The decoder is of no further use.
    pub fn decode<'a>(&mut self, head: &[u8; HEAD_BYTES], payload: &'a [u8]) -> Result<Frame<'a>> {
        if Fields(&head[8..]).u32()? != checksum(self.frames, &head[..8], payload) {
            return Err(StreamError::Damaged(self.frames));
        }
        self.frames += 1;
        self.decode_intact(Fields(head).u32()?, payload)
    }

    /// As [`Decoder::decode`], after the checksum. For the fuzzer.
    ///
    /// # Errors
    /// The frame is invalid.
    pub fn decode_intact<'a>(&mut self, kind: u32, payload: &'a [u8]) -> Result<Frame<'a>> {
        let mut from = Fields(payload);
        let (frame, stage) = match (kind, self.stage) {
            (1, Stage::Start) => {
                let (base, resume) =
                    (Some(Uuid::from_bytes(from.array()?)).filter(|id| !id.is_nil()), from.position()?);
                (self.has_base, self.reached) = (base.is_some(), resume);
                (Frame::Begin { base, resume, origin: from.0 }, Stage::Entries)
            }
            (2, Stage::Entries) => {
                self.entry_bytes += payload.len();
                (Frame::Entry(self.add(Entry::decode(from)?)?), Stage::Entries)
            }
            (3, Stage::Entries | Stage::Data) => {
                let (at, len) = (from.position()?, from.u64()?);
                self.check_range(at, len)?;
                self.reached = at;
                (Frame::Hole(at, len), Stage::Data)
            }
            (4, Stage::Entries | Stage::Data) => {
                let at = from.position()?;
                self.reached = self.check_range(at, from.0.len() as u64)?;
                (Frame::Data(at, from.0), Stage::Data)
            }
            (5, Stage::Entries | Stage::Data) if !self.entries.is_empty() => (Frame::End, Stage::Ended),
            _ => return Err(StreamError::Invalid("a frame is unknown or out of order")),
        };
        self.stage = stage;
        Ok(frame)
    }

    /// All data before this place has been decoded.
    #[must_use]
    pub fn reached(&self) -> Position {
        self.reached
    }

    fn content_of(&self, entry: u32) -> Option<&(Content, usize)> {
        self.entries.get(usize::try_from(entry).ok()?)
    }

    fn add(&mut self, entry: Entry) -> Result<Entry> {
        require(
            self.entries.len() <= ENTRIES_MAX && self.entry_bytes <= ENTRY_BYTES_MAX,
            "it has too many entries",
        )?;
        require(entry.mode <= 0o7777 && entry.modified.1 < 1_000_000_000, "an entry has invalid attributes")?;
        let name = &entry.name[..];
        let path_bytes = match self.content_of(entry.parent) {
            None if self.entries.is_empty() && entry.content == Content::Directory && name.is_empty() => 0,
            Some((Content::Directory, parent_bytes)) => {
                let is_component =
                    !matches!(name, b"" | b"." | b"..") && !name.iter().any(|byte| b"/\0".contains(byte));
                require(is_component && name.len() <= 255, "an entry has an invalid name")?;
                parent_bytes + 1 + name.len()
            }
            _ => return Err(StreamError::Invalid("an entry is in no directory")),
        };
        require(path_bytes <= PATH_BYTES_MAX, "a path is too long")?;
        require(self.names.insert((entry.parent, name.to_vec())), "a name occurs twice")?;
        let is_valid = match &entry.content {
            Content::Directory => true,
            Content::File { size, is_from_base } => {
                i64::try_from(*size).is_ok() && (self.has_base || !is_from_base)
            }
            Content::Symlink(target) => (1..4096).contains(&target.len()) && !target.contains(&0),
            Content::Link(to) => matches!(self.content_of(*to), Some((Content::File { .. }, _))),
        };
        require(is_valid, "an entry has invalid contents")?;
        self.entries.push((entry.content.clone(), path_bytes));
        Ok(entry)
    }

    /// Returns the end of the range.
    fn check_range(&self, at: Position, len: u64) -> Result<Position> {
        let Some((Content::File { size, .. }, _)) = self.content_of(at.entry) else {
            return Err(StreamError::Invalid("data is for no regular file"));
        };
        let end = at.offset.checked_add(len).filter(|end| len > 0 && end <= size);
        require(at >= self.reached, "data is out of order")?;
        end.map(|offset| Position { offset, ..at }).ok_or(StreamError::Invalid("data is outside its file"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(parent: u32, name: &str, content: Content) -> Frame<'static> {
        Frame::Entry(Entry {
            parent,
            name: name.into(),
            content,
            mode: 0o644,
            owner: (1, 2),
            modified: (-3, 4),
            xattrs: Vec::new(),
        })
    }

    fn start() -> Vec<Frame<'static>> {
        vec![
            Frame::Begin { base: None, resume: Position::default(), origin: b"{}" },
            entry(0, "", Content::Directory),
            entry(0, "f", Content::File { size: 10, is_from_base: false }),
            entry(0, "out", Content::Symlink(b"/etc".into())),
        ]
    }

    fn at(entry: u32, offset: u64) -> Position {
        Position { entry, offset }
    }

    fn encode(frames: &[Frame<'_>]) -> Vec<Vec<u8>> {
        let mut encoder = Encoder::default();
        frames.iter().map(|frame| encoder.encode(frame).to_vec()).collect()
    }

    fn decode(frames: &[Vec<u8>]) -> Result<Vec<Frame<'_>>> {
        let mut decoder = Decoder::default();
        let split = frames.iter().map(|bytes| bytes.split_first_chunk().unwrap());
        split.map(|(head, payload)| decoder.decode(head, payload)).collect()
    }

    #[test]
    fn version_1_keeps_its_bytes() {
        let frames =
            [start(), vec![Frame::Hole(at(1, 2), 8), Frame::Data(at(1, 2), b"abc"), Frame::End]].concat();
        let bytes = encode(&frames);
        assert_eq!(decode(&bytes).unwrap(), frames);
        assert_eq!(bytes[5][..8], [4, 0, 0, 0, 15, 0, 0, 0]);
        assert_eq!(bytes[5][12..], *b"\x01\0\0\0\x02\0\0\0\0\0\0\0abc");
        assert_eq!(crc32fast::hash(&bytes.concat()), 0x5531_ffb4);
    }

    #[test]
    fn any_changed_byte_and_any_lost_frame_is_noticed() {
        let good = encode(&[start(), vec![Frame::Data(at(1, 0), b"abc"), Frame::End]].concat());
        for frame in 0..good.len() - 1 {
            assert!(decode(&[&good[..frame], &good[frame + 1..]].concat()).is_err());
            for byte in 0..good[frame].len() {
                let mut bad = good.clone();
                bad[frame][byte] ^= 0x10;
                assert_eq!(decode(&bad), Err(StreamError::Damaged(frame as u64)));
            }
        }
    }

    #[test]
    fn a_stream_cannot_reach_outside_its_tree() {
        let file = || Content::File { size: 1, is_from_base: false };
        let Frame::Entry(plain) = entry(0, "g", file()) else { unreachable!() };
        for bad in [
            entry(0, "..", Content::Directory),
            entry(0, "a/b", file()),
            entry(0, "out", file()),
            entry(2, "passwd", file()),
            entry(9, "g", file()),
            entry(0, "g", Content::Link(2)),
            entry(0, "g", Content::File { size: 1, is_from_base: true }),
            Frame::Entry(Entry { xattrs: vec![(b"security.capability".into(), vec![1])], ..plain }),
            Frame::Data(at(2, 0), b"x"),
            Frame::Data(at(1, 8), b"abc"),
            Frame::Hole(at(1, 1), u64::MAX),
        ] {
            let frames = encode(&[start(), vec![bad.clone()]].concat());
            assert!(matches!(decode(&frames), Err(StreamError::Invalid(_))), "{bad:?}");
        }
    }
}
