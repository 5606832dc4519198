//! What every file may look like, for all nodes at once: the reference that reads are held against.
//!
//! Pure: it is told what is sent and what is answered, and says whether what was read can be. Sizes are in
//! cells.

use super::appends::Appends;
use super::history::{History, Moment};
use crate::cells::{CELL_BYTES, Run, Seen, Stamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// How many of the last things that happened a fault's message shows.
const LOG_LEN: usize = 4000;
const LOG_SHOWN: usize = 40;
const BLOCK_LOG_LEN: usize = 10;
const BLOCK_CELLS: u64 = 4096 / CELL_BYTES;

/// What a cell holds; nothing stands for zeros.
pub type Value = Option<Stamp>;

/// Cells of a file that one worker alone changes.
pub type Claim = (u32, Range<u64>);

/// A size that moves is anything in between until it was answered, and a loss may leave it there.
type Size = (u64, u64);

/// What an operation makes of a file.
#[derive(Debug, Clone)]
pub struct Change {
    pub file: u32,
    pub at: u64,
    pub values: Vec<Value>,
    /// Size afterwards, when it is set or moves.
    pub size: Option<u64>,
}

impl Change {
    /// A write of so many cells.
    #[must_use]
    pub fn write(at: u64, cells: u64, first: Stamp) -> Change {
        let count = u32::try_from(cells).unwrap_or(u32::MAX);
        let values = (0..count).map(|cell| Some(first.after(cell))).collect();
        Change { file: first.file, at, values, size: None }
    }

    /// So many cells become zeros.
    #[must_use]
    pub fn zero(file: u32, at: u64, cells: u64) -> Change {
        Change { file, at, values: (0..cells).map(|_| None).collect(), size: None }
    }
}

#[derive(Debug)]
struct Book {
    size: History<Size>,
    cells: Vec<History<Value>>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct Oracle {
    now: Moment,
    /// Up to then something may have been lost; the end of time while it may be.
    lost_until: Moment,
    /// Moments at which those began who are reading.
    reading: BTreeSet<Moment>,
    files: BTreeMap<u32, Book>,
    /// Attributes and names, each with the number of the write that made it so, or 0.
    places: BTreeMap<String, History<u64>>,
    writes: u64,
    appends: Appends,
    log: VecDeque<(Moment, Option<u32>, String)>,
    /// The last changes of each block, by file and block number. Its damage may be found long after they have left `log`.
    block_logs: BTreeMap<(u32, u64), VecDeque<String>>,
}

impl Oracle {
    pub fn tick(&mut self) -> Moment {
        self.now += 1;
        self.now
    }

    /// A number for a write; it tells who writes.
    pub fn number(&mut self, writer: u8) -> u64 {
        self.writes += 1;
        self.writes << 8 | u64::from(writer)
    }

    /// Notes something for the message of a later fault.
    pub fn note(&mut self, file: Option<u32>, text: String) {
        let now = self.tick();
        self.log.push_back((now, file, text));
        if self.log.len() > LOG_LEN {
            self.log.pop_front();
        }
    }

    /// As [`Oracle::note`], and also for each block that the change touches.
    pub fn note_change(&mut self, change: &Change, text: String) {
        let end = change.at + change.values.len() as u64;
        for block in change.at / BLOCK_CELLS..end.div_ceil(BLOCK_CELLS) {
            let log = self.block_logs.entry((change.file, block)).or_default();
            log.push_back(format!("\n  {} {text}", self.now + 1));
            if log.len() > BLOCK_LOG_LEN {
                log.pop_front();
            }
        }
        self.note(Some(change.file), text);
    }

    /// The last things that happened, to a file if one is named.
    #[must_use]
    pub fn recent(&self, file: Option<u32>) -> String {
        let about = |of: &Option<u32>| file.is_none() || of.is_none() || *of == file;
        let lines: Vec<String> = self
            .log
            .iter()
            .rev()
            .filter(|(_, of, _)| about(of))
            .take(LOG_SHOWN)
            .map(|(at, _, text)| format!("  {at} {text}"))
            .collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    /// From now on nodes may lose what is not durable.
    pub fn losing(&mut self) {
        self.lost_until = Moment::MAX;
    }

    /// May nodes lose something now?
    #[must_use]
    pub fn is_losing(&self) -> bool {
        self.lost_until == Moment::MAX
    }

    /// Nothing is lost any more.
    pub fn safe(&mut self) {
        if self.is_losing() {
            self.lost_until = self.tick();
        }
    }

    /// When the last loss was over.
    #[must_use]
    pub fn lost_until(&self) -> Moment {
        self.lost_until
    }

    /// A new file of `size` cells of zeros, which may get up to `max`.
    pub fn add(&mut self, file: u32, size: u64, max: u64) {
        let cells = (0..max).map(|_| History::new(None)).collect();
        self.files.insert(file, Book { size: History::new((size, size)), cells });
    }

    /// An operation is about to be sent.
    pub fn begin(&mut self, change: &Change) {
        let (now, lost_until) = (self.tick(), self.lost_until);
        let Some(book) = self.files.get_mut(&change.file) else { return };
        for (cell, value) in book.cells.iter_mut().skip(index(change.at)).zip(&change.values) {
            cell.begin(*value);
        }
        if let Some(size) = change.size {
            let between = book.between(size, now, lost_until);
            book.size.begin(between);
        }
    }

    /// The next write, which starts with this stamp, uses `O_APPEND`.
    pub fn begin_append(&mut self, first: Stamp) {
        let now = self.tick();
        let Some(book) = self.files.get(&first.file) else { return };
        let (min, max) = book.between(first.cell.into(), now, Moment::MAX);
        self.appends.begin(first, now, min..=max);
    }

    /// That write has returned.
    pub fn end_append(&mut self, first: Stamp) {
        self.appends.end(first, self.lost_until);
    }

    /// It was answered and has done everything.
    pub fn finish(&mut self, change: &Change) {
        let now = self.tick();
        let Some(book) = self.files.get_mut(&change.file) else { return };
        for (cell, value) in book.cells.iter_mut().skip(index(change.at)).zip(&change.values) {
            cell.finish(*value, now);
        }
        if let Some(size) = change.size {
            book.size.set((size, size), now);
        }
    }

    /// A sync that was sent at `since` was answered.
    pub fn synced(&mut self, claims: &[Claim], since: Moment) {
        let eldest = self.reading.first().copied().unwrap_or(self.now);
        for (file, cells) in claims {
            let Some(book) = self.files.get_mut(file) else { continue };
            // Who has the end of a file has its size.
            if cells.end >= book.cells.len() as u64 {
                book.size.sync(since, eldest);
            }
            book.claimed(cells).for_each(|cell| cell.sync(since, eldest));
        }
    }

    /// What was written there and is not durable may be there or not.
    pub fn doubt(&mut self, claims: &[Claim]) {
        for (file, cells) in claims {
            let Some(book) = self.files.get_mut(file) else { continue };
            if cells.end >= book.cells.len() as u64 {
                book.size.doubt();
            }
            book.claimed(cells).for_each(History::doubt);
        }
    }

    /// The size, when it is certain.
    #[must_use]
    pub fn size(&self, file: u32) -> Option<u64> {
        let size = self.files.get(&file)?.size.only(self.now, self.lost_until)?;
        (size.0 == size.1).then_some(size.0)
    }

    /// The largest size that it may have.
    #[must_use]
    pub fn size_max(&self, file: u32) -> u64 {
        let possible = self.files.get(&file).map(|book| book.size.possible(self.now, self.lost_until));
        possible.and_then(|sizes| sizes.map(|size| size.1).max()).unwrap_or(0)
    }

    /// What is in some cells, when that is certain.
    #[must_use]
    pub fn values(&self, file: u32, at: u64, cells: u64) -> Option<Vec<Value>> {
        let cells = self.files.get(&file)?.cells.get(index(at)..index(at + cells))?;
        cells.iter().map(|cell| cell.only(self.now, self.lost_until)).collect()
    }

    /// Somebody begins to read.
    pub fn begin_read(&mut self) -> Moment {
        let now = self.tick();
        self.reading.insert(now);
        now
    }

    /// The reader that began at `since` is done with what it read.
    pub fn end_read(&mut self, since: Moment) {
        self.reading.remove(&since);
    }

    /// Can it be that somebody who began at `since` finds that size?
    ///
    /// # Errors
    /// It cannot; in words.
    pub fn check_size(&self, file: u32, since: Moment, size: u64) -> Result<(), String> {
        let Some(book) = self.files.get(&file) else { return Ok(()) };
        if book.size.possible(since, self.lost_until).any(|(min, max)| (min..=max).contains(&size)) {
            return Ok(());
        }
        Err(format!("file {file} has {size} cells; its sizes: {}", book.size.tell()))
    }

    /// Can it be that somebody who began at `since`, and wanted `asked` cells, read that?
    ///
    /// # Errors
    /// It cannot; in words.
    pub fn check(
        &self,
        file: u32,
        since: Moment,
        (at, asked): (u64, u64),
        (bytes, runs): (u64, &[Run]),
    ) -> Result<(), String> {
        let Some(book) = self.files.get(&file) else { return Ok(()) };
        let got = bytes / CELL_BYTES;
        let fits = |(min, max): Size| {
            (min.saturating_sub(at).min(asked)..=max.saturating_sub(at).min(asked)).contains(&got)
        };
        if bytes % CELL_BYTES != 0 || !book.size.possible(since, self.lost_until).any(fits) {
            return Err(format!(
                "file {file}: {bytes} bytes read of {asked} cells at {at}; its sizes: {}",
                book.size.tell()
            ));
        }
        for (number, seen) in (at..).zip(runs.iter().flat_map(Run::each)) {
            let Some(cell) = book.cells.get(index(number)) else { break };
            let is = |value: Value, seen: &Seen| match (value, seen) {
                (None, Seen::Zeros) => true,
                (Some(stamp), Seen::Stamp(found)) => stamp == *found,
                _ => false,
            };
            let is_appended = |seen: &Seen| {
                let Seen::Stamp(found) = seen else { return false };
                self.appends.explain(file, number, *found, self.lost_until)
            };
            let wrong = seen.iter().find(|seen| {
                !cell.possible(since, self.lost_until).any(|value| is(value, seen)) && !is_appended(seen)
            });
            if let Some(wrong) = wrong {
                return Err(format!(
                    "file {file} cell {number} (byte {}) has {}, read since {since}, lost until {}; it can be: {}\n\
                     changes of its block:{}\nlast events:",
                    number * CELL_BYTES,
                    tell(wrong),
                    self.lost_until,
                    cell.tell(),
                    self.block_logs
                        .get(&(file, number / BLOCK_CELLS))
                        .into_iter()
                        .flatten()
                        .cloned()
                        .collect::<String>()
                ));
            }
        }
        Ok(())
    }

    /// Nobody writes, and this is what was read from the start of a file to its end: from now on it is so.
    pub fn settle(&mut self, file: u32, size: u64, runs: &[Run]) {
        let (now, lost_until) = (self.tick(), self.lost_until);
        let Some(book) = self.files.get_mut(&file) else { return };
        book.settle_size(size, now, lost_until);
        for (cell, seen) in book.cells.iter_mut().zip(runs.iter().flat_map(Run::each)) {
            match seen[..] {
                [Seen::Zeros] => cell.settle(None, now, lost_until),
                [Seen::Stamp(stamp)] => cell.settle(Some(stamp), now, lost_until),
                // Torn by a write that failed.
                _ => {}
            }
        }
    }

    /// A place is about to get a value.
    pub fn begin_place(&mut self, name: &str, value: u64) {
        self.tick();
        self.places.entry(name.to_owned()).or_insert_with(|| History::new(0)).begin(value);
    }

    pub fn finish_place(&mut self, name: &str, value: u64) {
        let now = self.tick();
        if let Some(place) = self.places.get_mut(name) {
            place.finish(value, now);
        }
    }

    /// Can it be that somebody who began at `since` finds that value?
    ///
    /// # Errors
    /// It cannot; in words.
    pub fn check_place(&self, name: &str, since: Moment, value: u64) -> Result<(), String> {
        let never = History::new(0);
        let place = self.places.get(name).unwrap_or(&never);
        if place.possible(since, self.lost_until).any(|possible| possible == value) {
            return Ok(());
        }
        let until = self.lost_until;
        Err(format!("{name} is {value}, read since {since}, lost until {until}; it can be: {}", place.tell()))
    }

    /// Nobody writes, and the place has this value, durably.
    pub fn settle_place(&mut self, name: &str, value: u64) {
        self.places.insert(name.to_owned(), History::new(value));
    }

    /// All places that have ever had a value.
    #[must_use]
    pub fn places(&self) -> Vec<String> {
        self.places.keys().cloned().collect()
    }

    /// Nobody writes, and the file has this size.
    pub fn settle_size(&mut self, file: u32, size: u64) {
        let (now, lost_until) = (self.tick(), self.lost_until);
        if let Some(book) = self.files.get_mut(&file) {
            book.settle_size(size, now, lost_until);
        }
    }
}

impl Book {
    fn claimed(&mut self, cells: &Range<u64>) -> impl Iterator<Item = &mut History<Value>> {
        let end = index(cells.end).min(self.cells.len());
        self.cells[index(cells.start).min(end)..end].iter_mut()
    }

    /// All sizes that there may be while it moves to `size`.
    fn between(&self, size: u64, now: Moment, lost_until: Moment) -> Size {
        let from = self.size.possible(now, lost_until);
        from.fold((size, size), |(min, max), one| (min.min(one.0), max.max(one.1)))
    }

    /// Whatever was behind the end does not come back when the file grows.
    fn settle_size(&mut self, size: u64, now: Moment, lost_until: Moment) {
        self.size.settle((size, size), now, lost_until);
        self.cells.iter_mut().skip(index(size)).for_each(|cell| cell.settle(None, now, lost_until));
    }
}

fn tell(seen: &Seen) -> String {
    match seen {
        Seen::Zeros => "zeros".into(),
        Seen::Noise(bytes) => format!("bytes that nobody wrote: {bytes:02x?}"),
        Seen::Stamp(stamp) => {
            format!("write {} of worker {}: {stamp:?}", stamp.write >> 8, stamp.write & 0xff)
        }
    }
}

/// Files of the checker are small; a larger number shows as a place that is not there.
fn index(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}
