//! The work on all files of a VM that its snapshots, clones, restores and removal need.

use super::vm_restore::{self, RestoreQuery};
use super::volume::{At, Volume, VolumePath, if_exists, open_beneath};
use super::{Result, Staged, copy};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::Resource;
use csv_types::mount_point;
use csv_vm::attributes::Attributes;
use csv_vm::chain::{self, Chains};
use csv_vm::files::{Location, Locator};
use csv_vm::references::{Bridges, Network, References, retagged};
use csv_vm::vm_copy::{self, Renames};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// Each variant names the type of its reply. `volumes` tells which volumes may be read.
#[derive(Debug, Serialize, Deserialize)]
pub enum VmFilesJob {
    /// [`VmFiles`]. With `mark`, the files get that ID as their owner's.
    Describe { vm: Resource, live_disks: Vec<PathBuf>, mark: Option<Uuid>, volumes: BTreeMap<String, bool> },
    /// [`VmFiles`], with only those that can be read. `mark` is as for `Describe`.
    Reachable { vm: Resource, mark: Option<Uuid>, volumes: BTreeMap<String, bool> },
    /// `BTreeMap<String, Vec<String>>`: the names of the VMs that have each file or backing file that can be read.
    Captured { vms: Vec<Resource>, volumes: BTreeMap<String, bool> },
    /// `()`. Marks files as a template's disks, or removes that mark.
    Protect { files: Vec<PathBuf>, is_on: bool },
    /// `bool`: whether a new VM can have all of these paths. Each comes with whether its directory is to be that VM's own.
    AreFree(Vec<(PathBuf, bool)>),
    /// `()`. Keeps other users from those that everyone could use.
    MakePrivate(Vec<PathBuf>),
    /// `References`: those of a libvirt definition.
    References(PathBuf),
    /// `()`. Removes a directory if it is empty and was created for one VM.
    RemoveDirectory(PathBuf),
    /// `Vec<Attributes>`: those of the directories above a file, nearest first.
    Directories(PathBuf),
    /// `()`. Creates the missing directories above `path` with these attributes.
    CreateDirectories { volume: String, path: String, like: Vec<Attributes> },
    /// `()`. Completes a restored file whose original was in `directories`.
    Adopt { file: PathBuf, directories: Vec<Attributes>, mark: Option<Uuid>, is_backing: bool },
    /// `()`. Gives a stopped libvirt guest's definition a new generation ID.
    NewGeneration(PathBuf),
    /// The `Placement` of each file, by its configured path.
    PlanRestore(Box<RestoreQuery>),
    /// `()`. Writes a libvirt guest's definition with this name and these paths. It gets a new generation ID, and a
    /// clone a new UUID and MAC addresses.
    Definition {
        source: (String, String),
        target: Staged,
        name: Option<String>,
        renames: Renames,
        is_clone: bool,
    },
    /// `()`.
    PinBacking { image: PathBuf, backing: PathBuf },
    /// `bool`: whether the files differ in their size, or in these offsets and lengths. Without those, all is compared.
    Differ { files: [PathBuf; 2], ranges: Option<Vec<(u64, u64)>> },
    /// `bool`: whether its backing file is qcow2. Makes a qcow2 image from outside the cluster name exactly this backing file, or none.
    Relink { image: PathBuf, backing: Option<PathBuf> },
    /// `()`. As `Definition`, for a file that is not published yet.
    Redefine {
        file: PathBuf,
        name: String,
        renames: Renames,
        is_clone: bool,
        network: Network,
        vlans: Bridges,
    },
    /// `Vec<OwnFile>`: the writable disks, the firmware's and the TPM's state, the saved state and the definition.
    /// `more` are further files, unless they are gone.
    Own { vm: Resource, more: Vec<PathBuf>, mark: Uuid, volumes: BTreeMap<String, bool> },
    /// `()`. Deletes those that are still the same files. The mark tells them from later files with the same inode numbers.
    Delete { files: Vec<OwnFile>, mark: Uuid, volumes: BTreeMap<String, bool> },
}

/// What a snapshot of a VM holds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct VmFiles {
    pub files: Renames,
    pub backing: Chains,
    /// The configured paths that lead to a volume that is unavailable.
    pub unavailable: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnFile {
    pub path: PathBuf,
    pub inode: u64,
}

fn unreadable(path: &Path) -> Problem {
    Problem::conflict(format!("{} cannot be read; its volume may be unavailable", path.display()))
}

