//! The delegated directories and files as this node has changed them, and the spares for new ones.

use crate::client::cache::meta::InDir;
use bytes::Bytes;
use csv_proto::change::Kind;
use csv_proto::{Attr, Change, DirectoryGrant, SetAttr, Spare, SparesGet, file_id};
use csv_types::{FS_BLOCK_BYTES, FileId};
use std::collections::{HashMap, VecDeque};

/// The first request for spares of a kind, and the largest. Each doubles the previous one.
const SPARES_MIN: u32 = 8;
const SPARES_MAX: u32 = 256;

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) class: u32,
    pub(super) has_default_acl: bool,
    /// No other name exists. `None`: this one may exist, and only the coordinator knows its file.
    pub(super) entries: HashMap<Bytes, Option<FileId>>,
}

#[derive(Debug)]
pub(super) struct Object {
    pub(super) attr: Attr,
    pub(super) directory: Option<Directory>,
    /// Of a file, the directory that has its names.
    pub(super) parent: Option<FileId>,
    /// Open handles that the coordinator does not know.
    pub(super) handles: Vec<u64>,
    /// The one of them that has a write delegation, or 0.
    pub(super) writer: u64,
    /// It was created under this log, so the credit of its class covers its data.
    pub(super) is_new: bool,
}

impl Object {
    fn new(attr: Attr, directory: Option<Directory>, parent: FileId, is_new: bool) -> Object {
        Object {
            attr,
            parent: directory.is_none().then_some(parent),
            directory,
            handles: Vec::new(),
            writer: 0,
            is_new,
        }
    }
}

/// A class, and whether its directories are meant.
pub(super) type StockKey = (u32, bool);

#[derive(Debug, Default)]
pub(super) struct Stock {
    pub(super) spares: VecDeque<Spare>,
    /// The size of the last request that was granted.
    pub(super) granted: u32,
    is_requested: bool,
    pub(super) is_refused: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tree {
    objects: HashMap<FileId, Object>,
    stocks: HashMap<StockKey, Stock>,
    /// The names and spares that were ever entered. That bounds this table and the coordinator's.
    pub(super) entered: usize,
}

impl Tree {
    pub(super) fn get(&self, file: FileId) -> Option<&Object> {
        self.objects.get(&file)
    }

    pub(super) fn get_mut(&mut self, file: FileId) -> Option<&mut Object> {
        self.objects.get_mut(&file)
    }

    pub(super) fn directory(&self, dir: FileId) -> Option<&Directory> {
        self.get(dir)?.directory.as_ref()
    }

    /// The delegated object that has this name in a delegated directory.
    pub(super) fn named(&self, at: InDir<'_>) -> Option<(FileId, &Object)> {
        let file = (*self.directory(at.dir)?.entries.get(at.name)?)?;
        Some((file, self.get(file)?))
    }

    pub(super) fn stock(&self, key: StockKey) -> Option<&Stock> {
        self.stocks.get(&key)
    }

    pub(super) fn enter(&mut self, dir: FileId, grant: &DirectoryGrant) {
        let mut entries = HashMap::new();
        for entry in &grant.entries {
            let file = file_id(entry.file).ok();
            // A copy, since each name would keep the whole message alive.
            entries.insert(Bytes::copy_from_slice(&entry.name), file);
            self.objects.extend(file.zip(entry.attr.map(|attr| Object::new(attr, None, dir, false))));
        }
        self.entered += entries.len() + 1;
        let directory = Directory { class: grant.class, has_default_acl: grant.has_default_acl, entries };
        self.objects.insert(dir, Object::new(grant.attr.unwrap_or_default(), Some(directory), dir, false));
    }

    /// The request that is due for this stock, which then counts as sent.
    pub(super) fn restock(&mut self, key: StockKey) -> Option<SparesGet> {
        let stock = self.stocks.entry(key).or_default();
        let is_due =
            stock.spares.len() <= stock.granted as usize / 2 && !stock.is_requested && !stock.is_refused;
        stock.is_requested |= is_due;
        let count = (2 * stock.granted).clamp(SPARES_MIN, SPARES_MAX);
        is_due.then_some(SparesGet { class: key.0, directories: key.1, count })
    }

    /// Without spares, the request was refused.
    pub(super) fn restocked(&mut self, get: SparesGet, spares: Vec<Spare>) {
        let stock = self.stocks.entry((get.class, get.directories)).or_default();
        (stock.is_requested, stock.is_refused) = (false, spares.is_empty());
        stock.granted = if stock.is_refused { stock.granted } else { get.count };
        self.entered += spares.len();
        stock.spares.extend(spares);
    }

