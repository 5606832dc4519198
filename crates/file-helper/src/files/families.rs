//! Disks that have shared blocks with each other form a family. Its ID is an attribute of each, which copies and backups keep. So
//! a copy on another volume finds those that it can share blocks with again. The choice decides only how much space is saved.

use super::copy::next_data;
use crate::clusters::{Clusters, Run};
use csv_types::FS_BLOCK_BYTES;
use csv_types::deduplication::Pair;
use rustix::fs::{SeekFrom, XattrFlags};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const ATTRIBUTE: &str = "user.csv-family.1";
/// The blocks of a file by which its relatives are chosen.
const SAMPLES: u64 = 64;
/// A relative that has none of this many samples is not read further.
const PROBES: usize = 8;
const CANDIDATES_MAX: usize = 1024;
/// Each relative costs a comparison of what the earlier ones lack. A second one has what the first guest has overwritten, also
/// between the samples.
const RELATIVES: std::ops::RangeInclusive<usize> = 2..=6;
/// The rest of a more fragmented file is not shared.
const PAIRS_MAX: usize = 1 << 20;

/// Each variant names the type of its reply.
#[derive(Debug, Serialize, Deserialize)]
pub enum FamilyJob {
    /// `bool`: whether the file has a family.
    Has(PathBuf),
    /// `()`. Makes the files of each list one family, except those that have one.
    Found(Vec<Vec<PathBuf>>),
    /// `Vec<(PathBuf, Vec<Pair>)>`: files that have data of `file`, and where to look for it. They are among `likely`, and among
    /// the members of its family in `others`.
    Relatives { file: PathBuf, likely: Vec<PathBuf>, others: Vec<PathBuf> },
}

pub(super) fn run(job: FamilyJob) -> io::Result<Value> {
    Ok(match job {
        FamilyJob::Has(file) => json!(family(&file).is_some()),
        FamilyJob::Found(all) => json!(all.iter().try_for_each(|files| found(files))?),
        FamilyJob::Relatives { file, mut likely, mut others } => {
            let own = family(&file);
            others.retain(|other| own.is_some() && !likely.contains(other) && family(other) == own);
            others.sort_by_cached_key(|other| !super::templates::is_protected(other));
            likely.extend(others);
            likely.retain(|other| *other != file);
            json!(relatives(&File::open(&file)?, &likely)?)
        }
    })
}

fn family(file: &Path) -> Option<Uuid> {
    let mut value = [0; 16];
    (rustix::fs::getxattr(file, ATTRIBUTE, &mut value[..]) == Ok(16)).then(|| Uuid::from_bytes(value))
}

