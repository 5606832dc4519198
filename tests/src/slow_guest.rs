//! A guest of one boot sector that counts its writes, boots and clean shutdowns on its disk; see `slow_guest.s`.

use crate::wait;
use anyhow::Context as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const STATE_OFFSET: usize = 4096;
const TOOL_LIMIT: Duration = Duration::from_secs(60);

/// Assembles the boot sector in `source`, with its intermediate files in `dir`.
///
/// # Errors
/// binutils are missing, or the result is not one sector.
pub fn assemble(source: &Path, dir: &Path) -> anyhow::Result<Vec<u8>> {
    let (object, made) = (dir.join("sector.o"), dir.join("sector"));
    wait::run(Command::new("as").args(["--32", "-o"]).args([&object, source]), TOOL_LIMIT)?.ok("as")?;
    let mut link = Command::new("ld");
    link.args(["-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o"]).args([&made, &object]);
    wait::run(&mut link, TOOL_LIMIT)?.ok("ld")?;
    let sector = std::fs::read(&made)?;
    anyhow::ensure!(sector.len() == 512, "the boot sector has {} bytes", sector.len());
    Ok(sector)
}

/// The start of the disk of a guest that needs `shutdown_s` to shut down.
///
/// # Errors
/// As [`assemble`].
pub fn image(dir: &Path, shutdown_s: u32) -> anyhow::Result<Vec<u8>> {
    let mut image = assemble(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/slow_guest.s"), dir)?;
    image.resize(STATE_OFFSET + 12, 0);
    image.extend((shutdown_s * 182 / 10).to_le_bytes());
    Ok(image)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub writes: u32,
    pub boots: u32,
    pub shutdowns: u32,
}

/// Reads the counts from `disk`; `sh` runs a script where that is mounted.
///
/// # Errors
/// It cannot be read.
pub fn counts(disk: &str, sh: impl Fn(&str) -> anyhow::Result<String>) -> anyhow::Result<Counts> {
    let text = sh(&format!("od -An -tu4 -j{STATE_OFFSET} -N12 {disk}"))?;
    let mut numbers = text.split_whitespace().map(str::parse);
    let mut next = || Ok::<u32, anyhow::Error>(numbers.next().context("the disk is too short")??);
    Ok(Counts { writes: next()?, boots: next()?, shutdowns: next()? })
}

/// Waits until the guest writes, and returns its boots and shutdowns.
///
/// # Errors
/// It does not write within `limit`.
pub fn await_write(
    disk: &str,
    limit: Duration,
    sh: impl Fn(&str) -> anyhow::Result<String>,
) -> anyhow::Result<(u32, u32)> {
    let mut first = None;
    wait::until(&format!("the guest on {disk} to write"), limit, || {
        let now = counts(disk, &sh)?;
        Ok((now.writes > *first.get_or_insert(now.writes) + 1).then_some((now.boots, now.shutdowns)))
    })
}
