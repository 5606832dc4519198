//! The files of a node's history: `DAY/ID`, with a record for each minute (docs/internals/formats.md).
//!
//! Nothing is flushed. A power cut loses the last seconds, and a reader skips a damaged record.

use super::record::{RECORD_BYTES, Record};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use uuid::Uuid;

pub(super) const DAY_MINUTES: u32 = 1440;
/// A week, and the present day.
pub const DAYS_MAX: u32 = 8;
/// In one file. More than a day's minutes are needed only if the clock is set back.
const RECORDS_MAX: u64 = 2000;
/// An event is marked after a delay, so its minute may not be the last.
const SEARCHED_RECORDS: u64 = 8;

/// The number of records in a file, and the sum of the words of those that can still change. Both only grow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest(u64, u64);

/// The entries of a directory whose names are numbers or IDs.
pub(super) fn numbered<T: FromStr>(dir: &Path) -> io::Result<Vec<T>> {
    match dir.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => Ok(entries?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()),
    }
}

/// The records of a file from `first(count)` on, and that number.
fn read_end(file: &File, first: impl FnOnce(u64) -> u64) -> io::Result<(u64, Vec<u8>)> {
    let (count, size) = (file.metadata()?.len() / RECORD_BYTES as u64, RECORD_BYTES as u64);
    let first = first(count).min(count);
    let mut end = vec![0; usize::try_from((count - first) * size).unwrap_or_default()];
    file.read_exact_at(&mut end, first * size).map(|()| (first, end))
}

fn first_changeable(count: u64) -> u64 {
    count.saturating_sub(SEARCHED_RECORDS)
}

#[derive(Debug)]
pub(super) struct Store(pub(super) PathBuf);

impl Store {
    fn path(&self, day: u32, id: Uuid) -> PathBuf {
        self.0.join(format!("{day}/{id}"))
    }

    fn open(&self, day: u32, id: Uuid) -> io::Result<File> {
        let open =
            || File::options().read(true).write(true).create(true).truncate(false).open(self.path(day, id));
        match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => self.begin_day(day).and_then(|()| open()),
            other => other,
        }
    }

    /// Identifies this store in its copies. Unlike a node's number, it stays when the node rejoins, and not when its disk is replaced.
    pub(super) fn origin(&self) -> io::Result<Uuid> {
        let path = self.0.join("origin");
        if let Some(origin) = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok()) {
            return Ok(origin);
        }
        let origin = Uuid::new_v4();
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        csv_sys::replace::durably(&path, origin.to_string(), csv_sys::replace::PRIVATE).map(|()| origin)
    }

    pub(super) fn digests(&self, day: u32) -> io::Result<BTreeMap<Uuid, Digest>> {
        let digest = |id| {
            let (first, end) = read_end(&File::open(self.path(day, id))?, first_changeable)?;
            let sum = end.as_chunks().0.iter().map(|word| u64::from(u32::from_le_bytes(*word))).sum();
            Ok((id, Digest(first + (end.len() / RECORD_BYTES) as u64, sum)))
        };
        numbered(&self.0.join(day.to_string()))?.into_iter().map(digest).collect()
    }

    /// The records that may differ from those of an earlier version of the file, and the number of the first.
    pub(super) fn end_after(
        &self,
        day: u32,
        id: Uuid,
        Digest(count, _): Digest,
    ) -> io::Result<(u64, Vec<u8>)> {
        read_end(&File::open(self.path(day, id))?, |_| first_changeable(count))
    }

    /// Writes what [`Store::end_after`] has returned for the original.
    pub(super) fn put(&self, day: u32, id: Uuid, first: u64, records: &[u8]) -> io::Result<()> {
        if first.saturating_add(records.len().div_ceil(RECORD_BYTES) as u64) > RECORDS_MAX {
            return Err(io::Error::other(format!("a day of the history has at most {RECORDS_MAX} records")));
        }
        self.open(day, id)?.write_all_at(records, first * RECORD_BYTES as u64)
    }

    /// Adds to the record of its minute. Only one thread may do that at a time.
    pub(super) fn add(&self, id: Uuid, mut record: Record) -> io::Result<()> {
        let file = self.open(record.minute / DAY_MINUTES, id)?;
        let (first, tail) = read_end(&file, first_changeable)?;
        let (count, size) = (first + (tail.len() / RECORD_BYTES) as u64, RECORD_BYTES as u64);
        let mut recent =
            (first..).zip(tail.as_chunks().0).filter_map(|(at, bytes)| Some((at, Record::decode(bytes)?)));
        let same = recent.find(|(_, old)| old.minute == record.minute);
        same.iter().for_each(|(_, old)| record.merge(old));
        match same.map_or(count, |(at, _)| at) {
            RECORDS_MAX.. => Ok(()),
            at => file.write_all_at(&record.encode(), at * size),
        }
    }

    /// Makes room by count and not by age, so that a clock that is wrong once costs one day of the history.
    fn begin_day(&self, day: u32) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.join(day.to_string()))?;
        let mut days = numbered::<u32>(&self.0)?;
        days.sort_by_key(|other| other.abs_diff(day));
        days.iter()
            .skip(DAYS_MAX as usize)
            .try_for_each(|old| fs::remove_dir_all(self.0.join(old.to_string())))
    }

    pub(super) fn read(
        &self,
        id: Uuid,
        minutes: &RangeInclusive<u32>,
        mut found: impl FnMut(Record),
    ) -> io::Result<()> {
        for day in (minutes.start() / DAY_MINUTES..=minutes.end() / DAY_MINUTES).take(DAYS_MAX as usize + 1) {
            let bytes = match fs::read(self.path(day, id)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other?,
            };
            let records = bytes.as_chunks().0.iter().filter_map(Record::decode);
            records.filter(|record| minutes.contains(&record.minute)).for_each(&mut found);
        }
        Ok(())
    }
}
