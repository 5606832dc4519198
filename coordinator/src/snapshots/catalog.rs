//! `/.snapshots`: the complete snapshots of a volume.
//!
//! The directory and everything in it carry an extended attribute that makes them immutable. A directory of that name without the
//! attribute belongs to a user, and is left alone.

use super::runner::Caller;
use super::tree::{Tree, names_in};
use super::workspace::{Place, Workspace};
use super::{Error, Result, Snapshots};
use crate::backing::{BackingFs, id_in};
use crate::request::rules::changed;
use crate::state::{Change, NOBODY};
use csv_proto::call::Op;
use csv_types::FileId;
use csv_types::snapshot::{
    DIRECTORY, ENTRIES_MAX, FULL_PERCENT, Key, Refusal, RefusalKind, Reply, SNAPSHOTS_MAX, Snapshot,
    damage_message,
};
use rustix::fs::FileType;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use uuid::Uuid;

const RECORD_VERSION: u32 = 1;
const RECORD_BYTES_MAX: usize = 60 << 10;
/// A page of the list ends after this many bytes, or this time.
const PAGE_BYTES: usize = 512 << 10;
const PAGE_TIME: Duration = Duration::from_secs(2);

/// What is stored on a snapshot's directory.
#[derive(Serialize, Deserialize)]
struct Record<T> {
    version: u32,
    snapshot: T,
}

fn encode(snapshot: &Snapshot) -> Result<Vec<u8>, Refusal> {
    let bytes = serde_json::to_vec(&Record { version: RECORD_VERSION, snapshot }).ok();
    bytes.filter(|bytes| bytes.len() <= RECORD_BYTES_MAX).ok_or_else(|| {
        RefusalKind::Invalid
            .because("the list of paths is too long for one snapshot; select their directory instead")
    })
}

/// `None` if the record is damaged, or from a newer release.
fn decode(name: &str, record: &[u8]) -> Option<Snapshot> {
    let Record { version, snapshot } = serde_json::from_slice::<Record<Snapshot>>(record).ok()?;
    (version == RECORD_VERSION && snapshot.label.name == name).then_some(snapshot)
}

/// The ID of `/.snapshots`. It is created with the first snapshot, and never removed.
#[derive(Debug, Default)]
pub(super) struct Directory(OnceLock<FileId>);

impl Directory {
    pub(super) fn get(&self) -> Option<FileId> {
        self.0.get().copied()
    }

    pub(super) fn load(fs: &BackingFs) -> Result<Directory, Errno> {
        if !fs.reflinks().is_enabled() {
            return Ok(Directory::default());
        }
        let dir = match fs.names().lookup(fs.root(), DIRECTORY.as_bytes()) {
            Err(Errno::NOENT) => return Ok(Directory::default()),
            other => id_in(other?.file)?,
        };
        Ok(fs.reflinks().snapshot_record(dir)?.map_or_else(Directory::default, |_| Directory(dir.into())))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Catalog<'a>(pub(crate) &'a Snapshots);

impl Catalog<'_> {
    pub(super) fn directory(self) -> Option<FileId> {
        self.0.directory.get()
    }

    /// True for `/.snapshots` and everything in it.
    pub(crate) fn contains(self, file: FileId) -> Result<bool, Errno> {
        Ok(self.directory().is_some() && self.0.fs.reflinks().snapshot_record(file)?.is_some())
    }

