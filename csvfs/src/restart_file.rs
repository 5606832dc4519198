//! What the next csvfs of this volume has to know to go on with the files that programs have open: a small
//! file in the run directory, which outlives the process (decision 035).
//!
//! It is a table of records of one size. Each is written by one pwrite(2) within one page, so a process that
//! is killed meanwhile has written it or has not: there is nothing to repair, and a change costs less than a
//! microsecond. What a record means is known to whoever writes it.
//!
//! A restart state file that cannot be written any more is taken away. Then the open files end with this process.

use anyhow::{Context, Result, bail};
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Changes with the meaning of the records. A csvfs that finds another one does not go on with the restart state file.
const FORMAT: u64 = 1;
const WORDS: usize = 16;
const RECORD_BYTES: usize = WORDS * size_of::<u64>();
const KEY_WORDS: usize = 4;

/// What a record says, in words of which each kind uses as many as it needs.
pub(crate) type Value = [u64; WORDS - KEY_WORDS - 1];

/// What a record is about. 0 is a free place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u64)]
pub(crate) enum Kind {
    Format = 1,
    /// Name of the session, and how many processes have had it.
    Session,
    Lease,
    /// FUSE_INIT, and what the kernel was answered.
    Init,
    InitReply,
    Inode,
    Open,
    Lock,
    /// Through which open file an owner has locked.
    LockedThrough,
    /// A lock that is being given back.
    Unlocking,
    /// What only this node knows of a file's end.
    End,
    /// The end of a file that was given back a moment ago.
    EndLeft,
    /// A call of a request that is not answered.
    Call,
    /// An open file that has to be told of lost data.
    Loss,
    /// Some program is kept from writing, which the next process would not know.
    Barred,
    /// Every request was answered before the end.
    Quiet,
    /// Appends and attributes that were acknowledged and not sent.
    Gathered,
    /// The change log that is open.
    Changes,
}

const KINDS: [Kind; 18] = [
    Kind::Format,
    Kind::Session,
    Kind::Lease,
    Kind::Init,
    Kind::InitReply,
    Kind::Inode,
    Kind::Open,
    Kind::Lock,
    Kind::LockedThrough,
    Kind::Unlocking,
    Kind::End,
    Kind::EndLeft,
    Kind::Call,
    Kind::Loss,
    Kind::Barred,
    Kind::Quiet,
    Kind::Gathered,
    Kind::Changes,
];

/// Names a record: what it is about, and of which thing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key(pub(crate) Kind, pub(crate) [u64; KEY_WORDS]);

/// The value with these first words.
pub(crate) fn value<const N: usize>(words: [u64; N]) -> Value {
    let mut value = Value::default();
    value[..N].copy_from_slice(&words);
    value
}

#[derive(Debug, Default)]
struct Places {
    by_key: HashMap<Key, (u64, Value)>,
    free: Vec<u64>,
    /// Behind the last record.
    end: u64,
}

#[derive(Debug)]
struct Kept {
    file: File,
    path: PathBuf,
}

/// See the module. The default is none at all, into which anything may be written.
#[derive(Debug, Default)]
pub(crate) struct RestartFile {
    kept: Option<Kept>,
    places: Mutex<Places>,
}

impl RestartFile {
    /// Where the restart state file of a volume is.
    pub(crate) fn path(run_dir: &Path, volume: &str) -> PathBuf {
        run_dir.join(format!("{volume}.book"))
    }

