//! Takes, clones, restores and deletes snapshots of the files that the other workers are writing.
//!
//! A new snapshot or clone must hold something that the oracle allowed while it was being made. From then on a snapshot never
//! changes, and a clone changes only by this worker's writes and restores.

use super::images;
use super::worker::{IMAGES, Worker, file_name};
use crate::cells::{Run, Seen, Stamp};
use crate::lab::{Lab, MOUNT};
use crate::ops::{By, How, Op, Reply};
use anyhow::{Context as _, Result, bail, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SNAPSHOTS_MAX: usize = 5;
const CLONES_MAX: usize = 4;
/// No file of the checker has this slot or this number.
const SLOT: u32 = 1 << 20;
/// All that changes of an image, and more than any other file has.
const ALL_CELLS: u64 = images::HEAD_CELLS;
/// How many of the other extents are checked in a new copy of an image.
const TAIL_SAMPLES: usize = 16;
const WRITE_CELLS_MAX: u64 = 64;
const PAUSE: Duration = Duration::from_millis(50);

/// The expected contents of a file, by cell. A cell is `None` after a write with unknown outcome.
#[derive(Debug, Clone)]
struct Contents(Vec<Option<Vec<Seen>>>);

impl Contents {
    fn of(runs: &[Run]) -> Contents {
        Contents(runs.iter().flat_map(Run::each).map(Some).collect())
    }

    fn check(&self, found: &Contents) -> Result<()> {
        ensure!(self.0.len() == found.0.len(), "it has {} cells instead of {}", found.0.len(), self.0.len());
        let mut cells = self.0.iter().zip(&found.0).enumerate();
        match cells.find(|(_, (expected, found))| expected.is_some() && expected != found) {
            Some((cell, (expected, found))) => bail!("cell {cell} holds {found:?} instead of {expected:?}"),
            None => Ok(()),
        }
    }
}

/// Writes to clones, and tracks which fsync may report an earlier loss.
#[derive(Debug, Default)]
struct CloneWriter {
    /// A clone, and a node on which a write or fsync of it failed under a fault. The next fsync there may return EIO once, even
    /// long after the fault.
    unreported: BTreeSet<(String, String)>,
}

impl CloneWriter {
    /// Overwrites random cells and updates `expected`. Returns true if they are durable.
    fn write(&mut self, worker: &mut Worker<'_>, clone: &str, expected: &mut Contents) -> Result<bool> {
        let size = expected.0.len() as u64;
        let at = worker.rng.below(size);
        let cells = 1 + worker.rng.below(WRITE_CELLS_MAX.min(size - at));
        let (stamp, how) = (worker.stamp(SLOT, at), How { direct: worker.rng.one_in(2), ..How::default() });
        if worker.call(&Op::Open { slot: SLOT, name: absolute(clone), how })?.is_err() {
            return Ok(false);
        }
        let write = Op::WriteCells { slot: SLOT, by: By::Call, at, cells, stamp };
        let place = (clone.to_owned(), worker.node_name().to_owned());
        let is_durable = write_and_sync(worker, &write, self.unreported.remove(&place).then_some(clone))?;
        let written = expected.0.iter_mut().skip(usize::try_from(at)?).take(usize::try_from(cells)?);
        for (cell, stamp) in written.zip((0..).map(|cell| Stamp::after(stamp, cell))) {
            *cell = is_durable.then(|| vec![Seen::Stamp(stamp)]);
        }
        if !is_durable {
            self.unreported.insert(place);
        }
        if !is_durable || worker.call(&Op::Close { slot: SLOT })?.is_err() {
            worker.leave();
        }
        Ok(is_durable)
    }

    /// A restore replaces the file, and the new one has lost nothing.
    fn forget(&mut self, clone: &str) {
        self.unreported.retain(|(path, _)| path != clone);
    }
}

/// Returns false after a failure that a fault explains. If `lost_in` names the file, the first fsync may report an earlier loss,
/// and both calls are then repeated.
fn write_and_sync(worker: &mut Worker<'_>, write: &Op, lost_in: Option<&str>) -> Result<bool> {
    if worker.call(write)?.is_err() {
        return Ok(false);
    }
    let accepted: &[i32] = if lost_in.is_some() { &[libc::EIO] } else { &[] };
    match (worker.call_or(&Op::Sync { slot: SLOT }, accepted)?, lost_in) {
        (Err(libc::EIO), Some(path)) => {
            let text = format!("{}: fsync of {path} reported an earlier loss; writing again", worker.name());
            println!("{text}");
            worker.shared.book().oracle.note(None, text);
            write_and_sync(worker, write, None)
        }
        (outcome, _) => Ok(outcome.is_ok()),
    }
}

/// A snapshot of one clone, or of some of the workers' files.
#[derive(Debug, Clone)]
struct Snapshot {
    /// By the path of the original, relative to the volume.
    files: BTreeMap<String, Contents>,
}

/// The snapshots and clones of one run.
#[derive(Debug)]
pub struct Sharing<'a> {
    lab: &'a Lab,
    /// The workers' directory, relative to the volume.
    dir: String,
    snapshots: BTreeMap<String, Snapshot>,
    clones: BTreeMap<String, Contents>,
    /// Clones whose restore has an unknown outcome, with both possible contents.
    undecided: Vec<(String, [Contents; 2])>,
    writer: CloneWriter,
    names_used: u64,
    /// How often each action has succeeded, and has failed.
    counts: BTreeMap<&'static str, [u32; 2]>,
}

