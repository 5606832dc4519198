//! How a test's lab differs from a new cluster, which has XFS with snapshots, default timers and quarantine.
//!
//! Every difference needs a reason, because it hides the behaviour that users get. The reasons are printed when the lab starts.

use anyhow::{Result, ensure};
use std::path::{Path, PathBuf};

/// The options of `csvctl lab up` that describe hardware and names, and so need no reason.
const SHAPE_OPTIONS: [&str; 11] = [
    "--all-paths",
    "--array",
    "--coordinator",
    "--disk",
    "--networks",
    "--no-path",
    "--nodes",
    "--prealloc",
    "--size",
    "--volume",
    "--witness",
];
const DEFAULT_FS: &str = "xfs";

/// The reason for ext4 in a test that runs on both file systems.
pub const BOTH_FILE_SYSTEMS: &str = "the test has a case for each supported file system";

/// The description of a lab, for [`crate::lab::Lab::start`].
#[derive(Debug, Clone)]
#[must_use]
pub struct Setup {
    pub(crate) suite: String,
    pub(crate) fs: String,
    pub(crate) csvctl: Option<PathBuf>,
    pub(crate) env: Vec<(String, String)>,
    /// Each difference from a new cluster, with its reason.
    pub(crate) overrides: Vec<(String, &'static str)>,
    shape: Vec<String>,
    settings: Vec<String>,
}

impl Setup {
    /// `shape` holds options of `csvctl lab up` for nodes, paths and LUNs.
    pub fn new(suite: &str, shape: &[&str]) -> Setup {
        Setup {
            suite: suite.to_owned(),
            fs: DEFAULT_FS.to_owned(),
            csvctl: None,
            env: Vec::new(),
            overrides: Vec::new(),
            shape: shape.iter().map(|word| (*word).to_owned()).collect(),
            settings: Vec::new(),
        }
    }

    /// Selects the volume's file system.
    pub fn fs(mut self, fs: &str, reason: &'static str) -> Setup {
        self.overrides.extend((fs != DEFAULT_FS).then(|| (fs.to_owned(), reason)));
        fs.clone_into(&mut self.fs);
        self
    }

    /// Lets `CSV_TEST_FS` select the file system, for a test that works on either.
    pub fn any_fs(self) -> Setup {
        match std::env::var("CSV_TEST_FS") {
            Ok(fs) => self.fs(&fs, "CSV_TEST_FS selects it"),
            Err(_) => self,
        }
    }

    /// Changes a cluster setting, given as `KEY=VALUE`.
    pub fn set(mut self, setting: &str, reason: &'static str) -> Setup {
        self.settings.push(setting.to_owned());
        self.overrides.push((setting.to_owned(), reason));
        self
    }

    /// Lets a node rejoin however often it fails.
    pub fn without_quarantine(self, reason: &'static str) -> Setup {
        self.set("quarantine_failures=0", reason)
    }

    /// For a test of what follows a failover, rather than of when it happens.
    pub fn without_restart_delay(self) -> Setup {
        self.set("vm_restart_delay_ms=0", "the test is about what follows the restart of a VM")
    }

    /// Makes groups fail over as in a cluster that has been up for a while.
    pub fn with_early_failover(self) -> Setup {
        self.set(
            "group_settle_ms=0",
            "a node fails so early that its groups would wait for it, as after a cold start",
        )
    }

    /// Sets an environment variable for every process of the lab.
    pub fn env(mut self, key: &str, value: &str, reason: &'static str) -> Setup {
        self.env.push((key.to_owned(), value.to_owned()));
        self.overrides.push((format!("{key}={value}"), reason));
        self
    }

    /// Runs the release that this csvctl belongs to.
    pub fn release(mut self, csvctl: &Path) -> Setup {
        self.csvctl = Some(csvctl.to_owned());
        self
    }

    /// The arguments of `csvctl lab up`.
    pub(crate) fn args(&self) -> Result<Vec<&str>> {
        let mut args: Vec<&str> = self.shape.iter().map(String::as_str).collect();
        for option in args.iter().filter(|word| word.starts_with("--")) {
            ensure!(
                SHAPE_OPTIONS.contains(option),
                "{option} changes a default; use Setup::set or Setup::fs, and give the reason"
            );
        }
        args.extend(["--fs", &self.fs]);
        args.extend(self.settings.iter().flat_map(|setting| ["--set", setting.as_str()]));
        Ok(args)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_cannot_be_changed_without_a_reason() {
        for shape in [["--set", "lease_ms=1000"], ["--lease-ms", "1000"], ["--fs", "ext4"]] {
            let error = Setup::new("a", &shape).args().unwrap_err();
            assert!(error.to_string().contains("give the reason"), "{error}");
        }
    }
}
