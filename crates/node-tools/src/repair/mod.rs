//! Checking and repairing a volume. Both run on a node with a path to the LUN, as root, and block until they are done.
//!
//! A check writes nothing to the LUN and takes no lock. A repair first takes exclusive use of the LUN (`exclusive`).

mod check;
mod exclusive;
mod fix;
mod identity;
mod impact;
mod inventory;

pub use check::check;
pub use fix::{RepairOptions, repair};
pub use inventory::Change;

use anyhow::{Context, Result};
use csv_cluster::db::{ClusterDb, Volume};
use csv_ondisk::FsKind;
use csv_types::config::{Config, LocalConfig};
use serde::Serialize;
use std::fs::File;
use std::io::{BufRead, BufReader, Seek};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// For `volume offline` to take effect, and for csvfs to close the device after that.
const OFFLINE_LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);
/// Most findings of one kind in a report.
const FINDINGS_MAX: usize = 100;

/// What a check or repair needs from the cluster.
pub trait Cluster {
    /// The database with everything that was committed before this call. Fails without quorum.
    fn fresh_db(&self) -> Result<ClusterDb>;
    /// Sets or removes a property.
    fn set_property(&self, key: String, value: Option<String>) -> Result<()>;
}

/// The volume to work on.
pub struct Target<'a> {
    pub cluster: &'a dyn Cluster,
    /// This node's configuration.
    pub config: &'a LocalConfig,
    pub volume: &'a str,
    /// Its device, if not the one that this node uses.
    pub lun: Option<&'a Path>,
    /// Is called with each step.
    pub progress: &'a dyn Fn(&str),
}

impl std::fmt::Debug for Target<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("volume", &self.volume).finish_non_exhaustive()
    }
}

/// The state of a volume after a check or repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// A complete check found nothing.
    Clean,
    /// An online check, which is not complete, found nothing.
    NoDamageSeen,
    /// It was changed, and a complete check found nothing afterwards.
    Repaired,
    Damaged,
    /// The log has to be replayed before the file system can be judged.
    Unknown,
}

/// A file or directory that a repair has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct ChangedFile {
    pub path: String,
    pub change: Change,
}

/// The outcome of a check or repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Report {
    pub volume: String,
    pub condition: Condition,
    /// What was found or done, for people.
    pub findings: Vec<String>,
    pub label_rewritten: bool,
    pub log_discarded: bool,
    /// `None` if they cannot be determined.
    pub changed_files: Option<Vec<ChangedFile>>,
    /// The VMs whose configuration names a changed file or a missing image. `None` if they cannot be determined.
    pub affected_vms: Option<Vec<String>>,
    pub metadata_backup: Option<PathBuf>,
    /// The file with everything that the tools printed.
    pub transcript: Option<PathBuf>,
    /// What to do next.
    pub next: Option<String>,
}

impl Report {
    fn new(volume: &str, condition: Condition) -> Report {
        Report {
            volume: volume.to_owned(),
            condition,
            findings: Vec::new(),
            label_rewritten: false,
            log_discarded: false,
            changed_files: Some(Vec::new()),
            affected_vms: Some(Vec::new()),
            metadata_backup: None,
            transcript: None,
            next: None,
        }
    }
}

impl Target<'_> {
    fn volume_in<'a>(&self, db: &'a ClusterDb) -> Result<&'a Volume> {
        db.volumes.get(self.volume).with_context(|| format!("there is no volume \"{}\"", self.volume))
    }

    /// The database, once a `volume offline` that is under way has taken effect or [`OFFLINE_LIMIT`] has passed.
    fn settled_db(&self) -> Result<ClusterDb> {
        let deadline = Instant::now() + OFFLINE_LIMIT;
        loop {
            let db = self.cluster.fresh_db()?;
            let volume = self.volume_in(&db)?;
            if volume.want_online || is_offline(volume) || Instant::now() >= deadline {
                return Ok(db);
            }
            (self.progress)("waiting for the volume to go offline");
            std::thread::sleep(POLL);
        }
    }

    /// The device that was named, that is configured, or that csvd has found.
    fn device(&self) -> Result<PathBuf> {
        let found = || {
            let text = std::fs::read_to_string(self.config.run_dir.join("csv.toml")).ok()?;
            Config::parse(&text).ok()?.volume(self.volume)?.lun.clone()
        };
        let named = self.lun.map(Path::to_owned).or_else(|| self.config.luns.get(self.volume).cloned());
        named.or_else(found).with_context(|| {
            format!(
                "{} has not found the LUN of {}; name its device with --lun, or run this on a node with a path to it",
                self.config.node, self.volume
            )
        })
    }
}

fn fs_of(volume: &Volume) -> Result<FsKind> {
    Ok(volume.fs.parse()?)
}

/// No node has the volume mounted, or will be told to mount it.
fn is_offline(volume: &Volume) -> bool {
    !volume.want_online && !volume.state.owned()
}

/// The first lines that the tools have printed.
fn first_lines(mut transcript: &File) -> Result<Vec<String>> {
    transcript.rewind()?;
    let lines = BufReader::new(transcript).split(b'\n').map_while(Result::ok);
    let lines = lines.map(|line| String::from_utf8_lossy(&line).trim().to_owned());
    Ok(lines.filter(|line| !line.is_empty()).take(FINDINGS_MAX).collect())
}