impl<'a> Sharing<'a> {
    /// `dir` is the workers' directory, relative to the volume.
    ///
    /// # Errors
    /// The directory for the clones cannot be created.
    pub fn new(lab: &'a Lab, dir: &str) -> Result<Sharing<'a>> {
        lab.sh("n1", &format!("mkdir {MOUNT}/clones; sync {MOUNT}"))?;
        let (snapshots, clones, writer, counts) = Default::default();
        Ok(Sharing {
            lab,
            dir: dir.into(),
            snapshots,
            clones,
            undecided: Vec::new(),
            writer,
            names_used: 0,
            counts,
        })
    }

    /// Performs one random action. `files` are the numbers of the files that the oracle knows.
    pub(super) fn step(&mut self, worker: &mut Worker<'_>, files: &[u32]) -> Result<()> {
        std::thread::sleep(PAUSE);
        let (snapshot, clone) = (pick(worker, &self.snapshots), pick(worker, &self.clones));
        let (may_snapshot, may_clone) =
            (self.snapshots.len() < SNAPSHOTS_MAX, self.clones.len() < CLONES_MAX);
        let mut some_file = || files[worker.rng.index(files.len())];
        let live = [some_file(), some_file(), some_file()];
        match (worker.rng.below(12), snapshot, clone) {
            (0..3, ..) if may_snapshot => self.snapshot_live(worker, &live),
            (3, _, Some(clone)) if may_snapshot => self.snapshot_clone(worker, &clone),
            (4, ..) if may_clone => self.clone_live(worker, live[0]),
            (5, Some(snapshot), _) if may_clone => self.clone_snapshot(worker, &snapshot),
            (0..4, Some(snapshot), _) => {
                self.verify_snapshot(worker, &snapshot)?;
                self.snapshots.remove(&snapshot);
                self.run(worker, "delete", &["snapshot", "delete", &snapshot]).map(drop)
            }
            (4 | 5, _, Some(clone)) => {
                verify(worker, &clone, &self.clones[&clone])?;
                self.clones.remove(&clone);
                worker.call(&Op::Unlink { name: absolute(&clone) }).map(drop)
            }
            (6 | 7, ..) => self.restore(worker),
            (8, Some(snapshot), _) => self.verify_snapshot(worker, &snapshot),
            (_, _, Some(clone)) => self.write(worker, &clone),
            (_, _, None) => Ok(()),
        }
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.names_used += 1;
        format!("{prefix}{}", self.names_used)
    }

    /// Runs csvctl on the worker's node. Returns false after a failure that a fault explains.
    fn run(&mut self, worker: &Worker<'_>, action: &'static str, args: &[&str]) -> Result<bool> {
        let outcome = self.lab.ctl(worker.node_name(), args);
        self.counts.entry(action).or_default()[usize::from(outcome.is_err())] += 1;
        let mut book = worker.shared.book();
        book.oracle.note(None, format!("{}: csvctl {}: {outcome:?}", worker.name(), args.join(" ")));
        match outcome {
            Ok(_) => Ok(true),
            // A close reaches the coordinator after it has returned, and a handover interrupts what it meets.
            Err(error)
                if ["is open", "try again"].iter().any(|words| format!("{error:#}").contains(words)) =>
            {
                Ok(false)
            }
            Err(error) if book.excuses.is_empty() => Err(error.context("no fault explains this")),
            Err(_) => Ok(false),
        }
    }

    /// Runs a command that copies workers' files, and checks each copy against the oracle.
    fn copy_live(
        &mut self,
        worker: &mut Worker<'_>,
        (action, args): (&'static str, &[&str]),
        copies: &[(u32, String)],
    ) -> Result<Option<Vec<Contents>>> {
        let since = worker.shared.book().oracle.begin_read();
        let mut copy = || {
            if !self.run(worker, action, args)? {
                return Ok(None);
            }
            let mut all = Vec::new();
            for (file, path) in copies {
                if IMAGES.contains(file) {
                    check_tail(worker, *file, path)?;
                }
                let Some((bytes, runs)) = read(worker, path)? else { return Ok(None) };
                let oracle = &worker.shared.book().oracle;
                if let Err(wrong) = oracle.check(*file, since, (0, ALL_CELLS), (bytes, &runs)) {
                    bail!("{path}, when it was new: {wrong}\n{}", oracle.recent(Some(*file)));
                }
                all.push(Contents::of(&runs));
            }
            Ok(Some(all))
        };
        let copied = copy();
        worker.shared.book().oracle.end_read(since);
        copied
    }

    fn snapshot_live(&mut self, worker: &mut Worker<'_>, files: &[u32]) -> Result<()> {
        let name = self.new_name("s");
        let paths: Vec<String> =
            files.iter().map(|file| format!("{}/{}", self.dir, file_name(*file))).collect();
        let sources = match worker.rng.one_in(3) {
            true => vec![absolute(&self.dir)],
            false => paths.iter().map(|path| absolute(path)).collect(),
        };
        let mut args = vec!["snapshot", "create", &name];
        args.extend(sources.iter().map(String::as_str));
        let copies: Vec<_> =
            files.iter().zip(&paths).map(|(file, path)| (*file, inside(&name, path))).collect();
        if let Some(contents) = self.copy_live(worker, ("snapshot", &args), &copies)? {
            self.snapshots.insert(name, Snapshot { files: paths.into_iter().zip(contents).collect() });
        }
        Ok(())
    }

    fn clone_live(&mut self, worker: &mut Worker<'_>, file: u32) -> Result<()> {
        let target = self.new_name("clones/c");
        let args = ["clone", &absolute(&format!("{}/{}", self.dir, file_name(file))), &absolute(&target)];
        let contents = self.copy_live(worker, ("clone", &args), &[(file, target.clone())])?;
        self.clones.extend(contents.into_iter().flatten().map(|contents| (target.clone(), contents)));
        Ok(())
    }

    fn snapshot_clone(&mut self, worker: &Worker<'_>, clone: &str) -> Result<()> {
        let name = self.new_name("s");
        if self.run(worker, "snapshot", &["snapshot", "create", &name, &absolute(clone)])? {
            self.snapshots
                .insert(name, Snapshot { files: [(clone.into(), self.clones[clone].clone())].into() });
        }
        Ok(())
    }

    fn clone_snapshot(&mut self, worker: &mut Worker<'_>, name: &str) -> Result<()> {
        let target = self.new_name("clones/c");
        let files = self.snapshots[name].files.clone();
        let path = pick(worker, &files).context("a snapshot has no files")?;
        if self.run(worker, "clone", &["clone", &absolute(&inside(name, &path)), &absolute(&target)])? {
            self.clones.insert(target, files[&path].clone());
        }
        Ok(())
    }

    fn restore(&mut self, worker: &mut Worker<'_>) -> Result<()> {
        let mut restorable = BTreeMap::new();
        for (name, snapshot) in &self.snapshots {
            let clone = snapshot.files.iter().find(|(path, _)| self.clones.contains_key(*path));
            restorable.extend(clone.map(|(path, contents)| (name.clone(), (path.clone(), contents.clone()))));
        }
        let Some(name) = pick(worker, &restorable) else { return Ok(()) };
        let (clone, restored) = restorable[&name].clone();
        let before = self.clones.remove(&clone).context("the clone is gone")?;
        self.writer.forget(&clone);
        if self.run(worker, "restore", &["snapshot", "restore", &name])? {
            verify(worker, &clone, &restored)?;
            self.clones.insert(clone, restored);
        } else {
            self.undecided.push((clone, [before, restored]));
        }
        Ok(())
    }

    fn write(&mut self, worker: &mut Worker<'_>, clone: &str) -> Result<()> {
        let expected = self.clones.get_mut(clone).context("the clone is gone")?;
        let is_done = self.writer.write(worker, clone, expected)?;
        self.counts.entry("write").or_default()[usize::from(!is_done)] += 1;
        Ok(())
    }

    fn verify_snapshot(&self, worker: &mut Worker<'_>, name: &str) -> Result<()> {
        let mut files = self.snapshots[name].files.iter();
        files.try_for_each(|(path, contents)| verify(worker, &inside(name, path), contents))
    }

    /// Checks everything while there is no fault, and removes what interrupted commands have left.
    pub(super) fn settle(&mut self, judge: &mut Worker<'_>) -> Result<()> {
        // The cluster finishes or undoes an interrupted restore or clone automatically. A warning that the dump may be old is not JSON,
        // so it is retried.
        self.lab.sh(judge.node_name(), "until csvctl db dump 2>&1 | jq -en '[input.operations.running[]? | select(.stage.claims != [])] == []'; do sleep 0.2; done")?;
        self.snapshots.keys().try_for_each(|name| self.verify_snapshot(judge, name))?;
        self.clones.iter().try_for_each(|(path, contents)| verify(judge, path, contents))?;
        for (path, [before, restored]) in self.undecided.drain(..) {
            let either = verify(judge, &path, &before).or_else(|_| verify(judge, &path, &restored));
            either.context("after an interrupted restore, it is neither unchanged nor restored")?;
        }
        let names = |dir: &str| self.lab.sh(judge.node_name(), &format!("ls {MOUNT}/{dir} || true"));
        for name in names(".snapshots")?.lines().filter(|name| !self.snapshots.contains_key(*name)) {
            self.lab.ctl(judge.node_name(), &["snapshot", "delete", name])?;
        }
        for path in names("clones")?.lines().map(|name| format!("clones/{name}")) {
            if !self.clones.contains_key(&path) {
                self.lab.sh(judge.node_name(), &format!("rm {}", absolute(&path)))?;
            }
        }
        Ok(())
    }

    /// How often each action has succeeded and failed.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<&'static str, [u32; 2]> {
        &self.counts
    }
}

fn pick<T>(worker: &mut Worker<'_>, from: &BTreeMap<String, T>) -> Option<String> {
    from.keys().nth(worker.rng.index(from.len())).cloned()
}

fn absolute(path: &str) -> String {
    format!("{MOUNT}/{path}")
}

fn inside(snapshot: &str, path: &str) -> String {
    format!(".snapshots/{snapshot}/{path}")
}

/// The size and cells of a file. `None` after an error that a fault explains.
fn read(worker: &mut Worker<'_>, path: &str) -> Result<Option<(u64, Vec<Run>)>> {
    if worker.call(&Op::OpenToRead { slot: SLOT, name: absolute(path) })?.is_err() {
        return Ok(None);
    }
    let Ok(Reply::Cells { bytes, runs }) =
        worker.call(&Op::ReadCells { slot: SLOT, by: By::Call, at: 0, cells: ALL_CELLS })?
    else {
        return Ok(None);
    };
    Ok(worker.call(&Op::Close { slot: SLOT })?.ok().map(|_| (bytes, runs)))
}

fn check_tail(worker: &mut Worker<'_>, image: u32, copy: &str) -> Result<()> {
    if worker.call(&Op::OpenToRead { slot: SLOT, name: absolute(copy) })?.is_err() {
        return Ok(());
    }
    for _ in 0..TAIL_SAMPLES {
        if !images::check_tail(worker, SLOT, image).with_context(|| format!("in {copy}"))? {
            return Ok(());
        }
    }
    worker.call(&Op::Close { slot: SLOT }).map(drop)
}

fn verify(worker: &mut Worker<'_>, path: &str, expected: &Contents) -> Result<()> {
    let Some((_, runs)) = read(worker, path)? else { return Ok(()) };
    expected.check(&Contents::of(&runs)).with_context(|| {
        format!("{}\n{path}, read by {}", worker.shared.book().oracle.recent(Some(SLOT)), worker.name())
    })
}

#[cfg(test)]
mod tests {
    use super::super::ways::Ways;
    use super::super::worker::{Excuse, Excused, Node, Seat, Shared};
    use super::*;
    use std::sync::{Arc, Mutex};

