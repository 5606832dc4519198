//! The backups of one VM. `NAME.unfinished` announces the files `NAME.*`, and its rename to `NAME.json` commits them. A deletion
//! renames it back first. So only files that are proven to be unfinished are ever cleaned up.

use super::{Manifest, Report, SavedFile};
use crate::pace::Pace;
use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use uuid::Uuid;

const MANIFEST: &str = "json";
const UNFINISHED: &str = "unfinished";
/// Holds what the last verification has found.
const DAMAGED: &str = "damaged";
/// An empty file that protects the backup from pruning.
const HELD: &str = "held";
const DAMAGE_BYTES_MAX: u64 = 500;
const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Shelf {
    pub directory: PathBuf,
    pub vm: Uuid,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listed {
    pub shelf: Shelf,
    pub name: String,
    /// `None` if it cannot be read.
    pub manifest: Option<Manifest>,
    /// Why it cannot be restored, which may lie in its base.
    pub damage: Option<String>,
    #[serde(default)]
    pub is_held: bool,
}

/// Follows no link, and does not wait for a FIFO.
pub(super) fn open_regular(path: &Path) -> Result<File> {
    let opened = rustix::fs::open(path, OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    let file = File::from(opened.with_context(|| format!("cannot open {}", path.display()))?);
    ensure!(file.metadata()?.is_file(), "{} is not a regular file", path.display());
    Ok(file)
}

pub(super) fn write_durably(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes).and_then(|()| file.sync_all())
}

/// `read` gets the length of each piece.
pub(super) fn checksum(mut file: &File, mut read: impl FnMut(u64) -> io::Result<()>) -> io::Result<String> {
    let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; READ_BYTES]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.finalize().to_string()),
            len => read(len as u64).map(|()| hasher.update(&buffer[..len]))?,
        };
    }
}

