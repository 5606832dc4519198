//! Rows from samples (medians over rounds, ratios within rounds), the table for people, and facts of the machine.

use crate::Plan;
use crate::fio::Sample;
use crate::jobs::{Job, ModeName};
use serde::Serialize;
use std::fmt::Write as _;

/// A figure is noisy if its best round is more than this many times its worst.
const SPREAD_MAX: f64 = 1.3;
/// Explains [`Row::mark`].
const NOISE_NOTE: &str = "? too noisy to trust: the rounds differ by more than 30%, or there was only one";

/// One run of one job in one mode.
#[derive(Debug, Clone)]
pub(crate) struct Measured {
    pub(crate) job: Job,
    pub(crate) mode: ModeName,
    pub(crate) node: String,
    pub(crate) round: u32,
    pub(crate) sample: Sample,
    pub(crate) cpu_us_per_io: f64,
}

/// A row of the result; medians over the rounds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Row {
    pub(crate) mode: ModeName,
    pub(crate) job: Job,
    pub(crate) node: String,
    pub(crate) iops: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// I/O rate by that of the raw LUN in the same round; `null` where the raw LUN has no such job.
    pub(crate) ratio_to_raw: Option<f64>,
    /// The same, by the coordinator's rate.
    pub(crate) ratio_to_coordinator: Option<f64>,
    /// Only for the redirected modes: the same, by their rate over SMB, or there by that of libsmbclient alone.
    pub(crate) ratio_to_smb: Option<f64>,
    /// Only for metadata while the control protocol goes by SMB: the same, by the rate when it goes by its
    /// port.
    pub(crate) ratio_to_control_port: Option<f64>,
    /// Only for the image jobs: their time as a multiple of that on a local XFS in the same round.
    pub(crate) time_to_local_xfs: Option<f64>,
    pub(crate) cpu_us_per_io: f64,
    /// `null` for metadata jobs.
    pub(crate) bw_bytes_per_s: Option<f64>,
    /// Growth of the node's csvfs when many files are opened and read, by file; in the rows of the create job.
    pub(crate) rss_bytes_per_open_file: Option<u64>,
    pub(crate) seconds: f64,
    pub(crate) rounds: u32,
    /// Slowest and fastest round, to see how steady the machine was.
    pub(crate) iops_min: f64,
    pub(crate) iops_max: f64,
    /// The rounds do not confirm the ratio to the raw LUN or, without one, the rate.
    pub(crate) is_noisy: bool,
}

impl Row {
    /// Follows the row's figure.
    pub(crate) fn mark(&self) -> &'static str {
        if self.is_noisy { " ?" } else { "" }
    }
}

/// What was measured on.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Facts {
    pub(crate) kernel: String,
    pub(crate) cpus: usize,
    pub(crate) cpu_model: String,
    pub(crate) lun: String,
    pub(crate) region_bytes: u64,
    pub(crate) rounds: u32,
    pub(crate) runtime_s: u32,
}

/// Everything that a run gives.
#[derive(Debug, Clone)]
pub(crate) struct Outcome {
    pub(crate) rows: Vec<Row>,
    pub(crate) facts: Facts,
}

impl Facts {
    pub(crate) fn collect(lun: &str, region_bytes: u64, plan: &Plan) -> anyhow::Result<Facts> {
        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        Ok(Facts {
            kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().to_owned(),
            cpus: std::thread::available_parallelism()?.get(),
            cpu_model: model.map_or("unknown", |(_, name)| name.trim()).to_owned(),
            lun: lun.to_owned(),
            region_bytes,
            rounds: plan.rounds,
            runtime_s: plan.runtime_s,
        })
    }
}

/// One row per job and mode, jobs in their fixed order, modes in theirs.
pub(crate) fn rows(measured: &[Measured], memory: &[(ModeName, u64)], rounds: u32) -> Vec<Row> {
    let mut keys: Vec<(Job, ModeName)> = measured.iter().map(|m| (m.job, m.mode)).collect();
    keys.sort_unstable();
    keys.dedup();
    let mut rows: Vec<Row> =
        keys.into_iter().filter_map(|(job, mode)| row(measured, job, mode, rounds)).collect();
    for row in rows.iter_mut().filter(|row| row.job == Job::Create) {
        row.rss_bytes_per_open_file =
            memory.iter().find(|(mode, _)| *mode == row.mode).map(|(_, bytes)| *bytes);
    }
    rows
}

