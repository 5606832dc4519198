//! A new file is built under a name that belongs to its operation, and gets its real name with one rename. So an undo knows what to
//! remove, and a driver that was replaced finds nothing to rename. Each step may be repeated.

use super::Result;
use super::volume::{At, Volume, VolumePath, entry_metadata, if_exists, path_of};
use crate::import::partial_name;
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use rustix::fs::RenameFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    pub volume: String,
    /// The real path, relative to the root of the volume.
    pub path: String,
    /// The temporary path, in the same directory.
    pub temporary: String,
    /// Set when the file is complete.
    pub inode: Option<u64>,
    /// An existing file at `path` is replaced.
    pub replaces: bool,
}

impl Staged {
    /// `number` tells the files of one operation apart.
    #[must_use]
    pub fn new((volume, path): (String, String), operation: &str, number: usize) -> Staged {
        // The format of a new image follows from its name.
        let suffix = if path.ends_with(".qcow2") { ".qcow2" } else { "" };
        let directory = &path[..path.rfind('/').map_or(0, |at| at + 1)];
        let temporary = format!("{directory}.csv-task-{operation}-{number}{suffix}");
        Staged { volume, path, temporary, inode: None, replaces: false }
    }
}

/// Each variant names the type of its reply.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum StagingStep {
    /// `()`. Checks that the directory exists, and that the name is free unless it is to be replaced.
    Check,
    /// `u64`: the inode of the complete file. Checks the name again.
    Seal,
    /// `Result<()>`, whose error means that another program has taken the name or removed the file.
    Publish,
    /// `()`. Removes the temporary file.
    Discard,
}

pub(super) fn run(volume: &Volume, file: &Staged, step: StagingStep) -> Result<Value> {
    let (path, temporary) = (VolumePath::parse(&file.path)?, VolumePath::parse(&file.temporary)?);
    let ((parent, name), own) = match (volume.parent(&path), step) {
        (Err(problem), StagingStep::Discard)
            if matches!(problem.kind, ProblemKind::NotFound | ProblemKind::Invalid) =>
        {
            return Ok(Value::Null);
        }
        (parent, _) => (parent?, temporary.split().map_or("", |(_, name)| name)),
    };
    let inode =
        |name: &str| entry_metadata(&parent, name).map(|found| found.map(|found| found.ino())).at(&path);
    let lost =
        || Problem::conflict(format!("the new file for {path} was deleted or replaced by another program"));
    match step {
        StagingStep::Check | StagingStep::Seal if !file.replaces && inode(name)?.is_some() => {
            return Err(Errno::EXIST).at(&path);
        }
        StagingStep::Check => return Ok(Value::Null),
        StagingStep::Seal => return Ok(json!(inode(own)?.ok_or_else(lost)?)),
        StagingStep::Publish if inode(name)? == file.inode => {}
        StagingStep::Publish if inode(own)? != file.inode => return Ok(json!(Err::<(), _>(lost()))),
        StagingStep::Publish if !file.replaces && inode(name)?.is_some() => {
            return Ok(json!(Err::<(), _>(Errno::EXIST).at(&path)));
        }
        StagingStep::Publish => {
            let flags = if file.replaces { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
            rustix::fs::renameat_with(&parent, own, &parent, name, flags).at(&path)?;
        }
        StagingStep::Discard => {
            for name in [partial_name(own), own.to_owned()] {
                let Some(found) = entry_metadata(&parent, &name).at(&path)? else { continue };
                let remove = if found.is_dir() { std::fs::remove_dir_all } else { std::fs::remove_file };
                if_exists(remove(path_of(&parent).join(name))).at(&path)?;
            }
        }
    }
    parent.sync_all().at(&path)?;
    Ok(if matches!(step, StagingStep::Publish) { json!(Ok::<(), Problem>(())) } else { Value::Null })
}

#[cfg(test)]
mod tests {
    use super::StagingStep::{Check, Discard, Publish, Seal};
    use super::*;
    use std::fs;

    fn staged() -> (tempfile::TempDir, Volume, Staged) {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume { root: fs::File::open(dir.path()).unwrap(), mount_point: dir.path().to_owned() };
        let mut file = Staged::new(("V".into(), "a.img".into()), "id", 0);
        run(&volume, &file, Check).unwrap();
        fs::write(dir.path().join(&file.temporary), "new").unwrap();
        file.inode = run(&volume, &file, Seal).unwrap().as_u64();
        (dir, volume, file)
    }

    #[test]
    fn a_published_file_survives_every_repetition() {
        let (dir, volume, file) = staged();
        for step in [Publish, Publish, Discard] {
            run(&volume, &file, step).unwrap();
        }
        assert_eq!(fs::read(dir.path().join("a.img")).unwrap(), b"new");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_foreign_file_is_neither_replaced_nor_taken_for_the_result() {
        let (dir, volume, file) = staged();
        fs::write(dir.path().join("a.img"), "other").unwrap();
        assert!(run(&volume, &file, Publish).unwrap()["Err"].to_string().contains("already exists"));
        run(&volume, &file, Discard).unwrap();
        assert!(run(&volume, &Staged { replaces: true, ..file }, Publish).unwrap()["Err"].is_object());
        assert_eq!(fs::read(dir.path().join("a.img")).unwrap(), b"other");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
