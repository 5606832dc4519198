//! Takes, clones, restores and deletes snapshots of the files that the other workers are writing.
//!
//! A new snapshot or clone must hold something that the oracle allowed while it was being made. From then on a snapshot never
//! changes, and a clone changes only by this worker's writes and restores.

use super::worker::{Worker, file_name};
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
const ALL_CELLS: u64 = 1 << 16;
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
    /// A clone, and a node on which its last write has failed. The next fsync there may report that loss.
    unsynced: BTreeSet<(String, String)>,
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
        let (snapshots, clones, unsynced, counts) = Default::default();
        Ok(Sharing {
            lab,
            dir: dir.into(),
            snapshots,
            clones,
            undecided: Vec::new(),
            unsynced,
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
        if self.run(worker, "restore", &["snapshot", "restore", &name])? {
            verify(worker, &clone, &restored)?;
            self.clones.insert(clone, restored);
        } else {
            self.undecided.push((clone, [before, restored]));
        }
        Ok(())
    }

    fn write(&mut self, worker: &mut Worker<'_>, clone: &str) -> Result<()> {
        let Contents(expected) = self.clones.get_mut(clone).context("the clone is gone")?;
        let at = worker.rng.below(expected.len() as u64);
        let cells = 1 + worker.rng.below(WRITE_CELLS_MAX.min(expected.len() as u64 - at));
        let (stamp, how) = (worker.stamp(SLOT, at), How { direct: worker.rng.one_in(2), ..How::default() });
        let ops = [
            Op::Open { slot: SLOT, name: absolute(clone), how },
            Op::WriteCells { slot: SLOT, by: By::Call, at, cells, stamp },
            Op::Sync { slot: SLOT },
            Op::Close { slot: SLOT },
        ];
        let (mut is_done, place) = (true, (clone.to_owned(), worker.node_name().to_owned()));
        for op in ops {
            let may_report = matches!(op, Op::Sync { .. }) && self.unsynced.remove(&place);
            is_done = is_done && worker.call_or(&op, if may_report { &[libc::EIO] } else { &[] })?.is_ok();
        }
        self.counts.entry("write").or_default()[usize::from(!is_done)] += 1;
        let written = expected.iter_mut().skip(usize::try_from(at)?).take(usize::try_from(cells)?);
        for (cell, stamp) in written.zip((0..).map(|cell| Stamp::after(stamp, cell))) {
            *cell = is_done.then(|| vec![Seen::Stamp(stamp)]);
        }
        if !is_done {
            self.unsynced.insert(place);
            worker.leave();
        }
        Ok(())
    }

    fn verify_snapshot(&self, worker: &mut Worker<'_>, name: &str) -> Result<()> {
        let mut files = self.snapshots[name].files.iter();
        files.try_for_each(|(path, contents)| verify(worker, &inside(name, path), contents))
    }

    /// Checks everything while there is no fault, and removes what interrupted commands have left.
    pub(super) fn settle(&mut self, judge: &mut Worker<'_>) -> Result<()> {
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

fn verify(worker: &mut Worker<'_>, path: &str, expected: &Contents) -> Result<()> {
    let Some((_, runs)) = read(worker, path)? else { return Ok(()) };
    expected.check(&Contents::of(&runs)).with_context(|| {
        format!("{}\n{path}, read by {}", worker.shared.book().oracle.recent(Some(SLOT)), worker.name())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
