//! Latencies depend on the host and its load, so tests only record them. `make bench-latency` runs those tests on a quiet
//! host and compares the samples with the limits in `benches/src/latency.rs`.

use anyhow::Context as _;
use std::io::Write as _;
use std::time::Duration;

/// Appends a sample to the file that `CSV_BENCH_LATENCIES` names, if it is set.
///
/// # Errors
/// The file cannot be written.
pub fn record(name: &str, took: Duration) -> anyhow::Result<()> {
    let Some(path) = std::env::var_os("CSV_BENCH_LATENCIES") else { return Ok(()) };
    let line = format!("{name} {}\n", took.as_millis());
    let file = std::fs::File::options().create(true).append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .with_context(|| format!("writing {}", path.display()))
}
