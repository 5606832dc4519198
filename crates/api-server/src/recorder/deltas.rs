//! Turns two readings of counters into what was used between them. Nothing here does I/O.
#![expect(clippy::cast_precision_loss, reason = "amounts for charts")]

use crate::monitor::space;
use csv_api_client::model::{DiskStats, GuestInterface, MarkKind, VmStats};
use csv_history::{Record, Value};
use csv_types::admin::VolumeState;

/// The counters of a longer time would hide when the load was.
const INTERVAL_MS_MAX: u64 = 90_000;
/// A QEMU that is younger was not sampled by an earlier csvd, so its counters count from zero.
const NEW_MS_MAX: u64 = 15_000;

/// `unix_ms` is the cluster's time at `now`.
pub(super) fn of_vm(before: Option<&VmStats>, now: &VmStats, unix_ms: u64) -> Option<Record> {
    let at_start = VmStats::default();
    let same = before.filter(|old| old.pid == now.pid && old.uptime_ms <= now.uptime_ms);
    let before = same.or((now.uptime_ms < NEW_MS_MAX).then_some(&at_start))?;
    let ms = Some(now.uptime_ms - before.uptime_ms).filter(|ms| (1..=INTERVAL_MS_MAX).contains(ms))?;
    let (mut record, seconds) = (Record::at(unix_ms.saturating_sub(ms / 2)), ms as f64 / 1e3);
    record.add(Value::Seconds, seconds);
    record.add(Value::ByteSeconds, now.resident_bytes as f64 * seconds);
    let mut add =
        |value, old: u64, new: u64, unit: f64| record.add(value, new.saturating_sub(old) as f64 * unit);
    add(Value::CpuSeconds, before.cpu_time_ms, now.cpu_time_ms, 1e-3);
    let (no_disk, no_card) = (DiskStats::default(), GuestInterface::default());
    for new in &now.disks {
        let old = before.disks.iter().find(|old| old.name == new.name).unwrap_or(&no_disk);
        add(Value::Reads, old.reads, new.reads, 1.0);
        add(Value::Writes, old.writes, new.writes, 1.0);
        add(Value::ReadBytes, old.read_bytes, new.read_bytes, 1.0);
        add(Value::WrittenBytes, old.written_bytes, new.written_bytes, 1.0);
        add(Value::ReadSeconds, old.read_time_ns, new.read_time_ns, 1e-9);
        add(Value::WriteSeconds, old.write_time_ns, new.write_time_ns, 1e-9);
    }
    for new in &now.interfaces {
        let old = before.interfaces.iter().find(|old| old.name == new.name).unwrap_or(&no_card);
        add(Value::ReceivedBytes, old.received_bytes.unwrap_or(0), new.received_bytes.unwrap_or(0), 1.0);
        add(Value::SentBytes, old.sent_bytes.unwrap_or(0), new.sent_bytes.unwrap_or(0), 1.0);
    }
    Some(if now.paused { record.marked(MarkKind::Pause) } else { record })
}

/// Each node's rate goes by its own clock, since its reports are up to two seconds old. One whose csvfs has restarted is left out.
pub(super) fn of_volume(
    before: &[VolumeState],
    now: &[VolumeState],
    ms: u64,
    unix_ms: u64,
) -> Option<Record> {
    let space = space(now).filter(|_| ms <= INTERVAL_MS_MAX)?;
    let (mut record, seconds) = (Record::at(unix_ms.saturating_sub(ms / 2)), ms as f64 / 1e3);
    record.add(Value::Seconds, seconds);
    record.add(Value::ByteSeconds, space.size_bytes.saturating_sub(space.free_bytes) as f64 * seconds);
    let pairs =
        now.iter().filter_map(|row| Some((&before.iter().find(|old| old.node == row.node)?.load, &row.load)));
    for (old, new) in pairs.filter(|(old, new)| 0 < old.at_ms && old.at_ms < new.at_ms) {
        let scale = ms as f64 / (new.at_ms - old.at_ms) as f64;
        let kinds = [
            (Value::Reads, Value::ReadSeconds, &old.reads, &new.reads),
            (Value::Writes, Value::WriteSeconds, &old.writes, &new.writes),
        ];
        for (count, time, old, new) in kinds.into_iter().filter(|(_, _, old, new)| old.count() <= new.count())
        {
            record.add(count, (new.count() - old.count()) as f64 * scale);
            record.add(time, new.sum_us.saturating_sub(old.sum_us) as f64 * scale / 1e6);
        }
    }
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::row;
    use csv_types::admin::Space;

    #[test]
    fn a_node_that_has_restarted_spoils_no_sample() {
        let read = |node, at_ms, count: u64| {
            let mut row = row(node, "A");
            (row.load.at_ms, row.load.reads.counts[0], row.load.reads.sum_us) = (at_ms, count, count * 500);
            row.load.space = Some(Space { size_bytes: 9, free_bytes: 2, snapshots: None });
            row
        };
        let (before, now) = (
            [read(1, 1000, 100), read(2, 1000, 9000)],
            [read(1, 3000, 300), read(2, 3000, 5), read(3, 3000, 7000)],
        );
        let sample = of_volume(&before, &now, 10_000, 0).unwrap().sample().unwrap();
        assert_eq!(
            (sample.reads_per_s, sample.read_latency_ms, sample.write_latency_ms),
            (100.0, Some(0.5), None)
        );
        assert_eq!(sample.used_bytes, Some(7));
    }

    #[test]
    fn counters_count_from_zero_only_for_a_new_qemu() {
        let stats = |pid, uptime_ms, writes| VmStats {
            pid,
            uptime_ms,
            disks: vec![DiskStats { writes, ..DiskStats::default() }],
            ..VmStats::default()
        };
        let writes =
            |before: Option<VmStats>, now| Some(of_vm(before.as_ref(), &now, 0)?.rates()?.writes_per_s);
        assert_eq!(writes(Some(stats(1, 50_000, 100)), stats(1, 60_000, 300)), Some(20.0));
        assert_eq!(
            writes(Some(stats(1, 2000, 9000)), stats(2, 4000, 40)),
            Some(10.0),
            "it was restarted or has migrated"
        );
        assert_eq!(writes(None, stats(1, 60_000, 300)), None, "csvd was restarted");
        assert_eq!(writes(Some(stats(1, 1000, 0)), stats(1, 600_000, 300)), None);
    }
}