    /// Refuses an operation that would change a snapshot.
    pub(crate) fn check_mutable(self, op: &Op) -> Result<(), Errno> {
        if self.directory().is_none() {
            return Ok(());
        }
        let writes = |flags: u32| flags & libc::O_ACCMODE.cast_unsigned() != 0;
        #[expect(clippy::wildcard_enum_match_arm, reason = "`changed` covers all other operations")]
        let also = match op {
            Op::Link(op) => op.file,
            Op::Open(op) if writes(op.flags) => op.file,
            Op::LayoutGet(op) if op.extend || op.access != i32::from(csv_proto::Access::Read) => op.file,
            _ => None,
        };
        for file in changed(op).into_iter().chain(id_in(also).ok()) {
            match self.contains(file) {
                Ok(true) if matches!(op, Op::Unlink(_) | Op::Rmdir(_)) && self.is_stray(file)? => {}
                Ok(true) => return Err(Errno::ROFS),
                // The operation itself reports a missing file.
                Ok(false) | Err(Errno::STALE) => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }

    /// True for a directory of a snapshot that a repair has reattached elsewhere, such as in `lost+found`.
    fn is_stray(self, mut dir: FileId) -> Result<bool, Errno> {
        let fs = &self.0.fs;
        for _ in 0..ENTRIES_MAX {
            if Some(dir) == self.directory() || dir == fs.csvfs_dir() {
                break;
            }
            if dir == fs.root() {
                return Ok(true);
            }
            dir = id_in(fs.names().internal_lookup(dir, b"..")?.file)?;
        }
        Ok(false)
    }

    /// Refuses to remove, rename or replace `/.snapshots`. The caller holds the lock of the directory in which it found `file`.
    pub(crate) fn check_movable(self, file: FileId) -> Result<(), Errno> {
        if self.directory() == Some(file) { Err(Errno::ROFS) } else { Ok(()) }
    }

    /// The directory and record of the snapshot with this name. The record is `None` if it is damaged.
    pub(super) fn named(self, name: &str) -> Result<Option<(FileId, Option<Snapshot>)>> {
        Ok(self.stored(name)?.map(|(root, record)| (root, decode(name, &record))))
    }

    fn stored(self, name: &str) -> Result<Option<(FileId, Vec<u8>)>> {
        let Some(dir) = self.directory().filter(|_| csv_proto::component(name.as_bytes()).is_ok()) else {
            return Ok(None);
        };
        let Some(attr) = self.0.fs.names().existing(dir, name.as_bytes())? else { return Ok(None) };
        let root = id_in(attr.file)?;
        match self.0.fs.reflinks().snapshot_record(root) {
            Err(Errno::STALE) => Ok(None),
            record => Ok(Some((root, record?.unwrap_or_default()))),
        }
    }

    pub(super) fn find(self, key: &Key) -> Result<Option<(FileId, Snapshot)>> {
        let Some((root, record)) = self.named(&key.name)? else { return Ok(None) };
        let snapshot = record.ok_or_else(|| {
            RefusalKind::Invalid.because(damage_message(&self.0.state.options.volume_name, &key.name))
        })?;
        Ok((snapshot.label.id == key.id).then_some((root, snapshot)))
    }

    pub(super) fn need(self, key: &Key) -> Result<(FileId, Snapshot)> {
        Ok(self
            .find(key)?
            .ok_or_else(|| RefusalKind::NotFound.because(format!("snapshot {} does not exist", key.name)))?)
    }

    pub(super) fn names(self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>, Errno> {
        let Some(dir) = self.directory() else { return Ok(Vec::new()) };
        let names = names_in(&self.0.fs, dir, usize::MAX)?;
        let mut names: Vec<String> = names
            .into_iter()
            .filter_map(|name| String::from_utf8(name).ok())
            .filter(|name| is_wanted(name))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Checks what can be checked before any writer is paused.
    pub(super) async fn check_new(self, snapshot: &Snapshot, is_successor: bool) -> Result<()> {
        let name = &snapshot.label.name;
        csv_types::snapshot::check_name(name).map_err(|why| RefusalKind::Invalid.because(why))?;
        encode(&Snapshot { files: u64::MAX, bytes: u64::MAX, pause_us: u64::MAX, ..snapshot.clone() })?;
        if self.named(name)?.is_some() {
            return Err(name_taken(name).into());
        }
        if snapshot_count(self.0) >= Some(SNAPSHOTS_MAX as u64) {
            let text = format!("the volume already has {SNAPSHOTS_MAX} snapshots; delete some");
            return Err(RefusalKind::Full.because(text).into());
        }
        if !is_successor && self.room_bytes()? == 0 {
            let text = format!(
                "the volume is at least {FULL_PERCENT} % full; grow it, or delete files or snapshots"
            );
            return Err(RefusalKind::Full.because(text).into());
        }
        self.create_directory().await.map(drop)
    }

    fn room_bytes(self) -> Result<u64, Errno> {
        let space = self.0.fs.statfs()?;
        let blocks = (space.blocks * FULL_PERCENT)
            .div_ceil(100)
            .saturating_sub(space.blocks.saturating_sub(space.bavail));
        Ok(blocks * u64::from(self.0.fs.block_bytes()))
    }

    async fn create_directory(self) -> Result<FileId> {
        if let Some(dir) = self.directory() {
            return Ok(dir);
        }
        let (Catalog(service), fs) = (self, &self.0.fs);
        let dir = {
            let _names = service.state.locks.exclusive(fs.root()).await;
            if let Some(dir) = self.directory() {
                return Ok(dir);
            }
            if service.fs.names().existing(fs.root(), DIRECTORY.as_bytes())?.is_some() {
                let text = format!(
                    "the volume has a {DIRECTORY} that csvfs did not create; rename it to use snapshots"
                );
                return Err(RefusalKind::Conflict.because(text).into());
            }
            let place = Workspace(service).new_place()?;
            let dir = id_in(fs.names().mkdir(place.dir, &place.name, 0)?.file)?;
            fs.setattr(dir, &csv_proto::SetAttr { mode: Some(0o755), ..Default::default() })?;
            fs.reflinks().set_snapshot_record(dir, &[])?;
            fs.names().rename(
                place.dir,
                &place.name,
                fs.root(),
                DIRECTORY.as_bytes(),
                libc::RENAME_NOREPLACE,
            )?;
            *service.directory.0.get_or_init(|| dir)
        };
        service.holders.changed(NOBODY, &[Change::directory(fs.root())]).await;
        Ok(dir)
    }

    /// Makes the complete tree `root`, which is at `place`, a durable snapshot.
    pub(super) async fn publish(
        self,
        caller: Caller<'_>,
        place: &Place,
        root: FileId,
        snapshot: &Snapshot,
    ) -> Result<()> {
        let (dir, name, fs) = (self.create_directory().await?, &snapshot.label.name, &self.0.fs);
        fs.reflinks().set_snapshot_record(root, &encode(snapshot)?)?;
        {
            // The journal keeps the order of changes, so the name never becomes durable before the contents.
            let _names = self.0.state.locks.exclusive(dir).await;
            caller.check_wanted()?;
            match fs.names().rename(place.dir, &place.name, dir, name.as_bytes(), libc::RENAME_NOREPLACE) {
                Err(Errno::EXIST) => return Err(name_taken(name).into()),
                other => other?,
            }
        }
        self.commit(dir).await
    }

    async fn commit(self, dir: FileId) -> Result<()> {
        self.0.fs.commit()?;
        self.0.holders.changed(NOBODY, &[Change::directory(dir)]).await;
        Ok(())
    }

    pub(super) async fn hold(self, key: &Key, is_held: bool) -> Result<()> {
        let dir = self.need(key).map(|_| self.directory())?.ok_or(Errno::NOENT)?;
        let _names = self.0.state.locks.exclusive(dir).await;
        let (root, snapshot) = self.need(key)?;
        self.0.fs.reflinks().set_snapshot_record(root, &encode(&Snapshot { is_held, ..snapshot })?)?;
        Ok(self.0.fs.commit()?)
    }

    pub(super) async fn delete(self, key: &Key) -> Result<()> {
        let is_meant = || match self.find(key)? {
            Some((_, snapshot)) if snapshot.is_held => {
                let text = format!("snapshot {0} is held; run `csvctl snapshot release {0}` first", key.name);
                Err(RefusalKind::Conflict.because(text).into())
            }
            found => Ok(found.is_some()),
        };
        self.delete_if(&key.name, is_meant).await
    }

    pub(super) async fn delete_damaged(self, name: &str) -> Result<()> {
        self.delete_if(name, || Ok(matches!(self.named(name)?, Some((_, None))))).await
    }

    /// Calls `is_meant` under the directory's lock.
    async fn delete_if(self, name: &str, is_meant: impl FnOnce() -> Result<bool>) -> Result<()> {
        let Some(dir) = self.directory() else { return Ok(()) };
        let place = Workspace(self.0).new_place()?;
        {
            let _names = self.0.state.locks.exclusive(dir).await;
            if is_meant()? {
                self.0.fs.with_reserve(|| {
                    self.0.fs.names().rename(dir, name.as_bytes(), place.dir, &place.name, 0)
                })?;
            }
        }
        self.commit(dir).await?;
        Workspace(self.0).discard(&place).await;
        Ok(())
    }

    /// With `vm`, only the records that mention it are decoded, which is most of the work.
    pub(super) fn list(
        self,
        after: Option<&str>,
        prefix: &str,
        vm: Option<Uuid>,
        with_check: bool,
    ) -> Result<Reply> {
        let vm = vm.map(|id| id.to_string());
        let (began, is_supported) = (Instant::now(), self.0.fs.reflinks().is_enabled());
        let (is_freeing, room_bytes) = (self.0.orphans.is_freeing(), self.room_bytes()?);
        let (mut snapshots, mut damaged, mut bytes) = (Vec::new(), Vec::new(), 0);
        for name in &self.names(|name| Some(name) > after && name.starts_with(prefix))? {
            if !snapshots.is_empty() && (bytes > PAGE_BYTES || began.elapsed() > PAGE_TIME) {
                return Ok(Reply::Page {
                    is_supported,
                    snapshots,
                    damaged,
                    is_freeing,
                    room_bytes,
                    has_more: true,
                });
            }
            let Some((root, record)) = self.stored(name)? else { continue };
            if vm.as_ref().is_some_and(|id| !String::from_utf8_lossy(&record).contains(id)) {
                continue;
            }
            let Some(mut snapshot) = decode(name, &record) else {
                bytes += name.len();
                // A page can only end with an intact snapshot. The rest is listed once these are deleted.
                damaged.extend((bytes <= PAGE_BYTES + name.len()).then(|| name.clone()));
                continue;
            };
            match with_check.then(|| self.is_whole(root, &snapshot)).transpose() {
                // It is being deleted.
                Err(Error::Failed(fail)) if fail.errno == Errno::STALE => continue,
                is_whole => snapshot.has_lost_files = is_whole? == Some(false),
            }
            bytes += encode(&snapshot).map_or(RECORD_BYTES_MAX, |record| record.len());
            snapshots.push(snapshot);
        }
        Ok(Reply::Page { is_supported, snapshots, damaged, is_freeing, room_bytes, has_more: false })
    }

    pub(super) fn files(self, key: &Key, skip: usize) -> Result<Reply> {
        let tree = Tree::whole(&self.0.fs, self.need(key)?.0)?;
        let (mut files, mut bytes) = (Vec::new(), 0);
        for (at, entry) in tree
            .entries
            .iter()
            .enumerate()
            .skip(skip)
            .filter(|(_, entry)| entry.kind == FileType::RegularFile)
        {
            if bytes > PAGE_BYTES {
                return Ok(Reply::Files { files, next: Some(at) });
            }
            let file = (tree.path(at), self.0.fs.attr(entry.file)?.size);
            bytes += serde_json::to_vec(&file).map_or(PAGE_BYTES, |json| json.len());
            files.push(file);
        }
        Ok(Reply::Files { files, next: None })
    }

    pub(super) fn is_whole(self, root: FileId, snapshot: &Snapshot) -> Result<bool> {
        if self.0.whole.lock().contains(&root) {
            return Ok(true);
        }
        let (mut files, mut bytes) = (0, 0_u64);
        for entry in
            Tree::whole(&self.0.fs, root)?.entries.iter().filter(|entry| entry.kind == FileType::RegularFile)
        {
            (files, bytes) = (files + 1, bytes.saturating_add(entry.size));
        }
        let (is_whole, mut known) = ((files, bytes) == (snapshot.files, snapshot.bytes), self.0.whole.lock());
        // It also has the snapshots that were deleted since.
        if known.len() > 2 * SNAPSHOTS_MAX {
            known.clear();
        }
        known.extend(is_whole.then_some(root));
        Ok(is_whole)
    }
}

/// The number of snapshots. `None` if the volume does not support them, or cannot be read.
pub(crate) fn snapshot_count(service: &Snapshots) -> Option<u64> {
    match Catalog(service).directory() {
        // Each subdirectory adds a link.
        Some(dir) => Some(u64::from(service.fs.attr(dir).ok()?.nlink).saturating_sub(2)),
        None => service.fs.reflinks().is_enabled().then_some(0),
    }
}

fn name_taken(name: &str) -> Refusal {
    RefusalKind::Conflict
        .because(format!("snapshot {name} already exists; choose another name, or delete it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_version_1_opens_and_a_later_one_is_refused() {
        let record = r#"{"version":1,"snapshot":{"label":{"id":"00000000-0000-0000-0000-000000000007","name":"s",
            "created_unix_ms":5,"paths":["a"]},"files":1,"bytes":9,"pause_us":3,"is_held":true}}"#;
        let snapshot = decode("s", record.as_bytes()).unwrap();
        assert_eq!((snapshot.label.id.as_u128(), snapshot.bytes, snapshot.is_held), (7, 9, true));
        assert_eq!(decode("s", &encode(&snapshot).unwrap()), Some(snapshot));
        assert!(decode("s", record.replace("\"version\":1", "\"version\":2").as_bytes()).is_none());
    }
}