fn row(measured: &[Measured], job: Job, mode: ModeName, rounds: u32) -> Option<Row> {
    let own: Vec<&Measured> = measured.iter().filter(|m| m.job == job && m.mode == mode).collect();
    let field = |pick: fn(&Measured) -> f64| median(own.iter().map(|m| pick(m)).collect());
    let iops = || own.iter().map(|m| m.sample.iops);
    let to_raw = ratios(measured, &own, ModeName::Raw);
    let figures = if mode == ModeName::Raw || to_raw.is_empty() { iops().collect() } else { to_raw };
    Some(Row {
        mode,
        job,
        node: own.first()?.node.clone(),
        iops: field(|m| m.sample.iops)?,
        p50_us: field(|m| m.sample.p50_us)?,
        p99_us: field(|m| m.sample.p99_us)?,
        ratio_to_raw: ratio(measured, &own, ModeName::Raw),
        ratio_to_coordinator: ratio(measured, &own, ModeName::Coordinator),
        ratio_to_smb: [
            (ModeName::BlockRedirected, ModeName::BlockBySmb),
            (ModeName::FsRedirected, ModeName::FsBySmb),
            (ModeName::BlockBySmb, ModeName::SmbLibrary),
            (ModeName::FsBySmb, ModeName::SmbLibrary),
        ]
        .into_iter()
        .find_map(|(of, base)| ratio(measured, &own, base).filter(|_| of == mode)),
        ratio_to_control_port: ratio(measured, &own, ModeName::Direct)
            .filter(|_| mode == ModeName::ControlBySmb),
        time_to_local_xfs: ratio(measured, &own, ModeName::LocalXfs)
            .filter(|_| mode != ModeName::LocalXfs)
            .map(f64::recip),
        cpu_us_per_io: field(|m| m.cpu_us_per_io)?,
        bw_bytes_per_s: job.shape().and_then(|_| field(|m| m.sample.bw_bytes_per_s)),
        rss_bytes_per_open_file: None,
        seconds: own.iter().map(|m| m.sample.seconds).sum(),
        rounds,
        iops_min: iops().fold(f64::INFINITY, f64::min),
        iops_max: iops().fold(0.0, f64::max),
        is_noisy: is_noisy(&figures),
    })
}

/// Median of the rounds' own ratios: what slows a whole round down drops out.
fn ratio(measured: &[Measured], own: &[&Measured], base: ModeName) -> Option<f64> {
    median(ratios(measured, own, base))
}

fn is_noisy(rounds: &[f64]) -> bool {
    let worst = rounds.iter().copied().fold(f64::INFINITY, f64::min);
    rounds.len() < 2 || rounds.iter().any(|figure| *figure > worst * SPREAD_MAX)
}

/// The note for the end of a table, if one of its rows is marked.
pub(crate) fn noise_note(rows: &[Row]) -> Option<&'static str> {
    rows.iter().any(|row| row.is_noisy).then_some(NOISE_NOTE)
}

fn ratios(measured: &[Measured], own: &[&Measured], base: ModeName) -> Vec<f64> {
    let per_round = |m: &&Measured| {
        let same = |b: &&Measured| b.mode == base && b.job == m.job && b.round == m.round;
        measured.iter().find(same).map(|b| m.sample.iops / b.sample.iops)
    };
    own.iter().filter_map(per_round).collect()
}

pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        n if n % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

/// The table for people.
pub(crate) fn table(outcome: &Outcome) -> String {
    let mut text = String::new();
    let facts = &outcome.facts;
    // Writing to a String cannot fail.
    let _ = writeln!(
        text,
        "kernel {}, {} CPUs ({}), LUN {}, {} MiB measured, {} x {} s",
        facts.kernel,
        facts.cpus,
        facts.cpu_model,
        facts.lun,
        facts.region_bytes >> 20,
        facts.rounds,
        facts.runtime_s
    );
    let _ = writeln!(
        text,
        "{:<20} {:<17} {:<5} {:>10} {:>10} {:>9} {:>9} {:>7} {:>8} {:>7} {:>7} {:>9}",
        "JOB",
        "MODE",
        "NODE",
        "IOPS",
        "MiB/s",
        "P50 us",
        "P99 us",
        "/RAW",
        "/COORD",
        "/SMB",
        "/PORT",
        "CPU us/IO"
    );
    for row in &outcome.rows {
        let _ = writeln!(
            text,
            "{:<20} {:<17} {:<5} {:>10.0} {:>10} {:>9.0} {:>9.0} {:>7} {:>8} {:>7} {:>7} {:>9.1}{}",
            row.job,
            row.mode,
            row.node,
            row.iops,
            row.bw_bytes_per_s.map_or("-".into(), |bw| format!("{:.1}", bw / 1_048_576.0)),
            row.p50_us,
            row.p99_us,
            number(row.ratio_to_raw),
            number(row.ratio_to_coordinator),
            number(row.ratio_to_smb),
            number(row.ratio_to_control_port),
            row.cpu_us_per_io,
            row.mark()
        );
    }
    for (row, times) in outcome.rows.iter().filter_map(|row| Some((row, row.time_to_local_xfs?))) {
        let _ = writeln!(
            text,
            "images: {} ({}) takes {times:.1} times as long as on local XFS",
            row.job, row.mode
        );
    }
    for (row, bytes) in memory(outcome) {
        let _ = writeln!(
            text,
            "memory: csvfs on {} ({}) grows by {bytes} bytes per open file",
            row.node, row.mode
        );
    }
    text.extend(noise_note(&outcome.rows));
    text.truncate(text.trim_end().len());
    text
}

/// Rows that say what an open file costs.
pub(crate) fn memory(outcome: &Outcome) -> impl Iterator<Item = (&Row, u64)> {
    outcome.rows.iter().filter_map(|row| Some((row, row.rss_bytes_per_open_file?)))
}

