use super::record::{MINUTE_MS, RECORD_BYTES};
use super::*;
use csv_api_client::model::MarkKind;
use std::os::unix::fs::MetadataExt;

const VM: Uuid = Uuid::from_u128(1);
const START: u32 = 20_000 * 1440;

fn opened(dir: &Path) -> History {
    let history = History::default();
    history.open(dir);
    history
}

fn at(minute: u32) -> Record {
    Record::at(u64::from(START + minute) * MINUTE_MS)
}

fn busy(minute: u32, seconds: f64, cpus: f64) -> Record {
    let mut record = at(minute);
    record.add(Value::Seconds, seconds);
    record.add(Value::CpuSeconds, seconds * cpus);
    record
}

fn series(history: &History, minutes: RangeInclusive<u32>, step_minutes: u32) -> Series {
    let minutes = Some(START + minutes.start()..=START + minutes.end());
    let query = Query { ids: vec![VM], minutes, step_minutes, peak_of: LoadMetric::Cpu };
    history.answer(&query).unwrap().remove(&VM).unwrap_or_default()
}

fn cpus(series: &Series) -> Vec<Option<f64>> {
    series.steps.values().map(|step| step.rates().map(|rates| rates.cpus)).collect()
}

#[test]
fn the_history_of_f544aae6_is_read() {
    let file =
        std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat/f544aae6.history")).unwrap();
    let (records, rest) = file.as_chunks::<RECORD_BYTES>();
    let records = Vec::from_iter(records.iter().map(|bytes| Record::decode(bytes).unwrap()));
    assert!(rest.is_empty() && records.iter().any(|record| record.rates().is_some()));
}

#[test]
fn nodes_and_restarts_add_up_to_one_history() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for (node, record) in
        [(0, busy(0, 30.0, 1.0)), (0, busy(0, 30.0, 3.0)), (0, busy(1, 15.0, 1.0)), (1, busy(1, 45.0, 0.0))]
    {
        opened(dirs[node].path()).add(VM, record).unwrap();
    }
    opened(dirs[1].path()).add(VM, at(3).marked(MarkKind::Snapshot)).unwrap();
    opened(dirs[1].path()).add(VM, at(1).marked(MarkKind::Migration)).unwrap();
    let whole = |step| {
        let mut whole = series(&opened(dirs[0].path()), 0..=9, step);
        whole.merge(&series(&opened(dirs[1].path()), 0..=9, step));
        whole
    };
    assert_eq!((cpus(&whole(1)), whole(1).peak), (vec![Some(2.0), Some(0.25), None], (2.0, at(0).unix_ms())));
    assert_eq!((cpus(&whole(10)), whole(10).peak), (vec![Some(1.125)], whole(1).peak));
    assert_eq!(Vec::from_iter(whole(10).steps[&START].marks()), [MarkKind::Migration, MarkKind::Snapshot]);
}

#[test]
fn it_keeps_a_week_in_less_than_a_mib_whatever_the_clock_does() {
    let dir = tempfile::tempdir().unwrap();
    let history = opened(dir.path());
    // The clock is set back every day, so that each file reaches its limit.
    for day in 0..10 {
        (0..2400).for_each(|minute| history.add(VM, busy(day * 1440 + minute % 1440, 60.0, 1.0)).unwrap());
    }
    let days = dir.path().join(DIRECTORY).read_dir().unwrap();
    let bytes: u64 =
        days.map(|day| day.unwrap().path().join(VM.to_string()).metadata().unwrap().size()).sum();
    assert!(bytes < 1 << 20, "{bytes}");
    let week = || series(&history, 3 * 1440..=10 * 1440, 1).steps.len();
    assert_eq!(week(), 7 * 1440);
    history.add(VM, busy(9000 * 1440, 60.0, 1.0)).unwrap();
    assert_eq!(week(), 7 * 1440);
}