fn absent_too(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl Shelf {
    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{name}.{extension}"))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    fn entries(&self) -> Result<Vec<String>> {
        let read = || {
            self.directory
                .read_dir()?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect::<io::Result<_>>()
        };
        read().with_context(|| format!("cannot read {}", self.directory.display()))
    }

    fn names(&self, extension: &str) -> Result<Vec<String>> {
        let name = |entry: String| {
            entry.split_once('.').filter(|(_, rest)| *rest == extension).map(|(name, _)| name.to_owned())
        };
        Ok(self.entries()?.into_iter().filter_map(name).collect())
    }

    fn delete_unfinished(&self) -> Result<()> {
        let held = self.names(HELD)?;
        self.names(UNFINISHED)?
            .iter()
            .filter(|name| !held.contains(name))
            .try_for_each(|name| self.delete(name))
    }

    /// Removes the directory, unless something else is in it.
    pub(super) fn remove(&self, and_unfinished: bool) -> Result<()> {
        and_unfinished.then(|| self.delete_unfinished()).transpose()?;
        match fs::remove_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            other => absent_too(other).with_context(|| format!("cannot remove {}", self.directory.display())),
        }
    }

    pub(super) fn begin(&self, name: &str) -> Result<()> {
        self.delete_unfinished()?;
        let path = self.path(name, UNFINISHED);
        File::create_new(&path)
            .and_then(|_| self.sync())
            .with_context(|| format!("cannot create {}", path.display()))
    }

    /// Fails if the backup was cleaned up meanwhile. Its files are durable.
    pub(super) fn commit(&self, manifest: &Manifest) -> Result<()> {
        let (path, bytes) = (self.path(&manifest.name, UNFINISHED), manifest.encode()?);
        self.check_sizes(manifest)?;
        ensure!(
            manifest.base.as_ref().is_none_or(|base| self.path(base, MANIFEST).exists()),
            "the previous backup was deleted meanwhile"
        );
        let commit = || {
            write_durably(&File::options().write(true).open(&path)?, &bytes)?;
            self.sync()?;
            fs::rename(&path, self.path(&manifest.name, MANIFEST))?;
            self.sync()
        };
        commit().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Fails unless the backup that `file` belongs to is being written. It may have been undone from another node.
    pub(super) fn check_unfinished(&self, file: &str) -> Result<()> {
        let name = file.split('.').next().unwrap_or_default();
        ensure!(self.path(name, UNFINISHED).try_exists()?, "the backup {name} was abandoned");
        Ok(())
    }

    /// Returns false if it was so already. A deletion looks for the mark after it has withdrawn the manifest, so one sees the other.
    pub(super) fn hold(&self, name: &str, is_held: bool) -> Result<bool> {
        let mark = self.path(name, HELD);
        let change = || {
            let was_held = mark.try_exists()?;
            if is_held && !was_held {
                File::create_new(&mark).map(drop)?
            } else if !is_held {
                absent_too(fs::remove_file(&mark))?
            }
            self.sync().map(|()| was_held != is_held)
        };
        let is_changed = change().with_context(|| format!("cannot write {}", mark.display()))?;
        if !self.path(name, MANIFEST).try_exists()? {
            absent_too(fs::remove_file(&mark))?;
            anyhow::bail!("the backup {name} was deleted meanwhile");
        }
        Ok(is_changed)
    }

    pub(super) fn delete(&self, name: &str) -> Result<()> {
        let (marker, entries) = (self.path(name, UNFINISHED), self.entries()?);
        let own = entries.iter().filter(|entry| {
            entry
                .split_once('.')
                .is_some_and(|(own, rest)| own == name && ![MANIFEST, UNFINISHED].contains(&rest))
        });
        let delete = || {
            absent_too(fs::rename(self.path(name, MANIFEST), &marker))?;
            if self.path(name, HELD).try_exists()? {
                absent_too(fs::rename(&marker, self.path(name, MANIFEST)))?;
                return Err(io::Error::other("it is held"));
            }
            self.sync()?;
            own.into_iter().try_for_each(|entry| absent_too(fs::remove_file(self.directory.join(entry))))?;
            self.sync()?;
            absent_too(fs::remove_file(&marker))
        };
        delete().with_context(|| format!("cannot delete the backup {name} in {}", self.directory.display()))
    }

    fn check_sizes(&self, manifest: &Manifest) -> Result<()> {
        for SavedFile { file, file_bytes, .. } in &manifest.files {
            let bytes = open_regular(&self.directory.join(file))?.metadata()?.len();
            ensure!(bytes == *file_bytes, "{file} has {bytes} bytes instead of {file_bytes}");
        }
        Ok(())
    }

    fn recorded_damage(&self, name: &str) -> Option<String> {
        let mut text = Vec::new();
        open_regular(&self.path(name, DAMAGED)).ok()?.take(DAMAGE_BYTES_MAX).read_to_end(&mut text).ok()?;
        Some(String::from_utf8_lossy(&text).into_owned())
    }

    /// Oldest first. Reads no data.
    pub(super) fn list(&self) -> Result<Vec<Listed>> {
        self.list_with(|name| self.recorded_damage(name))
    }

    fn list_with(&self, found: impl Fn(&str) -> Option<String>) -> Result<Vec<Listed>> {
        let (mut all, held) = (Vec::new(), self.names(HELD)?);
        for name in self.names(MANIFEST)? {
            let path = self.path(&name, MANIFEST);
            let manifest = Manifest::read(&path, &name).context("its manifest cannot be used");
            let flaw = |error: &anyhow::Error| format!("{error:#}");
            let damage = manifest.as_ref().map_or_else(
                |error| Some(flaw(error)),
                |manifest| self.check_sizes(manifest).as_ref().err().map(flaw),
            );
            let listed = Listed {
                shelf: self.clone(),
                damage: damage.or_else(|| found(&name)),
                manifest: manifest.ok(),
                is_held: held.contains(&name),
                name,
            };
            // It may be being deleted.
            all.extend((listed.damage.is_none() || path.symlink_metadata().is_ok()).then_some(listed));
        }
        all.sort_by_cached_key(|listed| {
            (listed.manifest.as_ref().map(|manifest| manifest.sequence), listed.name.clone())
        });
        for at in 0..all.len() {
            let base = all[at].manifest.as_ref().and_then(|manifest| manifest.base.as_ref());
            let is_lost = |base: &&String| {
                !all[..at].iter().any(|other| other.name == **base && other.damage.is_none())
            };
            let inherited = base.filter(is_lost).map(|base| format!("its base {base} is damaged or missing"));
            all[at].damage = all[at].damage.take().or(inherited);
        }
        Ok(all)
    }

    pub(super) fn verify(
        &self,
        names: &[String],
        pace: &mut Pace,
        report: Report<'_>,
    ) -> Result<Vec<Listed>> {
        let manifests = Vec::from_iter(
            names.iter().filter_map(|name| Manifest::read(&self.path(name, MANIFEST), name).ok()),
        );
        let all = manifests
            .iter()
            .flat_map(|manifest| &manifest.files)
            .fold(1_u64, |sum, file| sum.saturating_add(file.file_bytes));
        let (mut done, mut findings) = (0, std::collections::BTreeMap::new());
        for Manifest { name, files, .. } in &manifests {
            let mut aborted = None;
            let mut check = |SavedFile { file, blake3, .. }: &SavedFile| {
                let opened = open_regular(&self.directory.join(file))?;
                rustix::fs::fadvise(&opened, 0, None, rustix::fs::Advice::DontNeed)?;
                let found = checksum(&opened, |len| {
                    pace.spend(len);
                    let [before, now] = [done, done + len]
                        .map(|bytes| u8::try_from(bytes / all.div_ceil(100)).unwrap_or(100));
                    done += len;
                    if now > before {
                        report(now).inspect_err(|error| aborted = Some(error.kind()))
                    } else {
                        Ok(())
                    }
                });
                ensure!(
                    found.with_context(|| format!("cannot read {file}"))? == *blake3,
                    "the checksum of {file} is wrong"
                );
                Ok(())
            };
            let (damage, note) = (
                files.iter().try_for_each(&mut check).err().map(|error| format!("{error:#}")),
                self.path(name, DAMAGED),
            );
            if let Some(kind) = aborted {
                return Err(io::Error::from(kind)).context("the verification was aborted");
            }
            // The target may be read-only. The note keeps the next backup from building on this one.
            let _unrecorded = absent_too(fs::remove_file(&note)).and_then(|()| match &damage {
                Some(why) if self.path(name, MANIFEST).exists() => {
                    write_durably(&File::create_new(&note)?, why.as_bytes())
                }
                Some(_) | None => Ok(()),
            });
            findings.insert(name.as_str(), damage);
        }
        self.list_with(|name| findings.get(name).cloned().unwrap_or_else(|| self.recorded_damage(name)))
    }
}
