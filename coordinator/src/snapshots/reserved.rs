//! The files of one reservation, and its record in `/.csvfs/reservations` (docs/internals/formats.md).

use super::Result;
use super::tree::{Tree, components};
use crate::backing::{BackingFs, id_in};
use csv_types::FileId;
use csv_types::snapshot::ENTRIES_MAX;
use rustix::fs::FileType;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use uuid::Uuid;

const DIRECTORY: &str = "reservations";
const VERSION: u32 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Phase {
    /// It is not stored yet.
    #[default]
    Listed,
    /// With the digest of the files' identities, sizes and modification times.
    Sealed(String),
    /// The task itself has begun to change the files.
    Replacing,
}

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    targets: Vec<Vec<u8>>,
    phase: Phase,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reserved {
    /// The paths that are replaced with everything below them, and whether each exists.
    targets: Vec<(Vec<u8>, bool)>,
    /// Those files and directories. A regular file has its path.
    files: BTreeMap<FileId, Option<String>>,
    /// The names on the way to each target, so that none is moved away or created.
    names: HashMap<FileId, HashSet<Vec<u8>>>,
    phase: Phase,
}

impl Reserved {
    pub(super) fn list(fs: &BackingFs, targets: Vec<Vec<u8>>, snapshots: Option<FileId>) -> Result<Reserved> {
        let mut reserved = Reserved::default();
        for target in targets {
            let found = reserved.follow(fs, &target)?;
            if let Some(top) = found {
                let (tree, path) = (Tree::list(fs, top, &[""], snapshots)?, String::from_utf8_lossy(&target));
                for (at, entry) in tree.entries.iter().enumerate() {
                    let path = || format!("{path}/{}", tree.path(at)).trim_matches('/').to_owned();
                    reserved.files.insert(entry.file, (entry.kind == FileType::RegularFile).then(path));
                }
            }
            if reserved.files.len() > ENTRIES_MAX + 1 {
                return Err(super::tree::too_many().into());
            }
            reserved.targets.push((target, found.is_some()));
        }
        Ok(reserved)
    }

    fn follow(&mut self, fs: &BackingFs, path: &[u8]) -> Result<Option<FileId>> {
        let mut at = fs.root();
        for name in components(path)? {
            self.names.entry(at).or_default().insert(name.to_vec());
            at = match fs.names().lookup(at, name) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
                found => id_in(found?.file)?,
            };
        }
        Ok(Some(at))
    }

    pub(super) fn has_file(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    pub(super) fn has_name(&self, dir: FileId, name: &[u8]) -> bool {
        self.has_file(dir) || self.names.get(&dir).is_some_and(|names| names.contains(name))
    }

    pub(super) fn has_names_in(&self, dir: FileId) -> bool {
        self.names.contains_key(&dir)
    }

    pub(super) fn add_files(&mut self, files: impl IntoIterator<Item = FileId>) {
        files.into_iter().for_each(|file| _ = self.files.entry(file).or_default());
    }

    /// In the order in which they are locked.
    pub(super) fn regular_files(&self) -> impl Iterator<Item = (FileId, &str)> {
        self.files.iter().filter_map(|(file, path)| Some((*file, path.as_deref()?)))
    }

    pub(super) fn by_existence(&self) -> [Vec<Vec<u8>>; 2] {
        let paths = |wanted| self.targets.iter().filter(move |(_, exists)| *exists == wanted);
        [true, false].map(|exists| paths(exists).map(|(path, _)| path.clone()).collect())
    }

    fn paths(&self) -> Vec<Vec<u8>> {
        self.targets.iter().map(|(path, _)| path.clone()).collect()
    }

    pub(super) fn is_stored_for(&self, targets: &[Vec<u8>]) -> bool {
        self.phase == Phase::Replacing || self.is_sealed() && self.paths() == targets
    }

    pub(super) fn is_sealed(&self) -> bool {
        matches!(self.phase, Phase::Sealed(_))
    }

    pub(super) fn seal(&mut self, fs: &BackingFs) -> Result<(), Errno> {
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        for (file, path) in &self.files {
            digest.update(&file.ino.to_le_bytes());
            if path.is_some() {
                let attr = fs.attr(*file)?;
                digest.update(&attr.size.to_le_bytes());
                digest.update(&attr.mtime.as_ref().map(prost::Message::encode_to_vec).unwrap_or_default());
            }
        }
        self.phase = Phase::Sealed(hex::encode(digest.finish()));
        Ok(())
    }

    /// Returns false if the files differ from when they were sealed.
    pub(super) fn unseal(&mut self, fs: &BackingFs, snapshots: Option<FileId>) -> Result<bool> {
        let mut now = Reserved::list(fs, self.paths(), snapshots)?;
        now.seal(fs)?;
        Ok(std::mem::replace(&mut self.phase, Phase::Replacing) == now.phase)
    }
}

/// One file for each task, named by its ID.
#[derive(Clone, Copy)]
pub(super) struct Store<'a>(pub(super) &'a BackingFs);

fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

impl Store<'_> {
    fn directory(self) -> PathBuf {
        self.0.internal_path(DIRECTORY)
    }

    pub(super) fn save(self, task: Uuid, reserved: &Reserved) -> Result<(), Errno> {
        let record = Record { version: VERSION, targets: reserved.paths(), phase: reserved.phase.clone() };
        let bytes = serde_json::to_vec(&record).map_err(|_| Errno::INVAL)?;
        self.0.internal_subdir(self.0.csvfs_dir(), DIRECTORY.as_bytes())?;
        // The record describes the files as they are on the LUN.
        self.0.commit()?;
        let path = self.directory().join(task.to_string());
        csv_sys::replace::durably(&path, bytes, csv_sys::replace::PRIVATE).map_err(errno)?;
        self.0.commit()
    }

    pub(super) fn remove(self, task: Uuid) -> io::Result<()> {
        std::fs::remove_file(self.directory().join(task.to_string()))
    }

    /// A record that is damaged, or that names too many files by now, must not keep the volume offline. Its restore then has no
    /// reservation, and is refused.
    pub(super) fn load(self, snapshots: Option<FileId>) -> Result<HashMap<Uuid, Reserved>, Errno> {
        let entries = match self.directory().read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(HashMap::new()),
            entries => entries.map_err(errno)?,
        };
        let mut all = HashMap::new();
        for entry in entries {
            let entry = entry.map_err(errno)?;
            let Ok(task) = entry.file_name().to_string_lossy().parse() else { continue };
            let record = serde_json::from_slice::<Record>(&std::fs::read(entry.path()).map_err(errno)?);
            let Ok(Record { version: VERSION, targets, phase }) = record else { continue };
            all.extend(
                Reserved::list(self.0, targets, snapshots)
                    .ok()
                    .map(|listed| (task, Reserved { phase, ..listed })),
            );
        }
        Ok(all)
    }
}
