//! The copies that a node keeps of other nodes' histories, in `ORIGIN/DAY/ID`. An origin is the random ID of a node's own store.
//!
//! A file changes only at its end, and only grows. So its [`Digest`] tells which of two versions is newer, and a sender needs no
//! memory of what it has sent: it asks for the digests, and sends the ends of the files that are behind.

use super::store::{DAYS_MAX, Digest, Store, numbered};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::{fs, io};
use uuid::Uuid;

/// Of the pieces in one request. JSON makes them four times as large.
const BATCH_BYTES: usize = 256 << 10;

/// From a node to the keeper of its copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRequest {
    origin: Uuid,
    day: u32,
    /// Without any, the reply has the digests of the day.
    pieces: Vec<Piece>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Piece {
    id: Uuid,
    first_record: u64,
    bytes: Vec<u8>,
}

pub type CopyReply = BTreeMap<Uuid, Digest>;

#[derive(Debug)]
pub(super) struct Copies(pub(super) PathBuf);

impl Copies {
    fn of(&self, origin: Uuid) -> Store {
        Store(self.0.join(origin.to_string()))
    }

    pub(super) fn all(&self) -> io::Result<Vec<(Uuid, Store)>> {
        Ok(numbered(&self.0)?.into_iter().map(|origin| (origin, self.of(origin))).collect())
    }

    pub(super) fn answer(&self, CopyRequest { origin, day, pieces }: &CopyRequest) -> io::Result<CopyReply> {
        let store = self.of(*origin);
        pieces.iter().try_for_each(|piece| store.put(*day, piece.id, piece.first_record, &piece.bytes))?;
        if pieces.is_empty() { store.digests(*day) } else { Ok(CopyReply::new()) }
    }

    /// The copy of a node that has left gets no new days, so this goes by age.
    pub(super) fn prune(&self, today: u32) -> io::Result<()> {
        for (_, store) in self.all()? {
            for day in numbered::<u32>(&store.0)?.into_iter().filter(|day| day.abs_diff(today) > DAYS_MAX) {
                fs::remove_dir_all(store.0.join(day.to_string()))?;
            }
            let _still_has_days = fs::remove_dir(&store.0);
        }
        Ok(())
    }
}

/// Brings the keeper's copy of these days up to date.
pub(super) fn send(
    (origin, store): (Uuid, &Store),
    days: &RangeInclusive<u32>,
    ask: &mut dyn FnMut(CopyRequest) -> io::Result<CopyReply>,
) -> io::Result<()> {
    for day in numbered(&store.0)?.into_iter().filter(|day| days.contains(day)) {
        let mut ask = |pieces| ask(CopyRequest { origin, day, pieces });
        let (theirs, mut pieces, mut batch_bytes) = (ask(Vec::new())?, Vec::new(), 0);
        for (id, own) in store.digests(day)? {
            let kept = theirs.get(&id).copied().unwrap_or_default();
            if own > kept {
                let (first_record, bytes) = store.end_after(day, id, kept)?;
                batch_bytes += bytes.len();
                pieces.push(Piece { id, first_record, bytes });
            }
            if batch_bytes >= BATCH_BYTES {
                ask(std::mem::take(&mut pieces))?;
                batch_bytes = 0;
            }
        }
        if !pieces.is_empty() {
            ask(pieces)?;
        }
    }
    Ok(())
}