#[test]
fn format_1_is_read_also_with_a_damaged_end() {
    let dir = tempfile::tempdir().unwrap();
    let day = dir.path().join("history/1/20000");
    let values = [60.0_f32, 30.0, 600.0, 1.0, 2.0, 120.0, 60.0, 3.0, 4.0, 0.5, 0.75].map(f32::to_bits);
    let record = Vec::from_iter([START, 1 << 4].into_iter().chain(values).flat_map(u32::to_le_bytes));
    std::fs::create_dir_all(&day).unwrap();
    std::fs::write(
        day.join(VM.to_string()),
        [record, vec![0; RECORD_BYTES], vec![0xff; RECORD_BYTES + 5]].concat(),
    )
    .unwrap();
    let history = opened(dir.path());
    history.add(VM, busy(1, 10.0, 1.0)).unwrap();
    let found = series(&history, 0..=9, 1);
    let (first, rates) = (found.steps[&START], found.steps[&START].rates().unwrap());
    assert_eq!(cpus(&found), [Some(0.5), Some(1.0)]);
    assert_eq!((rates.memory_bytes, rates.reads_per_s, rates.write_latency_ms), (10.0, 2.0, Some(12.5)));
    assert_eq!(Vec::from_iter(first.marks()), [MarkKind::Pause]);
}

/// Returns the size of the largest request.
fn copy(from: &History, to: &History, extent: Extent, minute: u32) -> usize {
    let mut largest = 0;
    let ask = |request| {
        let sent = serde_json::to_vec(&request).unwrap();
        largest = largest.max(sent.len());
        to.keep(&serde_json::from_slice(&sent).unwrap())
    };
    from.copy(extent, at(minute).unix_ms(), ask).unwrap();
    largest
}

#[test]
fn a_history_counts_once_and_outlives_its_nodes() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let nodes = [0, 1, 2].map(|node| opened(dirs[node].path()));
    let query =
        Query { ids: vec![VM], minutes: Some(START..=START + 30), step_minutes: 1, peak_of: LoadMetric::Cpu };
    let steps = |nodes: &[History]| {
        let reply = |node: &History| serde_json::to_vec(&node.answer(&query).unwrap()).unwrap();
        let replies = nodes.iter().map(|node| serde_json::from_slice(&reply(node)).unwrap());
        combine(replies).remove(&VM).unwrap_or_default().steps
    };
    for minute in 0..20 {
        for _ in 0..2 {
            nodes[0].add(VM, busy(minute, 10.0, 1.0)).unwrap();
            // The keeper changes, so one of the copies is out of date.
            copy(&nodes[0], &nodes[if minute < 5 { 2 } else { 1 }], Extent::Recent, minute);
        }
    }
    nodes[0].add(VM, at(15).marked(MarkKind::Backup)).unwrap();
    copy(&nodes[0], &nodes[1], Extent::Recent, 20);
    let own = steps(&nodes[..1]);
    assert_eq!((own.len(), &steps(&nodes), &steps(&nodes[1..])), (20, &own, &own));

    nodes[1].add(VM, busy(19, 40.0, 4.0)).unwrap();
    let whole = steps(&nodes);
    assert_eq!(whole[&(START + 19)].rates().unwrap().cpus, 3.0);
    copy(&nodes[2], &nodes[1], Extent::WithCopies, 20);
    copy(&nodes[1], &nodes[2], Extent::WithCopies, 20);
    assert_eq!((&steps(&nodes[1..]), &steps(&nodes[2..])), (&whole, &whole));

    nodes[2].prune_copies(at(DAYS_MAX * 1440).unix_ms()).unwrap();
    assert_eq!(steps(&nodes[2..]), whole);
    nodes[2].prune_copies(at((DAYS_MAX + 1) * 1440).unix_ms()).unwrap();
    assert_eq!(dirs[2].path().join(COPIES).read_dir().unwrap().count(), 0);
}

#[test]
fn a_copy_is_sent_in_bounded_requests_and_only_once() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = [0, 1].map(|node| opened(dirs[node].path()));
    let day = Vec::from_iter((0..1440).flat_map(|minute| busy(minute, 60.0, 0.3).encode()));
    for id in 0..20 {
        from.opened().unwrap().0.put(START / 1440, Uuid::from_u128(id), 0, &day).unwrap();
    }
    assert!((256 << 10..2 << 20).contains(&copy(&from, &to, Extent::Whole, 3 * 1440)));
    assert!(copy(&from, &to, Extent::Whole, 3 * 1440) < 100);
    assert!(from.opened().unwrap().0.put(0, VM, u64::MAX, &day).is_err());
}