pub(super) fn found(files: &[PathBuf]) -> io::Result<()> {
    let id = files.iter().find_map(|file| family(file)).unwrap_or_else(Uuid::new_v4);
    for file in files.iter().filter(|file| family(file).is_none()) {
        match rustix::fs::setxattr(file, ATTRIBUTE, id.as_bytes(), XattrFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// How the blocks of two files correspond. A live move gives a qcow2 image another layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum View {
    File,
    Disk,
}

impl View {
    /// The data of `file`, with this view's offsets as `guest`.
    fn runs(self, file: &File) -> io::Result<Vec<Run>> {
        if self == View::Disk {
            return Clusters::of(file).map_or(Ok(Vec::new()), |clusters| clusters.runs(0..u64::MAX));
        }
        let (mut runs, mut end) = (Vec::new(), 0);
        while let Some(start) = next_data(file, end)?.filter(|_| runs.len() < PAIRS_MAX) {
            end = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1);
            runs.push(Run { guest: start, host: Some(start), len: end - start });
        }
        Ok(runs)
    }
}

/// A block that is not all zeros.
struct Sample {
    offset: u64,
    /// Its offset on the disk, in a qcow2 image.
    guest: Option<u64>,
    data: Vec<u8>,
}

fn block(file: &File, offset: u64) -> Option<Vec<u8>> {
    let mut data = vec![0; usize::try_from(FS_BLOCK_BYTES).ok()?];
    file.read_exact_at(&mut data, offset).ok().map(|()| data)
}

fn samples(file: &File, data: &[Run], clusters: &[Run]) -> Vec<Sample> {
    let total = data.iter().map(|run| run.len).sum::<u64>();
    let sample = |number: u64| {
        let mut skipped = total / SAMPLES * number + total / SAMPLES / 2;
        let run =
            data.iter().find(|run| skipped.checked_sub(run.len).map(|rest| skipped = rest).is_none())?;
        let offset = (run.guest + skipped) / FS_BLOCK_BYTES * FS_BLOCK_BYTES;
        let on_disk = |run: &Run| Some(run.guest + offset.checked_sub(run.host?).filter(|at| *at < run.len)?);
        let data = block(file, offset).filter(|data| data.iter().any(|byte| *byte != 0))?;
        Some(Sample { offset, guest: clusters.iter().find_map(on_disk), data })
    };
    (0..SAMPLES).filter_map(sample).collect()
}

/// Removes the samples that `other` has. Returns true if there were some.
fn covers(other: &File, view: View, samples: &mut Vec<Sample>) -> bool {
    let (clusters, before) = ((view == View::Disk).then(|| Clusters::of(other)).flatten(), samples.len());
    let place = |sample: &Sample| match view {
        View::File => Some(sample.offset),
        View::Disk => {
            let guest = sample.guest?;
            let run = clusters.as_ref()?.runs(guest..guest + 1).ok()?.pop()?;
            Some(run.host? + guest - run.guest)
        }
    };
    let has = |sample: &Sample| {
        place(sample).and_then(|at| block(other, at)).is_some_and(|data| data == sample.data)
    };
    if samples.iter().step_by(before.div_ceil(PROBES).max(1)).any(has) {
        samples.retain(|sample| !has(sample));
    }
    samples.len() < before
}

/// The places in both files of what has the same offset in a view. Both lists are in order.
fn pairs(own: &[Run], theirs: &[Run]) -> Vec<Pair> {
    let of_run = |run: &Run| {
        let (run, near) =
            (*run, &theirs[theirs.partition_point(|other| other.guest + other.len <= run.guest)..]);
        near.iter().take_while(move |other| other.guest < run.guest + run.len).filter_map(move |other| {
            let (start, end) =
                (run.guest.max(other.guest), (run.guest + run.len).min(other.guest + other.len));
            Some(Pair {
                source: other.host? + start - other.guest,
                target: run.host? + start - run.guest,
                len: end - start,
            })
        })
    };
    own.iter().flat_map(of_run).take(PAIRS_MAX).collect()
}

/// One that cannot be read is left out.
fn relatives(file: &File, candidates: &[PathBuf]) -> io::Result<Vec<(PathBuf, Vec<Pair>)>> {
    if candidates.is_empty() {
        return Ok(Vec::new());
    }
    let (data, clusters) = (View::File.runs(file)?, View::Disk.runs(file).unwrap_or_default());
    let (mut open, mut chosen) = (samples(file, &data, &clusters), Vec::new());
    let views = if clusters.is_empty() { &[View::File][..] } else { &[View::Disk, View::File] };
    for path in candidates.iter().take(CANDIDATES_MAX) {
        if open.is_empty() || chosen.len() >= *RELATIVES.end() {
            break;
        }
        let Ok(other) = File::open(path) else { continue };
        chosen
            .extend(views.iter().filter(|view| covers(&other, **view, &mut open)).map(|view| (path, *view)));
    }
    let unchosen =
        Vec::from_iter(candidates.iter().filter(|path| chosen.iter().all(|(other, _)| other != path)));
    chosen.extend(
        unchosen
            .into_iter()
            .take(RELATIVES.start().saturating_sub(chosen.len()))
            .map(|path| (path, views[0])),
    );
    let places = |(path, view): (&PathBuf, View)| {
        let other = File::open(path).ok()?;
        let found = match view {
            // Where the other has a hole, this one may have zeros.
            View::File => pairs(&data, &[Run { guest: 0, host: Some(0), len: other.metadata().ok()?.len() }]),
            View::Disk => pairs(&clusters, &view.runs(&other).ok()?),
        };
        Some((path.clone(), found))
    };
    Ok(chosen.into_iter().filter_map(places).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clusters::tests::image;

    #[test]
    fn relatives_are_chosen_for_what_the_earlier_ones_lack() {
        let dir = tempfile::tempdir().unwrap();
        let write = |(name, halves): (&str, [u8; 2])| {
            std::fs::write(dir.path().join(name), halves.map(|byte| vec![byte; 1 << 20]).concat()).unwrap();
            dir.path().join(name)
        };
        let [own, others @ ..] =
            [("own", [1, 2]), ("stranger", [8, 9]), ("first", [1, 3]), ("same", [1, 4]), ("second", [5, 2])]
                .map(write);
        let whole = vec![Pair { source: 0, target: 0, len: 2 << 20 }];
        let found = relatives(&File::open(own).unwrap(), &others).unwrap();
        assert_eq!(found, [(others[1].clone(), whole.clone()), (others[3].clone(), whole)]);
    }

    #[test]
    fn qcow2_images_with_other_layouts_are_paired_by_their_disks() {
        let (dir, mut commands) = (tempfile::tempdir().unwrap(), ["write -P 1 0 1M", "write -P 2 8M 2M"]);
        let (own, path) = (image(&dir.path().join("a"), &commands), dir.path().join("b"));
        commands.reverse();
        let other = image(&path, &commands);
        let pairs = relatives(&own, &[path]).unwrap().swap_remove(0).1;
        assert_eq!(Vec::from_iter(pairs.iter().map(|pair| pair.len >> 20)), [1, 2]);
        assert!(
            pairs
                .iter()
                .all(|at| at.source != at.target && block(&other, at.source) == block(&own, at.target))
        );
    }
}
