//! `csvctl vm top`, `vm history` and `volume history`.

use crate::api::{Api, path};
use crate::output::{columns, dash, or_dash, since, size};
use crate::snapshot::query;
use anyhow::{Result, ensure};
use csv_api_client::model::{
    Ranking, Timeline, VmHistory, VmRates, VmStanding, Volume, VolumeHistory, VolumeSpace,
};
use csv_api_client::text::word;
use csv_types::input::{self, Unit};
use std::collections::BTreeMap;

#[derive(Debug, clap::Args)]
pub(crate) struct PeriodArgs {
    /// Length of the period, such as 12h or 7d [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = Unit::Seconds.parser::<u32>())]
    last: Option<u32>,
    /// End of the period, such as "2027-01-08 06:00" in this host's time zone, or 2027-01-08T05:00Z [default: now].
    #[arg(long, value_name = "DATE", value_parser = unix_ms)]
    until: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// What to rank by. Without --last and --until, the load is that of the last 10 to 20 s.
    #[arg(long, default_value = "cpu", value_parser = ["cpu", "memory", "network", "iops", "throughput", "latency", "space"])]
    sort: String,
    /// Show what takes the space of this volume; implies --sort space.
    #[arg(long, conflicts_with_all = ["last", "until"])]
    volume: Option<String>,
    #[command(flatten)]
    period: PeriodArgs,
}

fn unix_ms(text: &str) -> Result<u64, String> {
    let text = input::trim(text);
    let local = || {
        text.parse::<jiff::civil::DateTime>()?
            .to_zoned(jiff::tz::TimeZone::system())
            .map(|time| time.timestamp())
    };
    let time = text.parse::<jiff::Timestamp>().or_else(|_| local()).ok();
    time.and_then(|time| time.as_millisecond().try_into().ok())
        .ok_or_else(|| "write a date and time such as \"2027-01-08 06:00\"".to_owned())
}

