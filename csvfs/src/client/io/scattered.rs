//! Sends the segments of one direct I/O to the LUN together. In a fragmented image, 1 MiB can have 256 of them.
//!
//! After any failure the caller repeats them one by one, and that code decides what the error means.

use super::reach::{Reach, Spot};
use csv_layout::cache::Segment;
use csv_lun::{AlignedBuf, BufPool, Lun, Ring};
use csv_types::{ByteRange, FileId};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Segments of one I/O that are in flight concurrently.
const DEPTH: u32 = 64;

thread_local! {
    /// A ring belongs to the thread that created it. It is empty between two I/Os.
    static RING: RefCell<Option<(Arc<Lun>, Ring)>> = const { RefCell::new(None) };
}

/// One I/O under a layout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scattered<'a> {
    pub(super) lun: &'a Arc<Lun>,
    pub(super) reach: &'a Reach,
    pub(super) bufs: &'a BufPool,
    pub(super) file: FileId,
    pub(super) segments: &'a [Segment],
}

impl Scattered<'_> {
    /// Reads the segments into `data`, and leaves the holes as they are. Returns the bytes read, or `None` if the caller must do it.
    pub(crate) fn read(self, data: &mut [u8]) -> Option<u64> {
        self.run(None, |part, buf| data[part].copy_from_slice(buf))
    }

    /// As [`Scattered::read`]. No write is in flight on return.
    pub(crate) fn write(self, data: &[u8]) -> Option<u64> {
        self.run(Some(data), |_, _| {})
    }

    /// The segments with data, if there are several and all are whole sectors.
    fn parts(self) -> Option<Vec<(Spot, Range<usize>)>> {
        let (start, sector) = (self.segments.first()?.file_offset, self.lun.logical_block_bytes().into());
        let mut parts = Vec::new();
        for segment in self.segments {
            let Some(spot) = Spot::of(self.file, segment) else { continue };
            if !ByteRange::at(spot.at.0, segment.len).is_aligned(sector) {
                return None;
            }
            let at = usize::try_from(segment.file_offset - start).ok()?;
            parts.push((spot, at..at + usize::try_from(segment.len).ok()?));
        }
        (parts.len() > 1).then_some(parts)
    }

    fn run(self, source: Option<&[u8]>, mut completed: impl FnMut(Range<usize>, &AlignedBuf)) -> Option<u64> {
        let parts = self.parts().filter(|_| !self.lun.is_faulty())?;
        let kept = RING.take().filter(|(lun, _)| Arc::ptr_eq(lun, self.lun)).map(|(_, ring)| ring);
        let mut ring = kept.or_else(|| Ring::new(self.lun.clone(), DEPTH).ok())?;
        let (mut waiting, mut done, mut is_good) = (parts.iter(), VecDeque::new(), true);
        loop {
            while is_good
                && ring.has_room()
                && let Some((spot, part)) = waiting.next()
            {
                is_good = self.start(&mut ring, *spot, part.clone(), source).is_some();
            }
            if ring.in_flight() == 0 {
                break;
            }
            // An error of the ring does not end the I/O in flight, so the wait continues.
            is_good &= ring.wait().and(ring.completions(&mut done)).is_ok();
            for io in done.drain(..) {
                match usize::try_from(io.token) {
                    Ok(at) if io.result.is_ok() => completed(at..at + io.buf.len(), &io.buf),
                    Ok(_) | Err(_) => is_good = false,
                }
                self.bufs.put(io.buf);
            }
        }
        RING.set(Some((self.lun.clone(), ring)));
        is_good.then(|| parts.iter().map(|(_, part)| part.len() as u64).sum())
    }

    fn start(self, ring: &mut Ring, spot: Spot, part: Range<usize>, source: Option<&[u8]>) -> Option<()> {
        let place = self.reach.place_now(spot)?;
        let (token, len, mut buf) = (part.start as u64, part.len(), self.bufs.take(part.len()));
        let Some(data) = source else { return ring.read(token, buf, len, place).ok() };
        buf.copy_from_slice(&data[part]);
        ring.write(token, buf, len, place).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::LunOffset;

    #[test]
    fn more_segments_than_the_ring_holds_reach_their_places() {
        let disk = tempfile::Builder::new().tempfile_in("/var/tmp").unwrap();
        disk.as_file().set_len(1 << 20).unwrap();
        let lun = &Arc::new(Lun::open(disk.path(), csv_lun::LunOptions::default()).unwrap());
        let reversed = |n: u64| Segment {
            file_offset: (n + 9) * 4096,
            len: 4096,
            lun_offset: Some(LunOffset((255 - n) * 4096)),
        };
        let segments: &Vec<_> = &(0..256).map(reversed).collect();
        let (reach, bufs) = (&Reach::default(), &BufPool::new());
        let io = Scattered { lun, reach, bufs, file: FileId::default(), segments };
        let (data, mut back): (Vec<u8>, _) = ((0..=255).flat_map(|n| [n; 4096]).collect(), vec![0; 1 << 20]);
        assert_eq!((io.write(&data), io.read(&mut back)), (Some(1 << 20), Some(1 << 20)));
        assert!(back == data && std::fs::read(disk.path()).unwrap().iter().eq(data.iter().rev()));
        disk.as_file().set_len(255 * 4096).unwrap();
        assert_eq!(io.read(&mut back), None, "one segment fails");
    }
}
