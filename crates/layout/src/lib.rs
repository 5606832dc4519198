//! What is lent of each file, to whom (coordinator side, [`table`]), and what this node holds (client side,
//! [`cache`]). Pure: time comes in as milliseconds of a monotonic clock, effects go out as values.

pub mod cache;
pub mod table;

mod mutation;
mod rights;

#[cfg(test)]
mod model;

use csv_types::{ByteRange, LunOffset};

/// Guest disks are allocated in aligned units of this size.
pub const UNIT_BYTES: u64 = 1 << 20;
/// Shared blocks are copied in aligned units of this size. A larger one slows first writes down, and a smaller one adds more extents.
/// It equals the default copy-on-write unit of XFS.
pub const COPY_UNIT_BYTES: u64 = 128 << 10;

/// What a grant allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Access {
    /// Read the LUN blocks of the range.
    Read,
    /// Read, and write whole LUN blocks; other nodes may hold the same.
    Write,
    /// Read and write any bytes; no other node holds anything that overlaps.
    Exclusive,
}

impl Access {
    /// May two different nodes hold these at once on a common byte?
    #[must_use]
    pub fn compatible(self, other: Access) -> bool {
        self != Access::Exclusive && other != Access::Exclusive
    }
}

/// Where a piece of a file lies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Extent {
    /// Byte offset in the file.
    pub file_offset: u64,
    /// Bytes, never 0.
    pub len: u64,
    /// Place on the LUN, or `None` for a hole or unwritten space: reads as zeros, is never written under the grant.
    pub lun_offset: Option<LunOffset>,
    /// Another file maps the same blocks. They may be read, but never written under the grant.
    pub is_shared: bool,
    /// Unwritten space, which a discard would free.
    pub is_reserved: bool,
}

impl Extent {
    /// One past the last byte in the file.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.file_offset.saturating_add(self.len)
    }

    /// Its bytes in the file.
    #[must_use]
    pub fn range(&self) -> ByteRange {
        ByteRange::at(self.file_offset, self.len)
    }

    /// Appends it to a map, joined with the last extent if it continues that.
    pub fn append_to(self, extents: &mut Vec<Extent>) {
        let continuation = |last: &Extent| Extent {
            file_offset: last.end(),
            len: self.len,
            lun_offset: last.lun_offset.map(|at| LunOffset(at.0 + last.len)),
            ..*last
        };
        match extents.last_mut() {
            Some(last) if continuation(last) == self => last.len += self.len,
            Some(_) | None => extents.extend((self.len > 0).then_some(self)),
        }
    }

    /// From the first extent's start to the last one's end.
    #[must_use]
    pub fn hull(extents: &[Extent]) -> ByteRange {
        let start = extents.first().map_or(0, |extent| extent.file_offset);
        ByteRange::new(start, extents.last().map_or(start, Extent::end))
    }
}
