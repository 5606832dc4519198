//! Copies one file into a backup, and back. A source is always read as raw bytes, so nothing in a guest's disk is interpreted.

use super::shelf::{checksum, open_regular};
use super::{Changes, Report, SavedFile, Shelf};
use crate::import::qemu_img::parse_percent;
use crate::import::{Import, Location, Progress};
use anyhow::{Context as _, Result, bail, ensure};
use csv_api_client::model::ImageFormat;
use csv_vm::attributes::Attributes;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

/// A smaller file, such as a definition or the state of the firmware, is copied plainly.
const IMAGE_BYTES_MIN: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
/// Of one command for qemu-io, which reads into memory.
const READ_BYTES_MAX: usize = 4 << 20;
const ZERO_BYTES_MAX: usize = 1 << 30;

/// `file.file` has no extension yet.
pub(super) fn save(
    shelf: &Shelf,
    source: &Path,
    mut file: SavedFile,
    parent: Option<(String, Changes)>,
    report: Report<'_>,
) -> Result<SavedFile> {
    let mut original = open_regular(source)?;
    let metadata = original.metadata()?;
    (file.size_bytes, file.attributes) = (metadata.len(), Attributes::of(&original)?);
    file.directories = Attributes::above(source)?;
    file.directories.truncate(file.path.matches('/').count() + 1);
    let is_plain = file.size_bytes < IMAGE_BYTES_MIN;
    file.file.push_str(if is_plain { ".bin" } else { ".qcow2" });
    let path = shelf.directory.join(&file.file);
    let mut write = || {
        let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        shelf.check_unfinished(&file.file).inspect_err(|_| drop(std::fs::remove_file(&path)))?;
        file.read_bytes = match &parent {
            _ if is_plain => io::copy(&mut original, &mut copy)?,
            Some((parent, changes)) => increment(source, &path, file.size_bytes, (parent, changes), report)?,
            None => convert(source, &path, file.size_bytes, report)
                .map(|()| file.size_bytes.min(metadata.blocks() * SECTOR_BYTES))?,
        };
        let written = open_regular(&path)?;
        // The checksum is computed while the data is written back.
        let (sum, synced) = std::thread::scope(|scope| {
            let syncing = scope.spawn(|| copy.sync_all());
            (checksum(&written, |_| Ok(())), syncing.join())
        });
        synced.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        anyhow::Ok((written.metadata()?.len(), sum?))
    };
    let sums = write().with_context(|| format!("cannot copy {} to {}", file.original, path.display()))?;
    (file.file_bytes, file.blake3) = sums;
    Ok(file)
}

/// Runs a program of QEMU. `read` gets each piece of its output that ends with `end`.
fn run(command: &mut Command, end: u8, mut read: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let (program, mut errors) = (command.get_program().display().to_string(), tempfile::tempfile()?);
    let started = command.stdout(Stdio::piped()).stderr(errors.try_clone()?).spawn();
    let mut child = started.with_context(|| format!("cannot run {program}; install qemu-utils"))?;
    let mut pieces = child.stdout.take().into_iter().flat_map(|output| BufReader::new(output).split(end));
    let followed = pieces.try_for_each(|piece| read(&piece?)).inspect_err(|_| drop(child.kill()));
    let (status, mut said) = (child.wait()?, String::new());
    followed?;
    errors.rewind().and_then(|()| errors.take(1000).read_to_string(&mut said))?;
    // They report some failures at the close of an image only in words.
    ensure!(
        status.success() && !said.to_lowercase().contains("failed"),
        "{program} has failed ({status}): {}",
        said.trim()
    );
    Ok(())
}

fn qemu_img(arguments: &[&str]) -> Command {
    let mut command = Command::new("qemu-img");
    command.args(arguments).stdin(Stdio::null());
    command
}

/// An image that QEMU opens without locks, which some network file systems refuse. No other process knows a backup's new files.
fn unlocked(path: &Path) -> String {
    let file = serde_json::json!({ "driver": "file", "filename": path, "locking": "off" });
    format!("json:{}", serde_json::json!({ "driver": "qcow2", "file": file }))
}

/// Makes the empty file `target` a qcow2 image. `qemu-img create` always locks, so the image is built on this node and copied.
fn create(target: &Path, size: u64, backing: Option<&Path>) -> Result<()> {
    let (local, mut command) =
        (tempfile::NamedTempFile::new()?, qemu_img(&["create", "-q", "-u", "-f", "qcow2"]));
    if let Some(backing) = backing {
        command.args(["-F", "raw", "-b"]).arg(backing);
    }
    run(command.arg(local.path()).arg(size.next_multiple_of(SECTOR_BYTES).to_string()), b'\n', |_| Ok(()))?;
    Ok(File::options().write(true).open(target)?.write_all(&std::fs::read(local.path())?)?)
}