impl PeriodArgs {
    fn query(&self, sort: Option<&str>) -> String {
        let (last, until) =
            (self.last.map(|seconds| seconds.to_string()), self.until.map(|ms| ms.to_string()));
        query(&[("last_s", last.as_deref()), ("until_unix_ms", until.as_deref()), ("sort", sort)])
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a mean of sizes")]
fn bytes(amount: f64) -> String {
    size(amount as u64)
}

fn percent(cpus: f64) -> String {
    format!("{:.0}%", cpus * 100.0)
}

fn latency(ms: Option<f64>) -> String {
    ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms"))
}

const RATES: [&str; 9] =
    ["CPU", "MEMORY", "NET IN/S", "NET OUT/S", "READS/S", "WRITES/S", "DISK/S", "READ LAT", "WRITE LAT"];

fn cells(rates: &VmRates) -> [String; 9] {
    [
        percent(rates.cpus),
        bytes(rates.memory_bytes),
        bytes(rates.received_bytes_per_s),
        bytes(rates.sent_bytes_per_s),
        format!("{:.0}", rates.reads_per_s),
        format!("{:.0}", rates.writes_per_s),
        bytes(rates.read_bytes_per_s + rates.written_bytes_per_s),
        latency(rates.read_latency_ms),
        latency(rates.write_latency_ms),
    ]
}

fn warn_of(silent_nodes: &[String]) {
    if !silent_nodes.is_empty() {
        eprintln!(
            "csvctl: warning: what these nodes have recorded may be incomplete, because they do not respond: {}",
            silent_nodes.join(", ")
        );
    }
}

fn space(api: &Api, volume: Option<&String>) -> Result<()> {
    let online = || {
        anyhow::Ok(
            api.get::<Vec<Volume>>("/v1/volumes")?
                .into_iter()
                .filter(|volume| volume.state == "online")
                .map(|volume| volume.name)
                .collect(),
        )
    };
    let names: Vec<String> = volume.map_or_else(online, |name| Ok(vec![name.clone()]))?;
    let all = names
        .iter()
        .map(|name| api.get(&path("volumes", name, "/space")))
        .collect::<Result<Vec<VolumeSpace>>>()?;
    let mut vms = BTreeMap::<(&String, VmStanding), ([u64; 3], Vec<&str>)>::new();
    for (volume, vm) in all.iter().flat_map(|of| of.vms.iter().map(move |vm| (&of.volume, vm))) {
        let (sums, volumes) = vms.entry((&vm.vm, vm.standing)).or_default();
        sums.iter_mut()
            .zip([vm.own_bytes, vm.shared_bytes, vm.snapshot_bytes])
            .for_each(|(sum, more)| *sum += more);
        volumes.push(volume);
    }
    let mut vms = Vec::from_iter(vms);
    vms.sort_by_key(|(_, ([own, shared, snapshots], _))| std::cmp::Reverse((own + snapshots, *shared)));
    let vms = vms.into_iter().map(|((name, standing), (sums, volumes))| {
        let [own, shared, snapshots] = sums.map(size);
        let title = match standing {
            VmStanding::Present => name.clone(),
            VmStanding::Elsewhere => format!("{name} (replica)"),
            VmStanding::Removed => format!("{name} (removed)"),
        };
        [title, own, shared, snapshots, volumes.join(", ")]
    });
    // Backups are on no volume. A cluster of an earlier release lacks the route.
    let removed: Vec<_> = if api.json { Vec::new() } else { api.get("/v1/removed-vms").unwrap_or_default() };
    let removed =
        if removed.is_empty() { String::new() } else { format!("\n{}", crate::vm::removed::table(&removed)) };
    let totals = all.iter().map(|of| {
        let [total, used, own, shared, snapshots, other] =
            [of.size_bytes, of.used_bytes, of.own_bytes, of.shared_bytes, of.snapshot_bytes, of.other_bytes]
                .map(size);
        [of.volume.clone(), total, used, own, shared, snapshots, other]
    });
    let totals = columns(["VOLUME", "SIZE", "USED", "OWN", "SHARED", "SNAPSHOTS", "OTHER"], totals);
    api.show(&all, || {
        format!("{totals}\n{}{removed}", columns(["VM", "OWN", "SHARED", "SNAPSHOTS", "VOLUMES"], vms))
    })
}

pub(crate) fn top(api: &Api, TopArgs { sort, volume, period }: &TopArgs) -> Result<()> {
    let (sort, is_past) = (sort.to_lowercase(), period.last.is_some() || period.until.is_some());
    if sort == "space" || volume.is_some() {
        ensure!(!is_past, "the space of VMs has no history; see `csvctl volume history`");
        return space(api, volume.as_ref());
    }
    let ranking: Ranking = api.get(&format!("/v1/vm-ranking{}", period.query(Some(&sort))))?;
    warn_of(&ranking.silent_nodes);
    let peak = |value: f64| match sort.as_str() {
        "cpu" => percent(value),
        "iops" => format!("{value:.0}/s"),
        "latency" => latency(Some(value)),
        "memory" => bytes(value),
        _ => format!("{}/s", bytes(value)),
    };
    let head = ["VM", "NODE"].iter().chain(&RATES).chain(["PEAK", "PEAK AT"].iter().filter(|_| is_past));
    let rows = ranking.vms.iter().map(|of| {
        let peak = [peak(of.peak), since(of.peak_unix_ms)].into_iter().filter(|_| is_past);
        [of.vm.clone(), or_dash(of.node.as_ref())].into_iter().chain(cells(&of.rates)).chain(peak).collect()
    });
    api.show(&ranking, || table(head.copied(), rows))
}

fn table<'a>(head: impl Iterator<Item = &'a str>, rows: impl Iterator<Item = Vec<String>>) -> String {
    crate::output::table(&Vec::from_iter([head.map(str::to_owned).collect()].into_iter().chain(rows)))
}

/// A row for each step that has a sample or an event.
fn steps<const N: usize>(
    timeline: &Timeline,
    head: [&str; N],
    samples: impl Iterator<Item = (u64, [String; N])>,
) -> String {
    let mut rows = BTreeMap::from_iter(samples.map(|(at, cells)| (at, (cells, Vec::new()))));
    for mark in &timeline.marks {
        rows.entry(mark.at_unix_ms)
            .or_insert_with(|| ([""; N].map(str::to_owned), Vec::new()))
            .1
            .push(word(mark.kind));
    }
    let rows = rows.into_iter().map(|(at, (cells, marks))| {
        [since(at)].into_iter().chain(cells).chain([marks.join(", ")]).map(dash).collect()
    });
    table(["TIME"].into_iter().chain(head).chain(["EVENTS"]), rows)
}

pub(crate) fn of_vm(api: &Api, name: &str, period: &PeriodArgs) -> Result<()> {
    let history: VmHistory = api.get(&path("vms", name, &format!("/metrics{}", period.query(None))))?;
    warn_of(&history.timeline.silent_nodes);
    api.show(&history, || {
        steps(&history.timeline, RATES, history.samples.iter().map(|of| (of.at_unix_ms, cells(&of.rates))))
    })
}

pub(crate) fn of_volume(api: &Api, name: &str, period: &PeriodArgs) -> Result<()> {
    let history: VolumeHistory =
        api.get(&path("volumes", name, &format!("/metrics{}", period.query(None))))?;
    warn_of(&history.timeline.silent_nodes);
    let samples = history.samples.iter().map(|of| {
        let [reads, writes] = [of.reads_per_s, of.writes_per_s].map(|rate| format!("{rate:.0}"));
        let used = of.used_bytes.map(size).unwrap_or_default();
        (of.at_unix_ms, [reads, writes, latency(of.read_latency_ms), latency(of.write_latency_ms), used])
    });
    api.show(&history, || {
        steps(&history.timeline, ["READS/S", "WRITES/S", "READ LAT", "WRITE LAT", "USED"], samples)
    })
}
