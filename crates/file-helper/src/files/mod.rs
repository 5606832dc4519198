//! File access for the API (docs/files.md). csvd must never wait for a volume that it serves, so it starts `csvctl file-helper`
//! for each [`Job`].
//!
//! Standard input is the job as one line of JSON, followed by the data of an upload. Standard output is a `Result` as one line of
//! JSON, followed by the data of a download. Lines of progress may come before it: a percentage or `-`, and optionally a step.

mod copy;
mod delete;
mod families;
mod images;
mod list;
mod old_paths;
mod open;
mod probe;
mod staging;
mod templates;
#[cfg(test)]
mod tests;
mod uploads;
mod usage;
mod uses;
mod vm_disks;
mod vm_files;
mod vm_restore;
mod volume;

pub(crate) use copy::{Version, next_data};
pub use csv_requests::open_files::{NodeOpenFiles, OpenFiles};
pub use families::FamilyJob;
pub use images::ImageJob;
pub use old_paths::OldPaths;
pub use staging::{Staged, StagingStep};
pub use templates::as_own_directory;
pub use usage::{EarlierSnapshot, Intent, Known, Recorded, Subject, Usage, User};
pub use vm_disks::{DiskJob, DiskStep, Estimate};
pub use vm_files::{OwnFile, VmFiles, VmFilesJob};
pub use vm_restore::{Placement, RestoreQuery};
pub use volume::VolumePath;

use csv_api_client::model::ProblemKind;
use csv_api_client::model::{DirectoryQuery, NewUpload, Problem};
use csv_api_client::range::ByteRange;
use csv_types::mount_point;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use volume::Volume;

type Result<T> = std::result::Result<T, Problem>;

/// The size of each read and write on the volume, which has no page cache to merge small ones.
const IO_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub mount_dir: PathBuf,
    pub volume: String,
    pub operation: Operation,
}

/// Each variant names the type of its reply.
#[derive(Debug, Serialize, Deserialize)]
pub enum Operation {
    /// `Directory`, without holders and resources. `public_only` refuses a directory that not every user may read.
    List { query: DirectoryQuery, public_only: bool },
    /// [`NodeOpenFiles`]. `node` is the name of this node.
    OpenFiles { node: String },
    /// `bool`: whether it was created.
    CreateDirectory { path: String },
    /// `bool`: whether it existed.
    Delete { path: String, known: Known },
    /// [`Usage`].
    Users { subject: Subject, intent: Intent, known: Known },
    /// [`crate::proxmox::Guests`].
    ProxmoxGuests,
    /// `Vec<String>`: the paths for a snapshot of these guests. `writes` first copies their configurations there.
    ProxmoxReplica { guests: Vec<u32>, writes: bool },
    /// As its [`StagingStep`] says.
    Staging(Staged, StagingStep),
    /// As its variant says.
    Image(ImageJob),
    /// As its variant says.
    Vm(Box<VmFilesJob>),
    /// `u64`: the size of the file. Its bytes in `range`, or all, follow.
    Download { path: String, range: Option<ByteRange> },
    /// As its variant says.
    Backup(Box<crate::backup::BackupJob>),
    /// As its variant says.
    Replication(Box<crate::replication::LinkJob>),
    /// As its variant says.
    Family(FamilyJob),
    /// `Vec<Upload>`.
    ListUploads,
    /// `Upload`.
    StartUpload(NewUpload),
    /// `Upload`.
    WriteUpload { id: String, offset_bytes: u64 },
    /// `bool`: whether it existed.
    DiscardUpload { id: String },
    /// `()`. `with_progress` first prints a line for each percent.
    Copy {
        source_volume: String,
        source: String,
        path: String,
        #[serde(default)]
        with_progress: bool,
    },
    /// `Vec<String>`: why the old paths of the volume cannot be dropped.
    CheckOldPaths(OldPaths),
    /// As its [`DiskStep`] says.
    VmDisks(Box<DiskJob>),
    /// `Vec<Option<String>>`: what each device holds, unless it is blank.
    ProbeLuns(Vec<PathBuf>),
    /// `Option<bool>`: whether the path is a directory, unless it does not exist.
    ProbePath(PathBuf),
}

impl Operation {
    /// Whether it is known to change nothing that users see.
    #[must_use]
    pub fn is_query(&self) -> bool {
        use crate::backup::BackupJob;
        use DiskStep::{Check, IsSaved, List, Plan};
        matches!(
            self,
            Operation::List { .. }
                | Operation::OpenFiles { .. }
                | Operation::Users { .. }
                | Operation::ProxmoxGuests
                | Operation::Family(_)
                | Operation::ListUploads
                | Operation::CheckOldPaths(_)
                | Operation::ProbeLuns(_)
                | Operation::ProbePath(_)
                | Operation::Image(ImageJob::Sizes(_))
        ) || matches!(self, Operation::VmDisks(job) if matches!(job.step, List | IsSaved | Check { .. } | Plan { .. }))
            || matches!(self, Operation::Vm(job) if matches!(**job, VmFilesJob::PlanRestore(_) | VmFilesJob::Captured { .. }))
            || matches!(self, Operation::Backup(job) if matches!(**job, BackupJob::List { .. } | BackupJob::ListOthers { .. } | BackupJob::Measure { .. }))
    }
}

