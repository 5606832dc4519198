//! Failover and migration times. Lab tests record the samples, one `NAME MILLISECONDS` per line; this reports them and
//! holds their limits.

use crate::report::median;
use anyhow::{Context as _, ensure};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

/// Name, the limit of every sample in milliseconds, and what is measured.
const LATENCIES: [(&str, f64, &str); 11] = [
    ("coordinator-failover", 45_000.0, "longest metadata call when the coordinator loses power"),
    ("volume-move", 45_000.0, "longest metadata call during planned moves"),
    ("direct-read-without-coordinator", 2_000.0, "longest direct read while no node coordinates"),
    ("listing-with-hung-node", 5_000.0, "ls -l while another node's csvfs hangs"),
    ("vm-failover", 25_000.0, "from a power cut until the VM runs on another node"),
    ("live-migration-downtime", 1_000.0, "pause of a guest in a live migration"),
    ("disk-move-pause", 500.0, "pause of a guest when its disk is moved"),
    ("share-failover", 10_000.0, "from a power cut until an SMB client writes again"),
    ("kerberos-share-failover", 30_000.0, "the same in a domain, with the client's earlier ticket"),
    ("balancer-back-end-crash", 10_000.0, "from a power cut of a back end until all requests succeed"),
    ("balancer-failover", 10_000.0, "the same for the load balancer's own node"),
];

/// Prints the report. Fails if a latency exceeds its limit or has no sample.
pub(crate) fn run(samples: &Path) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(samples).with_context(|| format!("reading {}", samples.display()))?;
    let (table, missed) = report(&text)?;
    write!(std::io::stdout(), "{table}").context("printing the result")?;
    ensure!(missed.is_empty(), "above the limit, or not measured: {}", missed.join(", "));
    Ok(())
}

fn report(text: &str) -> anyhow::Result<(String, Vec<&'static str>)> {
    let mut samples: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for line in text.lines() {
        let sample = line.split_once(' ').and_then(|(name, ms)| Some((name, ms.parse().ok()?)));
        let (name, ms) = sample.with_context(|| format!("{line:?} is not a sample"))?;
        samples.entry(name).or_default().push(ms);
    }
    let mut table = format!("{:<32} SAMPLES MEDIAN ms WORST ms LIMIT ms  DESCRIPTION\n", "LATENCY");
    let mut missed = Vec::new();
    for (name, limit, description) in LATENCIES {
        let values = samples.remove(name).unwrap_or_default();
        let (count, worst) = (values.len(), values.iter().copied().reduce(f64::max));
        if !worst.is_some_and(|worst| worst < limit) {
            missed.push(name);
        }
        let [middle, worst] =
            [median(values), worst].map(|ms| ms.map_or("-".into(), |ms| format!("{ms:.0}")));
        writeln!(table, "{name:<32} {count:>7} {middle:>9} {worst:>8} {limit:>8}  {description}")?;
    }
    ensure!(samples.is_empty(), "no limit is defined for {:?}", samples.keys());
    Ok((table, missed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_sample_counts_and_a_missing_one_fails() {
        let all: String = LATENCIES.iter().map(|(name, ..)| format!("{name} 10\n")).collect();
        assert!(report(&all).unwrap().1.is_empty());
        assert_eq!(report(&format!("{all}vm-failover 20\nvm-failover 25001\n")).unwrap().1, ["vm-failover"]);
        assert_eq!(report(&all.replace("volume-move 10\n", "")).unwrap().1, ["volume-move"]);
        assert!(report("unknown 1\n").is_err() && report("vm-failover fast\n").is_err());
    }
}
