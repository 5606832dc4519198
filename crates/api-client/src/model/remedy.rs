//! What a user can do about a problem, as data. The API's texts name a remedy in the API's terms, and each client replaces these
//! words with its own: csvctl with an option or a command, the console with a control.

use super::ImageFormat;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Something that the user can do. Those without a VM or a snapshot change a field of the request, which is then repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum Remedy {
    /// Go ahead although guests or services are running.
    DespiteGuests,
    /// Remove a volume that is in use.
    ForceRemoval,
    /// Overwrite a LUN that has data.
    Overwrite,
    /// Remove another cluster's reservation keys.
    ClearKeys,
    /// Accept a LUN without persistent reservations.
    WithoutReservations,
    /// Fail over without the consent of the other site.
    ForceFailover,
    AcceptLoss,
    Trust,
    /// Use a backup directory whose earlier backups are missing.
    Initialize,
    /// Keep the files that are newer than the snapshot.
    Merge,
    /// Replace a computer account in Active Directory.
    ReplaceAccount,
    /// Finish a purge without the volumes, directories and sites that cannot be reached.
    SkipUnreachable,
    /// Restore a backup as another VM.
    NewName,
    ChooseVolume,
    ChooseReplica,
    OmitReplica,
    /// Name the other site's host for a failback.
    ChooseHost,
    /// Name the copy to compare a snapshot with.
    ChooseCopy,
    ChooseSchedule {
        schedule: String,
    },
    /// State the format of an image: this one, or whichever is right.
    ChooseFormat {
        format: Option<ImageFormat>,
    },
    StartVm {
        vm: String,
    },
    StopVm {
        vm: String,
    },
    RenameVm {
        vm: String,
    },
    RemoveVm {
        vm: String,
    },
    DiscardSaved {
        vm: String,
    },
    Deploy {
        template: String,
    },
    /// Convert a VM to a template, or a template to a VM.
    Convert {
        vm: String,
        to_template: bool,
    },
    CloneSnapshot {
        vm: String,
        snapshot: String,
    },
    /// Restore `vm` from the snapshot, and then `paths`. Without either, restore all its files.
    Restore {
        snapshot: String,
        vm: Option<String>,
        paths: Vec<String>,
    },
    ReleaseSnapshot {
        snapshot: String,
    },
    FollowTask {
        id: String,
    },
    /// A remedy of a later release.
    #[serde(other)]
    Unknown,
}

/// A remedy, and where the texts mention it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Advice {
    #[serde(flatten)]
    pub remedy: Remedy,
    /// The imperative clause that stands for it in the texts. A client that knows the action replaces it with its own words.
    pub text: String,
}

impl Remedy {
    /// The API's words and csvctl's. The API's end in a name between backticks, so that none occurs by chance or within another.
    fn words(&self) -> (String, String) {
        let switch = |field: &str| (format!("set `{field}`"), format!("add --{}", field.replace('_', "-")));
        let field = |field: &str, option: &str| (format!("set `{field}`"), format!("add {option}"));
        let command = |words: String, command: String| (words, format!("run `csvctl {command}`"));
        match self {
            Self::DespiteGuests
            | Self::ForceRemoval
            | Self::Overwrite
            | Self::ForceFailover
            | Self::SkipUnreachable => switch("force"),
            Self::ClearKeys => switch("clear_keys"),
            Self::WithoutReservations => switch("without_reservations"),
            Self::AcceptLoss => switch("accept_loss"),
            Self::Trust => switch("trust"),
            Self::Initialize => switch("initialize"),
            Self::Merge => switch("merge"),
            Self::ReplaceAccount => switch("replace"),
            Self::NewName => field("name", "--as NAME"),
            Self::ChooseVolume => field("volume", "--volume VOLUME"),
            Self::ChooseReplica => field("snapshot", "--snapshot NAME"),
            Self::OmitReplica => ("omit `snapshot`".to_owned(), "omit --snapshot".to_owned()),
            Self::ChooseHost => field("to", "--to HOST"),
            Self::ChooseCopy => field("to", "--to [HOST:]VOLUME"),
            Self::ChooseSchedule { schedule } => {
                (format!("use the schedule `{schedule}`"), format!("add --schedule {schedule}"))
            }
            Self::ChooseFormat { format: None } => field("format", "--format FORMAT"),
            Self::ChooseFormat { format: Some(format) } => {
                (format!("use the format `{format}`"), format!("use --format {format}"))
            }
            Self::StartVm { vm } => command(format!("start the VM `{vm}`"), format!("vm start {vm}")),
            Self::StopVm { vm } => command(format!("stop the VM `{vm}`"), format!("vm stop {vm}")),
            Self::RenameVm { vm } => command(format!("rename the VM `{vm}`"), format!("vm rename {vm} NAME")),
            Self::RemoveVm { vm } => {
                command(format!("remove the VM `{vm}`"), format!("vm remove {vm} --disks"))
            }
            Self::DiscardSaved { vm } => command(
                format!("discard the saved state of `{vm}`"),
                format!("vm control {vm} discard-saved"),
            ),
            Self::Deploy { template } => {
                command(format!("deploy from `{template}`"), format!("vm deploy {template} NAME"))
            }
            Self::Convert { vm, to_template: true } => {
                command(format!("convert the VM `{vm}`"), format!("vm template {vm}"))
            }
            Self::Convert { vm, to_template: false } => {
                command(format!("convert the template `{vm}`"), format!("vm template {vm} --revert"))
            }
            Self::CloneSnapshot { vm, snapshot } => command(
                format!("clone the snapshot `{snapshot}`"),
                format!("vm clone {vm} NEW --snapshot {snapshot}"),
            ),
            Self::Restore { snapshot, vm, paths } => (
                format!("restore the snapshot `{snapshot}`"),
                format!("run `{}`", restore_command(snapshot, vm.as_deref(), paths)),
            ),
            Self::ReleaseSnapshot { snapshot } => {
                command(format!("release the snapshot `{snapshot}`"), format!("snapshot release {snapshot}"))
            }
            Self::FollowTask { id } => {
                command(format!("follow the task `{id}`"), format!("task follow {id}"))
            }
            Self::Unknown => Default::default(),
        }
    }

