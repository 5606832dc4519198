//! The files of a node's history: `DAY/ID`, with a record for each minute (docs/internals/formats.md).
//!
//! Nothing is flushed. A power cut loses the last seconds, and a reader skips a damaged record.

use super::record::{RECORD_BYTES, Record};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::PathBuf;
use uuid::Uuid;

const DAY_MINUTES: u32 = 1440;
/// A week, and the present day.
pub const DAYS_MAX: u32 = 8;
/// In one file. More than a day's minutes are needed only if the clock is set back.
const RECORDS_MAX: u64 = 2000;
/// An event is marked after a delay, so its minute may not be the last.
const SEARCHED_RECORDS: u64 = 8;

#[derive(Debug)]
pub(super) struct Store(pub(super) PathBuf);

impl Store {
    /// Adds to the record of its minute. Only one thread may do that at a time.
    pub(super) fn add(&self, id: Uuid, mut record: Record) -> io::Result<()> {
        let day = record.minute / DAY_MINUTES;
        let open = || {
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.0.join(format!("{day}/{id}")))
        };
        let file = match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => self.begin_day(day).and_then(|()| open()),
            other => other,
        }?;
        let (count, size) = (file.metadata()?.len() / RECORD_BYTES as u64, RECORD_BYTES as u64);
        let first = count.saturating_sub(SEARCHED_RECORDS);
        let mut tail = vec![0; usize::try_from((count - first) * size).unwrap_or_default()];
        file.read_exact_at(&mut tail, first * size)?;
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
        let mut days = Vec::from_iter(
            self.0.read_dir()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok()),
        );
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
            let bytes = match fs::read(self.0.join(format!("{day}/{id}"))) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other?,
            };
            let records = bytes.as_chunks().0.iter().filter_map(Record::decode);
            records.filter(|record| minutes.contains(&record.minute)).for_each(&mut found);
        }
        Ok(())
    }
}
