//! Formats a LUN, and optionally adds it as a volume. One LUN is formatted at a time in the whole cluster: a LUN looks empty until
//! mkfs has nearly ended, so a request that is repeated on another node would format it again.
//!
//! Fencing covers only the LUNs of volumes, so a lost node's mkfs may still write, and no other node takes the format over.

use crate::node::programs;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::{Flow, interruption};
use crate::runner::tasks;
use crate::volumes::lun_use::LunUse;
use crate::{Backend, LOOK_EVERY, Result, Running, volumes};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Remedy, VolumeFormat};
use csv_api_client::text::word;
use csv_cluster::db::{Claim, Command, VolumeState};
use csv_requests::request;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::{Path, PathBuf};

const MOUNT_LIMIT_S: u32 = 150;
const FORMAT_LIMIT_S: u32 = 6 * 3600;

#[derive(Debug, Serialize, Deserialize)]
pub struct Format {
    name: String,
    spec: VolumeFormat,
    /// The preferred owners, if the volume is to be added. A LUN with a label is then not formatted again.
    adds: Option<Vec<String>>,
    /// The volume that is added must be a new one, so a label is treated as any other data.
    #[serde(default)]
    is_new: bool,
    has_claim: bool,
}

pub(crate) fn formatting() -> Claim {
    Claim::activity("formatting")
}

/// The name of the volume on a LUN.
#[must_use]
pub fn label_name(device: &Path) -> Option<String> {
    let lun = csv_lun::Lun::open(device, csv_lun::LunOptions { read_only: true, ..Default::default() });
    Some(csv_lun::read_label(&lun.ok()?).ok()??.name)
}

impl Format {
    /// Fails with 429 while another LUN is being formatted.
    #[must_use]
    pub fn only(name: String, spec: VolumeFormat) -> Format {
        Format { name, spec, adds: None, is_new: false, has_claim: false }
    }

    /// Waits for other formats.
    #[must_use]
    pub fn and_add(name: String, spec: VolumeFormat, preferred: Vec<String>) -> Format {
        Format { name, spec, adds: Some(preferred), is_new: false, has_claim: false }
    }

    /// As [`Format::and_add`], but never adds what is on the LUN.
    #[must_use]
    pub fn new_volume(name: String, spec: VolumeFormat, preferred: Vec<String>) -> Format {
        Format { is_new: true, ..Format::and_add(name, spec, preferred) }
    }

    fn wait(&mut self, task: &Running) -> Result<Flow> {
        task.show("waiting for other volumes to be created".to_owned(), None);
        let mut db = task.node().fresh_db()?;
        while let Some((holder, claim)) =
            task.node().operations(&db).holder(Some(task.id()), |claim| *claim == formatting())
        {
            // The client waits, so that an interrupted command formats nothing later.
            if self.adds.is_none() {
                return Err(Problem::new(
                    ProblemKind::Busy,
                    holder.refusal(claim),
                    "Try again when it has finished.",
                ));
            }
            if tasks::obstacle(&db, holder).is_some() {
                return Err(crate::refusal(holder.refusal(claim)));
            }
            std::thread::sleep(LOOK_EVERY);
            db = task.check_wanted().and_then(|()| task.db())?;
        }
        self.has_claim = true;
        Ok(Flow::Next)
    }

    /// The child's standard output and error. It holds a lock on them, so a later csvd can wait for it and read its reply.
    fn outputs(task: &Running) -> [PathBuf; 2] {
        ["out", "err"].map(|suffix| task.config().run_dir.join(format!("format-{}.{suffix}", task.id())))
    }

    fn run_mkfs(&self, task: &Running, [output, errors]: &[PathBuf; 2]) -> Result<()> {
        let (spec, db) = (&self.spec, task.db()?);
        let switches = [
            ("--xfs-exchange", spec.xfs_exchange),
            ("--keep-data", spec.keep_data),
            ("--clear-keys", spec.clear_keys),
            ("--force", spec.force),
            ("--skip-fence-test", spec.skip_fence_test && !spec.keep_data),
            ("--without-reservations", spec.without_reservations && !spec.keep_data),
            ("--reflink", !spec.keep_data),
        ];
        // The format outlives a restart of csvd, so its deadline must as well.
        let (mut command, csvctl) =
            (csv_sys::scope::Scope::Helper("format").command("timeout"), programs::csvctl(task));
        command.args(["--verbose", "--signal=KILL", &FORMAT_LIMIT_S.to_string()]);
        command.arg(csvctl.get_program()).args(csvctl.get_args());
        command.args([
            "volume",
            "create",
            "--name",
            &self.name,
            "--lun",
            &spec.lun,
            "--cluster-id",
            &db.id.to_string(),
        ]);
        command
            .args(spec.fs.map(|fs| format!("--fs={}", word(fs))))
            .args(switches.iter().filter_map(|(flag, on)| on.then_some(flag)));
        let mut run = move || {
            let (errors, output) = (File::create(errors)?, File::create(output)?);
            flock(&output, FlockOperation::LockExclusive)?;
            command.stdin(std::process::Stdio::null()).stdout(output).stderr(errors).status()
        };
        run()
            .map(drop)
            .map_err(|error| Problem::internal(format!("cannot run csvctl volume create: {error}")))
    }