    /// An imperative clause that names csvctl's option or command.
    #[must_use]
    pub fn for_csvctl(&self) -> String {
        self.words().1
    }
}

/// The command line for [`Remedy::Restore`].
#[must_use]
pub fn restore_command(snapshot: &str, vm: Option<&str>, paths: &[String]) -> String {
    let of_vm = vm.map(|vm| format!("csvctl vm restore {vm} {snapshot}"));
    let of_files = (vm.is_none() || !paths.is_empty()).then(|| {
        format!("csvctl snapshot restore {snapshot} {}", shell_words::join(paths)).trim_end().to_owned()
    });
    Vec::from_iter(of_vm.into_iter().chain(of_files)).join(" && ")
}

/// In the API's words.
impl std::fmt::Display for Remedy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.words().0)
    }
}

impl From<Remedy> for Advice {
    fn from(remedy: Remedy) -> Advice {
        Advice { text: remedy.words().0, remedy }
    }
}

/// `text` with csvctl's words for the remedies that it mentions.
#[must_use]
pub fn for_csvctl(text: &str, remedies: &[Advice]) -> String {
    let known = remedies.iter().filter(|advice| advice.remedy != Remedy::Unknown);
    known.fold(text.to_owned(), |text, advice| text.replace(&advice.text, &advice.remedy.for_csvctl()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Problem, ProblemKind};
    use serde_json::json;

    #[test]
    fn the_api_names_the_field_and_csvctl_the_option() {
        let problem = Problem::refusal(ProblemKind::Conflict, "no", "Either {}, or {}.")
            .with_remedy(Remedy::StopVm { vm: "web".into() })
            .with_remedy(Remedy::AcceptLoss);
        let sent = json!(problem);
        assert_eq!(sent["next"], "Either stop the VM `web`, or set `accept_loss`. Nothing was changed.");
        assert_eq!(
            sent["remedies"][0],
            json!({ "action": "stop-vm", "vm": "web", "text": "stop the VM `web`" })
        );
        assert_eq!(
            serde_json::from_value::<Problem>(sent).unwrap().to_string(),
            "no\nEither run `csvctl vm stop web`, or add --accept-loss. Nothing was changed."
        );
    }

    #[test]
    fn an_unknown_remedy_keeps_the_words_of_the_api() {
        let advice = serde_json::from_value(json!({ "action": "later", "x": 1, "text": "set `x`" })).unwrap();
        assert_eq!(for_csvctl("Wait, or set `x`.", &[advice]), "Wait, or set `x`.");
    }

    #[test]
    fn a_relayed_text_gets_only_the_remedies_that_it_mentions() {
        let problem = Problem::conflict("it has keys; add --clear-keys")
            .recognizing([Remedy::Overwrite, Remedy::ClearKeys]);
        assert_eq!(problem.detail, "it has keys; set `clear_keys`");
        assert_eq!(problem.remedies, [Remedy::ClearKeys.into()]);
        assert_eq!(problem.clone().recognizing([Remedy::ClearKeys]), problem);
    }

    #[test]
    fn an_undo_restores_the_vm_and_then_its_detached_files() {
        assert_eq!(restore_command("u", None, &[]), "csvctl snapshot restore u");
        assert_eq!(restore_command("u", Some("web"), &[]), "csvctl vm restore web u");
        assert_eq!(
            restore_command("u", Some("web"), &["/a b".into()]),
            "csvctl vm restore web u && csvctl snapshot restore u '/a b'"
        );
    }
}
