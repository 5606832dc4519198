//! The direct I/O of this node's attached disks, which csvfs does not see, for the history of their volumes.

use super::{Record, Value};
use csv_lun::disk::{Disk, IoCounts};
use std::collections::BTreeMap;

/// By the UUID of each device.
type Counts = BTreeMap<String, IoCounts>;

/// The last counts of one volume's disks.
#[derive(Debug, Default)]
pub struct AttachedDisks(Option<Counts>);

impl AttachedDisks {
    /// The I/O since the last call, if there was any. The record has no time of its own: the volume's owner adds that.
    pub fn sample(&mut self, volume: &str, unix_ms: u64) -> Option<Record> {
        let counts = |disk: Disk| Some((disk.uuid().to_owned(), disk.counts().ok()?));
        self.advance(Disk::all(Some(volume)).ok()?.into_iter().filter_map(counts).collect(), unix_ms)
    }

    #[expect(clippy::cast_precision_loss, reason = "amounts for charts")]
    fn advance(&mut self, now: Counts, unix_ms: u64) -> Option<Record> {
        let (before, mut record) = (self.0.replace(now.clone())?, Record::at(unix_ms));
        for (uuid, new) in now {
            // A disk that was attached meanwhile counts from zero.
            let old = before.get(&uuid).filter(|old| old.reads <= new.reads && old.writes <= new.writes);
            let old = old.copied().unwrap_or_default();
            record.add(Value::Reads, (new.reads - old.reads) as f64);
            record.add(Value::Writes, (new.writes - old.writes) as f64);
            record.add(Value::ReadSeconds, new.read_ms.saturating_sub(old.read_ms) as f64 / 1e3);
            record.add(Value::WriteSeconds, new.write_ms.saturating_sub(old.write_ms) as f64 / 1e3);
        }
        (record != Record::at(unix_ms)).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_io_of_attached_disks_adds_to_the_rates_of_their_volume() {
        let mut disks = AttachedDisks::default();
        let mut rates = |writes: &[(&str, u64)]| {
            let counts = |(uuid, writes): &(&str, u64)| {
                (
                    (*uuid).to_owned(),
                    IoCounts { writes: *writes, write_ms: 2 * writes, ..IoCounts::default() },
                )
            };
            let mut record = disks.advance(writes.iter().map(counts).collect(), 0)?;
            record.add(Value::Seconds, 10.0);
            record.sample().map(|sample| (sample.writes_per_s, sample.write_latency_ms))
        };
        assert_eq!(rates(&[("a", 9000)]), None, "its earlier I/O has no known time");
        assert_eq!(rates(&[("a", 9500), ("b", 500)]), Some((100.0, Some(2.0))));
        assert_eq!(rates(&[("a", 9500)]), None);
        assert_eq!(rates(&[("a", 250)]), Some((25.0, Some(2.0))), "it was attached again");
    }
}