    /// A new one in the place of any other.
    ///
    /// # Errors
    /// The file cannot be made.
    pub(crate) fn begin(path: &Path) -> Result<RestartFile> {
        let _previous = std::fs::remove_file(path);
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).open(path);
        let file = file.with_context(|| format!("cannot create {}", path.display()))?;
        let restart_file =
            RestartFile { kept: Some(Kept { file, path: path.to_owned() }), places: Mutex::default() };
        restart_file.put(Key(Kind::Format, Default::default()), value([FORMAT]));
        Ok(restart_file)
    }

    /// The one that a previous csvfs has left.
    ///
    /// # Errors
    /// There is none, or it is of another release.
    pub(crate) fn go_on(path: &Path) -> Result<RestartFile> {
        let file =
            File::options().read(true).write(true).open(path).context("it left no restart state file")?;
        let bytes = std::fs::read(path).context("its restart state file cannot be read")?;
        let mut places = Places::default();
        for record in bytes.chunks_exact(RECORD_BYTES) {
            let place = places.end;
            places.end += 1;
            match parse(record) {
                Some((key, value)) => drop(places.by_key.insert(key, (place, value))),
                None if record.iter().all(|byte| *byte == 0) => places.free.push(place),
                None => bail!("its restart state file is from another release"),
            }
        }
        let format = places.by_key.get(&Key(Kind::Format, Default::default())).map(|(_, value)| value[0]);
        if format != Some(FORMAT) {
            bail!("its restart state file is from another release");
        }
        let kept = Some(Kept { file, path: path.to_owned() });
        Ok(RestartFile { kept, places: Mutex::new(places) })
    }

    /// Could this release go on with the restart state file, into which another csvfs still writes? One that is not there is no hindrance.
    ///
    /// # Errors
    /// It is of another release.
    pub(crate) fn check(path: &Path) -> Result<()> {
        let Ok(bytes) = std::fs::read(path) else { return Ok(()) };
        for record in bytes.chunks_exact(RECORD_BYTES) {
            let kind = record.first_chunk().copied().map_or(0, u64::from_ne_bytes);
            // A record that is just being removed may be half there.
            let is_known = kind == 0 || KINDS.into_iter().any(|known| known as u64 == kind);
            let is_other =
                kind == Kind::Format as u64 && parse(record).is_none_or(|(_, value)| value[0] != FORMAT);
            if !is_known || is_other {
                bail!("another release recorded the open files in an unsupported format");
            }
        }
        Ok(())
    }

    /// The path of a file that belongs to this one, if this one is kept.
    pub(crate) fn beside(&self, extension: &str) -> Option<PathBuf> {
        self.kept.as_ref().map(|kept| kept.path.with_extension(extension))
    }

    /// Is anything written down at all?
    pub(crate) fn is_kept(&self) -> bool {
        self.kept.is_some()
    }

    /// Writes a record, over the one of this name.
    pub(crate) fn put(&self, key: Key, value: Value) {
        let Some(kept) = &self.kept else { return };
        let places = &mut *self.places.lock();
        let place = match places.by_key.get_mut(&key) {
            Some((_, old)) if *old == value => return,
            Some((place, old)) => {
                *old = value;
                *place
            }
            None => {
                let place = places.free.pop().unwrap_or(places.end);
                places.end = places.end.max(place + 1);
                places.by_key.insert(key, (place, value));
                place
            }
        };
        kept.write(place, &record(key, value));
    }

    /// Removes a record, if there is one.
    pub(crate) fn remove(&self, key: Key) {
        let Some(kept) = &self.kept else { return };
        let places = &mut *self.places.lock();
        if let Some((place, _)) = places.by_key.remove(&key) {
            kept.write(place, &[0; RECORD_BYTES]);
            places.free.push(place);
        }
    }

    /// What a record says.
    pub(crate) fn get(&self, key: Key) -> Option<Value> {
        self.places.lock().by_key.get(&key).map(|(_, value)| *value)
    }

    /// All records of a kind.
    pub(crate) fn all(&self, kind: Kind) -> Vec<([u64; KEY_WORDS], Value)> {
        let places = self.places.lock();
        let of_kind = places.by_key.iter().filter(|(key, _)| key.0 == kind);
        of_kind.map(|(key, (_, value))| (key.1, *value)).collect()
    }

    /// Nobody is to go on with this.
    pub(crate) fn end(&self) {
        if let Some(kept) = &self.kept {
            kept.end();
        }
    }
}

impl Kept {
    fn write(&self, place: u64, record: &[u8; RECORD_BYTES]) {
        if let Err(error) = self.file.write_all_at(record, place * RECORD_BYTES as u64) {
            tracing::warn!(%error, "cannot write the restart state file; open files will not survive a csvfs restart");
            self.end();
        }
    }

