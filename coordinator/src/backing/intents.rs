//! What the intent log holds, byte by byte (decision 056).
//!
//! The log is a row of batches. Each begins on a block of 4,096 bytes, so that no write touches
//! what was acknowledged before:
//!
//! ```text
//! 0         16        20        24
//! | nonce   | length  | CRC-32  | `Batch` as protobuf, `length` bytes | zeros up to the next block
//! ```
//!
//! Numbers are little endian. The row ends in front of the first block that is not such a batch. The nonce is
//! drawn anew at each checkpoint. It is random because older batches hold users' data, which could else pose
//! as a later batch. The one that counts stands in the attribute `trusted.csv.intents` of the log's file, in
//! a [`Head`] as protobuf.

use super::data::{DIRECT_ALIGN, pwrite_full};
use super::{CallKey, Result};
use bytes::Bytes;
use csv_lun::AlignedBuf;
use csv_proto::{FileId, LogPosition, SetAttr, Time};
use prost::Message;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::os::fd::OwnedFd;

/// The log's file in `/.csvfs`, and its size.
pub(super) const LOG_NAME: &[u8] = b"intents";
pub(super) const LOG_BYTES: u32 = 4 << 20;
const HEAD_NAME: &str = "trusted.csv.intents";
const HEAD_BYTES_MAX: usize = 256;

/// Tells the batches that count from those that are left of earlier ones.
pub(super) type Nonce = [u8; 16];

/// What the journal knows of the log. An attribute changes in order with everything else there.
#[derive(Message)]
pub(super) struct Head {
    /// Everything up to here is in the file system; the first batch goes on behind it.
    #[prost(message, required, tag = "1")]
    pub(super) committed: LogPosition,
    /// The nonce is empty when no batch counts.
    #[prost(bytes = "vec", tag = "2")]
    nonce: Vec<u8>,
    /// The log holds only zeros. Earlier releases leave file contents in it, and never set this.
    #[prost(bool, tag = "3")]
    pub(super) is_wiped: bool,
}

impl Head {
    pub(super) fn open(committed: LogPosition, nonce: Nonce) -> Head {
        Head { committed, nonce: nonce.into(), is_wiped: false }
    }

    pub(super) fn closed(committed: LogPosition, is_wiped: bool) -> Head {
        Head { committed, nonce: Vec::new(), is_wiped }
    }

    pub(super) fn nonce(&self) -> Option<Nonce> {
        self.nonce.as_slice().try_into().ok()
    }

    /// The head of the log that is open as `fd`, if it has one.
    pub(super) fn read(fd: &OwnedFd) -> Result<Option<Head>> {
        let mut value = [0; HEAD_BYTES_MAX];
        match rustix::fs::fgetxattr(fd, HEAD_NAME, &mut value[..]) {
            Err(Errno::NODATA) => Ok(None),
            len => Head::decode(&value[..len?]).map(Some).map_err(|_| Errno::IO),
        }
    }

    pub(super) fn write(&self, fd: &OwnedFd) -> Result<()> {
        rustix::fs::fsetxattr(fd, HEAD_NAME, &self.encode_to_vec(), XattrFlags::empty())
    }
}

/// One change of a file or directory. Doing all of them again, in order, leads to the same end from
/// every state in between.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Intent {
    /// The file, with its mode, owner and times after the change.
    #[prost(message, required, tag = "1")]
    pub(super) after: SetAttr,
    #[prost(message, optional, tag = "2")]
    pub(super) named: Option<Named>,
    /// Where `data` was written, in bytes.
    #[prost(uint64, tag = "3")]
    pub(super) offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
    /// The file's ctime after the change. Absent from earlier releases.
    #[prost(message, optional, tag = "5")]
    pub(super) ctime: Option<Time>,
}

/// The spare with this number got a name in a directory.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Named {
    #[prost(uint64, tag = "1")]
    pub(super) spare: u64,
    #[prost(message, required, tag = "2")]
    pub(super) dir: FileId,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) name: Bytes,
    /// The call that created it, for the outcome log. Absent from earlier releases.
    #[prost(message, optional, tag = "4")]
    pub(super) call: Option<CallKey>,
    /// The directory's mtime and ctime after the change. Absent from earlier releases.
    #[prost(message, optional, tag = "5")]
    pub(super) dir_time: Option<Time>,
}

#[derive(Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    intents: Vec<Intent>,
}

/// One batch, in whole blocks.
pub(super) fn encode(nonce: Nonce, intents: Vec<Intent>) -> AlignedBuf {
    let body = Batch { intents }.encode_to_vec();
    // A batch of that length fits no log.
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let bytes = [&nonce[..], &len.to_le_bytes(), &crc32fast::hash(&body).to_le_bytes(), &body].concat();
    AlignedBuf::copy_padded(&bytes, DIRECT_ALIGN)
}

/// Overwrites the first `len` bytes of the log with zeros. `fd` is open with `O_DIRECT`.
pub(super) fn wipe(fd: &OwnedFd, len: u64) -> Result<()> {
    let len = usize::try_from(len.min(LOG_BYTES.into())).map_err(|_| Errno::INVAL)?;
    pwrite_full(fd, &AlignedBuf::new(len), 0)
}

/// The intents of a log, in order.
pub(super) fn decode(nonce: Nonce, mut log: &[u8]) -> Vec<Intent> {
    let mut intents = Vec::new();
    while let Some((batch, len)) = first_batch(nonce, log) {
        intents.extend(batch.intents);
        log = log.get(len.next_multiple_of(DIRECT_ALIGN)..).unwrap_or_default();
    }
    intents
}

/// The batch at the start of `log`, and its length in bytes.
fn first_batch(nonce: Nonce, log: &[u8]) -> Option<(Batch, usize)> {
    let (len, rest) = log.strip_prefix(&nonce)?.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let (body, behind) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return None;
    }
    Some((Batch::decode(body).ok()?, log.len() - behind.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: Nonce = [7; 16];

    fn wrote(len: usize) -> Intent {
        Intent { data: vec![1; len].into(), ..Intent::default() }
    }

    fn batch(nonce: Nonce, len: usize) -> Vec<u8> {
        encode(nonce, vec![wrote(len)]).to_vec()
    }

    #[test]
    fn batches_of_any_length_are_read_in_order() {
        for len in DIRECT_ALIGN - 50..DIRECT_ALIGN {
            let log = [batch(NONCE, len), batch(NONCE, 1)].concat();
            assert_eq!(decode(NONCE, &log), [wrote(len), wrote(1)]);
        }
    }

    #[test]
    fn the_log_ends_at_an_earlier_batch_and_at_a_torn_one() {
        let mut torn = batch(NONCE, 5000);
        torn[DIRECT_ALIGN..].fill(0);
        for end in [batch([8; 16], 2), torn, vec![0; DIRECT_ALIGN]] {
            let log = [batch(NONCE, 1), end, batch(NONCE, 3)].concat();
            assert_eq!(decode(NONCE, &log), [wrote(1)]);
        }
        assert_eq!(decode(NONCE, &batch(NONCE, 5000)[..DIRECT_ALIGN]), []);
    }
}
