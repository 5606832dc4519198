//! The `Range` header of a download (RFC 9110, section 14).

use serde::{Deserialize, Serialize};
use std::ops::Range;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ByteRange {
    /// The offsets of the first and the last byte.
    Between(u64, u64),
    /// This many bytes at the end.
    Last(u64),
}

impl ByteRange {
    /// `None` for another unit, several ranges or an invalid one. The whole file is sent then, as the standard allows.
    #[must_use]
    pub fn parse(header: &str) -> Option<ByteRange> {
        let (_, range) =
            header.split_once('=').filter(|(unit, _)| unit.trim().eq_ignore_ascii_case("bytes"))?;
        let number = |text: &str| {
            text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().unwrap_or(u64::MAX))
        };
        match range.trim().split_once('-')? {
            ("", "") => None,
            ("", count) => number(count).map(ByteRange::Last),
            (first, last) => number(first)
                .zip(number(last))
                .filter(|(first, last)| first <= last)
                .map(|(first, last)| ByteRange::Between(first, last)),
        }
    }

    /// The offsets in a file of `size` bytes. Empty if the range cannot be satisfied.
    #[must_use]
    pub fn within(self, size: u64) -> Range<u64> {
        match self {
            ByteRange::Between(first, last) => first.min(size)..last.saturating_add(1).min(size),
            ByteRange::Last(count) => size.saturating_sub(count)..size,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_cut_to_the_file_or_ignored() {
        let of = |header| ByteRange::parse(header).map(|range| range.within(100));
        for (header, expected) in [
            ("bytes=0-0", 0..1),
            ("Bytes=90-", 90..100),
            ("bytes=-10", 90..100),
            ("bytes=-500", 0..100),
            ("bytes=5-99999999999999999999", 5..100),
            ("bytes=100-", 100..100),
            ("bytes=-0", 100..100),
        ] {
            assert_eq!(of(header), Some(expected), "{header}");
        }
        for header in ["", "bytes=-", "bytes=5-4", "bytes=0-1,5-6", "bytes=+1-2", "lines=0-1"] {
            assert_eq!(of(header), None, "{header}");
        }
    }
}
