//! `csvctl snapshot send`, `receive` and `replicate`. The data passes through this process, so they run on a node.

use super::progress::Metered;
use super::{Selection, changes, fetch};
use crate::api::{Api, path};
use crate::backup::KeepArgs;
use crate::output;
use crate::target::Target;
use anyhow::{Context as _, Result, bail, ensure};
use csv_api_client::model::{
    NewTransfer, ReceivedSnapshot, Snapshot, SnapshotOffer, SnapshotOrigin, Snapshots, TransferStart,
};
use csv_file_helper::replication::{Destination, Inbox, Link, Receiver, Status, Token, Transfer, id_of};
use csv_types::mount_point;
use csv_types::snapshot::Owner;

use serde_json::json;

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use std::time::{Duration, Instant};
use uuid::Uuid;

/// No snapshot's name starts with it.
const NO_NAME: &str = "/";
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
    /// Accept set-user-ID and set-group-ID programs, attributes that can grant privileges, and all properties of a VM.
    #[arg(long)]
    trust: bool,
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

/// One part of a snapshot, and the others on its volume.
struct Source {
    api: Api,
    snapshot: Snapshot,
    /// Oldest first.
    neighbours: Vec<Snapshot>,
}

impl Source {
    fn find(
        target: &Target,
        volume: Option<&str>,
        what: &str,
        is_it: impl Fn(&Snapshot) -> bool,
    ) -> Result<Source> {
        let api = Api::local(target.enter()?, false);
        let mut all = fetch(&api, volume, None)?.snapshots;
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

    /// The token of a transfer from the start.
    fn since(&self, base: Option<&Snapshot>) -> Token {
        Token { snapshot: id_of(&self.snapshot), base: base.map(id_of), position: Default::default() }
    }

    fn transfer(&self, token: Token) -> Result<Transfer> {
        let Source { api, snapshot, .. } = self;
        let gone = "the base snapshot of that transfer has been deleted; send the snapshot without --resume";
        let base = token.base.map(|id| self.with_id(id).context(gone)).transpose()?;
        let diff = changes(
            api,
            base.map(|base| base.origin.name.as_str()),
            &snapshot.origin.name,
            Some(&snapshot.volume),
        )?;
        Ok(Transfer { snapshot: snapshot.clone(), token, diff, sources: Default::default() })
    }

    /// The cluster chooses the base, and learns which site gets a VM.
    fn transfer_to(&self, to: &Destination, status: &Status) -> Result<Transfer> {
        let Snapshot { origin, volume, .. } = &self.snapshot;
        let route = path(
            "snapshots",
            &origin.name,
            &format!("/transfers{}", super::query(&[("volume", Some(volume))])),
        );
        let request = NewTransfer { host: to.host.clone(), status: json!(status) };
        let TransferStart { token, sources, changes, notes } = self.api.call("POST", &route, &request)?;
        crate::api::print_notes(&notes);
        let token = token.parse().map_err(anyhow::Error::msg)?;
        changes.map_or_else(
            || self.transfer(token),
            |diff| Ok(Transfer { snapshot: self.snapshot.clone(), token, diff, sources }),
        )
    }

    /// The snapshots were read by their names, so they must still be the same ones.
    fn confirm(&self, token: Token) -> Result<()> {
        let now = fetch(&self.api, Some(&self.snapshot.volume), None)?.snapshots;
        let mut read = token.base.and_then(|id| self.with_id(id)).into_iter().chain([&self.snapshot]);
        ensure!(
            read.all(|part| now.iter().any(|other| other.origin == part.origin)),
            "a snapshot was deleted while it was being sent"
        );
        Ok(())
    }

    fn send(&self, token: Token, output: impl Write) -> Result<()> {
        let transfer = self.transfer(token)?;
        transfer.send(&transfer.prepare()?, Metered::new(output, "Sent", transfer.bytes()), || {
            self.confirm(token)
        })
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
        return source.send(token, File::from(std::io::stdout().as_fd().try_clone_to_owned()?));
    };
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    let sent = source.send(token, &file).and_then(|()| Ok(file.sync_all()?));
    sent.inspect_err(|_| drop(std::fs::remove_file(path)))
}

/// A volume may have thousands of snapshots, and a VM that moves here is down meanwhile.
fn listed(api: &Api, volume: &str, prefix: &str) -> Result<Snapshots> {
    api.get(&format!("/v1/snapshots{}", super::query(&[("volume", Some(volume)), ("prefix", Some(prefix))])))
}

/// The origin under which a stream's snapshot is stored, and the directory of its base. That stays the same snapshot while it is open,
/// even if another takes its name.
fn admit(
    api: &Api,
    volume: &str,
    mut origin: SnapshotOrigin,
    token: Token,
) -> Result<(SnapshotOrigin, Option<File>)> {
    let mut snapshots =
        listed(api, volume, origin.name.find('@').map_or("", |at| &origin.name[..=at]))?.snapshots;
    if token.base.is_some_and(|id| snapshots.iter().all(|other| id_of(other) != id)) {
        snapshots = listed(api, volume, "")?.snapshots;
    }
    // Schedules of two clusters may have one name.
    if let Some(Owner::Schedule { id, .. }) = &origin.owner
        && snapshots
            .iter()
            .any(|other| other.origin.name == origin.name && other.origin.owner != origin.owner)
    {
        origin.name = format!("{}-{}", origin.name, &id.to_string()[..4]);
    }
    // The files of a VM on several volumes arrive under one name.
    let set = |of: &SnapshotOrigin| Some(of.vm.as_ref()?.part.as_ref()?.set);
    let siblings = Vec::from_iter(snapshots.iter().filter(|other| {
        other.received && set(&other.origin).is_some() && set(&other.origin) == set(&origin)
    }));
    if siblings.iter().any(|other| other.origin.name == origin.name) {
        let mut names = (2..).map(|number| format!("{}+{number}", origin.name));
        origin.name =
            names.find(|name| siblings.iter().all(|other| other.origin.name != *name)).unwrap_or_default();
    }
    if let Some(known) =
        snapshots.iter().find(|other| other.origin.name == origin.name || id_of(other) == token.snapshot)
    {
        let which = output::either(id_of(known) == token.snapshot, "this", "another");
        bail!("{volume} already has {which} snapshot {}; nothing was changed", known.origin.name);
    }
    let Some(id) = token.base else { return Ok((origin, None)) };
    let lacking = || {
        format!(
            "the stream is incremental, but {volume} lacks its base ({id}); send that first, or send without --from"
        )
    };
    let base = snapshots.iter().find(|other| id_of(other) == id).with_context(lacking)?;
    let directory = File::open(&base.directory).with_context(lacking)?;
    ensure!(
        listed(api, volume, &base.origin.name)?.snapshots.iter().any(|other| other.origin == base.origin),
        lacking()
    );
    Ok((origin, Some(directory)))
}

pub(super) fn receive(args: &ReceiveArgs, target: &Target, json: bool) -> Result<()> {
    let config = target.enter()?;
    let api = Api::local(config.clone(), json);
    let Snapshots { snapshots, capable_volumes, unavailable_volumes, .. } =
        listed(&api, &args.volume, if args.status { "" } else { NO_NAME })?;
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
            tokens,
            fingerprints,
            takes_sources: true,
        };
        return api.show(&status, || Vec::from_iter(status.tokens.iter().map(Token::to_string)).join("\n"));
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
    let mut receiver = Receiver::open(input)?;
    receiver.is_trusted = args.trust;
    receiver.origin.vm.iter_mut().for_each(|vm| vm.trusted &= args.trust);
    let token = receiver.token;
    let (origin, base) = admit(&api, volume, receiver.origin.clone(), token)?;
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
    let staged = receiver.receive(
        &inbox,
        base.as_ref().map(|dir| PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))).as_deref(),
    )?;
    let order = ReceivedSnapshot { origin, directory: staged.directory(), keep: None, retention };
    let result = api.order("POST", &path("volumes", volume, "/received-snapshots"), &order)?.result();
    staged
        .remove()
        .context("the snapshot is complete, but its work directory in .csv-receive could not be removed")?;
    api.show(&result, || format!("Received snapshot {} on {volume}.", order.origin.name))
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
    let link = Link { to: to.clone(), config: target.config.clone() };
    let status = link.status()?;
    let is_missing = !status.has(&source.snapshot);
    let is_sent = is_missing && (!resume_only || status.has_begun(&source.snapshot));
    if is_sent {
        let transfer = source.transfer_to(to, &status)?;
        let (token, meter) = (transfer.token, |pipe, bytes| Metered::new(pipe, "Sent", bytes));
        link.push((transfer, &status), keep.retention().as_ref(), meter, || source.confirm(token))?;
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
