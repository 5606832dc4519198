//! Runs each part on its own rig, and reports the results.

use super::images::Image;
use super::manual::{COMMAND_LIMIT, PACKAGES, Package};
use super::timers;
use super::writer::await_all_direct;
use anyhow::{anyhow, ensure};
use csv_tests::guest::Rig;
use csv_tests::guest::rig::prepare_hosts;
use std::fmt::{self, Display};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const LOG_LIMIT: Duration = Duration::from_secs(40);
const LOG_LINES: usize = 400;
/// Run on every host after a failure, each separately because any of them may hang.
const DIAGNOSTICS: [&str; 4] = [
    "journalctl -o short-precise --no-hostname -n 1000",
    "csvctl events --local",
    "csvctl events; csvctl cluster status; csvctl volume state; csvctl vm list",
    "ps -eo pid,stat,time,args; tail -n 30 /var/log/libvirt/qemu/*; csvctl disk list; multipath -ll",
];

pub(crate) struct Part {
    pub(crate) name: &'static str,
    pub(crate) image: Image,
    /// What it needs in addition to the current Debian packages.
    pub(crate) package: Option<Package>,
    pub(crate) test: fn(&Rig) -> anyhow::Result<()>,
}

impl Part {
    pub(crate) const fn new(name: &'static str, test: fn(&Rig) -> anyhow::Result<()>) -> Part {
        Part { name, image: Image::Current, package: None, test }
    }

    fn packages(&self) -> impl Iterator<Item = Package> {
        PACKAGES.into_iter().chain(self.package)
    }

    /// Returns a summary of the timers that it ran with.
    fn run(&self, rig: &Rig) -> anyhow::Result<String> {
        let began = Instant::now();
        self.packages().try_for_each(|package| package.copy_to_hosts(rig))?;
        rig.restore(&self.image.dir()?)?;
        await_all_direct(rig)?;
        let timers = timers::apply(rig, self.name)?;
        println!("hosts: {:6.1} s  restoring the cluster", began.elapsed().as_secs_f64());
        (self.test)(rig)?;
        // They show whether a part that passed lost a node on the way.
        let events = rig.nodes[0].sh("csvctl events").unwrap_or_else(|error| format!("{error:#}"));
        fs::write(log_path(self.name)?, events)?;
        Ok(timers)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

/// The result of a part, or of building an image.
struct Row {
    name: &'static str,
    outcome: Outcome,
    time: Duration,
    note: String,
}

impl Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome {
            Outcome::Passed => "passed",
            Outcome::Failed => "FAILED",
            Outcome::Skipped => "skipped",
        };
        write!(out, "{:15} {outcome:8} {:5} s  {}", self.name, self.time.as_secs(), self.note)
    }
}

/// Succeeds only if every selected part ran and passed.
pub(crate) fn run(parts: &[Part]) -> anyhow::Result<()> {
    let (began, selected) = (Instant::now(), select(parts)?);
    let unavailable = prepare_hosts().unwrap_or_else(|error| Some(format!("{error:#}")));
    let mut rows = Vec::new();
    for part in parts {
        let record = record_path(part.name);
        if record.as_ref().is_some_and(|record| record.exists()) {
            let note = "in an earlier run on the same sources".to_owned();
            rows.push(Row { name: part.name, outcome: Outcome::Passed, time: Duration::ZERO, note });
            continue;
        }
        let obstacle = if selected.contains(&part.name) {
            unavailable.clone().or_else(|| prepare(part, &mut rows).err().map(|error| format!("{error:#}")))
        } else {
            Some("not selected".to_owned())
        };
        let row = match obstacle {
            Some(note) => Row { name: part.name, outcome: Outcome::Skipped, time: Duration::ZERO, note },
            None => attempt(part.name, |rig| part.run(rig))?,
        };
        if let Some(record) = record.filter(|_| row.outcome == Outcome::Passed) {
            fs::write(record, format!("{row}\n"))?;
        }
        rows.push(row);
    }
    let table: Vec<_> = rows.iter().map(Row::to_string).collect();
    let summary = format!("{}\n{:24} {:5} s\n", table.join("\n"), "total", began.elapsed().as_secs());
    println!("\n{summary}");
    fs::write(log_path("summary")?, summary)?;
    rows.retain(|row| selected.contains(&row.name) && row.outcome != Outcome::Passed);
    let names: Vec<_> = rows.iter().map(|row| row.name).collect();
    ensure!(names.is_empty(), "some parts failed or could not run: CSV_TEST_PARTS={}", names.join(","));
    Ok(())
}

