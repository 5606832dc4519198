//! Results of checks, and how they are shown.

use crate::terminal::tick;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use std::fmt;

/// How a check went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    /// As it should be.
    Passed,
    /// It works, with a drawback.
    Warning,
    /// It does not work.
    Failed,
    /// Not tried.
    Skipped,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Outcome::Passed => "Passed",
            Outcome::Warning => "Warning",
            Outcome::Failed => "Failed",
            Outcome::Skipped => "Skipped",
        })
    }
}

/// What was found, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) outcome: Outcome,
    pub(super) text: String,
    pub(super) next: Option<String>,
}

pub(super) fn passed(text: impl Into<String>) -> Verdict {
    Verdict { outcome: Outcome::Passed, text: text.into(), next: None }
}

pub(super) fn warning(text: impl Into<String>, next: impl Into<String>) -> Verdict {
    Verdict { outcome: Outcome::Warning, text: text.into(), next: Some(next.into()) }
}

pub(super) fn failed(text: impl Into<String>, next: impl Into<String>) -> Verdict {
    Verdict { outcome: Outcome::Failed, text: text.into(), next: Some(next.into()) }
}

pub(super) fn skipped(text: impl Into<String>, next: impl Into<String>) -> Verdict {
    Verdict { outcome: Outcome::Skipped, text: text.into(), next: Some(next.into()) }
}

/// Judges a measurement: a warning above `good`, a failure above `max`.
pub(super) fn graded<T: PartialOrd + Copy>(
    value: T,
    [good, max]: [T; 2],
    text: String,
    next: &str,
) -> Verdict {
    match value {
        _ if value > max => failed(text, next),
        _ if value > good => warning(text, next),
        _ => passed(text),
    }
}

/// One check, as it stands in the report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Check {
    /// What kind of thing was checked.
    pub(super) area: String,
    /// What was checked, in a few words.
    pub(super) name: String,
    /// How it went.
    pub(super) outcome: Outcome,
    /// What was found.
    pub(super) text: String,
    /// What to do next, if anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next: Option<String>,
}

/// The checks so far, and the progress bar.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) checks: Vec<Check>,
    bar: ProgressBar,
}

impl Run {
    /// `checks`: about how many there will be.
    pub(super) fn new(checks: u64) -> Run {
        let bar = ProgressBar::new(checks);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {bar:24} {pos}/{len} {elapsed} {msg}") {
            bar.set_style(style);
        }
        tick(&bar);
        Run { checks: Vec::new(), bar }
    }

    /// There are that many checks more.
    pub(super) fn more(&self, checks: u64) {
        self.bar.inc_length(checks);
    }

    /// Something begins that may take its time.
    pub(super) fn begin(&self, what: &str) {
        self.bar.set_message(what.to_owned());
    }

    pub(super) fn add(&mut self, area: &str, name: impl Into<String>, verdict: Verdict) {
        let Verdict { outcome, text, next } = verdict;
        self.bar.inc(1);
        self.checks.push(Check { area: area.to_owned(), name: name.into(), outcome, text, next });
    }

    /// Takes the bar away.
    pub(super) fn finish(self) -> Vec<Check> {
        self.bar.finish_and_clear();
        self.checks
    }
}

/// For a terminal: each check with what to do below it, then the sum.
pub(super) fn text(checks: &[Check]) -> String {
    let mut text = String::new();
    for area in checks.chunk_by(|a, b| a.area == b.area) {
        text += &format!("{}\n", area[0].area);
        for check in area {
            text += &format!("  {:8} {}: {}\n", check.outcome, check.name, check.text);
            text.extend(check.next.iter().map(|next| format!("           -> {next}\n")));
        }
        text.push('\n');
    }
    text + &sum(checks) + "\n"
}

/// How many went how.
pub(super) fn sum(checks: &[Check]) -> String {
    let count = |outcome| checks.iter().filter(|check| check.outcome == outcome).count();
    format!(
        "{} passed, {} with warnings, {} failed, {} skipped",
        count(Outcome::Passed),
        count(Outcome::Warning),
        count(Outcome::Failed),
        count(Outcome::Skipped)
    )
}
