//! What a VM or volume has used in some time. All values are sums, so records of any length and from any node can be added.

use csv_api_client::model::{MarkKind, Sample, VmRates};
use serde::{Deserialize, Serialize};

pub(super) const MINUTE_MS: u64 = 60_000;
const VALUES: usize = 11;
pub(super) const RECORD_BYTES: usize = 8 + 4 * VALUES;
/// In the order of their bits.
const MARKS: [MarkKind; 6] = [
    MarkKind::Migration,
    MarkKind::Start,
    MarkKind::Snapshot,
    MarkKind::Backup,
    MarkKind::Pause,
    MarkKind::IoMode,
];

/// In the order in which they are stored.
#[derive(Debug, Clone, Copy)]
pub enum Value {
    /// How long it was observed.
    Seconds,
    CpuSeconds,
    /// A VM's memory or a volume's used space, times the seconds.
    ByteSeconds,
    ReceivedBytes,
    SentBytes,
    Reads,
    Writes,
    ReadBytes,
    WrittenBytes,
    ReadSeconds,
    WriteSeconds,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Since 1970.
    pub(super) minute: u32,
    marks: u32,
    values: [f64; VALUES],
}

#[must_use]
pub fn minute_of(unix_ms: u64) -> u32 {
    u32::try_from(unix_ms / MINUTE_MS).unwrap_or(u32::MAX)
}

impl Record {
    #[must_use]
    pub fn at(unix_ms: u64) -> Record {
        Record { minute: minute_of(unix_ms), ..Record::default() }
    }

    #[must_use]
    pub fn marked(mut self, kind: MarkKind) -> Record {
        self.marks |=
            (0..).zip(MARKS).filter(|(_, known)| *known == kind).map(|(bit, _)| 1 << bit).sum::<u32>();
        self
    }

    pub fn add(&mut self, value: Value, amount: f64) {
        self.values[value as usize] += amount;
    }

    pub fn merge(&mut self, other: &Record) {
        self.marks |= other.marks;
        self.values.iter_mut().zip(other.values).for_each(|(sum, more)| *sum += more);
    }

    /// Of two versions of a record, the one to which more was added.
    pub(super) fn or_newer(&mut self, other: &Record) {
        let marks = self.marks | other.marks;
        if other.values.iter().sum::<f64>() >= self.values.iter().sum() {
            *self = *other;
        }
        self.marks = marks;
    }

    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        u64::from(self.minute) * MINUTE_MS
    }

    pub fn marks(&self) -> impl Iterator<Item = MarkKind> {
        (0..).zip(MARKS).filter(|(bit, _)| self.marks & 1 << bit != 0).map(|(_, kind)| kind)
    }

    fn per(&self, value: Value, unit: Value) -> Option<f64> {
        let unit = self.values[unit as usize];
        (unit > 0.0).then(|| self.values[value as usize] / unit)
    }

    /// `None` if it has only marks.
    #[must_use]
    pub fn rates(&self) -> Option<VmRates> {
        let rate = |value| self.per(value, Value::Seconds);
        Some(VmRates {
            cpus: rate(Value::CpuSeconds)?,
            memory_bytes: rate(Value::ByteSeconds)?,
            received_bytes_per_s: rate(Value::ReceivedBytes)?,
            sent_bytes_per_s: rate(Value::SentBytes)?,
            reads_per_s: rate(Value::Reads)?,
            writes_per_s: rate(Value::Writes)?,
            read_bytes_per_s: rate(Value::ReadBytes)?,
            written_bytes_per_s: rate(Value::WrittenBytes)?,
            read_latency_ms: self.per(Value::ReadSeconds, Value::Reads).map(|seconds| seconds * 1000.0),
            write_latency_ms: self.per(Value::WriteSeconds, Value::Writes).map(|seconds| seconds * 1000.0),
        })
    }

    /// As [`Record::rates`], for a volume.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a mean of sizes")]
    pub fn sample(&self) -> Option<Sample> {
        let VmRates { memory_bytes, reads_per_s, writes_per_s, read_latency_ms, write_latency_ms, .. } =
            self.rates()?;
        let used_bytes = Some(memory_bytes as u64).filter(|bytes| *bytes > 0);
        Some(Sample {
            at_unix_ms: self.unix_ms(),
            reads_per_s,
            writes_per_s,
            read_latency_ms,
            write_latency_ms,
            used_bytes,
        })
    }

    #[expect(clippy::cast_possible_truncation, reason = "seven digits are enough for a chart")]
    pub(super) fn encode(&self) -> Vec<u8> {
        let values = self.values.map(|value| (value as f32).to_bits());
        [self.minute, self.marks].into_iter().chain(values).flat_map(u32::to_le_bytes).collect()
    }

    /// `None` for what a crash has left of one.
    pub(super) fn decode(bytes: &[u8; RECORD_BYTES]) -> Option<Record> {
        let (words, _) = bytes.as_chunks::<4>();
        let values: [f64; VALUES] = std::array::from_fn(|at| f32::from_le_bytes(words[at + 2]).into());
        let record =
            Record { minute: u32::from_le_bytes(words[0]), marks: u32::from_le_bytes(words[1]), values };
        (record.minute > 0 && values.iter().all(|value| value.is_finite() && *value >= 0.0)).then_some(record)
    }
}
