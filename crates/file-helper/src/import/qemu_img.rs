//! The qemu-img commands of an import. They run in the sandbox.

use super::sandbox::{PROGRAM, TARGET};
use super::{Progress, Report, Step, announce};
use crate::bulk::PIECE_BYTES;
use anyhow::{Context, bail, ensure};
use csv_api_client::model::ImageFormat;
use csv_types::ByteRange;
use rustix::process::{Resource, Rlimit, Signal};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const REPORT_EVERY: Duration = Duration::from_millis(500);
/// An image controls how much qemu-img allocates and prints.
const MEMORY_BYTES_MAX: u64 = 4 << 30;
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// About seven million extents. The rest of a longer map is only written more slowly.
const MAP_BYTES_MAX: u64 = 1 << 30;
const PIECES_MAX: usize = 4096;
const ERROR_BYTES_MAX: u64 = 2048;
/// `qemu-img check` found only unused clusters, which do not affect the data.
const CHECK_LEAKS: i32 = 3;
const COMPARE_PARTS: u64 = 4;
const COMPARE_DIFFERS: i32 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Image {
    /// Absolute, so that QEMU cannot take it for an option or a protocol.
    pub(super) path: PathBuf,
    pub(super) format: ImageFormat,
}

/// What `qemu-img info` reports of one image, without opening its backing file.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Info {
    pub(super) format: String,
    pub(super) virtual_size: u64,
    #[serde(default)]
    pub(super) encrypted: bool,
    pub(super) backing_filename: Option<String>,
    pub(super) backing_filename_format: Option<String>,
    #[serde(default)]
    pub(super) format_specific: FormatSpecific,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct FormatSpecific {
    pub(super) data: Details,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Details {
    pub(super) data_file: Option<String>,
    pub(super) extents: Vec<Extent>,
    /// The content ID of a VMDK, which changes when it is written.
    pub(super) cid: Option<u32>,
    pub(super) parent_cid: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Extent {
    pub(super) filename: String,
    /// Absent for a flat extent.
    pub(super) cluster_size: Option<u64>,
}

/// An element of `qemu-img map`.
#[derive(Debug, Deserialize)]
struct Mapped {
    start: u64,
    length: u64,
    data: bool,
    zero: bool,
}

pub(super) struct QemuImg<'a> {
    pub(super) report: Report<'a>,
}

const MESSAGE_CHARS_MAX: usize = 400;

struct Output {
    status: ExitStatus,
    stdout: Vec<u8>,
    stderr: String,
}

impl Output {
    fn check(self) -> anyhow::Result<Vec<u8>> {
        match (self.status.success(), self.stderr.trim()) {
            (true, _) => Ok(self.stdout),
            (false, "") => bail!("qemu-img failed with {}", self.status),
            // It quotes parts of a damaged image, which can be long.
            (false, message) => bail!("{}", String::from_iter(message.chars().take(MESSAGE_CHARS_MAX))),
        }
    }
}

/// The driver and the file name for QEMU.
fn arguments(path: &Path, format: ImageFormat) -> [String; 2] {
    if format == ImageFormat::Vhd {
        return ["vpc".to_owned(), format!("json:{}", options(path, format))];
    }
    [format.to_string(), path.to_string_lossy().into_owned()]
}

/// The same as a description of a block device.
fn options(path: &Path, format: ImageFormat) -> Value {
    let file = json!({ "driver": "file", "filename": path.to_string_lossy() });
    if format == ImageFormat::Vhd {
        // For some creators QEMU takes the size from the CHS geometry, which cuts off the end of the disk.
        return json!({ "driver": "vpc", "force_size_calc": "current_size", "file": file });
    }
    json!({ "driver": format.to_string(), "file": file })
}

impl QemuImg<'_> {
    /// Without a format, QEMU detects it.
    pub(super) fn info(&self, step: Step, path: &Path, format: Option<ImageFormat>) -> anyhow::Result<Info> {
        let image = match format.map(|format| arguments(path, format)) {
            Some([driver, name]) => vec!["-f".to_owned(), driver, name],
            None => vec![path.to_string_lossy().into_owned()],
        };
        let output = self.run(step, command(&["info", "--output=json"]).args(image))?;
        let json = output.check().with_context(|| {
            format!(
                "cannot read {} (it must be intact and not in use; merge Hyper-V and VirtualBox snapshots first)",
                path.display()
            )
        })?;
        serde_json::from_slice(&json).context("the output of `qemu-img info` is not understood")
    }

    pub(super) fn check(&self, image: &Image) -> anyhow::Result<()> {
        let source = arguments(&image.path, image.format);
        let output = self.run(Step::Inspecting, command(&["check", "-q", "-f"]).args(source))?;
        if output.status.code() == Some(CHECK_LEAKS) {
            return Ok(());
        }
        output.check().map(drop).with_context(|| {
            format!("{} is damaged or truncated (copy it again, or repair it)", image.path.display())
        })
    }

    pub(super) fn create_qcow2(&self, size_bytes: u64, sparse: bool) -> anyhow::Result<()> {
        let allocation = if sparse { "preallocation=off" } else { "preallocation=falloc" };
        let mut create = command(&["create", "-q", "-f", "qcow2", "-o", allocation, TARGET]);
        self.run(Step::Allocating, create.arg(size_bytes.to_string()))?.check().map(drop)
    }

    /// Passes the isolated extents of data that have at most one piece to `found`, in ascending batches. A larger extent may be
    /// mostly zeros, which must not take space in the target. Returns true if they need more writes than the larger ones.
    pub(super) fn small_extents(
        &self,
        image: &Image,
        mut found: impl FnMut(Vec<ByteRange>),
    ) -> anyhow::Result<bool> {
        let (mut run, mut batch, mut small, mut large) = (ByteRange::new(0, 0), Vec::new(), 0, 0);
        let mut add = |data: ByteRange| {
            if data.start == run.end {
                run.end = data.end;
                return;
            }
            match std::mem::replace(&mut run, data) {
                ended if ended.len() >= PIECE_BYTES => large += ended.len() / PIECE_BYTES,
                ended if ended.is_empty() => {}
                ended => {
                    batch.push(ended);
                    small += 1;
                }
            }
            if batch.len() == csv_lun::ranges::RANGES_MAX || data.is_empty() {
                found(std::mem::take(&mut batch));
            }
        };
        let mut map = command(&["map", "--output=json", "-f"]);
        map.args(arguments(&image.path, image.format));
        // The array has one element per line.
        let read = |line: Vec<u8>| {
            let start = line.iter().position(|byte| *byte == b'{').unwrap_or(0);
            let entry = serde_json::Deserializer::from_slice(&line[start..]).into_iter::<Mapped>().next();
            if let Some(Ok(Mapped { start, length, data: true, zero: false })) = entry {
                add(ByteRange::at(start, length));
            }
        };
        // The conversion reports what is wrong with the image.
        let _status = self.stream(Step::Allocating, &mut map, (b'\n', MAP_BYTES_MAX), read)?;
        add(ByteRange::new(u64::MAX, u64::MAX));
        Ok(small > large)
    }

    /// The target exists and reads as zeros.
    pub(super) fn convert(&self, image: &Image, to: ImageFormat, in_any_order: bool) -> anyhow::Result<()> {
        let mut convert =
            command(&["convert", "-p", "-n", "--target-is-zero", "-t", "writeback", "-O", &to.to_string()]);
        convert.args(if in_any_order { &["-W", "-m", "16"][..] } else { &[] });
        convert.arg("-f").args(arguments(&image.path, image.format)).arg(TARGET);
        self.run(Step::Converting, &mut convert)?.check().map(drop).context("the conversion failed")
    }

    /// The target may be longer than the source, if the rest is zeros.
    pub(super) fn compare(&self, image: &Image, to: ImageFormat) -> anyhow::Result<()> {
        self.compare_with(&to.to_string(), TARGET, arguments(&image.path, image.format))
    }

    /// As `compare`, for a raw target and a source without a backing file. qemu-img reads one extent at a time, so several of them
    /// each take a part.
    pub(super) fn compare_in_parts(&self, image: &Image, size_bytes: u64) -> anyhow::Result<()> {
        let step = size_bytes.div_ceil(COMPARE_PARTS).next_multiple_of(PIECE_BYTES).max(PIECE_BYTES);
        let (source, target) =
            (options(&image.path, image.format), options(TARGET.as_ref(), ImageFormat::Raw));
        let (count, percents) = (size_bytes.div_ceil(step).max(1), Mutex::new(BTreeMap::new()));
        let compare = |offset: u64| {
            let part = |file: &Value| {
                let mut part = json!({ "driver": "raw", "offset": offset, "file": file });
                if offset + step < size_bytes {
                    part["size"] = step.into();
                }
                format!("json:{part}")
            };
            let report = |Progress { step: verifying, percent }| {
                let mut percents = percents.lock().unwrap_or_else(PoisonError::into_inner);
                percents.extend(percent.map(|percent| (offset, u64::from(percent))));
                (self.report)(Progress {
                    step: verifying,
                    percent: u8::try_from(percents.values().sum::<u64>() / count).ok(),
                })
            };
            QemuImg { report: &report }.compare_with("raw", &part(&target), ["raw".to_owned(), part(&source)])
        };
        std::thread::scope(|scope| {
            let parts: Vec<_> =
                (0..count).map(|number| scope.spawn(move || compare(number * step))).collect();
            parts
                .into_iter()
                .try_for_each(|part| part.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    fn compare_with(&self, format: &str, target: &str, source: [String; 2]) -> anyhow::Result<()> {
        let mut compare = command(&["compare", "-p", "-F", format, "-f"]);
        let output = self.run(Step::Verifying, compare.args(source).arg(target))?;
        ensure!(
            output.status.code() != Some(COMPARE_DIFFERS),
            "the new image differs from the source; stop whatever writes to the source, check the storage, and \
             try again"
        );
        output.check().map(drop).context("the verification failed")
    }

    /// Fails if the import is aborted, but not if qemu-img fails.
    fn run(&self, step: Step, command: &mut Command) -> anyhow::Result<Output> {
        let mut stdout = Vec::new();
        // A progress line ends with a carriage return.
        let output = self.stream(step, command, (b'\r', OUTPUT_BYTES_MAX), |piece| stdout.extend(piece))?;
        Ok(Output { stdout, ..output })
    }

    /// As `run`, but `read` gets the output, in pieces that end with `end`.
    fn stream(
        &self,
        step: Step,
        command: &mut Command,
        (end, bytes_max): (u8, u64),
        read: impl FnMut(Vec<u8>),
    ) -> anyhow::Result<Output> {
        announce(self.report, step, None)?;
        let mut child = command.spawn().context("cannot run qemu-img in its sandbox")?;
        let (stdout, mut stderr) =
            child.stdout.take().zip(child.stderr.take()).context("qemu-img has no pipes")?;
        std::thread::scope(|scope| {
            let (sender, pieces) = sync_channel(PIECES_MAX);
            let lines = BufReader::new(stdout.take(bytes_max)).split(end);
            scope.spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
            let errors = scope.spawn(move || {
                let mut start = Vec::new();
                stderr.by_ref().take(ERROR_BYTES_MAX).read_to_end(&mut start)?;
                io::copy(&mut stderr, &mut io::sink()).map(|_| start)
            });
            let followed = self.follow(step, pieces, read).inspect_err(|_| drop(child.kill()));
            let status = child.wait()?;
            let stderr = errors.join().ok().and_then(Result::ok).unwrap_or_default();
            followed.map(|()| Output {
                status,
                stdout: Vec::new(),
                stderr: String::from_utf8_lossy(&stderr).into_owned(),
            })
        })
    }

    /// Reports the progress until the output ends, and passes the rest of the output on.
    fn follow(
        &self,
        step: Step,
        pieces: Receiver<Vec<u8>>,
        mut read: impl FnMut(Vec<u8>),
    ) -> anyhow::Result<()> {
        let (mut percent, mut reported) = (None, Instant::now());
        loop {
            let before = percent;
            match pieces.recv_timeout(REPORT_EVERY.saturating_sub(reported.elapsed())) {
                Ok(piece) => match parse_percent(&piece) {
                    None => read(piece),
                    new => percent = new,
                },
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            if percent != before || reported.elapsed() >= REPORT_EVERY {
                announce(self.report, step, percent)?;
                reported = Instant::now();
            }
        }
    }
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.arg0("qemu-img").args(arguments).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let limit = Rlimit { current: Some(MEMORY_BYTES_MAX), maximum: Some(MEMORY_BYTES_MAX) };
    let restrict = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        Ok(rustix::process::setrlimit(Resource::Data, limit)?)
    };
    // SAFETY: the closure makes only system calls; it takes no lock and allocates nothing.
    unsafe { command.pre_exec(restrict) };
    command
}

/// Parses `    (12.49/100%)`.
pub(crate) fn parse_percent(line: &[u8]) -> Option<u8> {
    let number = str::from_utf8(line).ok()?.trim().strip_prefix('(')?.strip_suffix("/100%)")?;
    number.split('.').next()?.parse().ok()
}