pub(super) fn run(mount_dir: &Path, job: VmFilesJob) -> Result<Value> {
    let volume = |name: &str| Volume::mounted(&mount_point::of(mount_dir, name));
    Ok(match job {
        VmFilesJob::Describe { vm, live_disks, mark, volumes } => {
            json!(marked(
                describe(&Locator::new(mount_dir, &volumes, &|_| {}), mount_dir, &vm, live_disks)?,
                mark
            ))
        }
        VmFilesJob::Reachable { vm, mark, volumes } => {
            json!(marked(reachable(&Locator::new(mount_dir, &volumes, &|_| {}), mount_dir, &vm), mark))
        }
        VmFilesJob::Captured { vms, volumes } => {
            json!(captured(&Locator::new(mount_dir, &volumes, &|_| {}), mount_dir, &vms))
        }
        VmFilesJob::Protect { files, is_on } => {
            json!(
                files.iter().try_for_each(|file| super::templates::protect(file, is_on).at(file.display()))?
            )
        }
        VmFilesJob::AreFree(files) => json!(super::templates::are_free(&files)?),
        VmFilesJob::MakePrivate(files) => json!(files.iter().try_for_each(|file| make_private(file))?),
        VmFilesJob::References(file) => {
            json!(References::of_definition(&read_definition(&file).at(file.display())?))
        }
        VmFilesJob::RemoveDirectory(path) => {
            json!(super::templates::remove_directory(&path).at(path.display())?)
        }
        VmFilesJob::Directories(file) => json!(Attributes::above(&file).at(file.display())?),
        VmFilesJob::CreateDirectories { volume: name, path, like } => {
            json!(create_directories(&volume(&name)?, &path, &like)?)
        }
        VmFilesJob::Adopt { file, directories, mark, is_backing } => {
            json!(vm_restore::adopt(&file, &directories, mark, is_backing).at(file.display())?)
        }
        VmFilesJob::NewGeneration(file) => json!(new_generation(&file).at(file.display())?),
        VmFilesJob::PlanRestore(query) => json!(vm_restore::plan(mount_dir, &query)?),
        VmFilesJob::Definition { source: (from, source), target, name, renames, is_clone } => {
            let edit = |text: &str| redefined(text, name.as_deref(), &renames, is_clone);
            let (source, path) = (VolumePath::parse(&source)?, VolumePath::parse(&target.temporary)?);
            json!(copy::definition((&volume(&from)?, &source), &volume(&target.volume)?, &path, edit)?)
        }
        VmFilesJob::PinBacking { image, backing } => {
            let failed = |error| {
                Problem::conflict(format!("cannot keep the backing file {}: {error:#}", backing.display()))
            };
            json!(vm_restore::pin_backing(&image, &backing).map_err(failed)?)
        }
        VmFilesJob::Differ { files, ranges } => json!(copy::differ(&files, ranges).at(files[1].display())?),
        VmFilesJob::Relink { image, backing } => {
            let failed = |error| Problem::conflict(format!("cannot use {}: {error:#}", image.display()));
            json!(vm_restore::relink(&image, backing.as_deref()).map_err(failed)?)
        }
        VmFilesJob::Redefine { file, name, renames, is_clone, network, vlans } => {
            json!(copy::rewrite(&file, |text| redefined(
                &retagged(text, &vlans),
                Some(&name),
                &renames,
                is_clone
            )
            .map(|copy| network.applied(&copy, text)))?)
        }
        VmFilesJob::Own { vm, more, mark, volumes } => {
            json!(own(&Locator::new(mount_dir, &volumes, &|_| {}), mount_dir, &vm, more, mark)?)
        }
        VmFilesJob::Delete { files, mark, volumes } => {
            let locator = Locator::new(mount_dir, &volumes, &|_| {});
            json!(files.iter().try_for_each(|file| delete(&locator, file, mark))?)
        }
    })
}

fn make_private(file: &Path) -> Result<()> {
    std::fs::File::open(file).and_then(csv_vm::attributes::make_private).at(file.display())
}

fn redefined(
    text: &str,
    name: Option<&str>,
    renames: &Renames,
    is_clone: bool,
) -> std::result::Result<String, String> {
    match name {
        Some(name) if is_clone => vm_copy::clone_definition(text, name, renames),
        name => vm_copy::relocated_definition(&vm_copy::with_new_generation(text), name, renames),
    }
}

fn read_definition(path: &Path) -> std::io::Result<String> {
    std::io::read_to_string(std::io::Read::take(
        std::fs::File::open(path)?,
        csv_vm::files::DEFINITION_BYTES_MAX,
    ))
}

fn captured(
    locator: &Locator<'_>,
    mount_dir: &Path,
    vms: &[Resource],
) -> BTreeMap<String, std::collections::BTreeSet<String>> {
    let mut users = BTreeMap::<_, std::collections::BTreeSet<_>>::new();
    for vm in vms {
        let VmFiles { files, backing, .. } = reachable(locator, mount_dir, vm);
        for file in files.into_values().chain(backing.into_values().flatten()) {
            users.entry(file).or_default().insert(vm.name.clone());
        }
    }
    users
}