    /// Removes an object. The files in a directory go with it, and come first.
    pub(super) fn remove(&mut self, file: FileId) -> Vec<(FileId, Object)> {
        let Some(object) = self.objects.remove(&file) else { return Vec::new() };
        let mut removed = Vec::new();
        for child in object.directory.iter().flat_map(|directory| directory.entries.values().flatten()) {
            if self.directory(*child).is_none() {
                removed.extend(self.objects.remove_entry(child));
            }
        }
        removed.push((file, object));
        removed
    }

    pub(super) fn into_objects(self) -> impl Iterator<Item = (FileId, Object)> {
        self.objects.into_iter()
    }

    /// See [`Directory::entries`].
    pub(super) fn put_entry(&mut self, at: InDir<'_>, file: Option<FileId>) {
        if let Some(directory) = self.objects.get_mut(&at.dir).and_then(|dir| dir.directory.as_mut()) {
            directory.entries.insert(Bytes::copy_from_slice(at.name), file);
            self.entered += usize::from(file.is_none_or(|file| !self.objects.contains_key(&file)));
        }
    }

    pub(super) fn remove_entry(&mut self, at: InDir<'_>) {
        if let Some(directory) = self.objects.get_mut(&at.dir).and_then(|dir| dir.directory.as_mut()) {
            directory.entries.remove(at.name);
        }
    }

    /// Makes a change that [`super::plan`] has allowed, as the coordinator will.
    pub(super) fn apply(&mut self, change: &Change) -> Option<()> {
        let file = file_id(change.file).ok()?;
        let place = |dir, name| Some(InDir { dir: file_id(dir).ok()?, name });
        let (dirs, links): ([_; 2], i32) = match change.kind.as_ref()? {
            Kind::Created(created) => {
                let (at, set) = (place(created.dir, &created.name)?, created.attr?);
                let is_dir = set.mode? & libc::S_IFMT == libc::S_IFDIR;
                let Directory { class, has_default_acl, .. } = *self.directory(at.dir)?;
                let mut attr = self.stocks.get_mut(&(class, is_dir))?.spares.pop_front()?.attr?;
                set_attr(&mut attr, set);
                let directory = is_dir.then(|| Directory { class, has_default_acl, entries: HashMap::new() });
                self.objects.insert(file, Object::new(attr, directory, at.dir, true));
                self.put_entry(at, Some(file));
                ([created.dir, None], i32::from(is_dir))
            }
            Kind::Linked(linked) => {
                self.put_entry(place(linked.dir, &linked.name)?, Some(file));
                self.get_mut(file)?.attr.nlink += 1;
                ([linked.dir, None], 0)
            }
            Kind::Removed(removed) => {
                self.get_mut(file)?.attr.nlink -= 1;
                self.remove_entry(place(removed.dir, &removed.name)?);
                ([removed.dir, None], -i32::from(removed.is_dir))
            }
            Kind::Moved(moved) => {
                self.remove_entry(place(moved.dir, &moved.name)?);
                self.put_entry(place(moved.new_dir, &moved.new_name)?, Some(file));
                self.get_mut(file)?.parent = file_id(moved.new_dir).ok();
                ([moved.dir, moved.new_dir], 0)
            }
            Kind::Modified(modified) => {
                let attr = &mut self.get_mut(file)?.attr;
                set_attr(attr, modified.attr?);
                if !modified.data.is_empty() {
                    attr.size = attr.size.max(modified.offset + modified.data.len() as u64);
                    attr.blocks = attr.size.next_multiple_of(FS_BLOCK_BYTES) / 512;
                }
                ([None; 2], 0)
            }
        };
        for dir in dirs.into_iter().filter_map(|dir| file_id(dir).ok()) {
            let attr = &mut self.get_mut(dir)?.attr;
            (attr.mtime, attr.ctime, attr.nlink) =
                (change.at, change.at, attr.nlink.saturating_add_signed(links));
        }
        self.get_mut(file)?.attr.ctime = change.at;
        change.victim().and_then(|victim| self.objects.remove(&victim));
        Some(())
    }
}

fn set_attr(attr: &mut Attr, set: SetAttr) {
    attr.mode = set.mode.map_or(attr.mode, |mode| attr.mode & libc::S_IFMT | mode & 0o7777);
    (attr.uid, attr.gid) = (set.uid.unwrap_or(attr.uid), set.gid.unwrap_or(attr.gid));
    (attr.atime, attr.mtime) = (set.atime.or(attr.atime), set.mtime.or(attr.mtime));
}