    fn end(&self) {
        // It may be gone already.
        let _removed = std::fs::remove_file(&self.path);
    }
}

fn record(Key(kind, of): Key, value: Value) -> [u8; RECORD_BYTES] {
    let words = std::iter::once(kind as u64).chain(of).chain(value);
    let mut record = [0; RECORD_BYTES];
    for (bytes, word) in record.chunks_exact_mut(size_of::<u64>()).zip(words) {
        bytes.copy_from_slice(&word.to_ne_bytes());
    }
    record
}

fn parse(record: &[u8]) -> Option<(Key, Value)> {
    let mut words = [0; WORDS];
    for (word, bytes) in words.iter_mut().zip(record.chunks_exact(size_of::<u64>())) {
        *word = u64::from_ne_bytes(bytes.try_into().ok()?);
    }
    let kind = KINDS.into_iter().find(|kind| *kind as u64 == words[0])?;
    let (of, value) = words[1..].split_at(KEY_WORDS);
    Some((Key(kind, of.try_into().ok()?), value.try_into().ok()?))
}

pub(crate) fn of_file(kind: Kind, file: FileId) -> Key {
    Key(kind, [file.ino, file.generation.into(), 0, 0])
}

pub(crate) fn file_of(ino: u64, generation: u64) -> FileId {
    FileId { ino, generation: u32::try_from(generation).unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(number: u64) -> Key {
        Key(Kind::Open, [number, 0, 0, 0])
    }

    #[test]
    fn the_next_process_finds_what_was_written_last() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "Volume1");
        let restart_file = RestartFile::begin(&path).unwrap();
        for number in 1..=100 {
            restart_file.put(of(number), value([number]));
        }
        restart_file.put(of(7), value([70, 71]));
        for number in 50..=100 {
            restart_file.remove(of(number));
        }
        // Without any end, as after kill -9.
        let next = RestartFile::go_on(&path).unwrap();
        assert_eq!((next.all(Kind::Open).len(), next.get(of(7))), (49, Some(value([70, 71]))));
        next.put(of(200), value([200]));
        let bytes = std::fs::metadata(&path).unwrap().len();
        assert_eq!(bytes, 101 * RECORD_BYTES as u64, "free places are used again");
        next.end();
        assert!(RestartFile::go_on(&path).is_err());
    }

    #[test]
    fn a_restart_file_of_another_release_is_not_gone_on_with() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "Volume1");
        for damage in [value([FORMAT + 1]), value([])] {
            RestartFile::begin(&path).unwrap().put(Key(Kind::Format, Default::default()), damage);
            assert!(RestartFile::go_on(&path).is_err() && RestartFile::check(&path).is_err());
        }
        let restart_file = RestartFile::begin(&path).unwrap();
        RestartFile::check(&path).unwrap();
        restart_file.kept.as_ref().unwrap().write(1, &[0xff; RECORD_BYTES]);
        assert!(RestartFile::go_on(&path).is_err() && RestartFile::check(&path).is_err());
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn the_restart_state_of_every_release_opens() {
        for release in ["de46177", "69eb7c3d", "3e6d0e9f", "f544aae6"] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::copy(format!("{}/../tests/compat/{release}.book", env!("CARGO_MANIFEST_DIR")), &file)
                .unwrap();
            RestartFile::check(file.path()).unwrap();
            let restart_file = RestartFile::go_on(file.path()).unwrap();
            for kind in [Kind::Session, Kind::Init, Kind::Inode, Kind::Open, Kind::Lock] {
                assert!(!restart_file.all(kind).is_empty(), "a running VM has left no {kind:?}");
            }
        }
    }

    #[test]
    fn without_a_restart_file_nothing_is_noted() {
        let restart_file = RestartFile::default();
        restart_file.put(of(1), value([1]));
        assert!(!restart_file.is_kept() && restart_file.get(of(1)).is_none());
    }
}
