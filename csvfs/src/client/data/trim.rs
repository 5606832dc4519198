//! Giving free space back to a thin LUN: the coordinator's file system tells the LUN what is free, piece by
//! piece, so that nobody waits for long and each piece is a call like any other.

use crate::client::channel::{Caller, Channel};
use csv_proto as proto;
use csv_types::ByteRange;
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::time::Instant;

/// So much of the file system is looked at in one call, in bytes.
const PIECE_BYTES: u64 = 1 << 30;

/// How far a trim has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trimmed {
    /// Free bytes that the LUN was told of.
    pub(crate) bytes: u64,
    /// Where to go on; `None` at the end.
    pub(crate) next: Option<u64>,
}

/// Trims a range of the file system, which may reach past its end, until it is done or `until` has
/// passed. Free pieces shorter than `min_len` are left out.
///
/// # Errors
/// EOPNOTSUPP when the LUN cannot; EINVAL for a range that begins behind the end; EINTR; EIO.
pub(crate) fn trim(
    chan: &Channel,
    caller: Caller,
    range: ByteRange,
    min_len: u64,
    until: Option<Instant>,
) -> Result<Trimmed, Errno> {
    let ask = |piece: ByteRange| {
        let op = proto::Trim { offset: piece.start, len: piece.len(), min_len };
        match chan.call(caller, Op::Trim(op))?.body {
            Some(Body::Count(count)) => Ok(count.value),
            Some(_) | None => Err(Errno::PROTO),
        }
    };
    pieces(range, ask, || {
        if chan.is_killed(caller) {
            return Err(Errno::INTR);
        }
        Ok(until.is_some_and(|until| Instant::now() >= until))
    })
}

fn pieces(
    range: ByteRange,
    ask: impl Fn(ByteRange) -> Result<u64, Errno>,
    is_time_over: impl Fn() -> Result<bool, Errno>,
) -> Result<Trimmed, Errno> {
    let mut done = Trimmed { bytes: 0, next: Some(range.start) };
    while let Some(at) = done.next {
        let piece = ByteRange::new(at, range.end.min(at.saturating_add(PIECE_BYTES)));
        match ask(piece) {
            Ok(bytes) => done.bytes += bytes,
            // The end of the file system, which only it knows.
            Err(Errno::INVAL) if at > range.start => return Ok(Trimmed { next: None, ..done }),
            Err(errno) => return Err(errno),
        }
        done.next = Some(piece.end).filter(|end| *end < range.end);
        if is_time_over()? {
            break;
        }
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two and a half pieces, of which a quarter is free.
    fn file_system(piece: ByteRange) -> Result<u64, Errno> {
        let end = PIECE_BYTES * 5 / 2;
        if piece.start >= end { Err(Errno::INVAL) } else { Ok((piece.end.min(end) - piece.start) / 4) }
    }

    #[test]
    fn it_ends_with_the_file_system_or_the_range() {
        let trim = |start, end| pieces(ByteRange::new(start, end), file_system, || Ok(false));
        assert_eq!(trim(0, u64::MAX), Ok(Trimmed { bytes: PIECE_BYTES * 5 / 8, next: None }));
        assert_eq!(trim(0, PIECE_BYTES), Ok(Trimmed { bytes: PIECE_BYTES / 4, next: None }));
        assert_eq!(trim(PIECE_BYTES * 3, u64::MAX), Err(Errno::INVAL));
    }

    #[test]
    fn it_goes_on_where_it_stopped() {
        let once = |from| pieces(ByteRange::new(from, u64::MAX), file_system, || Ok(true));
        let first = Trimmed { bytes: PIECE_BYTES / 4, next: Some(PIECE_BYTES) };
        assert_eq!(once(0), Ok(first));
        assert_eq!(once(PIECE_BYTES), Ok(Trimmed { next: Some(PIECE_BYTES * 2), ..first }));
        assert_eq!(once(PIECE_BYTES * 3), Err(Errno::INVAL), "the end was met exactly");
    }
}
