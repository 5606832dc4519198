//! Generated programs that combine reads, writes, mappings, locks and bystanders (`csv_tests::page_cache`).
//! docs/internals/testing.md lists the variables.

use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::page_cache::driver::{Disturbance, Outcome, Site};
use csv_tests::page_cache::faults;
use csv_tests::page_cache::program::Program;
use csv_tests::rng::{self, Rng};
use csv_tests::trouble::Trouble;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

/// Each of these has found a bug.
const FIXED_SEEDS: [u64; 23] = [
    5, 8, 11, 21, 34, 100, 112, 121, 145, 160, 163, 167, 179, 291, 457, 1077, 1169, 1416, 30016, 40055,
    40063, 60017, 70386,
];
const LOCAL_PROGRAMS: u64 = 40;
const SOAK_SECONDS: u64 = 1800;
const PROGRAM_MS: u64 = 1000;
const STALL_SECONDS: u64 = 30;
/// Longer than any failover, and than any step on an emulated CPU.
const SLOW_STALL_SECONDS: u64 = 150;

fn number(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name}={text}")))
}

fn is_set(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| value == "1")
}

fn chosen_seeds() -> Result<Option<Vec<u64>>> {
    let Ok(list) = std::env::var("CSV_TEST_PROGRAMS") else { return Ok(None) };
    list.split(',').map(str::parse).collect::<Result<_, _>>().map(Some).context("CSV_TEST_PROGRAMS")
}

fn start_lab(has_faults: bool) -> Result<Lab> {
    let mut setup = Setup::new("pages", &["--size", "2G"]);
    if has_faults {
        setup = setup.without_quarantine("random faults hit a node more than twice");
    }
    if is_set("CSV_TEST_EMULATED") {
        setup = setup
            .set("heartbeat_ms=1000", "an emulated CPU misses heartbeats at the default interval")
            .env("CSV_LAB_SYNCFS", "1", "the volume is to be mounted as on a real host");
    }
    let lab = Lab::start(setup)?;
    lab.sh("n2", &format!("mkdir -m 777 {MOUNT}/pages"))?;
    Ok(lab)
}

/// Prints the outcome, and returns whether it is good.
fn report(program: &Program, outcome: &Outcome, seed: u64, began: Instant) -> bool {
    let Outcome { findings, checked_reads, writes, .. } = outcome;
    let verdict = if findings.is_empty() { "ok" } else { "FAILED" };
    println!(
        "{} s: seed {seed}: {verdict}, {writes} writes, {checked_reads} reads",
        began.elapsed().as_secs()
    );
    if !findings.is_empty() {
        println!("{program}  {}\n  repeat with CSV_TEST_PROGRAMS={seed}", findings.join("\n  "));
    }
    findings.is_empty()
}

/// Runs programs until the seeds or the time are used up. With `faults`, each program without a snapshot meets one.
fn run_in_lab(seeds: impl Iterator<Item = u64>, time: Duration, faults: &[&'static Trouble]) -> Result<()> {
    let is_emulated = is_set("CSV_TEST_EMULATED");
    let duration =
        Duration::from_millis(number("CSV_TEST_PROGRAM_MS", PROGRAM_MS * if is_emulated { 5 } else { 1 })?);
    let (dir, mut lab) = (format!("{MOUNT}/pages"), start_lab(!faults.is_empty())?);
    let (began, mut failed, mut count) = (Instant::now(), Vec::new(), 0);
    for seed in seeds.take_while(|_| began.elapsed() < time) {
        let (program, mut rng) = (Program::generate(seed), Rng::new(!seed));
        let fault = faults.get(rng.index(faults.len())).filter(|_| !program.takes_snapshot());
        let mut inject = fault.map(|fault| || faults::inject(&lab, fault, &mut rng));
        let stall_seconds = if is_emulated || fault.is_some() { SLOW_STALL_SECONDS } else { STALL_SECONDS };
        let stall_limit = Duration::from_secs(number("CSV_TEST_STALL_S", stall_seconds)?);
        let site = Site { lab: Some(&lab), dir: &dir, duration, stall_limit };
        let outcome = site.run(&program, inject.as_mut().map(|inject| inject as Disturbance<'_>));
        let outcome = outcome.with_context(|| format!("seed {seed}"))?;
        count += 1;
        if !report(&program, &outcome, seed, began) {
            failed.push(seed);
            ensure!(is_set("CSV_TEST_KEEP_GOING"), "program {seed} failed: {}", outcome.findings[0]);
        }
        if outcome.has_hung {
            drop(lab);
            lab = start_lab(!faults.is_empty())?;
        }
    }
    ensure!(failed.is_empty(), "{} of {count} programs failed: {failed:?}", failed.len());
    println!("{count} programs passed in {} s", began.elapsed().as_secs());
    lab.finish()
}

#[test]
fn fixed_programs() -> Result<()> {
    run_in_lab(chosen_seeds()?.unwrap_or(FIXED_SEEDS.to_vec()).into_iter(), Duration::MAX, &[])
}

#[test]
#[ignore = "runs for half an hour, or for CSV_TEST_SECONDS"]
fn soak() -> Result<()> {
    let time = Duration::from_secs(number("CSV_TEST_SECONDS", SOAK_SECONDS)?);
    let faults = std::env::var("CSV_TEST_TROUBLE").map_or(Ok(Vec::new()), |list| faults::named(&list))?;
    match chosen_seeds()? {
        Some(seeds) => run_in_lab(seeds.into_iter().cycle(), time, &faults),
        None => run_in_lab(rng::seed("pages").., time, &faults),
    }
}

/// This tests the model. It uses tmpfs, because disk file systems do not keep `O_DIRECT` coherent with mappings.
#[test]
fn a_local_file_system_satisfies_the_model() -> Result<()> {
    if !csv_tests::tools::kernel_is_at_least(6, 6)? {
        csv_test_support::because("tmpfs has no O_DIRECT before Linux 6.6");
    }
    let dir = tempfile::tempdir_in("/dev/shm")?;
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777))?;
    let (duration, stall_limit) = (Duration::from_millis(100), Duration::from_secs(SLOW_STALL_SECONDS));
    let site = Site { lab: None, dir: &dir.path().display().to_string(), duration, stall_limit };
    let (began, mut reads) = (Instant::now(), 0);
    for seed in chosen_seeds()?.unwrap_or_else(|| (0..LOCAL_PROGRAMS).collect()) {
        let program = Program::generate(seed);
        let outcome = site.run(&program, None)?;
        ensure!(report(&program, &outcome, seed, began), "program {seed} failed: {}", outcome.findings[0]);
        reads += outcome.checked_reads;
    }
    ensure!(reads > 0, "no read was checked");
    Ok(())
}
