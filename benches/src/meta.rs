//! The metadata jobs. They run inside a node (`csv-bench meta DIR JOB N`), so that entering it is not part of what is timed.

use crate::cpu::Busy;
use crate::images::{self, Image, Pattern};
use crate::jobs::Job;
use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const THREADS: u32 = 16;
const STAT_AGAIN_FOR: Duration = Duration::from_secs(1);
/// A small file is written in so many pieces of so many bytes.
const PIECES: u32 = 75;
const PIECE_BYTES: usize = 4096;

/// Arguments of the helper.
#[derive(Debug, clap::Args)]
pub(crate) struct MetaArgs {
    /// Directory; made when it is missing.
    dir: PathBuf,
    /// What to do there.
    #[arg(value_enum)]
    job: Job,
    /// With how many files.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    files: u32,
    /// The repository that is cloned.
    repository: Option<PathBuf>,
    /// Sync each file that is made or removed, as a volume does by itself for a data server.
    #[arg(long)]
    sync: bool,
}

/// What the helper prints.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct MetaResult {
    pub(crate) ops: u64,
    pub(crate) ops_per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) seconds: f64,
    /// Processor time of the machine during the work, where the program measures it itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) busy_us: Option<u64>,
}

/// Runs the helper and prints its result.
///
/// # Errors
/// The first operation that failed, with the file's name.
pub(crate) fn run(args: &MetaArgs) -> anyhow::Result<()> {
    fs::create_dir_all(&args.dir).with_context(|| format!("making {}", args.dir.display()))?;
    let result = measure(args)?;
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&result)?).context("printing the result")
}

fn measure(MetaArgs { dir, job, files, repository, sync }: &MetaArgs) -> anyhow::Result<MetaResult> {
    let paths = numbered(dir, *files);
    let close = |file: File| if *sync { file.sync_all() } else { Ok(()) };
    let create = |path: &Path| close(File::create_new(path)?);
    let stat = |path: &Path| fs::symlink_metadata(path).map(drop);
    let unlink = |path: &Path| {
        fs::remove_file(path)?;
        if *sync { close(File::open(dir)?) } else { Ok(()) }
    };
    let stat_again = |paths: &[PathBuf]| {
        timed(|| {
            let (begun, mut times_us) = (Instant::now(), Vec::new());
            while begun.elapsed() < STAT_AGAIN_FOR {
                times_us.extend(each(paths, stat)?);
            }
            Ok(times_us)
        })
    };
    let write = |image: Image, pattern| {
        let path = image.create(dir)?;
        timed(|| once(&mut image.write(&path, pattern)))
    };
    match job {
        Job::Create => timed(|| each(&paths, create)),
        Job::Stat => timed(|| each(&paths, stat)),
        Job::StatAgain => stat_again(&paths),
        Job::StatOne => stat_again(&vec![paths[0].clone(); paths.len()]),
        Job::Unlink => timed(|| each(&paths, unlink)),
        Job::Create16 => timed(|| create_side_by_side(dir, *files, create)),
        Job::SmallFile => timed(|| each(&paths, |path| close(write_in_pieces(path)?))),
        Job::LsAgain => {
            let ls = || once(Command::new("ls").arg("-l").arg(dir));
            ls().and_then(|_| timed(ls))
        }
        Job::GitClone => {
            let repository = repository.as_ref().context("no repository is named")?;
            timed(|| once(Command::new("git").args(["clone", "--quiet"]).args([repository, dir])))
        }
        Job::Qcow2Scattered => write(Image::Qcow2, Pattern::Scattered),
        Job::SparseScattered => write(Image::Sparse, Pattern::Scattered),
        Job::FallocatedScattered => write(Image::Fallocated, Pattern::Scattered),
        Job::Qcow2Sequential => write(Image::Qcow2, Pattern::Sequential),
        Job::SparseSequential => write(Image::Sparse, Pattern::Sequential),
        Job::CopyImage => {
            let path = Image::Qcow2.create(dir)?;
            once(&mut Image::Qcow2.write(&path, Pattern::Sequential))?;
            timed(|| once(&mut images::copy(&path)))
        }
        Job::RandreadQd1
        | Job::RandwriteQd1
        | Job::RandreadQd32
        | Job::RandwriteQd32
        | Job::Seqread1m
        | Job::Seqwrite1m
        | Job::AllocSeqwrite1m
        | Job::AllocSynced => bail!("{job} is a job for fio"),
    }
}