/// Runs the job on standard input.
pub fn serve() -> anyhow::Result<()> {
    let (mut input, mut line) = (io::stdin().lock(), String::new());
    // `Stdout` would search a download for line ends.
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    // With larger pipes the network keeps working during a read or write on the volume.
    for pipe in [input.as_fd(), output.as_fd()] {
        let _only_slower = nix::fcntl::fcntl(pipe, nix::fcntl::F_SETPIPE_SZ(IO_BYTES.try_into()?));
    }
    input.read_line(&mut line)?;
    let job = serde_json::from_str(&line).map_err(|error| {
        Problem::new(
            ProblemKind::Conflict,
            format!("csvd and csvctl on this node are different versions: {error}"),
            "Finish the upgrade of this node, or use another node.",
        )
    });
    match job.and_then(|job| run(job, input)) {
        Ok(Reply::Json(value)) => write_line(&mut output, Ok(value)),
        Ok(Reply::Content(file, range)) => {
            let (size, mut file) = (file.limit(), file.into_inner());
            let range = range.map_or(0..size, |range| range.within(size));
            file.seek(io::SeekFrom::Start(range.start))?;
            write_line(&mut output, Ok(size.into()))?;
            // The last byte is held back, so that no client takes a mixture of two versions for complete.
            let (version, len) = (Version::of(&file)?, range.end - range.start);
            let mut last = Vec::new();
            copy((&file).take(len.saturating_sub(1)), &output)?;
            (&file).take(len.min(1)).read_to_end(&mut last)?;
            version.check(&file)?;
            Ok(output.write_all(&last)?)
        }
        Err(problem) => write_line(&mut output, Err(problem)),
    }
}

enum Reply {
    Json(serde_json::Value),
    Content(io::Take<File>, Option<ByteRange>),
}

fn json(value: impl Serialize) -> Result<Reply> {
    serde_json::to_value(value).map(Reply::Json).map_err(Problem::internal)
}

fn run(Job { mount_dir, volume: name, operation }: Job, data: impl Read) -> Result<Reply> {
    let volume = || Volume::mounted(&mount_point::of(&mount_dir, &name));
    match operation {
        Operation::List { query, public_only } => json(list::directory(&volume()?, &query, public_only)?),
        Operation::OpenFiles { node } => json(open::scan(&mount_dir, &name, &node)?),
        Operation::CreateDirectory { path } => json(volume()?.create_directory(&VolumePath::parse(&path)?)?),
        Operation::Delete { path, known } => {
            json(delete::unless_used(&volume()?, &VolumePath::parse(&path)?, &known, &mount_dir)?)
        }
        Operation::Download { path, range } => {
            Ok(Reply::Content(volume()?.content(&VolumePath::parse(&path)?)?, range))
        }
        Operation::Backup(job) => crate::backup::run(&mount_dir, *job).map(Reply::Json),
        Operation::Replication(job) => job.run().map(Reply::Json),
        Operation::Family(job) => families::run(job)
            .map(Reply::Json)
            .map_err(|error| Problem::conflict(format!("cannot find the files that share blocks: {error}"))),
        Operation::ListUploads => json(uploads::list(&volume()?)?),
        Operation::StartUpload(new) => json(uploads::start(&volume()?, new)?),
        Operation::WriteUpload { id, offset_bytes } => {
            json(uploads::write(&volume()?, &id, offset_bytes, data)?)
        }
        Operation::DiscardUpload { id } => json(uploads::discard(&volume()?, &id)?),
        Operation::Copy { source_volume, source, path, with_progress } => {
            let report = |percent| if with_progress { writeln!(io::stdout(), "{percent}") } else { Ok(()) };
            let from = Volume::mounted(&mount_point::of(&mount_dir, &source_volume))?;
            json(copy::file(
                (&from, &VolumePath::parse(&source)?),
                &volume()?,
                &VolumePath::parse(&path)?,
                report,
            )?)
        }
        Operation::VmDisks(job) => {
            let done = vm_disks::run(&mount_dir, &job, &mut |percent| writeln!(io::stdout(), "{percent}"));
            done.map(Reply::Json).map_err(|error| Problem::conflict(format!("{error:#}")))
        }
        Operation::CheckOldPaths(old) => json(old.obstacles(&mount_dir, &name)),
        Operation::Users { subject, intent, known } => {
            json(usage::users_of(&mount_dir, &known, &subject, intent))
        }
        Operation::ProxmoxGuests => json(crate::proxmox::guests(&mount_dir).map_err(Problem::conflict)?),
        Operation::ProxmoxReplica { guests, writes } => {
            json(crate::proxmox::replica::paths(&mount_dir, &guests, writes).map_err(Problem::conflict)?)
        }
        Operation::ProbeLuns(devices) => {
            json(Vec::from_iter(devices.iter().map(|device| probe::lun(device))))
        }
        Operation::ProbePath(path) => json(probe::is_directory(&path)?),
        Operation::Staging(file, step) => staging::run(&volume()?, &file, step).map(Reply::Json),
        Operation::Image(job) => images::run(&mount_dir, job).map(Reply::Json),
        Operation::Vm(job) => vm_files::run(&mount_dir, *job).map(Reply::Json),
    }
}

fn write_line(output: &mut File, reply: Result<serde_json::Value>) -> anyhow::Result<()> {
    Ok(writeln!(output, "{}", serde_json::to_string(&reply)?)?)
}

/// `io::copy` would use splice(2), which reads through the page cache in small requests.
fn copy(from: impl Read, mut to: &File) -> io::Result<()> {
    let mut from = BufReader::with_capacity(IO_BYTES, from);
    while !from.fill_buf()?.is_empty() {
        to.write_all(from.buffer())?;
        from.consume(IO_BYTES);
    }
    Ok(())
}
