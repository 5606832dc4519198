//! `csvctl snapshot send`, `receive` and `replicate`. The data passes through this process, so they run on a node.

use super::progress::Metered;
use super::{Selection, changes, fetch};
use crate::api::{Api, path};
use crate::backup::KeepArgs;
use crate::output;
use crate::target::Target;
use anyhow::{Context as _, Result, bail, ensure};
use csv_admin::model::{ReceivedSnapshot, Snapshot, SnapshotOffer, SnapshotOrigin, Snapshots};
use csv_host::replication::{Destination, Inbox, Outgoing, Receiver, Token};
use csv_types::mount_point;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// How long a full volume may take to free the space of pruned replicas.
const FREEING_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct SendArgs {
    /// Name of the snapshot.
    #[arg(required_unless_present = "resume")]
    name: Option<String>,
    /// Volume of the snapshot. Needed if it has parts on several.
    #[arg(long)]
    volume: Option<String>,
    /// Send only the changes since this snapshot, which the receiver must have.
    #[arg(long, value_name = "SNAPSHOT")]
    from: Option<String>,
    /// Continue an interrupted transfer, with the token that `csvctl snapshot receive` printed.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["name", "from"])]
    resume: Option<Token>,
    /// Write to this new file instead of standard output.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReceiveArgs {
    /// Volume on which to create the snapshot.
    #[arg(long)]
    volume: String,
    /// Read this file instead of standard input.
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Applies to the received snapshots of the same schedule.
    #[command(flatten)]
    keep: KeepArgs,
    /// List the resume tokens of unfinished transfers instead.
    #[arg(long, conflicts_with_all = ["input", "keep"])]
    status: bool,
    /// Remove the unfinished transfer with this token instead.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["input", "keep", "status"])]
    discard: Option<Token>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReplicateArgs {
    #[command(flatten)]
    snapshot: Selection,
    /// A volume of this cluster, or of the cluster that `ssh HOST csvctl` administers.
    #[arg(long, value_name = "[HOST:]VOLUME")]
    to: Destination,
    /// Applies to the snapshots of the same schedule there.
    #[command(flatten)]
    keep: KeepArgs,
    /// Fail unless the snapshot has this ID, as when its name was reused.
    #[arg(long)]
    id: Option<Uuid>,
    /// Complete an interrupted transfer, but do not start a new one.
    #[arg(long)]
    resume_only: bool,
}

/// The JSON of `receive --status`.
#[derive(Debug, Serialize, Deserialize)]
struct Status {
    /// The IDs of the snapshots that the volume has.
    snapshots: BTreeSet<Uuid>,
    tokens: Vec<String>,
    /// Of the unfinished transfers, by the ID of their snapshot. Earlier releases have none.
    #[serde(default)]
    fingerprints: BTreeMap<Uuid, String>,
}

/// The identity of a snapshot's part in streams and tokens. The parts on several volumes have one ID but different files, so
/// each gets its own.
pub(super) fn id_of(part: &Snapshot) -> Uuid {
    let id: Uuid = part.origin.id.parse().unwrap_or_default();
    let index =
        part.volumes.iter().position(|volume| *volume == part.volume).filter(|_| part.volumes.len() > 1);
    index.map_or(id, |index| Uuid::from_u128(id.as_u128() ^ (index as u128 + 1)))
}

/// One part of a snapshot, and the others on its volume.
pub(super) struct Source {
    pub(super) api: Api,
    pub(super) snapshot: Snapshot,
    /// Oldest first.
    neighbours: Vec<Snapshot>,
}

impl Source {
    pub(super) fn find(
        target: &Target,
        volume: Option<&str>,
        what: &str,
        is_it: impl Fn(&Snapshot) -> bool,
    ) -> Result<Source> {
        let api = Api::local(target.enter()?, false);
        let mut all = fetch(&api, volume, None, false)?.snapshots;
        let has_original = all.iter().any(|part| is_it(part) && !part.received);
        let found: Vec<&Snapshot> =
            all.iter().filter(|part| is_it(part) && part.received != has_original).collect();
        let snapshot = match found[..] {
            [only] => only.clone(),
            [] => bail!("no online volume has {what}; see `csvctl snapshot list`"),
            _ => bail!("several volumes have {what}; select one with --volume"),
        };
        all.retain(|other| other.volume == snapshot.volume);
        Ok(Source { api, snapshot, neighbours: all })
    }

    fn named(target: &Target, volume: Option<&str>, name: &str) -> Result<Source> {
        Source::find(target, volume, &format!("a snapshot {name:?}"), |part| part.origin.name == name)
    }

    fn with_id(&self, id: Uuid) -> Option<&Snapshot> {
        self.neighbours.iter().find(|other| id_of(other) == id)
    }

    /// The newest related snapshot that the destination has too.
    fn newest_base(&self, status: &Status) -> Option<&Snapshot> {
        // A schedule keeps only its newest replicated snapshot from being pruned, even if that has other paths.
        let own = &self.snapshot.origin;
        let vm_of = |origin: &SnapshotOrigin| origin.vm.as_ref().map(|vm| vm.id.clone());
        // Linked clones have only their backing files in common.
        let is_backing = |path: &String| {
            own.vm
                .iter()
                .flat_map(|vm| vm.backing.iter().flatten())
                .flat_map(|(_, chain)| chain)
                .any(|file| Path::new(file).ends_with(path))
        };
        let is_related = |other: &&Snapshot| {
            own.schedule.is_some()
                && other.origin.schedule == own.schedule
                && vm_of(&other.origin) == vm_of(own)
                || other.origin.paths.iter().any(|path| own.paths.contains(path) && !is_backing(path))
        };
        self.neighbours.iter().filter(is_related).rfind(|other| status.snapshots.contains(&id_of(other)))
    }

    /// The token of a transfer from the start.
    fn since(&self, base: Option<&Snapshot>) -> Token {
        Token { snapshot: id_of(&self.snapshot), base: base.map(id_of), position: Default::default() }
    }

    /// The stream since the snapshot `base`, and the bytes of its data.
    fn prepare(&self, base: Option<Uuid>) -> Result<(Outgoing, u64)> {
        let Source { api, snapshot, .. } = self;
        let gone = "the base snapshot of that transfer has been deleted; send the snapshot without --resume";
        let base = base.map(|id| self.with_id(id).context(gone)).transpose()?;
        let diff = changes(
            api,
            base.map(|base| base.origin.name.as_str()),
            &snapshot.origin.name,
            Some(&snapshot.volume),
        )?;
        let stream = Outgoing::new(Path::new(&snapshot.directory), &diff)?;
        ensure!(
            stream.files() == snapshot.files,
            "snapshot {} is damaged: it has {} of its {} files; send another one",
            snapshot.origin.name,
            stream.files(),
            snapshot.files
        );
        let data = diff.iter().flat_map(|file| &file.ranges).filter(|range| !range.hole);
        Ok((stream, data.map(|range| range.length_bytes).sum()))
    }

    fn send(&self, token: Token, (stream, bytes): (Outgoing, u64), output: impl Write) -> Result<()> {
        let (Source { api, snapshot, .. }, base) = (self, token.base.and_then(|id| self.with_id(id)));
        let check = || {
            let now = fetch(api, Some(&snapshot.volume), None, false)?.snapshots;
            let exists = |part: &&Snapshot| now.iter().any(|other| other.origin == part.origin);
            ensure!(
                base.iter().chain([&snapshot]).all(exists),
                "a snapshot was deleted while it was being sent"
            );
            Ok(())
        };
        let output = Metered::new(output, "Sent", (token.position == Default::default()).then_some(bytes));
        let origin = SnapshotOrigin { id: id_of(snapshot).to_string(), ..snapshot.origin.clone() };
        stream.send(&origin, (token.base, token.position), output, check)?;
        for path in stream.skipped {
            eprintln!(
                "csvctl: warning: {} is a device node, FIFO or socket, and was left out",
                path.display()
            );
        }
        Ok(())
    }
}

pub(super) fn send(args: &SendArgs, target: &Target) -> Result<()> {
    let volume = args.volume.as_deref();
    let (source, token) = if let Some(token) = args.resume {
        (
            Source::find(target, volume, "the snapshot of that token", |part| id_of(part) == token.snapshot)?,
            token,
        )
    } else {
        let source = Source::named(target, volume, args.name.as_deref().unwrap_or_default())?;
        let find = |name: &String| {
            let base = source.neighbours.iter().find(|other| other.origin.name == *name);
            base.with_context(|| format!("{} has no snapshot {name:?}", source.snapshot.volume))
        };
        let token = source.since(args.from.as_ref().map(find).transpose()?);
        (source, token)
    };
    let Some(path) = &args.output else {
        ensure!(!std::io::stdout().is_terminal(), "the stream is binary; use a pipe or --output");
        // `Stdout` would search the data for line ends.
        return source.send(
            token,
            source.prepare(token.base)?,
            File::from(std::io::stdout().as_fd().try_clone_to_owned()?),
        );
    };
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    let sent = source
        .prepare(token.base)
        .and_then(|stream| source.send(token, stream, &file))
        .and_then(|()| Ok(file.sync_all()?));
    sent.inspect_err(|_| drop(std::fs::remove_file(path)))
}

pub(super) fn receive(args: &ReceiveArgs, target: &Target, json: bool) -> Result<()> {
    let config = target.enter()?;
    let api = Api::local(config.clone(), json);
    let Snapshots { snapshots, capable_volumes, unavailable_volumes, .. } =
        fetch(&api, Some(&args.volume), None, false)?;
    if let Some((volume, why)) = unavailable_volumes.first_key_value() {
        bail!("{volume} is unavailable: {why}");
    }
    let volume = capable_volumes
        .first()
        .with_context(|| format!("{} cannot have snapshots; use a new volume", args.volume))?;
    csv_vm::files::probe_volume(&config.mount_dir, volume).with_context(|| format!("cannot use {volume}"))?;
    let inbox = Inbox::open(&mount_point::of(&config.mount_dir, volume))?;
    if let Some(token) = args.discard {
        return inbox.discard(token.snapshot);
    }
    if args.status {
        let tokens = inbox.tokens()?;
        let fingerprints = tokens
            .iter()
            .filter_map(|token| Some((token.snapshot, inbox.fingerprint(token.snapshot)?)))
            .collect();
        let status = Status {
            snapshots: snapshots.iter().map(id_of).collect(),
            tokens: tokens.iter().map(Token::to_string).collect(),
            fingerprints,
        };
        return api.show(&status, || status.tokens.join("\n"));
    }
    let input: Box<dyn Read> = match &args.input {
        Some(path) => {
            let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            let bytes = file.metadata()?.len();
            Box::new(Metered::new(file, "Received", Some(bytes)))
        }
        None if std::io::stdin().is_terminal() => bail!("no stream was given; use a pipe or --input"),
        // The sender shows the progress, often on the same terminal.
        None => Box::new(std::io::stdin().lock()),
    };
    let receiver = Receiver::open(input)?;
    let (origin, token) = (receiver.origin.clone(), receiver.token);
    if let Some(known) =
        snapshots.iter().find(|other| other.origin.name == origin.name || id_of(other) == token.snapshot)
    {
        let which = output::either(id_of(known) == token.snapshot, "this", "another");
        bail!("{volume} already has {which} snapshot {}; nothing was changed", known.origin.name);
    }
    let find = |id| {
        let base = snapshots.iter().find(|other| id_of(other) == id).map(|base| Path::new(&base.directory));
        base.with_context(|| format!("the stream is incremental, but {volume} lacks its base ({id}); send that first, or send without --from"))
    };
    let retention = args.keep.retention();
    let offer = SnapshotOffer {
        origin: origin.clone(),
        base: token.base.map(|id| id.to_string()),
        retention: retention.clone(),
    };
    let pruned =
        api.order("POST", &path("volumes", volume, "/snapshot-offers"), &offer)?.changed.then(Instant::now);
    while pruned.is_some_and(|at| at.elapsed() < FREEING_LIMIT) && inbox.check_space().is_err() {
        std::thread::sleep(Duration::from_millis(500));
    }
    inbox.check_space().with_context(|| format!("cannot receive on {volume}"))?;
    let staged = receiver.receive(&inbox, token.base.map(find).transpose()?)?;
    let order = ReceivedSnapshot { origin, directory: staged.directory(), keep: None, retention };
    let result = api.order("POST", &path("volumes", volume, "/received-snapshots"), &order)?.result();
    staged
        .remove()
        .context("the snapshot is complete, but its work directory in .csv-receive could not be removed")?;
    api.show(&result, || format!("Received snapshot {} on {volume}.", order.origin.name))
}

/// `csvctl snapshot VERB` for the volume of the destination.
pub(super) fn at_destination(
    to: &Destination,
    target: &Target,
    verb: &str,
    more: &[String],
) -> Result<Command> {
    let words = ["--json", "snapshot", verb].map(str::to_owned).into_iter();
    let words = words.chain([format!("--volume={}", to.volume)]).chain(more.iter().cloned());
    let mut command;
    if let Some(host) = &to.host {
        command = Command::new("ssh");
        command.args([
            "-o",
            "BatchMode=yes",
            "-o",
            "ConnectTimeout=30",
            "-o",
            "ServerAliveInterval=30",
            "--",
            host,
            "csvctl",
        ]);
        // The remote shell splits the command again.
        command.args(words.map(|word| shell_words::quote(&word).into_owned()));
    } else {
        command = Command::new(std::env::current_exe()?);
        command.arg("--config").arg(&target.config).args(words);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    Ok(command)
}

pub(super) fn replicate(
    ReplicateArgs { snapshot, to, keep, id, resume_only }: &ReplicateArgs,
    target: &Target,
    json: bool,
) -> Result<()> {
    let source = Source::named(target, snapshot.volume.as_deref(), &snapshot.name)?;
    ensure!(
        to.host.is_some() || !to.volume.eq_ignore_ascii_case(&source.snapshot.volume),
        "{} holds the snapshot itself; replicate it to another volume",
        to.volume
    );
    ensure!(
        id.is_none_or(|id| id.to_string() == source.snapshot.origin.id),
        "snapshot {} was replaced by another of that name",
        snapshot.name
    );
    let id = id_of(&source.snapshot);
    let reply = at_destination(to, target, "receive", &["--status".to_owned()])?
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run ssh")?;
    ensure!(reply.status.success(), "the destination could not be queried");
    let status: Status =
        serde_json::from_slice(&reply.stdout).context("the destination's reply is not understood")?;
    let is_missing = !status.snapshots.contains(&id);
    let tokens = || status.tokens.iter().filter_map(|token| token.parse::<Token>().ok());
    let is_sent = is_missing && (!resume_only || tokens().any(|token| token.snapshot == id));
    if is_sent {
        let can_resume = |token: &Token| {
            token.snapshot == id
                && token
                    .base
                    .is_none_or(|base| source.with_id(base).is_some() && status.snapshots.contains(&base))
        };
        let resumed = tokens().find(can_resume);
        let base = source.newest_base(&status);
        let keep = keep.retention().map(|rules| rules.options()).unwrap_or_default();
        let mut token = resumed.unwrap_or(source.since(base));
        let stream = source.prepare(token.base)?;
        // An earlier release records no fingerprint, which only an incremental stream needs.
        if !status
            .fingerprints
            .get(&id)
            .map_or(token.base.is_none(), |theirs| *theirs == stream.0.fingerprint())
        {
            token.position = Default::default();
        }
        let mut child = at_destination(to, target, "receive", &keep)?
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let sent = source.send(token, stream, child.stdin.take().context("no pipe")?);
        let is_received = child.wait()?.success();
        // A refusal closes the pipe, and the receiver has printed its reason.
        let is_closed = |error: &anyhow::Error| {
            error
                .root_cause()
                .downcast_ref::<std::io::Error>()
                .is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
        };
        ensure!(
            is_received || sent.as_ref().is_err_and(|error| !is_closed(error)),
            "the destination refused the snapshot, or the link has failed"
        );
        sent?;
    }
    let text = match (is_sent, is_missing) {
        (true, _) => "was replicated",
        (false, true) => "has no transfer to resume",
        (false, false) => "is there already",
    };
    output::result(
        json,
        &json!({ "name": snapshot.name, "sent": is_sent, "present": is_sent || !is_missing }),
        &format!("Snapshot {} {text}.", snapshot.name),
    );
    Ok(())
}