    /// A node that returns EIO for the listed calls, in order, and records all calls.
    #[derive(Debug, Clone, Default)]
    struct Scripted {
        failures: Arc<Mutex<Vec<&'static str>>>,
        calls: Arc<Mutex<Vec<String>>>,
    }

    impl Node for Scripted {
        fn name(&self) -> &str {
            "n1"
        }

        fn sector_cells(&self) -> u64 {
            1
        }

        fn sit(&self) -> Result<Box<dyn Seat>> {
            Ok(Box::new(self.clone()))
        }

        fn create_aged(&self, name: &str, _: &[crate::aging::Extents]) -> Result<()> {
            bail!("a scripted node cannot create {name}")
        }
    }

    impl Seat for Scripted {
        fn call(&mut self, op: &Op) -> Result<Reply> {
            if matches!(op, Op::Stat { .. }) {
                return Ok(Reply::Stat { size: 0, nlink: 1, ino: 1, mtime_ns: 0 });
            }
            let kind: String = format!("{op:?}").chars().take_while(char::is_ascii_alphabetic).collect();
            let mut failures = self.failures.lock().unwrap();
            let fails = failures.first().is_some_and(|next| *next == kind);
            self.calls.lock().unwrap().push(kind);
            if fails {
                failures.remove(0);
                return Ok(Reply::Failed { errno: libc::EIO });
            }
            Ok(Reply::Done)
        }

