//! The stored format of the outcome log, version 1.
//!
//! The log is the directory `/.csvfs/outcomes-v1`. Each entry is a hard link to the empty file
//! `node.<number>`, and its name is the data: an [`Entry`] as protobuf, in URL-safe base64. Changing an
//! entry is a rename, which the journal orders with every other metadata change and which needs no inode.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use csv_proto::FileId;
use prost::{Message, Oneof};

pub(super) const DIRECTORY: &[u8] = b"outcomes-v1";

/// Identifies a call across coordinators.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct CallKey {
    #[prost(uint32, tag = "1")]
    pub(crate) node: u32,
    /// The first eight of the session's random bytes.
    #[prost(fixed64, tag = "2")]
    pub(crate) session: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) id: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Entry {
    #[prost(message, required, tag = "1")]
    pub(super) key: CallKey,
    /// Epoch of the coordinator that wrote the entry.
    #[prost(uint64, tag = "2")]
    pub(super) epoch: u64,
    /// The call's data was left in the page cache. That happens only for the coordinator's own node.
    #[prost(bool, tag = "3")]
    pub(super) is_buffered: bool,
    /// Absent in the entry that marks a session as covered. There `key.id` is the floor: every later call of
    /// the session that has started has an entry.
    #[prost(oneof = "State", tags = "4, 5, 6, 7, 8, 9, 10, 11")]
    pub(super) state: Option<State>,
}

/// How far a call has come. The first five describe a change that has started.
#[derive(Clone, Copy, PartialEq, Oneof)]
pub(crate) enum State {
    /// A directory entry is being created, removed or replaced.
    #[prost(message, tag = "4")]
    ChangingName(Slot),
    /// An extended attribute is being created or removed.
    #[prost(message, tag = "5")]
    ChangingXattr(Slot),
    /// The size is being set to `offset`.
    #[prost(message, tag = "6")]
    Truncating(Span),
    /// A range is being punched out or zeroed.
    #[prost(message, tag = "7")]
    Clearing(Span),
    #[prost(message, tag = "8")]
    Appending(Span),
    #[prost(message, tag = "9")]
    Applied(Applied),
    /// It failed with this errno. 0 means that it was interrupted by a crash and has left no trace.
    #[prost(int32, tag = "10")]
    Failed(i32),
    /// The outcome cannot be determined. The value is unused.
    #[prost(bool, tag = "11")]
    Unknown(bool),
}

impl State {
    pub(super) const NOT_APPLIED: State = State::Failed(0);
    pub(crate) const UNKNOWN: State = State::Unknown(true);
}

/// A name in a directory, or an extended attribute of a file.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Slot {
    #[prost(message, required, tag = "1")]
    pub(super) owner: FileId,
    #[prost(fixed64, tag = "2")]
    pub(super) name_digest: u64,
    /// Before the change: 0 if the name did not exist; otherwise its inode number, or 1 for an attribute.
    #[prost(uint64, tag = "3")]
    pub(super) before: u64,
}

impl Slot {
    pub(crate) fn new(owner: csv_types::FileId, name: &[u8], before: u64) -> Slot {
        Slot { owner: owner.into(), name_digest: digest(name), before }
    }
}

/// A byte range of a file.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Span {
    #[prost(message, required, tag = "1")]
    pub(crate) file: FileId,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) len: u64,
    /// The mode of fallocate(2).
    #[prost(uint32, tag = "4")]
    pub(crate) mode: u32,
}

/// What the reply to an applied call is built from.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Applied {
    /// The file that was created or truncated.
    #[prost(message, optional, tag = "1")]
    pub(crate) file: Option<FileId>,
    /// Bytes copied.
    #[prost(uint64, tag = "2")]
    pub(crate) count: u64,
}

impl Entry {
    pub(super) fn name(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    /// `None` for a name that [`Entry::name`] does not produce.
    pub(super) fn parse(name: &[u8]) -> Option<Entry> {
        let entry = Entry::decode(URL_SAFE_NO_PAD.decode(name).ok()?.as_slice()).ok()?;
        (entry.name().as_bytes() == name).then_some(entry)
    }
}

/// A name may take 255 bytes, which is all that an entry has. The first eight bytes of its SHA-256 stand in.
pub(super) fn digest(name: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, name);
    digest.as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_entry_fits_a_file_name() {
        let file = FileId { ino: u64::MAX, generation: u32::MAX };
        let span = Span { file, offset: u64::MAX, len: u64::MAX, mode: u32::MAX };
        let key = CallKey { node: u32::MAX, session: u64::MAX, id: u64::MAX };
        let entry = Entry { key, epoch: u64::MAX, is_buffered: true, state: Some(State::Clearing(span)) };
        assert!(entry.name().len() <= csv_proto::NAME_BYTES_MAX);
        assert_eq!(Entry::parse(entry.name().as_bytes()), Some(entry));
    }

    #[test]
    fn version_1_is_stable() {
        let key = CallKey { node: 2, session: 7, id: 5 };
        let entry = Entry { key, epoch: 3, is_buffered: false, state: Some(State::Failed(2)) };
        assert_eq!(Entry::parse(b"Cg0IAhEHAAAAAAAAABgFEANQAg"), Some(entry));
        assert_eq!(digest(b"abc"), 0xeacf_018f_bf16_78ba);
        assert_eq!([&b"."[..], b"node.2", b"AAAA"].map(Entry::parse), [None; 3]);
    }
}
