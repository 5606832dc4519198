//! Creates one file: an empty image, an imported image, or the clone of a file or directory.

use crate::snapshots::store::Store;

use super::staged;
use crate::node::paths;
use crate::node::worker::{COPY_LIMIT_S, follow_helper};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::{Backend, Result, Running};
use csv_api_client::model::{DiskImport, ImageFormat, Remedy};
use csv_cluster::db::{Access, Claim, ClusterDb};
use csv_file_helper::files::{ImageJob, Operation, Staged};
use csv_types::snapshot::DIRECTORY;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Contents {
    Empty { bytes: u64, sparse: bool },
    Import { source: String, format: Option<ImageFormat>, sparse: bool },
    Clone { source: String },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NewFile {
    /// As the user has typed it.
    target: String,
    contents: Contents,
    /// Each a volume and a path on it.
    from: Option<(String, String)>,
    to: (String, String),
    file: Option<Staged>,
    /// A clone beside the source, which fixes the instant of a copy to another volume.
    #[serde(default)]
    frozen: Option<Staged>,
    result: serde_json::Value,
}

impl NewFile {
    pub fn new(node: &dyn Backend, db: &ClusterDb, target: String, contents: Contents) -> Result<NewFile> {
        let from = match &contents {
            Contents::Empty { .. } => None,
            Contents::Import { source, .. } | Contents::Clone { source } => {
                Some(paths::locate_file(node, db, source)?)
            }
        };
        if let (Contents::Import { source, .. }, Some((_, ""))) =
            (&contents, from.as_ref().map(|(volume, path)| (volume, path.as_str())))
        {
            return Err(csv_api_client::model::Problem::invalid(format!(
                "{source:?} is a volume; give the path of a file on it"
            )));
        }
        let to = paths::locate_new(node, db, &target)?;
        Ok(NewFile { target, contents, from, to, file: None, frozen: None, result: serde_json::Value::Null })
    }

    fn check(&mut self, task: &Running) -> Result<Flow> {
        let db = task.db()?;
        let can_change = |(volume, path): &(String, String)| {
            let is_xfs = db.volumes.get(volume).is_some_and(|volume| volume.fs == "xfs");
            is_xfs
                && *volume != self.to.0
                && !path.is_empty()
                && !std::path::Path::new(path).starts_with(DIRECTORY)
        };
        let source =
            self.from.clone().filter(can_change).filter(|_| matches!(self.contents, Contents::Clone { .. }));
        self.frozen = source.map(|source| Staged::new(source, task.id(), 1));
        staged::check(task, self.file.insert(Staged::new(self.to.clone(), task.id(), 0))).map(|()| Flow::Next)
    }

    fn fill(&mut self, task: &Running) -> Result<Flow> {
        let (Some(file), (volume, source)) = (&mut self.file, self.from.clone().unwrap_or_default()) else {
            return Ok(Flow::Goto("check"));
        };
        let path = staged::temporary_path(task, file);
        let run = |job| {
            let show = |step: &str, percent| task.show(step.to_owned(), percent);
            let done =
                follow_helper::<Option<DiskImport>>(task, "", Operation::Image(job), COPY_LIMIT_S, &show);
            done.map_err(|problem| staged::explain(file, problem))
        };
        self.result = match self.contents.clone() {
            Contents::Empty { bytes, sparse } => json!(run(ImageJob::Create { path, bytes, sparse })?),
            Contents::Import { format, sparse, .. } => {
                let job = ImageJob::Import {
                    source: paths::absolute(task, &volume, &source),
                    target: path,
                    format,
                    sparse,
                };
                let target = paths::absolute(task, &file.volume, &file.path).display().to_string();
                let remedies = ImageFormat::ALL
                    .map(Some)
                    .into_iter()
                    .chain([None])
                    .map(|format| Remedy::ChooseFormat { format });
                json!(
                    run(job)
                        .map_err(|problem| problem.recognizing(remedies))?
                        .map(|imported| DiskImport { target, ..imported })
                )
            }
            Contents::Clone { source: typed } => {
                // Without room for the clone, the copy fails if the source is written meanwhile.
                let frozen = self.frozen.as_ref().filter(|frozen| {
                    Store { node: task, volume: &volume }
                        .share(&source, &frozen.temporary, &task.report())
                        .is_ok()
                });
                let copied = staged::fill_from(
                    task,
                    (&volume, frozen.map_or(&source, |frozen| &frozen.temporary)),
                    file,
                );
                let is_shared = copied.map_err(|problem| {
                    self.frozen.iter().fold(problem, |problem, frozen| staged::explain(frozen, problem))
                })?;
                staged::adopt(task, file, staged::directories(task, (&volume, &source))?, None, false)?;
                self.frozen.iter().try_for_each(|frozen| staged::discard(task, frozen))?;
                let note =
                    "the file was copied, because only files of one volume with snapshots can share blocks";
                task.note((!is_shared).then(|| note.to_owned()));
                json!({ "source": typed, "target": self.target, "shared": is_shared })
            }
        };
        staged::seal(task, file).map(|()| Flow::Next)
    }

    fn publish(&mut self, task: &Running) -> Result<Flow> {
        if let Some(Err(refused)) =
            self.file.as_ref().map(|file| staged::try_publish(task, file)).transpose()?
        {
            return Ok(Flow::Undo(refused));
        }
        if !self.result.is_null() {
            task.set_result(&self.result);
        }
        Ok(Flow::Next)
    }
}

impl Kind for NewFile {
    const NAME: &'static str = "new-file";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("check", Self::check),
        Step::undoable("fill", Self::fill),
        Step::required("publish", Self::publish),
    ];

    fn title(&self) -> String {
        match &self.contents {
            Contents::Empty { .. } => format!("Create {}", self.target),
            Contents::Import { source, .. } => format!("Import {source} to {}", self.target),
            Contents::Clone { source } => format!("Clone {source} to {}", self.target),
        }
    }

    fn claims(&self) -> Vec<Claim> {
        let read = self.from.iter().map(|(volume, path)| Claim::path(volume, path, Access::Read));
        read.chain([Claim::path(&self.to.0, &self.to.1, Access::Create)]).collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.file
            .iter()
            .chain(&self.frozen)
            .try_for_each(|file| staged::discard(task, file))
            .map(|()| Flow::Next)
    }
}