/// The file that records a part's success for `make test-release`, which empties the directory when the sources change.
fn record_path(part: &str) -> Option<PathBuf> {
    std::env::var_os("CSV_TEST_RESULTS").map(|dir| Path::new(&dir).join(format!("hosts-{part}.passed")))
}

fn select(parts: &[Part]) -> anyhow::Result<Vec<&'static str>> {
    let all: Vec<_> = parts.iter().map(|part| part.name).collect();
    let wanted = std::env::var("CSV_TEST_PARTS").unwrap_or_default();
    if wanted.is_empty() {
        return Ok(all);
    }
    let find = |name| {
        let found = all.iter().copied().find(|known| *known == name);
        found.ok_or_else(|| {
            anyhow!("CSV_TEST_PARTS: there is no part {name:?}; choose from {}", all.join(","))
        })
    };
    wanted.split(',').map(find).collect()
}

/// Builds the images that a part needs, unless they are cached or have already failed.
fn prepare(part: &Part, rows: &mut Vec<Row>) -> anyhow::Result<()> {
    part.packages().try_for_each(|package| package.path().map(drop))?;
    for image in [Image::Bare, part.image] {
        let (_lock, dir) = (image.lock()?, image.dir()?);
        let has_failed = rows.iter().any(|row| row.name == image.name() && row.outcome == Outcome::Failed);
        if !dir.exists() && !has_failed {
            rows.push(attempt(image.name(), |rig| image.build(rig).map(|()| "saved".to_owned()))?);
        }
        ensure!(dir.exists(), "{} failed", image.name());
    }
    Ok(())
}

/// Runs `work` on a new rig. Its failure is recorded in the row and the log, and is not an error.
fn attempt(name: &'static str, work: impl FnOnce(&Rig) -> anyhow::Result<String>) -> anyhow::Result<Row> {
    println!("hosts: === {name}");
    let (began, log) = (Instant::now(), log_path(name)?);
    let mut logs = String::new();
    let result = Rig::with_hosts().and_then(|rig| {
        let result = catch_unwind(AssertUnwindSafe(|| work(&rig)))
            .unwrap_or_else(|_| Err(anyhow!("the test panicked")));
        let note = result.inspect_err(|error| {
            println!("hosts: {name}: {error:#}");
            logs = collect_logs(&rig);
            if std::env::var_os("CSV_TEST_HOLD").is_some() {
                hold(&rig);
            }
        })?;
        rig.finish(None).map(|()| note)
    });
    let (outcome, note) = match result {
        Ok(note) => (Outcome::Passed, note),
        Err(error) => {
            fs::write(&log, format!("{error:#}\n{logs}\n"))?;
            (Outcome::Failed, format!("see {}", log.display()))
        }
    };
    let row = Row { name, outcome, time: began.elapsed(), note };
    println!("hosts: === {row}");
    Ok(row)
}

fn log_path(name: &str) -> anyhow::Result<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("out").join("hosts");
    fs::create_dir_all(&dir)?;
    Ok(dir.join(format!("{name}.log")))
}

fn collect_logs(rig: &Rig) -> String {
    let mut logs: Vec<_> = rig.guests().iter().map(|guest| guest.logs(LOG_LINES)).collect();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for host in &rig.nodes {
            threads.extend(DIAGNOSTICS.map(|command| {
                scope.spawn(move || {
                    let script = format!("set +e; exec 2>&1; {command}; true");
                    let output = host.start(&script, LOG_LIMIT).and_then(|running| running.ok());
                    format!(
                        "--- {}: {command}\n{}",
                        host.name,
                        output.unwrap_or_else(|error| format!("{error:#}"))
                    )
                })
            }));
        }
        logs.extend(threads.into_iter().filter_map(|thread| thread.join().ok()));
    });
    logs.join("\n")
}

/// Keeps a failed rig running for inspection.
fn hold(rig: &Rig) {
    println!("hosts: enter commands as `h1 COMMAND`, or an empty line to continue");
    for line in std::io::stdin().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
        let (host, command) = line.split_once(' ').unwrap_or((&line, ""));
        let output = rig.node(host).and_then(|host| host.start(command, COMMAND_LIMIT)?.ok());
        println!("> {line}\n{}", output.unwrap_or_else(|error| format!("{error:#}")));
    }
}