        fn leave(self: Box<Self>) {}
    }

    /// What one write to a clone of one cell did.
    #[derive(Debug)]
    struct Written {
        is_checked: bool,
        calls: Vec<String>,
        log: String,
    }

    fn write(writer: &mut CloneWriter, has_fault: bool, failures: &[&'static str]) -> Result<Written> {
        let (node, shared, ways) = (Scripted::default(), Shared::default(), Ways::all());
        node.failures.lock().unwrap().extend(failures);
        let fault = Excuse { nodes: Vec::new(), errors: &[libc::EIO], of: Excused::All };
        shared.book().excuses.extend(has_fault.then_some(fault));
        let mut expected = Contents(vec![Some(vec![Seen::Zeros])]);
        writer.write(&mut Worker::new(0, &node, &shared, &ways, 1), "c", &mut expected)?;
        let (calls, log) = (node.calls.lock().unwrap().clone(), shared.book().oracle.recent(None));
        Ok(Written { is_checked: expected.0[0].is_some(), calls, log })
    }

    fn after_failed(call: &'static str) -> CloneWriter {
        let mut writer = CloneWriter::default();
        let is_checked = write(&mut writer, true, &[call]).unwrap().is_checked;
        assert_eq!(is_checked, ["Open", "Close"].contains(&call), "{call}");
        writer
    }

    #[test]
    fn a_late_loss_report_is_accepted_once_and_the_write_is_repeated() {
        for call in ["WriteCells", "Sync"] {
            let mut writer = after_failed(call);
            write(&mut writer, true, &["Open"]).unwrap();
            let written = write(&mut writer, false, &["Sync"]).unwrap();
            assert_eq!(written.calls, ["Open", "WriteCells", "Sync", "WriteCells", "Sync", "Close"]);
            assert!(written.is_checked && written.log.contains("earlier loss"), "{written:?}");
            assert!(write(&mut writer, false, &["Sync"]).is_err(), "a second report was accepted");
        }
        assert!(write(&mut after_failed("Sync"), false, &["Sync", "Sync"]).is_err());
        assert!(!write(&mut after_failed("Sync"), true, &["Sync", "Sync"]).unwrap().is_checked);
    }

    #[test]
    fn eio_without_an_unreported_loss_fails_the_run() {
        let (mut restored, mut synced) = (after_failed("Sync"), after_failed("Sync"));
        restored.forget("c");
        write(&mut synced, false, &[]).unwrap();
        for mut writer in [after_failed("Open"), after_failed("Close"), restored, synced] {
            assert!(write(&mut writer, false, &["Sync"]).is_err());
        }
    }

    #[test]
    fn a_foreign_write_and_a_changed_size_are_found() {
        let run = |cells, write| Run { cells, seen: vec![Seen::Stamp(Stamp { file: 1, cell: 0, write })] };
        let mut expected = Contents::of(&[run(2, 7), run(1, 7)]);
        let other = Contents::of(&[run(2, 7), run(1, 8)]);
        expected.check(&expected).unwrap();
        assert!(expected.check(&other).unwrap_err().to_string().contains("cell 2"));
        assert!(expected.check(&Contents::of(&[run(2, 7)])).is_err());
        expected.0[2] = None;
        expected.check(&other).unwrap();
    }
}
