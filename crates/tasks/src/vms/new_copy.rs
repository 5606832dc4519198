//! Where the files of a VM go that is made from another: a clone, a template, a deployed VM, a restored copy or the copy of a test.

use crate::node::names;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::volumes::staged;
use crate::{Result, Running};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::{Operation, Staged, VmFilesJob, as_own_directory};
use csv_vm::attributes::Attributes;
use csv_vm::vm_copy::clone_path;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

/// How many earlier VMs of one name can have left their files.
const NAMESAKES_MAX: usize = 100;

/// A file of the original.
#[derive(Debug)]
pub(crate) struct Original {
    pub(crate) path: String,
    /// Those of its directory.
    pub(crate) directory: Option<Attributes>,
}

/// The path of a new file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: String,
    /// The directory goes away with the VM.
    pub(super) has_own_directory: bool,
}

impl Original {
    /// The parent and the name of its directory, if that was created for its VM. The file is named after it, also after a rename.
    fn own_directory(&self) -> Option<(&str, &str)> {
        let (directory, file) = self.path.rsplit_once('/')?;
        let (parent, name) = directory.rsplit_once('/')?;
        let is_marked = self.directory.as_ref().is_some_and(|own| as_own_directory(own.clone()) == *own);
        let is_named = file.strip_prefix(name).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric));
        (is_marked && is_named).then_some((parent, name))
    }
}

/// The places if all files are named after `stem`.
fn places(files: &[Original], (vm, stem): (&str, &str), parent: Option<&str>) -> Vec<Place> {
    let mut all = Vec::<Place>::new();
    for file in files {
        let own = file.own_directory();
        let mut path = clone_path(&file.path, own.map_or(vm, |(_, name)| name), stem);
        let parent = parent.or(own.map(|(parent, _)| parent));
        if let Some((parent, (_, name))) = parent.zip(path.rsplit_once('/')) {
            path = format!("{parent}/{stem}/{name}");
        }
        // Files of several directories may have one name.
        while all.iter().any(|other| other.path == path) {
            path = clone_path(&path, stem, &format!("{stem}-{}", all.len()));
        }
        all.push(Place { path, has_own_directory: parent.is_some() });
    }
    all
}

/// Chooses free places for the files of the VM `name`, in the order of `files`, which are those of the VM `original`.
///
/// It gets its own directory in `parent`, or beside the original's own. Otherwise each file is next to its original.
pub(crate) fn choose(
    task: &Running,
    db: &ClusterDb,
    files: &[Original],
    (original, name): (&str, &str),
    parent: Option<&str>,
) -> Result<Vec<Place>> {
    // Another VM may have lost its file, and be about to get it back.
    let is_configured = |place: &Place| {
        names::machines(db).flat_map(|vm| vm.properties.values()).any(|value| value.contains(&place.path))
    };
    for number in 1..=NAMESAKES_MAX {
        let stem = if number == 1 { name.to_owned() } else { format!("{name}-{number}") };
        let all = places(files, (original, &stem), parent);
        let asked = all.iter().map(|place| (place.path.clone().into(), place.has_own_directory)).collect();
        if !all.iter().any(is_configured) && helper(task, VmFilesJob::AreFree(asked))? {
            return Ok(all);
        }
    }
    Err(Problem::new(
        ProblemKind::Conflict,
        format!(
            "no path is free for the files of {name}, because those of {NAMESAKES_MAX} VMs with that name exist"
        ),
        "Choose another name, or delete those that no VM uses.",
    ))
}

/// Keeps other users from the new files, whatever the original has allowed.
pub(crate) fn make_private<'a>(task: &Running, files: impl Iterator<Item = &'a Staged>) -> Result<()> {
    helper(task, VmFilesJob::MakePrivate(files.map(|file| staged::temporary_path(task, file)).collect()))
}

/// Removes the temporary files, and the directories that were created for them.
pub(crate) fn discard<'a>(task: &Running, files: impl Iterator<Item = &'a Staged>) -> Result<()> {
    let mut directories = BTreeSet::new();
    for file in files {
        staged::discard(task, file)?;
        directories.insert(staged::temporary_path(task, file).with_file_name(""));
    }
    directories.into_iter().try_for_each(|directory| helper(task, VmFilesJob::RemoveDirectory(directory)))
}

pub(crate) fn helper<T: DeserializeOwned>(task: &Running, job: VmFilesJob) -> Result<T> {
    in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_its_own_directory_if_the_original_has_one() {
        let placed = |files: &[(&str, bool)], parent| {
            let original = |(path, is_marked): &(&str, bool)| Original {
                path: (*path).to_owned(),
                directory: Some(if *is_marked {
                    as_own_directory(Attributes::default())
                } else {
                    Attributes::default()
                }),
            };
            let all = places(&Vec::from_iter(files.iter().map(original)), ("web", "new"), parent);
            Vec::from_iter(all.into_iter().map(|place| place.path)).join(" ")
        };
        assert_eq!(
            placed(&[("/V/web.img", false), ("/V/web/web.img", false)], None),
            "/V/new.img /V/web/new.img"
        );
        assert_eq!(
            placed(&[("/V/old/old.img", true), ("/V/vms/web.img", true)], None),
            "/V/new/new.img /V/vms/new.img"
        );
        assert_eq!(
            placed(&[("/V/web.img", false), ("/W/web.img", false), ("/V/data", false)], Some("/X")),
            "/X/new/new.img /X/new/new-1.img /X/new/new-data"
        );
    }
}
