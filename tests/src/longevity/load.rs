//! The file load of one step: a worker on every running node (`worker.rs`), and the check of their notes against the files.

use super::worker::{LOGS, Note, Switch, letter, log_line, mailbox};
use crate::lab::{Lab, MOUNT};
use crate::{tools, wait};
use anyhow::{Context as _, Result, bail, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

/// Longer than a request waits for a coordinator.
const DEADLINE: Duration = Duration::from_secs(90);

/// The notes of each node's worker.
type Notes = BTreeMap<String, Vec<Note>>;

#[derive(Debug)]
struct Worker {
    process: Child,
    output: PathBuf,
}

impl Worker {
    fn notes(&self) -> Result<Vec<Note>> {
        let text = std::fs::read_to_string(&self.output)?;
        Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    fn errors(&self) -> String {
        std::fs::read_to_string(self.output.with_extension("errors")).unwrap_or_default()
    }
}

/// The workers exit when this is dropped.
#[derive(Debug)]
pub(super) struct Load {
    dir: String,
    workers: BTreeMap<String, Worker>,
}

impl Load {
    /// Creates the step's directory and waits until every worker has its files open. A worker's thread pauses for
    /// `pause_ms` between two requests.
    pub(super) fn start(lab: &Lab, nodes: &[String], step: u64, pause_ms: u64) -> Result<Load> {
        let dir = format!("{MOUNT}/load-{step}");
        let mailboxes: Vec<String> = nodes.iter().map(|node| mailbox(node)).collect();
        let files = format!("{} {} {}", LOGS.join(" "), Switch::PARKED, mailboxes.join(" "));
        let prepare =
            format!("rm -rf {MOUNT}/load-*; mkdir {dir}; cd {dir}; touch {files}; sync {files} . ..");
        lab.sh(&nodes[0], &prepare)?;
        let mut workers = BTreeMap::new();
        for (node, neighbour) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
            let output = lab.dir().join(format!("load-{node}.notes"));
            let mut command = lab.command(node);
            command
                .arg(tools::agent()?)
                .args(["longevity", "load", &dir, node, neighbour, &pause_ms.to_string()])
                .stdin(Stdio::piped());
            command.stdout(File::create(&output)?).stderr(File::create(output.with_extension("errors"))?);
            workers.insert(node.clone(), Worker { process: command.spawn()?, output });
        }
        for (node, worker) in &workers {
            wait::until(&format!("the worker on {node} to open its files"), DEADLINE, || {
                ensure!(!worker.notes()?.is_empty(), "its output: {}", worker.errors());
                Ok(Some(()))
            })?;
        }
        Ok(Load { dir, workers })
    }

    /// Stops the worker of one node, so that it has no open files.
    pub(super) fn stop_on(&mut self, node: &str) -> Result<()> {
        let Some(worker) = self.workers.get_mut(node) else { return Ok(()) };
        drop(worker.process.stdin.take());
        let exited = wait::exit_within(&mut worker.process, DEADLINE)?;
        exited
            .map(drop)
            .with_context(|| format!("a file operation on {node} hangs; see {}", worker.output.display()))
    }

    /// Stops the workers, and checks the files as `reader` sees them. `may_fail` decides whether a node may have got an errno.
    pub(super) fn check(
        mut self,
        lab: &Lab,
        reader: &str,
        may_fail: impl Fn(&str, Option<i32>) -> bool,
    ) -> Result<()> {
        self.workers.values_mut().for_each(|worker| drop(worker.process.stdin.take()));
        let mut notes = Notes::new();
        for node in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.stop_on(&node)?;
            notes.insert(node.clone(), self.workers[&node].notes()?);
        }
        let copy = lab.dir().join("load-files");
        lab.sh(reader, &format!("rm -rf {0}; cp -RP {1} {0}", copy.display(), self.dir))?;
        let files = || {
            LOGS.iter().try_for_each(|log| check_log(log, &std::fs::read(copy.join(log))?, &notes))?;
            for switch in Switch::ALL {
                check_switch(switch, copy.join(switch.name()).symlink_metadata().is_ok(), &notes)?;
            }
            notes.keys().try_for_each(|node| check_mailbox(node, &copy, &notes))
        };
        files().with_context(|| format!("{}, read on {reader}", self.dir))?;
        for (node, note) in all(&notes) {
            let Note::Failed { doing, errno } = note else { continue };
            let error = errno
                .map_or("a short write".into(), |errno| std::io::Error::from_raw_os_error(errno).to_string());
            ensure!(
                may_fail(node, *errno),
                "{doing} failed on {node}, which no fault of this step explains: {error}"
            );
            println!("    {node}: {doing}: {error}");
        }
        Ok(())
    }
}

fn all(notes: &Notes) -> impl Iterator<Item = (&str, &Note)> {
    notes.iter().flat_map(|(node, notes)| notes.iter().map(move |note| (node.as_str(), note)))
}

