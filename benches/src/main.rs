//! `csv-bench`: how close each way to the data comes to the raw LUN.
//!
//! The same fio jobs run on the raw LUN, on the coordinator and on the other nodes in each of their modes, all on
//! the same stretch of the same LUN. Rounds are interleaved (each has every mode, in alternating order), so
//! that drift of the machine hits all alike; the ratio of a row is the median of its rounds' own ratios.
//!
//! The raw job writes to the LUN from a node that does not have it mounted, as csvfs does there, inside the
//! extents of a file that was written completely before and belongs to the benchmark (see [`region`]).
//!
//! On failure the run stops with the job and mode that failed; the bench directory on the volume is removed, a
//! redirection that was switched on is switched off, and a lab that was brought up here is taken down.

mod cpu;
mod fio;
mod html;
mod images;
mod jobs;
mod lab;
mod latency;
mod memory;
mod meta;
mod region;
mod report;
mod rounds;
mod summary;

use anyhow::Context as _;
use clap::Parser as _;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

pub(crate) use jobs::{Job, ModeName};

/// Measure each I/O mode against the raw LUN, in a lab.
#[derive(Debug, clap::Parser)]
#[command(version)]
struct Args {
    /// Lab to measure; the running one when only one runs, else a lab "bench" is brought up and taken down.
    #[arg(long)]
    lab: Option<String>,
    /// One round of one second instead of three rounds of three.
    #[arg(long)]
    quick: bool,
    /// Seconds per job, mode and round.
    #[arg(long, value_name = "SECS", value_parser = clap::value_parser!(u32).range(1..=600))]
    runtime: Option<u32>,
    /// Rounds per job and mode.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: Option<u32>,
    /// Only these modes; the raw LUN is always measured.
    #[arg(long, value_enum, value_delimiter = ',')]
    modes: Vec<ModeName>,
    /// Only these jobs.
    #[arg(long, value_enum, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// The repository for the job git-clone, which is left out without one.
    #[arg(long, value_name = "DIR")]
    repository: Option<PathBuf>,
    /// A mount of GlusterFS on which the same jobs run; `make bench-peers` makes one.
    #[arg(long, value_name = "DIR")]
    glusterfs: Option<String>,
    /// A directory of a local ext4 in which the metadata jobs run; `make bench-peers` makes one.
    #[arg(long, value_name = "DIR")]
    local: Option<String>,
    /// A directory of a local XFS to compare the image jobs with. Without it, they run only if --jobs names them.
    #[arg(long, value_name = "DIR")]
    local_xfs: Option<String>,
    /// Before each job of first writes, wait until the volume has stopped zeroing blocks for them (`lab up --xfs-exchange`).
    #[arg(long)]
    rest: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print only the three I/O modes against the raw LUN.
    #[arg(long, conflicts_with = "json")]
    summary: bool,
    /// Write a report in one HTML file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Add to that report what `make bench-guests` has written to this file.
    #[arg(long, value_name = "FILE", requires = "html")]
    guests: Option<PathBuf>,
    /// Write the rows as JSON to a file, besides what is printed.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(subcommand)]
    helper: Option<Helper>,
}

/// Separate parts of the benchmark. The hidden ones run inside a node.
#[derive(Debug, clap::Subcommand)]
enum Helper {
    /// Runs a metadata job in a directory and prints the rate as JSON.
    #[command(hide = true)]
    Meta(meta::MetaArgs),
    /// Opens files and prints how much the node's csvfs grew, as JSON.
    #[command(hide = true)]
    Memory(memory::MemoryArgs),
    /// Report the latencies that `make bench-latency` recorded, and fail if one exceeds its limit.
    Latency {
        /// File with the samples.
        samples: PathBuf,
    },
}

/// How much to measure.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) rounds: u32,
    pub(crate) runtime_s: u32,
    pub(crate) file_bytes: u64,
    pub(crate) alloc_bytes: u64,
    pub(crate) rests: bool,
    pub(crate) meta_files: u32,
    pub(crate) repository: Option<PathBuf>,
    /// The directories of the modes that run outside the lab.
    pub(crate) peers: BTreeMap<ModeName, String>,
    pub(crate) modes: Vec<ModeName>,
    pub(crate) jobs: Vec<Job>,
}