    fn refuse_used(&self, task: &Running) -> Result<()> {
        let device = Path::new(&self.spec.lun);
        match LunUse::of(task.config(), &*task.node().fresh_db()?, device) {
            None => Ok(()),
            // A copy, or the LUN that a copy replaces, gets a new label and keeps its data.
            Some(LunUse::Volume(_)) if self.spec.keep_data => Ok(()),
            Some(used) => Err(Problem::conflict(used.refusal(device))),
        }
    }

    fn format(&mut self, task: &Running) -> Result<Flow> {
        let outputs = Format::outputs(task);
        task.show(format!("writing to {}", self.spec.lun), None);
        let is_labelled =
            || self.adds.is_some() && !self.is_new && label_name(self.spec.lun.as_ref()).is_some();
        if !task.is_repetition() && !is_labelled() {
            self.refuse_used(task)?;
            self.run_mkfs(task, &outputs)?;
        }
        match read_reply(&outputs) {
            Ok(mut label) => {
                if label["fence_test_passed"] == false && !self.spec.without_reservations {
                    let key = csv_cluster::db::volume::health::fence_test_key(
                        label["volume_id"].as_str().unwrap_or_default(),
                    );
                    task.commit_with([Command::Property { key, value: Some(self.name.clone()) }]);
                    let shown = label["fence_test"].as_str().unwrap_or_default();
                    label["fence_test"] =
                        format!("{shown}; it runs when a second node first uses the LUN").into();
                }
                task.set_result(label);
            }
            Err(_) if is_labelled() => {
                task.note([format!(
                    "{} was not formatted, because it holds a volume; its data is kept",
                    self.spec.lun
                )]);
            }
            Err(problem) => return Err(problem),
        }
        self.has_claim = false;
        Ok(Flow::Next)
    }

    fn add(&mut self, task: &Running) -> Result<Flow> {
        remove_outputs(task);
        let Some(preferred) = self.adds.clone() else { return Ok(Flow::Done) };
        if !task.is_repetition() || !task.node().fresh_db()?.volumes.contains_key(&self.name) {
            task.node().ask(request::AddVolume {
                name: self.name.clone(),
                preferred,
                lun: Some(self.spec.lun.clone().into()),
            })?;
        }
        Ok(Flow::Next)
    }

    fn mount(&mut self, task: &Running) -> Result<Flow> {
        volumes::until(task, &self.name, task, |volume| volume.state == VolumeState::Online)?;
        programs::run(programs::csvctl(task).args(["volume", "wait", &self.name]), &(), MOUNT_LIMIT_S)
            .map(|_| Flow::Next)
    }
}

fn read_reply([output, errors]: &[PathBuf; 2]) -> Result<serde_json::Value> {
    let read = |path: &Path| {
        let file = File::open(path)?;
        flock(&file, FlockOperation::LockShared)?;
        std::io::read_to_string(file)
    };
    let label = read(output).ok().and_then(|text| serde_json::from_str(&text).ok());
    label.ok_or_else(|| match read(errors).unwrap_or_default().trim() {
        "" => Problem {
            next: "The LUN may have lost its contents. Repeat the command.".to_owned(),
            ..interruption()
        },
        said => Problem::conflict(said.trim_start_matches("csvctl: ")).recognizing([
            Remedy::Overwrite,
            Remedy::ClearKeys,
            Remedy::WithoutReservations,
        ]),
    })
}

fn remove_outputs(task: &Running) {
    for path in Format::outputs(task) {
        let _absent = std::fs::remove_file(path);
    }
}

impl Kind for Format {
    const NAME: &'static str = "format";
    const STEPS: &'static [Step<Self>] = &[
        Step::repeatable("wait", Self::wait).pinned().queued(),
        Step::repeatable("format", Self::format).pinned(),
        Step::repeatable("add", Self::add).pinned(),
        Step::repeatable("mount", Self::mount),
    ];

    fn joins(&self) -> bool {
        self.adds.is_some()
    }

    fn title(&self) -> String {
        if self.adds.is_some() {
            format!("Create volume {}", self.name)
        } else {
            format!("Format {} as {}", self.spec.lun, self.name)
        }
    }

    fn claims(&self) -> Vec<Claim> {
        Vec::from_iter(self.has_claim.then(formatting))
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        remove_outputs(task);
        Ok(Flow::Next)
    }
}