/// Every synced line is present, and no line is present twice.
fn check_log(name: &str, bytes: &[u8], notes: &Notes) -> Result<()> {
    // An append that was not synced may leave zeros after a power cut.
    let text = String::from_utf8_lossy(bytes).replace('\0', "");
    let mut lines = BTreeSet::new();
    for line in text.split_inclusive('\n') {
        ensure!(lines.insert(line), "{name}: the line {line:?} was appended once and is present twice");
    }
    for (node, worker) in notes {
        let synced = worker.iter().rev().find_map(|note| {
            let Note::Appended { log, last } = note else { return None };
            (log == name).then_some(*last)
        });
        for line in (1..=synced.unwrap_or(0)).map(|number| log_line(node, number)) {
            ensure!(
                lines.contains(line.as_str()),
                "{name}: the synced line {line:?} is missing; the file has {} zero bytes",
                bytes.iter().filter(|byte| **byte == 0).count()
            );
        }
    }
    Ok(())
}

/// Successful creations and removals of a name alternate, so their numbers differ by one if it exists, else by none.
fn check_switch(which: Switch, exists: bool, notes: &Notes) -> Result<()> {
    // Indexed by `on`.
    let (mut succeeded, mut unknown) = ([0_i64; 2], [0_i64; 2]);
    for worker in notes.values() {
        let mut pending = None;
        for note in worker {
            if let Note::Turning { switch, on } = note
                && *switch == which
            {
                pending = Some(usize::from(*on));
            } else if let Note::Turned { switch, changed } = note
                && *switch == which
                && let Some(on) = pending.take()
            {
                succeeded[on] += i64::from(*changed);
            }
        }
        if let Some(on) = pending {
            unknown[on] += 1;
        }
    }
    let ([removed, created], [maybe_removed, maybe_created]) = (succeeded, unknown);
    ensure!(
        (created - removed - maybe_removed..=created - removed + maybe_created).contains(&i64::from(exists)),
        "a request took effect twice, or returned the wrong result: the name \"{}\" was created {created} times (and {maybe_created} \
         with unknown outcome) and removed {removed} times (and {maybe_removed} with unknown outcome), and it {}",
        which.name(),
        if exists { "exists" } else { "does not exist" }
    );
    Ok(())
}

/// A mailbox is truncated once for each number that was read from it, so no synced number disappears unread.
fn check_mailbox(owner: &str, dir: &Path, notes: &Notes) -> Result<()> {
    let read = all(notes).filter_map(|(_, note)| {
        let Note::Emptying { node, number } = note else { return None };
        (node == owner).then_some(*number)
    });
    let seen: BTreeSet<u64> = read.chain(letter(&std::fs::read(dir.join(mailbox(owner)))?)).collect();
    for note in &notes[owner] {
        if let Note::Filled { number } = note
            && !seen.contains(number)
        {
            bail!(
                "{}: {owner} wrote and synced {number}, which disappeared unread: the write was lost, or an earlier truncate ran again",
                mailbox(owner)
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes(n1: Vec<Note>, n2: Vec<Note>) -> Notes {
        Notes::from([("n1".into(), n1), ("n2".into(), n2)])
    }

    #[test]
    fn missing_and_repeated_lines_are_found() {
        let notes = notes(vec![Note::Appended { log: "log".into(), last: 2 }], Vec::new());
        let check = |numbers: &[u64]| {
            let text: String = numbers.iter().map(|number| log_line("n1", *number) + "\0\0").collect();
            check_log("log", text.as_bytes(), &notes).is_ok()
        };
        assert!(check(&[1, 2]) && check(&[1, 2, 4]));
        assert!(!check(&[1, 3]) && !check(&[1, 2, 3, 3]));
    }

    #[test]
    fn two_successful_unlinks_of_one_name_are_found() {
        let switch = Switch::Link;
        let turn = |on, changed| vec![Note::Turning { switch, on }, Note::Turned { switch, changed }];
        let both = [turn(true, true), turn(false, true)].concat();
        check_switch(switch, false, &notes(both.clone(), turn(false, false))).unwrap();
        assert!(check_switch(switch, false, &notes(both.clone(), turn(false, true))).is_err());
        assert!(check_switch(switch, true, &notes(both.clone(), Vec::new())).is_err());
        check_switch(switch, true, &notes(both, vec![Note::Turning { switch, on: true }])).unwrap();
    }

    #[test]
    fn a_repeated_truncate_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let filled = vec![Note::Filled { number: 1 }, Note::Filled { number: 2 }];
        let notes = notes(filled, vec![Note::Emptying { node: "n1".into(), number: 1 }]);
        std::fs::write(dir.path().join(mailbox("n1")), 2_u64.to_le_bytes()).unwrap();
        check_mailbox("n1", dir.path(), &notes).unwrap();
        std::fs::write(dir.path().join(mailbox("n1")), "").unwrap();
        assert!(check_mailbox("n1", dir.path(), &notes).is_err());
    }
}
