//! What a client tells a new coordinator. Blocks are in use under what is held, and under I/O that is still in flight
//! on ranges that the old coordinator recalled; both must be told, or the new one could give the blocks away.

use super::flight::IoKind;
use super::{EofRight, LayoutCache, eof_range};
use crate::Access;
use csv_types::ByteRange;

/// One thing held, for reclaim at a new coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldGrant {
    /// The newest grant of the file, or that of the end-of-file right.
    pub seq: u64,
    /// Where.
    pub range: ByteRange,
    /// Strongest access.
    pub access: Access,
    /// Present in one of the grants when the end-of-file right is held.
    pub eof: Option<EofRight>,
}

impl LayoutCache {
    /// Before reclaim at a new coordinator: the recalls of the old one are void and will not be answered. What they
    /// took stays taken, except for the end-of-file right, which is still here while writes may move the end.
    pub fn forget_recalls(&mut self) {
        self.recalls.clear();
        self.eof = self.eof.or(self.eof_leaving);
        self.eof_leaving = None;
    }

    /// Everything that blocks may be read or written under, for reclaim: what is held, and what is in flight on
    /// ranges that an earlier coordinator recalled.
    #[must_use]
    pub fn held(&self) -> Vec<HeldGrant> {
        let grant = |(range, access)| HeldGrant { seq: self.seq_seen, range, access, eof: None };
        let mut held: Vec<HeldGrant> = self.map.rights(self.before_eof_right()).map(grant).collect();
        held.extend(self.held_eof());
        self.held_in_flight(&mut held);
        held
    }

    fn held_in_flight(&self, held: &mut Vec<HeldGrant>) {
        for io in self.flight.iter() {
            let access = match io.kind {
                IoKind::Read => Access::Read,
                IoKind::Write => Access::Write,
                IoKind::Rmw => Access::Exclusive,
            };
            if !io.range.is_empty() && !self.map.allows(io.range, access) {
                held.push(HeldGrant { seq: self.seq_seen, range: io.range, access, eof: None });
            }
        }
    }

    /// The right keeps its own number: a restarted csvfs knows no other, and commits its sizes under that one.
    fn held_eof(&self) -> Option<HeldGrant> {
        let eof = self.eof.or(self.eof_leaving)?;
        let range = eof_range(eof.right.size);
        Some(HeldGrant { seq: eof.seq, range, access: Access::Exclusive, eof: Some(eof.right) })
    }
}