fn marked(own: VmFiles, vm: Option<Uuid>) -> VmFiles {
    for (id, file) in vm.iter().flat_map(|id| own.files.values().map(move |file| (id, file))) {
        // Without the mark, a restore at worst puts the file under another name.
        let _unmarked = vm_restore::mark(file.as_ref(), *id);
    }
    own
}

fn describe(
    locator: &Locator<'_>,
    mount_dir: &Path,
    vm: &Resource,
    live_disks: Vec<PathBuf>,
) -> Result<VmFiles> {
    let refused = |why| Problem::conflict(format!("cannot collect the files of the VM: {why}"));
    let files = vm_copy::state_files(locator, mount_dir, &vm.kind, &vm.properties, live_disks.clone())
        .map_err(|why| {
            let kind = if vm_copy::lacks_files(locator, mount_dir, &vm.kind, &vm.properties) {
                ProblemKind::NotFound
            } else {
                ProblemKind::Conflict
            };
            Problem { kind, ..refused(why) }
        })?;
    let backing = chain::chains(locator, &vm.kind, &vm.properties, &files, &live_disks).map_err(refused)?;
    Ok(VmFiles { files, backing, unavailable: Vec::new() })
}

fn reachable(locator: &Locator<'_>, mount_dir: &Path, vm: &Resource) -> VmFiles {
    let ((files, unavailable), mut backing) =
        (vm_copy::reachable_files(locator, mount_dir, &vm.kind, &vm.properties), Chains::new());
    for file in files.clone() {
        backing.extend(
            chain::chains(locator, &vm.kind, &vm.properties, &[file].into(), &[]).unwrap_or_default(),
        );
    }
    VmFiles { files, backing, unavailable }
}

fn create_directories(volume: &Volume, path: &str, like: &[Attributes]) -> Result<()> {
    for (end, _) in path.match_indices('/') {
        let directory = VolumePath::parse(&path[..end])?;
        let own = like.get(path[end..].matches('/').count() - 1);
        if let (true, Some(own)) = (volume.create_directory(&directory)?, own) {
            let (parent, name) = volume.parent(&directory)?;
            open_beneath(&parent, name, OFlags::DIRECTORY)
                .and_then(|created| own.apply(&created))
                .at(&directory)?;
        }
    }
    Ok(())
}

/// The new ID has the length of the old one, so the file is valid at every moment.
fn new_generation(definition: &Path) -> std::io::Result<()> {
    let text = std::fs::read_to_string(definition)?;
    let (edited, file) =
        (vm_copy::with_new_generation(&text), std::fs::File::options().write(true).open(definition)?);
    if edited != text {
        file.write_all_at(edited.as_bytes(), 0)?;
        file.set_len(edited.len() as u64)?;
    }
    file.sync_all()
}

fn own(
    locator: &Locator<'_>,
    mount_dir: &Path,
    vm: &Resource,
    more: Vec<PathBuf>,
    mark: Uuid,
) -> Result<Vec<OwnFile>> {
    let files = vm_copy::existing_files(locator, mount_dir, &vm.kind, &vm.properties)
        .map_err(|path| unreadable(&path))?;
    let saved = vm_copy::saved_files(&vm.name, &vm.kind, &vm.properties).into_iter().chain(more);
    let saved = saved.filter_map(|path| {
        if let Location::OnVolume(real) = locator.locate(&path) { Some(real) } else { None }
    });
    let examine = |path: PathBuf| {
        vm_restore::mark(&path, mark).at(path.display())?;
        let file = path.metadata().at(path.display())?;
        Ok(OwnFile { path, inode: file.ino() })
    };
    files.into_values().map(PathBuf::from).chain(saved).map(examine).collect()
}

fn delete(locator: &Locator<'_>, OwnFile { path, inode }: &OwnFile, vm: Uuid) -> Result<()> {
    let directory = path.with_file_name("");
    match locator.locate(&directory) {
        Location::Missing => return Ok(()),
        Location::Unknown | Location::Local(_) => return Err(unreadable(path)),
        Location::OnVolume(_) => {}
    }
    let found = if_exists(path.symlink_metadata()).at(path.display())?;
    if found.is_some_and(|file| file.ino() == *inode) && vm_restore::is_marked(path, vm) {
        if_exists(std::fs::remove_file(path)).at(path.display())?;
    }
    std::fs::File::open(&directory).and_then(|directory| directory.sync_all()).at(path.display())?;
    super::templates::remove_directory(&directory).at(directory.display())
}