/// Sums up work that returns the time of each of its operations, in microseconds.
fn timed(work: impl FnOnce() -> anyhow::Result<Vec<f64>>) -> anyhow::Result<MetaResult> {
    let (busy, begun) = (Busy::now()?, Instant::now());
    let mut times_us = work()?;
    let seconds = begun.elapsed().as_secs_f64();
    let busy_us = Some(Busy::now()?.since_us(busy));
    times_us.sort_by(f64::total_cmp);
    let ops = u32::try_from(times_us.len())?;
    Ok(MetaResult {
        ops: ops.into(),
        ops_per_s: f64::from(ops) / seconds,
        p50_us: percentile(&times_us, 50),
        p99_us: percentile(&times_us, 99),
        seconds,
        busy_us,
    })
}

/// Names are made before the clock starts, since that takes a good part of the time of a stat.
fn numbered(dir: &Path, files: u32) -> Vec<PathBuf> {
    (0..files).map(|number| dir.join(format!("f{number:07}"))).collect()
}

/// Does something with files, one after the other.
fn each(paths: &[PathBuf], op: impl Fn(&Path) -> io::Result<()>) -> anyhow::Result<Vec<f64>> {
    let mut last = Instant::now();
    let one = |path: &PathBuf| {
        op(path).with_context(|| path.display().to_string())?;
        let begun = std::mem::replace(&mut last, Instant::now());
        Ok((last - begun).as_secs_f64() * 1e6)
    };
    paths.iter().map(one).collect()
}

fn write_in_pieces(path: &Path) -> io::Result<File> {
    let mut file = File::create_new(path)?;
    (0..PIECES).try_for_each(|_| file.write_all(&[1; PIECE_BYTES]))?;
    Ok(file)
}

/// Each thread has a directory of its own, since the kernel lets one at a time create in each.
fn create_side_by_side(
    dir: &Path,
    files: u32,
    create: impl Fn(&Path) -> io::Result<()> + Sync,
) -> anyhow::Result<Vec<f64>> {
    let work = |thread: u32| {
        let own = dir.join(thread.to_string());
        fs::create_dir(&own).with_context(|| own.display().to_string())?;
        each(&numbered(&own, files.div_ceil(THREADS)), &create)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || work(thread))).collect();
        let mut times_us = Vec::new();
        for thread in threads {
            times_us.extend(thread.join().ok().context("a thread panicked")??);
        }
        Ok(times_us)
    })
}

pub(crate) fn once(command: &mut Command) -> anyhow::Result<Vec<f64>> {
    let at = Instant::now();
    let status = command.stdout(Stdio::null()).status().with_context(|| format!("running {command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(vec![at.elapsed().as_secs_f64() * 1e6])
}

/// Nearest rank of sorted values.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_stat_unlink_in_turn() {
        let dir = tempfile::tempdir().unwrap();
        let run = |job, files| {
            measure(&MetaArgs { dir: dir.path().into(), job, files, repository: None, sync: false })
        };
        assert!(run(Job::Stat, 1).is_err());
        assert_eq!(run(Job::Create, 20).unwrap().ops, 20);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 20);
        assert!(run(Job::Create, 1).is_err(), "created a file twice");
        let stat = run(Job::Stat, 20).unwrap();
        assert!(stat.ops_per_s > 0.0 && stat.p50_us <= stat.p99_us);
        run(Job::Unlink, 20).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert_eq!(run(Job::Create16, 32).unwrap().ops, 32);
        run(Job::SmallFile, 1).unwrap();
        assert_eq!(fs::metadata(dir.path().join("f0000000")).unwrap().len(), 300 << 10);
    }

    #[test]
    fn percentiles_are_nearest_rank() {
        let values: Vec<f64> = (1..=200).map(f64::from).collect();
        assert!((percentile(&values, 50) - 100.0).abs() < f64::EPSILON);
        assert!((percentile(&values, 99) - 198.0).abs() < f64::EPSILON);
        assert!((percentile(&values[..1], 99) - 1.0).abs() < f64::EPSILON);
    }
}
