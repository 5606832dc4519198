//! The destination of a replication. It is a csvctl process there, which SSH starts if the volume is another cluster's.

use super::{Destination, Digests, Token, Transfer, digests, id_of, newest_base};
use crate::pace::Pace;
use anyhow::{Context as _, Result, bail, ensure};
use csv_api_client::model::{Problem, Retention, Snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use uuid::Uuid;

const REPORTED_MAX: usize = 100;
const COMPLAINT_BYTES_MAX: u64 = 2000;

/// The JSON of `csvctl snapshot receive --status`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The IDs of the snapshots that the volume has.
    pub snapshots: BTreeSet<Uuid>,
    pub tokens: Vec<Token>,
    /// Of the unfinished transfers, by the ID of their snapshot.
    #[serde(default)]
    pub fingerprints: BTreeMap<Uuid, String>,
    /// It understands [`super::Sources`]. Earlier releases do not.
    #[serde(default)]
    pub takes_sources: bool,
}

impl Status {
    #[must_use]
    pub fn has(&self, snapshot: &Snapshot) -> bool {
        self.snapshots.contains(&id_of(snapshot))
    }

    #[must_use]
    pub fn has_begun(&self, snapshot: &Snapshot) -> bool {
        self.tokens.iter().any(|token| token.snapshot == id_of(snapshot))
    }

    /// Where the transfer of `snapshot` starts, and its base among `neighbours`.
    #[must_use]
    pub fn start<'a>(
        &self,
        snapshot: &Snapshot,
        neighbours: &'a [Snapshot],
    ) -> (Token, Option<&'a Snapshot>) {
        let shared = |id| neighbours.iter().find(|other| id_of(other) == id && self.snapshots.contains(&id));
        let own = self.tokens.iter().filter(|token| token.snapshot == id_of(snapshot));
        let mut resumable = own.filter_map(|token| {
            token.base.map_or(Some((*token, None)), |id| Some((*token, Some(shared(id)?))))
        });
        resumable.next().unwrap_or_else(|| {
            let base = newest_base(snapshot, neighbours, &self.snapshots);
            (Token { snapshot: id_of(snapshot), base: base.map(id_of), position: Default::default() }, base)
        })
    }
}

/// A snapshot and its replica, compared.
#[derive(Debug, Serialize, Deserialize)]
pub struct Comparison {
    pub is_present: bool,
    /// The first paths whose contents or attributes differ.
    pub differing: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Link {
    pub to: Destination,
    /// This node's `csv.toml`.
    pub config: PathBuf,
}

/// The process at the destination, and its standard error.
struct Peer(Child, File);

impl Peer {
    fn start(mut command: Command) -> Result<Peer> {
        let errors = tempfile::tempfile()?;
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.try_clone()?).spawn();
        Ok(Peer(child.with_context(|| format!("cannot run {}", command.get_program().display()))?, errors))
    }

    /// Returns its output.
    fn finish(self, failure: &str) -> Result<Vec<u8>> {
        let (Peer(child, mut errors), mut said) = (self, Vec::new());
        let output = child.wait_with_output()?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        errors.rewind().and_then(|()| errors.take(COMPLAINT_BYTES_MAX).read_to_end(&mut said))?;
        ensure!(!said.trim_ascii().is_empty(), "{failure}: the connection has ended ({})", output.status);
        bail!("{failure}: {}", String::from_utf8_lossy(&said).trim().trim_start_matches("csvctl: "))
    }

    fn reply<T: DeserializeOwned>(self, failure: &str) -> Result<T> {
        serde_json::from_slice(&self.finish(failure)?).context("the destination's reply is not understood")
    }
}

/// `ssh HOST csvctl WORDS`.
fn remote(host: &str, words: impl Iterator<Item = String>) -> Command {
    let mut command = Command::new("ssh");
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
    command
}

/// Posts to the API of another cluster, and waits for the task that this starts.
fn post(host: &str, path: &str, body: &Value) -> Result<Value> {
    let mut peer =
        Peer::start(remote(host, ["api", "POST", path, "-", "--wait"].map(str::to_owned).into_iter()))?;
    let sent = peer.0.stdin.take().context("no pipe")?.write_all(&serde_json::to_vec(body)?);
    let reply = peer.reply(&format!("the request to {host} has failed"))?;
    Ok(sent.map(|()| reply)?)
}

