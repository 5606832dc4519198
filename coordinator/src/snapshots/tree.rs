//! Resolves paths and lists the files below them. No symbolic link is followed.

use super::Result;
use crate::backing::{BackingFs, id_in};
use csv_proto::Attr;
use csv_types::FileId;
use csv_types::snapshot::{ENTRIES_MAX, Refusal, RefusalKind};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::{BTreeSet, HashMap};

const PAGE_BYTES: u32 = 256 << 10;

/// The components of a path. `.` and `..` are refused.
pub(super) fn components<P: AsRef<[u8]> + ?Sized>(path: &P) -> Result<Vec<&[u8]>, Refusal> {
    let names = path.as_ref().split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    names.map(csv_proto::component).collect::<Result<_, _>>().map_err(|_| {
        let path = String::from_utf8_lossy(path.as_ref());
        RefusalKind::Invalid
            .because(format!("{path:?} is not a valid path; write it without \".\" and \"..\""))
    })
}

pub(super) fn too_many() -> Refusal {
    RefusalKind::Invalid
        .because(format!("the paths contain more than {ENTRIES_MAX} files and directories; select fewer"))
}

/// The file at the end of `names`, which are components of `path`.
pub(super) fn resolve(fs: &BackingFs, from: FileId, names: &[&[u8]], path: &str) -> Result<FileId> {
    names.iter().try_fold(from, |dir, name| Ok(id_in(step(fs, dir, name, path)?.file)?))
}

fn step(fs: &BackingFs, dir: FileId, name: &[u8], path: &str) -> Result<Attr> {
    match fs.names().lookup(dir, name) {
        Err(Errno::NOENT | Errno::STALE) => {
            Err(RefusalKind::NotFound.because(format!("{path:?} does not exist")).into())
        }
        Err(Errno::NOTDIR | Errno::LOOP) => {
            let text = format!("{path:?} leads through a file or a symbolic link; give the real path");
            Err(RefusalKind::Invalid.because(text).into())
        }
        other => Ok(other?),
    }
}

/// The names in a directory, without `.` and `..`. Stops after `limit`.
pub(super) fn names_in(fs: &BackingFs, dir: FileId, limit: usize) -> Result<Vec<Vec<u8>>, Errno> {
    let (mut names, mut cookie) = (Vec::new(), 0);
    loop {
        let page = fs.names().readdir(dir, cookie, PAGE_BYTES)?;
        cookie = page.entries.last().map_or(cookie, |entry| entry.cookie);
        let real = page.entries.iter().filter(|entry| !matches!(entry.name.as_ref(), b"." | b".."));
        names.extend(real.map(|entry| entry.name.to_vec()));
        if page.end || names.len() > limit {
            return Ok(names);
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// The index of its directory. The root has none.
    pub(super) parent: Option<usize>,
    pub(super) name: Vec<u8>,
    pub(super) file: FileId,
    pub(super) kind: FileType,
    /// When it was listed.
    pub(super) size: u64,
}

/// Selected files and the directories that lead to them. The root is first, and a directory precedes its entries.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) entries: Vec<Entry>,
    by_name: HashMap<(usize, Vec<u8>), usize>,
}

impl Tree {
    /// Lists `paths`, relative to `root`, and everything below them except the directory `skipped`.
    pub(super) fn list(
        fs: &BackingFs,
        root: FileId,
        paths: &[impl AsRef<[u8]>],
        skipped: Option<FileId>,
    ) -> Result<Tree> {
        let Attr { mode, size, .. } = fs.attr(root)?;
        let root =
            Entry { parent: None, name: Vec::new(), file: root, kind: FileType::from_raw_mode(mode), size };
        let mut tree = Tree { entries: vec![root], by_name: HashMap::new() };
        let mut unlisted = Vec::new();
        for path in paths {
            let mut at = 0;
            for name in components(path)? {
                at = tree.add(
                    at,
                    name,
                    &step(fs, tree.entries[at].file, name, &String::from_utf8_lossy(path.as_ref()))?,
                )?;
            }
            unlisted.push(at);
        }
        let mut listed = BTreeSet::new();
        while let Some(at) = unlisted.pop() {
            let Entry { file: dir, kind, .. } = tree.entries[at];
            if kind != FileType::Directory || !listed.insert(at) {
                continue;
            }
            // Without the directories' locks, entries can vanish at any step.
            for name in unless_removed(names_in(fs, dir, ENTRIES_MAX))?.unwrap_or_default() {
                match unless_removed(fs.names().lookup(dir, &name))? {
                    Some(attr) if Some(id_in(attr.file)?) != skipped => {
                        unlisted.push(tree.add(at, &name, &attr)?)
                    }
                    Some(_) | None => {}
                }
            }
        }
        Ok(tree)
    }

    /// Lists `root` and everything below it.
    pub(super) fn whole(fs: &BackingFs, root: FileId) -> Result<Tree> {
        Tree::list(fs, root, &[String::new()], None)
    }

    fn add(&mut self, parent: usize, name: &[u8], attr: &Attr) -> Result<usize> {
        if let Some(known) = self.by_name.get(&(parent, name.to_vec())) {
            return Ok(*known);
        }
        if self.entries.len() > ENTRIES_MAX {
            return Err(too_many().into());
        }
        let (file, kind) = (id_in(attr.file)?, FileType::from_raw_mode(attr.mode));
        self.by_name.insert((parent, name.to_vec()), self.entries.len());
        self.entries.push(Entry { parent: Some(parent), name: name.to_vec(), file, kind, size: attr.size });
        Ok(self.entries.len() - 1)
    }

    /// The files of one kind, in the order in which they are locked.
    pub(super) fn all(&self, kind: FileType) -> BTreeSet<FileId> {
        self.entries.iter().filter(|entry| entry.kind == kind).map(|entry| entry.file).collect()
    }

    /// The path of an entry, relative to the root.
    pub(super) fn path_bytes(&self, at: usize) -> Vec<u8> {
        let upwards = std::iter::successors(Some(at), |at| self.entries[*at].parent);
        let mut names: Vec<&[u8]> = upwards.map(|at| &self.entries[at].name[..]).collect();
        names.pop();
        names.reverse();
        names.join(&b'/')
    }

    /// The same, for messages.
    pub(super) fn path(&self, at: usize) -> String {
        String::from_utf8_lossy(&self.path_bytes(at)).into_owned()
    }

    pub(super) fn has_entry(&self, dir: usize, name: &[u8]) -> bool {
        self.by_name.contains_key(&(dir, name.to_vec()))
    }
}

fn unless_removed<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::NOENT | Errno::STALE) => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_cannot_leave_its_root() {
        assert_eq!(components("/a//b/").unwrap(), [b"a", b"b"]);
        assert!(components("").unwrap().is_empty());
        for bad in ["a/../b", "..", "./a", "a\0b"] {
            assert_eq!(components(bad).unwrap_err().kind, RefusalKind::Invalid, "{bad:?}");
        }
    }
}
