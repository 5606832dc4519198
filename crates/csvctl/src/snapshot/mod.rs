//! `csvctl snapshot` and `csvctl clone`.

mod progress;
mod schedule;
mod transfer;
mod verify;

use crate::api::{Api, path};
use crate::backup::owner_text;
use crate::output::{self, columns, either, since, size};
use crate::target::Target;
use anyhow::{Result, ensure};
use csv_api_client::model::{
    Change, DiffPage, FileDiff, NewClone, NewSnapshot, Snapshot, SnapshotHold, SnapshotRestore, Snapshots,
    UsagePage,
};
use csv_api_client::rest::segment;
use csv_api_client::text::word;
use csv_types::snapshot::{Owner, damage_message};
use progress::with_bar;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// Name of the snapshot.
    name: String,
    /// Select only the part on this volume. Needed if several snapshots have the name.
    #[arg(long)]
    volume: Option<String>,
}

impl Selection {
    fn path(&self, rest: &str) -> String {
        path("snapshots", &self.name, &format!("{rest}{}", query(&[("volume", self.volume.as_deref())])))
    }
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot of files and directories at one instant, while they are in use.
    Create {
        /// Name of the snapshot: its directory in .snapshots on each volume.
        name: String,
        /// Files and directories, on any volumes.
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// List snapshots, with the space that deleting each would free.
    List {
        /// List only the snapshots on this volume.
        #[arg(long)]
        volume: Option<String>,
        /// List only the snapshots of this VM.
        #[arg(long)]
        vm: Option<String>,
        /// Leave out the space, which takes time for fragmented images.
        #[arg(long)]
        no_usage: bool,
    },
    /// Show a snapshot's paths and, for a VM, its properties.
    Show(Selection),
    /// Return files and directories to their state in a snapshot. They must not be open. What is replaced is kept for a week.
    Restore {
        #[command(flatten)]
        snapshot: Selection,
        /// Restore only these files and directories, given by their original paths.
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Keep the files that were created since, and the attributes of existing directories.
        #[arg(long)]
        merge: bool,
    },
    /// Delete a snapshot.
    #[command(visible_alias = "remove")]
    Delete(Selection),
    /// Protect a snapshot from being deleted or pruned.
    Hold(Selection),
    /// End the hold on a snapshot.
    Release(Selection),
    /// List the ranges that changed between two snapshots, without reading data.
    Diff {
        /// Name of the older snapshot.
        old: String,
        #[command(flatten)]
        new: Selection,
    },
    /// Write a snapshot, or its changes since another, as a stream.
    Send(transfer::SendArgs),
    /// Create a snapshot from a stream.
    Receive(transfer::ReceiveArgs),
    /// Copy a snapshot to another volume or cluster, sending only what is missing there.
    Replicate(transfer::ReplicateArgs),
    /// Compare a snapshot with its replica, or backups with their checksums. A difference raises an alert.
    Verify(verify::VerifyArgs),
    /// The part of `verify` that runs at the destination.
    #[command(hide = true)]
    Compare(verify::CompareArgs),
    /// Take, prune and replicate snapshots automatically.
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CloneArgs {
    /// A file or directory on a volume, or in a snapshot.
    source: PathBuf,
    /// The new path. On another volume, or on one without snapshots, a file is copied instead.
    target: PathBuf,
}

pub(crate) fn query(pairs: &[(&str, Option<&str>)]) -> String {
    let given: Vec<String> =
        pairs.iter().filter_map(|(key, value)| Some(format!("{key}={}", segment((*value)?)))).collect();
    if given.is_empty() { String::new() } else { format!("?{}", given.join("&")) }
}

/// A path as the API takes it. On a node, symbolic links are followed as far as the path exists.
fn real_path(api: &Api, path: &Path) -> Result<String> {
    let whole = PathBuf::from(api.node_path(path)?);
    let known = whole.ancestors().filter(|_| api.local.is_some());
    let real = known.into_iter().find_map(|start| {
        Some(start.canonicalize().ok()?.iter().chain(whole.strip_prefix(start).ok()?).collect::<PathBuf>())
    });
    api.node_path(&real.unwrap_or(whole))
}

/// As [`real_path`], but a symbolic link at the end stands for itself. Its present target may not be the one in a snapshot.
fn entry_path(api: &Api, path: &Path) -> Result<String> {
    let whole = PathBuf::from(api.node_path(path)?);
    match whole.parent().zip(whole.file_name()) {
        Some((dir, name)) => api.node_path(&Path::new(&real_path(api, dir)?).join(name)),
        None => real_path(api, path),
    }
}

fn real_paths(api: &Api, paths: &[PathBuf]) -> Result<Vec<String>> {
    paths.iter().map(|path| real_path(api, path)).collect()
}

fn fetch(api: &Api, volume: Option<&str>, vm: Option<&str>) -> Result<Snapshots> {
    api.get(&format!("/v1/snapshots{}", query(&[("volume", volume), ("vm", vm)])))
}

pub(crate) fn run(command: SnapshotCommand, target: &Target, json: bool) -> Result<()> {
    let api = || target.api(json);
    let hold = |snapshot: Selection, held| {
        api()?.order("PUT", &snapshot.path("/hold"), &SnapshotHold { held }).map(drop)
    };
    match command {
        SnapshotCommand::Create { name, paths } => {
            let api = api()?;
            report(
                &api,
                &api.order("POST", "/v1/snapshots", &NewSnapshot { name, paths: real_paths(&api, &paths)? })?,
            )
        }
        SnapshotCommand::List { volume, vm, no_usage } => {
            list(&api()?, volume.as_deref(), vm.as_deref(), !no_usage)
        }
        SnapshotCommand::Show(snapshot) => show(&api()?, &snapshot),
        SnapshotCommand::Restore { snapshot, paths, merge } => {
            let api = api()?;
            let paths = paths.iter().map(|path| entry_path(&api, path)).collect::<Result<_>>()?;
            let result = api
                .order(
                    "POST",
                    &snapshot.path("/restore"),
                    &SnapshotRestore { paths, merge: merge.then_some(true) },
                )?
                .result();
            api.show(&json!({ "name": snapshot.name, "undo": result["undo"] }), || {
                format!("Restored snapshot {}.", snapshot.name)
            })
        }
        SnapshotCommand::Delete(snapshot) => {
            let api = api()?;
            let is_deleted = api.order("DELETE", &snapshot.path(""), &())?.changed;
            ensure!(is_deleted, "there is no snapshot {:?}; see `csvctl snapshot list`", snapshot.name);
            api.show(&json!({ "name": snapshot.name }), || format!("Deleted snapshot {}.", snapshot.name))
        }
        SnapshotCommand::Hold(snapshot) => hold(snapshot, true),
        SnapshotCommand::Release(snapshot) => hold(snapshot, false),
        SnapshotCommand::Diff { old, new } => diff(&api()?, &old, &new),
        SnapshotCommand::Send(args) => transfer::send(&args, target),
        SnapshotCommand::Receive(args) => transfer::receive(&args, target, json),
        SnapshotCommand::Replicate(args) => transfer::replicate(&args, target, json),
        SnapshotCommand::Verify(args) => verify::run(args, &api()?),
        SnapshotCommand::Compare(args) => verify::compare(&args, target),
        SnapshotCommand::Schedule(command) => schedule::run(command, &api()?),
    }
}

pub(crate) fn clone(CloneArgs { source, target }: &CloneArgs, api: &Api) -> Result<()> {
    let order = NewClone { source: real_path(api, source)?, target: real_path(api, target)? };
    let result = api.order("POST", "/v1/clones", &order)?.result();
    let done = either(result["shared"] == true, "Cloned", "Copied");
    api.show(&result, || format!("{done} {} to {}.", order.source, order.target))
}

/// Prints the snapshot that a task has taken.
pub(crate) fn report(api: &Api, change: &Change) -> Result<()> {
    let parts: Vec<Snapshot> = serde_json::from_value(change.result())?;
    let line = |part: &Snapshot| format!("Took snapshot {} in {}.\n", part.origin.name, part.directory);
    api.show(&parts, || parts.iter().map(line).collect())
}

fn notes(part: &Snapshot) -> String {
    let vm = part.origin.vm.as_ref().map(|vm| {
        format!(
            "VM {}{}",
            crate::output::vm_title(&vm.name, part.current_vm.as_ref()),
            either(vm.quiesced, " (frozen)", "")
        )
    });
    let schedule = part.origin.schedule.as_ref().map(|name| {
        either(name.starts_with("backup:"), "base of the next backup", &format!("schedule {name}"))
    });
    let undo = part
        .origin
        .owner
        .as_ref()
        .filter(|owner| matches!(owner, Owner::Undo { .. }))
        .map(|owner| format!("kept by {}", owner_text(Some(owner))));
    let flags =
        [(part.held, "held"), (part.received, "received")].map(|(is, text)| is.then(|| text.to_owned()));
    [vm, schedule.or(undo)].into_iter().chain(flags).flatten().collect::<Vec<_>>().join(", ")
}

/// The `own_bytes` of a volume's snapshots, by name.
fn usage(api: &Api, volume: &str) -> Result<BTreeMap<String, u64>> {
    let read = |cursor: Option<&str>| {
        api.get::<UsagePage>(&path(
            "volumes",
            volume,
            &format!("/snapshot-usage{}", query(&[("cursor", cursor)])),
        ))
    };
    with_bar(|bar| {
        let mut page = read(None)?;
        let mut sums = BTreeMap::new();
        while let Some(cursor) = page.add_to(&mut sums) {
            bar.show(format!("Measuring snapshot {} on {volume}; --no-usage skips this", sums.len()), None);
            page = read(Some(&cursor))?;
        }
        Ok(sums)
    })
}

fn list(api: &Api, volume: Option<&str>, vm: Option<&str>, with_usage: bool) -> Result<()> {
    let Snapshots { mut snapshots, unavailable_volumes, damaged_snapshots, .. } = fetch(api, volume, vm)?;
    let measured: BTreeSet<String> =
        snapshots.iter().filter(|_| with_usage).map(|part| part.volume.clone()).collect();
    for volume in measured {
        let sums = usage(api, &volume)?;
        for part in snapshots.iter_mut().filter(|part| part.volume == volume) {
            part.own_bytes = sums.get(&part.origin.name).copied();
        }
    }
    for (volume, why) in unavailable_volumes {
        eprintln!("csvctl: warning: the snapshots of {volume} are not listed: {why}");
    }
    for (volume, names) in damaged_snapshots {
        for name in names {
            eprintln!("csvctl: warning: {}", damage_message(&volume, &name));
        }
    }
    api.print(snapshots, ["NAME", "VOLUME", "CREATED", "FILES", "SIZE", "OWN", "NOTE"], |part| {
        let (note, own) =
            (output::dash(notes(&part)), output::dash(part.own_bytes.map(size).unwrap_or_default()));
        let created = since(part.origin.created_unix_ms);
        [part.origin.name, part.volume, created, part.files.to_string(), size(part.size_bytes), own, note]
    })
}

fn show(api: &Api, Selection { name, volume }: &Selection) -> Result<()> {
    let Snapshots { snapshots: mut parts, damaged_snapshots, .. } = api
        .get(&format!("/v1/snapshots{}", query(&[("volume", volume.as_deref()), ("prefix", Some(name))])))?;
    parts.retain(|part| part.origin.name == *name);
    if let Some((volume, _)) = damaged_snapshots.iter().find(|(_, names)| names.contains(name)) {
        ensure!(!parts.is_empty(), damage_message(volume, name));
        eprintln!("csvctl: warning: {}", damage_message(volume, name));
    }
    ensure!(
        !parts.is_empty(),
        "there is no snapshot {name:?} on an online volume; see `csvctl snapshot list`"
    );
    let describe = |part: &Snapshot| {
        let facts = output::facts([
            ("directory", part.directory.clone()),
            ("id", part.origin.id.clone()),
            ("created", since(part.origin.created_unix_ms)),
            ("volumes", part.volumes.join(", ")),
            ("paths", part.origin.paths.iter().map(|path| format!("/{path}")).collect::<Vec<_>>().join(", ")),
            ("size", format!("{} in {} files", size(part.size_bytes), part.files)),
            ("pause", format!("{} ms", part.pause_us.div_ceil(1000))),
            ("owner", owner_text(part.origin.owner.as_ref())),
            ("note", notes(part)),
        ]);
        let properties = part.origin.vm.iter().flat_map(|vm| &vm.properties);
        let properties = output::facts(properties.map(|(key, value)| (key.as_str(), value.clone())));
        format!("{facts}{}\n", output::section("properties:", &properties))
    };
    api.show(&parts, || parts.iter().map(describe).collect())
}

fn changes(api: &Api, old: Option<&str>, name: &str, volume: Option<&str>) -> Result<Vec<FileDiff>> {
    let route = |route: &str, cursor: Option<&str>| {
        path(
            "snapshots",
            name,
            &format!("/{route}{}", query(&[("volume", volume), ("from", old), ("cursor", cursor)])),
        )
    };
    with_bar(|bar| {
        let mut page: DiffPage = api.get(&route("changes", None))?;
        let mut files = Vec::new();
        loop {
            bar.show(format!("Finding the changes in {name}"), Some(page.percent));
            let Some(cursor) = page.append_to(&mut files) else { return Ok(files) };
            page = api.get(&route("changes", Some(&cursor)))?;
        }
    })
}

fn diff(api: &Api, old: &str, new: &Selection) -> Result<()> {
    let files = changes(api, Some(old), &new.name, new.volume.as_deref())?;
    let rows = |file: &FileDiff| {
        let row = |offset: String, len: String, kind: String| {
            [file.path.clone(), word(file.change), offset, len, kind]
        };
        let ranges = file.ranges.iter();
        let rows = ranges.map(|range| {
            row(
                range.offset_bytes.to_string(),
                range.length_bytes.to_string(),
                either(range.hole, "hole", "data"),
            )
        });
        rows.chain(file.ranges.is_empty().then(|| row("-".into(), "-".into(), "-".into())))
            .collect::<Vec<_>>()
    };
    api.show(&files, || columns(["PATH", "CHANGE", "OFFSET", "LENGTH", "KIND"], files.iter().flat_map(rows)))
}