/// A ratio for people.
pub(crate) fn number(value: Option<f64>) -> String {
    value.map_or("-".into(), |value| format!("{value:.3}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn measured(job: Job, mode: ModeName, round: u32, iops: f64) -> Measured {
        let sample = Sample {
            ios: 1000,
            iops,
            bw_bytes_per_s: iops * 4096.0,
            p50_us: 1e6 / iops,
            p99_us: 3e6 / iops,
            seconds: 1.0,
        };
        Measured { job, mode, node: "n1".into(), round, sample, cpu_us_per_io: 7.0 }
    }

    pub(in super::super) fn outcome() -> Outcome {
        let samples = [
            measured(Job::Create, ModeName::Direct, 0, 500.0),
            measured(Job::Create, ModeName::ControlBySmb, 0, 200.0),
            measured(Job::RandreadQd1, ModeName::Raw, 0, 1000.0),
            measured(Job::RandreadQd1, ModeName::Direct, 0, 900.0),
            // A slow round of the whole machine.
            measured(Job::RandreadQd1, ModeName::Raw, 1, 100.0),
            measured(Job::RandreadQd1, ModeName::Direct, 1, 91.0),
            measured(Job::RandreadQd1, ModeName::Raw, 2, 1000.0),
            measured(Job::RandreadQd1, ModeName::Direct, 2, 990.0),
            measured(Job::RandreadQd1, ModeName::BlockRedirected, 2, 300.0),
            measured(Job::RandreadQd1, ModeName::BlockBySmb, 2, 400.0),
        ];
        let facts = Facts {
            kernel: "6.18".into(),
            cpus: 2,
            cpu_model: "<model>".into(),
            lun: "/dev/loop7".into(),
            region_bytes: 256 << 20,
            rounds: 3,
            runtime_s: 3,
        };
        Outcome { rows: rows(&samples, &[(ModeName::Direct, 1500)], 3), facts }
    }

    #[test]
    fn ratios_are_taken_within_rounds() {
        let rows = outcome().rows;
        assert_eq!(rows.len(), 6);
        assert_eq!((rows[0].job, rows[0].mode), (Job::RandreadQd1, ModeName::Raw));
        let direct = &rows[1];
        assert!((direct.ratio_to_raw.unwrap() - 0.91).abs() < 1e-9, "{direct:?}");
        assert!((direct.iops - 900.0).abs() < 1e-9);
        assert!((direct.iops_min - 91.0).abs() < 1e-9);
        assert_eq!((direct.ratio_to_coordinator, direct.ratio_to_smb), (None, None));
        assert!((rows[2].ratio_to_smb.unwrap() - 0.75).abs() < 1e-9, "{:?}", rows[2]);
        assert_eq!(rows[3].ratio_to_smb, None, "the reference has no ratio to itself");
        assert!((rows[5].ratio_to_control_port.unwrap() - 0.4).abs() < 1e-9, "{:?}", rows[5]);
        assert_eq!(rows[4].ratio_to_control_port, None);
    }

    #[test]
    fn a_steady_ratio_is_trusted_although_the_machine_was_not_steady() {
        let noisy: Vec<bool> = outcome().rows.iter().map(|row| row.is_noisy).collect();
        assert_eq!(noisy[..3], [true, false, true], "raw, direct, and a single round");
    }

    #[test]
    fn json_has_the_agreed_fields_and_null_where_raw_has_no_job() {
        let rows = serde_json::to_value(outcome().rows).unwrap();
        let create = &rows[4];
        assert_eq!(create["rss_bytes_per_open_file"], 1500);
        assert_eq!(create["job"], "create");
        assert!(create["ratio_to_raw"].is_null() && create["bw_bytes_per_s"].is_null());
        for name in ["mode", "job", "node", "iops", "p50_us", "p99_us", "ratio_to_raw", "cpu_us_per_io"] {
            assert!(create.get(name).is_some(), "{name}");
        }
    }

    #[test]
    fn an_image_job_is_a_multiple_of_the_time_on_local_xfs() {
        let samples = [(ModeName::Direct, 2.0), (ModeName::LocalXfs, 8.0)]
            .map(|(mode, rate)| measured(Job::SparseScattered, mode, 0, rate));
        let text = table(&Outcome { rows: rows(&samples, &[], 1), ..outcome() });
        let lines: Vec<&str> = text.lines().filter(|line| line.starts_with("images:")).collect();
        assert_eq!(lines, ["images: sparse-scattered (direct) takes 4.0 times as long as on local XFS"]);
    }

    #[test]
    fn median_of_even_counts_is_the_mean_of_the_middle() {
        assert_eq!(median(vec![]), None);
        assert!((median(vec![4.0, 1.0, 3.0, 2.0]).unwrap() - 2.5).abs() < 1e-9);
    }

    #[test]
    fn table_has_a_line_per_row() {
        let text = table(&outcome());
        assert_eq!(text.lines().count(), 2 + 6 + 2);
        assert!(text.contains("0.910") && text.contains("1500 bytes per open file"), "{text}");
    }
}