impl Plan {
    fn new(args: &Args) -> anyhow::Result<Plan> {
        let all_modes = [
            ModeName::Coordinator,
            ModeName::Direct,
            ModeName::BlockRedirected,
            ModeName::FsRedirected,
            ModeName::BlockBySmb,
            ModeName::FsBySmb,
            ModeName::SmbLibrary,
            ModeName::ControlBySmb,
        ];
        let picked = |mode: &ModeName| args.modes.is_empty() || args.modes.contains(mode);
        let peers: BTreeMap<ModeName, String> = [
            (ModeName::Glusterfs, &args.glusterfs),
            (ModeName::Local, &args.local),
            (ModeName::LocalXfs, &args.local_xfs),
        ]
        .into_iter()
        .filter_map(|(mode, dir)| Some((mode, dir.clone()?)))
        .collect();
        let is_wanted = |job: &Job| match args.jobs.is_empty() {
            true if job.is_on_image() => args.local_xfs.is_some(),
            true => *job != Job::GitClone || args.repository.is_some(),
            false => args.jobs.contains(job),
        };
        Ok(Plan {
            rounds: args.rounds.unwrap_or(if args.quick { 1 } else { 3 }),
            runtime_s: args.runtime.unwrap_or(if args.quick { 1 } else { 3 }),
            file_bytes: if args.quick { 512 << 20 } else { 1 << 30 },
            alloc_bytes: if args.quick { 128 << 20 } else { 256 << 20 },
            rests: args.rest,
            meta_files: if args.quick { 200 } else { 1000 },
            repository: args.repository.as_ref().map(std::path::absolute).transpose()?,
            modes: all_modes.into_iter().chain(peers.keys().copied()).filter(picked).collect(),
            peers,
            jobs: Job::ALL.into_iter().filter(is_wanted).collect(),
        })
    }

    /// The metadata jobs that run: those that are asked for, and those whose files they need.
    pub(crate) fn meta_jobs(&self) -> Vec<Job> {
        let on_files = Job::ON_FILES.iter().any(|job| self.jobs.contains(job));
        let runs = |job: &Job| self.jobs.contains(job) || on_files && Job::ON_FILES.contains(job);
        Job::ALL.into_iter().filter(|job| job.shape().is_none()).filter(runs).collect()
    }

    /// With how many files a metadata job works.
    pub(crate) fn files(&self, job: Job) -> u32 {
        const PERCENT: [(Job, u32); 3] = [(Job::Create16, 400), (Job::SmallFile, 5), (Job::LsAgain, 2000)];
        self.meta_files * PERCENT.iter().find(|(of, _)| *of == job).map_or(100, |(_, percent)| *percent) / 100
    }
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("csv-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the benchmark and prints its table, or JSON.
///
/// # Errors
/// No lab and none can be brought up; fio missing; a job that failed, with fio's own words.
fn run(args: &Args) -> anyhow::Result<()> {
    match &args.helper {
        Some(Helper::Meta(meta)) => return meta::run(meta),
        Some(Helper::Memory(memory)) => return memory::run(memory),
        Some(Helper::Latency { samples }) => return latency::run(samples),
        None => {}
    }
    let plan = Plan::new(args)?;
    fio::check_installed()?;
    let guests = match &args.guests {
        Some(path) => serde_json::from_slice(
            &std::fs::read(path).with_context(|| format!("reading {}", path.display()))?,
        )?,
        None => html::InGuests::new(),
    };
    let lab = lab::BenchLab::open(args.lab.as_deref())?;
    let result = rounds::measure(&lab, &plan);
    let down = lab.close();
    let outcome = result?;
    let text = serde_json::to_string_pretty(&outcome.rows)?;
    if let Some(path) = &args.out {
        std::fs::write(path, format!("{text}\n")).with_context(|| format!("writing {}", path.display()))?;
    }
    if let Some(path) = &args.html {
        let page = html::page(&outcome, &guests);
        std::fs::write(path, page).with_context(|| format!("writing {}", path.display()))?;
    }
    let printed = match (args.json, args.summary) {
        (true, _) => text,
        (false, true) => summary::table(&outcome.rows),
        (false, false) => report::table(&outcome),
    };
    writeln!(std::io::stdout(), "{printed}").context("printing the result")?;
    down
}