fn convert(source: &Path, target: &Path, size: u64, report: Report<'_>) -> Result<()> {
    create(target, size, None)?;
    let mut command = qemu_img(&[
        "convert",
        "-p",
        "-W",
        "-n",
        "--target-is-zero",
        "-T",
        "none",
        "-f",
        "raw",
        "-O",
        "qcow2",
    ]);
    let written = open_regular(target)?;
    run(command.arg(source).arg(unlocked(target)), b'\r', |line| {
        // The target stores what has been copied while the rest is read.
        let _reported_by_the_sync = csv_lun::sys::write_back(&written, csv_lun::sys::WriteBack::Begin);
        Ok(parse_percent(line).map_or(Ok(()), report)?)
    })
}

/// Fills an overlay on the source by reading through it, and then puts it on its parent. Returns the bytes that were read.
fn increment(
    source: &Path,
    target: &Path,
    size: u64,
    (parent, changes): (&str, &Changes),
    report: Report<'_>,
) -> Result<u64> {
    let size = size.next_multiple_of(SECTOR_BYTES);
    let (mut script, mut commands, mut read_bytes) = (BufWriter::new(tempfile::tempfile()?), 0_u64, 0);
    for (verb, ranges, step) in
        [("write -q -z", &changes.zeros, ZERO_BYTES_MAX), ("read -q", &changes.reads, READ_BYTES_MAX)]
    {
        for (start, end) in ranges.iter().flat_map(|range| {
            (range.start..range.end.min(size)).step_by(step).map(|start| (start, range.end.min(size)))
        }) {
            let len = (end - start).min(step as u64);
            writeln!(script, "{verb} {start} {len}")?;
            (commands, read_bytes) =
                (commands + 1, read_bytes + if step == READ_BYTES_MAX { len } else { 0 });
        }
    }
    writeln!(script, "flush")?;
    let mut script = script.into_inner()?;
    script.rewind()?;
    create(target, size, Some(source))?;
    let target = &unlocked(target);
    let (mut prompts, mut shown) = (0_u64, 0);
    run(
        Command::new("qemu-io").args(["-C", "-f", "qcow2", "-t", "writeback"]).arg(target).stdin(script),
        b'>',
        |piece| {
            let said = String::from_utf8_lossy(piece).replace("qemu-io", "");
            if !said.trim().is_empty() {
                bail!("{}", said.trim());
            }
            prompts += 1;
            let percent = u8::try_from(prompts * 100 / (commands + 3)).unwrap_or(100);
            Ok(if std::mem::replace(&mut shown, percent) == percent { Ok(()) } else { report(percent) }?)
        },
    )?;
    ensure!(prompts > commands, "qemu-io has ended early");
    run(qemu_img(&["rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", parent]).arg(target), b'\n', |_| {
        Ok(())
    })?;
    Ok(read_bytes)
}

/// What several files of the chain have counts once.
pub(super) fn measure(shelf: &Shelf, files: &[String]) -> Result<u64> {
    let (mut ranges, mut plain_bytes) = (Vec::new(), 0);
    for name in files {
        let file = open_regular(&shelf.directory.join(name))?;
        match crate::clusters::Clusters::of(&file).filter(|_| name.ends_with(".qcow2")) {
            Some(clusters) => {
                ranges.extend(clusters.runs(0..u64::MAX)?.iter().map(|run| (run.guest, run.guest + run.len)))
            }
            None => plain_bytes += file.metadata()?.len(),
        }
    }
    ranges.sort_unstable();
    let add = |(bytes, at): (u64, u64), (start, end): (u64, u64)| {
        (bytes + end.saturating_sub(start.max(at)), end.max(at))
    };
    Ok(ranges.into_iter().fold((plain_bytes, 0), add).0)
}

/// The backup is not trusted, so an image is read in the sandbox of an import.
pub(super) fn extract(shelf: &Shelf, file: &SavedFile, target: Location, report: Report<'_>) -> Result<()> {
    let (source, path) = (shelf.directory.join(&file.file), target.path());
    if file.file.ends_with(".qcow2") {
        let source = Location::anywhere(Path::new("/dev/null"), &source)?;
        let import = Import { source, target, format: Some(ImageFormat::Qcow2), sparse: true };
        import.extract(file.size_bytes, &|Progress { percent, .. }| percent.map_or(Ok(()), report))?;
    } else {
        let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        let copied = io::copy(&mut open_regular(&source)?.take(IMAGE_BYTES_MIN), &mut copy)?;
        ensure!(
            copied == file.size_bytes,
            "{} has {copied} bytes instead of {}",
            source.display(),
            file.size_bytes
        );
    }
    let restored = open_regular(&path)?;
    file.attributes.clone().for_copy_at(&path, &file.directories)?.apply(&restored)?;
    Ok(restored.sync_all()?)
}