impl Link {
    /// Starts `csvctl snapshot VERB` for the destination's volume.
    fn start(&self, verb: &str, options: Vec<String>) -> Result<Peer> {
        let words = ["--json", "snapshot", verb].map(str::to_owned).into_iter();
        let words = words.chain([format!("--volume={}", self.to.volume)]).chain(options);
        if let Some(host) = &self.to.host {
            return Peer::start(remote(host, words));
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--config").arg(&self.config).args(words);
        Peer::start(command)
    }

    pub fn status(&self) -> Result<Status> {
        self.start("receive", vec!["--status".to_owned()])?.reply("the destination could not be queried")
    }

    /// `meter` gets the pipe, and the bytes to expect if they are known. See [`Transfer::send`] for `confirm`.
    pub fn push<W: Write>(
        &self,
        (mut transfer, status): (Transfer, &Status),
        keep: Option<&Retention>,
        meter: impl FnOnce(ChildStdin, Option<u64>) -> W,
        confirm: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let stream = transfer.prepare()?;
        if status.fingerprints.get(&transfer.token.snapshot) != Some(&stream.fingerprint()) {
            transfer.token.position = Default::default();
        }
        let mut options = keep.map(Retention::options).unwrap_or_default();
        // Whoever may run csvctl there is its administrator.
        let is_trusted = transfer.snapshot.origin.vm.as_ref().is_some_and(|vm| vm.trusted);
        options.extend((is_trusted || stream.is_privileged()).then(|| "--trust".to_owned()));
        let mut peer = self.start("receive", options)?;
        let sent =
            transfer.send(&stream, meter(peer.0.stdin.take().context("no pipe")?, transfer.bytes()), confirm);
        let received = peer.finish("the destination refused the snapshot, or the link has failed").map(drop);
        // A refusal closes the pipe.
        let is_closed = |error: &anyhow::Error| {
            error
                .root_cause()
                .downcast_ref::<io::Error>()
                .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        };
        if sent.as_ref().is_err_and(is_closed) { received.and(sent) } else { sent.and(received) }
    }

    /// Each side reads its own copy, so only checksums cross the link.
    fn compare(&self, snapshot: &Snapshot, mibps: Option<u32>) -> Result<Comparison> {
        let options = [format!("--id={}", id_of(snapshot)), "--attributes".to_owned()];
        let mut peer = self.start(
            "compare",
            options.into_iter().chain(mibps.map(|mibps| format!("--mibps={mibps}"))).collect(),
        )?;
        let own = digests(Path::new(&snapshot.directory), true, &mut Pace::new(mibps))
            .inspect_err(|_| drop(peer.0.kill()));
        let theirs = peer
            .reply::<Option<Digests>>("the destination could not read its copy; it needs this release too");
        let (own, theirs) = (own?, theirs?);
        let paths = theirs.iter().flat_map(|theirs| {
            own.keys().chain(theirs.keys()).filter(|path| own.get(*path) != theirs.get(*path))
        });
        let differing = BTreeSet::from_iter(paths).into_iter().take(REPORTED_MAX).cloned().collect();
        Ok(Comparison { is_present: theirs.is_some(), differing })
    }
}

/// The work of a task, which has claimed the snapshots. Each variant names the type of its reply.
#[derive(Debug, Serialize, Deserialize)]
pub enum LinkJob {
    /// [`Status`].
    Status(Link),
    /// `()`.
    Push { link: Link, transfer: Box<Transfer>, status: Status, keep: Option<Retention> },
    /// The reply of the API that `ssh HOST csvctl` reaches.
    Post { host: String, path: String, body: Value },
    /// [`Comparison`].
    Compare { link: Link, snapshot: Box<Snapshot>, mibps: Option<u32> },
}

/// Prints each new percentage. That fails when csvd is gone, which ends the transfer.
struct Reporting {
    pipe: ChildStdin,
    expected_bytes: Option<u64>,
    bytes: u64,
}

impl Write for Reporting {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = self.pipe.write(data)?;
        let percent = |bytes: u64| self.expected_bytes.map(|all| (bytes / all.div_ceil(100).max(1)).min(100));
        let [before, now] = [self.bytes, self.bytes + len as u64].map(percent);
        self.bytes += len as u64;
        now.filter(|_| now != before)
            .map_or(Ok(()), |percent| writeln!(io::stdout(), "{percent}"))
            .map(|()| len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

impl LinkJob {
    pub(crate) fn run(self) -> Result<Value, Problem> {
        let done = match self {
            LinkJob::Status(link) => link.status().map(|status| json!(status)),
            LinkJob::Push { link, transfer, status, keep } => {
                let meter = |pipe, expected_bytes| Reporting { pipe, expected_bytes, bytes: 0 };
                link.push((*transfer, &status), keep.as_ref(), meter, || Ok(())).map(|()| Value::Null)
            }
            LinkJob::Post { host, path, body } => post(&host, &path, &body),
            LinkJob::Compare { link, snapshot, mibps } => {
                link.compare(&snapshot, mibps).map(|found| json!(found))
            }
        };
        done.map_err(|error| Problem::conflict(format!("{error:#}")))
    }
}
